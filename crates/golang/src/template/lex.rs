//! Splits the text of a template into tokens.

use model::regex::{is_letter, is_printable};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A lexing error, with its message in `text`. It is always the last token.
    Error,
    Eof,
    Text,
    LeftDelim,
    RightDelim,
    Space,
    Assign,
    Declare,
    Pipe,
    LeftParen,
    RightParen,
    /// A printable ASCII character that is no other kind of token, such as `,`.
    Char,
    CharConstant,
    Number,
    Quoted,
    Bool,
    Dot,
    Nil,
    Field,
    Variable,
    Identifier,
    Keyword,
}

/// A lexical token of a template. `offset` is the position of its first byte in the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) kind: Kind,
    pub(super) offset: usize,
    pub(super) text: String,
    pub(super) line: usize,
}

impl Token {
    /// Formats the token for an error message.
    pub(super) fn format_for_error(&self) -> String {
        match self.kind {
            Kind::Eof => "EOF".into(),
            Kind::Error => self.text.clone(),
            Kind::Keyword | Kind::Dot | Kind::Nil => format!("<{}>", self.text),
            _ if self.text.len() > 10 => {
                format!(
                    "{}...",
                    crate::quote_go_string(&self.text.chars().take(10).collect::<String>())
                )
            }
            _ => crate::quote_go_string(&self.text),
        }
    }
}

const KEYWORDS: [&str; 10] = [
    "block", "break", "continue", "define", "else", "end", "if", "range", "template", "with",
];

struct Lexer<'a> {
    text: &'a str,
    offset: usize,
    line: usize,
    tokens: Vec<Token>,
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

fn is_word_char(c: char) -> bool {
    c == '_' || is_letter(c) || c.is_numeric()
}

/// Returns the tokens of `text`, the last of which is `Eof` or `Error`.
pub(super) fn tokenize_template(text: &str) -> Vec<Token> {
    let mut lexer = Lexer {
        text,
        offset: 0,
        line: 1,
        tokens: Vec::new(),
    };
    if let Err((message, offset)) = lexer.lex_template() {
        let line = lexer.line;
        lexer.tokens.push(Token {
            kind: Kind::Error,
            offset,
            text: message,
            line,
        });
    }
    lexer.tokens
}

type LexResult = Result<(), (String, usize)>;

impl<'a> Lexer<'a> {
    fn remaining_text(&self) -> &'a str {
        &self.text[self.offset..]
    }

    fn emit_token(&mut self, kind: Kind, len: usize) {
        let text = &self.text[self.offset..self.offset + len];
        self.tokens.push(Token {
            kind,
            offset: self.offset,
            text: text.to_owned(),
            line: self.line,
        });
        self.skip_bytes(len);
    }

    fn skip_bytes(&mut self, len: usize) {
        self.line += self.text[self.offset..self.offset + len]
            .matches('\n')
            .count();
        self.offset += len;
    }

    fn lex_template(&mut self) -> LexResult {
        loop {
            let Some(len) = self.remaining_text().find("{{") else {
                if !self.remaining_text().is_empty() {
                    self.emit_token(Kind::Text, self.remaining_text().len());
                }
                self.emit_token(Kind::Eof, 0);
                return Ok(());
            };

            let after = &self.remaining_text()[len + 2..];
            let trims = after.starts_with('-') && after[1..].starts_with(is_space);
            let text = &self.remaining_text()[..len];
            let kept = if trims {
                text.trim_end_matches(is_space).len()
            } else {
                len
            };
            if kept > 0 {
                self.emit_token(Kind::Text, kept);
            }
            self.skip_bytes(len - kept);

            let trim_marker_len = if trims { 2 } else { 0 };
            if self.remaining_text()[2 + trim_marker_len..].starts_with("/*") {
                self.skip_comment(2 + trim_marker_len)?;
                continue;
            }
            self.emit_token(Kind::LeftDelim, 2);
            self.skip_bytes(trim_marker_len);
            self.lex_action()?;
        }
    }

    fn skip_comment(&mut self, start: usize) -> LexResult {
        let offset = self.offset;
        let error = |message: &str| Err((message.to_owned(), offset));
        let Some(end) = self.remaining_text()[start..].find("*/") else {
            return error("unclosed comment");
        };
        self.skip_bytes(start + end + 2);
        match self.right_delim_len() {
            Some(len) => {
                self.skip_right_delim(len);
                Ok(())
            }
            None => error("comment ends before closing delimiter"),
        }
    }

    /// Returns the length of the template's closing delimiter (`}}` or ` -}}`) at the current
    /// position, if there is one.
    fn right_delim_len(&self) -> Option<usize> {
        let rest = self.remaining_text();
        if rest.starts_with("}}") {
            return Some(2);
        }
        (rest.starts_with(is_space) && rest[1..].starts_with("-}}")).then_some(4)
    }

    /// Skips the closing delimiter, and the white space after it if it has a trim marker.
    fn skip_right_delim(&mut self, len: usize) {
        self.skip_bytes(len);
        if len == 4 {
            let rest = self.remaining_text();
            self.skip_bytes(rest.len() - rest.trim_start_matches(is_space).len());
        }
    }

    /// Lexes the tokens of an action, up to and including the closing delimiter.
    fn lex_action(&mut self) -> LexResult {
        let mut open_parens = 0usize;
        loop {
            let error = |message: String| Err((message, self.offset));
            if let Some(len) = self.right_delim_len() {
                if open_parens > 0 {
                    return error("unclosed left paren".into());
                }
                let offset = self.offset + len - 2;
                self.tokens.push(Token {
                    kind: Kind::RightDelim,
                    offset,
                    text: "}}".into(),
                    line: self.line,
                });
                self.skip_right_delim(len);
                return Ok(());
            }

            let rest = self.remaining_text();
            let Some(c) = rest.chars().next() else {
                return error("unclosed action".into());
            };
            match c {
                _ if is_space(c) => {
                    let mut len = rest.len() - rest.trim_start_matches(is_space).len();
                    // Leave the last space unconsumed if it starts the trimming delimiter ` -}}`.
                    if rest[len..].starts_with("-}}") {
                        len -= 1;
                    }
                    self.emit_token(Kind::Space, len);
                }
                '=' => self.emit_token(Kind::Assign, 1),
                ':' if rest.starts_with(":=") => self.emit_token(Kind::Declare, 2),
                ':' => return error("expected :=".into()),
                '|' => self.emit_token(Kind::Pipe, 1),
                '"' | '\'' => self.lex_quoted_literal(c)?,
                '`' => match rest[1..].find('`') {
                    Some(len) => self.emit_token(Kind::Quoted, len + 2),
                    None => return error("unterminated raw quoted string".into()),
                },
                '.' if !rest[1..].starts_with(|c: char| c.is_ascii_digit()) => {
                    self.lex_word(Kind::Field)?
                }
                '$' => self.lex_word(Kind::Variable)?,
                '.' | '+' | '-' | '0'..='9' => self.lex_number()?,
                _ if is_word_char(c) => self.lex_word(Kind::Identifier)?,
                '(' => {
                    open_parens += 1;
                    self.emit_token(Kind::LeftParen, 1);
                }
                ')' if open_parens == 0 => return error("unexpected right paren".into()),
                ')' => {
                    open_parens -= 1;
                    self.emit_token(Kind::RightParen, 1);
                }
                ' '..='~' => self.emit_token(Kind::Char, 1),
                _ => {
                    return error(format!(
                        "unrecognized character in action: {}",
                        format_code_point(c)
                    ));
                }
            }
        }
    }

    fn lex_quoted_literal(&mut self, quote: char) -> LexResult {
        let description = if quote == '"' {
            "quoted string"
        } else {
            "character constant"
        };
        let mut escaped = false;
        for (offset, c) in self.remaining_text().char_indices().skip(1) {
            match c {
                '\n' => break,
                _ if escaped => escaped = false,
                '\\' => escaped = true,
                _ if c == quote => {
                    self.emit_token(
                        if quote == '"' {
                            Kind::Quoted
                        } else {
                            Kind::CharConstant
                        },
                        offset + 1,
                    );
                    return Ok(());
                }
                _ => {}
            }
        }
        Err((format!("unterminated {description}"), self.offset))
    }

    /// Lexes an identifier, keyword, field or variable, including its leading `.` or `$`.
    fn lex_word(&mut self, kind: Kind) -> LexResult {
        let rest = self.remaining_text();
        let first = usize::from(kind != Kind::Identifier);
        let len = rest[first..]
            .find(|c| !is_word_char(c))
            .map_or(rest.len(), |len| len + first);

        let is_terminated = match rest[len..].chars().next() {
            None | Some('.' | ',' | '|' | ':' | ')' | '(') => true,
            Some(c) => is_space(c) || rest[len..].starts_with("}}"),
        };
        if !is_terminated {
            let c = rest[len..].chars().next().unwrap_or(' ');
            return Err((
                format!("bad character {}", format_code_point(c)),
                self.offset,
            ));
        }

        let kind = match (&rest[..len], kind) {
            (".", _) => Kind::Dot,
            ("nil", _) => Kind::Nil,
            ("true" | "false", _) => Kind::Bool,
            (word, Kind::Identifier) if KEYWORDS.contains(&word) => Kind::Keyword,
            (_, kind) => kind,
        };
        self.emit_token(kind, len);
        Ok(())
    }

    /// Lexes a number, or a complex constant such as `1+2i`.
    fn lex_number(&mut self) -> LexResult {
        let rest = self.remaining_text();
        let mut len = number_literal_len(rest);
        let mut is_valid = true;
        if rest[len..].starts_with(['+', '-']) {
            len += number_literal_len(&rest[len..]);
            is_valid = rest[..len].ends_with('i');
        }

        let next = rest[len..].chars().next().filter(|c| is_word_char(*c));
        if next.is_some() || !is_valid {
            let text = &rest[..len + next.map_or(0, char::len_utf8)];
            return Err((
                format!("bad number syntax: {}", crate::quote_go_string(text)),
                self.offset,
            ));
        }
        self.emit_token(Kind::Number, len);
        Ok(())
    }
}

fn number_literal_len(text: &str) -> usize {
    const DECIMAL: &str = "0123456789_";
    fn skip_digits<'a>(text: &'a str, digits: &str) -> &'a str {
        text.trim_start_matches(|c| digits.contains(c))
    }

    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (prefix, digits, exponent) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (2, "0123456789abcdefABCDEF_", "pP"),
        [b'0', b'o' | b'O', ..] => (2, "01234567_", ""),
        [b'0', b'b' | b'B', ..] => (2, "01_", ""),
        _ => (0, DECIMAL, "eE"),
    };

    let mut rest = skip_digits(&unsigned[prefix..], digits);
    if let Some(fraction) = rest.strip_prefix('.') {
        rest = skip_digits(fraction, digits);
    }
    if let Some(power) = rest.strip_prefix(|c| exponent.contains(c)) {
        rest = skip_digits(power.strip_prefix(['+', '-']).unwrap_or(power), DECIMAL);
    }
    text.len() - rest.strip_prefix('i').unwrap_or(rest).len()
}

/// Formats a character like Go's `%#U`: `U+007B '{'`.
fn format_code_point(c: char) -> String {
    let code = format!("U+{:04X}", u32::from(c));
    if is_printable(c) {
        format!("{code} '{c}'")
    } else {
        code
    }
}

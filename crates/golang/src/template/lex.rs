//! The text of a template to tokens.

use model::regex::{is_letter, is_printable};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// What is wrong, in `text`; nothing follows.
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
    /// Any other printable ASCII character.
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

/// A token; `at` is the offset of its first byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) kind: Kind,
    pub(super) at: usize,
    pub(super) text: String,
    pub(super) line: usize,
}

impl Token {
    /// As messages show it.
    pub(super) fn shown(&self) -> String {
        match self.kind {
            Kind::Eof => "EOF".into(),
            Kind::Error => self.text.clone(),
            Kind::Keyword | Kind::Dot | Kind::Nil => format!("<{}>", self.text),
            _ if self.text.len() > 10 => {
                format!("{}...", crate::quote(&self.text.chars().take(10).collect::<String>()))
            }
            _ => crate::quote(&self.text),
        }
    }
}

const KEYWORDS: [&str; 10] =
    ["block", "break", "continue", "define", "else", "end", "if", "range", "template", "with"];

struct Lexer<'a> {
    text: &'a str,
    at: usize,
    line: usize,
    tokens: Vec<Token>,
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

fn is_word(c: char) -> bool {
    c == '_' || is_letter(c) || c.is_numeric()
}

/// The tokens of `text`, the last of which is `Eof` or `Error`.
pub(super) fn lex(text: &str) -> Vec<Token> {
    let mut lexer = Lexer { text, at: 0, line: 1, tokens: Vec::new() };
    if let Err((message, at)) = lexer.run() {
        let line = lexer.line;
        lexer.tokens.push(Token { kind: Kind::Error, at, text: message, line });
    }
    lexer.tokens
}

type Lexed = Result<(), (String, usize)>;

impl<'a> Lexer<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn push(&mut self, kind: Kind, len: usize) {
        let text = &self.text[self.at..self.at + len];
        self.tokens.push(Token { kind, at: self.at, text: text.to_owned(), line: self.line });
        self.skip(len);
    }

    fn skip(&mut self, len: usize) {
        self.line += self.text[self.at..self.at + len].matches('\n').count();
        self.at += len;
    }

    fn run(&mut self) -> Lexed {
        loop {
            let Some(len) = self.rest().find("{{") else {
                if !self.rest().is_empty() {
                    self.push(Kind::Text, self.rest().len());
                }
                self.push(Kind::Eof, 0);
                return Ok(());
            };
            let after = &self.rest()[len + 2..];
            let trims = after.starts_with('-') && after[1..].starts_with(is_space);
            let text = &self.rest()[..len];
            let kept = if trims { text.trim_end_matches(is_space).len() } else { len };
            if kept > 0 {
                self.push(Kind::Text, kept);
            }
            self.skip(len - kept);
            let marker = if trims { 2 } else { 0 };
            if self.rest()[2 + marker..].starts_with("/*") {
                self.comment(2 + marker)?;
                continue;
            }
            self.push(Kind::LeftDelim, 2);
            self.skip(marker);
            self.action()?;
        }
    }

    fn comment(&mut self, start: usize) -> Lexed {
        let at = self.at;
        let error = |message: &str| Err((message.to_owned(), at));
        let Some(end) = self.rest()[start..].find("*/") else { return error("unclosed comment") };
        self.skip(start + end + 2);
        match self.right_delim() {
            Some(len) => {
                self.close(len);
                Ok(())
            }
            None => error("comment ends before closing delimiter"),
        }
    }

    /// The bytes of the closing delimiter here, its trim marker included.
    fn right_delim(&self) -> Option<usize> {
        let rest = self.rest();
        if rest.starts_with("}}") {
            return Some(2);
        }
        (rest.starts_with(is_space) && rest[1..].starts_with("-}}")).then_some(4)
    }

    /// Goes behind the closing delimiter, and behind white space when it says so.
    fn close(&mut self, len: usize) {
        self.skip(len);
        if len == 4 {
            let rest = self.rest();
            self.skip(rest.len() - rest.trim_start_matches(is_space).len());
        }
    }

    /// The tokens up to the closing delimiter.
    fn action(&mut self) -> Lexed {
        let mut open = 0usize;
        loop {
            let error = |message: String| Err((message, self.at));
            if let Some(len) = self.right_delim() {
                if open > 0 {
                    return error("unclosed left paren".into());
                }
                let at = self.at + len - 2;
                self.tokens.push(Token { kind: Kind::RightDelim, at, text: "}}".into(), line: self.line });
                self.close(len);
                return Ok(());
            }
            let rest = self.rest();
            let Some(c) = rest.chars().next() else { return error("unclosed action".into()) };
            match c {
                _ if is_space(c) => {
                    let mut len = rest.len() - rest.trim_start_matches(is_space).len();
                    // The last blank may belong to " -}}".
                    if rest[len..].starts_with("-}}") {
                        len -= 1;
                    }
                    self.push(Kind::Space, len);
                }
                '=' => self.push(Kind::Assign, 1),
                ':' if rest.starts_with(":=") => self.push(Kind::Declare, 2),
                ':' => return error("expected :=".into()),
                '|' => self.push(Kind::Pipe, 1),
                '"' | '\'' => self.quoted(c)?,
                '`' => match rest[1..].find('`') {
                    Some(len) => self.push(Kind::Quoted, len + 2),
                    None => return error("unterminated raw quoted string".into()),
                },
                '.' if !rest[1..].starts_with(|c: char| c.is_ascii_digit()) => self.name(Kind::Field)?,
                '$' => self.name(Kind::Variable)?,
                '.' | '+' | '-' | '0'..='9' => self.number()?,
                _ if is_word(c) => self.name(Kind::Identifier)?,
                '(' => {
                    open += 1;
                    self.push(Kind::LeftParen, 1);
                }
                ')' if open == 0 => return error("unexpected right paren".into()),
                ')' => {
                    open -= 1;
                    self.push(Kind::RightParen, 1);
                }
                ' '..='~' => self.push(Kind::Char, 1),
                _ => return error(format!("unrecognized character in action: {}", code_point(c))),
            }
        }
    }

    fn quoted(&mut self, quote: char) -> Lexed {
        let what = if quote == '"' { "quoted string" } else { "character constant" };
        let mut escaped = false;
        for (at, c) in self.rest().char_indices().skip(1) {
            match c {
                '\n' => break,
                _ if escaped => escaped = false,
                '\\' => escaped = true,
                _ if c == quote => {
                    self.push(if quote == '"' { Kind::Quoted } else { Kind::CharConstant }, at + 1);
                    return Ok(());
                }
                _ => {}
            }
        }
        Err((format!("unterminated {what}"), self.at))
    }

    /// A word, with the `.` or `$` that began it.
    fn name(&mut self, kind: Kind) -> Lexed {
        let rest = self.rest();
        let first = usize::from(kind != Kind::Identifier);
        let len = rest[first..].find(|c| !is_word(c)).map_or(rest.len(), |len| len + first);
        let ends = match rest[len..].chars().next() {
            None | Some('.' | ',' | '|' | ':' | ')' | '(') => true,
            Some(c) => is_space(c) || rest[len..].starts_with("}}"),
        };
        if !ends {
            let c = rest[len..].chars().next().unwrap_or(' ');
            return Err((format!("bad character {}", code_point(c)), self.at));
        }
        let kind = match (&rest[..len], kind) {
            (".", _) => Kind::Dot,
            ("nil", _) => Kind::Nil,
            ("true" | "false", _) => Kind::Bool,
            (word, Kind::Identifier) if KEYWORDS.contains(&word) => Kind::Keyword,
            (_, kind) => kind,
        };
        self.push(kind, len);
        Ok(())
    }

    /// A number, or a complex constant such as `1+2i`.
    fn number(&mut self) -> Lexed {
        let rest = self.rest();
        let mut len = number_len(rest);
        let mut is_valid = true;
        if rest[len..].starts_with(['+', '-']) {
            len += number_len(&rest[len..]);
            is_valid = rest[..len].ends_with('i');
        }
        let next = rest[len..].chars().next().filter(|c| is_word(*c));
        if next.is_some() || !is_valid {
            let text = &rest[..len + next.map_or(0, char::len_utf8)];
            return Err((format!("bad number syntax: {}", crate::quote(text)), self.at));
        }
        self.push(Kind::Number, len);
        Ok(())
    }
}

fn number_len(text: &str) -> usize {
    const DECIMAL: &str = "0123456789_";
    fn skip<'a>(text: &'a str, digits: &str) -> &'a str {
        text.trim_start_matches(|c| digits.contains(c))
    }
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (prefix, digits, exponent) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (2, "0123456789abcdefABCDEF_", "pP"),
        [b'0', b'o' | b'O', ..] => (2, "01234567_", ""),
        [b'0', b'b' | b'B', ..] => (2, "01_", ""),
        _ => (0, DECIMAL, "eE"),
    };
    let mut rest = skip(&unsigned[prefix..], digits);
    if let Some(fraction) = rest.strip_prefix('.') {
        rest = skip(fraction, digits);
    }
    if let Some(power) = rest.strip_prefix(|c| exponent.contains(c)) {
        rest = skip(power.strip_prefix(['+', '-']).unwrap_or(power), DECIMAL);
    }
    text.len() - rest.strip_prefix('i').unwrap_or(rest).len()
}

/// `%#U`: `U+007B '{'`.
fn code_point(c: char) -> String {
    let code = format!("U+{:04X}", u32::from(c));
    if is_printable(c) { format!("{code} '{c}'") } else { code }
}

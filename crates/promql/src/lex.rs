//! The lexer. As in Prometheus (`promql/parser/lex.go`), the meaning of a character depends on
//! whether braces or brackets are open, so the lexer tracks that state. Comments and whitespace are
//! skipped.
//!
//! Not here: the values in series descriptions (`series.rs`).

use model::regex::is_letter;

use crate::ast::{BinaryOp, Span};
use crate::quote::{quote_char, quote_go_string};
use crate::token::{Keyword, Kind, Token, lookup_duration_function, lookup_promql_keyword};

/// The position and message of a lexical error.
pub(crate) type LexError = (Span, String);

/// The PromQL lexer for one query text.
pub(crate) struct Lexer<'a> {
    text: &'a str,
    pos: usize,
    /// The offset at which the current token starts.
    start: usize,
    /// Whether the lexer is inside brackets before the first number, where only durations and their
    /// operators are allowed.
    duration_only: bool,
    /// Whether names may contain Unicode letters and dots.
    utf8_names: bool,
    paren_depth: u32,
    brace_open: bool,
    bracket_open: bool,
    got_colon: bool,
    got_duration: bool,
}

impl<'a> Lexer<'a> {
    pub(crate) fn new(text: &'a str, utf8_names: bool) -> Self {
        Self {
            text,
            pos: 0,
            start: 0,
            duration_only: false,
            utf8_names,
            paren_depth: 0,
            brace_open: false,
            bracket_open: false,
            got_colon: false,
            got_duration: false,
        }
    }

    /// Returns the next token. At the end of the text, every call returns [`Kind::Eof`].
    pub(crate) fn next_token(&mut self) -> Result<Token, LexError> {
        self.skip_whitespace_and_comments();
        if self.brace_open {
            return self.lex_in_braces();
        }
        if self.duration_only {
            self.lex_start_of_duration_expr()
        } else {
            self.lex_statement()
        }
    }

    fn skip_whitespace_and_comments(&mut self) {
        loop {
            match self.peek_byte() {
                Some(b' ' | b'\t' | b'\n' | b'\r') => self.pos += 1,
                // As in Prometheus, a comment inside brackets may only follow a number.
                Some(b'#') if !self.duration_only || self.brace_open => {
                    let rest = &self.text.as_bytes()[self.pos..];
                    self.pos += first_line_length(rest);
                }
                _ => break,
            }
        }
        self.start = self.pos;
    }

    fn peek_byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.pos).copied()
    }

    fn peek_char(&self) -> Option<char> {
        self.text[self.pos..].chars().next()
    }

    fn next_char(&mut self) -> Option<char> {
        let c = self.peek_char()?;
        self.pos += c.len_utf8();
        Some(c)
    }

    fn consume_byte_if(&mut self, byte: u8) -> bool {
        let found = self.peek_byte() == Some(byte);
        self.pos += usize::from(found);
        found
    }

    fn emit_token(&self, kind: Kind) -> Result<Token, LexError> {
        Ok(Token {
            kind,
            span: Span {
                start: self.start as u32,
                end: self.pos as u32,
            },
        })
    }

    fn error_at<T>(&self, offset: usize, message: String) -> Result<T, LexError> {
        Err((
            Span {
                start: offset as u32,
                end: self.text.len() as u32,
            },
            message,
        ))
    }

    fn lex_statement(&mut self) -> Result<Token, LexError> {
        let Some(c) = self.next_char() else {
            return match () {
                () if self.paren_depth != 0 => {
                    self.error_at(self.start, "unclosed left parenthesis".into())
                }
                () if self.bracket_open => {
                    self.error_at(self.start, "unclosed left bracket".into())
                }
                () => self.emit_token(Kind::Eof),
            };
        };

        let kind = match c {
            ',' => Kind::Comma,
            '*' => Kind::Operator(BinaryOp::Mul),
            '/' => Kind::Operator(BinaryOp::Div),
            '%' => Kind::Operator(BinaryOp::Mod),
            '+' => Kind::Operator(BinaryOp::Add),
            '-' => Kind::Operator(BinaryOp::Sub),
            '^' => Kind::Operator(BinaryOp::Pow),
            '@' => Kind::At,
            '=' if self.consume_byte_if(b'=') => Kind::Operator(BinaryOp::Eq),
            '=' if self.peek_byte() == Some(b'~') => {
                return self.error_at(self.start, "unexpected character after '=': '~'".into());
            }
            '=' => Kind::Equal,
            '!' if self.consume_byte_if(b'=') => Kind::Operator(BinaryOp::Ne),
            '!' => {
                return self.error_at(
                    self.start,
                    format!(
                        "unexpected character after '!': {}",
                        quote_char_or_eof(self.peek_char())
                    ),
                );
            }
            '<' if self.consume_byte_if(b'=') => Kind::Operator(BinaryOp::Le),
            '<' if self.consume_byte_if(b'/') => Kind::Operator(BinaryOp::TrimUpper),
            '<' => Kind::Operator(BinaryOp::Lt),
            '>' if self.consume_byte_if(b'=') => Kind::Operator(BinaryOp::Ge),
            '>' if self.consume_byte_if(b'/') => Kind::Operator(BinaryOp::TrimLower),
            '>' => Kind::Operator(BinaryOp::Gt),
            '0'..='9' => return self.lex_number_or_duration(),
            '.' if self.peek_byte().is_some_and(|b| b.is_ascii_digit()) => {
                return self.lex_number_or_duration();
            }
            '"' | '\'' | '`' => return self.lex_string(c),
            '(' => {
                self.paren_depth += 1;
                Kind::LeftParen
            }
            ')' => return self.lex_right_paren(),
            '{' => {
                self.brace_open = true;
                Kind::LeftBrace
            }
            '[' if self.bracket_open => {
                return self.error_at(self.start, "unexpected left bracket '['".into());
            }
            '[' => {
                self.bracket_open = true;
                // As in Prometheus, the lexer's flag that it has seen a duration (`got_duration`)
                // is not reset at an opening bracket. Resetting it would change the error message
                // for a later `[:5m]`.
                self.got_colon = false;
                self.duration_only = true;
                Kind::LeftBracket
            }
            ']' if !self.bracket_open => {
                return self.error_at(self.start, "unexpected right bracket ']'".into());
            }
            ']' => {
                self.bracket_open = false;
                Kind::RightBracket
            }
            _ if c == ':' || self.is_identifier_start_char(c) => {
                return if self.bracket_open {
                    self.lex_word_in_brackets(c)
                } else {
                    self.lex_name_or_keyword()
                };
            }
            _ => {
                return self.error_at(
                    self.start,
                    format!("unexpected character: {}", quote_char(c)),
                );
            }
        };
        self.emit_token(kind)
    }

    fn lex_right_paren(&mut self) -> Result<Token, LexError> {
        match self.paren_depth.checked_sub(1) {
            Some(depth) => {
                self.paren_depth = depth;
                self.emit_token(Kind::RightParen)
            }
            None => self.error_at(self.pos, "unexpected right parenthesis ')'".into()),
        }
    }

    fn lex_word_in_brackets(&mut self, first: char) -> Result<Token, LexError> {
        if first == ':' {
            if self.got_colon {
                return self.error_at(self.start, "unexpected colon ':'".into());
            }
            self.got_colon = true;
            return self.emit_token(Kind::Colon);
        }
        if matches!(first, 's' | 'r' | 'm' | 'S' | 'R' | 'M')
            && let Some(kind) = self.lex_duration_word()
        {
            return self.emit_token(kind);
        }
        self.error_at(
            self.start,
            format!("unexpected character: {}, expected ':'", quote_char(first)),
        )
    }

    fn lex_duration_word(&mut self) -> Option<Kind> {
        while self.peek_byte().is_some_and(is_letter_or_underscore) {
            self.pos += 1;
        }
        lookup_duration_function(&self.text[self.start..self.pos])
    }

    /// Lexes a token between `[` and the first number, where only the start of a duration
    /// expression is allowed.
    fn lex_start_of_duration_expr(&mut self) -> Result<Token, LexError> {
        let Some(c) = self.next_char() else {
            return self.error_at(
                self.start,
                "unexpected end of input in duration expression".into(),
            );
        };

        let kind = match c {
            ']' => {
                self.bracket_open = false;
                self.got_colon = false;
                self.duration_only = false;
                Kind::RightBracket
            }
            ':' if !self.got_duration => {
                return self.error_at(
                    self.pos,
                    "unexpected colon before duration in duration expression".into(),
                );
            }
            ':' if self.got_colon => {
                return self.error_at(
                    self.pos,
                    "unexpected repeated colon in duration expression".into(),
                );
            }
            ':' => {
                self.got_colon = true;
                Kind::Colon
            }
            '(' => {
                self.paren_depth += 1;
                Kind::LeftParen
            }
            ')' => return self.lex_right_paren(),
            '+' => Kind::Operator(BinaryOp::Add),
            '-' => Kind::Operator(BinaryOp::Sub),
            '*' => Kind::Operator(BinaryOp::Mul),
            '/' => Kind::Operator(BinaryOp::Div),
            '%' => Kind::Operator(BinaryOp::Mod),
            '^' => Kind::Operator(BinaryOp::Pow),
            ',' => Kind::Comma,
            's' | 'r' | 'm' | 'S' | 'R' | 'M' => match self.lex_duration_word() {
                Some(kind) => {
                    self.got_duration = true;
                    kind
                }
                None => {
                    let message = format!(
                        "unexpected character in duration expression: {}",
                        quote_char(c)
                    );
                    return self.error_at(self.start, message);
                }
            },
            _ if c.is_ascii_digit()
                || c == '.' && self.peek_byte().is_some_and(|b| b.is_ascii_digit()) =>
            {
                self.got_duration = true;
                self.duration_only = false;
                return self.lex_number_or_duration();
            }
            _ => {
                let message = format!(
                    "unexpected character in duration expression: {}",
                    quote_char(c)
                );
                return self.error_at(self.start, message);
            }
        };
        self.emit_token(kind)
    }

    fn lex_in_braces(&mut self) -> Result<Token, LexError> {
        let Some(c) = self.next_char() else {
            return self.error_at(self.start, "unexpected end of input inside braces".into());
        };

        let kind = match c {
            ',' => Kind::Comma,
            '"' | '\'' | '`' => return self.lex_string(c),
            '=' if self.consume_byte_if(b'~') => Kind::EqualRegex,
            '=' => Kind::Equal,
            '!' if self.consume_byte_if(b'~') => Kind::NotRegex,
            '!' if self.consume_byte_if(b'=') => Kind::Operator(BinaryOp::Ne),
            '!' => {
                let message = format!(
                    "unexpected character after '!' inside braces: {}",
                    quote_char_or_eof(self.peek_char())
                );
                return self.error_at(self.start, message);
            }
            '{' => return self.error_at(self.start, "unexpected left brace '{'".into()),
            '}' => {
                self.brace_open = false;
                Kind::RightBrace
            }
            _ if self.is_identifier_start_char(c) => {
                while self.peek_char().is_some_and(|c| self.is_identifier_char(c)) {
                    self.next_char();
                }
                Kind::Identifier
            }
            _ => {
                return self.error_at(
                    self.start,
                    format!("unexpected character inside braces: {}", quote_char(c)),
                );
            }
        };
        self.emit_token(kind)
    }

    fn is_identifier_start_char(&self, c: char) -> bool {
        u8::try_from(c).is_ok_and(is_letter_or_underscore)
            || self.utf8_names && !c.is_ascii() && is_letter(c)
    }

    fn is_identifier_char(&self, c: char) -> bool {
        self.is_identifier_start_char(c) || c.is_ascii_digit() || self.utf8_names && c == '.'
    }

    fn lex_name_or_keyword(&mut self) -> Result<Token, LexError> {
        while self
            .peek_char()
            .is_some_and(|c| c == ':' || self.is_identifier_char(c))
        {
            self.next_char();
        }

        let word = &self.text[self.start..self.pos];
        let kind = match lookup_promql_keyword(word) {
            // A metric may also be called `fill`, so the `fill` modifiers are keywords only before
            // a parenthesis.
            Some(Kind::Keyword(Keyword::Fill | Keyword::FillLeft | Keyword::FillRight))
                if !self.text[self.pos..]
                    .trim_start_matches([' ', '\t', '\n', '\r'])
                    .starts_with('(') =>
            {
                Kind::Identifier
            }
            Some(kind) => kind,
            None if word.contains(':') => Kind::MetricIdentifier,
            None => Kind::Identifier,
        };
        self.emit_token(kind)
    }

    /// Lexes the rest of a string after its opening quote.
    fn lex_string(&mut self, quote: char) -> Result<Token, LexError> {
        let raw = quote == '`';
        loop {
            match self.next_char() {
                Some(c) if c == quote => return self.emit_token(Kind::String),
                None if raw => return self.error_at(self.start, "unterminated raw string".into()),
                None => return self.error_at(self.start, "unterminated quoted string".into()),
                Some('\u{fffd}') => return self.error_at(self.start, "invalid UTF-8 rune".into()),
                Some('\n') if !raw => {
                    return self.error_at(self.start, "unterminated quoted string".into());
                }
                Some('\\') if !raw => self.lex_escape(quote)?,
                Some(_) => {}
            }
        }
    }

    /// Lexes the rest of an escape sequence after its backslash.
    fn lex_escape(&mut self, quote: char) -> Result<(), LexError> {
        let (digits, base, max) = match self.next_char() {
            Some('a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '\\') => return Ok(()),
            Some(c) if c == quote => return Ok(()),
            Some('0'..='7') => {
                self.pos -= 1;
                (3, 8, 255)
            }
            Some('x') => (2, 16, 255),
            Some('u') => (4, 16, u32::from(char::MAX)),
            Some('U') => (8, 16, u32::from(char::MAX)),
            None => return self.error_at(self.start, "escape sequence not terminated".into()),
            Some(c) => {
                return self.error_at(
                    self.start,
                    format!("unknown escape sequence {}", format_code_point(c)),
                );
            }
        };

        let mut code: u32 = 0;
        for _ in 0..digits {
            let Some(c) = self.next_char() else {
                return self.error_at(self.start, "escape sequence not terminated".into());
            };
            let Some(digit) = c.to_digit(base) else {
                return self.error_at(
                    self.start,
                    format!(
                        "illegal character {} in escape sequence",
                        format_code_point(c)
                    ),
                );
            };
            code = code.wrapping_mul(base).wrapping_add(digit);
        }

        if code > max || (0xd800..0xe000).contains(&code) {
            return self.error_at(
                self.start,
                "escape sequence is an invalid Unicode code point".into(),
            );
        }
        Ok(())
    }

    /// Lexes a number or duration whose first character has been consumed.
    fn lex_number_or_duration(&mut self) -> Result<Token, LexError> {
        self.pos = self.start;
        if self.scan_number() {
            return self.emit_token(Kind::Number);
        }
        if self.scan_duration_units() {
            return self.emit_token(Kind::Duration);
        }
        let scanned = quote_go_string(&self.text[self.start..self.pos]);
        self.error_at(
            self.start,
            format!("bad number or duration syntax: {scanned}"),
        )
    }

    /// Consumes a number, and returns `false` if the text cannot be one. The parser does the full
    /// validation.
    fn scan_number(&mut self) -> bool {
        let mut is_hex = false;
        if self.consume_byte_if(b'0') && (self.consume_byte_if(b'x') || self.consume_byte_if(b'X'))
        {
            self.consume_byte_if(b'_');
            is_hex = true;
        }

        let is_digit = |b: u8| b.is_ascii_digit() || is_hex && b.is_ascii_hexdigit();
        self.consume_byte_if(b'.');
        if self.peek_byte().is_some_and(is_digit) {
            self.pos += 1;
        }

        let mut got_dot = false;
        let mut got_exponent = false;
        while let Some(byte) = self.peek_byte() {
            match byte {
                b'.' => {
                    self.pos += 1;
                    if got_dot {
                        return false;
                    }
                    got_dot = true;
                    if matches!(self.peek_byte(), Some(b'_' | b'.')) {
                        self.pos += 1;
                        return false;
                    }
                    if is_hex {
                        return false;
                    }
                }
                b'e' | b'E' => {
                    self.pos += 1;
                    if got_exponent {
                        return false;
                    }
                    got_exponent = true;
                    if matches!(self.peek_byte(), Some(b'+' | b'-')) {
                        self.pos += 1;
                    }
                    if self.scan_invalid_number_continuation() {
                        return false;
                    }
                }
                b'_' => {
                    self.pos += 1;
                    if self.scan_invalid_number_continuation() {
                        return false;
                    }
                }
                _ if is_digit(byte) => {
                    while self.peek_byte().is_some_and(is_digit) {
                        self.pos += 1;
                    }
                }
                _ => break,
            }
        }

        !self
            .peek_byte()
            .is_some_and(|b| is_letter_or_underscore(b) || b.is_ascii_digit())
    }

    /// Whether a number is malformed after its exponent marker or digit separator: the text ends,
    /// or `.`, `_`, `e` or `E` follows. Such a character is consumed.
    fn scan_invalid_number_continuation(&mut self) -> bool {
        match self.peek_byte() {
            None => true,
            Some(b'.' | b'_' | b'e' | b'E') => {
                self.pos += 1;
                true
            }
            Some(_) => false,
        }
    }

    /// Consumes the units and further digits of a duration after its first digits. The parser
    /// checks the order of the units.
    fn scan_duration_units(&mut self) -> bool {
        let accept_unit = |lexer: &mut Self, units: &[u8]| {
            let found = lexer.peek_byte().is_some_and(|b| units.contains(&b));
            lexer.pos += usize::from(found);
            if found {
                lexer.consume_byte_if(b's');
            }
            found
        };

        if !accept_unit(self, b"smhdwy") {
            return false;
        }
        while self.peek_byte().is_some_and(|b| b.is_ascii_digit()) {
            while self.peek_byte().is_some_and(|b| b.is_ascii_digit()) {
                self.pos += 1;
            }
            if !accept_unit(self, b"smhdw") {
                return false;
            }
        }

        // Consume an invalid trailing character, so that the error message includes it.
        let has_invalid_suffix = self
            .peek_byte()
            .is_some_and(|b| is_letter_or_underscore(b) || b.is_ascii_digit());
        self.pos += usize::from(has_invalid_suffix);
        !has_invalid_suffix
    }
}

fn is_letter_or_underscore(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_'
}

/// Returns the length of the first line of `rest`.
fn first_line_length(rest: &[u8]) -> usize {
    rest.iter()
        .position(|b| matches!(b, b'\n' | b'\r'))
        .unwrap_or(rest.len())
}

/// Formats a character like Go's `%q`. In Go the end of the text is −1, which prints as U+FFFD.
fn quote_char_or_eof(c: Option<char>) -> String {
    quote_char(c.unwrap_or('\u{fffd}'))
}

/// Formats a character like Go's `%#U`.
fn format_code_point(c: char) -> String {
    if model::regex::is_printable(c) || c == ' ' {
        format!("U+{:04X} '{c}'", u32::from(c))
    } else {
        format!("U+{:04X}", u32::from(c))
    }
}

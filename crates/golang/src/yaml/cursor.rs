//! A cursor over YAML source text, and the character classes of YAML 1.1.

use super::YamlError;

/// A position in YAML source text. Lines and columns start at 0, and columns count characters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mark {
    pub(super) line: usize,
    pub(super) column: usize,
    /// The byte offset from the start of the YAML text.
    pub(super) offset: usize,
}

impl Mark {
    pub(super) fn error_at_position(self, message: impl Into<String>) -> YamlError {
        YamlError {
            line: self.line as u64 + 1,
            column: self.column as u64 + 1,
            message: message.into(),
        }
    }
}

pub(super) fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t')
}

pub(super) fn is_line_break(c: char) -> bool {
    matches!(c, '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// Whether `text` is empty or starts with white space.
pub(super) fn starts_with_separator(text: &str) -> bool {
    text.chars()
        .next()
        .is_none_or(|c| is_blank(c) || is_line_break(c))
}

pub(super) struct Cursor<'a> {
    text: &'a str,
    pub(super) mark: Mark,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let offset = text.len() - text.trim_start_matches('\u{feff}').len();
        Self {
            text,
            mark: Mark {
                offset,
                ..Mark::default()
            },
        }
    }

    pub(super) fn remaining_text(&self) -> &'a str {
        &self.text[self.mark.offset..]
    }

    pub(super) fn peek(&self) -> Option<char> {
        self.remaining_text().chars().next()
    }

    /// Consumes `len` bytes of the current line.
    pub(super) fn take_bytes(&mut self, len: usize) -> &'a str {
        let taken = &self.remaining_text()[..len];
        self.mark.offset += len;
        self.mark.column += taken.chars().count();
        taken
    }

    /// Consumes the characters of the current line that satisfy `predicate`.
    pub(super) fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let rest = self.remaining_text();
        self.take_bytes(
            rest.find(|c| !predicate(c) || is_line_break(c))
                .unwrap_or(rest.len()),
        )
    }

    /// Consumes the next character if it is `c`, and returns whether it was.
    pub(super) fn consume_char(&mut self, c: char) -> bool {
        let found = self.peek() == Some(c);
        if found {
            self.take_bytes(c.len_utf8());
        }
        found
    }

    /// Consumes a line break, and returns the character that represents it in a scalar.
    pub(super) fn take_line_break(&mut self) -> Option<char> {
        let c = self.peek().filter(|c| is_line_break(*c))?;
        let len = if self.remaining_text().starts_with("\r\n") {
            2
        } else {
            c.len_utf8()
        };
        self.mark = Mark {
            line: self.mark.line + 1,
            column: 0,
            offset: self.mark.offset + len,
        };
        Some(if c < '\u{2028}' { '\n' } else { c })
    }

    /// Consumes blanks and a comment, and returns whether the line ends there.
    pub(super) fn skip_blanks_and_comment(&mut self) -> bool {
        self.take_while(is_blank);
        if self.peek() == Some('#') {
            self.take_while(|_| true);
        }
        self.peek().is_none_or(is_line_break)
    }

    /// Whether only blanks and a comment remain on the line.
    pub(super) fn is_rest_of_line_blank_or_comment(&self) -> bool {
        self.remaining_text()
            .chars()
            .find(|c| !is_blank(*c))
            .is_none_or(|c| c == '#' || is_line_break(c))
    }

    /// Whether the cursor is at a document marker: `---` or `...`.
    pub(super) fn at_document_marker(&self) -> bool {
        let rest = self.remaining_text();
        self.mark.column == 0
            && (rest.starts_with("---") || rest.starts_with("..."))
            && starts_with_separator(&rest[3..])
    }

    /// Rejects control characters in the text consumed so far.
    pub(super) fn reject_control_characters(&self) -> Result<(), YamlError> {
        let is_control = |byte: &u8| *byte < b' ' && !b"\t\n\r".contains(byte);
        let Some(offset) = self.text.as_bytes()[..self.mark.offset]
            .iter()
            .position(is_control)
        else {
            return Ok(());
        };
        let mut before = Self::new(&self.text[..offset]);
        before.take_while(|_| true);
        while before.take_line_break().is_some() {
            before.take_while(|_| true);
        }
        Err(before
            .mark
            .error_at_position("control characters are not allowed"))
    }
}

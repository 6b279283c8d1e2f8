//! Parse errors, with their positions and upstream's messages.
//!
//! Not here: errors of evaluation (`engine`).

use std::fmt;

use crate::ast::Span;

/// A single parse or type error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: parse error: {message}", .position)]
pub struct ParseError {
    /// The part of the query text that the error refers to.
    pub span: Span,
    /// The error message, without the position.
    pub message: String,
    /// The line and column at which the span starts.
    pub position: LineColumn,
}

/// A line and a column, both from 1; the column counts bytes. Prints as `line:column`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineColumn {
    /// The line number, starting at 1; 0 if the text is empty.
    pub line: u32,
    /// The column number, counted in bytes from 1; 0 if the text is empty.
    pub column: u32,
}

impl LineColumn {
    /// Returns the position of the byte at `offset` in `text`.
    pub fn from_offset(text: &str, offset: u32) -> Self {
        if text.is_empty() {
            return Self { line: 0, column: 0 };
        }
        let before = &text.as_bytes()[..(offset as usize).min(text.len())];
        let line = before.iter().filter(|b| **b == b'\n').count() as u32 + 1;
        let line_start = before
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |newline| newline + 1);
        Self {
            line,
            column: (before.len() - line_start) as u32 + 1,
        }
    }
}

impl fmt::Display for LineColumn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 {
            f.write_str("unknown position")
        } else {
            write!(f, "{}:{}", self.line, self.column)
        }
    }
}

/// The errors found in one query text, in the order in which Prometheus reports them. The parser
/// returns at least one and at most `MAX_ERRORS`, and looks no further after a syntax error that
/// aborts parsing. Displays as the first error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseErrors(pub Vec<ParseError>);

impl fmt::Display for ParseErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.first() {
            Some(first) => first.fmt(f),
            None => f.write_str("error contains no error message"),
        }
    }
}

impl std::error::Error for ParseErrors {}

/// The maximum number of errors to keep. A long text could otherwise cause one per byte.
const MAX_ERRORS: usize = 64;

/// Collects the errors while a text is parsed and checked.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics {
    list: Vec<(Span, String)>,
}

impl Diagnostics {
    pub(crate) fn push(&mut self, span: Span, message: impl Into<String>) {
        if self.list.len() < MAX_ERRORS {
            self.list.push((span, message.into()));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn into_errors(self, text: &str) -> ParseErrors {
        let located = |(span, message): (Span, String)| ParseError {
            span,
            message,
            position: LineColumn::from_offset(text, span.start),
        };
        ParseErrors(self.list.into_iter().map(located).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_offsets_convert_to_line_and_byte_column() {
        let text = "sum(\n  é +\n)";
        let check = |offset, expected: &str| {
            assert_eq!(LineColumn::from_offset(text, offset).to_string(), expected)
        };
        check(0, "1:1");
        check(4, "1:5");
        check(5, "2:1");
        check(10, "2:6");
        check(12, "3:1");
        check(99, "3:2");
        assert_eq!(
            LineColumn::from_offset("", 0).to_string(),
            "unknown position"
        );
    }
}

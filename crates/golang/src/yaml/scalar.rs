//! Reads the text of plain, quoted and block scalars. `indent` is the column of the enclosing block
//! collection, if any.

use super::YamlError;
use super::cursor::{Cursor, is_blank, is_line_break, starts_with_separator};

/// The white space between two words of a plain or quoted scalar.
#[derive(Default)]
struct Gap {
    text: String,
    has_break: bool,
}

impl Gap {
    /// Consumes the white space between two words of a scalar and folds it: a single line break
    /// becomes a space, and blanks around line breaks are dropped. A tab may not indent a line with
    /// content to less than `min_column`.
    fn read_and_fold_whitespace(
        cursor: &mut Cursor<'_>,
        min_column: usize,
    ) -> Result<Self, YamlError> {
        let blanks = cursor.take_while(is_blank);
        let Some(first) = cursor.take_line_break() else {
            return Ok(Self {
                text: blanks.to_owned(),
                has_break: false,
            });
        };

        let empty_lines = read_empty_lines(cursor, min_column)?;
        let text = match first {
            '\n' if empty_lines.is_empty() => " ".to_owned(),
            '\n' => empty_lines,
            other => format!("{other}{empty_lines}"),
        };
        Ok(Self {
            text,
            has_break: true,
        })
    }
}

/// Consumes blank lines and the indentation after them, and returns their line breaks.
fn read_empty_lines(cursor: &mut Cursor<'_>, min_column: usize) -> Result<String, YamlError> {
    let mut breaks = String::new();
    loop {
        cursor.take_while(|c| c == ' ');
        if cursor.peek() == Some('\t')
            && cursor.mark.column < min_column
            && !cursor.is_rest_of_line_blank_or_comment()
        {
            return Err(cursor
                .mark
                .error_at_position("found a tab character that violates indentation"));
        }
        cursor.take_while(is_blank);
        match cursor.take_line_break() {
            Some(c) => breaks.push(c),
            None => return Ok(breaks),
        }
    }
}

/// Reads a plain scalar. Also returns whether a line break was consumed after it.
pub(super) fn read_plain_scalar(
    cursor: &mut Cursor<'_>,
    indent: Option<usize>,
    in_flow: bool,
) -> Result<(String, bool), YamlError> {
    let min_column = indent.map_or(0, |indent| indent + 1);
    let mut text = String::new();
    let mut gap = Gap::default();
    while !cursor.at_document_marker() && cursor.peek() != Some('#') {
        let rest = cursor.remaining_text();
        let ends_word = |&(offset, c): &(usize, char)| match c {
            ':' => starts_with_separator(&rest[offset + 1..]),
            ',' | '?' | '[' | ']' | '{' | '}' => in_flow,
            _ => is_blank(c) || is_line_break(c),
        };
        let len = rest
            .char_indices()
            .find(ends_word)
            .map_or(rest.len(), |(offset, _)| offset);
        if len == 0 {
            break;
        }

        text.push_str(&gap.text);
        text.push_str(cursor.take_bytes(len));
        gap = Gap::read_and_fold_whitespace(cursor, min_column)?;
        if !in_flow && cursor.mark.column < min_column {
            break;
        }
    }
    Ok((text, gap.has_break))
}

/// Reads a scalar enclosed in `quote`. Unlike in YAML 1.2, its continuation lines may have any
/// indentation.
pub(super) fn read_quoted_scalar(
    cursor: &mut Cursor<'_>,
    quote: char,
) -> Result<String, YamlError> {
    let start = cursor.mark;
    cursor.take_bytes(1);
    let mut text = String::new();
    loop {
        if cursor.at_document_marker() {
            return Err(start.error_at_position("found unexpected document indicator"));
        }

        text.push_str(
            cursor.take_while(|c| c != quote && !is_blank(c) && (c != '\\' || quote == '\'')),
        );
        if cursor.consume_char(quote) {
            if quote == '"' || !cursor.consume_char(quote) {
                return Ok(text);
            }
            text.push(quote);
        } else if cursor.consume_char('\\') {
            match cursor.take_line_break() {
                Some(_) => text.push_str(&read_empty_lines(cursor, 0)?),
                None => text.push(read_escape_sequence(cursor)?),
            }
        } else if cursor.peek().is_none() {
            return Err(start.error_at_position("found unexpected end of stream"));
        } else {
            text.push_str(&Gap::read_and_fold_whitespace(cursor, 0)?.text);
        }
    }
}

/// Reads the escape sequence after a backslash. JSON's `\/` and surrogate pairs are accepted too.
fn read_escape_sequence(cursor: &mut Cursor<'_>) -> Result<char, YamlError> {
    let start = cursor.mark;
    let hex = |cursor: &mut Cursor<'_>, len: usize| {
        let digits = cursor
            .remaining_text()
            .get(..len)
            .filter(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()));
        let code = digits.and_then(|_| u32::from_str_radix(cursor.take_bytes(len), 16).ok());
        code.ok_or_else(|| start.error_at_position("did not find expected hexdecimal number"))
    };

    let letter = cursor.peek().unwrap_or_default();
    cursor.consume_char(letter);
    let mut code = match letter {
        ' ' | '\t' | '"' | '\'' | '\\' | '/' => u32::from(letter),
        '0' => 0,
        'a' => 7,
        'b' => 8,
        't' => 9,
        'n' => 10,
        'v' => 11,
        'f' => 12,
        'r' => 13,
        'e' => 0x1b,
        'N' => 0x85,
        '_' => 0xa0,
        'L' => 0x2028,
        'P' => 0x2029,
        'x' => hex(cursor, 2)?,
        'u' => hex(cursor, 4)?,
        'U' => hex(cursor, 8)?,
        _ => return Err(start.error_at_position("found unknown escape character")),
    };

    if (0xd800..0xdc00).contains(&code) && cursor.remaining_text().starts_with("\\u") {
        cursor.take_bytes(2);
        if let low @ 0xdc00..0xe000 = hex(cursor, 4)? {
            code = 0x10000 + ((code - 0xd800) << 10) + (low - 0xdc00);
        }
    }
    char::from_u32(code)
        .ok_or_else(|| start.error_at_position("found invalid Unicode character escape code"))
}

/// Reads a literal (`|`) or folded (`>`) block scalar.
pub(super) fn read_block_scalar(
    cursor: &mut Cursor<'_>,
    indent: Option<usize>,
) -> Result<String, YamlError> {
    let folds = cursor.take_bytes(1) == ">";
    let mut chomping = None;
    let mut column = None;
    loop {
        match cursor.peek() {
            Some(c @ ('+' | '-')) if chomping.is_none() => chomping = Some(c),
            Some('0') if column.is_none() => {
                return Err(cursor
                    .mark
                    .error_at_position("found an indentation indicator equal to 0"));
            }
            Some(c @ '1'..='9') if column.is_none() => {
                column = Some(indent.unwrap_or(0) + (c as usize - '0' as usize));
            }
            _ => break,
        }
        cursor.take_bytes(1);
    }
    if !cursor.skip_blanks_and_comment() {
        return Err(cursor
            .mark
            .error_at_position("did not find expected comment or line break"));
    }
    cursor.take_line_break();

    let (mut breaks, widest) = read_block_indentation(cursor, column)?;
    let column = column.unwrap_or_else(|| widest.max(indent.unwrap_or(0) + 1));
    let mut text = String::new();
    let mut line_end = None;
    let mut was_indented = false;
    while cursor.mark.column == column && cursor.peek().is_some() {
        let is_indented = cursor.peek().is_some_and(is_blank);
        if !folds || line_end != Some('\n') || was_indented || is_indented {
            text.extend(line_end);
        } else if breaks.is_empty() {
            text.push(' ');
        }
        text.push_str(&breaks);
        text.push_str(cursor.take_while(|_| true));
        (line_end, was_indented) = (cursor.take_line_break(), is_indented);
        breaks = read_block_indentation(cursor, Some(column))?.0;
    }

    if chomping != Some('-') {
        text.extend(line_end);
    }
    if chomping == Some('+') {
        text.push_str(&breaks);
    }
    Ok(text)
}

/// Consumes empty lines and indentation up to `column`. Returns the line breaks and the widest
/// indentation.
fn read_block_indentation(
    cursor: &mut Cursor<'_>,
    column: Option<usize>,
) -> Result<(String, usize), YamlError> {
    let limit = column.unwrap_or(usize::MAX);
    let mut breaks = String::new();
    let mut widest = 0;
    loop {
        cursor.take_bytes(
            cursor
                .remaining_text()
                .bytes()
                .take(limit)
                .take_while(|byte| *byte == b' ')
                .count(),
        );
        widest = widest.max(cursor.mark.column);
        if cursor.mark.column < limit && cursor.peek() == Some('\t') {
            return Err(cursor.mark.error_at_position(
                "found a tab character where an indentation space is expected",
            ));
        }
        match cursor.take_line_break() {
            Some(c) => breaks.push(c),
            None => return Ok((breaks, widest)),
        }
    }
}

//! `fmt.Sprint` and `fmt.Sprintf`, including their error markers such as `%!d(string=a)`.

mod number;
mod value;

pub(crate) use number::format_significant_digits;
use value::push_formatted_sprintf_argument;

use crate::value::Value;

/// The size at which formatted output stops growing. A value that takes little memory can print as
/// a long string, because lists and maps can share their elements.
pub(crate) const MAX_OUTPUT_BYTES: usize = 8 << 20;
/// Go's limit on the width and precision of a formatting directive.
const MAX_WIDTH: usize = 1_000_000;

/// Formats a value as a template prints it: `%v`, after following a pointer.
pub fn format_value(value: &Value) -> String {
    let mut out = String::new();
    value::push_formatted_value(&mut out, value, Verb::V);
    out
}

/// Formats `values` like Go's `fmt.Sprint`, with a space between two adjacent values if neither is
/// a string.
pub fn sprint(values: &[Value]) -> String {
    let mut out = String::new();
    let mut after_text = true;
    for value in values {
        let is_text = value.as_text().is_some();
        if !after_text && !is_text {
            out.push(' ');
        }
        push_formatted_sprintf_argument(&mut out, value, Verb::V);
        after_text = is_text;
    }
    out
}

/// Formats `values` like Go's `fmt.Sprintln`: separated by spaces, and followed by a newline.
pub(crate) fn sprintln(values: &[Value]) -> String {
    let mut out = String::new();
    for (index, value) in values.iter().enumerate() {
        out.push_str(if index > 0 { " " } else { "" });
        push_formatted_sprintf_argument(&mut out, value, Verb::V);
    }
    out + "\n"
}

/// One `%…` directive of a format string, with its flags, width and precision.
#[derive(Clone, Copy)]
struct Verb {
    letter: char,
    plus: bool,
    minus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    /// Whether to print the names of struct fields (`%+v`).
    field_names: bool,
    /// Whether to print the value in Go syntax (`%#v`).
    go_syntax: bool,
    width: usize,
    precision: Option<usize>,
}

impl Verb {
    const V: Self = Self {
        letter: 'v',
        plus: false,
        minus: false,
        sharp: false,
        space: false,
        zero: false,
        field_names: false,
        go_syntax: false,
        width: 0,
        precision: None,
    };

    /// Appends `text` to `out`, padded to the width of this formatting directive.
    fn append_padded_to_width(self, out: &mut String, text: &str) {
        let missing = if self.width == 0 {
            0
        } else {
            self.width.saturating_sub(text.chars().count())
        };
        let (before, after) = if self.minus {
            (0, missing)
        } else {
            (missing, 0)
        };
        out.extend(std::iter::repeat_n(
            if self.zero { '0' } else { ' ' },
            before,
        ));
        out.push_str(text);
        out.extend(std::iter::repeat_n(' ', after));
    }

    fn push_padded_with_spaces(self, out: &mut String, text: &str) {
        Self {
            zero: false,
            ..self
        }
        .append_padded_to_width(out, text);
    }
}

/// Formats `values` like Go's `fmt.Sprintf`.
pub fn sprintf(layout: &str, values: &[Value]) -> String {
    let mut printer = Printer {
        out: String::new(),
        rest: layout,
        values,
        next_operand: 0,
        has_explicit_index: false,
        has_bad_index: false,
    };
    while let Some((text, rest)) = printer
        .rest
        .split_once('%')
        .filter(|_| printer.out.len() <= MAX_OUTPUT_BYTES)
    {
        printer.out.push_str(text);
        printer.rest = rest;
        printer.print_format_directive();
    }

    let Printer {
        mut out,
        rest,
        next_operand: next,
        has_explicit_index: reordered,
        ..
    } = printer;
    out.push_str(rest);
    if !reordered && next < values.len() {
        for (index, value) in values[next..].iter().enumerate() {
            out.push_str(if index == 0 { "%!(EXTRA " } else { ", " });
            if !matches!(value, Value::Nil) {
                out.extend([value.type_name(), "="]);
            }
            push_formatted_sprintf_argument(&mut out, value, Verb::V);
        }
        out.push(')');
    }
    out
}

struct Printer<'a> {
    out: String,
    rest: &'a str,
    values: &'a [Value],
    /// The index in `values` of the argument that the next formatting directive prints.
    next_operand: usize,
    /// Whether the format string has an explicit argument index such as `%[2]d`, in which case
    /// unused arguments are not reported.
    has_explicit_index: bool,
    has_bad_index: bool,
}

impl Printer<'_> {
    fn consume_char(&mut self, c: char) -> bool {
        self.rest
            .strip_prefix(c)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    /// Parses the directive after a `%` and prints its operand.
    fn print_format_directive(&mut self) {
        let (flags, rest) = self.rest.split_at(
            self.rest
                .find(|c| !"+-# 0".contains(c))
                .unwrap_or(self.rest.len()),
        );
        let [plus, minus, sharp, space, zero] =
            ['+', '-', '#', ' ', '0'].map(|flag| flags.contains(flag));
        let mut verb = Verb {
            plus,
            minus,
            sharp,
            space,
            zero,
            ..Verb::V
        };
        (self.rest, self.has_bad_index) = (rest, false);

        let mut indexed = self.parse_operand_index();
        if self.consume_char('*') {
            let width = self
                .take_width_or_precision_operand()
                .ok_or_else(|| self.out.push_str("%!(BADWIDTH)"))
                .unwrap_or(0);
            (verb.width, indexed) = (width.unsigned_abs() as usize, false);
            verb.minus |= width < 0;
        } else if let Some(width) = self.parse_width_or_precision() {
            verb.width = width;
            self.has_bad_index |= indexed;
        }

        if self.rest.len() > 1 && self.consume_char('.') {
            self.has_bad_index |= indexed;
            indexed = self.parse_operand_index();
            if self.consume_char('*') {
                (verb.precision, indexed) = (
                    self.take_width_or_precision_operand()
                        .and_then(|number| usize::try_from(number).ok()),
                    false,
                );
                self.out.push_str(if verb.precision.is_none() {
                    "%!(BADPREC)"
                } else {
                    ""
                });
            } else {
                verb.precision = Some(self.parse_width_or_precision().unwrap_or(0));
            }
        }
        if !indexed {
            self.parse_operand_index();
        }

        let Some(letter) = self.rest.chars().next() else {
            return self.out.push_str("%!(NOVERB)");
        };
        self.consume_char(letter);
        verb.letter = letter;
        if matches!(letter, 'v' | 'w') {
            verb = Verb {
                field_names: plus,
                go_syntax: sharp,
                plus: false,
                sharp: false,
                ..verb
            };
        }

        match self.values.get(self.next_operand) {
            _ if letter == '%' => self.out.push('%'),
            _ if self.has_bad_index => self.out.push_str(&format!("%!{letter}(BADINDEX)")),
            None => self.out.push_str(&format!("%!{letter}(MISSING)")),
            Some(value) => {
                push_formatted_sprintf_argument(&mut self.out, value, verb);
                self.next_operand += 1;
            }
        }
    }

    /// Consumes an explicit index such as `[2]`, and returns whether it was well-formed.
    fn parse_operand_index(&mut self) -> bool {
        if !self.consume_char('[') {
            return false;
        }
        self.has_explicit_index = true;

        // The search for the closing `]` is bounded, so that a format string with many `%[` takes
        // linear time.
        let end = self
            .rest
            .bytes()
            .take(64)
            .position(|byte| byte == b']')
            .filter(|_| self.rest.len() > 1);
        let digits = end
            .map(|end| &self.rest[..end])
            .filter(|digits| !digits.starts_with('+'));
        let number = digits.and_then(|digits| digits.parse::<usize>().ok());
        self.rest = &self.rest[end.map_or(0, |end| end + 1)..];

        match number {
            Some(number) if (1..=self.values.len()).contains(&number) => {
                self.next_operand = number - 1
            }
            _ => self.has_bad_index = true,
        }
        number.is_some()
    }

    /// Consumes a literal width or precision of a formatting directive. A number that is far too
    /// large discards the rest of the format string.
    fn parse_width_or_precision(&mut self) -> Option<usize> {
        let (digits, rest) = self
            .rest
            .split_at(self.rest.bytes().take_while(u8::is_ascii_digit).count());
        let number = digits
            .parse::<usize>()
            .ok()
            .filter(|number| number / 10 <= MAX_WIDTH);
        self.rest = if number.is_none() && !digits.is_empty() {
            ""
        } else {
            rest
        };
        number
    }

    /// Takes the width or precision for a `*` from the next operand.
    fn take_width_or_precision_operand(&mut self) -> Option<i64> {
        let value = self.values.get(self.next_operand)?;
        self.next_operand += 1;
        value
            .as_integer()
            .filter(|number| number.unsigned_abs() <= MAX_WIDTH as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sprintf_verbs_match_go() {
        let text = Value::new_text("aé");
        let list = Value::new_untyped_list(vec![
            Value::Int(1),
            Value::Float(2.5),
            text.clone(),
            Value::Nil,
        ]);
        for (layout, values, expected) in [
            (
                "%v|%5d|%-5d|%05d|%+d|%x",
                vec![3, 3, 3, -3, 3, 255],
                "3|    3|3    |-0003|+3|ff",
            ),
            ("%c%q%U %b", vec![65, 65, 65, 5], "A'A'U+0041 101"),
            ("%s %d", vec![3], "%!s(int=3) %!d(MISSING)"),
            ("%d", vec![1, 2], "1%!(EXTRA int=2)"),
            ("%[2]d %[1]d", vec![1, 2], "2 1"),
            ("%*d%%%", vec![4, 2], "   2%%!(NOVERB)"),
        ] {
            let values: Vec<Value> = values.into_iter().map(Value::Int).collect();
            assert_eq!(sprintf(layout, &values), expected, "{layout}");
        }

        for (layout, value, expected) in [
            ("%d", Value::Float(3.0), "%!d(float64=3)"),
            (
                "%v %.2[1]f %6.1[1]f %[1]e %.3[1]g",
                Value::Float(1234.5),
                "1234.5 1234.50 1234.5 1.234500e+03 1.23e+03",
            ),
            ("%v", Value::Float(1e6), "1e+06"),
            ("%v", Value::Float(f64::INFINITY), "+Inf"),
            ("%f", Value::Float(f64::NEG_INFINITY), "-Inf"),
            ("%.4g", Value::Float(0.000_123_456), "0.0001235"),
            (
                "%q|%5[1]s|%-5[1]s|%.1[1]s|%[x]s|%x",
                text,
                "\"aé\"|   aé|aé   |a|%!s(BADINDEX)|%!x(MISSING)",
            ),
            ("%v", list, "[1 2.5 aé <nil>]"),
            ("%d", Value::Nil, "%!d(<nil>)"),
        ] {
            assert_eq!(sprintf(layout, &[value]), expected, "{layout}");
        }
    }

    #[test]
    fn sprint_separates_operands_that_are_not_strings() {
        let values = [
            Value::Int(1),
            Value::Int(2),
            Value::new_text("a"),
            Value::Int(3),
            Value::Bool(true),
        ];
        assert_eq!(sprint(&values), "1 2a3 true");
    }

    #[test]
    fn printing_exponentially_nested_lists_stops_at_the_output_limit() {
        let mut value = Value::new_text("x");
        for _ in 0..60 {
            value = Value::new_untyped_list(vec![value.clone(), value]);
        }
        assert!(format_value(&value).len() < MAX_OUTPUT_BYTES + 1000);
    }
}

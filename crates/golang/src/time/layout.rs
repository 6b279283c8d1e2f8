//! Formats times with Go layouts such as `2006-01-02 15:04:05`.

use std::fmt::Write as _;

use model::time::CivilTime;

use super::{DAYS, MONTHS, Time};

impl Time {
    /// Formats the time with a Go layout, like `Time.Format`.
    pub fn format(&self, layout: &str) -> String {
        let mut out = String::new();
        let civil = self.to_civil();
        let mut rest = layout;
        while let Some((before, piece, after)) = find_next_time_layout_element(rest) {
            out.push_str(before);
            self.write_layout_element(&mut out, &civil, piece);
            rest = after;
        }
        out.push_str(rest);
        out
    }

    fn write_layout_element(&self, out: &mut String, civil: &CivilTime, piece: LayoutElement) {
        let offset = self.utc_offset();
        let hour12 = if civil.hour.is_multiple_of(12) {
            12
        } else {
            civil.hour % 12
        };
        // Writing into a String cannot fail.
        let _ = match piece {
            LayoutElement::LongYear => {
                write!(
                    out,
                    "{}{:04}",
                    if civil.year < 0 { "-" } else { "" },
                    civil.year.abs()
                )
            }
            LayoutElement::Year => write!(out, "{:02}", civil.year.max(0) % 100),
            LayoutElement::LongMonth => out.write_str(MONTHS[usize::from(civil.month) - 1]),
            LayoutElement::Month => out.write_str(&MONTHS[usize::from(civil.month) - 1][..3]),
            LayoutElement::LongWeekday => out.write_str(DAYS[usize::from(civil.weekday)]),
            LayoutElement::Weekday => out.write_str(&DAYS[usize::from(civil.weekday)][..3]),
            LayoutElement::Number(NumericField::Month, pad) => {
                pad.write_padded_number(out, u16::from(civil.month), 2)
            }
            LayoutElement::Number(NumericField::Day, pad) => {
                pad.write_padded_number(out, u16::from(civil.day), 2)
            }
            LayoutElement::Number(NumericField::DayOfYear, pad) => {
                pad.write_padded_number(out, civil.day_of_year, 3)
            }
            LayoutElement::Number(NumericField::Hour, pad) => {
                pad.write_padded_number(out, u16::from(civil.hour), 2)
            }
            LayoutElement::Number(NumericField::Hour12, pad) => {
                pad.write_padded_number(out, u16::from(hour12), 2)
            }
            LayoutElement::Number(NumericField::Minute, pad) => {
                pad.write_padded_number(out, u16::from(civil.minute), 2)
            }
            LayoutElement::Number(NumericField::Second, pad) => {
                pad.write_padded_number(out, u16::from(civil.second), 2)
            }
            LayoutElement::AmPm(upper) => out.write_str(match (civil.hour >= 12, upper) {
                (true, true) => "PM",
                (true, false) => "pm",
                (false, true) => "AM",
                (false, false) => "am",
            }),
            LayoutElement::ZoneName => match self.location.abbreviation_at(self.seconds) {
                name if name.is_empty() => out.write_str(&self.format("-0700")),
                name => out.write_str(&name),
            },
            LayoutElement::Offset { z: true, .. } if offset == 0 => out.write_char('Z'),
            LayoutElement::Offset { colon, parts, .. } => {
                let magnitude = offset.unsigned_abs();
                out.push(if offset <= -60 { '-' } else { '+' });
                let colon = if colon { ":" } else { "" };
                let _ = write!(out, "{:02}", magnitude / 3600);
                if parts > 1 {
                    let _ = write!(out, "{colon}{:02}", magnitude / 60 % 60);
                }
                if parts > 2 {
                    let _ = write!(out, "{colon}{:02}", magnitude % 60);
                }
                Ok(())
            }
            LayoutElement::Fraction {
                point,
                digits,
                trim,
            } => {
                let mut text = format!("{:09}", self.nanos);
                text.truncate(digits.min(9));
                let text = if trim {
                    text.trim_end_matches('0')
                } else {
                    &text
                };
                if text.is_empty() {
                    Ok(())
                } else {
                    write!(out, "{point}{text}")
                }
            }
        };
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NumericField {
    Month,
    Day,
    DayOfYear,
    Hour,
    Hour12,
    Minute,
    Second,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pad {
    None,
    Zero,
    Space,
}

impl Pad {
    fn write_padded_number(self, out: &mut String, value: u16, width: usize) -> std::fmt::Result {
        match self {
            Self::None => write!(out, "{value}"),
            Self::Zero => write!(out, "{value:0width$}"),
            Self::Space => write!(out, "{value:width$}"),
        }
    }
}

/// An element of a Go time layout, such as `2006` or `Jan`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LayoutElement {
    LongYear,
    Year,
    LongMonth,
    Month,
    LongWeekday,
    Weekday,
    Number(NumericField, Pad),
    /// The AM or PM marker, in upper case if the flag is set.
    AmPm(bool),
    ZoneName,
    Offset {
        z: bool,
        colon: bool,
        parts: u8,
    },
    Fraction {
        point: char,
        digits: usize,
        trim: bool,
    },
}

/// Maps the spelling of each time layout element to the element. Where one spelling is a prefix of
/// another, the longer one comes first.
const LAYOUT_ELEMENTS: &[(&str, LayoutElement)] = &[
    ("January", LayoutElement::LongMonth),
    ("Monday", LayoutElement::LongWeekday),
    ("MST", LayoutElement::ZoneName),
    ("2006", LayoutElement::LongYear),
    (
        "__2",
        LayoutElement::Number(NumericField::DayOfYear, Pad::Space),
    ),
    (
        "002",
        LayoutElement::Number(NumericField::DayOfYear, Pad::Zero),
    ),
    ("_2", LayoutElement::Number(NumericField::Day, Pad::Space)),
    ("01", LayoutElement::Number(NumericField::Month, Pad::Zero)),
    ("02", LayoutElement::Number(NumericField::Day, Pad::Zero)),
    ("03", LayoutElement::Number(NumericField::Hour12, Pad::Zero)),
    ("04", LayoutElement::Number(NumericField::Minute, Pad::Zero)),
    ("05", LayoutElement::Number(NumericField::Second, Pad::Zero)),
    ("06", LayoutElement::Year),
    ("15", LayoutElement::Number(NumericField::Hour, Pad::Zero)),
    ("1", LayoutElement::Number(NumericField::Month, Pad::None)),
    ("2", LayoutElement::Number(NumericField::Day, Pad::None)),
    ("3", LayoutElement::Number(NumericField::Hour12, Pad::None)),
    ("4", LayoutElement::Number(NumericField::Minute, Pad::None)),
    ("5", LayoutElement::Number(NumericField::Second, Pad::None)),
    ("PM", LayoutElement::AmPm(true)),
    ("pm", LayoutElement::AmPm(false)),
    (
        "-070000",
        LayoutElement::Offset {
            z: false,
            colon: false,
            parts: 3,
        },
    ),
    (
        "-07:00:00",
        LayoutElement::Offset {
            z: false,
            colon: true,
            parts: 3,
        },
    ),
    (
        "-0700",
        LayoutElement::Offset {
            z: false,
            colon: false,
            parts: 2,
        },
    ),
    (
        "-07:00",
        LayoutElement::Offset {
            z: false,
            colon: true,
            parts: 2,
        },
    ),
    (
        "-07",
        LayoutElement::Offset {
            z: false,
            colon: false,
            parts: 1,
        },
    ),
    (
        "Z070000",
        LayoutElement::Offset {
            z: true,
            colon: false,
            parts: 3,
        },
    ),
    (
        "Z07:00:00",
        LayoutElement::Offset {
            z: true,
            colon: true,
            parts: 3,
        },
    ),
    (
        "Z0700",
        LayoutElement::Offset {
            z: true,
            colon: false,
            parts: 2,
        },
    ),
    (
        "Z07:00",
        LayoutElement::Offset {
            z: true,
            colon: true,
            parts: 2,
        },
    ),
    (
        "Z07",
        LayoutElement::Offset {
            z: true,
            colon: false,
            parts: 1,
        },
    ),
];

/// Finds the next element of `layout`. Returns the text before it, the element, and the text after
/// it.
pub(super) fn find_next_time_layout_element(layout: &str) -> Option<(&str, LayoutElement, &str)> {
    layout.char_indices().find_map(|(offset, _)| {
        let rest = &layout[offset..];
        let (piece, len) = parse_leading_time_layout_element(rest)?;
        Some((&layout[..offset], piece, &rest[len..]))
    })
}

fn parse_leading_time_layout_element(rest: &str) -> Option<(LayoutElement, usize)> {
    let lower_follows = |len: usize| rest[len..].starts_with(|c: char| c.is_ascii_lowercase());
    if let Some(point @ ('.' | ',')) = rest.chars().next() {
        let digit = rest
            .as_bytes()
            .get(1)
            .copied()
            .filter(|b| matches!(b, b'0' | b'9'))?;
        let digits = rest.bytes().skip(1).take_while(|b| *b == digit).count();
        let ends = !rest[1 + digits..].starts_with(|c: char| c.is_ascii_digit());
        return ends.then_some((
            LayoutElement::Fraction {
                point,
                digits,
                trim: digit == b'9',
            },
            1 + digits,
        ));
    }

    if rest.starts_with("_2006") {
        return None;
    }
    if let Some((text, piece)) = LAYOUT_ELEMENTS
        .iter()
        .find(|(text, _)| rest.starts_with(text))
    {
        return Some((*piece, text.len()));
    }

    match rest.get(..3) {
        Some("Jan") if !lower_follows(3) => Some((LayoutElement::Month, 3)),
        Some("Mon") if !lower_follows(3) => Some((LayoutElement::Weekday, 3)),
        _ => None,
    }
}

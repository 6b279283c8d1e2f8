//! Layouts such as `2006-01-02 15:04:05`, and formatting with them.

use std::fmt::Write as _;

use model::time::CivilTime;

use super::{DAYS, MONTHS, Time};

impl Time {
    /// Formats the time with a Go layout, like `Time.Format`.
    pub fn format(&self, layout: &str) -> String {
        let mut out = String::new();
        let civil = self.to_civil();
        let mut rest = layout;
        while let Some((before, piece, after)) = next_layout_element(rest) {
            out.push_str(before);
            self.push_element(&mut out, &civil, piece);
            rest = after;
        }
        out.push_str(rest);
        out
    }

    fn push_element(&self, out: &mut String, civil: &CivilTime, piece: Piece) {
        let offset = self.utc_offset();
        let hour12 = if civil.hour.is_multiple_of(12) { 12 } else { civil.hour % 12 };
        // Writing into a String cannot fail.
        let _ = match piece {
            Piece::LongYear => {
                write!(out, "{}{:04}", if civil.year < 0 { "-" } else { "" }, civil.year.abs())
            }
            Piece::Year => write!(out, "{:02}", civil.year.max(0) % 100),
            Piece::LongMonth => out.write_str(MONTHS[usize::from(civil.month) - 1]),
            Piece::Month => out.write_str(&MONTHS[usize::from(civil.month) - 1][..3]),
            Piece::LongWeekday => out.write_str(DAYS[usize::from(civil.weekday)]),
            Piece::Weekday => out.write_str(&DAYS[usize::from(civil.weekday)][..3]),
            Piece::Number(NumericField::Month, pad) => pad.push_padded(out, u16::from(civil.month), 2),
            Piece::Number(NumericField::Day, pad) => pad.push_padded(out, u16::from(civil.day), 2),
            Piece::Number(NumericField::DayOfYear, pad) => pad.push_padded(out, civil.day_of_year, 3),
            Piece::Number(NumericField::Hour, pad) => pad.push_padded(out, u16::from(civil.hour), 2),
            Piece::Number(NumericField::Hour12, pad) => pad.push_padded(out, u16::from(hour12), 2),
            Piece::Number(NumericField::Minute, pad) => pad.push_padded(out, u16::from(civil.minute), 2),
            Piece::Number(NumericField::Second, pad) => pad.push_padded(out, u16::from(civil.second), 2),
            Piece::Half(upper) => out.write_str(match (civil.hour >= 12, upper) {
                (true, true) => "PM",
                (true, false) => "pm",
                (false, true) => "AM",
                (false, false) => "am",
            }),
            Piece::ZoneName => match self.location.abbreviation(self.seconds) {
                name if name.is_empty() => out.write_str(&self.format("-0700")),
                name => out.write_str(&name),
            },
            Piece::Offset { z: true, .. } if offset == 0 => out.write_char('Z'),
            Piece::Offset { colon, parts, .. } => {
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
            Piece::Fraction { point, digits, trim } => {
                let mut text = format!("{:09}", self.nanos);
                text.truncate(digits.min(9));
                let text = if trim { text.trim_end_matches('0') } else { &text };
                if text.is_empty() { Ok(()) } else { write!(out, "{point}{text}") }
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
    fn push_padded(self, out: &mut String, value: u16, width: usize) -> std::fmt::Result {
        match self {
            Self::None => write!(out, "{value}"),
            Self::Zero => write!(out, "{value:0width$}"),
            Self::Space => write!(out, "{value:width$}"),
        }
    }
}

/// An element of a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    LongYear,
    Year,
    LongMonth,
    Month,
    LongWeekday,
    Weekday,
    Number(NumericField, Pad),
    /// The AM or PM marker, in upper case if the flag is set.
    Half(bool),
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

/// The layout elements by their spelling. Of those with a common prefix, the longer comes first.
const LAYOUT_ELEMENTS: &[(&str, Piece)] = &[
    ("January", Piece::LongMonth),
    ("Monday", Piece::LongWeekday),
    ("MST", Piece::ZoneName),
    ("2006", Piece::LongYear),
    ("__2", Piece::Number(NumericField::DayOfYear, Pad::Space)),
    ("002", Piece::Number(NumericField::DayOfYear, Pad::Zero)),
    ("_2", Piece::Number(NumericField::Day, Pad::Space)),
    ("01", Piece::Number(NumericField::Month, Pad::Zero)),
    ("02", Piece::Number(NumericField::Day, Pad::Zero)),
    ("03", Piece::Number(NumericField::Hour12, Pad::Zero)),
    ("04", Piece::Number(NumericField::Minute, Pad::Zero)),
    ("05", Piece::Number(NumericField::Second, Pad::Zero)),
    ("06", Piece::Year),
    ("15", Piece::Number(NumericField::Hour, Pad::Zero)),
    ("1", Piece::Number(NumericField::Month, Pad::None)),
    ("2", Piece::Number(NumericField::Day, Pad::None)),
    ("3", Piece::Number(NumericField::Hour12, Pad::None)),
    ("4", Piece::Number(NumericField::Minute, Pad::None)),
    ("5", Piece::Number(NumericField::Second, Pad::None)),
    ("PM", Piece::Half(true)),
    ("pm", Piece::Half(false)),
    ("-070000", Piece::Offset { z: false, colon: false, parts: 3 }),
    ("-07:00:00", Piece::Offset { z: false, colon: true, parts: 3 }),
    ("-0700", Piece::Offset { z: false, colon: false, parts: 2 }),
    ("-07:00", Piece::Offset { z: false, colon: true, parts: 2 }),
    ("-07", Piece::Offset { z: false, colon: false, parts: 1 }),
    ("Z070000", Piece::Offset { z: true, colon: false, parts: 3 }),
    ("Z07:00:00", Piece::Offset { z: true, colon: true, parts: 3 }),
    ("Z0700", Piece::Offset { z: true, colon: false, parts: 2 }),
    ("Z07:00", Piece::Offset { z: true, colon: true, parts: 2 }),
    ("Z07", Piece::Offset { z: true, colon: false, parts: 1 }),
];

/// Finds the next element of `layout`. Returns the text before it, the element, and the text after
/// it.
pub(super) fn next_layout_element(layout: &str) -> Option<(&str, Piece, &str)> {
    layout.char_indices().find_map(|(offset, _)| {
        let rest = &layout[offset..];
        let (piece, len) = leading_layout_element(rest)?;
        Some((&layout[..offset], piece, &rest[len..]))
    })
}

fn leading_layout_element(rest: &str) -> Option<(Piece, usize)> {
    let lower_follows = |len: usize| rest[len..].starts_with(|c: char| c.is_ascii_lowercase());
    if let Some(point @ ('.' | ',')) = rest.chars().next() {
        let digit = rest.as_bytes().get(1).copied().filter(|b| matches!(b, b'0' | b'9'))?;
        let digits = rest.bytes().skip(1).take_while(|b| *b == digit).count();
        let ends = !rest[1 + digits..].starts_with(|c: char| c.is_ascii_digit());
        return ends.then_some((Piece::Fraction { point, digits, trim: digit == b'9' }, 1 + digits));
    }

    if rest.starts_with("_2006") {
        return None;
    }
    if let Some((text, piece)) = LAYOUT_ELEMENTS.iter().find(|(text, _)| rest.starts_with(text)) {
        return Some((*piece, text.len()));
    }

    match rest.get(..3) {
        Some("Jan") if !lower_follows(3) => Some((Piece::Month, 3)),
        Some("Mon") if !lower_follows(3) => Some((Piece::Weekday, 3)),
        _ => None,
    }
}

//! `time.Time` with its layouts (`2006-01-02 15:04:05`), its zones, and `time.Duration`.

use std::fmt::Write as _;
use std::sync::Arc;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use model::time::CivilTime;

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const DAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// A point in time with the offset it is shown in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Time {
    /// Seconds since 1970.
    pub seconds: i64,
    /// ns within the second.
    pub nanos: u32,
    /// Seconds east of UTC.
    offset: i32,
    /// What `MST` in a layout gives.
    zone: Option<Arc<str>>,
}

impl Time {
    /// Go's zero time, which stands for "none": the start of the year 1.
    pub const ZERO: Self = Self { seconds: -62_135_596_800, nanos: 0, offset: 0, zone: None };

    /// A time in UTC from ms since 1970.
    pub fn from_ms(ms: i64) -> Self {
        Self::from_parts(ms.div_euclid(1000), ms.rem_euclid(1000) as u32 * 1_000_000)
    }

    /// A time in UTC.
    pub fn from_parts(seconds: i64, nanos: u32) -> Self {
        Self { seconds, nanos, offset: 0, zone: None }
    }

    /// Whether it is [`Time::ZERO`], in whatever zone.
    pub fn is_zero(&self) -> bool {
        (self.seconds, self.nanos) == (Self::ZERO.seconds, 0)
    }

    /// ms since 1970.
    pub fn ms(&self) -> i64 {
        self.seconds.saturating_mul(1000).saturating_add(i64::from(self.nanos / 1_000_000))
    }

    /// The same time as a clock in the zone `name` (`Europe/Berlin`) shows it.
    pub fn in_zone(&self, name: &str) -> Result<Self, String> {
        if matches!(name, "" | "UTC" | "Local") {
            return Ok(Self { offset: 0, zone: None, ..self.clone() });
        }
        let zone = TimeZone::get(name).map_err(|_| format!("unknown time zone {name}"))?;
        let limits = (Timestamp::MIN.as_second(), Timestamp::MAX.as_second());
        let at =
            Timestamp::from_second(self.seconds.clamp(limits.0, limits.1)).unwrap_or(Timestamp::UNIX_EPOCH);
        let info = zone.to_offset_info(at);
        Ok(Self { offset: info.offset().seconds(), zone: Some(info.abbreviation().into()), ..self.clone() })
    }

    /// Date and time of day as shown in its zone.
    pub fn civil(&self) -> CivilTime {
        CivilTime::from_seconds(self.seconds.saturating_add(i64::from(self.offset)))
    }

    /// The difference to `other` in ns, at most what a duration holds.
    pub fn since(&self, other: &Self) -> i64 {
        let seconds = i128::from(self.seconds) - i128::from(other.seconds);
        let nanos = seconds * 1_000_000_000 + i128::from(self.nanos) - i128::from(other.nanos);
        i64::try_from(nanos).unwrap_or(if nanos < 0 { i64::MIN } else { i64::MAX })
    }

    /// The time `nanos` ns later.
    pub fn plus(&self, nanos: i64) -> Self {
        let total = i64::from(self.nanos) + nanos.rem_euclid(1_000_000_000);
        let seconds = self.seconds.saturating_add(nanos.div_euclid(1_000_000_000) + total / 1_000_000_000);
        Self { seconds, nanos: (total % 1_000_000_000) as u32, ..self.clone() }
    }

    /// The month's name.
    pub fn month_name(&self) -> &'static str {
        MONTHS[usize::from(self.civil().month.clamp(1, 12)) - 1]
    }

    /// The weekday's name.
    pub fn weekday_name(&self) -> &'static str {
        DAYS[usize::from(self.civil().weekday % 7)]
    }

    /// The time in a layout, as `Time.Format`.
    pub fn format(&self, layout: &str) -> String {
        let mut out = String::new();
        let civil = self.civil();
        let mut rest = layout;
        while let Some((before, piece, after)) = next_piece(rest) {
            out.push_str(before);
            self.push_piece(&mut out, &civil, piece);
            rest = after;
        }
        out.push_str(rest);
        out
    }

    fn push_piece(&self, out: &mut String, c: &CivilTime, piece: Piece) {
        let hour12 = if c.hour.is_multiple_of(12) { 12 } else { c.hour % 12 };
        // Writing into a String cannot fail.
        let _ = match piece {
            Piece::LongYear => write!(out, "{:04}", c.year),
            Piece::Year => write!(out, "{:02}", c.year.rem_euclid(100)),
            Piece::LongMonth => out.write_str(self.month_name()),
            Piece::Month => out.write_str(&self.month_name()[..3]),
            Piece::LongWeekday => out.write_str(self.weekday_name()),
            Piece::Weekday => out.write_str(&self.weekday_name()[..3]),
            Piece::Number(What::Month, pad) => pad.push(out, u16::from(c.month), 2),
            Piece::Number(What::Day, pad) => pad.push(out, u16::from(c.day), 2),
            Piece::Number(What::DayOfYear, pad) => pad.push(out, c.day_of_year, 3),
            Piece::Number(What::Hour, pad) => pad.push(out, u16::from(c.hour), 2),
            Piece::Number(What::Hour12, pad) => pad.push(out, u16::from(hour12), 2),
            Piece::Number(What::Minute, pad) => pad.push(out, u16::from(c.minute), 2),
            Piece::Number(What::Second, pad) => pad.push(out, u16::from(c.second), 2),
            Piece::Half(upper) => out.write_str(match (c.hour >= 12, upper) {
                (true, true) => "PM",
                (true, false) => "pm",
                (false, true) => "AM",
                (false, false) => "am",
            }),
            Piece::ZoneName => match &self.zone {
                Some(zone) => out.write_str(zone),
                None => out.write_str("UTC"),
            },
            Piece::Offset { z: true, .. } if self.offset == 0 => out.write_char('Z'),
            Piece::Offset { colon, parts, .. } => {
                let size = self.offset.unsigned_abs();
                out.push(if self.offset < 0 { '-' } else { '+' });
                let colon = if colon { ":" } else { "" };
                let _ = write!(out, "{:02}", size / 3600);
                if parts > 1 {
                    let _ = write!(out, "{colon}{:02}", size / 60 % 60);
                }
                if parts > 2 {
                    let _ = write!(out, "{colon}{:02}", size % 60);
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

    /// `text` read by a layout, in UTC unless it says otherwise (`time.ParseInLocation`).
    pub fn parse(layout: &str, text: &str) -> Result<Self, String> {
        Parser::default().run(layout, text).ok_or_else(|| {
            format!(
                "parsing time {} as {}: the value does not match the layout",
                crate::quote(text),
                crate::quote(layout)
            )
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Month,
    Day,
    DayOfYear,
    Hour,
    Hour12,
    Minute,
    Second,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pad {
    None,
    Zero,
    Space,
}

impl Pad {
    fn push(self, out: &mut String, value: u16, width: usize) -> std::fmt::Result {
        match self {
            Self::None => write!(out, "{value}"),
            Self::Zero => write!(out, "{value:0width$}"),
            Self::Space => write!(out, "{value:width$}"),
        }
    }
}

/// An element of a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Piece {
    LongYear,
    Year,
    LongMonth,
    Month,
    LongWeekday,
    Weekday,
    Number(What, Pad),
    Half(bool),
    ZoneName,
    Offset { z: bool, colon: bool, parts: u8 },
    Fraction { point: char, digits: usize, trim: bool },
}

/// Elements by how they are written; of those that begin alike, the longer first.
const PIECES: &[(&str, Piece)] = &[
    ("January", Piece::LongMonth),
    ("Monday", Piece::LongWeekday),
    ("MST", Piece::ZoneName),
    ("2006", Piece::LongYear),
    ("__2", Piece::Number(What::DayOfYear, Pad::Space)),
    ("002", Piece::Number(What::DayOfYear, Pad::Zero)),
    ("_2", Piece::Number(What::Day, Pad::Space)),
    ("01", Piece::Number(What::Month, Pad::Zero)),
    ("02", Piece::Number(What::Day, Pad::Zero)),
    ("03", Piece::Number(What::Hour12, Pad::Zero)),
    ("04", Piece::Number(What::Minute, Pad::Zero)),
    ("05", Piece::Number(What::Second, Pad::Zero)),
    ("06", Piece::Year),
    ("15", Piece::Number(What::Hour, Pad::Zero)),
    ("1", Piece::Number(What::Month, Pad::None)),
    ("2", Piece::Number(What::Day, Pad::None)),
    ("3", Piece::Number(What::Hour12, Pad::None)),
    ("4", Piece::Number(What::Minute, Pad::None)),
    ("5", Piece::Number(What::Second, Pad::None)),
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

/// What stands before the next element, the element, and what follows it.
fn next_piece(layout: &str) -> Option<(&str, Piece, &str)> {
    layout.char_indices().find_map(|(at, _)| {
        let rest = &layout[at..];
        let (piece, len) = piece_at(rest)?;
        Some((&layout[..at], piece, &rest[len..]))
    })
}

fn piece_at(rest: &str) -> Option<(Piece, usize)> {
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
    if let Some((text, piece)) = PIECES.iter().find(|(text, _)| rest.starts_with(text)) {
        return Some((*piece, text.len()));
    }
    match rest.get(..3) {
        Some("Jan") if !lower_follows(3) => Some((Piece::Month, 3)),
        Some("Mon") if !lower_follows(3) => Some((Piece::Weekday, 3)),
        _ => None,
    }
}

/// Collects what a text says of a time.
#[derive(Default)]
struct Parser {
    year: i64,
    month: u8,
    day: u8,
    day_of_year: u16,
    hour: u8,
    afternoon: Option<bool>,
    minute: u8,
    second: u8,
    nanos: u32,
    offset: i32,
}

impl Parser {
    fn run(mut self, layout: &str, text: &str) -> Option<Time> {
        let (mut layout, mut text) = (layout, text);
        while let Some((before, piece, after)) = next_piece(layout) {
            text = text.strip_prefix(before)?;
            text = self.take(piece, text)?;
            // A fraction may follow the seconds though the layout has none.
            if matches!(piece, Piece::Number(What::Second, _))
                && !matches!(piece_at(after), Some((Piece::Fraction { .. }, _)))
            {
                text = self.fraction(text);
            }
            layout = after;
        }
        (text == layout).then_some(())?;
        self.time()
    }

    fn take<'t>(&mut self, piece: Piece, text: &'t str) -> Option<&'t str> {
        let named = |names: &[&str], short: bool| -> Option<(u8, usize)> {
            names.iter().zip(1..).find_map(|(name, number)| {
                let name = if short { &name[..3] } else { name };
                let found = text.get(..name.len())?.eq_ignore_ascii_case(name);
                found.then_some((number, name.len()))
            })
        };
        match piece {
            Piece::LongYear => {
                let (year, rest) = digits(text, 4, 4)?;
                self.year = i64::from(year);
                Some(rest)
            }
            Piece::Year => {
                let (year, rest) = digits(text, 2, 2)?;
                self.year = i64::from(year) + if year >= 69 { 1900 } else { 2000 };
                Some(rest)
            }
            Piece::LongMonth | Piece::Month => {
                let (month, len) = named(&MONTHS, piece == Piece::Month)?;
                self.month = month;
                Some(&text[len..])
            }
            Piece::LongWeekday | Piece::Weekday => {
                let (_, len) = named(&DAYS, piece == Piece::Weekday)?;
                Some(&text[len..])
            }
            Piece::Number(what, pad) => {
                let text = if pad == Pad::Space { text.trim_start_matches(' ') } else { text };
                let most = if what == What::DayOfYear { 3 } else { 2 };
                let least = if pad == Pad::Zero { most } else { 1 };
                let (value, rest) = digits(text, if what == What::Hour { 1 } else { least }, most)?;
                let small = u8::try_from(value).unwrap_or(u8::MAX);
                match what {
                    What::Month => self.month = (1..=12).contains(&small).then_some(small)?,
                    What::Day => self.day = (1..=31).contains(&small).then_some(small)?,
                    What::DayOfYear => {
                        self.day_of_year = (1..=366).contains(&value).then_some(value as u16)?
                    }
                    What::Hour => self.hour = (small < 24).then_some(small)?,
                    What::Hour12 => {
                        self.hour = (small <= 12).then_some(small)?;
                    }
                    What::Minute => self.minute = (small < 60).then_some(small)?,
                    What::Second => self.second = (small < 60).then_some(small)?,
                }
                Some(rest)
            }
            Piece::Half(upper) => {
                let half = text.get(..2)?;
                let (am, pm) = if upper { ("AM", "PM") } else { ("am", "pm") };
                self.afternoon = Some(half == pm);
                (half == am || half == pm).then(|| &text[2..])
            }
            Piece::ZoneName => {
                let len = text.bytes().take_while(u8::is_ascii_uppercase).count();
                (3..=5).contains(&len).then(|| &text[len..])
            }
            Piece::Offset { z: true, .. } if text.starts_with('Z') => Some(&text[1..]),
            Piece::Offset { colon, parts, .. } => {
                let sign = match text.chars().next()? {
                    '+' => 1,
                    '-' => -1,
                    _ => return None,
                };
                let mut rest = &text[1..];
                let mut total = 0;
                for (part, size) in (0..parts).zip([3600, 60, 1]) {
                    if part > 0 && colon {
                        rest = rest.strip_prefix(':')?;
                    }
                    let (value, after) = digits(rest, 2, 2)?;
                    total += value as i32 * size;
                    rest = after;
                }
                self.offset = sign * total;
                Some(rest)
            }
            Piece::Fraction { trim: true, .. } => Some(self.fraction(text)),
            Piece::Fraction { digits, .. } => {
                let rest = self.fraction(text);
                (text.len() - rest.len() == digits + 1).then_some(rest)
            }
        }
    }

    /// Takes a point and digits, if they are there.
    fn fraction<'t>(&mut self, text: &'t str) -> &'t str {
        let Some(rest) = text.strip_prefix(['.', ',']) else { return text };
        let count = rest.bytes().take_while(u8::is_ascii_digit).count();
        if count == 0 {
            return text;
        }
        self.nanos = rest
            .bytes()
            .take(count)
            .chain(std::iter::repeat(b'0'))
            .take(9)
            .fold(0, |n, b| n * 10 + u32::from(b - b'0'));
        &rest[count..]
    }

    fn time(self) -> Option<Time> {
        let hour = match self.afternoon {
            Some(true) if self.hour < 12 => self.hour + 12,
            Some(false) if self.hour == 12 => 0,
            _ => self.hour,
        };
        let (month, day) = (self.month.max(1), self.day.max(1));
        let text =
            format!("{:04}-{month:02}-{day:02}T{hour:02}:{:02}:{:02}Z", self.year, self.minute, self.second);
        let seconds = model::time::parse_rfc3339(&text)?.div_euclid(1000);
        let days = i64::from(self.day_of_year.max(1)) - 1;
        Some(Time {
            seconds: seconds + days * 86_400 - i64::from(self.offset),
            nanos: self.nanos,
            offset: self.offset,
            zone: (self.offset != 0).then(|| "".into()),
        })
    }
}

/// A number of `least` to `most` digits, and what follows it.
fn digits(text: &str, least: usize, most: usize) -> Option<(u32, &str)> {
    let count = text.bytes().take(most).take_while(u8::is_ascii_digit).count();
    if count < least {
        return None;
    }
    Some((text[..count].parse().ok()?, &text[count..]))
}

/// `ns` as `time.Duration` prints: `1h2m3.5s`, `1.5ms`, `0s`.
pub fn format_go_duration(ns: i64) -> String {
    let size = ns.unsigned_abs();
    let sign = if ns < 0 { "-" } else { "" };
    let fraction = |size: u64, unit: u64| -> String {
        let width = unit.ilog10() as usize;
        let text = format!("{}.{:0width$}", size / unit, size % unit);
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    match size {
        0 => "0s".into(),
        1..1_000 => format!("{sign}{size}ns"),
        1_000..1_000_000 => format!("{sign}{}µs", fraction(size, 1_000)),
        1_000_000..1_000_000_000 => format!("{sign}{}ms", fraction(size, 1_000_000)),
        _ => {
            let minutes = size / 60_000_000_000;
            let seconds = fraction(size % 60_000_000_000, 1_000_000_000);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{sign}{seconds}s"),
                (0, minutes) => format!("{sign}{minutes}m{seconds}s"),
                (hours, minutes) => format!("{sign}{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// The ns of a duration as Go writes it: `1h30m`, `1.5s`, `-2ms` (`time.ParseDuration`).
pub fn parse_go_duration(text: &str) -> Option<i64> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(0);
    }
    let mut total = 0.0;
    while !rest.is_empty() || total == 0.0 {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').filter(|digits| *digits > 0)?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let unit = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        total += number
            * match &rest[..unit] {
                "ns" => 1.0,
                "us" | "µs" | "μs" => 1e3,
                "ms" => 1e6,
                "s" => 1e9,
                "m" => 6e10,
                "h" => 3.6e12,
                _ => return None,
            };
        rest = &rest[unit..];
        if rest.is_empty() {
            break;
        }
    }
    (total < 9.2e18).then_some(if negative { -total as i64 } else { total as i64 })
}

/// Whether there is a time zone of this name.
pub fn zone_exists(name: &str) -> bool {
    Time::ZERO.in_zone(name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_as_go_formats_them() {
        // Told by Go 1.26.
        let time = Time::from_parts(1_766_080_513, 120_034_000).in_zone("Europe/Berlin").unwrap();
        for (layout, expected) in [
            ("2006-01-02T15:04:05.999999999Z07:00", "2025-12-18T18:55:13.120034+01:00"),
            ("Mon, 02 Jan 2006 15:04:05 MST", "Thu, 18 Dec 2025 18:55:13 CET"),
            ("Monday January _2 3:04PM 06 -0700 .000", "Thursday December 18 6:55PM 25 +0100 .120"),
            ("Month 1/2 002 __2 Janus", "Month 12/18 352 352 Janus"),
        ] {
            assert_eq!(time.format(layout), expected, "{layout}");
        }
        assert_eq!(Time::ZERO.format("2006-01-02T15:04:05Z07:00"), "0001-01-01T00:00:00Z");
    }

    #[test]
    fn layouts_read_what_they_write() {
        let time = Time::from_parts(1_766_080_513, 0);
        for layout in
            ["2006-01-02T15:04:05Z07:00", "02 Jan 06 15:04:05 MST", "Monday, 2 January 2006 3:04:05 PM -0700"]
        {
            assert_eq!(Time::parse(layout, &time.format(layout)).unwrap().seconds, time.seconds, "{layout}");
        }
        assert_eq!(Time::parse("15:04:05", "10:00:00.25").unwrap().nanos, 250_000_000);
        for bad in ["2025-13-01", "2025-02-30", "2025-1-01", "2025-01-01 ", ""] {
            assert!(Time::parse("2006-01-02", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn durations_as_go_prints_them() {
        for (ns, expected) in [
            (0, "0s"),
            (1, "1ns"),
            (1_500, "1.5µs"),
            (-2_000_000, "-2ms"),
            (61_500_000_000, "1m1.5s"),
            (3_600_000_000_000, "1h0m0s"),
        ] {
            assert_eq!(format_go_duration(ns), expected);
            assert_eq!(parse_go_duration(expected), Some(ns));
        }
        for bad in ["", "1", "s", "1x", "1s2"] {
            assert_eq!(parse_go_duration(bad), None, "{bad}");
        }
    }
}

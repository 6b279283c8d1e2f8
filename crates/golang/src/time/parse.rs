//! Parses times with Go layouts such as `2006-01-02 15:04:05`.

use std::ops::RangeInclusive;

use super::layout::{LayoutElement, NumericField, Pad, find_next_time_layout_element};
use super::{DAYS, Location, MONTHS, Time, days_since_epoch};
use crate::quote::quote_go_string;

enum ParseError {
    /// The input does not match the expected element of the time layout.
    Syntax,
    /// A date or time field is out of range. Holds the field's name, such as `month`.
    Range(&'static str),
}

type ParseResult<T = ()> = Result<T, ParseError>;

impl Time {
    /// Parses `text` with a Go time layout, like `time.ParseInLocation`. The time is in UTC unless
    /// the text has an offset.
    pub fn parse(layout: &str, text: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("parsing time {}: {reason}", quote_go_string(text));
        let mismatch = |found: &str, expected: &str| {
            let [text, layout, found, expected] =
                [text, layout, found, expected].map(quote_go_string);
            format!("parsing time {text} as {layout}: cannot parse {found} as {expected}")
        };

        let mut parser = Parser {
            rest: text,
            ..Parser::default()
        };
        let mut remaining = layout;
        loop {
            let next = find_next_time_layout_element(remaining);
            let literal = next.map_or(remaining, |(before, ..)| before);
            parser
                .expect_literal(literal)
                .map_err(|_| mismatch(parser.rest, literal))?;
            let Some((_, piece, after)) = next else { break };
            let found = parser.rest;
            parser
                .parse_layout_element(piece)
                .map_err(|failure| match failure {
                    ParseError::Syntax => mismatch(
                        found,
                        &remaining[literal.len()..remaining.len() - after.len()],
                    ),
                    ParseError::Range(field) => invalid(&format!("{field} out of range")),
                })?;
            // Accept fractional seconds in the input even if the layout has no element for them.
            if matches!(piece, LayoutElement::Number(NumericField::Second, _))
                && !matches!(
                    find_next_time_layout_element(after),
                    Some((_, LayoutElement::Fraction { .. }, _))
                )
            {
                parser.parse_fractional_seconds(usize::MAX);
            }
            remaining = after;
        }

        if !parser.rest.is_empty() {
            return Err(invalid(&format!(
                "extra text: {}",
                quote_go_string(parser.rest)
            )));
        }
        parser.to_time().map_err(invalid)
    }
}

#[derive(Default)]
struct Parser<'a> {
    rest: &'a str,
    year: i32,
    month: Option<i32>,
    day: Option<i32>,
    day_of_year: Option<i32>,
    hour: i32,
    is_pm: Option<bool>,
    minute: i32,
    second: i32,
    nanos: u32,
    is_utc: bool,
    offset: Option<i32>,
    zone: &'a str,
}

impl<'a> Parser<'a> {
    fn take_bytes(&mut self, len: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        taken
    }

    fn consume_prefix(&mut self, prefix: &str) -> bool {
        self.rest
            .strip_prefix(prefix)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    /// Consumes literal text of the layout. A space in the layout matches any number of spaces.
    fn expect_literal(&mut self, literal: &str) -> ParseResult {
        let mut after_space = false;
        for c in literal.chars() {
            if c == ' ' && (after_space || self.rest.is_empty() || self.rest.starts_with(' ')) {
                self.rest = self.rest.trim_start_matches(' ');
            } else {
                self.rest = self.rest.strip_prefix(c).ok_or(ParseError::Syntax)?;
            }
            after_space = c == ' ';
        }
        Ok(())
    }

    fn parse_digits(&mut self, min_digits: usize, max_digits: usize) -> ParseResult<i32> {
        let count = self
            .rest
            .bytes()
            .take(max_digits)
            .take_while(u8::is_ascii_digit)
            .count();
        self.take_bytes(count)
            .parse()
            .ok()
            .filter(|_| count >= min_digits)
            .ok_or(ParseError::Syntax)
    }

    fn parse_field_in_range(
        &mut self,
        min_digits: usize,
        range: RangeInclusive<i32>,
        name: &'static str,
    ) -> ParseResult<i32> {
        Some(self.parse_digits(min_digits, 2)?)
            .filter(|value| range.contains(value))
            .ok_or(ParseError::Range(name))
    }

    /// Consumes one of the month or weekday `names`, ignoring case, and returns its 1-based
    /// position in `names`.
    fn parse_month_or_weekday_name(
        &mut self,
        names: &[&str],
        is_abbreviated: bool,
    ) -> ParseResult<i32> {
        for (name, number) in names.iter().zip(1..) {
            let name = if is_abbreviated { &name[..3] } else { name };
            if self
                .rest
                .get(..name.len())
                .is_some_and(|found| found.eq_ignore_ascii_case(name))
            {
                self.take_bytes(name.len());
                return Ok(number);
            }
        }
        Err(ParseError::Syntax)
    }

    fn parse_layout_element(&mut self, piece: LayoutElement) -> ParseResult {
        match piece {
            LayoutElement::LongYear => self.year = self.parse_digits(4, 4)?,
            LayoutElement::Year => self.year = (self.parse_digits(2, 2)? + 31) % 100 + 1969,
            LayoutElement::LongMonth | LayoutElement::Month => {
                self.month =
                    Some(self.parse_month_or_weekday_name(&MONTHS, piece == LayoutElement::Month)?)
            }
            LayoutElement::LongWeekday | LayoutElement::Weekday => {
                self.parse_month_or_weekday_name(&DAYS, piece == LayoutElement::Weekday)?;
            }
            LayoutElement::Number(field, pad) => self.parse_numeric_field(field, pad)?,
            LayoutElement::AmPm(upper) => {
                let (am, pm) = if upper { ("AM", "PM") } else { ("am", "pm") };
                self.is_pm = Some(self.consume_prefix(pm));
                if self.is_pm == Some(false) && !self.consume_prefix(am) {
                    return Err(ParseError::Syntax);
                }
            }
            LayoutElement::ZoneName if self.consume_prefix("UTC") => self.is_utc = true,
            LayoutElement::ZoneName => {
                self.zone =
                    self.take_bytes(zone_abbreviation_len(self.rest).ok_or(ParseError::Syntax)?)
            }
            LayoutElement::Offset { z: true, .. } if self.consume_prefix("Z") => self.is_utc = true,
            LayoutElement::Offset { colon, parts, .. } => {
                self.offset = Some(self.parse_utc_offset(colon, parts)?)
            }
            LayoutElement::Fraction { trim: true, .. } => {
                self.parse_fractional_seconds(usize::MAX);
            }
            LayoutElement::Fraction { digits, .. }
                if self.parse_fractional_seconds(digits) == digits => {}
            LayoutElement::Fraction { .. } => return Err(ParseError::Syntax),
        }
        Ok(())
    }

    fn parse_numeric_field(&mut self, field: NumericField, pad: Pad) -> ParseResult {
        let width = if field == NumericField::DayOfYear {
            3
        } else {
            2
        };
        let min_digits = if pad == Pad::Zero { width } else { 1 };
        for _ in (1..width).filter(|_| pad == Pad::Space) {
            self.consume_prefix(" ");
        }

        match field {
            NumericField::Month => {
                self.month = Some(self.parse_field_in_range(min_digits, 1..=12, "month")?)
            }
            NumericField::Day => self.day = Some(self.parse_digits(min_digits, width)?),
            NumericField::DayOfYear => {
                self.day_of_year = Some(self.parse_digits(min_digits, width)?)
            }
            NumericField::Hour => self.hour = self.parse_field_in_range(1, 0..=23, "hour")?,
            NumericField::Hour12 => {
                self.hour = self.parse_field_in_range(min_digits, 0..=12, "hour")?
            }
            NumericField::Minute => {
                self.minute = self.parse_field_in_range(min_digits, 0..=59, "minute")?
            }
            NumericField::Second => {
                self.second = self.parse_field_in_range(min_digits, 0..=59, "second")?
            }
        }
        Ok(())
    }

    fn parse_utc_offset(&mut self, colon: bool, parts: u8) -> ParseResult<i32> {
        let negative = self.consume_prefix("-");
        if !negative && !self.consume_prefix("+") {
            return Err(ParseError::Syntax);
        }

        let mut total = self.parse_field_in_range(2, 0..=24, "time zone offset hour")? * 3600;
        let smaller = [
            (60, "time zone offset minute"),
            (1, "time zone offset second"),
        ];
        for (unit, name) in smaller.into_iter().take(usize::from(parts) - 1) {
            self.expect_literal(if colon { ":" } else { "" })?;
            total += self.parse_field_in_range(2, 0..=60, name)? * unit;
        }
        Ok(if negative { -total } else { total })
    }

    /// Parses fractional seconds, if present: a `.` or `,` and up to `max_digits` digits. Returns
    /// the number of digits.
    fn parse_fractional_seconds(&mut self, max_digits: usize) -> usize {
        let digits = self.rest.strip_prefix(['.', ',']).unwrap_or_default();
        let count = digits
            .bytes()
            .take(max_digits)
            .take_while(u8::is_ascii_digit)
            .count();
        if count > 0 {
            let digits = self
                .take_bytes(1 + count)
                .bytes()
                .skip(1)
                .chain(std::iter::repeat(b'0'));
            self.nanos = digits
                .take(9)
                .fold(0, |nanos, digit| nanos * 10 + u32::from(digit - b'0'));
        }
        count
    }

    /// Validates the parsed date and returns it as days since 1970.
    fn unix_days(&self) -> Result<i128, &'static str> {
        let days =
            |month: i32, day: i32| days_since_epoch(self.year.into(), month.into(), day.into());
        let Some(day_of_year) = self.day_of_year else {
            let month = self.month.unwrap_or(1);
            let day = self.day.unwrap_or(1);
            let exists = day > 0 && days(month, day) < days(month + 1, 1);
            return exists.then(|| days(month, day)).ok_or("day out of range");
        };

        let date = days(1, day_of_year);
        let civil = Time::from_unix(date as i64 * 86_400, 0).to_civil();
        if civil.year != i64::from(self.year) {
            Err("day-of-year out of range")
        } else if self
            .month
            .is_some_and(|month| month != i32::from(civil.month))
        {
            Err("day-of-year does not match month")
        } else if self.day.is_some_and(|day| day != i32::from(civil.day)) {
            Err("day-of-year does not match day")
        } else {
            Ok(date)
        }
    }

    fn to_time(&self) -> Result<Time, &'static str> {
        let hour = match self.is_pm {
            Some(true) if self.hour < 12 => self.hour + 12,
            Some(false) if self.hour == 12 => 0,
            _ => self.hour,
        };
        let wall = self.unix_days()? as i64 * 86_400
            + i64::from(hour * 3600 + self.minute * 60 + self.second);

        let (seconds, location) = match (self.offset, self.zone) {
            _ if self.is_utc => (wall, Location::UTC),
            (None | Some(0), "") => (wall, Location::UTC),
            (Some(offset), name) => (wall - i64::from(offset), Location::fixed_zone(name, offset)),
            // A time zone abbreviation without a numeric offset does not shift the instant. Only
            // names such as `GMT+2` give the zone an offset.
            (None, name) => {
                let hours = name
                    .strip_prefix("GMT")
                    .and_then(|hours| hours.parse::<i32>().ok());
                (wall, Location::fixed_zone(name, hours.unwrap_or(0) * 3600))
            }
        };
        Ok(Time {
            seconds,
            nanos: self.nanos,
            location,
        })
    }
}

/// Returns the length of the zone abbreviation at the start of `text`.
fn zone_abbreviation_len(text: &str) -> Option<usize> {
    let signed_hours = |text: &str| {
        let digits = text.strip_prefix(['+', '-'])?;
        let count = digits.bytes().take_while(u8::is_ascii_digit).count();
        digits[..count]
            .parse::<u8>()
            .is_ok_and(|hours| hours < 24)
            .then_some(1 + count)
    };

    if let Some(rest) = text.strip_prefix("GMT") {
        return Some(3 + signed_hours(rest).unwrap_or(0));
    }
    let capitals = text.bytes().take_while(u8::is_ascii_uppercase).count();
    match capitals {
        _ if text.starts_with("ChST") || text.starts_with("MeST") => Some(4),
        0 if text.len() >= 3 => signed_hours(text),
        3 => Some(3),
        4 | 5 if text[..capitals].ends_with('T') || &text[..capitals] == "WITA" => Some(capitals),
        _ => None,
    }
}

//! Parses a time by a layout.

use std::ops::RangeInclusive;

use super::layout::{Pad, Piece, What, next_piece};
use super::{DAYS, Location, MONTHS, Time, days_since_epoch};
use crate::quote::quote;

enum Failure {
    /// The text does not have the form of the layout's element.
    Syntax,
    /// The named field has an impossible value.
    Range(&'static str),
}

type Parsed<T = ()> = Result<T, Failure>;

impl Time {
    /// Parses `text` by a layout, in UTC unless it has an offset (`time.ParseInLocation`).
    pub fn parse(layout: &str, text: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("parsing time {}: {reason}", quote(text));
        let mismatch = |found: &str, expected: &str| {
            let [text, layout, found, expected] = [text, layout, found, expected].map(quote);
            format!("parsing time {text} as {layout}: cannot parse {found} as {expected}")
        };
        let mut parser = Parser { rest: text, ..Parser::default() };
        let mut remaining = layout;
        loop {
            let next = next_piece(remaining);
            let literal = next.map_or(remaining, |(before, ..)| before);
            parser.literal(literal).map_err(|_| mismatch(parser.rest, literal))?;
            let Some((_, piece, after)) = next else { break };
            let found = parser.rest;
            parser.piece(piece).map_err(|failure| match failure {
                Failure::Syntax => mismatch(found, &remaining[literal.len()..remaining.len() - after.len()]),
                Failure::Range(field) => invalid(&format!("{field} out of range")),
            })?;
            // A fraction may follow the seconds although the layout has none.
            if matches!(piece, Piece::Number(What::Second, _))
                && !matches!(next_piece(after), Some((_, Piece::Fraction { .. }, _)))
            {
                parser.fraction(usize::MAX);
            }
            remaining = after;
        }
        if !parser.rest.is_empty() {
            return Err(invalid(&format!("extra text: {}", quote(parser.rest))));
        }
        parser.time().map_err(invalid)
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
    afternoon: Option<bool>,
    minute: i32,
    second: i32,
    nanos: u32,
    is_utc: bool,
    offset: Option<i32>,
    zone: &'a str,
}

impl<'a> Parser<'a> {
    fn take(&mut self, len: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        taken
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// A space in the layout matches any number of spaces.
    fn literal(&mut self, literal: &str) -> Parsed {
        let mut after_space = false;
        for c in literal.chars() {
            if c == ' ' && (after_space || self.rest.is_empty() || self.rest.starts_with(' ')) {
                self.rest = self.rest.trim_start_matches(' ');
            } else {
                self.rest = self.rest.strip_prefix(c).ok_or(Failure::Syntax)?;
            }
            after_space = c == ' ';
        }
        Ok(())
    }

    fn digits(&mut self, least: usize, most: usize) -> Parsed<i32> {
        let count = self.rest.bytes().take(most).take_while(u8::is_ascii_digit).count();
        self.take(count).parse().ok().filter(|_| count >= least).ok_or(Failure::Syntax)
    }

    fn field(&mut self, least: usize, range: RangeInclusive<i32>, name: &'static str) -> Parsed<i32> {
        Some(self.digits(least, 2)?).filter(|value| range.contains(value)).ok_or(Failure::Range(name))
    }

    /// The position from 1 of the name that is next, in any case.
    fn name(&mut self, names: &[&str], short: bool) -> Parsed<i32> {
        for (name, number) in names.iter().zip(1..) {
            let name = if short { &name[..3] } else { name };
            if self.rest.get(..name.len()).is_some_and(|found| found.eq_ignore_ascii_case(name)) {
                self.take(name.len());
                return Ok(number);
            }
        }
        Err(Failure::Syntax)
    }

    fn piece(&mut self, piece: Piece) -> Parsed {
        match piece {
            Piece::LongYear => self.year = self.digits(4, 4)?,
            Piece::Year => self.year = (self.digits(2, 2)? + 31) % 100 + 1969,
            Piece::LongMonth | Piece::Month => self.month = Some(self.name(&MONTHS, piece == Piece::Month)?),
            Piece::LongWeekday | Piece::Weekday => drop(self.name(&DAYS, piece == Piece::Weekday)?),
            Piece::Number(what, pad) => self.number(what, pad)?,
            Piece::Half(upper) => {
                let (am, pm) = if upper { ("AM", "PM") } else { ("am", "pm") };
                self.afternoon = Some(self.eat(pm));
                if self.afternoon == Some(false) && !self.eat(am) {
                    return Err(Failure::Syntax);
                }
            }
            Piece::ZoneName if self.eat("UTC") => self.is_utc = true,
            Piece::ZoneName => self.zone = self.take(zone_len(self.rest).ok_or(Failure::Syntax)?),
            Piece::Offset { z: true, .. } if self.eat("Z") => self.is_utc = true,
            Piece::Offset { colon, parts, .. } => self.offset = Some(self.offset(colon, parts)?),
            Piece::Fraction { trim: true, .. } => drop(self.fraction(usize::MAX)),
            Piece::Fraction { digits, .. } if self.fraction(digits) == digits => {}
            Piece::Fraction { .. } => return Err(Failure::Syntax),
        }
        Ok(())
    }

    fn number(&mut self, what: What, pad: Pad) -> Parsed {
        let width = if what == What::DayOfYear { 3 } else { 2 };
        let least = if pad == Pad::Zero { width } else { 1 };
        for _ in (1..width).filter(|_| pad == Pad::Space) {
            self.eat(" ");
        }
        match what {
            What::Month => self.month = Some(self.field(least, 1..=12, "month")?),
            What::Day => self.day = Some(self.digits(least, width)?),
            What::DayOfYear => self.day_of_year = Some(self.digits(least, width)?),
            What::Hour => self.hour = self.field(1, 0..=23, "hour")?,
            What::Hour12 => self.hour = self.field(least, 0..=12, "hour")?,
            What::Minute => self.minute = self.field(least, 0..=59, "minute")?,
            What::Second => self.second = self.field(least, 0..=59, "second")?,
        }
        Ok(())
    }

    fn offset(&mut self, colon: bool, parts: u8) -> Parsed<i32> {
        let negative = self.eat("-");
        if !negative && !self.eat("+") {
            return Err(Failure::Syntax);
        }
        let mut total = self.field(2, 0..=24, "time zone offset hour")? * 3600;
        let smaller = [(60, "time zone offset minute"), (1, "time zone offset second")];
        for (unit, name) in smaller.into_iter().take(usize::from(parts) - 1) {
            self.literal(if colon { ":" } else { "" })?;
            total += self.field(2, 0..=60, name)? * unit;
        }
        Ok(if negative { -total } else { total })
    }

    /// Consumes a separator and up to `most` digits, if they are next. Returns the number of digits.
    fn fraction(&mut self, most: usize) -> usize {
        let digits = self.rest.strip_prefix(['.', ',']).unwrap_or_default();
        let count = digits.bytes().take(most).take_while(u8::is_ascii_digit).count();
        if count > 0 {
            let digits = self.take(1 + count).bytes().skip(1).chain(std::iter::repeat(b'0'));
            self.nanos = digits.take(9).fold(0, |nanos, digit| nanos * 10 + u32::from(digit - b'0'));
        }
        count
    }

    /// Days since 1970.
    fn date(&self) -> Result<i128, &'static str> {
        let days = |month: i32, day: i32| days_since_epoch(self.year.into(), month.into(), day.into());
        let Some(day_of_year) = self.day_of_year else {
            let (month, day) = (self.month.unwrap_or(1), self.day.unwrap_or(1));
            let exists = day > 0 && days(month, day) < days(month + 1, 1);
            return exists.then(|| days(month, day)).ok_or("day out of range");
        };
        let date = days(1, day_of_year);
        let civil = Time::from_parts(date as i64 * 86_400, 0).civil();
        if civil.year != i64::from(self.year) {
            Err("day-of-year out of range")
        } else if self.month.is_some_and(|month| month != i32::from(civil.month)) {
            Err("day-of-year does not match month")
        } else if self.day.is_some_and(|day| day != i32::from(civil.day)) {
            Err("day-of-year does not match day")
        } else {
            Ok(date)
        }
    }

    fn time(&self) -> Result<Time, &'static str> {
        let hour = match self.afternoon {
            Some(true) if self.hour < 12 => self.hour + 12,
            Some(false) if self.hour == 12 => 0,
            _ => self.hour,
        };
        let wall = self.date()? as i64 * 86_400 + i64::from(hour * 3600 + self.minute * 60 + self.second);
        let (seconds, location) = match (self.offset, self.zone) {
            _ if self.is_utc => (wall, Location::UTC),
            (None | Some(0), "") => (wall, Location::UTC),
            (Some(offset), name) => (wall - i64::from(offset), Location::fixed(name, offset)),
            // A name does not shift the instant. Only `GMT+2` and the like imply an offset.
            (None, name) => {
                let hours = name.strip_prefix("GMT").and_then(|hours| hours.parse::<i32>().ok());
                (wall, Location::fixed(name, hours.unwrap_or(0) * 3600))
            }
        };
        Ok(Time { seconds, nanos: self.nanos, location })
    }
}

/// The length of the zone abbreviation at the start of `text`.
fn zone_len(text: &str) -> Option<usize> {
    let signed_hours = |text: &str| {
        let digits = text.strip_prefix(['+', '-'])?;
        let count = digits.bytes().take_while(u8::is_ascii_digit).count();
        digits[..count].parse::<u8>().is_ok_and(|hours| hours < 24).then_some(1 + count)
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

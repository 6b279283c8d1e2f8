//! Equivalents of Go's `time.Time`, `time.Location` and `time.Duration`.

mod duration;
mod layout;
mod location;
mod parse;

use model::time::CivilTime;

pub use duration::{format_go_duration, parse_go_duration};
pub use location::Location;

pub(crate) const MONTHS: [&str; 12] = [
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
pub(crate) const DAYS: [&str; 7] = [
    "Sunday",
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
];

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// An instant and the time zone in which it is displayed, like Go's `time.Time`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Time {
    /// The whole seconds since the Unix epoch.
    pub seconds: i64,
    /// The fractional part of the time, in nanoseconds.
    pub nanos: u32,
    pub(crate) location: Location,
}

impl Time {
    /// Go's zero time: the start of the year 1.
    pub const ZERO: Self = Self {
        seconds: -62_135_596_800,
        nanos: 0,
        location: Location::UTC,
    };

    /// Creates a time in UTC from Unix milliseconds.
    pub fn from_ms(ms: i64) -> Self {
        Self::from_unix(ms.div_euclid(1000), ms.rem_euclid(1000) as u32 * 1_000_000)
    }

    /// Creates a time in UTC from Unix seconds and the nanoseconds within the second.
    pub fn from_unix(seconds: i64, nanos: u32) -> Self {
        Self {
            seconds,
            nanos,
            location: Location::UTC,
        }
    }

    /// Whether this is [`Time::ZERO`], in any location.
    pub fn is_zero(&self) -> bool {
        (self.seconds, self.nanos) == (Self::ZERO.seconds, 0)
    }

    /// Returns the time in Unix milliseconds.
    pub fn unix_ms(&self) -> i64 {
        self.seconds
            .saturating_mul(1000)
            .saturating_add(i64::from(self.nanos / 1_000_000))
    }

    /// Returns the time in Unix nanoseconds.
    pub(crate) fn unix_nanos(&self) -> i128 {
        i128::from(self.seconds) * NANOS_PER_SECOND + i128::from(self.nanos)
    }

    /// Returns the same instant in the time zone `name`, such as `Europe/Berlin` or `Local`.
    pub fn in_zone(&self, name: &str) -> Result<Self, String> {
        Location::load(name).map(|location| self.in_location(location))
    }

    /// Returns the same instant in `location`.
    pub fn in_location(&self, location: Location) -> Self {
        Self { location, ..*self }
    }

    /// Returns the offset of the time zone in seconds east of UTC.
    pub(crate) fn utc_offset(&self) -> i32 {
        self.location.utc_offset_at(self.seconds)
    }

    /// Returns the date and time of day in the time's location.
    pub fn to_civil(&self) -> CivilTime {
        CivilTime::from_seconds(self.seconds.saturating_add(i64::from(self.utc_offset())))
    }

    /// Returns the nanoseconds from `other` to this time, clamped to the range of a duration.
    pub fn nanos_since(&self, other: &Self) -> i64 {
        (self.unix_nanos() - other.unix_nanos()).clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// Returns the time `nanos` nanoseconds later.
    pub fn add_nanos(&self, nanos: i64) -> Self {
        let total = i128::from(self.nanos) + i128::from(nanos);
        let seconds = self
            .seconds
            .saturating_add(total.div_euclid(NANOS_PER_SECOND) as i64);
        Self {
            seconds,
            nanos: total.rem_euclid(NANOS_PER_SECOND) as u32,
            location: self.location.clone(),
        }
    }

    /// Returns the remainder of dividing the nanoseconds since [`Time::ZERO`] by `unit`, which is
    /// the amount that Go's `Time.Truncate` subtracts. Returns 0 unless `unit` is positive.
    pub(crate) fn truncation_remainder_nanos(&self, unit: i64) -> i64 {
        (self.unix_nanos() - Self::ZERO.unix_nanos()).rem_euclid(unit.max(1).into()) as i64
    }

    /// Adds years, months and days and keeps the time of day, like Go's `Time.AddDate`. Days beyond
    /// the end of a month carry over.
    pub(crate) fn add_date(&self, years: i64, months: i64, days: i64) -> Self {
        let civil = self.to_civil();
        let year = i128::from(civil.year) + i128::from(years);
        let month = i128::from(civil.month) + i128::from(months);
        let day = days_since_epoch(year, month, i128::from(civil.day) + i128::from(days));
        let clock = i128::from(civil.hour) * 3600
            + i128::from(civil.minute) * 60
            + i128::from(civil.second);

        // The wall-clock seconds wrap on overflow, as in Go.
        let wall = (day * 86_400 + clock) as i64;
        // The UTC offset depends on the instant, so estimate the instant first. Near a time zone
        // transition, the offset at that estimate applies.
        let estimate = wall.wrapping_sub(self.location.utc_offset_at(wall).into());
        Self {
            seconds: wall.wrapping_sub(self.location.utc_offset_at(estimate).into()),
            ..self.clone()
        }
    }

    /// Formats the time like Go's `Time.String`.
    pub(crate) fn to_go_string(&self) -> String {
        self.format("2006-01-02 15:04:05.999999999 -0700 MST")
    }

    /// Formats the time like Go's `Time.GoString`.
    pub(crate) fn to_go_syntax(&self) -> String {
        let CivilTime {
            year,
            month,
            day,
            hour,
            minute,
            second,
            ..
        } = self.to_civil();
        let month = MONTHS[usize::from(month) - 1];
        let location = self.location.to_go_syntax();
        format!(
            "time.Date({year}, time.{month}, {day}, {hour}, {minute}, {second}, {}, {location})",
            self.nanos
        )
    }

    /// Formats the time as RFC 3339, as in JSON.
    pub(crate) fn to_rfc3339(&self) -> String {
        self.format("2006-01-02T15:04:05.999999999Z07:00")
    }

    /// Encodes the time like Go's `Time.MarshalBinary`.
    pub(crate) fn to_binary(&self) -> Vec<u8> {
        let offset = self.utc_offset();
        let minutes = if self.location == Location::UTC {
            -1
        } else {
            (offset / 60) as i16
        };
        let mut bytes = vec![if offset % 60 == 0 { 1 } else { 2 }];
        bytes.extend(self.seconds.wrapping_sub(Self::ZERO.seconds).to_be_bytes());
        bytes.extend(self.nanos.to_be_bytes());
        bytes.extend(minutes.to_be_bytes());
        bytes.extend(Some((offset % 60) as u8).filter(|seconds| *seconds != 0));
        bytes
    }
}

/// Returns the number of days from 1970-01-01 to a date, whose month and day may be out of range.
fn days_since_epoch(year: i128, month: i128, day: i128) -> i128 {
    // Count years from March, so that the leap day is the last day of a year.
    let months = year * 12 + month - 3;
    let year = months.div_euclid(12);
    let month = months.rem_euclid(12);
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    year * 365 + leap_days + (153 * month + 2) / 5 + day - 719_469
}

/// Whether a time zone with this name exists.
pub fn time_zone_exists(name: &str) -> bool {
    Location::load(name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_formatting_with_layouts_matches_go() {
        let time = Time::from_unix(1_766_080_513, 120_034_000)
            .in_zone("Europe/Berlin")
            .unwrap();
        for (layout, expected) in [
            (
                "2006-01-02T15:04:05.999999999Z07:00",
                "2025-12-18T18:55:13.120034+01:00",
            ),
            (
                "Mon, 02 Jan 2006 15:04:05 MST",
                "Thu, 18 Dec 2025 18:55:13 CET",
            ),
            (
                "Monday January _2 3:04PM 06 -0700 .000",
                "Thursday December 18 6:55PM 25 +0100 .120",
            ),
            ("Month 1/2 002 __2 Janus", "Month 12/18 352 352 Janus"),
        ] {
            assert_eq!(time.format(layout), expected, "{layout}");
        }
        assert_eq!(
            Time::ZERO.format("2006-01-02T15:04:05Z07:00"),
            "0001-01-01T00:00:00Z"
        );
    }

    #[test]
    fn go_time_layouts_round_trip_and_reject_invalid_dates() {
        let time = Time::from_unix(1_766_080_513, 0);
        for layout in [
            "2006-01-02T15:04:05Z07:00",
            "02 Jan 06 15:04:05 MST",
            "Monday, 2 January 2006 3:04:05 PM -0700",
        ] {
            assert_eq!(
                Time::parse(layout, &time.format(layout)).unwrap().seconds,
                time.seconds,
                "{layout}"
            );
        }

        assert_eq!(
            Time::parse("15:04:05", "10:00:00.25").unwrap().nanos,
            250_000_000
        );
        for bad in ["2025-13-01", "2025-02-30", "2025-1-01", "2025-01-01 ", ""] {
            assert!(Time::parse("2006-01-02", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn duration_formatting_and_parsing_match_go() {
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

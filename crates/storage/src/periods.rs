//! The part of a day in which a series has samples, in units of six minutes. Indexes store it, so
//! that a query skips the series that lived at other times.

use model::TimeRange;

use crate::head::DAY_MS;

const PERIOD_MS: i64 = 6 * 60_000;
const LAST_PERIOD: u8 = (DAY_MS / PERIOD_MS - 1) as u8;

/// The numbers of a first and a last period of a day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Periods {
    pub(crate) first: u8,
    pub(crate) last: u8,
}

impl Periods {
    /// Also stands for a series whose times are unknown.
    pub(crate) const WHOLE_DAY: Self = Self {
        first: 0,
        last: LAST_PERIOD,
    };

    /// Returns the periods of `day` from the timestamp `first` to `last`.
    pub(crate) fn between(day: i64, first: i64, last: i64) -> Self {
        let period = |timestamp: i64| {
            let since_midnight = timestamp.saturating_sub(day.saturating_mul(DAY_MS));
            (since_midnight / PERIOD_MS).clamp(0, LAST_PERIOD.into()) as u8
        };
        Self {
            first: period(first),
            last: period(last),
        }
    }

    pub(crate) fn of_range(day: i64, range: TimeRange) -> Self {
        Self::between(day, range.after.saturating_add(1), range.until)
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns the periods that overlap whatever either overlaps.
    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }

    /// Returns the periods that overlap just what both overlap. Their first may follow their last.
    pub(crate) fn intersection(self, other: Self) -> Self {
        Self {
            first: self.first.max(other.first),
            last: self.last.min(other.last),
        }
    }
}

/// Appends all first periods and then all last ones, which compresses better than pairs.
pub(crate) fn encode_periods(periods: impl Iterator<Item = Periods> + Clone, out: &mut Vec<u8>) {
    out.extend(periods.clone().map(|periods| periods.first));
    out.extend(periods.map(|periods| periods.last));
}

pub(crate) fn decode_periods(bytes: &[u8]) -> impl Iterator<Item = Periods> {
    let (first, last) = bytes.split_at(bytes.len() / 2);
    (first.iter().zip(last)).map(|(&first, &last)| Periods { first, last })
}

//! Time intervals: when a route is muted, or active.

use golang::Time;
use golang::yaml::{Kind, Node};

use crate::fields::MappingReader;

/// Both ends included.
type Range = (i64, i64);

/// A set of moments: all conditions that are there must hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Interval {
    /// Minutes of the day; the end is not included.
    times: Option<Vec<Range>>,
    /// 0 = Sunday.
    weekdays: Option<Vec<Range>>,
    /// Negative from the month's end.
    days: Option<Vec<Range>>,
    months: Option<Vec<Range>>,
    years: Option<Vec<Range>>,
    zone: String,
}

const WEEKDAYS: [&str; 7] = ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"];
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

impl Interval {
    /// Whether `ms` lies in it.
    pub fn contains(&self, ms: i64) -> bool {
        let utc = Time::from_ms(ms);
        // The zone was checked when it was read.
        let now = utc.in_zone(&self.zone).unwrap_or(utc).civil();
        let within = |ranges: &Option<Vec<Range>>, value: i64| {
            ranges
                .as_ref()
                .is_none_or(|ranges| ranges.iter().any(|(from, to)| (*from..=*to).contains(&value)))
        };
        let minute = i64::from(now.hour) * 60 + i64::from(now.minute);
        let last = i64::from(now.days_in_month());
        let from_end = |day: i64| if day < 0 { last + day + 1 } else { day };
        let day = |(from, to): &Range| {
            let (from, to) = (from_end(*from), from_end(*to).min(last));
            from <= last && (from..=to).contains(&i64::from(now.day))
        };
        self.times.as_ref().is_none_or(|times| times.iter().any(|(from, to)| (*from..*to).contains(&minute)))
            && self.days.as_ref().is_none_or(|days| days.iter().any(day))
            && within(&self.months, i64::from(now.month))
            && within(&self.weekdays, i64::from(now.weekday))
            && within(&self.years, now.year)
    }

    /// Reads one.
    pub(crate) fn read(mut fields: MappingReader<'_>) -> Self {
        let items = fields.list("times");
        let times = items.map(|items| items.iter().filter_map(|item| times(&fields, item)).collect());
        let mut interval = Self { times, ..Self::default() };
        let mut ranges =
            |key: &str, member: fn(&str) -> Result<i64, String>, check: fn(Range) -> Result<(), String>| {
                let items = fields.list(key)?;
                let range = |item: &Node| {
                    // go-yaml leaves the zero value, without any check.
                    if item.kind == Kind::Null {
                        return Some((0, 0));
                    }
                    let parsed = range(item.text().unwrap_or_default(), member)
                        .and_then(|range| check(range).map(|()| range));
                    parsed.map_err(|error| fields.error_at(item, error)).ok()
                };
                Some(items.iter().filter_map(range).collect())
            };
        // `friday:monday` wraps around the end of the week.
        let unwrap = |(from, to): Range| if from > to { vec![(from, 6), (0, to)] } else { vec![(from, to)] };
        let weekdays: Option<Vec<Range>> = ranges("weekdays", weekday, |_| Ok(()));
        interval.weekdays = weekdays.map(|ranges| ranges.into_iter().flat_map(unwrap).collect());
        interval.days = ranges("days_of_month", number, check_days);
        interval.months = ranges("months", month, |(from, to)| match from > to {
            true => Err(format!("end month {} is before start month {}", month_name(to), month_name(from))),
            false => Ok(()),
        });
        interval.years = ranges("years", number, |(from, to)| match from > to {
            true => Err(format!("end year {to} is before start year {from}")),
            false => Ok(()),
        });
        interval.zone = fields.text("location").unwrap_or_default();
        if !golang::zone_exists(&interval.zone) {
            fields.error("location", format!("unknown time zone {}", interval.zone));
        }
        fields.finish();
        interval
    }
}

fn month_name(number: i64) -> &'static str {
    usize::try_from(number - 1).ok().and_then(|at| MONTHS.get(at)).copied().unwrap_or_default()
}

fn number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("strconv.Atoi: parsing {}: invalid syntax", golang::quote(text)))
}

fn weekday(text: &str) -> Result<i64, String> {
    let at = WEEKDAYS.iter().position(|day| *day == text);
    at.map(|at| at as i64).ok_or_else(|| format!("{text} is not a valid weekday"))
}

fn month(text: &str) -> Result<i64, String> {
    match MONTHS.iter().position(|month| *month == text) {
        Some(at) => Ok(at as i64 + 1),
        // Any number is taken, as upstream takes it; beyond 12 nothing matches.
        None => text.parse().map_err(|_| format!("{text} is not a valid month")),
    }
}

fn range(text: &str, member: fn(&str) -> Result<i64, String>) -> Result<Range, String> {
    let text = text.to_lowercase();
    match text.split(':').collect::<Vec<_>>().as_slice() {
        [one] => member(one).map(|value| (value, value)),
        [from, to] => Ok((member(from)?, member(to)?)),
        _ => Err(format!("couldn't parse range {text}, invalid format")),
    }
}

fn check_days((from, to): Range) -> Result<(), String> {
    for day in [from, to] {
        if day == 0 || !(-31..=31).contains(&day) {
            return Err(format!("{day} is not a valid day of the month: out of range"));
        }
    }
    if from < 0 && to > 0 {
        return Err("end day must be negative if start day is negative".into());
    }
    // In the shortest month.
    let of = |day: i64| if day < 0 { 28 + day } else { day };
    if of(from) > of(to) {
        return Err(format!("end day {to} is always before start day {from}"));
    }
    Ok(())
}

fn times(fields: &MappingReader<'_>, item: &Node) -> Option<Range> {
    if item.kind == Kind::Null {
        return Some((0, 0));
    }
    let mut inner = fields.inner(item, "timeinterval.yamlTimeRange");
    let (start, end) =
        (inner.text("start_time").unwrap_or_default(), inner.text("end_time").unwrap_or_default());
    inner.finish();
    if start.is_empty() || end.is_empty() {
        fields.error_at(item, "both start and end times must be provided");
        return None;
    }
    let minute = |text: &str| -> Result<i64, String> {
        let bad = || format!("couldn't parse timestamp {text}, invalid format");
        let (hour, minute) =
            text.split_once(':').filter(|(h, m)| h.len() == 2 && m.len() == 2).ok_or_else(bad)?;
        let (hour, minute): (u8, u8) = (hour.parse().map_err(|_| bad())?, minute.parse().map_err(|_| bad())?);
        let good = hour < 24 && minute < 60 || (hour, minute) == (24, 0);
        good.then(|| i64::from(hour) * 60 + i64::from(minute)).ok_or_else(bad)
    };
    match (minute(&start), minute(&end)) {
        (Ok(start), Ok(end)) if start < end => Some((start, end)),
        (Ok(_), Ok(_)) => {
            fields.error_at(item, "start time cannot be equal or greater than end time");
            None
        }
        (Err(error), _) | (_, Err(error)) => {
            fields.error_at(item, error);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fields::Reader;

    fn read(text: &str) -> Result<Interval, Vec<String>> {
        let node = golang::yaml::parse(text).unwrap();
        let reader = Reader::default();
        let interval = Interval::read(reader.fields(&node, "timeinterval.TimeInterval"));
        let errors = reader.finish();
        if errors.is_empty() { Ok(interval) } else { Err(errors) }
    }

    #[test]
    fn moments_in_and_out() {
        let ms = |text: &str| model::time::parse_rfc3339(text).unwrap();
        for (interval, inside, outside) in [
            (
                "times: [{start_time: '09:00', end_time: '17:00'}]",
                "2026-12-18T16:59:59Z",
                "2026-12-18T17:00:00Z",
            ),
            (
                "times: [{start_time: '00:00', end_time: '24:00'}]\nweekdays: ['monday:friday']",
                "2026-12-18T23:59:00Z",
                "2026-12-19T00:00:00Z",
            ),
            ("weekdays: ['friday:monday']", "2026-12-20T00:00:00Z", "2026-12-22T00:00:00Z"),
            ("days_of_month: ['-1']", "2028-02-29T00:00:00Z", "2028-02-28T23:00:00Z"),
            ("days_of_month: ['31']", "2026-12-31T00:00:00Z", "2026-11-30T00:00:00Z"),
            (
                "months: ['december:december', '1']\nyears: ['2026:2027']",
                "2027-01-01T00:00:00Z",
                "2028-01-01T00:00:00Z",
            ),
            (
                "location: Europe/Berlin\ntimes: [{start_time: '18:00', end_time: '19:00'}]",
                "2026-12-18T17:30:00Z",
                "2026-07-18T17:30:00Z",
            ),
            ("{}", "2026-12-18T00:00:00Z", ""),
        ] {
            let read = read(interval).unwrap();
            assert!(read.contains(ms(inside)), "{interval}");
            assert!(outside.is_empty() || !read.contains(ms(outside)), "{interval}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            ("weekdays: [funday]", "1:12: funday is not a valid weekday"),
            ("days_of_month: ['0']", "1:17: 0 is not a valid day of the month: out of range"),
            ("days_of_month: ['5:2']", "1:17: end day 2 is always before start day 5"),
            (
                "times: [{start_time: '9:00', end_time: '10:00'}]",
                "1:9: couldn't parse timestamp 9:00, invalid format",
            ),
            ("location: Mars/Base", "1:11: unknown time zone Mars/Base"),
        ] {
            assert_eq!(read(text).unwrap_err(), [expected], "{text}");
        }
    }
}

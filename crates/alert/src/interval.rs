//! Time intervals: when a route is muted, or active.

use golang::Time;
use golang::yaml::{Kind, Node};

use crate::yaml_reader::MappingReader;

/// A numeric range of a time interval, such as of weekdays or months, that includes both ends.
type Range = (i64, i64);

/// A recurring time interval. It contains the times that satisfy all of the conditions that are
/// set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Interval {
    /// The ranges of minutes since midnight that the interval covers. The end of each range is
    /// exclusive.
    times: Option<Vec<Range>>,
    /// The ranges of weekdays that the interval covers, where 0 is Sunday.
    weekdays: Option<Vec<Range>>,
    /// The ranges of days of the month that the interval covers. Negative values count from the end
    /// of the month.
    days: Option<Vec<Range>>,
    months: Option<Vec<Range>>,
    years: Option<Vec<Range>>,
    zone: String,
}

const WEEKDAYS: [&str; 7] = [
    "sunday",
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
];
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
    /// Whether the interval contains the timestamp `ms`.
    pub fn contains_timestamp(&self, ms: i64) -> bool {
        let utc = Time::from_ms(ms);
        // The time zone was validated when the configuration was read.
        let now = utc.in_zone(&self.zone).unwrap_or(utc).to_civil();

        let within = |ranges: &Option<Vec<Range>>, value: i64| {
            ranges.as_ref().is_none_or(|ranges| {
                ranges
                    .iter()
                    .any(|(from, to)| (*from..=*to).contains(&value))
            })
        };

        let minute = i64::from(now.hour) * 60 + i64::from(now.minute);
        let last_day = i64::from(now.days_in_month());
        let resolve_day = |day: i64| if day < 0 { last_day + day + 1 } else { day };
        let contains_day = |(from, to): &Range| {
            let from = resolve_day(*from);
            let to = resolve_day(*to).min(last_day);
            from <= last_day && (from..=to).contains(&i64::from(now.day))
        };

        self.times.as_ref().is_none_or(|times| {
            times
                .iter()
                .any(|(from, to)| (*from..*to).contains(&minute))
        }) && self
            .days
            .as_ref()
            .is_none_or(|days| days.iter().any(contains_day))
            && within(&self.months, i64::from(now.month))
            && within(&self.weekdays, i64::from(now.weekday))
            && within(&self.years, now.year)
    }

    /// Reads an interval from its YAML mapping, and reports errors through `fields`.
    pub(crate) fn from_yaml(mut fields: MappingReader<'_>) -> Self {
        let items = fields.read_list("times");
        let times = items.map(|items| {
            items
                .iter()
                .filter_map(|item| read_time_of_day_range(&fields, item))
                .collect()
        });
        let mut interval = Self {
            times,
            ..Self::default()
        };

        let mut read_ranges =
            |key: &str,
             parse_bound: fn(&str) -> Result<i64, String>,
             check: fn(Range) -> Result<(), String>| {
                let items = fields.read_list(key)?;
                let read_range = |item: &Node| {
                    // A null item becomes the range (0, 0) without validation, because go-yaml leaves
                    // the zero value.
                    if item.kind == Kind::Null {
                        return Some((0, 0));
                    }
                    let parsed = parse_colon_separated_range(
                        item.scalar_text().unwrap_or_default(),
                        parse_bound,
                    )
                    .and_then(|range| check(range).map(|()| range));
                    parsed
                        .map_err(|error| fields.report_error_at(item, error))
                        .ok()
                };
                Some(items.iter().filter_map(read_range).collect())
            };

        // `friday:monday` wraps around the end of the week.
        let split_wrapped = |(from, to): Range| {
            if from > to {
                vec![(from, 6), (0, to)]
            } else {
                vec![(from, to)]
            }
        };
        let weekdays: Option<Vec<Range>> = read_ranges("weekdays", parse_weekday, |_| Ok(()));
        interval.weekdays =
            weekdays.map(|ranges| ranges.into_iter().flat_map(split_wrapped).collect());
        interval.days = read_ranges(
            "days_of_month",
            parse_integer_like_go_atoi,
            validate_day_range,
        );
        interval.months = read_ranges("months", parse_month, |(from, to)| match from > to {
            true => Err(format!(
                "end month {} is before start month {}",
                month_name(to),
                month_name(from)
            )),
            false => Ok(()),
        });
        interval.years = read_ranges("years", parse_integer_like_go_atoi, |(from, to)| {
            match from > to {
                true => Err(format!("end year {to} is before start year {from}")),
                false => Ok(()),
            }
        });

        interval.zone = fields.read_string("location").unwrap_or_default();
        if !golang::time_zone_exists(&interval.zone) {
            fields.report_error("location", format!("unknown time zone {}", interval.zone));
        }
        fields.report_unknown_keys();
        interval
    }
}

fn month_name(number: i64) -> &'static str {
    usize::try_from(number - 1)
        .ok()
        .and_then(|index| MONTHS.get(index))
        .copied()
        .unwrap_or_default()
}

fn parse_integer_like_go_atoi(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| {
        format!(
            "strconv.Atoi: parsing {}: invalid syntax",
            golang::quote_go_string(text)
        )
    })
}

fn parse_weekday(text: &str) -> Result<i64, String> {
    let index = WEEKDAYS.iter().position(|day| *day == text);
    index
        .map(|index| index as i64)
        .ok_or_else(|| format!("{text} is not a valid weekday"))
}

fn parse_month(text: &str) -> Result<i64, String> {
    match MONTHS.iter().position(|month| *month == text) {
        Some(index) => Ok(index as i64 + 1),
        // As in Alertmanager, any number is accepted. A month above 12 never matches.
        None => text
            .parse()
            .map_err(|_| format!("{text} is not a valid month")),
    }
}

fn parse_colon_separated_range(
    text: &str,
    parse_bound: fn(&str) -> Result<i64, String>,
) -> Result<Range, String> {
    let text = text.to_lowercase();
    match text.split(':').collect::<Vec<_>>().as_slice() {
        [single] => parse_bound(single).map(|value| (value, value)),
        [from, to] => Ok((parse_bound(from)?, parse_bound(to)?)),
        _ => Err(format!("couldn't parse range {text}, invalid format")),
    }
}

fn validate_day_range((from, to): Range) -> Result<(), String> {
    for day in [from, to] {
        if day == 0 || !(-31..=31).contains(&day) {
            return Err(format!(
                "{day} is not a valid day of the month: out of range"
            ));
        }
    }
    if from < 0 && to > 0 {
        return Err("end day must be negative if start day is negative".into());
    }
    // To check the order of the bounds, negative days are counted from the end of the shortest
    // month (28 days).
    let resolve_day = |day: i64| if day < 0 { 28 + day } else { day };
    if resolve_day(from) > resolve_day(to) {
        return Err(format!("end day {to} is always before start day {from}"));
    }
    Ok(())
}

fn read_time_of_day_range(fields: &MappingReader<'_>, item: &Node) -> Option<Range> {
    if item.kind == Kind::Null {
        return Some((0, 0));
    }

    let mut inner = fields.nested_reader(item, "timeinterval.yamlTimeRange");
    let start = inner.read_string("start_time").unwrap_or_default();
    let end = inner.read_string("end_time").unwrap_or_default();
    inner.report_unknown_keys();
    if start.is_empty() || end.is_empty() {
        fields.report_error_at(item, "both start and end times must be provided");
        return None;
    }

    let parse_minute_of_day = |text: &str| -> Result<i64, String> {
        let format_error = || format!("couldn't parse timestamp {text}, invalid format");
        let (hour, minute) = text
            .split_once(':')
            .filter(|(h, m)| h.len() == 2 && m.len() == 2)
            .ok_or_else(format_error)?;
        let hour: u8 = hour.parse().map_err(|_| format_error())?;
        let minute: u8 = minute.parse().map_err(|_| format_error())?;
        let is_valid = hour < 24 && minute < 60 || (hour, minute) == (24, 0);
        is_valid
            .then(|| i64::from(hour) * 60 + i64::from(minute))
            .ok_or_else(format_error)
    };

    match (parse_minute_of_day(&start), parse_minute_of_day(&end)) {
        (Ok(start), Ok(end)) if start < end => Some((start, end)),
        (Ok(_), Ok(_)) => {
            fields.report_error_at(item, "start time cannot be equal or greater than end time");
            None
        }
        (Err(error), _) | (_, Err(error)) => {
            fields.report_error_at(item, error);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml_reader::Reader;

    fn parse_time_interval_yaml(text: &str) -> Result<Interval, Vec<String>> {
        let node = golang::yaml::parse_yaml_document(text).unwrap();
        let reader = Reader::default();
        let interval =
            Interval::from_yaml(reader.mapping_reader(&node, "timeinterval.TimeInterval"));
        let errors = reader.into_errors();
        if errors.is_empty() {
            Ok(interval)
        } else {
            Err(errors)
        }
    }

    #[test]
    fn time_intervals_contain_only_timestamps_that_match_their_conditions() {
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
            (
                "weekdays: ['friday:monday']",
                "2026-12-20T00:00:00Z",
                "2026-12-22T00:00:00Z",
            ),
            (
                "days_of_month: ['-1']",
                "2028-02-29T00:00:00Z",
                "2028-02-28T23:00:00Z",
            ),
            (
                "days_of_month: ['31']",
                "2026-12-31T00:00:00Z",
                "2026-11-30T00:00:00Z",
            ),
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
            let parsed = parse_time_interval_yaml(interval).unwrap();
            assert!(parsed.contains_timestamp(ms(inside)), "{interval}");
            assert!(
                outside.is_empty() || !parsed.contains_timestamp(ms(outside)),
                "{interval}"
            );
        }
    }

    #[test]
    fn invalid_time_intervals_are_reported_with_line_and_column() {
        for (text, expected) in [
            ("weekdays: [funday]", "1:12: funday is not a valid weekday"),
            (
                "days_of_month: ['0']",
                "1:17: 0 is not a valid day of the month: out of range",
            ),
            (
                "days_of_month: ['5:2']",
                "1:17: end day 2 is always before start day 5",
            ),
            (
                "times: [{start_time: '9:00', end_time: '10:00'}]",
                "1:9: couldn't parse timestamp 9:00, invalid format",
            ),
            ("location: Mars/Base", "1:11: unknown time zone Mars/Base"),
        ] {
            assert_eq!(
                parse_time_interval_yaml(text).unwrap_err(),
                [expected],
                "{text}"
            );
        }
    }
}

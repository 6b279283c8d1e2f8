//! Recurring schedules of silences.

use golang::yaml::Kind;
use serde::{Deserialize, Serialize};

use crate::interval::Interval;
use crate::yaml_reader::Reader;

/// The maximum size of a schedule's text in bytes.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// The recurring schedule of a silence: time intervals in the format of alertmanager.yml.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Schedule {
    json: String,
    intervals: Vec<Interval>,
}

impl Schedule {
    /// Parses a list of time intervals, with the same keys as `time_intervals[].time_intervals[]`
    /// in alertmanager.yml.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(format!(
                "the time intervals have {} bytes, the limit is {MAX_TEXT_BYTES}",
                text.len()
            ));
        }

        let node = golang::yaml::parse_yaml_document(text).map_err(|error| error.to_string())?;
        let Kind::List(items) = &node.kind else {
            return Err("the time intervals must be a list".into());
        };
        if items.is_empty() {
            return Err("at least one time interval is required".into());
        }

        let reader = Reader::default();
        let parse_interval =
            |item| Interval::from_yaml(reader.mapping_reader(item, "timeinterval.TimeInterval"));
        let intervals = items.iter().map(parse_interval).collect();
        let errors = reader.into_errors();
        match errors.is_empty() {
            true => Ok(Self {
                json: golang::encode_go_value_as_json(&node.to_value())?,
                intervals,
            }),
            false => Err(errors.join("; ")),
        }
    }

    /// Returns the schedule as JSON.
    pub fn as_json(&self) -> &str {
        &self.json
    }

    /// Whether one of the schedule's intervals contains the given Unix timestamp in ms.
    pub fn contains_timestamp(&self, timestamp_ms: i64) -> bool {
        self.intervals
            .iter()
            .any(|interval| interval.contains_timestamp(timestamp_ms))
    }
}

impl TryFrom<String> for Schedule {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text)
    }
}

impl From<Schedule> for String {
    fn from(schedule: Schedule) -> Self {
        schedule.json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_schedule_matches_recurring_intervals_and_rejects_invalid_input() {
        let text = r#"[{"times":[{"start_time":"02:00","end_time":"04:00"}],"weekdays":["saturday","sunday"],"location":"Europe/Berlin"}]"#;
        let schedule = Schedule::parse(text).unwrap();
        let contains =
            |text: &str| schedule.contains_timestamp(model::time::parse_rfc3339(text).unwrap());
        // 2026-12-19 is a Saturday.
        assert!(contains("2026-12-19T01:30:00Z") && contains("2026-12-27T02:59:00Z"));
        assert!(!contains("2026-12-19T03:30:00Z") && !contains("2026-12-21T01:30:00Z"));
        assert_eq!(Schedule::parse(schedule.as_json()).unwrap(), schedule);

        for (text, expected) in [
            ("[]", "at least one time interval is required"),
            ("{}", "the time intervals must be a list"),
            (
                "[{weekdays: [noday]}]",
                "1:14: noday is not a valid weekday",
            ),
            (
                "[{hours: [3]}]",
                "yaml: unmarshal errors:\n  line 1: field hours not found in type timeinterval.TimeInterval",
            ),
        ] {
            assert_eq!(Schedule::parse(text).unwrap_err(), expected);
        }
    }
}

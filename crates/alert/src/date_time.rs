//! The date and time formats that Alertmanager's API accepts.

use golang::Time;

/// The accepted date-time layouts, in Go's notation. Times without an offset are in UTC. A fraction
/// may follow the seconds even if the layout has none.
const LAYOUTS: [&str; 8] = [
    "2006-01-02T15:04:05Z07:00",
    "2006-01-02T15:04:05.000Z0700",
    "2006-01-02T15:04:05.000000Z0700",
    "2006-01-02T15:04:05",
    "2006-01-02T15:04Z",
    "2006-01-02T15:04",
    "2006-01-02 15:04:05",
    "2006-01-02",
];

/// Parses a time of a posted alert or silence into milliseconds.
pub fn parse_date_time(text: &str) -> Option<i64> {
    let by_layout = || {
        LAYOUTS
            .iter()
            .find_map(|layout| Time::parse(layout, text).ok())
            .map(|time| time.unix_ms())
    };
    model::time::parse_rfc3339(text).or_else(by_layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_go_openapi_date_time_formats_are_accepted() {
        for (text, expected) in [
            (
                "2026-01-02T03:04:05.123456789+01:00",
                "2026-01-02T02:04:05.123Z",
            ),
            ("2026-01-02T3:04:05Z", "2026-01-02T03:04:05Z"),
            ("2026-01-02T03:04:05.120-0130", "2026-01-02T04:34:05.12Z"),
            ("2026-01-02T03:04:05.120000+0100", "2026-01-02T02:04:05.12Z"),
            ("2026-01-02T03:04:05,5", "2026-01-02T03:04:05.5Z"),
            ("2026-01-02T03:04Z", "2026-01-02T03:04:00Z"),
            ("2026-01-02T03:04", "2026-01-02T03:04:00Z"),
            ("2026-01-02 03:04:05.123456", "2026-01-02T03:04:05.123Z"),
            ("2026-01-02", "2026-01-02T00:00:00Z"),
        ] {
            assert_eq!(
                parse_date_time(text)
                    .map(model::time::format_rfc3339)
                    .as_deref(),
                Some(expected),
                "{text}"
            );
        }
        for text in [
            "2026-02-30",
            "2026-01-02T03",
            "02.01.2026",
            "1767323045",
            "2026-01-02T03:04:05Z ",
        ] {
            assert_eq!(parse_date_time(text), None, "{text}");
        }
    }
}

//! The server's retention, applied to the source: as a check before the import, and as a filter during it.

use formats::import::{pick, positions};
use model::seam::SeriesData;
use model::time::format_rfc3339;
use model::{Labels, Matcher, TimeRange};

use super::HOUR_MS;
use super::selection::{matches_all, series_text};

/// The oldest timestamps that the server keeps.
#[derive(Clone, Debug, Default)]
pub(super) struct Retention {
    /// The cluster's setting, in words.
    pub(super) description: String,
    /// Of all series.
    pub(super) oldest: Option<i64>,
    /// The first rule that matches a series applies too.
    pub(super) rules: Vec<(Vec<Matcher>, i64)>,
}

impl Retention {
    /// From this timestamp on, every series is kept.
    fn highest_floor(&self) -> i64 {
        self.rules.iter().map(|(_, floor)| *floor).chain(self.oldest).max().unwrap_or(i64::MIN)
    }

    /// The floor of a series, if `timestamp` is below it.
    fn floor_above(&self, labels: &Labels, timestamp: i64) -> Option<i64> {
        if timestamp >= self.highest_floor() {
            return None;
        }
        let rule = self.rules.iter().find(|(matchers, _)| matches_all(matchers, labels));
        rule.map(|(_, floor)| *floor).max(self.oldest).filter(|floor| timestamp < *floor)
    }

    /// Removes the samples that the server does not keep, and returns their number.
    pub(super) fn remove_expired(&self, data: &mut SeriesData) -> u64 {
        let Some(floor) = data.stamps.first().and_then(|first| self.floor_above(&data.labels, *first)) else {
            return 0;
        };
        let kept = positions(data, TimeRange::closed(floor, i64::MAX));
        let expired = kept.start as u64;
        *data = pick(data, kept);
        expired
    }
}

/// Finds out during the survey whether the server would drop samples. The default accepts everything.
#[derive(Debug, Default)]
pub(super) struct RetentionCheck {
    retention: Retention,
    /// Samples up to this timestamp were imported by an earlier run.
    done: Option<i64>,
    /// The highest floor that a series is below, with that series.
    violation: Option<(i64, Labels)>,
}

impl RetentionCheck {
    pub(super) fn new(retention: Retention, done: Option<i64>) -> Self {
        Self { retention, done, violation: None }
    }

    fn first_to_import(&self, range: TimeRange) -> Option<i64> {
        let after = range.after.max(self.done.unwrap_or(i64::MIN));
        (after < range.until).then(|| after + 1)
    }

    /// Whether series in `range` can still change the result.
    pub(super) fn applies_to(&self, range: TimeRange) -> bool {
        let highest = self.retention.highest_floor();
        self.first_to_import(range).is_some_and(|first| first < highest)
            && self.violation.as_ref().is_none_or(|(floor, _)| *floor < highest)
    }

    /// Records that a series has samples in `range`.
    pub(super) fn add(&mut self, labels: &Labels, range: TimeRange) {
        if let Some(floor) =
            self.first_to_import(range).and_then(|first| self.retention.floor_above(labels, first))
            && self.violation.as_ref().is_none_or(|(known, _)| *known < floor)
        {
            self.violation = Some((floor, labels.clone()));
        }
    }

    pub(super) fn finish(self) -> Result<(), String> {
        let Some((floor, labels)) = self.violation else { return Ok(()) };
        // The floor moves on while the import starts.
        let accepted = (floor.div_euclid(HOUR_MS) + 2) * HOUR_MS;
        Err(format!(
            "the source has samples of {} before {}, which the server's retention ({}), a pending change of it or a retention \
             rule drops. Nothing was written. Raise it with `isobar cluster settings retention=DURATION` or in isobar.retention, \
             import what it keeps with --skip-expired, or leave out all older samples with --start={}",
            series_text(&labels),
            format_rfc3339(floor),
            self.retention.description,
            format_rfc3339(accepted),
        ))
    }
}

//! Applies the server's retention to the import source: as a check before the import, and as a
//! filter during it.

use formats::import::{copy_samples_at_positions, sample_positions_in_time_range};
use model::seam::SeriesData;
use model::time::format_rfc3339;
use model::{Labels, Matcher, TimeRange};

use super::HOUR_MS;
use super::selection::{format_series, labels_match_all};

/// The server's retention, expressed as the oldest timestamps that it keeps.
#[derive(Clone, Debug, Default)]
pub(super) struct Retention {
    /// The cluster's retention setting as human-readable text, for error messages.
    pub(super) description: String,
    /// The oldest timestamp that is kept for any series.
    pub(super) oldest: Option<i64>,
    /// The matchers and the oldest kept timestamp of each retention rule. The first rule that
    /// matches a series applies in addition to `oldest`.
    pub(super) rules: Vec<(Vec<Matcher>, i64)>,
}

impl Retention {
    /// Returns the timestamp from which every series is kept.
    fn latest_retention_cutoff(&self) -> i64 {
        self.rules
            .iter()
            .map(|(_, cutoff)| *cutoff)
            .chain(self.oldest)
            .max()
            .unwrap_or(i64::MIN)
    }

    /// Returns the retention cutoff (the oldest kept timestamp) of the series with `labels` if
    /// `timestamp` is before it, and `None` otherwise.
    fn retention_cutoff_if_sample_expired(&self, labels: &Labels, timestamp: i64) -> Option<i64> {
        if timestamp >= self.latest_retention_cutoff() {
            return None;
        }
        let rule = self
            .rules
            .iter()
            .find(|(matchers, _)| labels_match_all(matchers, labels));
        rule.map(|(_, cutoff)| *cutoff)
            .max(self.oldest)
            .filter(|cutoff| timestamp < *cutoff)
    }

    /// Removes the samples that the server does not keep, and returns their number.
    pub(super) fn remove_expired_samples(&self, data: &mut SeriesData) -> u64 {
        let Some(cutoff) = data
            .timestamps
            .first()
            .and_then(|first| self.retention_cutoff_if_sample_expired(&data.labels, *first))
        else {
            return 0;
        };
        let kept = sample_positions_in_time_range(
            data,
            TimeRange::from_inclusive_bounds(cutoff, i64::MAX),
        );
        let expired = kept.start as u64;
        *data = copy_samples_at_positions(data, kept);
        expired
    }
}

/// Checks, while the import is planned, whether the server's retention would drop samples. The
/// default value accepts all samples.
#[derive(Debug, Default)]
pub(super) struct RetentionCheck {
    retention: Retention,
    /// Samples up to this timestamp were imported by an earlier run.
    imported_until: Option<i64>,
    /// A series to import whose samples retention would drop, given as its retention cutoff and its
    /// labels. Of several such series, the one with the latest cutoff.
    violation: Option<(i64, Labels)>,
}

impl RetentionCheck {
    pub(super) fn new(retention: Retention, imported_until: Option<i64>) -> Self {
        Self {
            retention,
            imported_until,
            violation: None,
        }
    }

    fn first_timestamp_to_import(&self, range: TimeRange) -> Option<i64> {
        let after = range.after.max(self.imported_until.unwrap_or(i64::MIN));
        (after < range.until).then(|| after + 1)
    }

    /// Whether series in `range` can still change the result of the retention check.
    pub(super) fn needs_retention_check_for_range(&self, range: TimeRange) -> bool {
        let latest = self.retention.latest_retention_cutoff();
        self.first_timestamp_to_import(range)
            .is_some_and(|first| first < latest)
            && self
                .violation
                .as_ref()
                .is_none_or(|(cutoff, _)| *cutoff < latest)
    }

    /// Records that the series with `labels` has samples in `range`, which is a violation if
    /// retention would drop any of them.
    pub(super) fn check_series_against_retention(&mut self, labels: &Labels, range: TimeRange) {
        if let Some(cutoff) = self.first_timestamp_to_import(range).and_then(|first| {
            self.retention
                .retention_cutoff_if_sample_expired(labels, first)
        }) && self
            .violation
            .as_ref()
            .is_none_or(|(previous, _)| *previous < cutoff)
        {
            self.violation = Some((cutoff, labels.clone()));
        }
    }

    pub(super) fn fail_if_retention_drops_samples(self) -> Result<(), String> {
        let Some((cutoff, labels)) = self.violation else {
            return Ok(());
        };
        // Suggest a start time somewhat after the retention cutoff, because the cutoff advances
        // until the import is run again.
        let suggested_start = (cutoff.div_euclid(HOUR_MS) + 2) * HOUR_MS;
        Err(format!(
            "the source has samples of {} before {}, which the server's retention ({}), a pending change of it or a retention \
             rule drops. Nothing was written. Raise it with `isobar cluster settings retention=DURATION` or in isobar.retention, \
             import what it keeps with --skip-expired, or leave out all older samples with --start={}",
            format_series(&labels),
            format_rfc3339(cutoff),
            self.retention.description,
            format_rfc3339(suggested_start),
        ))
    }
}

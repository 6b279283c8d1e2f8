//! The interface of an import source, implemented for TSDB blocks and for remote read: planning the
//! time windows, and reading the series of a window.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::isolated_samples::IsolatedSamples;
use super::merge::MergeReport;
use super::retention::RetentionCheck;

/// The length of an import time window: the range of Prometheus's smallest blocks. Windows are
/// aligned, so none crosses midnight UTC.
pub(super) const WINDOW_MS: i64 = 2 * super::HOUR_MS;

pub(super) const DAY_MS: i64 = 24 * super::HOUR_MS;

/// The maximum number of windows that a chunk or a remote read may span: about a century.
const MAX_WINDOWS: i64 = 500_000;

pub(super) const NOTHING_SELECTED: &str = "the source has no samples that match --match, --start, --end and --source.tenant, or they are all in skipped blocks";

/// A callback that receives the samples of one imported series in a time window, and the amount by
/// which they advance the import's progress.
pub(super) type EmitSeries<'a> = dyn FnMut(SeriesData, u64) -> Result<(), String> + 'a;

/// Whether the samples of the source are read in order to write them to the server, or only to
/// count or verify them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The samples are read for a dry run or a verification, which writes nothing and may therefore
    /// fail halfway.
    Read,
    Write,
}

pub(super) trait Source {
    /// Returns what identifies this source besides its path or URL, for the ID of the progress file.
    fn source_id_for_progress_file(&self) -> String {
        String::new()
    }

    /// Returns a text that changes with the blocks from which `day` is imported.
    fn fingerprint_of_day(&self, _day: i64) -> String {
        String::new()
    }

    /// Keeps the following calls from reading what only finished days need. `days` has the days of an
    /// earlier run, each with whether it is finished.
    fn leave_out_finished_days(&mut self, days: &BTreeMap<i64, bool>);

    /// Returns the descriptions of the blocks that planning and checking have skipped.
    fn take_omissions(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the samples that merging needs from other days, which the check collects.
    fn isolated_samples(&mut self) -> Option<&mut IsolatedSamples> {
        None
    }

    /// Finds the time windows that may have samples to import, and passes their series to the
    /// `retention` check. Fails if different source series would be imported with the same labels.
    /// Must be called before any samples are read.
    fn plan_import_time_windows(&mut self, retention: &mut RetentionCheck) -> Result<Plan, String>;

    /// Checks the samples of the source, after `plan_import_time_windows`. For a write, every
    /// selected sample that is left can then be decoded.
    fn check_samples_are_decodable(&mut self, purpose: Purpose) -> Result<(), String>;

    /// Exchanges the statistics about samples that were dropped while merging replicas and
    /// overlapping blocks, to which the following reads add.
    fn replace_merge_report(&mut self, _report: MergeReport) -> MergeReport {
        MergeReport::default()
    }

    /// Closes the files that are kept open between windows.
    fn close_files(&mut self) {}

    /// Passes each series that is selected for import to `emit`, with its samples in `range`,
    /// grouped by target.
    fn read_series_in_time_window(
        &mut self,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String>;
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) range: TimeRange,
    /// The amount of import work in this time window, for progress reporting. The import source
    /// (TSDB blocks or remote read) chooses the unit.
    pub(super) work: u64,
}

/// The time windows to read, oldest first.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) windows: Vec<Window>,
}

impl Window {
    pub(super) fn day(&self) -> i64 {
        self.range.until.div_euclid(DAY_MS)
    }

    /// Returns the part of the window after `timestamp`, if there is one.
    pub(super) fn after(mut self, timestamp: i64) -> Option<Self> {
        self.range.after = self.range.after.max(timestamp);
        (self.range.until > timestamp).then_some(self)
    }
}

/// Builds a [`Plan`] from the time ranges that have samples.
#[derive(Debug, Default)]
pub(super) struct PlanBuilder {
    /// The amount of work in each time window, keyed by the window's start time divided by
    /// [`WINDOW_MS`].
    work: BTreeMap<i64, u64>,
    range: Option<TimeRange>,
}

impl PlanBuilder {
    /// Adds one unit of work to each time window that `range` overlaps. `range` must not be empty.
    pub(super) fn add_sample_time_range(&mut self, range: TimeRange) -> Result<(), String> {
        let first = (range.after + 1).div_euclid(WINDOW_MS);
        let last = range.until.div_euclid(WINDOW_MS);
        if last - first > MAX_WINDOWS {
            return Err("a time range is longer than a century".to_owned());
        }
        for window in first..=last {
            *self.work.entry(window).or_default() += 1;
        }
        self.range = Some(
            self.range
                .map_or(range, |so_far| time_range_covering_both(so_far, range)),
        );
        Ok(())
    }

    pub(super) fn build_import_plan(self) -> Plan {
        let window = |(number, work): (i64, u64)| {
            let start = number.saturating_mul(WINDOW_MS);
            let range = intersect_ranges(
                self.range?,
                TimeRange::from_inclusive_bounds(start, start.saturating_add(WINDOW_MS - 1)),
            )?;
            Some(Window { range, work })
        };
        Plan {
            windows: self.work.into_iter().filter_map(window).collect(),
        }
    }
}

pub(super) fn time_range_covering_both(a: TimeRange, b: TimeRange) -> TimeRange {
    TimeRange {
        after: a.after.min(b.after),
        until: a.until.max(b.until),
    }
}

pub(super) fn intersect_ranges(a: TimeRange, b: TimeRange) -> Option<TimeRange> {
    Some(TimeRange {
        after: a.after.max(b.after),
        until: a.until.min(b.until),
    })
    .filter(|both| both.after < both.until)
}

/// The sort key that determines the order in which series are sent: by target, then by metric.
/// Storage keeps the series of a target together. The server looks up the series of a batch by the
/// labels that they have in common, so the series of a metric must be adjacent too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeriesKey {
    target: u32,
    metric: u32,
    /// The 128-bit hash of the series labels. It is not a `u128`, whose alignment would waste a
    /// third of each sorted entry.
    series: [u64; 2],
}

impl SeriesKey {
    pub(super) fn from_labels(labels: &Labels) -> Self {
        let series = labels.hash128();
        Self {
            target: hash_job_and_instance_labels(labels),
            metric: hash_to_u32(labels.metric_name()),
            series: [(series >> 64) as u64, series as u64],
        }
    }
}

/// Returns a hash of the `job` and `instance` labels of a series.
pub(super) fn hash_job_and_instance_labels(labels: &Labels) -> u32 {
    hash_to_u32((labels.get("job"), labels.get("instance")))
}

fn hash_to_u32(value: impl Hash) -> u32 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish() as u32
}

//! Tracks which sample times have changed since a version of the shard, so that the query frontend
//! can reuse the unaffected steps of a cached result. Not part of the replicated state.
//!
//! Changes accumulate in an open period, which ends when a query takes the version. Without
//! queries there is only that period. Timely samples affect only the last steps of any query, so
//! they are tracked for the whole shard, at no cost per sample. Late samples and deletions are
//! tracked by metric.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashMap;
use model::TimeRange;
use model::seam::{ChangesRequest, DataVersion, SampleChanges};
use xxhash_rust::xxh3::xxh3_64;

use crate::head::slots::{iter_set_bits, set_bit};
use crate::head::source::NO_SERIES;
use crate::head::{Head, Tombstone};

/// The age in ms from which a sample counts as late.
const LATE_AFTER_MS: i64 = 60_000;
/// The number of periods above which two are merged.
const MAX_PERIODS: usize = 32;
/// The number of metrics that all periods together tell apart.
const MAX_METRICS: usize = 16_384;
/// The number of series in a deletion above which their metric names are not looked up.
const MAX_NAMED_DELETED_SERIES: usize = 20_000;

/// A hash of a tenant or metric name. A collision only makes a query evaluate more steps.
type NameHash = u32;

/// Stands for a metric name that is not known, and so for all of a tenant's. No name has this hash.
const UNKNOWN_NAME: NameHash = 0;

fn hash_name(name: &str) -> NameHash {
    (xxh3_64(name.as_bytes()) as NameHash).max(1)
}

/// The smallest time range that covers a set of changes; `None` if there are none.
#[derive(Clone, Copy, Debug, Default)]
struct Cover(Option<TimeRange>);

impl Cover {
    fn add_range(&mut self, range: TimeRange) {
        let covered = self.0.get_or_insert(range);
        covered.after = covered.after.min(range.after);
        covered.until = covered.until.max(range.until);
    }

    fn add_timestamp(&mut self, timestamp: i64) {
        self.add_range(TimeRange::from_inclusive_bounds(timestamp, timestamp));
    }

    fn add_cover(&mut self, other: Self) {
        if let Some(range) = other.0 {
            self.add_range(range);
        }
    }
}

/// The changes of one log entry, collected while it is applied.
#[derive(Debug, Default)]
pub(crate) struct EntryChanges {
    timely: Cover,
    /// Changes of the retention, which may concern any metric.
    removed: Cover,
    pub(in crate::shard) deletion: Option<Tombstone>,
    /// The source, timestamp and number of `late_slots` of each row of late samples.
    late_rows: Vec<(u32, i64, usize)>,
    late_slots: Vec<u32>,
    /// Whether the entry evicts series, whose slots may then denote others.
    pub(in crate::shard) evicts_series: bool,
}

impl EntryChanges {
    /// Records samples at `timestamp` for the series `slots` of `source`, written at `now_ms`.
    pub(in crate::shard) fn add_samples(
        &mut self,
        source: u32,
        slots: &[u32],
        timestamp: i64,
        now_ms: i64,
    ) {
        if timestamp >= now_ms.saturating_sub(LATE_AFTER_MS) {
            self.timely.add_timestamp(timestamp);
        } else {
            self.late_rows.push((source, timestamp, slots.len()));
            self.late_slots.extend_from_slice(slots);
        }
    }

    /// Records that samples of any series may have vanished or reappeared in `range`.
    pub(in crate::shard) fn add_removal(&mut self, range: TimeRange) {
        self.removed.add_range(range);
    }
}

/// The changes between two versions.
#[derive(Debug, Default)]
struct Period {
    /// The sequence number of the version at the end of the period.
    end: u64,
    timely: Cover,
    any_metric: Cover,
    /// The late and the deleted samples by tenant and metric name.
    by_metric: HashMap<(NameHash, NameHash), Cover>,
}

impl Period {
    fn append(&mut self, later: Self) {
        self.end = later.end;
        self.timely.add_cover(later.timely);
        self.any_metric.add_cover(later.any_metric);
        self.add_metric_changes(later.by_metric);
    }

    fn add_metric_changes(&mut self, mut more: HashMap<(NameHash, NameHash), Cover>) {
        if self.by_metric.len() < more.len() {
            std::mem::swap(&mut self.by_metric, &mut more);
        }
        for (metric, cover) in more {
            self.by_metric.entry(metric).or_default().add_cover(cover);
        }
    }

    /// Tells only tenants apart if there are too many metrics.
    fn limit_metric_names(&mut self) {
        if self.by_metric.len() <= MAX_METRICS {
            return;
        }
        for ((tenant, _), cover) in std::mem::take(&mut self.by_metric) {
            let all_metrics = self.by_metric.entry((tenant, UNKNOWN_NAME));
            all_metrics.or_default().add_cover(cover);
        }
    }

    fn record_deletion(&mut self, deletion: &Tombstone, head: &Head) {
        let refs = deletion.series_refs();
        for reference in refs {
            let Some(series) = head.series.find_any_by_ref(*reference) else {
                return self.any_metric.add_range(deletion.range);
            };
            let tenant = &head.tenants[head.series.tenant_number(series) as usize];
            let metric = match refs.len() {
                ..=MAX_NAMED_DELETED_SERIES => hash_name(head.series_labels(series).metric_name()),
                _ => UNKNOWN_NAME,
            };
            let cover = self.by_metric.entry((hash_name(tenant.as_str()), metric));
            cover.or_default().add_range(deletion.range);
        }
        self.limit_metric_names();
    }

    fn changed_ranges(&self, tenants: &[NameHash], metrics: Option<&[NameHash]>) -> Vec<TimeRange> {
        let mut late = Cover::default();
        match metrics {
            Some(metrics) => tenants
                .iter()
                .flat_map(|tenant| {
                    let names = metrics.iter().chain(&[UNKNOWN_NAME]);
                    names.map(|metric| (*tenant, *metric))
                })
                .filter_map(|key| self.by_metric.get(&key))
                .for_each(|cover| late.add_cover(*cover)),
            None => (self.by_metric.iter())
                .filter(|((tenant, _), _)| tenants.contains(tenant))
                .for_each(|(_, cover)| late.add_cover(*cover)),
        }
        let covers = [self.timely, self.any_metric, late];
        covers.into_iter().filter_map(|cover| cover.0).collect()
    }
}

/// A source (the series of one target) that has received late samples.
#[derive(Debug, Default)]
struct LateSource {
    tenant: NameHash,
    /// The metric name of each slot. It outlives periods, because looking it up is slow.
    metrics: Vec<NameHash>,
    /// A bitmap of the slots with late samples in the open period, and the times of these.
    written_slots: Vec<u64>,
    times: Cover,
}

/// The changes of a replica's samples since it was loaded.
#[derive(Debug)]
pub(super) struct ChangeHistory {
    version: DataVersion,
    /// The periods that have ended, oldest first.
    periods: Vec<Period>,
    open: Period,
    late_sources: HashMap<u32, LateSource>,
    /// The keys of `late_sources` that have samples in the open period.
    written_sources: Vec<u32>,
}

impl Default for ChangeHistory {
    /// Begins a history that none of the versions so far belongs to.
    fn default() -> Self {
        Self {
            version: DataVersion {
                history: RandomState::new().hash_one(()),
                sequence: 0,
            },
            periods: Vec::new(),
            open: Period::default(),
            late_sources: HashMap::new(),
            written_sources: Vec::new(),
        }
    }
}

impl ChangeHistory {
    /// Adds the changes of an entry that was just applied to `head`, and clears `entry`.
    pub(super) fn record_entry(&mut self, entry: &mut EntryChanges, head: &Head) {
        if entry.timely.0.is_some() || entry.removed.0.is_some() || !entry.late_rows.is_empty() {
            self.version.sequence += 1;
        }
        if let Some(deletion) = entry.deletion.take() {
            self.version.sequence += 1;
            self.open.record_deletion(&deletion, head);
        }
        self.open
            .timely
            .add_cover(std::mem::take(&mut entry.timely));
        self.open
            .any_metric
            .add_cover(std::mem::take(&mut entry.removed));

        let mut remaining = &entry.late_slots[..];
        for (source, timestamp, count) in entry.late_rows.drain(..) {
            let slots;
            (slots, remaining) = remaining.split_at(count);
            self.record_late_samples(head, source, slots, timestamp);
        }
        entry.late_slots.clear();
        entry.late_slots.shrink_to(1 << 14);

        if std::mem::take(&mut entry.evicts_series) {
            self.move_late_samples_to_open_period();
            self.late_sources = HashMap::new();
        }
    }

    fn record_late_samples(&mut self, head: &Head, id: u32, slots: &[u32], timestamp: i64) {
        let source = &head.sources[id];
        let late = self.late_sources.entry(id).or_insert_with(|| LateSource {
            tenant: hash_name(head.tenants[source.tenant as usize].as_str()),
            ..LateSource::default()
        });
        if late.times.0.is_none() {
            self.written_sources.push(id);
        }
        late.times.add_timestamp(timestamp);
        if late.metrics.len() < source.slots.len() {
            late.metrics.resize(source.slots.len(), UNKNOWN_NAME);
        }

        for &slot in slots {
            set_bit(&mut late.written_slots, slot);
            let metric = &mut late.metrics[slot as usize];
            if *metric == UNKNOWN_NAME {
                match source.slots[slot as usize].series {
                    NO_SERIES => self.open.any_metric.add_timestamp(timestamp),
                    series => *metric = hash_name(head.series_labels(series).metric_name()),
                }
            }
        }
    }

    fn move_late_samples_to_open_period(&mut self) {
        for id in self.written_sources.drain(..) {
            let Some(late) = self.late_sources.get_mut(&id) else {
                continue;
            };
            let times = std::mem::take(&mut late.times);
            let mut previous = UNKNOWN_NAME;
            for slot in iter_set_bits(&late.written_slots) {
                let metric = late.metrics[slot as usize];
                if std::mem::replace(&mut previous, metric) != metric {
                    let cover = self.open.by_metric.entry((late.tenant, metric));
                    cover.or_default().add_cover(times);
                }
            }
            late.written_slots.clear();
        }
        self.open.limit_metric_names();
    }

    /// Returns the current version. Later changes are tracked apart from earlier ones.
    pub(super) fn take_version(&mut self) -> DataVersion {
        if self.periods.last().map_or(0, |period| period.end) == self.version.sequence {
            return self.version;
        }
        self.move_late_samples_to_open_period();
        self.open.end = self.version.sequence;
        self.periods.push(std::mem::take(&mut self.open));
        if self.periods.len() > MAX_PERIODS {
            self.merge_two_periods();
        }

        self.limit_metrics_of_all_periods();
        self.version
    }

    /// Moves the metrics of the oldest periods to later ones, which mostly have the same, until
    /// they fit. A change that is reported as later than it was only causes an evaluation.
    fn limit_metrics_of_all_periods(&mut self) {
        let count_metrics =
            |periods: &[Period]| -> usize { periods.iter().map(|p| p.by_metric.len()).sum() };
        for later in 1..self.periods.len() {
            if count_metrics(&self.periods) <= MAX_METRICS {
                return;
            }
            let moved = std::mem::take(&mut self.periods[later - 1].by_metric);
            self.periods[later].add_metric_changes(moved);
            self.periods[later].limit_metric_names();
        }
    }

    /// Merges the adjacent periods that are shortest for their age. A version between them then
    /// gets changes from before it too, but only about as many as have come after it.
    fn merge_two_periods(&mut self) {
        let end = |position: usize| self.periods[position].end;
        let imprecision = |&first: &usize| {
            let start = first.checked_sub(1).map_or(0, end);
            (end(first) - start) as f64 / (self.version.sequence - end(first)) as f64
        };
        let first = (0..self.periods.len() - 1)
            .min_by(|a, b| imprecision(a).total_cmp(&imprecision(b)))
            .unwrap_or(0);
        let later = self.periods.remove(first + 1);
        self.periods[first].append(later);
    }

    /// Returns the current version, and the changes since the version in `request`.
    pub(super) fn changes_since(&mut self, request: &ChangesRequest<'_>) -> SampleChanges {
        let version = self.take_version();
        let mut changes = SampleChanges {
            versions: vec![version],
            ranges: Vec::new(),
        };
        let Some(since) = request
            .since
            .iter()
            .find(|since| since.history == version.history)
        else {
            changes.ranges.push(TimeRange::ALL);
            return changes;
        };

        let tenants: Vec<NameHash> = request
            .tenant
            .members()
            .map(|tenant| hash_name(tenant.as_str()))
            .collect();
        let metrics: Option<Vec<NameHash>> =
            (request.metrics).map(|names| names.iter().map(|name| hash_name(name)).collect());
        let later = self
            .periods
            .iter()
            .filter(|period| period.end > since.sequence);
        changes.merge(SampleChanges {
            versions: Vec::new(),
            ranges: later
                .flat_map(|period| period.changed_ranges(&tenants, metrics.as_deref()))
                .collect(),
        });
        changes
    }
}

#[cfg(test)]
mod tests {
    use model::TenantId;

    use super::*;

    #[test]
    fn merged_periods_cover_all_later_changes_and_few_earlier_ones() {
        let mut history = ChangeHistory::default();
        let versions: Vec<DataVersion> = (0..10_000)
            .map(|timestamp| {
                let before = history.take_version();
                history.version.sequence += 1;
                history.open.timely.add_timestamp(timestamp);
                before
            })
            .collect();

        for (first_change, since) in (0..).zip(versions) {
            let changes = history.changes_since(&ChangesRequest {
                tenant: &TenantId::anonymous(),
                metrics: None,
                since: &[since],
            });
            let [range] = changes.ranges[..] else {
                panic!("{changes:?}");
            };
            assert!(
                range.contains(first_change) && range.until == 9_999,
                "{range:?}"
            );
            assert!(
                first_change - range.after <= 2 * (10_000 - first_change),
                "{first_change}: {range:?}"
            );
        }
        assert_eq!(history.periods.len(), MAX_PERIODS);
    }

    #[test]
    fn late_samples_of_many_metrics_affect_no_other_tenant_and_stay_bounded() {
        let [lagging, other] = ["lagging", "other"].map(|name| TenantId::new(name).unwrap());
        for (names, affects_own_tenant) in [(1500, false), (2 * MAX_METRICS, true)] {
            let mut history = ChangeHistory::default();
            let since = [history.take_version()];
            for timestamp in 0..40 {
                for name in 0..names {
                    let key = (hash_name(lagging.as_str()), hash_name(&name.to_string()));
                    let cover = history.open.by_metric.entry(key).or_default();
                    cover.add_timestamp(timestamp);
                }
                history.version.sequence += 1;
                history.take_version();
                let kept = history.periods.iter().map(|period| period.by_metric.len());
                assert!(kept.sum::<usize>() <= MAX_METRICS);
            }

            let mut changed_ranges = |tenant, metric: &str| {
                let request = ChangesRequest {
                    tenant,
                    metrics: Some(&[metric.to_owned()]),
                    since: &since,
                };
                history.changes_since(&request).ranges
            };
            let all = [TimeRange::from_inclusive_bounds(0, 39)];
            assert_eq!(changed_ranges(&lagging, "7"), all);
            assert_eq!(changed_ranges(&lagging, "m") == all, affects_own_tenant);
            assert_eq!(changed_ranges(&other, "7"), []);
        }
    }
}

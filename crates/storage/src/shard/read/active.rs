//! Queries on a shard's active series and in-memory metadata, used to enforce tenant limits.

use std::sync::Arc;

use hashbrown::HashMap;
use model::{Labels, MetricMetadata, STALE_NAN_BITS, TenantId};

use crate::head::Head;
use crate::head::source::NO_SERIES;
use crate::shard::{SERIES_PER_LOCK, Shard};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Active,
    /// The series ended with a recent staleness marker.
    Ended,
    Idle,
}

impl Head {
    /// Classifies the series at a storage position in the head as active, ended (by a staleness
    /// marker) or idle. It is idle if it was last written at or before `since` (ms).
    fn classify_series_activity(&self, (source_id, slot): (u32, u32), since: i64) -> Activity {
        let source = &self.sources[source_id];
        if self.series_last_write_time(source_id, slot as usize) <= since
            || source.slots_with_newest_deleted.contains(&slot)
        {
            Activity::Idle
        } else if source.slots[slot as usize].bits == STALE_NAN_BITS {
            Activity::Ended
        } else {
            Activity::Active
        }
    }
}

/// A list of series, each as its series ref and its id in the label index.
type SeriesList = Vec<(u64, u32)>;

/// The series of one source (one tenant, job and instance), grouped by whether they are still
/// active.
#[derive(Default)]
struct SourceSeries {
    key: u128,
    /// The series ref and label index id of each active series, and whether its newest value is 0.
    active: Vec<(u64, u32, bool)>,
    /// The series that were ended by their target's most recent staleness markers.
    ended_last: SeriesList,
    ended_at: i64,
    inactive: Vec<u64>,
}

impl SourceSeries {
    fn group_series_by_activity(head: &Head, source_id: u32, since: i64, next_ref: u64) -> Self {
        let Some(source) = head.sources.get(source_id) else {
            return Self::default();
        };
        let mut series = Self {
            key: source.key,
            ..Self::default()
        };
        let mut ended_at = i64::MIN;

        for (slot_index, slot) in (0u32..).zip(&source.slots) {
            if slot.series == NO_SERIES || head.series.is_evicted(slot.series) {
                continue;
            }
            let reference = head.series.series_ref(slot.series);
            match head.classify_series_activity((source_id, slot_index), since) {
                _ if reference >= next_ref => {}
                Activity::Active => series.active.push((reference, slot.series, slot.bits == 0)),
                Activity::Ended if slot.last_timestamp >= ended_at => {
                    if slot.last_timestamp > ended_at {
                        series
                            .inactive
                            .extend(series.ended_last.drain(..).map(|(reference, _)| reference));
                        ended_at = slot.last_timestamp;
                    }
                    series.ended_last.push((reference, slot.series));
                }
                Activity::Ended | Activity::Idle => series.inactive.push(reference),
            }
        }
        Self { ended_at, ..series }
    }
}

impl Shard {
    /// Returns the tenants that ever had a series in this shard.
    pub fn tenants(&self) -> Vec<TenantId> {
        self.state.read().head.tenants.clone()
    }

    /// Returns the number of series of each tenant that were written after `since` (ms) and have
    /// not ended. The shard is locked for one source at a time, so that writes continue.
    pub fn count_active_series_by_tenant(&self, since: i64) -> Vec<(TenantId, u64)> {
        let sources: Vec<u32> = {
            let head = &self.state.read().head;
            head.sources.iter_with_ids().map(|(id, _)| id).collect()
        };

        let mut counts: HashMap<TenantId, u64> = HashMap::new();
        for id in sources {
            let head = &self.state.read().head;
            let Some(source) = head.sources.get(id) else {
                continue;
            };
            let active = (0u32..).zip(&source.slots).filter(|(index, slot)| {
                slot.series != NO_SERIES
                    && !head.series.is_evicted(slot.series)
                    && head.classify_series_activity((id, *index), since) == Activity::Active
            });
            let tenant = &head.tenants[source.tenant as usize];
            *counts.entry(tenant.clone()).or_default() += active.count() as u64;
        }
        counts.into_iter().collect()
    }

    /// Returns the series ref of each label set in `series`, or `None` for a series that does not
    /// exist yet.
    pub fn lookup_series_refs(&self, tenant: &TenantId, series: &[&Labels]) -> Vec<Option<u64>> {
        let mut refs = Vec::with_capacity(series.len());
        for chunk in series.chunks(SERIES_PER_LOCK) {
            let head = &self.state.read().head;
            let tenant = head.find_tenant(tenant.as_str());
            let find = |labels: &&Labels| head.find_series(tenant?, labels.hash128(), labels);
            refs.extend(
                chunk
                    .iter()
                    .map(|labels| find(labels).map(|sid| head.series.series_ref(sid))),
            );
        }
        refs
    }

    /// Returns the labels and the newest timestamp of each series that has ended or was last
    /// written at or before `since` (ms), and `None` for active and unknown series.
    pub fn labels_and_last_timestamp_of_inactive_series(
        &self,
        tenant: &TenantId,
        refs: &[u64],
        since: i64,
    ) -> Vec<Option<(Labels, i64)>> {
        let mut found = Vec::with_capacity(refs.len());
        for chunk in refs.chunks(SERIES_PER_LOCK) {
            let head = &self.state.read().head;
            let tenant = head.find_tenant(tenant.as_str());
            found.extend(chunk.iter().map(|reference| {
                let sid = head
                    .series
                    .find_active_by_ref(*reference)
                    .filter(|sid| Some(head.series.tenant_number(*sid)) == tenant)?;
                let (source, slot) = head.series.series_location_in_head(sid);
                let is_inactive =
                    head.classify_series_activity((source, slot), since) != Activity::Active;
                is_inactive.then(|| {
                    (
                        head.series_labels(sid),
                        head.sources[source].slots[slot as usize].last_timestamp,
                    )
                })
            }));
        }
        found
    }

    /// Returns a function that maps a series of `tenant` to the oldest timestamp that retention
    /// currently accepts.
    pub fn retention_cutoff_by_series<'a>(
        &self,
        tenant: &'a TenantId,
    ) -> impl Fn(&Labels) -> i64 + use<'a> {
        let head = &self.state.read().head;
        let floor = head.floor;
        let floors = Arc::clone(&head.series_floors);
        move |labels| floor.max(floors.retention_floor_for_series(tenant, labels))
    }

    /// Returns the lowest series ref that a series created from now on can get.
    pub fn next_series_ref(&self) -> u64 {
        self.state.read().head.next_ref
    }

    /// Calls `visit` with the ref of every series below `next_ref`. For an active series (written
    /// after `since`, in ms, and not ended), it also passes the labels named in `names`. Blocks the
    /// calling thread.
    ///
    /// If `names` includes the metric name, series ended by a failed scrape also count as active
    /// while their target is down, since they are about to return. Series whose target labels
    /// differ from those of their `up`, as with `honor_labels`, are active if `was_failed_scrape`
    /// holds for the time of their staleness markers.
    pub fn visit_series_with_labels_if_active(
        &self,
        tenant: &TenantId,
        (since, next_ref): (i64, u64),
        names: &[String],
        was_failed_scrape: &dyn Fn(i64) -> bool,
        visit: &mut dyn FnMut(u64, Option<Labels>),
    ) {
        let _selection = self.selection_lock.read();
        let (index, sources) = {
            let head = &self.state.read().head;
            let Some((tenant_number, index)) = head.tenant_label_index(tenant) else {
                return;
            };
            let sources = head
                .sources
                .iter_with_ids()
                .filter(|(_, source)| source.tenant == tenant_number);
            (index, sources.map(|(id, _)| id).collect::<Vec<_>>())
        };

        // Collect whether each target is down across all its sources (groups of series in the
        // head): a large target has several with the same key, and `up` is in only one of them.
        let mut is_down = HashMap::new();
        let mut ended = Vec::new();
        for id in sources {
            let SourceSeries {
                key,
                active,
                ended_last,
                ended_at,
                inactive,
            } = SourceSeries::group_series_by_activity(
                &self.state.read().head,
                id,
                since,
                next_ref,
            );
            inactive
                .into_iter()
                .for_each(|reference| visit(reference, None));

            let index = index.read_lock_index();
            let mut labels_of = index.series_labels_lookup_fn(Some(names));
            for (reference, sid, is_zero) in active {
                let labels = labels_of(sid);
                if labels.metric_name() == "up" {
                    *is_down.entry(key).or_default() |= is_zero;
                }
                visit(reference, Some(labels));
            }

            if was_failed_scrape(ended_at)
                && ended_last
                    .iter()
                    .any(|(_, sid)| labels_of(*sid).metric_name() == "up")
            {
                // `up` itself has a staleness marker, so the target was removed and is not down.
                is_down.entry(key).or_insert(false);
            }
            ended.extend((!ended_last.is_empty()).then_some((key, ended_at, ended_last)));
        }

        for (key, ended_at, series) in ended {
            let is_down = is_down
                .get(&key)
                .copied()
                .unwrap_or_else(|| was_failed_scrape(ended_at));
            let index = index.read_lock_index();
            let mut labels_of = index.series_labels_lookup_fn(Some(names));
            series
                .into_iter()
                .for_each(|(reference, sid)| visit(reference, is_down.then(|| labels_of(sid))));
        }
    }

    /// Returns the number of metadata entries of `tenant`.
    pub fn metadata_count(&self, tenant: &TenantId) -> u64 {
        let head = &self.state.read().head;
        head.find_tenant(tenant.as_str())
            .map_or(0, |tenant| head.metadata.entry_count(tenant) as u64)
    }

    /// Returns the indexes of the metadata `entries` that the shard has not stored yet.
    pub fn find_metric_metadata_not_yet_stored(
        &self,
        tenant: &TenantId,
        entries: &[MetricMetadata],
    ) -> Vec<usize> {
        let head = &self.state.read().head;
        let tenant = head.find_tenant(tenant.as_str());
        let is_stored =
            |at: &usize| tenant.is_some_and(|tenant| head.metadata.contains(tenant, &entries[*at]));
        (0..entries.len()).filter(|at| !is_stored(at)).collect()
    }
}

//! Decides for one series which samples of an HA pair are stored.
//!
//! The replica that wrote the newest sample is the series' *writer*, and its samples are stored as
//! usual. For another replica:
//!
//! | its sample | result |
//! |---|---|
//! | is within a scrape interval of a committed one, or within two and would make a counter decrease | covered, and dropped |
//! | is not covered, and older than the newest one | stored out of order, to fill the gap |
//! | is not covered, and newer | stored if the replica may take over the series; otherwise see [`super::ha_dedup`] |
//!
//! A staleness marker ends the series only if no replica still scrapes it, or if the marker's
//! scrape succeeded.
//!
//! Coverage and the interval follow from the stored samples, so a new leader decides just as safely
//! although it has no record of the writer.

use model::{Histogram, STALE_NAN_BITS};

use super::ha_batch::SeriesKey;
use super::ha_pair::FAILOVER_MS;
use super::ha_scrapes::{MAX_INTERVAL_MS, ReplicaHash, Scrapes};
use super::lookup::SampleLookup;
use super::plan_order::{SampleValue, SeriesOrder};
use crate::entry::SlotId;
use crate::head::Head;
use crate::head::source::{NEVER, StoredSample};

/// Prometheus's default scrape interval, ms.
const DEFAULT_INTERVAL_MS: i64 = 60_000;
/// The value of [`SeriesState::covered_from`] for a series whose newest sample is a staleness
/// marker.
const ENDED: i64 = i64::MAX;
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

/// The deduplication state that the leader keeps for one series.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SeriesState {
    is_loaded: bool,
    writer: ReplicaHash,
    /// The timestamp of the first sample stored from the HA replica that currently writes the
    /// series.
    writer_since: i64,
    /// Whether the active HA replica also sends this series, while the stored samples come from a
    /// standby replica.
    is_contested: bool,
    scrapes: Scrapes,
    /// The timestamp from which the series has no gap up to its newest sample. This saves a storage
    /// lookup for nearly every sample of a standby replica.
    covered_from: i64,
    /// The HA replica that last filled a gap in the series, and that sample's timestamp. They are
    /// kept because storage lookups see the sample only once it is applied.
    filler: ReplicaHash,
    filled_at: i64,
}

impl SeriesState {
    /// Rebuilds the deduplication state from the stored samples, for a series written before this
    /// node became leader. `newest` is the timestamp of its newest sample.
    fn from_stored_samples(
        slot_id: SlotId,
        newest: i64,
        head: &Head,
        lookup: &mut SampleLookup<'_>,
    ) -> Self {
        let mut spacings = [0; 3];
        let mut later = newest;
        for spacing in &mut spacings {
            let Some(earlier) =
                lookup.newest_in_order_timestamp(slot_id, later - MAX_INTERVAL_MS..=later - 1)
            else {
                break;
            };
            (*spacing, later) = ((later - earlier) as u32, earlier);
        }
        let has_ended = head.sources[slot_id.0].slots[slot_id.1 as usize].bits == STALE_NAN_BITS;
        let covered_from = if has_ended { ENDED } else { newest };
        Self {
            is_loaded: true,
            covered_from,
            scrapes: Scrapes::from_stored_sample_spacings(spacings),
            ..Self::default()
        }
    }

    fn scrape_interval(&self) -> Option<i64> {
        self.scrapes.estimated_interval()
    }

    /// Returns the minimum time between stored samples of two different replicas, in ms: the scrape
    /// interval, less an allowance for timestamp jitter.
    fn min_sample_spacing(&self) -> i64 {
        let interval = self.scrape_interval().unwrap_or(MAX_INTERVAL_MS);
        interval - (interval / 20).min(500)
    }
}

/// The deduplication decision for one sample of an HA pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Store,
    /// The sample fills a gap in the series, and is stored out of order.
    Fill,
    Drop,
    /// The sample is the newest of its series and duplicates no stored sample. It is stored only if
    /// the caller calls [`PairSeries::switch_writing_ha_replica`].
    Uncovered,
    /// The sample is a staleness marker, and an earlier marker from the HA replica whose samples
    /// are stored was deferred. The series ends with a marker at the deferred one's timestamp.
    EndAt(i64),
    /// The sample is a staleness marker that would end a series which another replica still
    /// scrapes.
    Disputed,
    /// Whether to store the sample cannot be decided yet, because it may duplicate a sample in a
    /// Raft log entry that is not applied yet.
    Undecided,
}

/// The state of one series of an HA pair while a batch is being deduplicated. Its samples must be
/// passed in time order.
pub(super) struct PairSeries<'b> {
    pub(super) state: SeriesState,
    key: SeriesKey<'b>,
    /// The series' location in the head, if an applied log entry has already created the series.
    slot_id: Option<SlotId>,
    newest_applied: i64,
    /// The timestamp of the series' newest sample, including samples in log entries that are not
    /// applied yet and in the current write batch.
    pub(super) newest: i64,
    /// The series' last sample that this batch stores, other than a staleness marker. Storage
    /// lookups do not see it yet.
    in_batch: Option<(i64, SampleValue<'b>)>,
    is_in_flight: bool,
}

impl<'b> PairSeries<'b> {
    pub(super) fn new(
        (key, mut state): (SeriesKey<'b>, SeriesState),
        order: &SeriesOrder,
        head: &Head,
        lookup: &mut SampleLookup<'_>,
    ) -> Self {
        let slot_id = order.slot_id;
        let newest_applied = order.newest_applied.min(order.newest);
        let newest = order.newest;
        if let Some(slot_id) = slot_id.filter(|_| !state.is_loaded && newest_applied != NEVER) {
            state = SeriesState::from_stored_samples(slot_id, newest_applied, head, lookup);
        }
        Self {
            state,
            key,
            slot_id,
            newest_applied,
            newest,
            in_batch: None,
            is_in_flight: order.is_newest_sample_unapplied(),
        }
    }

    /// Returns whether `timestamp` fits the scrape schedule of the stored samples, or `None` if the
    /// interval is unknown. HA replicas scrape at different offsets.
    pub(super) fn fits_scrape_schedule(&self, timestamp: i64) -> Option<bool> {
        let interval = self.state.scrape_interval()?;
        let offset = timestamp
            .saturating_sub(self.newest_applied)
            .rem_euclid(interval);
        Some(offset.min(interval - offset) <= interval / 100)
    }

    pub(super) fn scrape_interval_or_longest(&self) -> i64 {
        self.state.scrape_interval().unwrap_or(MAX_INTERVAL_MS)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest == NEVER
    }

    fn is_ended_by_staleness_marker(&self) -> bool {
        self.state.covered_from == ENDED
    }

    pub(super) fn has_samples_and_is_not_stale(&self) -> bool {
        !self.is_empty() && !self.is_ended_by_staleness_marker()
    }

    /// Returns whether the replica that writes the series has sent a staleness marker, stored or
    /// deferred, so that no further samples are expected from it.
    pub(super) fn has_writing_replica_sent_staleness_marker(&self) -> bool {
        self.is_ended_by_staleness_marker() || self.deferred_staleness_marker_timestamp().is_some()
    }

    /// Returns the timestamp of the deferred staleness marker from the replica that writes the
    /// series, if there is one.
    fn deferred_staleness_marker_timestamp(&self) -> Option<i64> {
        self.state
            .scrapes
            .staleness_marker_timestamp(self.state.writer)
            .filter(|end| *end > self.newest)
    }

    /// Returns whether some HA replica has sent a sample after `timestamp`, stored or not, and no
    /// staleness marker since.
    pub(super) fn has_any_replica_scraped_after(&self, timestamp: i64) -> bool {
        self.state.scrapes.has_sample_after(timestamp)
    }

    /// Returns whether some HA replica still scraped the series shortly before `timestamp`. A
    /// replica whose last sample is older than that has probably failed.
    pub(super) fn has_any_replica_scraped_shortly_before(&self, timestamp: i64) -> bool {
        self.has_any_replica_scraped_after(
            timestamp - 2 * self.state.min_sample_spacing() - FAILOVER_MS,
        )
    }

    /// Returns whether a standby HA replica's sample can be dropped although it duplicates no
    /// stored sample. That is safe while the next sample of the replica being stored is not
    /// overdue: even if it never arrives, the standby's next sample leaves a gap of less than three
    /// scrape intervals.
    pub(super) fn can_skip_standby_sample(&self, timestamp: i64) -> bool {
        self.state.scrape_interval().is_some_and(|interval| {
            timestamp - self.newest
                < (2 * self.state.min_sample_spacing()).min(interval + FAILOVER_MS)
        })
    }

    /// Returns whether a sample at `timestamp` restarts a series that ended with a staleness
    /// marker. A sample within one scrape interval of the marker does not: it replaces another HA
    /// replica's failed scrape.
    pub(super) fn does_sample_restart_stale_series(&self, timestamp: i64) -> bool {
        self.is_ended_by_staleness_marker()
            && self
                .state
                .scrape_interval()
                .is_some_and(|interval| timestamp > self.newest + interval)
    }

    /// Returns a time just before the scrape that follows the one at `timestamp`.
    pub(super) fn time_before_next_scrape(&self, timestamp: i64) -> i64 {
        timestamp
            + self
                .state
                .scrape_interval()
                .map_or(0, |_| self.state.min_sample_spacing())
    }

    pub(super) fn is_written_by_ha_replica(&self, replica: ReplicaHash) -> bool {
        self.state.writer == replica
    }

    /// Decides whether a sample from the HA `replica` is stored in this series, and updates the
    /// series' state.
    pub(super) fn deduplicate_ha_sample(
        &mut self,
        (replica, is_active): (ReplicaHash, bool),
        (timestamp, value): (i64, SampleValue<'b>),
        head: &Head,
        lookup: &mut SampleLookup<'_>,
    ) -> Verdict {
        let is_marker = value.is_staleness_marker();
        self.state
            .scrapes
            .record_sample(replica, timestamp, is_marker);
        if is_marker
            && let Some(verdict) =
                self.deduplicate_ha_staleness_marker((replica, is_active), (timestamp, value))
        {
            return verdict;
        }
        if self.state.writer == replica && timestamp >= self.state.writer_since {
            return self.deduplicate_sample_from_writing_replica(is_active, timestamp, value);
        }

        // Detect whether this is the second sample of a series whose first was stored under an
        // earlier shard leader. A sample that follows by less than the default scrape interval may
        // instead be the other HA replica's first sample.
        let is_second = is_active
            && self.state.writer == 0
            && self.state.scrape_interval().is_none()
            && timestamp >= self.newest.saturating_add(DEFAULT_INTERVAL_MS);
        let is_end = is_active && is_marker && !self.is_ended_by_staleness_marker();
        if self.is_empty() || (is_second || is_end) && timestamp > self.newest {
            self.switch_writing_ha_replica(replica, timestamp, value);
            return Verdict::Store;
        }

        let distance = self.state.min_sample_spacing();
        // Earlier samples of this batch also count as stored, because the whole batch is committed
        // together.
        let newest_certain = if self.is_in_flight {
            self.newest_applied
        } else {
            self.newest
        };
        let is_covered = (self.state.covered_from..newest_certain.saturating_add(distance))
            .contains(&timestamp)
            && self.state.covered_from <= newest_certain;
        if !is_covered && self.is_in_flight && timestamp > self.newest_applied {
            return Verdict::Undecided;
        }

        let SeriesState {
            filler, filled_at, ..
        } = self.state;
        let is_filled = filler != 0 && filler != replica && timestamp < filled_at + distance;
        if is_covered
            || is_filled
            || !is_marker && self.duplicates_stored_sample(timestamp, value, head, lookup)
        {
            self.state.is_contested |= is_active && timestamp > self.newest;
            return Verdict::Drop;
        }

        if timestamp > self.newest {
            return if is_marker && self.is_ended_by_staleness_marker() {
                Verdict::Drop
            } else {
                Verdict::Uncovered
            };
        }
        // An out-of-order staleness marker is stored only if it follows samples with which the same
        // HA replica has filled a gap in the series.
        if timestamp == self.newest
            || is_marker && (filler != replica || timestamp > filled_at + 2 * distance)
        {
            return Verdict::Drop;
        }

        // The gap in the series may already have been filled under a previous leader.
        let nearby = timestamp - distance + 1..=timestamp + distance - 1;
        if !is_marker
            && self
                .slot_id
                .is_some_and(|slot_id| lookup.has_out_of_order_sample(slot_id, nearby))
        {
            return Verdict::Drop;
        }
        (self.state.filler, self.state.filled_at) = (replica, timestamp);
        Verdict::Fill
    }

    /// Decides what to do with a staleness marker when that depends on whether another replica
    /// still scrapes the series. Returns `None` if the rules for ordinary samples apply.
    fn deduplicate_ha_staleness_marker(
        &mut self,
        (replica, is_active): (ReplicaHash, bool),
        (timestamp, marker): (i64, SampleValue<'b>),
    ) -> Option<Verdict> {
        if !self.has_samples_and_is_not_stale() {
            return None;
        }
        let is_scraped = self.has_any_replica_scraped_shortly_before(timestamp);
        if (is_active || self.is_written_by_ha_replica(replica)) && timestamp > self.newest {
            return is_scraped.then_some(Verdict::Disputed);
        }
        let end = self
            .deferred_staleness_marker_timestamp()
            .filter(|_| !is_scraped)?;
        self.record_stored_sample(end, marker);
        Some(Verdict::EndAt(end))
    }

    /// Makes `replica` the HA replica whose samples are stored for this series, starting with the
    /// given sample.
    pub(super) fn switch_writing_ha_replica(
        &mut self,
        replica: ReplicaHash,
        timestamp: i64,
        value: SampleValue<'b>,
    ) {
        let state = &mut self.state;
        (state.writer, state.writer_since, state.is_contested) = (replica, timestamp, false);
        self.record_stored_sample(timestamp, value);
    }

    fn deduplicate_sample_from_writing_replica(
        &mut self,
        is_active: bool,
        timestamp: i64,
        value: SampleValue<'b>,
    ) -> Verdict {
        let is_marker = value.is_staleness_marker();
        if timestamp <= self.newest {
            // Drop a staleness marker that is older than the series' newest sample: it is a retry
            // of a marker whose write was delayed earlier.
            return if is_marker && timestamp < self.newest {
                Verdict::Drop
            } else {
                Verdict::Store
            };
        }

        let spacing = timestamp.saturating_sub(self.newest);
        // The active HA replica sends this series again, so drop this sample from the standby and
        // let the active one take the series back. All series of a target then come from the same
        // scrapes again.
        if std::mem::take(&mut self.state.is_contested)
            && !is_active
            && !is_marker
            && self.state.scrape_interval().is_some()
            && spacing < 2 * self.state.min_sample_spacing()
        {
            return Verdict::Drop;
        }
        self.record_stored_sample(timestamp, value);
        Verdict::Store
    }

    fn record_stored_sample(&mut self, timestamp: i64, value: SampleValue<'b>) {
        let follows_gap =
            timestamp.saturating_sub(self.newest) >= 2 * self.state.min_sample_spacing();
        if value.is_staleness_marker() {
            self.state.covered_from = ENDED;
        } else {
            if follows_gap || self.is_ended_by_staleness_marker() {
                self.state.covered_from = timestamp;
            }
            self.in_batch = Some((timestamp, value));
        }
        (self.state.is_loaded, self.newest) = (true, timestamp);
    }

    /// Returns whether a stored sample makes the sample at `timestamp` redundant: it is less than a
    /// scrape interval away, or within two and storing both would show a counter reset. Stored
    /// staleness markers do not count.
    fn duplicates_stored_sample(
        &self,
        timestamp: i64,
        value: SampleValue<'_>,
        head: &Head,
        lookup: &mut SampleLookup<'_>,
    ) -> bool {
        let distance = self.state.min_sample_spacing();
        let from = timestamp - 2 * distance + 1;
        let mut until = timestamp + 2 * distance - 1;
        let covers = |other_time: i64, other: SampleValue<'_>| {
            let (earlier, later) = if other_time < timestamp {
                (other, value)
            } else {
                (value, other)
            };
            (timestamp - other_time).abs() < distance
                || shows_counter_reset(earlier, later, || {
                    has_counter_metric_name_suffix(head, self.key)
                })
        };
        if self.in_batch.is_some_and(|(other_time, other)| {
            (from..=until).contains(&other_time) && covers(other_time, other)
        }) {
            return true;
        }

        let Some(slot_id) = self.slot_id.filter(|_| self.newest_applied >= from) else {
            return false;
        };
        while let Some(other_time) = lookup.newest_in_order_timestamp(slot_id, from..=until) {
            until = other_time - 1;
            let Some(stored) = lookup.find_sample(slot_id, other_time) else {
                continue;
            };
            let stored = match &stored {
                StoredSample::Float(bits) => SampleValue::Float(*bits),
                StoredSample::Histogram(histogram) => SampleValue::Histogram(histogram),
            };
            if !stored.is_staleness_marker() && covers(other_time, stored) {
                return true;
            }
        }
        false
    }
}

/// Returns whether two samples would show a counter reset, as happens if the clocks of their HA
/// replicas differ by more than the time between the samples.
fn shows_counter_reset(
    earlier: SampleValue<'_>,
    later: SampleValue<'_>,
    is_counter: impl Fn() -> bool,
) -> bool {
    match (earlier, later) {
        (SampleValue::Float(a), SampleValue::Float(b)) => {
            f64::from_bits(b) < f64::from_bits(a) && is_counter()
        }
        (
            SampleValue::Histogram(Histogram { count: a, .. }),
            SampleValue::Histogram(Histogram { count: b, .. }),
        ) => b < a,
        _ => false,
    }
}

fn has_counter_metric_name_suffix(head: &Head, key: SeriesKey<'_>) -> bool {
    let labels = match key {
        SeriesKey::New(labels) => Some(labels.clone()),
        SeriesKey::Slot((source, slot)) => {
            let slot = head
                .sources
                .get(source)
                .and_then(|source| source.slots.get(slot as usize));
            slot.filter(|slot| slot.was_ever_assigned_series())
                .map(|slot| head.series_labels(slot.series))
        }
    };
    labels.is_some_and(|labels| {
        COUNTER_SUFFIXES
            .iter()
            .any(|suffix| labels.metric_name().ends_with(suffix))
    })
}

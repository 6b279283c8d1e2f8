//! Decides for one series which samples of an HA pair are stored.
//!
//! The replica that wrote the newest sample is the series' *writer*, and its samples are stored as usual. For another replica:
//!
//! | its sample | is |
//! |---|---|
//! | within a scrape interval of a committed one, or within two and would make a counter fall | covered, and dropped |
//! | not covered, and older than the newest one | stored out of order, to fill the gap |
//! | not covered, and newer | stored if the replica may take over the series; otherwise it waits |
//!
//! Coverage and the interval follow from the stored samples, so a new leader, which knows no writer, decides as safely.

use model::{Histogram, STALE_NAN_BITS};

use super::lookup::SampleLookup;
use super::plan_order::{Candidate, SeriesOrder};
use crate::entry::SlotId;
use crate::head::Head;
use crate::head::source::{NEVER, StoredSample};

/// A hash of a replica's name; never 0, which stands for none.
pub(super) type ReplicaHash = u32;

/// The longest scrape interval, ms, and the one assumed while none is known.
pub(super) const MAX_INTERVAL_MS: i64 = 300_000;
/// Prometheus's default scrape interval, ms.
const DEFAULT_INTERVAL_MS: i64 = 60_000;
/// [`SeriesState::covered_from`] of a series whose newest sample is a staleness marker.
const ENDED: i64 = i64::MAX;
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

/// What the leader remembers of a series.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SeriesState {
    is_loaded: bool,
    writer: ReplicaHash,
    /// Timestamp of the writer's first sample.
    writer_since: i64,
    /// The active replica has the series too, while a standby writes it.
    is_contested: bool,
    /// The latest distances between samples of one replica, ms, newest first; 0 = unknown.
    spacings: [u32; 3],
    /// From here to the newest sample there is no gap, which spares a lookup for nearly every sample of a standby.
    covered_from: i64,
    /// The replica that filled a gap last, and that sample's timestamp: lookups see only in-order samples.
    filler: ReplicaHash,
    filled: i64,
    /// Another replica than the writer and its last timestamp, from which to learn the interval of a new series.
    rival: ReplicaHash,
    offered: i64,
}

impl SeriesState {
    /// That of a series which `writer` has just created with samples from `first` on.
    pub(super) fn created(writer: ReplicaHash, first: i64, has_ended: bool) -> Self {
        let covered_from = if has_ended { ENDED } else { first };
        Self { is_loaded: true, writer, writer_since: first, covered_from, ..Self::default() }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.covered_from == ENDED
    }

    /// The median of the spacings, which neither a missed scrape nor a hurried one after a pause changes.
    fn interval(&self) -> Option<i64> {
        let [a, b, c] = self.spacings;
        let median = if b == 0 { a } else { a.min(b).max(a.max(b).min(c)) };
        (median > 0).then_some(median.into())
    }

    /// The least distance between samples of two replicas: the interval, less the jitter of timestamps.
    fn min_distance(&self) -> i64 {
        let interval = self.interval().unwrap_or(MAX_INTERVAL_MS);
        interval - (interval / 20).min(500)
    }

    fn add_spacing(&mut self, spacing: i64) {
        self.spacings = [spacing.min(MAX_INTERVAL_MS) as u32, self.spacings[0], self.spacings[1]];
    }
}

/// What becomes of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Store,
    /// It is stored out of order.
    Fill,
    Drop,
    /// It is newer than all others and not covered: [`PairSeries::take_over`] stores it.
    Uncovered,
    /// An entry in flight may cover it.
    Undecided,
}

/// A series while a batch is judged.
#[derive(Clone, Copy)]
pub(super) struct PairSeries {
    pub(super) state: SeriesState,
    /// Its slot, if the applied state has it.
    place: Option<SlotId>,
    applied: i64,
    /// Including planned samples, and those of this batch.
    pub(super) newest: i64,
    is_in_flight: bool,
}

impl PairSeries {
    pub(super) fn new(
        mut state: SeriesState,
        order: &SeriesOrder,
        head: &Head,
        look_up: &mut SampleLookup<'_>,
    ) -> Self {
        let (place, applied, newest) = (order.place, order.applied.min(order.newest), order.newest);
        if let Some(place) = place.filter(|_| !state.is_loaded && applied != NEVER) {
            let has_ended = head.sources[place.0].slots[place.1 as usize].bits == STALE_NAN_BITS;
            state = SeriesState::created(0, applied, has_ended);
            let mut later = applied;
            for spacing in &mut state.spacings {
                let range = later - MAX_INTERVAL_MS..=later - 1;
                let Some(earlier) = look_up.newest_in_order(place, range) else { break };
                (*spacing, later) = ((later - earlier) as u32, earlier);
            }
        }
        Self { state, place, applied, newest, is_in_flight: order.is_in_flight() }
    }

    /// Whether `timestamp` lies on the schedule of the stored samples. Replicas scrape at different offsets.
    pub(super) fn is_on_schedule(&self, timestamp: i64) -> Option<bool> {
        let interval = self.state.interval()?;
        let offset = timestamp.saturating_sub(self.applied).rem_euclid(interval);
        Some(offset.min(interval - offset) <= interval / 100)
    }

    /// Whether its writer has ended it, and so is not expected to cover more.
    pub(super) fn has_ended(&self) -> bool {
        self.state.has_ended()
    }

    /// Whether a sample at `timestamp` begins it again. One that follows the end sooner replaces a failed scrape instead.
    pub(super) fn begins_again(&self, timestamp: i64) -> bool {
        self.has_ended() && self.state.interval().is_some_and(|interval| timestamp > self.newest + interval)
    }

    /// A time just before the scrape that follows one at `timestamp`.
    pub(super) fn before_next_scrape(&self, timestamp: i64) -> i64 {
        timestamp + self.state.interval().map_or(0, |_| self.state.min_distance())
    }

    pub(super) fn is_written_by(&self, replica: ReplicaHash) -> bool {
        self.state.writer == replica
    }

    /// Judges a sample of `replica`.
    pub(super) fn judge(
        &mut self,
        (replica, is_active): (ReplicaHash, bool),
        (timestamp, value): (i64, Candidate<'_>),
        head: &Head,
        look_up: &mut SampleLookup<'_>,
    ) -> Verdict {
        let is_marker = value.is_marker();
        if self.state.writer == replica && timestamp >= self.state.writer_since {
            return self.continue_writing(is_active, timestamp, is_marker);
        }
        // The second sample of a series that is older than this leader. A closer one may be the other replica's first.
        let is_second = is_active
            && self.state.writer == 0
            && self.state.interval().is_none()
            && timestamp >= self.newest.saturating_add(DEFAULT_INTERVAL_MS);
        let is_end = is_active && is_marker && !self.has_ended();
        if self.newest == NEVER || (is_second || is_end) && timestamp > self.newest {
            return self.take_over(replica, timestamp, is_marker);
        }
        self.learn_interval(replica, timestamp);
        let distance = self.state.min_distance();
        let is_covered = (self.state.covered_from..self.applied.saturating_add(distance))
            .contains(&timestamp)
            && self.state.covered_from <= self.applied;
        if !is_covered && self.is_in_flight && timestamp > self.applied {
            return Verdict::Undecided;
        }
        let SeriesState { filler, filled, .. } = self.state;
        let is_filled = filler != 0 && filler != replica && timestamp < filled + distance;
        if is_covered || is_filled || !is_marker && self.has_neighbour(timestamp, value, head, look_up) {
            self.state.is_contested |= is_active && timestamp > self.newest;
            return Verdict::Drop;
        }
        if timestamp > self.newest {
            return if is_marker && self.has_ended() { Verdict::Drop } else { Verdict::Uncovered };
        }
        // A marker ends only samples of its own replica.
        if timestamp == self.newest || is_marker && (filler != replica || timestamp > filled + 2 * distance) {
            return Verdict::Drop;
        }
        (self.state.filler, self.state.filled) = (replica, timestamp);
        Verdict::Fill
    }

    /// Makes `replica` the writer, with this sample.
    pub(super) fn take_over(&mut self, replica: ReplicaHash, timestamp: i64, is_marker: bool) -> Verdict {
        let state = &mut self.state;
        (state.writer, state.writer_since, state.is_contested) = (replica, timestamp, false);
        self.append(timestamp, is_marker);
        Verdict::Store
    }

    fn continue_writing(&mut self, is_active: bool, timestamp: i64, is_marker: bool) -> Verdict {
        if timestamp <= self.newest {
            return Verdict::Store;
        }
        let spacing = timestamp.saturating_sub(self.newest);
        // Leaves room for the active replica, so that the series of a target come from the same scrapes again.
        if std::mem::take(&mut self.state.is_contested)
            && !is_active
            && !is_marker
            && self.state.interval().is_some()
            && spacing < 2 * self.state.min_distance()
        {
            return Verdict::Drop;
        }
        self.state.add_spacing(spacing);
        self.append(timestamp, is_marker);
        Verdict::Store
    }

    fn append(&mut self, timestamp: i64, is_marker: bool) {
        let follows_gap = timestamp.saturating_sub(self.newest) >= 2 * self.state.min_distance();
        if is_marker {
            self.state.covered_from = ENDED;
        } else if follows_gap || self.has_ended() {
            self.state.covered_from = timestamp;
        }
        (self.state.is_loaded, self.newest) = (true, timestamp);
    }

    fn learn_interval(&mut self, replica: ReplicaHash, timestamp: i64) {
        let state = &mut self.state;
        if state.interval().is_some() {
            return;
        }
        if state.rival == replica && timestamp > state.offered {
            state.add_spacing(timestamp - state.offered);
        } else if state.rival == 0 || timestamp - state.offered > MAX_INTERVAL_MS {
            (state.rival, state.offered) = (replica, timestamp);
        }
    }

    /// Whether a stored sample covers this one. Staleness markers cover nothing.
    fn has_neighbour(
        &self,
        timestamp: i64,
        value: Candidate<'_>,
        head: &Head,
        look_up: &mut SampleLookup<'_>,
    ) -> bool {
        let distance = self.state.min_distance();
        let (from, mut until) = (timestamp - 2 * distance + 1, timestamp + 2 * distance - 1);
        let Some(place) = self.place.filter(|_| self.applied >= from) else { return false };
        while let Some(at) = look_up.newest_in_order(place, from..=until) {
            until = at - 1;
            let Some(stored) = look_up.get(place, at) else { continue };
            let stored = match &stored {
                StoredSample::Float(bits) => Candidate::Float(*bits),
                StoredSample::Histogram(histogram) => Candidate::Histogram(histogram),
            };
            if stored.is_marker() {
                continue;
            }
            let (earlier, later) = if at < timestamp { (stored, value) } else { (value, stored) };
            if (timestamp - at).abs() < distance || falls(earlier, later, || is_counter(head, place)) {
                return true;
            }
        }
        false
    }
}

/// Whether the two would show a counter reset, as they do if the clocks of their replicas differ by more than their distance.
fn falls(earlier: Candidate<'_>, later: Candidate<'_>, is_counter: impl Fn() -> bool) -> bool {
    match (earlier, later) {
        (Candidate::Float(a), Candidate::Float(b)) => f64::from_bits(b) < f64::from_bits(a) && is_counter(),
        (
            Candidate::Histogram(Histogram { count: a, .. }),
            Candidate::Histogram(Histogram { count: b, .. }),
        ) => b < a,
        _ => false,
    }
}

fn is_counter(head: &Head, (source, slot): SlotId) -> bool {
    let labels = head.labels(head.sources[source].slots[slot as usize].series);
    COUNTER_SUFFIXES.iter().any(|suffix| labels.metric_name().ends_with(suffix))
}

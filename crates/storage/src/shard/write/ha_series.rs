//! Decides for one series which samples of an HA pair are stored.
//!
//! The replica that wrote the newest sample is the series' *writer*, and its samples are stored as usual. For another replica:
//!
//! | its sample | is |
//! |---|---|
//! | within a scrape interval of a committed one, or within two and would make a counter fall | covered, and dropped |
//! | not covered, and older than the newest one | stored out of order, to fill the gap |
//! | not covered, and newer | stored if the replica may take over the series; otherwise see [`super::ha_judge`] |
//!
//! A staleness marker ends the series only if no replica still scrapes it, or if the marker's scrape succeeded.
//!
//! Coverage and the interval follow from the stored samples, so a new leader, which knows no writer, decides as safely.

use model::{Histogram, STALE_NAN_BITS};

use super::ha_batch::SeriesKey;
use super::ha_pair::FAILOVER_MS;
use super::ha_scrapes::{MAX_INTERVAL_MS, ReplicaHash, Scrapes};
use super::lookup::SampleLookup;
use super::plan_order::{Candidate, SeriesOrder};
use crate::entry::SlotId;
use crate::head::Head;
use crate::head::source::{NEVER, StoredSample};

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
    scrapes: Scrapes,
    /// From here to the newest sample there is no gap, which spares a lookup for nearly every sample of a standby.
    covered_from: i64,
    /// The replica that filled a gap last, and that sample's timestamp: lookups see it only once it is applied.
    filler: ReplicaHash,
    filled: i64,
}

impl SeriesState {
    /// That of a series that is older than this leader, and whose newest sample has this timestamp.
    fn load(place: SlotId, newest: i64, head: &Head, look_up: &mut SampleLookup<'_>) -> Self {
        let (mut spacings, mut later) = ([0; 3], newest);
        for spacing in &mut spacings {
            let Some(earlier) = look_up.newest_in_order(place, later - MAX_INTERVAL_MS..=later - 1) else {
                break;
            };
            (*spacing, later) = ((later - earlier) as u32, earlier);
        }
        let has_ended = head.sources[place.0].slots[place.1 as usize].bits == STALE_NAN_BITS;
        let covered_from = if has_ended { ENDED } else { newest };
        Self { is_loaded: true, covered_from, scrapes: Scrapes::estimated(spacings), ..Self::default() }
    }

    fn interval(&self) -> Option<i64> {
        self.scrapes.interval()
    }

    /// The least distance between samples of two replicas: the interval, less the jitter of timestamps.
    fn min_distance(&self) -> i64 {
        let interval = self.interval().unwrap_or(MAX_INTERVAL_MS);
        interval - (interval / 20).min(500)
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
    /// It is a marker, and confirms the writer's deferred one. It is stored at that one's timestamp.
    EndAt(i64),
    /// It is a marker that would end the series, which another replica still scrapes.
    Disputed,
    /// An entry in flight may cover it.
    Undecided,
}

/// A series while a batch is judged. Its samples come in time order.
pub(super) struct PairSeries<'b> {
    pub(super) state: SeriesState,
    key: SeriesKey<'b>,
    /// Its slot, if the applied state has it.
    place: Option<SlotId>,
    applied: i64,
    /// Including planned samples, and those of this batch.
    pub(super) newest: i64,
    /// The last sample that this batch stores, other than a marker. Lookups do not see it.
    in_batch: Option<(i64, Candidate<'b>)>,
    is_in_flight: bool,
}

impl<'b> PairSeries<'b> {
    pub(super) fn new(
        (key, mut state): (SeriesKey<'b>, SeriesState),
        order: &SeriesOrder,
        head: &Head,
        look_up: &mut SampleLookup<'_>,
    ) -> Self {
        let (place, applied, newest) = (order.place, order.applied.min(order.newest), order.newest);
        if let Some(place) = place.filter(|_| !state.is_loaded && applied != NEVER) {
            state = SeriesState::load(place, applied, head, look_up);
        }
        Self { state, key, place, applied, newest, in_batch: None, is_in_flight: order.is_in_flight() }
    }

    /// Whether `timestamp` lies on the schedule of the stored samples. Replicas scrape at different offsets.
    pub(super) fn is_on_schedule(&self, timestamp: i64) -> Option<bool> {
        let interval = self.state.interval()?;
        let offset = timestamp.saturating_sub(self.applied).rem_euclid(interval);
        Some(offset.min(interval - offset) <= interval / 100)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest == NEVER
    }

    fn has_ended(&self) -> bool {
        self.state.covered_from == ENDED
    }

    pub(super) fn is_live(&self) -> bool {
        !self.is_empty() && !self.has_ended()
    }

    /// Whether its writer has sent a marker, stored or deferred, and so is not expected to cover more.
    pub(super) fn is_abandoned(&self) -> bool {
        self.has_ended() || self.deferred_end().is_some()
    }

    /// The timestamp of the writer's deferred marker.
    fn deferred_end(&self) -> Option<i64> {
        self.state.scrapes.ended_by(self.state.writer).filter(|end| *end > self.newest)
    }

    /// Whether some replica has a sample after `timestamp`, stored or not, and has not ended the series since.
    pub(super) fn continues_after(&self, timestamp: i64) -> bool {
        self.state.scrapes.continue_after(timestamp)
    }

    /// Whether some replica still had the series shortly before `timestamp`. One that lags more has probably failed.
    pub(super) fn is_scraped_at(&self, timestamp: i64) -> bool {
        self.continues_after(timestamp - 2 * self.state.min_distance() - FAILOVER_MS)
    }

    /// Whether a standby's uncovered sample can be dropped: the writer's next one is not overdue, and if that never comes, the
    /// standby's next one leaves a gap of less than three intervals.
    pub(super) fn can_skip(&self, timestamp: i64) -> bool {
        self.state.interval().is_some_and(|interval| {
            timestamp - self.newest < (2 * self.state.min_distance()).min(interval + FAILOVER_MS)
        })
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
        (timestamp, value): (i64, Candidate<'b>),
        head: &Head,
        look_up: &mut SampleLookup<'_>,
    ) -> Verdict {
        let is_marker = value.is_marker();
        self.state.scrapes.observe(replica, timestamp, is_marker);
        if is_marker && let Some(verdict) = self.judge_marker((replica, is_active), (timestamp, value)) {
            return verdict;
        }
        if self.state.writer == replica && timestamp >= self.state.writer_since {
            return self.continue_writing(is_active, timestamp, value);
        }
        // The second sample of a series that is older than this leader. A closer one may be the other replica's first.
        let is_second = is_active
            && self.state.writer == 0
            && self.state.interval().is_none()
            && timestamp >= self.newest.saturating_add(DEFAULT_INTERVAL_MS);
        let is_end = is_active && is_marker && !self.has_ended();
        if self.is_empty() || (is_second || is_end) && timestamp > self.newest {
            self.take_over(replica, timestamp, value);
            return Verdict::Store;
        }
        let distance = self.state.min_distance();
        // Samples of this batch cover too, because they are committed together.
        let certain = if self.is_in_flight { self.applied } else { self.newest };
        let is_covered = (self.state.covered_from..certain.saturating_add(distance)).contains(&timestamp)
            && self.state.covered_from <= certain;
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
        // The gap may have been filled under another leader.
        let nearby = timestamp - distance + 1..=timestamp + distance - 1;
        if !is_marker && self.place.is_some_and(|place| look_up.has_out_of_order(place, nearby)) {
            return Verdict::Drop;
        }
        (self.state.filler, self.state.filled) = (replica, timestamp);
        Verdict::Fill
    }

    /// The verdict on a marker, where it depends on whether another replica still scrapes the series.
    fn judge_marker(
        &mut self,
        (replica, is_active): (ReplicaHash, bool),
        (timestamp, marker): (i64, Candidate<'b>),
    ) -> Option<Verdict> {
        if !self.is_live() {
            return None;
        }
        let is_scraped = self.is_scraped_at(timestamp);
        if (is_active || self.is_written_by(replica)) && timestamp > self.newest {
            return is_scraped.then_some(Verdict::Disputed);
        }
        let end = self.deferred_end().filter(|_| !is_scraped)?;
        self.append(end, marker);
        Some(Verdict::EndAt(end))
    }

    /// Makes `replica` the writer, with this sample.
    pub(super) fn take_over(&mut self, replica: ReplicaHash, timestamp: i64, value: Candidate<'b>) {
        let state = &mut self.state;
        (state.writer, state.writer_since, state.is_contested) = (replica, timestamp, false);
        self.append(timestamp, value);
    }

    fn continue_writing(&mut self, is_active: bool, timestamp: i64, value: Candidate<'b>) -> Verdict {
        let is_marker = value.is_marker();
        if timestamp <= self.newest {
            // Such a marker is the retry of a deferred one.
            return if is_marker && timestamp < self.newest { Verdict::Drop } else { Verdict::Store };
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
        self.append(timestamp, value);
        Verdict::Store
    }

    fn append(&mut self, timestamp: i64, value: Candidate<'b>) {
        let follows_gap = timestamp.saturating_sub(self.newest) >= 2 * self.state.min_distance();
        if value.is_marker() {
            self.state.covered_from = ENDED;
        } else {
            if follows_gap || self.has_ended() {
                self.state.covered_from = timestamp;
            }
            self.in_batch = Some((timestamp, value));
        }
        (self.state.is_loaded, self.newest) = (true, timestamp);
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
        let covers = |at: i64, other: Candidate<'_>| {
            let (earlier, later) = if at < timestamp { (other, value) } else { (value, other) };
            (timestamp - at).abs() < distance || falls(earlier, later, || is_counter(head, self.key))
        };
        if self.in_batch.is_some_and(|(at, other)| (from..=until).contains(&at) && covers(at, other)) {
            return true;
        }
        let Some(place) = self.place.filter(|_| self.applied >= from) else { return false };
        while let Some(at) = look_up.newest_in_order(place, from..=until) {
            until = at - 1;
            let Some(stored) = look_up.get(place, at) else { continue };
            let stored = match &stored {
                StoredSample::Float(bits) => Candidate::Float(*bits),
                StoredSample::Histogram(histogram) => Candidate::Histogram(histogram),
            };
            if !stored.is_marker() && covers(at, stored) {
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

fn is_counter(head: &Head, key: SeriesKey<'_>) -> bool {
    let labels = match key {
        SeriesKey::New(labels) => Some(labels.clone()),
        SeriesKey::Slot((source, slot)) => {
            let slot = head.sources.get(source).and_then(|source| source.slots.get(slot as usize));
            slot.filter(|slot| slot.is_known()).map(|slot| head.labels(slot.series))
        }
    };
    labels.is_some_and(|labels| COUNTER_SUFFIXES.iter().any(|suffix| labels.metric_name().ends_with(suffix)))
}

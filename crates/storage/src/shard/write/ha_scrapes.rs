//! Tracks the samples that the replicas of an HA pair sent for one series, stored or not. They
//! yield the scrape interval, and show whether some replica still scrapes the series.

/// A hash of an HA replica's name. It is never 0, which means "no replica".
pub(super) type ReplicaHash = u32;

/// The longest supported scrape interval in ms, also assumed while the actual interval is unknown.
pub(super) const MAX_INTERVAL_MS: i64 = 300_000;

/// The newest sample that one HA replica sent for a series.
#[derive(Clone, Copy, Debug, Default)]
struct LastSample {
    replica: ReplicaHash,
    is_marker: bool,
    timestamp: i64,
}

/// The recent scrapes of one series by the replicas of an HA pair.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scrapes {
    /// The newest samples of the replicas that most recently sent the series.
    last: [LastSample; 3],
    /// The latest time gaps between consecutive samples of the same replica, in ms, newest first. 0
    /// means unknown.
    spacings: [u32; 3],
}

impl Scrapes {
    /// Estimates the scrape interval of an HA pair from the time gaps between stored samples. Some
    /// gaps may span a failover and be too long, so the estimate is recorded as a single gap, and
    /// the first shorter gap that is observed overrides it.
    pub(super) fn from_stored_sample_spacings(spacings: [u32; 3]) -> Self {
        Self {
            spacings: [median_sample_spacing(spacings), 0, 0],
            ..Self::default()
        }
    }

    /// Returns the scrape interval in ms, estimated as the median gap between samples. The median
    /// is robust against a missed scrape and an early one after a pause.
    pub(super) fn estimated_interval(&self) -> Option<i64> {
        Some(i64::from(median_sample_spacing(self.spacings))).filter(|interval| *interval > 0)
    }

    pub(super) fn record_sample(&mut self, replica: ReplicaHash, timestamp: i64, is_marker: bool) {
        let sample = LastSample {
            replica,
            is_marker,
            timestamp,
        };
        if let Some(last) = self.last.iter_mut().find(|last| last.replica == replica) {
            if timestamp <= last.timestamp {
                return;
            }
            if !last.is_marker {
                let spacing = (timestamp - last.timestamp).min(MAX_INTERVAL_MS) as u32;
                self.spacings = [spacing, self.spacings[0], self.spacings[1]];
            }
            *last = sample;
        } else if let Some(oldest) = self
            .last
            .iter_mut()
            .min_by_key(|last| (last.replica != 0, last.timestamp))
        {
            *oldest = sample;
        }
    }

    /// Returns the timestamp of the newest sample of `replica`, if that is a staleness marker.
    pub(super) fn staleness_marker_timestamp(&self, replica: ReplicaHash) -> Option<i64> {
        self.last
            .iter()
            .find(|last| last.replica == replica && last.is_marker)
            .map(|last| last.timestamp)
    }

    /// Returns whether some HA replica has sent a sample after `timestamp`, and no staleness marker
    /// since.
    pub(super) fn has_sample_after(&self, timestamp: i64) -> bool {
        self.last
            .iter()
            .any(|last| last.replica != 0 && !last.is_marker && last.timestamp > timestamp)
    }
}

/// Returns the median of the known (non-zero) time gaps between samples. If only two are known,
/// returns the shorter one.
fn median_sample_spacing([a, b, c]: [u32; 3]) -> u32 {
    if b == 0 {
        a
    } else {
        a.min(b).max(a.max(b).min(c))
    }
}

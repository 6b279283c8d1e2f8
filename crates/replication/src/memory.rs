//! Measures the memory of this process, and what its series will need, for admission and placement.
//!
//! Query memory is excluded: queries have their own budget, and release memory when samples need it.

use std::sync::{Arc, OnceLock};

use model::size::resident_bytes;
use parking_lot::Mutex;

/// The memory that a series needs according to the sizing guide, in bytes.
pub(crate) const BYTES_PER_SERIES: u64 = 1800;

/// The memory thresholds of a node, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// `--ingest.memory-limit`, above which no series is created.
    pub ingest: u64,
    /// Whether `ingest` also limits what the series will need, and not only present use.
    pub counts_need: bool,
    /// The present use above which writes pause, and the need above which histograms cannot grow.
    pub exhausted_above: u64,
    /// The memory request of the node's pod, which rejects nothing.
    pub request: Option<u64>,
}

/// The memory of a node, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryUsage {
    /// The present use, or what the series will need if that counts and is more.
    pub(crate) used: u64,
    /// `--ingest.memory-limit`.
    pub(crate) limit: u64,
    /// The part of `used` that was added since before the replicas were opened.
    pub(crate) of_replicas: u64,
    /// The memory request, if it is below `limit`.
    pub(crate) request: Option<u64>,
}

impl MemoryUsage {
    /// Whether the node is above its limit.
    pub(crate) fn is_full(&self) -> bool {
        self.used > self.limit
    }

    /// Estimates the memory of a replica with `series` on a node whose replicas have `all_series`.
    /// This errs upwards, because caches count too.
    pub(crate) fn share_of_replica(
        &self,
        series: u64,
        all_series: impl Iterator<Item = u64>,
    ) -> u64 {
        // A replica without active series still has a share.
        let total: u64 = all_series.map(|series| series + 1).sum();
        (self.of_replicas as f64 * (series + 1) as f64 / total.max(1) as f64) as u64
    }
}

/// The memory that the series of a node will need, in bytes.
#[derive(Debug, Default)]
struct Need {
    measured: u64,
    /// The need of admitted series that `measured` may lack.
    admitted: u64,
    /// The part of `admitted` whose writes have ended, and which the next measurement includes.
    written: u64,
}

/// Room for the new series of one write, which is held until they are measured.
#[derive(Debug)]
pub struct SeriesRoom {
    need: Arc<Mutex<Need>>,
    limits: MemoryLimits,
    bytes: u64,
}

impl SeriesRoom {
    /// Takes room for series that will need `bytes`. Returns whether they fit.
    pub fn try_take(&mut self, bytes: u64) -> bool {
        self.try_take_within(bytes, self.limits.ingest)
    }

    /// The same for existing series that grow. They have more room, so that a full node keeps them.
    pub fn try_take_for_growth(&mut self, bytes: u64) -> bool {
        self.try_take_within(bytes, self.limits.exhausted_above)
    }

    fn try_take_within(&mut self, bytes: u64, limit: u64) -> bool {
        let mut need = self.need.lock();
        let fits = need.measured + need.admitted + bytes <= limit;
        if fits {
            need.admitted += bytes;
            self.bytes += bytes;
        }
        fits
    }
}

impl Drop for SeriesRoom {
    fn drop(&mut self) {
        self.need.lock().written += self.bytes;
    }
}

type Footprint = OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>;

/// The memory of this process.
pub struct NodeMemory {
    limits: Option<MemoryLimits>,
    at_start: u64,
    need: Arc<Mutex<Need>>,
    of_queries: Footprint,
    of_scraper: Footprint,
}

impl NodeMemory {
    pub(crate) fn new(limits: Option<MemoryLimits>) -> Self {
        Self {
            limits,
            at_start: resident_bytes().unwrap_or(0),
            need: Arc::default(),
            of_queries: OnceLock::new(),
            of_scraper: OnceLock::new(),
        }
    }

    /// Returns the thresholds of the node, if it has any.
    pub fn limits(&self) -> Option<MemoryLimits> {
        self.limits
    }

    /// Excludes the bytes that `footprint` returns from the present use. Only the first call counts.
    pub fn exclude_queries(&self, footprint: impl Fn() -> u64 + Send + Sync + 'static) {
        self.of_queries.get_or_init(|| Box::new(footprint));
    }

    /// Adds the bytes that `footprint` returns to the need. Only the first call counts.
    pub fn include_scraper(&self, footprint: impl Fn() -> u64 + Send + Sync + 'static) {
        self.of_scraper.get_or_init(|| Box::new(footprint));
    }

    /// Returns the anonymous resident memory, which the kernel cannot reclaim, without that of
    /// queries. Returns `None` if it cannot be measured.
    pub fn present_use(&self) -> Option<u64> {
        Some(resident_bytes()?.saturating_sub(self.of_queries.get().map_or(0, |it| it())))
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        (self.limits).is_some_and(|it| self.present_use() > Some(it.exhausted_above))
    }

    /// Returns what the series will need, or 0 if the limit does not count that.
    pub fn need(&self) -> u64 {
        self.need.lock().measured
    }

    /// Returns an empty room for the new series of a write, unless only present use is limited.
    pub fn room_for_series(&self) -> Option<SeriesRoom> {
        self.limits
            .filter(|it| it.counts_need)
            .map(|it| SeriesRoom {
                need: Arc::clone(&self.need),
                limits: it,
                bytes: 0,
            })
    }

    /// Updates the need from `of_shards`, which measures that of all replicas.
    pub(crate) fn update_need(&self, of_shards: impl FnOnce() -> u64) {
        let written = std::mem::take(&mut self.need.lock().written);
        let measured = of_shards() + self.of_scraper.get().map_or(0, |it| it());
        let mut need = self.need.lock();
        (need.measured, need.admitted) = (measured, need.admitted - written);
    }

    /// Returns `None` if the memory cannot be measured. A node without limits reports no use.
    pub(crate) fn measure(&self) -> Option<MemoryUsage> {
        let (present, need) = match self.limits {
            Some(_) => (self.present_use()?, self.need()),
            None => (0, 0),
        };
        let limit = self.limits.map_or(u64::MAX, |it| it.ingest);
        Some(MemoryUsage {
            used: present.max(need),
            limit,
            of_replicas: present.saturating_sub(self.at_start).max(need),
            request: (self.limits.and_then(|it| it.request)).filter(|request| *request < limit),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory_with_limit(ingest: u64) -> NodeMemory {
        NodeMemory::new(Some(MemoryLimits {
            ingest,
            counts_need: true,
            exhausted_above: u64::MAX,
            request: None,
        }))
    }

    #[test]
    fn replicas_share_the_memory_by_their_series() {
        let usage = MemoryUsage {
            used: 5000,
            limit: 9000,
            of_replicas: 4000,
            request: None,
        };
        assert_eq!(usage.share_of_replica(299, [299, 99].into_iter()), 3000);
        assert_eq!(usage.share_of_replica(0, [0, 0].into_iter()), 2000);
    }

    #[test]
    fn queries_do_not_count_towards_the_limit() {
        let memory = memory_with_limit(1);
        assert!(memory.measure().unwrap().is_full());
        memory.exclude_queries(|| u64::MAX);
        assert!(!memory.measure().unwrap().is_full());
    }

    #[test]
    fn admitted_series_keep_their_room_until_a_measurement_includes_them() {
        let memory = memory_with_limit(100);
        let fits = |bytes| memory.room_for_series().unwrap().try_take(bytes);
        let mut room = memory.room_for_series().unwrap();
        assert!(room.try_take(60));
        memory.update_need(|| 0);
        assert!(!fits(41));

        // The write ends after the measurement has passed its shard.
        memory.update_need(|| {
            drop(room);
            0
        });
        assert!(!fits(41));
        memory.update_need(|| 60);
        assert!(!fits(41) && fits(40));

        // That write created nothing.
        memory.update_need(|| 60);
        assert!(fits(40));
    }
}

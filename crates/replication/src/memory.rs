//! Measures the memory of this process for the memory limit and for placement.
//!
//! Query memory is excluded: queries have their own budget, and release memory when samples need it.

use std::sync::OnceLock;

/// The memory that a series needs according to the sizing guide, in bytes.
pub(crate) const BYTES_PER_SERIES: u64 = 1800;

/// The memory of a node, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The anonymous resident memory, which the kernel cannot reclaim, without that of queries.
    pub used: u64,
    /// `--ingest.memory-limit`.
    pub limit: u64,
    /// The part of `used` that was added since before the replicas were opened.
    pub(crate) of_replicas: u64,
}

impl MemoryUsage {
    /// Whether the node is above its limit.
    pub fn is_full(&self) -> bool {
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

/// Measures the memory of this process.
pub(crate) struct MemoryProbe {
    limit: Option<u64>,
    at_start: u64,
    /// Returns the memory that is due to queries.
    pub(crate) query_footprint: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>,
}

impl MemoryProbe {
    pub(crate) fn new(limit: Option<u64>) -> Self {
        Self {
            limit,
            at_start: anonymous_rss_bytes().unwrap_or(0),
            query_footprint: OnceLock::new(),
        }
    }

    /// Returns `None` if the memory cannot be measured. A node without a limit reports no use.
    pub(crate) fn measure(&self) -> Option<MemoryUsage> {
        let used = match self.limit {
            Some(_) => anonymous_rss_bytes()?
                .saturating_sub(self.query_footprint.get().map_or(0, |it| it())),
            None => 0,
        };
        Some(MemoryUsage {
            used,
            limit: self.limit.unwrap_or(u64::MAX),
            of_replicas: used.saturating_sub(self.at_start),
        })
    }
}

fn anonymous_rss_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(kib.trim_end_matches("kB").trim().parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_share_the_memory_by_their_series() {
        let usage = MemoryUsage {
            used: 5000,
            limit: 9000,
            of_replicas: 4000,
        };
        assert_eq!(usage.share_of_replica(299, [299, 99].into_iter()), 3000);
        assert_eq!(usage.share_of_replica(0, [0, 0].into_iter()), 2000);
    }

    #[test]
    fn queries_do_not_count_towards_the_limit() {
        let probe = MemoryProbe::new(Some(1));
        assert!(probe.measure().unwrap().is_full());
        probe.query_footprint.get_or_init(|| Box::new(|| u64::MAX));
        assert!(!probe.measure().unwrap().is_full());
    }
}

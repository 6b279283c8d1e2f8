//! Reads one shard on several threads, for nodes that have more cores than shards.
//!
//! The first thread that selects from a shard gets the series in parts. Every thread then takes
//! parts until none is left, so a small query, which starts no helper thread, reads them all.

use std::sync::{Arc, OnceLock};

use model::seam::{
    Projection, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource, ShardWork,
};
use model::{Failure, Labels, MetricMetadata, TenantId};
use parking_lot::Mutex;

use crate::scheduler::threads;

/// Parts differ in their work, so a thread that finishes early needs another.
const PARTS_PER_THREAD: usize = 4;

type Parts<'s> = Mutex<Vec<Box<dyn SeriesIter + 's>>>;

/// Runs `work`, which must make one select, on up to `threads_per_shard` threads for each shard.
pub(super) fn for_each_part(
    shards: &[Arc<dyn SeriesSource>],
    threads_per_shard: usize,
    work: &ShardWork<'_>,
) {
    let shared: Vec<SharedSelection<'_>> = (shards.iter())
        .map(|shard| SharedSelection {
            shard: shard.as_ref(),
            max_parts: threads_per_shard * PARTS_PER_THREAD,
            parts: OnceLock::new(),
        })
        .collect();
    let turns: Vec<_> = (0..threads_per_shard).flat_map(|_| &shared).collect();
    threads::for_each_parallel(&turns, |selection, more_threads| {
        selection.is_exhausted() || work(*selection, more_threads)
    });
}

/// A shard whose selects share one selection: each series is returned by only one of them.
struct SharedSelection<'s> {
    shard: &'s dyn SeriesSource,
    max_parts: usize,
    parts: OnceLock<Result<Parts<'s>, Failure>>,
}

impl SharedSelection<'_> {
    fn is_exhausted(&self) -> bool {
        matches!(self.parts.get(), Some(Ok(parts)) if parts.lock().is_empty())
    }
}

impl SeriesSource for SharedSelection<'_> {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let select = || (self.shard).select_in_parts(request, projection, self.max_parts);
        let parts = self.parts.get_or_init(|| select().map(Mutex::new));
        Ok(Box::new(PartsIter {
            parts: parts.as_ref().map_err(Failure::clone)?,
            current: None,
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.shard.series(request, limit)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        self.shard.label_names(request, limit)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        self.shard.label_values(request, name, limit)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        self.shard.exemplars(request)
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        self.shard.metadata(tenant, family)
    }
}

struct PartsIter<'a, 's> {
    parts: &'a Parts<'s>,
    current: Option<Box<dyn SeriesIter + 's>>,
}

impl SeriesIter for PartsIter<'_, '_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        loop {
            if let Some(current) = &mut self.current
                && current.next_series(out)?
            {
                return Ok(true);
            }
            self.current = self.parts.lock().pop();
            if self.current.is_none() {
                out.clear();
                return Ok(false);
            }
        }
    }
}

//! Reads the blocks of samples of cold day files, from the disk cache or from the bucket.

use std::ops::Range;
use std::sync::Arc;

use model::Failure;
use model::seam::QueryBudget;

use super::DayFile;
use super::blocks::Block;
use super::layout::{FileDirectory, RecordBlock};
use super::skeleton::verify_blocks;
use crate::StorageError;
use crate::cold::{CELL_BYTES, ColdError, ColdObject, ColdRead, PART_BYTES};

/// How often a block is fetched that is evicted before it can be read.
const MAX_FETCHES_OF_BLOCK: usize = 4;

/// Adjacent blocks of an object that begin in one cell, and that one request reads.
struct BlockRun {
    object: ColdObject,
    /// The offset in the whole file at which the part with the blocks begins.
    part_start: u64,
    /// The offsets in the whole file at which the blocks begin and end.
    bounds: Vec<u64>,
}

impl BlockRun {
    fn new(object: ColdObject, directory: &FileDirectory, range: &Range<u64>) -> Self {
        Self {
            object,
            part_start: directory.part_start(range.start / PART_BYTES, object.file.size),
            bounds: directory.block_bounds(range, object.file.size),
        }
    }

    fn range(&self) -> Range<u64> {
        self.bounds[0]..self.bounds[self.bounds.len() - 1]
    }

    fn key(&self) -> String {
        self.object.part_key(self.bounds[0] / PART_BYTES)
    }

    fn request(&self) -> ColdRead {
        let Range { start, end } = self.range();
        ColdRead {
            key: self.key(),
            range: Some(start - self.part_start..end - self.part_start),
        }
    }

    fn verify(&self, bytes: &[u8]) -> Result<(), ColdError> {
        verify_blocks(bytes, &self.bounds).map_err(|problem| ColdError::BadObject {
            key: self.key(),
            problem,
        })
    }

    /// Leaves out the blocks at both ends that the cache has. Returns whether any remain.
    fn skip_cached_ends(&mut self, file: &DayFile) -> bool {
        let cache = &file.shard.cold.cache;
        let is_missing = |block: &[u64]| !cache.touch(file.record.id.hash, &(block[0]..block[1]));
        let Some(last) = self.bounds.windows(2).rposition(is_missing) else {
            return false;
        };
        self.bounds.truncate(last + 2);
        let first = self.bounds.windows(2).position(is_missing);
        self.bounds.drain(..first.unwrap_or(last));
        true
    }
}

/// The requests that bring blocks of one shard's cold day files into the cache. A file takes one
/// request per cell, from the first to the last block that is needed and not cached.
#[derive(Default)]
pub(crate) struct FetchPlan {
    runs: Vec<(Arc<DayFile>, BlockRun)>,
    /// The bytes that the cache needs for the blocks, including those that it has already.
    pub(crate) bytes: u64,
}

impl FetchPlan {
    /// Adds the blocks with the series `records` of `file`, if it is cold.
    pub(super) fn add_records(
        &mut self,
        file: &Arc<DayFile>,
        mut records: Vec<u32>,
    ) -> Result<(), StorageError> {
        let Some(object) = file.cold_object().filter(|_| !records.is_empty()) else {
            return Ok(());
        };
        let directory = file.get_or_load_block_directory()?;
        let (mut ranges, mut next_record) = (Vec::<Range<u64>>::new(), 0);
        records.sort_unstable();
        for record in records {
            if record < next_record {
                continue;
            }
            let block = directory.blocks.iter_from_record(record).next();
            let Block { records, bytes } =
                block.ok_or_else(|| file.report_corruption(&"a record is missing"))?;
            next_record = records.end;
            let is_in_cell =
                |range: &&mut Range<u64>| range.start / CELL_BYTES == bytes.start / CELL_BYTES;
            if file.shard.cold.cache.touch(file.record.id.hash, &bytes) {
                self.bytes += bytes.end - bytes.start;
            } else if let Some(range) = ranges.last_mut().filter(is_in_cell) {
                range.end = bytes.end;
            } else {
                ranges.push(bytes);
            }
        }
        for range in ranges {
            self.bytes += range.end - range.start;
            (self.runs).push((Arc::clone(file), BlockRun::new(object, &directory, &range)));
        }
        Ok(())
    }

    /// Sends the requests and caches their responses. Blocks.
    pub(crate) fn fetch(self, budget: Option<&Arc<QueryBudget>>) -> Result<(), Failure> {
        self.fetch_and_inspect(budget, |_| {})
    }

    /// Waits for the blocks that other queries are fetching, instead of fetching them too.
    fn fetch_and_inspect(
        self,
        budget: Option<&Arc<QueryBudget>>,
        mut inspect: impl FnMut(&[u8]),
    ) -> Result<(), Failure> {
        let mut waiting = self.runs;
        let days = waiting.iter().map(|(file, _)| file.day);
        let Some(days) = days.clone().min().zip(days.max()) else {
            return Ok(());
        };
        let shard = Arc::clone(&waiting[0].0.shard);
        let cold = &shard.cold;
        budget.inspect(|budget| budget.mark_waiting_for_cold_storage());

        while !waiting.is_empty() {
            budget.map_or(Ok(()), |budget| budget.check_cancellation_and_limits())?;
            let mut claimed = Vec::new();
            for (file, mut run) in std::mem::take(&mut waiting) {
                // A claim ends after its blocks are cached, so this order misses none.
                match cold.claims.try_claim(file.record.id.hash, run.range()) {
                    Some(claim) if run.skip_cached_ends(&file) => {
                        claimed.push((file, run, Some(claim)));
                    }
                    Some(_) => {}
                    None => waiting.push((file, run)),
                }
            }
            if claimed.is_empty() && !waiting.is_empty() {
                cold.claims.wait_for_release();
            }

            let requests = Vec::from_iter(claimed.iter().map(|(_, run, _)| run.request()));
            let fetched = cold.read_from_bucket(&requests, budget, |position, bytes| {
                let (file, run, claim) = &mut claimed[position];
                run.verify(&bytes)?;
                (cold.cache).insert(file.record.id.hash, run.range().start, &bytes);
                *claim = None;
                inspect(&bytes);
                Ok(())
            });
            fetched.map_err(|error| error.into_failure(shard.shard, days))?;
        }
        Ok(())
    }
}

impl DayFile {
    /// Reads the last block of each part of `object` from the bucket, and verifies it.
    pub(crate) fn probe_object(&self, object: &ColdObject) -> Result<(), ColdError> {
        let (directory, size) = (self.get_or_load_block_directory()?, object.file.size);
        let mut runs = Vec::new();
        for part in 0..size.div_ceil(PART_BYTES) {
            let Range { start, end } = self.part_range(part)?;
            let ends = directory.block_ends_after(start, size);
            let last = ends.take_while(|block_end| *block_end < end).last();
            let range = (start < end).then_some(last.unwrap_or(start)..end);
            runs.extend(range.map(|range| BlockRun::new(*object, &directory, &range)));
        }
        drop(directory);
        let requests = Vec::from_iter(runs.iter().map(BlockRun::request));
        let verify = |position: usize, bytes: bytes::Bytes| runs[position].verify(&bytes);
        self.shard.cold.read_from_bucket(&requests, None, verify)
    }
}

/// How a reader gets the blocks of a cold file that no [`FetchPlan`] has cached.
#[derive(Debug, Default)]
pub(crate) struct ColdBlockReader {
    /// The query that the requests count for, and that can cancel them.
    pub(crate) budget: Option<Arc<QueryBudget>>,
    /// Whether the reader holds a lock, and must fail instead of waiting for the bucket.
    pub(crate) is_cache_only: bool,
}

impl ColdBlockReader {
    pub(super) fn read_block(
        &self,
        file: &Arc<DayFile>,
        block: &Block,
    ) -> Result<RecordBlock, StorageError> {
        let decode = |bytes: &[u8]| RecordBlock::decode(bytes, block.records.clone()).ok();
        let failure = |message: &str| {
            let error = ColdError::Unavailable(message.to_owned());
            error.into_failure(file.shard.shard, (file.day, file.day))
        };
        let cold = &file.shard.cold;
        for _ in 0..MAX_FETCHES_OF_BLOCK {
            if let Some(cached) = cold.cache.read(file.record.id.hash, &block.bytes, decode) {
                return Ok(cached);
            }
            if self.is_cache_only {
                cold.unchecked_samples.inc();
                return Err(failure("the block is not cached").into());
            }
            // The plan fetches nothing if another query caches the block meanwhile.
            let (mut plan, mut found) = (FetchPlan::default(), None);
            plan.add_records(file, vec![block.records.start])?;
            plan.fetch_and_inspect(self.budget.as_ref(), |bytes| found = decode(bytes))?;
            if let Some(found) = found {
                return Ok(found);
            }
        }
        Err(failure("the block was evicted from the cache").into())
    }
}

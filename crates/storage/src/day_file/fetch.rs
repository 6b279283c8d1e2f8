//! Reads the blocks of samples of cold day files, from the disk cache or from the bucket.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use model::Failure;
use model::seam::QueryBudget;

use super::DayFile;
use super::layout::{FileDirectory, RecordBlock};
use crate::StorageError;
use crate::cold::{CELL_BYTES, ColdError, ColdObject, ColdRead, PART_BYTES};

/// Adjacent blocks of a cold day file that one request reads.
struct PlannedRead {
    file: Arc<DayFile>,
    directory: Arc<FileDirectory>,
    /// The offsets in the whole file.
    range: Range<u64>,
}

/// The requests that bring blocks of one shard's cold day files into the cache. A file takes one
/// request per cell, from the first to the last block that is needed and not cached.
#[derive(Default)]
pub(crate) struct FetchPlan {
    reads: Vec<PlannedRead>,
    /// The bytes that the cache needs for the blocks, including those that it has already.
    pub(crate) bytes: u64,
}

impl FetchPlan {
    /// Adds the `blocks` of `file`.
    pub(super) fn add_blocks(
        &mut self,
        file: &Arc<DayFile>,
        directory: &Arc<FileDirectory>,
        blocks: impl IntoIterator<Item = usize>,
    ) {
        let first_read = self.reads.len();
        for block in BTreeSet::from_iter(blocks) {
            let Some((_, range)) = directory.record_and_byte_ranges_of_block(block) else {
                continue;
            };
            if !file.record.cold.is_some_and(|cold| cold.lacks(range.start)) {
                continue;
            }
            let is_in_cell =
                |read: &&mut PlannedRead| read.range.start / CELL_BYTES == range.start / CELL_BYTES;
            if file.shard.cold.cache.touch(file.record.id.hash, &range) {
                self.bytes += range.end - range.start;
            } else if let Some(read) = self.reads[first_read..].last_mut().filter(is_in_cell) {
                self.bytes += range.end - read.range.end;
                read.range.end = range.end;
            } else {
                self.bytes += range.end - range.start;
                self.reads.push(PlannedRead {
                    file: Arc::clone(file),
                    directory: Arc::clone(directory),
                    range,
                });
            }
        }
    }

    /// Sends the requests and caches their responses. Blocks.
    pub(crate) fn fetch(&self, budget: Option<&QueryBudget>) -> Result<(), Failure> {
        self.fetch_and_inspect(budget, |_, _| {})
    }

    fn fetch_and_inspect(
        &self,
        budget: Option<&QueryBudget>,
        mut inspect: impl FnMut(&Range<u64>, &[u8]),
    ) -> Result<(), Failure> {
        let days = self.reads.iter().map(|read| read.file.day);
        let Some(days) = days.clone().min().zip(days.max()) else {
            return Ok(());
        };
        let shard = &self.reads[0].file.shard;
        let requests: Vec<ColdRead> = (self.reads.iter())
            .filter_map(|read| {
                Some(range_request(
                    &read.file.cold_object()?,
                    &read.directory,
                    &read.range,
                ))
            })
            .collect();

        let fetched = shard
            .cold
            .read_from_bucket(&requests, budget, |position, bytes| {
                let PlannedRead {
                    file,
                    directory,
                    range,
                } = &self.reads[position];
                let verified = directory.verify_blocks(&bytes, range, file.whole_id().size);
                verified.map_err(|problem| ColdError::BadObject {
                    key: requests[position].key.clone(),
                    problem,
                })?;
                shard
                    .cold
                    .cache
                    .insert(file.record.id.hash, range.start, &bytes);
                inspect(range, &bytes);
                Ok(())
            });
        fetched.map_err(|error| error.into_failure(shard.shard, days))
    }
}

/// Returns the request for the blocks in `range` of the whole file, which begin in one cell.
fn range_request(object: &ColdObject, directory: &FileDirectory, range: &Range<u64>) -> ColdRead {
    let part = range.start / PART_BYTES;
    let start = directory.part_start(part, object.file.size);
    ColdRead {
        key: object.part_key(part),
        range: Some(range.start - start..range.end - start),
    }
}

impl DayFile {
    /// Reads the last block of each part of `object` from the bucket, and verifies it.
    pub(crate) fn probe_object(&self, object: &ColdObject) -> Result<(), ColdError> {
        let (directory, size) = (self.get_or_load_block_directory()?, object.file.size);
        let mut ranges = Vec::new();
        for part in 0..size.div_ceil(PART_BYTES) {
            let Range { start, end } = self.part_range(part)?;
            let ends = directory.block_ends_after(start, size);
            let last = ends.take_while(|block_end| *block_end < end).last();
            ranges.extend((start < end).then_some(last.unwrap_or(start)..end));
        }

        let request = |range| range_request(object, &directory, range);
        let requests = Vec::from_iter(ranges.iter().map(request));
        self.shard
            .cold
            .read_from_bucket(&requests, None, |position, bytes| {
                let key = requests[position].key.clone();
                let verified = directory.verify_blocks(&bytes, &ranges[position], size);
                verified.map_err(|problem| ColdError::BadObject { key, problem })
            })
    }
}

/// How a reader gets the blocks of a cold file that no [`FetchPlan`] has cached.
#[derive(Debug, Default)]
pub(crate) struct ColdBlockReader {
    /// The query that the requests count for, and that can cancel them.
    pub(crate) budget: Option<Arc<QueryBudget>>,
    /// Whether the reader holds a lock, and must fail instead of waiting for the bucket.
    pub(crate) is_cache_only: bool,
    misses_by_cell: HashMap<u64, u32>,
}

impl ColdBlockReader {
    pub(super) fn read_block(
        &mut self,
        file: &Arc<DayFile>,
        directory: &Arc<FileDirectory>,
        block: usize,
    ) -> Result<RecordBlock, StorageError> {
        let (records, range) = file.locate_block(directory, block)?;
        let decode = |bytes: &[u8]| RecordBlock::decode(bytes, records.clone()).ok();
        let cold = &file.shard.cold;
        if let Some(cached) = cold.cache.read(file.record.id.hash, &range, decode) {
            return Ok(cached);
        }
        let failure = |message: &str| {
            let error = ColdError::Unavailable(message.to_owned());
            error.into_failure(file.shard.shard, (file.day, file.day))
        };
        if self.is_cache_only {
            cold.unchecked_samples.inc();
            return Err(failure("the block is not cached").into());
        }

        // A second miss in a cell suggests a scan, so the whole cell is fetched. After that, a miss
        // means that the cache is too small for it.
        let cell = range.start / CELL_BYTES;
        let misses = self.misses_by_cell.entry(cell).or_default();
        *misses += 1;
        let first_block_of = |cell: u64| {
            let later = (directory.block_ends).partition_point(|(_, end)| *end < cell * CELL_BYTES);
            later + usize::from(cell > 0)
        };
        let blocks = match misses {
            2 => first_block_of(cell)..first_block_of(cell + 1),
            _ => block..block + 1,
        };
        let mut plan = FetchPlan::default();
        plan.add_blocks(file, directory, blocks);

        let mut found = None;
        plan.fetch_and_inspect(self.budget.as_deref(), |fetched, bytes| {
            if fetched.contains(&range.start) {
                let start = (range.start - fetched.start) as usize;
                found = decode(&bytes[start..][..(range.end - range.start) as usize]);
            }
        })?;
        // The plan omits the block if another query has cached it meanwhile.
        let found = found.or_else(|| cold.cache.read(file.record.id.hash, &range, decode));
        Ok(found.ok_or_else(|| failure("the block was evicted from the cache"))?)
    }
}

//! Writes a day file. Series arrive by source and leave by metric, through sorted runs in a temporary file. Memory is
//! bounded by one run, the label indexes and 50 bytes per series.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use chunk::Encoder;
use model::seam::SeriesData;
use xxhash_rust::xxh3::Xxh3;

use super::layout::{self, FileDirectory, PAGE_SERIES, TableEntry, TenantEntry};
use super::{FileId, SeriesIdentity, ShardFiles, date, file_name, name_prefix, samples};
use crate::StorageError;
use crate::codec::{put_bytes, put_varint};
use crate::index::MemIndex;

/// A block of series ends at this size, bytes.
const SERIES_BLOCK: usize = 16 << 10;
/// A block of timelines is smaller, because a query needs those of few sources.
const TIMELINE_BLOCK: usize = 1 << 10;
/// Metrics share a block up to this size, which a disk reads anyway.
const SHARED_BLOCK: usize = 4 << 10;
/// Bytes of one write.
const WRITE_BYTES: usize = 4 << 20;
/// Bytes of series that are sorted in memory. It has no effect on the file.
const RUN_BYTES: usize = if cfg!(test) { 16 << 10 } else { 16 << 20 };
/// Timestamps of a source that are kept for sharing, besides those of its newest timeline.
const SHARED_STAMPS: usize = 1 << 20;
/// Timelines that are kept for sharing: a kubelet has one for each container.
const SHARED_TIMELINES: usize = 256;

/// A series that waits for its place in the file.
struct PendingSeries {
    entry: TableEntry,
    metric: usize,
    /// In the current run, or in the file of runs once that was written.
    bytes: Range<u64>,
    checksum: u32,
}

pub(crate) struct DayWriter {
    shard: Arc<ShardFiles>,
    /// The names of the temporary files: the output and the runs.
    temporary: [String; 2],
    output: BlockWriter,
    encoder: Encoder,
    /// Of the current source with their records, the most recently used first.
    timelines: VecDeque<(u32, Vec<i64>)>,
    /// Positions in `metric_bytes`, by tenant and name.
    metrics: BTreeMap<(u32, String), usize>,
    metric_bytes: Vec<usize>,
    /// The label index and the oldest sample of each tenant.
    tenants: BTreeMap<u32, (MemIndex, i64)>,
    series: Vec<PendingSeries>,
    run: Vec<u8>,
    /// The number of series and bytes in the file of runs.
    spilled: (usize, u64),
    /// Once all series were added: the positions of those that are not in the output yet.
    order: Option<std::vec::IntoIter<usize>>,
}

impl std::fmt::Debug for DayWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DayWriter({})", self.temporary[0])
    }
}

#[derive(Default)]
struct BlockWriter {
    directory: FileDirectory,
    block: Vec<u8>,
    records: u32,
    size: u64,
    unwritten: Vec<u8>,
    hasher: Box<Xxh3>,
}

impl BlockWriter {
    /// Adds a record and returns its number. Ends the block if it then has `block_bytes`.
    fn add(&mut self, record: &[u8], block_bytes: usize) -> u32 {
        put_bytes(&mut self.block, record);
        self.records += 1;
        if self.block.len() >= block_bytes {
            self.end_block();
        }
        self.records - 1
    }

    fn end_block(&mut self) {
        if !self.block.is_empty() {
            self.push(&layout::encode_block(&self.block));
            self.directory.block_ends.push((self.records, self.size));
            self.block.clear();
        }
    }

    fn push(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        self.unwritten.extend_from_slice(bytes);
    }
}

impl DayWriter {
    /// At most one per shard and day may exist at a time.
    pub(crate) fn new(shard: &Arc<ShardFiles>, day: i64) -> Result<Self, StorageError> {
        let directory = FileDirectory { shard: shard.shard.0, day, ..FileDirectory::default() };
        let writer = Self {
            shard: Arc::clone(shard),
            temporary: ["tmp", "runs"]
                .map(|kind| format!("{}{}.{kind}", name_prefix(shard.shard), date(day))),
            output: BlockWriter { directory, ..BlockWriter::default() },
            encoder: Encoder::new(),
            timelines: VecDeque::new(),
            metrics: BTreeMap::new(),
            metric_bytes: Vec::new(),
            tenants: BTreeMap::new(),
            series: Vec::new(),
            run: Vec::new(),
            spilled: (0, 0),
            order: None,
        };
        writer.remove_temporary()?;
        Ok(writer)
    }

    /// Adds a series, in ascending order of source and slot, and returns its size. One without samples is left out.
    pub(crate) fn add(&mut self, series: &SeriesIdentity, data: &SeriesData) -> Result<u64, StorageError> {
        let Some(oldest) = data.stamps.first() else { return Ok(0) };
        if self.series.last().is_some_and(|last| last.entry.location.0 != series.location.0) {
            self.timelines.clear();
        }
        self.select_timeline(&data.stamps);
        let ((timeline, stamps), start) = (&self.timelines[0], self.run.len());
        put_varint(&mut self.run, (*timeline).into());
        samples::encode_series(data, stamps, &mut self.encoder, &mut self.run);
        let record = &self.run[start..];

        let name = (series.tenant, series.labels.metric_name().to_owned());
        let metric = *self.metrics.entry(name).or_insert(self.metric_bytes.len());
        self.metric_bytes.resize(self.metrics.len(), 0);
        self.metric_bytes[metric] += record.len();
        let (index, min_time) =
            self.tenants.entry(series.tenant).or_insert_with(|| (MemIndex::new(), *oldest));
        index.insert(self.series.len() as u32, &series.labels);
        *min_time = (*min_time).min(*oldest);
        let (entry, size) = (TableEntry { location: series.location, record: 0 }, record.len() as u64);
        let bytes = start as u64..start as u64 + size;
        self.series.push(PendingSeries { entry, metric, bytes, checksum: crc32c::crc32c(record) });
        if self.run.len() >= RUN_BYTES {
            self.spill()?;
        }
        self.write_from(WRITE_BYTES)?;
        Ok(size)
    }

    /// Puts a timeline with all of `stamps` first.
    fn select_timeline(&mut self, stamps: &[i64]) {
        let equal = self.timelines.iter().position(|(_, known)| known == stamps);
        let found = equal.or_else(|| self.timelines.iter().position(|(_, known)| is_subset(stamps, known)));
        let timeline = found.and_then(|at| self.timelines.remove(at)).unwrap_or_else(|| {
            let mut kept = 0;
            self.timelines.truncate(SHARED_TIMELINES);
            self.timelines.retain(|(_, known)| {
                kept += known.len();
                kept <= SHARED_STAMPS
            });
            let record = samples::encode_timeline(stamps, &mut self.encoder);
            (self.output.add(&record, TIMELINE_BLOCK), stamps.to_vec())
        });
        self.timelines.push_front(timeline);
    }

    /// The positions of the series from `first` on, by tenant and metric name.
    fn by_metric(&self, first: usize) -> Vec<usize> {
        let mut ranks = vec![0; self.metrics.len()];
        self.metrics.values().enumerate().for_each(|(rank, metric)| ranks[*metric] = rank);
        let mut order: Vec<usize> = (first..self.series.len()).collect();
        order.sort_by_key(|at| ranks[self.series[*at].metric]);
        order
    }

    fn spill(&mut self) -> Result<(), StorageError> {
        let mut sorted = Vec::with_capacity(self.run.len());
        for at in self.by_metric(self.spilled.0) {
            let (bytes, start) = (&mut self.series[at].bytes, self.spilled.1 + sorted.len() as u64);
            sorted.extend_from_slice(&self.run[bytes.start as usize..bytes.end as usize]);
            *bytes = start..self.spilled.1 + sorted.len() as u64;
        }
        self.run.clear();
        self.spilled = (self.series.len(), self.spilled.1 + sorted.len() as u64);
        self.shard.files.append(&self.temporary[1], &sorted).map_err(|error| self.failed(&error))
    }

    /// Moves about `max_bytes` of series to the output, and returns whether none is left. No series may be added afterwards.
    pub(crate) fn sort(&mut self, max_bytes: u64) -> Result<bool, StorageError> {
        let mut order = self.order.take().unwrap_or_else(|| {
            self.output.end_block();
            self.by_metric(0).into_iter()
        });
        let mut moved = 0;
        while moved <= max_bytes
            && let [first, ..] = *order.as_slice()
        {
            // Series that follow each other in a run are read together.
            let is_spilled = |at: usize| at < self.spilled.0;
            let Range { start, mut end } = self.series[first].bytes;
            let mut count = 1;
            while let Some(next) = order.as_slice().get(count).copied()
                && (self.series[next].bytes.start, is_spilled(next)) == (end, is_spilled(first))
                && end - start < WRITE_BYTES as u64
            {
                (end, count) = (self.series[next].bytes.end, count + 1);
            }
            let records = if is_spilled(first) {
                let read = self.shard.files.read(&self.temporary[1], start, (end - start) as usize, 0);
                read.map_err(|error| self.failed(&error))?
            } else {
                self.run[start as usize..end as usize].to_vec()
            };
            for at in order.by_ref().take(count) {
                let bytes = &self.series[at].bytes;
                self.place(at, &records[(bytes.start - start) as usize..(bytes.end - start) as usize])?;
            }
            moved += end - start;
        }
        Ok(self.order.insert(order).len() == 0)
    }

    fn place(&mut self, at: usize, record: &[u8]) -> Result<(), StorageError> {
        let series = &mut self.series[at];
        if crc32c::crc32c(record) != series.checksum {
            return Err(StorageError::corrupt(
                format!("temporary file {}", self.temporary[1]),
                "checksum mismatch",
            ));
        }
        // Zero except for the first series of a metric.
        let metric_bytes = std::mem::take(&mut self.metric_bytes[series.metric]);
        if metric_bytes > 0 && self.output.block.len() + metric_bytes > SHARED_BLOCK {
            self.output.end_block();
        }
        series.entry.record = self.output.add(record, SERIES_BLOCK);
        self.write_from(WRITE_BYTES)
    }

    /// Completes the file, which is durable under its final name when this returns. Without series there is none.
    pub(crate) fn finish(mut self) -> Result<Option<FileId>, StorageError> {
        if self.series.is_empty() {
            return Ok(None);
        }
        self.sort(u64::MAX)?;
        let output = &mut self.output;
        output.end_block();
        output.directory.n_series = self.series.len() as u32;
        for page in self.series.chunks(PAGE_SERIES) {
            let record = output.add(&layout::encode_table_page(page.iter().map(|series| series.entry)), 0);
            let (source, slot, _) = page[0].entry.location;
            output.directory.pages.push(((source, slot), record));
        }
        for (number, (index, min_time)) in std::mem::take(&mut self.tenants) {
            let mut sealed = Vec::new();
            index.seal(&mut sealed).map_err(|error| model::Failure::internal(error.to_string()))?;
            let index = output.add(&sealed, 0);
            output.directory.tenants.push(TenantEntry { number, index, min_time });
        }
        output.push(&[output.directory.encode(), layout::encode_trailer(output.size)].concat());
        let id = FileId { hash: output.hasher.digest128(), size: output.size };
        self.write_from(0)?;
        let name = file_name(self.shard.shard, self.output.directory.day, id);
        self.shard.files.commit(&self.temporary[0], &name).map_err(|error| self.failed(&error))?;
        Ok(Some(id))
    }

    fn write_from(&mut self, min_bytes: usize) -> Result<(), StorageError> {
        if self.output.unwritten.len() < min_bytes {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.output.unwritten);
        self.shard.files.append(&self.temporary[0], &bytes).map_err(|error| self.failed(&error))
    }

    fn remove_temporary(&self) -> Result<(), StorageError> {
        self.temporary
            .iter()
            .try_for_each(|name| self.shard.files.remove(name))
            .map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &std::io::Error) -> StorageError {
        StorageError::io(format!("write day file {}", self.temporary[0]), error)
    }
}

impl Drop for DayWriter {
    fn drop(&mut self) {
        if let Err(error) = self.remove_temporary() {
            tracing::warn!(%error, "failed to remove a temporary file; it is removed at the next start");
        }
    }
}

/// Both ascend.
fn is_subset(stamps: &[i64], timeline: &[i64]) -> bool {
    let mut rest = timeline[timeline.partition_point(|known| Some(known) < stamps.first())..].iter();
    stamps.iter().all(|stamp| rest.find(|known| *known >= stamp) == Some(stamp))
}

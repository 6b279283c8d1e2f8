//! Writes a day file (one shard's samples of one day). Series are added target by target and
//! written in metric order, using sorted runs in a temporary file. Memory is bounded by one run,
//! the label indexes and 50 bytes per series.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use chunk::Encoder;
use model::seam::SeriesData;
use xxhash_rust::xxh3::Xxh3;

use super::layout::{
    self, FileDirectory, FileLayout, INDEX_BLOCK_BYTES, PAGE_SERIES, PagePeriods, TableEntry,
    TenantEntry,
};
use super::{
    FileId, SeriesIdentity, ShardFiles, day_file_name, format_day_as_date, samples,
    shard_file_name_prefix,
};
use crate::StorageError;
use crate::codec::{put_length_prefixed_bytes, put_varint};
use crate::index::{IndexError, MemIndex};
use crate::periods::Periods;

/// The size in bytes at which a block of series records is closed.
const SERIES_BLOCK_BYTES: usize = 16 << 10;
/// The size in bytes at which a block of shared timestamp lists (timelines) is closed. It is
/// smaller than that of a block of series, because a query needs the timestamps of only a few
/// targets.
const TIMELINE_BLOCK_BYTES: usize = 1 << 10;
/// The size in bytes up to which different metrics share a block, since a disk reads this much
/// anyway.
const SHARED_BLOCK_BYTES: usize = 4 << 10;
/// The size of one file write in bytes.
const WRITE_BYTES: usize = 4 << 20;
/// The size in bytes of a run of series that is sorted in memory. It does not affect the resulting
/// file.
const RUN_BYTES: usize = if cfg!(test) { 16 << 10 } else { 16 << 20 };
/// The maximum total number of timestamps in the cached timestamp lists (timelines) that later
/// series of the same target may share, not counting the newest list.
const MAX_SHARED_TIMESTAMPS: usize = 1 << 20;
/// The maximum number of timestamp lists (timelines) that are cached for later series of the same
/// target to share. A kubelet has one for each container.
const MAX_SHARED_TIMELINES: usize = 256;

/// An encoded series that is not written to the output file yet.
struct PendingSeries {
    entry: TableEntry,
    metric: usize,
    /// The byte range of the encoded series in the in-memory sort buffer, or in the temporary spill
    /// file once that buffer was spilled.
    bytes: Range<u64>,
    checksum: u32,
}

pub(crate) struct DayWriter {
    shard: Arc<ShardFiles>,
    /// The names of the two temporary files: the unfinished day file, and the spill file with the
    /// sorted runs.
    temp_files: [String; 2],
    output: BlockWriter,
    encoder: Encoder,
    /// The cached timestamp lists (timelines) of the target whose series are being added, with
    /// their record numbers in the file, most recently used first.
    timelines: VecDeque<(u32, Vec<i64>)>,
    /// The index of each metric in `metric_bytes`, keyed by tenant and metric name.
    metrics: BTreeMap<(u32, String), usize>,
    metric_bytes: Vec<usize>,
    /// The label index and the timestamp of the oldest sample of each tenant.
    tenants: BTreeMap<u32, (MemIndex, i64)>,
    series: Vec<PendingSeries>,
    run: Vec<u8>,
    /// The number of series and of bytes that have been written to the temporary spill file.
    spilled: (usize, u64),
    /// The indexes of the series that are not yet written to the day file, in output order. Set
    /// once all series have been added.
    pending_order: Option<std::vec::IntoIter<usize>>,
}

impl std::fmt::Debug for DayWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DayWriter({})", self.temp_files[0])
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
    /// Appends a record to the current block of the day file and returns the record's number. Ends
    /// the block once it has reached `block_bytes`.
    fn append_record_to_block(&mut self, record: &[u8], block_bytes: usize) -> u32 {
        put_length_prefixed_bytes(&mut self.block, record);
        self.records += 1;
        if self.block.len() >= block_bytes {
            self.end_block();
        }
        self.records - 1
    }

    fn append_series_table_page(&mut self, page: &[PendingSeries]) {
        let (entries, layout) = (page.iter().map(|it| it.entry), self.directory.layout);
        let bytes = layout::encode_series_table_page(entries.clone(), layout);
        let record = self.append_record_to_block(&bytes, 0);
        let TableEntry {
            location: (source, slot, _),
            periods: first,
            ..
        } = page[0].entry;
        Arc::make_mut(&mut self.directory.pages).push(((source, slot), record));

        if layout == FileLayout::IndexBlocks {
            let periods = entries.map(|entry| entry.periods);
            self.directory.page_periods.push(PagePeriods {
                union: periods.clone().fold(first, Periods::union),
                intersection: periods.fold(first, Periods::intersection),
            });
        }
    }

    /// Returns the number of the index's first record.
    fn append_label_index(&mut self, index: &MemIndex) -> Result<u32, IndexError> {
        let (mut first, mut body) = (Vec::new(), Vec::new());
        match self.directory.layout {
            FileLayout::WholeIndexes => index.serialize_index_into(&mut first)?,
            FileLayout::IndexBlocks => (first, body) = index.serialize_index_with_body()?,
        }
        // One read is then enough, and the two parts compress better together.
        if first.len() + body.len() <= INDEX_BLOCK_BYTES {
            first.append(&mut body);
        }
        let record = self.append_record_to_block(&first, 0);
        for block in body.chunks(INDEX_BLOCK_BYTES) {
            self.append_record_to_block(block, 0);
        }
        Ok(record)
    }

    fn end_block(&mut self) {
        if !self.block.is_empty() {
            self.append_bytes(&layout::encode_compressed_checksummed_block(&self.block));
            self.directory.blocks.push(self.records, self.size);
            self.block.clear();
        }
    }

    fn append_bytes(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        self.unwritten.extend_from_slice(bytes);
    }
}

impl DayWriter {
    /// Creates a writer of a day file. At most one writer per shard and day may exist at a time.
    pub(crate) fn new(
        shard: &Arc<ShardFiles>,
        day: i64,
        layout: FileLayout,
    ) -> Result<Self, StorageError> {
        let directory = FileDirectory {
            layout,
            shard: shard.shard.0,
            day,
            ..FileDirectory::default()
        };
        let writer = Self {
            shard: Arc::clone(shard),
            temp_files: ["tmp", "runs"].map(|kind| {
                format!(
                    "{}{}.{kind}",
                    shard_file_name_prefix(shard.shard),
                    format_day_as_date(day)
                )
            }),
            output: BlockWriter {
                directory,
                ..BlockWriter::default()
            },
            encoder: Encoder::new(),
            timelines: VecDeque::new(),
            metrics: BTreeMap::new(),
            metric_bytes: Vec::new(),
            tenants: BTreeMap::new(),
            series: Vec::new(),
            run: Vec::new(),
            spilled: (0, 0),
            pending_order: None,
        };
        writer.remove_temp_files()?;
        Ok(writer)
    }

    /// Adds a series to the day file and returns its encoded size. Series must be added in
    /// ascending order of source (their target) and slot (their index in it). A series without
    /// samples is skipped.
    pub(crate) fn add_series(
        &mut self,
        series: &SeriesIdentity,
        data: &SeriesData,
    ) -> Result<u64, StorageError> {
        let Some((oldest, newest)) = data.timestamps.first().zip(data.timestamps.last()) else {
            return Ok(0);
        };
        if self
            .series
            .last()
            .is_some_and(|last| last.entry.location.0 != series.location.0)
        {
            self.timelines.clear();
        }

        self.find_or_create_shared_timestamp_list(&data.timestamps);
        let (timeline, timestamps) = &self.timelines[0];
        let start = self.run.len();
        put_varint(&mut self.run, (*timeline).into());
        samples::encode_series_as_day_file_chunks(
            data,
            timestamps,
            &mut self.encoder,
            &mut self.run,
        );
        let record = &self.run[start..];

        let name = (series.tenant, series.labels.metric_name().to_owned());
        let metric = *self.metrics.entry(name).or_insert(self.metric_bytes.len());
        self.metric_bytes.resize(self.metrics.len(), 0);
        self.metric_bytes[metric] += record.len();

        let (index, min_time) = self
            .tenants
            .entry(series.tenant)
            .or_insert_with(|| (MemIndex::new(), *oldest));
        index.insert(self.series.len() as u32, &series.labels);
        *min_time = (*min_time).min(*oldest);

        let entry = TableEntry {
            location: series.location,
            record: 0,
            periods: Periods::between(self.output.directory.day, *oldest, *newest),
        };
        let size = record.len() as u64;
        let bytes = start as u64..start as u64 + size;
        self.series.push(PendingSeries {
            entry,
            metric,
            bytes,
            checksum: crc32c::crc32c(record),
        });

        if self.run.len() >= RUN_BYTES {
            self.spill_sorted_series_to_temp_file()?;
        }
        self.flush_if_buffered_at_least(WRITE_BYTES)?;
        Ok(size)
    }

    /// Moves a cached timestamp list (timeline) that contains all of `timestamps` to the front of
    /// the cache, and creates one if there is none.
    fn find_or_create_shared_timestamp_list(&mut self, timestamps: &[i64]) {
        let equal = self
            .timelines
            .iter()
            .position(|(_, candidate)| candidate == timestamps);
        let found = equal.or_else(|| {
            self.timelines
                .iter()
                .position(|(_, candidate)| is_subset_of_sorted_timestamps(timestamps, candidate))
        });
        let timeline = found
            .and_then(|at| self.timelines.remove(at))
            .unwrap_or_else(|| {
                let mut kept_timestamps = 0;
                self.timelines.truncate(MAX_SHARED_TIMELINES);
                self.timelines.retain(|(_, candidate)| {
                    kept_timestamps += candidate.len();
                    kept_timestamps <= MAX_SHARED_TIMESTAMPS
                });
                let record = samples::encode_shared_timestamps(timestamps, &mut self.encoder);
                (
                    self.output
                        .append_record_to_block(&record, TIMELINE_BLOCK_BYTES),
                    timestamps.to_vec(),
                )
            });
        self.timelines.push_front(timeline);
    }

    /// Returns the indexes of the added series from `first` on, sorted by tenant and metric name.
    fn series_indexes_sorted_by_metric(&self, first: usize) -> Vec<usize> {
        let mut ranks = vec![0; self.metrics.len()];
        self.metrics
            .values()
            .enumerate()
            .for_each(|(rank, metric)| ranks[*metric] = rank);
        let mut order: Vec<usize> = (first..self.series.len()).collect();
        order.sort_by_key(|at| ranks[self.series[*at].metric]);
        order
    }

    fn spill_sorted_series_to_temp_file(&mut self) -> Result<(), StorageError> {
        let mut sorted = Vec::with_capacity(self.run.len());
        for position in self.series_indexes_sorted_by_metric(self.spilled.0) {
            let bytes = &mut self.series[position].bytes;
            let start = self.spilled.1 + sorted.len() as u64;
            sorted.extend_from_slice(&self.run[bytes.start as usize..bytes.end as usize]);
            *bytes = start..self.spilled.1 + sorted.len() as u64;
        }
        self.run.clear();
        self.spilled = (self.series.len(), self.spilled.1 + sorted.len() as u64);
        self.shard
            .files
            .append(&self.temp_files[1], &sorted)
            .map_err(|error| self.wrap_write_error(&error))
    }

    /// Writes about `max_bytes` of the added series to the day file in metric order, and returns
    /// whether all are written. No series may be added afterwards.
    pub(crate) fn write_sorted_series(&mut self, max_bytes: u64) -> Result<bool, StorageError> {
        let mut order = self.pending_order.take().unwrap_or_else(|| {
            self.output.end_block();
            self.series_indexes_sorted_by_metric(0).into_iter()
        });

        let mut moved_bytes = 0;
        while moved_bytes <= max_bytes
            && let [first, ..] = *order.as_slice()
        {
            // Series that are adjacent in the sort buffer or the temporary spill file are fetched
            // with a single read.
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
                let read = self.shard.files.read_range(
                    &self.temp_files[1],
                    start,
                    (end - start) as usize,
                    0,
                );
                read.map_err(|error| self.wrap_write_error(&error))?
            } else {
                self.run[start as usize..end as usize].to_vec()
            };

            for position in order.by_ref().take(count) {
                let bytes = &self.series[position].bytes;
                self.write_series_record(
                    position,
                    &records[(bytes.start - start) as usize..(bytes.end - start) as usize],
                )?;
            }
            moved_bytes += end - start;
        }
        Ok(self.pending_order.insert(order).len() == 0)
    }

    fn write_series_record(&mut self, position: usize, record: &[u8]) -> Result<(), StorageError> {
        let series = &mut self.series[position];
        if crc32c::crc32c(record) != series.checksum {
            return Err(StorageError::corrupt(
                format!("temporary file {}", self.temp_files[1]),
                "checksum mismatch",
            ));
        }

        // Start a new file block if the whole metric does not fit in the current one. Only a
        // metric's first series can trigger this, because `metric_bytes` is the metric's total size
        // for that series and zero for the others.
        let metric_bytes = std::mem::take(&mut self.metric_bytes[series.metric]);
        if metric_bytes > 0 && self.output.block.len() + metric_bytes > SHARED_BLOCK_BYTES {
            self.output.end_block();
        }
        series.entry.record = self
            .output
            .append_record_to_block(record, SERIES_BLOCK_BYTES);
        self.flush_if_buffered_at_least(WRITE_BYTES)
    }

    /// Completes the file, which is durable under its final name when this returns. Returns `None`
    /// and creates no file if there are no series.
    pub(crate) fn finish_day_file(self) -> Result<Option<FileId>, StorageError> {
        self.finish_day_file_with_hash(None)
    }

    /// Like [`Self::finish_day_file`], but also creates no file unless it has the `expected` hash.
    pub(super) fn finish_day_file_with_hash(
        mut self,
        expected: Option<u128>,
    ) -> Result<Option<FileId>, StorageError> {
        if self.series.is_empty() {
            return Ok(None);
        }

        self.write_sorted_series(u64::MAX)?;
        let output = &mut self.output;
        output.end_block();

        output.directory.n_series = self.series.len() as u32;
        for page in self.series.chunks(PAGE_SERIES) {
            output.append_series_table_page(page);
        }

        for (number, (index, min_time)) in std::mem::take(&mut self.tenants) {
            let index = (output.append_label_index(&index))
                .map_err(|error| model::Failure::internal(error.to_string()))?;
            output.directory.tenants.push(TenantEntry {
                number,
                index_record: index,
                min_time,
            });
        }

        output.append_bytes(
            &[
                output.directory.encode(),
                layout::encode_day_file_trailer(output.size, output.directory.layout),
            ]
            .concat(),
        );
        let id = FileId {
            hash: output.hasher.digest128(),
            size: output.size,
        };
        if expected.is_some_and(|hash| hash != id.hash) {
            return Ok(None);
        }
        self.flush_if_buffered_at_least(0)?;
        let name = day_file_name(self.shard.shard, self.output.directory.day, id);
        self.shard
            .files
            .rename_durably(&self.temp_files[0], &name)
            .map_err(|error| self.wrap_write_error(&error))?;
        Ok(Some(id))
    }

    fn flush_if_buffered_at_least(&mut self, min_bytes: usize) -> Result<(), StorageError> {
        if self.output.unwritten.len() < min_bytes {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.output.unwritten);
        self.shard
            .files
            .append(&self.temp_files[0], &bytes)
            .map_err(|error| self.wrap_write_error(&error))
    }

    fn remove_temp_files(&self) -> Result<(), StorageError> {
        self.temp_files
            .iter()
            .try_for_each(|name| self.shard.files.remove(name))
            .map_err(|error| self.wrap_write_error(&error))
    }

    fn wrap_write_error(&self, error: &std::io::Error) -> StorageError {
        StorageError::from_io_error(format!("write day file {}", self.temp_files[0]), error)
    }
}

impl Drop for DayWriter {
    fn drop(&mut self) {
        if let Err(error) = self.remove_temp_files() {
            tracing::warn!(%error, "failed to remove a temporary file; it is removed at the next start");
        }
    }
}

/// Returns whether `timeline` contains all of `timestamps`. Both must be ascending.
fn is_subset_of_sorted_timestamps(timestamps: &[i64], timeline: &[i64]) -> bool {
    let mut rest = timeline
        [timeline.partition_point(|candidate| Some(candidate) < timestamps.first())..]
        .iter();
    timestamps
        .iter()
        .all(|timestamp| rest.find(|candidate| *candidate >= timestamp) == Some(timestamp))
}

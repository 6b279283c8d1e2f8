//! Reads the series of one TSDB block. Every error includes the file name.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::ErrorKind;
use std::path::PathBuf;

use formats::import::merge_overlapping_series;
use formats::tsdb::{ChunkMeta, Index, MAX_DECODED_CHUNK, Segment, SeriesEntry, Tombstones};
use model::seam::SeriesData;
use model::time::format_rfc3339;
use model::{Labels, TimeRange};

use super::catalog::{Block, prefix_error_with_path};
use super::files::{Files, OpenFile, ReadError};
use super::label_policy::LabelPolicy;
use super::merge::SeriesReplicas;
use super::selection::{Relabeled, Selection, format_series};
use super::source::intersect_ranges;

/// The maximum number of chunk files of a block that stay open.
const MAX_OPEN_SEGMENTS: usize = 32;

pub(super) struct OpenBlock {
    block: Block,
    index_path: PathBuf,
    index: Index<OpenFile>,
    tombstones: Tombstones,
    segments: Segments,
    entry: SeriesEntry,
}

/// Returns the part of `range` that `chunk` covers, if any.
pub(super) fn chunk_overlap(chunk: &ChunkMeta, range: TimeRange) -> Option<TimeRange> {
    intersect_ranges(
        TimeRange::from_inclusive_bounds(chunk.min_time, chunk.max_time),
        range,
    )
}

impl OpenBlock {
    pub(super) fn new(block: &Block) -> Result<Self, ReadError> {
        let index_path = block.dir.join("index");
        let path = block.dir.join("tombstones");
        let file = block.files.open(&index_path)?;
        let index = Index::open(file).map_err(ReadError::of_file(&index_path))?;
        let tombstones = match block.files.read(&path) {
            Ok(bytes) => Tombstones::parse(&bytes).map_err(ReadError::of_file(&path))?,
            // Thanos and Mimir do not upload the tombstones file, so it may be missing.
            Err(error) if error.kind() == ErrorKind::NotFound => Tombstones::default(),
            Err(error) => return Err(ReadError::of_file(&path)(error)),
        };
        Ok(Self {
            block: block.clone(),
            index_path,
            index,
            tombstones,
            segments: Segments {
                files: block.files.clone(),
                directory: block.dir.join("chunks"),
                open: BTreeMap::new(),
            },
            entry: SeriesEntry::default(),
        })
    }

    /// Closes the chunk files, empties the symbol cache and limits it to `bytes`.
    pub(super) fn reset_caches(&mut self, bytes: usize) {
        self.index.reset_symbol_cache(bytes);
        self.segments.open.clear();
    }

    /// Calls `visit` for each selected series that has a chunk in `range`.
    pub(super) fn scan_series(
        &mut self,
        range: TimeRange,
        selection: &Selection,
        mut visit: impl FnMut(&SeriesEntry, &Relabeled) -> Result<(), String>,
    ) -> Result<(), ReadError> {
        let mut position = 0;
        while let Some(series) = self.next_selected_series(&mut position, range, selection)? {
            visit(&self.entry, &series).map_err(prefix_error_with_path(&self.index_path))?;
        }
        Ok(())
    }

    /// Advances to the next selected series that has a chunk in `range`. `position` is the cursor
    /// in the block index, and starts at 0.
    pub(super) fn next_selected_series(
        &mut self,
        position: &mut u64,
        range: TimeRange,
        selection: &Selection,
    ) -> Result<Option<Relabeled>, ReadError> {
        while self
            .index
            .next_series(position, &mut self.entry)
            .map_err(ReadError::of_file(&self.index_path))?
        {
            if self
                .entry
                .chunks
                .iter()
                .any(|chunk| chunk_overlap(chunk, range).is_some())
            {
                let series = self.relabel_current_series(selection)?;
                if selection.first_matching_selector(&series.labels).is_some() {
                    return Ok(Some(series));
                }
            }
        }
        Ok(None)
    }

    /// Decodes the chunks of `series` that overlap `range`, and calls `visit` for each. `series`
    /// must be the last one returned by [`OpenBlock::next_selected_series`].
    pub(super) fn visit_chunks(
        &mut self,
        series: &Relabeled,
        range: TimeRange,
        mut visit: impl FnMut(&SeriesData) -> Result<(), String>,
    ) -> Result<(), ReadError> {
        let keep = self.tombstones.timestamp_filter(self.entry.id, range);
        let mut data = SeriesData::default();
        for chunk in self
            .entry
            .chunks
            .iter()
            .filter(|chunk| chunk_overlap(chunk, range).is_some())
        {
            data.clear();
            self.segments
                .decode_chunk(chunk, &series.original, &keep, &mut data)?;
            visit(&data)?;
        }
        Ok(())
    }

    fn relabel_current_series(&mut self, selection: &Selection) -> Result<Relabeled, ReadError> {
        let original = self
            .index
            .resolve_labels(&self.entry)
            .map_err(ReadError::of_file(&self.index_path))?;
        Ok(selection.relabel_series(
            original,
            &self.block.external,
            &self.block.series_replica_labels,
        )?)
    }

    /// Returns the labels and chunks of series `id`.
    pub(super) fn look_up_series(
        &mut self,
        id: u64,
        selection: &Selection,
    ) -> Result<(Relabeled, &[ChunkMeta]), ReadError> {
        self.index
            .read_series(id, &mut self.entry)
            .map_err(ReadError::of_file(&self.index_path))?;
        Ok((self.relabel_current_series(selection)?, &self.entry.chunks))
    }

    /// Reads the samples of series `id` in `range`, except those deleted by tombstones, and adds
    /// them to `replicas`.
    pub(super) fn read_series_samples_into_replicas(
        &mut self,
        id: u64,
        range: TimeRange,
        selection: &Selection,
        replicas: &mut SeriesReplicas,
    ) -> Result<(), ReadError> {
        let (series, _) = self.look_up_series(id, selection)?;
        let mut data = SeriesData {
            labels: series.labels,
            ..SeriesData::default()
        };

        let keep = self.tombstones.timestamp_filter(id, range);
        for chunk in self
            .entry
            .chunks
            .iter()
            .filter(|chunk| chunk_overlap(chunk, range).is_some())
        {
            // Prometheus and Thanos serve blocks whose chunks overlap or are out of order.
            if data
                .timestamps
                .last()
                .is_some_and(|last| *last >= chunk.min_time)
            {
                let mut overlapping = SeriesData::default();
                self.segments
                    .decode_chunk(chunk, &series.original, &keep, &mut overlapping)?;
                replicas.conflicts += merge_overlapping_series(&mut data, &overlapping);
            } else {
                self.segments
                    .decode_chunk(chunk, &series.original, &keep, &mut data)?;
            }
            replicas.chunks += 1;
        }

        replicas.has_scraper_blocks |=
            !LabelPolicy::has_thanos_receive_replica_label(&self.block.meta);
        replicas.add_replica_samples((series.replica, self.block.replica.clone()), data);
        Ok(())
    }
}

/// The chunk files of a block.
struct Segments {
    files: Files,
    directory: PathBuf,
    open: BTreeMap<u32, (PathBuf, Segment<OpenFile>)>,
}

impl Segments {
    /// Decodes a chunk of `series`, and appends the samples whose timestamps `keep` accepts to
    /// `into`.
    fn decode_chunk(
        &mut self,
        chunk: &ChunkMeta,
        series: &Labels,
        keep: &dyn Fn(i64) -> bool,
        into: &mut SeriesData,
    ) -> Result<(), ReadError> {
        if self.open.len() >= MAX_OPEN_SEGMENTS && !self.open.contains_key(&chunk.segment) {
            self.open.pop_first();
        }
        let (path, segment) = match self.open.entry(chunk.segment) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(vacant) => {
                let path = self
                    .directory
                    .join(format!("{:06}", u64::from(chunk.segment) + 1));
                let file = self.files.open(&path)?;
                let segment = Segment::open(file).map_err(ReadError::of_file(&path))?;
                vacant.insert((path, segment))
            }
        };

        segment
            .read_chunk(chunk.offset, MAX_DECODED_CHUNK, keep, into)
            .map_err(|error| {
                ReadError::of_file(path)(error).with_suffix(&format!(
                    ", in the series {} from {} to {}",
                    format_series(series),
                    format_rfc3339(chunk.min_time),
                    format_rfc3339(chunk.max_time)
                ))
            })
    }
}

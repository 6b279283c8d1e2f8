//! Reads the series of one block. Every error names the file.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;

use formats::import::join_overlapping;
use formats::tsdb::{ChunkMeta, Index, MAX_DECODED_CHUNK, Segment, SeriesEntry, Tombstones};
use model::seam::SeriesData;
use model::time::format_rfc3339;
use model::{Labels, TimeRange};

use super::catalog::{Block, in_file};
use super::label_policy::LabelPolicy;
use super::merge::Replicas;
use super::selection::{Relabeled, Selection, series_text};
use super::source::intersection;

/// The most chunk files of a block that stay open.
const OPEN_SEGMENTS: usize = 32;

pub(super) struct OpenBlock {
    block: Block,
    index_path: PathBuf,
    index: Index<File>,
    tombstones: Tombstones,
    segments: Segments,
    entry: SeriesEntry,
}

/// The part of `range` that `chunk` covers.
pub(super) fn overlap(chunk: &ChunkMeta, range: TimeRange) -> Option<TimeRange> {
    intersection(TimeRange::closed(chunk.min_time, chunk.max_time), range)
}

impl OpenBlock {
    pub(super) fn new(block: &Block) -> Result<Self, String> {
        let (index_path, path) = (block.dir.join("index"), block.dir.join("tombstones"));
        let file = File::open(&index_path).map_err(in_file(&index_path))?;
        let index = Index::open(file).map_err(in_file(&index_path))?;
        let tombstones = match std::fs::read(&path) {
            Ok(bytes) => Tombstones::parse(&bytes).map_err(in_file(&path))?,
            // Thanos and Mimir do not upload the file.
            Err(error) if error.kind() == ErrorKind::NotFound => Tombstones::default(),
            Err(error) => return Err(in_file(&path)(error)),
        };
        Ok(Self {
            block: block.clone(),
            index_path,
            index,
            tombstones,
            segments: Segments { directory: block.dir.join("chunks"), open: BTreeMap::new() },
            entry: SeriesEntry::default(),
        })
    }

    /// Closes the chunk files and empties the cache of symbols, which may then take `bytes`.
    pub(super) fn reset_caches(&mut self, bytes: usize) {
        self.index.reset_cache(bytes);
        self.segments.open.clear();
    }

    /// Calls `visit` for each selected series that has a chunk in `range`.
    pub(super) fn scan(
        &mut self,
        range: TimeRange,
        selection: &Selection,
        mut visit: impl FnMut(&SeriesEntry, &Relabeled) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut position = 0;
        while let Some(series) = self.next_selected(&mut position, range, selection)? {
            visit(&self.entry, &series).map_err(in_file(&self.index_path))?;
        }
        Ok(())
    }

    /// Moves on to the next selected series that has a chunk in `range`. `position` is 0 at first.
    pub(super) fn next_selected(
        &mut self,
        position: &mut u64,
        range: TimeRange,
        selection: &Selection,
    ) -> Result<Option<Relabeled>, String> {
        while self.index.next_series(position, &mut self.entry).map_err(in_file(&self.index_path))? {
            if self.entry.chunks.iter().any(|chunk| overlap(chunk, range).is_some()) {
                let series = self.labels(selection)?;
                if selection.selector_of(&series.labels).is_some() {
                    return Ok(Some(series));
                }
            }
        }
        Ok(None)
    }

    /// Decodes the chunks in `range` of the `series` that [`OpenBlock::next_selected`] has returned, one at a time.
    pub(super) fn visit_chunks(
        &mut self,
        series: &Relabeled,
        range: TimeRange,
        mut visit: impl FnMut(&SeriesData) -> Result<(), String>,
    ) -> Result<(), String> {
        let keep = self.tombstones.survivors(self.entry.id, range);
        let mut data = SeriesData::default();
        for chunk in self.entry.chunks.iter().filter(|chunk| overlap(chunk, range).is_some()) {
            data.clear();
            self.segments.decode(chunk, &series.own, &keep, &mut data)?;
            visit(&data)?;
        }
        Ok(())
    }

    fn labels(&mut self, selection: &Selection) -> Result<Relabeled, String> {
        let own = self.index.labels(&self.entry).map_err(in_file(&self.index_path))?;
        selection.relabel(own, &self.block.external, &self.block.series_replica_labels)
    }

    /// The labels and chunks of series `id`.
    pub(super) fn look_up(
        &mut self,
        id: u64,
        selection: &Selection,
    ) -> Result<(Relabeled, &[ChunkMeta]), String> {
        self.index.series(id, &mut self.entry).map_err(in_file(&self.index_path))?;
        Ok((self.labels(selection)?, &self.entry.chunks))
    }

    /// Adds the samples of series `id` in `range` that are not deleted to `replicas`.
    pub(super) fn read(
        &mut self,
        id: u64,
        range: TimeRange,
        selection: &Selection,
        replicas: &mut Replicas,
    ) -> Result<(), String> {
        let (series, _) = self.look_up(id, selection)?;
        let mut data = SeriesData { labels: series.labels, ..SeriesData::default() };

        let keep = self.tombstones.survivors(id, range);
        for chunk in self.entry.chunks.iter().filter(|chunk| overlap(chunk, range).is_some()) {
            // Prometheus and Thanos serve blocks whose chunks overlap or are out of order.
            if data.stamps.last().is_some_and(|last| *last >= chunk.min_time) {
                let mut overlapping = SeriesData::default();
                self.segments.decode(chunk, &series.own, &keep, &mut overlapping)?;
                replicas.conflicts += join_overlapping(&mut data, &overlapping);
            } else {
                self.segments.decode(chunk, &series.own, &keep, &mut data)?;
            }
            replicas.chunks += 1;
        }

        replicas.has_scraper_blocks |= !LabelPolicy::has_receiver_replicas(&self.block.meta);
        replicas.add((series.replica, self.block.replica.clone()), data);
        Ok(())
    }
}

/// The chunk files of a block.
struct Segments {
    directory: PathBuf,
    open: BTreeMap<u32, (PathBuf, Segment<File>)>,
}

impl Segments {
    /// Appends the samples of a chunk of `series` that `keep` accepts.
    fn decode(
        &mut self,
        chunk: &ChunkMeta,
        series: &Labels,
        keep: &dyn Fn(i64) -> bool,
        into: &mut SeriesData,
    ) -> Result<(), String> {
        if self.open.len() >= OPEN_SEGMENTS && !self.open.contains_key(&chunk.segment) {
            self.open.pop_first();
        }
        let (path, segment) = match self.open.entry(chunk.segment) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(vacant) => {
                let path = self.directory.join(format!("{:06}", u64::from(chunk.segment) + 1));
                let file = File::open(&path).map_err(in_file(&path))?;
                let segment = Segment::open(file).map_err(in_file(&path))?;
                vacant.insert((path, segment))
            }
        };

        segment.read(chunk.offset, MAX_DECODED_CHUNK, keep, into).map_err(|error| {
            format!(
                "{}: {error}, in the series {} from {} to {}",
                path.display(),
                series_text(series),
                format_rfc3339(chunk.min_time),
                format_rfc3339(chunk.max_time)
            )
        })
    }
}

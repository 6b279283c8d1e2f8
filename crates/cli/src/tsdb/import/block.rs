//! Reads the series of one block. Every error names the file.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;

use formats::import::join_overlapping;
use formats::tsdb::{ChunkMeta, Index, MAX_DECODED_CHUNK, Segment, SeriesEntry, Tombstones};
use model::TimeRange;
use model::seam::SeriesData;

use super::catalog::{Block, in_file};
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
    segments: BTreeMap<u32, (PathBuf, Segment<File>)>,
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
            segments: BTreeMap::new(),
            entry: SeriesEntry::default(),
        })
    }

    /// Closes the chunk files and empties the cache of symbols, which may then take `bytes`.
    pub(super) fn reset_caches(&mut self, bytes: usize) {
        self.index.reset_cache(bytes);
        self.segments.clear();
    }

    /// Calls `visit` for each selected series that has a chunk in `range`.
    pub(super) fn scan(
        &mut self,
        range: TimeRange,
        selection: &Selection,
        mut visit: impl FnMut(&SeriesEntry, &Relabeled) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut position = 0;
        while self.index.next_series(&mut position, &mut self.entry).map_err(in_file(&self.index_path))? {
            if self.entry.chunks.iter().any(|chunk| overlap(chunk, range).is_some()) {
                let series = self.labels(selection)?;
                if selection.selector_of(&series.labels).is_some() {
                    visit(&self.entry, &series).map_err(in_file(&self.index_path))?;
                }
            }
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

        for chunk in self.entry.chunks.iter().filter(|chunk| overlap(chunk, range).is_some()) {
            if self.segments.len() >= OPEN_SEGMENTS && !self.segments.contains_key(&chunk.segment) {
                self.segments.pop_first();
            }
            let (path, segment) = match self.segments.entry(chunk.segment) {
                Entry::Occupied(open) => open.into_mut(),
                Entry::Vacant(vacant) => {
                    let path =
                        self.block.dir.join("chunks").join(format!("{:06}", u64::from(chunk.segment) + 1));
                    let segment =
                        Segment::open(File::open(&path).map_err(in_file(&path))?).map_err(in_file(&path))?;
                    vacant.insert((path, segment))
                }
            };

            let keep = self.tombstones.survivors(id, range);
            let mut decode = |into: &mut SeriesData| {
                let decoded = segment.read(chunk.offset, MAX_DECODED_CHUNK, &keep, into);
                decoded.map_err(|error| {
                    format!("{}: {error}, in the series {}", path.display(), series_text(&series.own))
                })
            };
            // Prometheus and Thanos serve blocks whose chunks overlap or are out of order.
            if data.stamps.last().is_some_and(|last| *last >= chunk.min_time) {
                let mut overlapping = SeriesData::default();
                decode(&mut overlapping)?;
                replicas.conflicts += join_overlapping(&mut data, &overlapping);
            } else {
                decode(&mut data)?;
            }
            replicas.chunks += 1;
        }

        replicas.add(series.replica, self.block.replica.clone(), data);
        Ok(())
    }
}

//! Finds different series in TSDB blocks that the import would give the same labels in overlapping
//! time ranges. Reads only the block indexes.
//!
//! Two series can collide only if relabeling hides where the labels of one of them came from. Such
//! collision *candidates* are usually few, so only they are held in memory, and all other series
//! are looked up among them.

use std::collections::{BTreeMap, BTreeSet};

use model::{Labels, TimeRange};

use super::block::{OpenBlock, chunk_overlap};
use super::blocks::SYMBOL_CACHE_BYTES;
use super::catalog::Block;
use super::entries::{Entry, MAX_ENTRIES, SmallestEntries};
use super::progress::Progress;
use super::selection::{Relabeled, Selection, format_collision_error, format_series};
use super::source::{Plan, Window, intersect_ranges};

/// Recognises the imported series that may end up with the same labels as another series after
/// relabeling.
pub(super) struct CollisionCandidates {
    /// The names of the labels that the import adds to some series.
    added_names: BTreeSet<String>,
    /// The external label sets that become equal to those of another block once `--label` and
    /// `--remove-label` are applied.
    merged_externals: BTreeSet<Labels>,
}

impl CollisionCandidates {
    pub(super) fn new<'a>(
        blocks: impl Iterator<Item = &'a Block>,
        selection: &Selection,
    ) -> Result<Self, String> {
        let mut by_result: BTreeMap<Labels, BTreeSet<Labels>> = BTreeMap::new();
        for block in blocks {
            let result = selection
                .relabel_series(Labels::empty(), &block.external, &[])?
                .labels;
            by_result
                .entry(result)
                .or_default()
                .insert(block.external.clone());
        }
        Ok(Self {
            added_names: by_result
                .keys()
                .flatten()
                .map(|(name, _)| name.to_owned())
                .collect(),
            merged_externals: by_result
                .into_values()
                .filter(|externals| externals.len() > 1)
                .flatten()
                .collect(),
        })
    }

    pub(super) fn may_collide_after_relabeling(
        &self,
        block: &Block,
        series: &Relabeled,
        selection: &Selection,
    ) -> bool {
        self.merged_externals.contains(&block.external)
            || series.original.iter().any(|(name, value)| {
                self.added_names.contains(name) || selection.is_label_removed(name, value)
            })
    }
}

/// A block whose index has been scanned, with the time range of its selected chunks.
pub(super) struct ScannedBlock<'a> {
    pub(super) block: &'a Block,
    pub(super) range: TimeRange,
    pub(super) has_candidates: bool,
}

pub(super) fn fail_if_imported_series_collide(
    blocks: &[ScannedBlock<'_>],
    candidates: &CollisionCandidates,
    selection: &Selection,
) -> Result<(), String> {
    let mut ranges: Vec<TimeRange> = blocks
        .iter()
        .filter(|block| block.has_candidates)
        .map(|block| block.range)
        .collect();
    // Blocks from different senders cover nearly the same time ranges. Merge such ranges, so that
    // they are checked only once.
    ranges.sort_by_key(|range| range.after);
    ranges.dedup_by(|next, range| {
        let is_similar = next.after <= range.after.midpoint(range.until);
        if is_similar {
            range.until = range.until.max(next.until);
        }
        is_similar
    });

    let plan = Plan {
        windows: ranges
            .into_iter()
            .map(|range| Window { range, work: 1 })
            .collect(),
    };
    let mut progress = Progress::new("checking labels", &plan);
    for window in &plan.windows {
        progress.begin_import_time_window(window);
        let overlapping = blocks
            .iter()
            .filter(|block| intersect_ranges(block.range, window.range).is_some());
        let blocks = overlapping.map(|surveyed| surveyed.block).collect();
        CollisionCheck {
            blocks,
            range: window.range,
            selection,
        }
        .check_range_for_label_collisions(candidates, &mut progress)?;
    }
    progress.finish_progress_report();
    Ok(())
}

struct CollisionCheck<'a> {
    blocks: Vec<&'a Block>,
    range: TimeRange,
    selection: &'a Selection,
}

impl CollisionCheck<'_> {
    fn check_range_for_label_collisions(
        &self,
        candidates: &CollisionCandidates,
        progress: &mut Progress,
    ) -> Result<(), String> {
        let mut open: Vec<OpenBlock> = self
            .blocks
            .iter()
            .map(|block| OpenBlock::new(block))
            .collect::<Result<_, _>>()?;
        open.iter_mut()
            .for_each(|block| block.reset_caches(SYMBOL_CACHE_BYTES / self.blocks.len()));

        let mut from = None;
        loop {
            let mut smallest = SmallestEntries::new(from, MAX_ENTRIES);
            self.visit_relabeled_series_of_blocks(&mut open, progress, |entry, block, series| {
                if candidates.may_collide_after_relabeling(block, series, self.selection) {
                    smallest.push(entry);
                }
            })?;
            let mut entries = smallest.entries;
            entries.sort_unstable();

            let mut others = Vec::new();
            self.visit_relabeled_series_of_blocks(&mut open, progress, |entry, block, series| {
                if entries
                    .binary_search_by_key(&entry.key, |candidate| candidate.key)
                    .is_ok()
                    && !candidates.may_collide_after_relabeling(block, series, self.selection)
                {
                    others.push(entry);
                }
            })?;
            entries.append(&mut others);
            entries.sort_unstable();

            for same_labels in entries
                .chunk_by(|a, b| a.key == b.key)
                .filter(|entries| entries.len() > 1)
            {
                self.check_no_chunk_overlap(&mut open, same_labels)?;
            }
            from = smallest.next_key;
            if from.is_none() {
                return Ok(());
            }
        }
    }

    fn visit_relabeled_series_of_blocks(
        &self,
        open: &mut [OpenBlock],
        progress: &mut Progress,
        mut visit: impl FnMut(Entry, &Block, &Relabeled),
    ) -> Result<(), String> {
        for (position, (block, open)) in self.blocks.iter().zip(open).enumerate() {
            open.scan_series(self.range, self.selection, |entry, series| {
                visit(Entry::new(position, entry, &series.labels)?, block, series);
                Ok(())
            })?;
            progress.record_progress(0, 0);
        }
        Ok(())
    }

    /// Fails if different original series among `entries`, which get the same labels on import,
    /// have chunks that overlap in time.
    fn check_no_chunk_overlap(
        &self,
        open: &mut [OpenBlock],
        entries: &[Entry],
    ) -> Result<(), String> {
        let describe = |(original, external): &(Labels, &Labels)| {
            format!(
                "{} with the external labels {}",
                format_series(original),
                format_series(external)
            )
        };

        let mut seen: BTreeMap<(Labels, &Labels), Vec<TimeRange>> = BTreeMap::new();
        for entry in entries {
            let (series, chunks) =
                open[entry.block as usize].look_up_series(entry.id.into(), self.selection)?;
            let origin = (series.original, &self.blocks[entry.block as usize].external);
            let ranges: Vec<TimeRange> = chunks
                .iter()
                .filter_map(|chunk| chunk_overlap(chunk, self.range))
                .collect();

            for (other, other_ranges) in seen.iter().filter(|(other, _)| **other != origin) {
                if ranges.iter().any(|a| {
                    other_ranges
                        .iter()
                        .any(|b| intersect_ranges(*a, *b).is_some())
                }) {
                    let remedy = "If they are replicas, name the label with --replica-label. Otherwise keep them apart with \
                                  --prefer-external-labels, or leave them out with --match";
                    return Err(format_collision_error(
                        &describe(other),
                        &describe(&origin),
                        &series.labels,
                        remedy,
                    ));
                }
            }
            seen.entry(origin).or_default().extend(ranges);
        }
        Ok(())
    }
}

//! Reads TSDB blocks for an import. Merges the series of overlapping blocks, and takes the samples
//! of a series from one HA replica at a time.
//!
//! A block index is sorted by metric name, but series are sent by target, so the series of a window
//! are first sorted by their `SeriesKey`. Sorting also brings together the index entries of one
//! series. If there are too many entries to sort at once, the indexes are scanned again for each
//! range of keys.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use model::TimeRange;

use super::block::{OpenBlock, chunk_overlap};
use super::catalog::Block;
use super::checkpoint::short_hash;
use super::collisions::{self, CollisionCandidates, ScannedBlock};
use super::entries::{Entry, MAX_ENTRIES, SmallestEntries};
use super::files::ReadError;
use super::isolated_samples::{IsolatedSampleFinder, IsolatedSamples};
use super::label_policy::AMBIGUOUS_LABEL;
use super::merge::{MergeReport, SeriesReplicas};
use super::progress::Progress;
use super::retention::RetentionCheck;
use super::selection::{Selection, format_series};
use super::source::{
    DAY_MS, EmitSeries, Plan, PlanBuilder, Purpose, Source, Window, intersect_ranges,
    time_range_covering_both,
};
use super::target_replicas::TargetReplicaCheck;

/// The total size of the symbol caches of all blocks that are read together.
pub(super) const SYMBOL_CACHE_BYTES: usize = 32 << 20;
/// How far beyond an import time window its TSDB blocks are read, in milliseconds, for a series
/// that has too few samples in the window to merge its replicas.
const CONTEXT_MS: i64 = 25 * super::HOUR_MS;

pub(super) struct BlockSource {
    /// The blocks to import, sorted by external labels, replica and ID.
    blocks: Vec<BlockState>,
    selection: Selection,
    /// The isolated samples (those far from their neighbours in time) of the blocks that have
    /// replicas. Filled by `check_samples_are_decodable`.
    isolated_samples: IsolatedSamples,
    report: MergeReport,
    omissions: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    Needed,
    /// An earlier run has finished all its days.
    Finished,
    Skipped,
}

struct BlockState {
    block: Block,
    usage: Usage,
    /// The time range of the block's selected chunks. Set by `plan_import_time_windows`.
    range: Option<TimeRange>,
    /// Whether the block or any of its series has a replica label. The series are taken into
    /// account only after `plan_import_time_windows`.
    has_replicas: bool,
    open: Option<OpenBlock>,
}

impl BlockState {
    fn days(&self) -> RangeInclusive<i64> {
        let meta = &self.block.meta;
        let last = meta.max_time.saturating_sub(1).max(meta.min_time);
        meta.min_time.div_euclid(DAY_MS)..=last.div_euclid(DAY_MS)
    }

    /// Continues without the block if `error` allows that, and returns the omission.
    fn skip(&mut self, error: ReadError) -> Result<String, String> {
        (self.usage, self.range) = (Usage::Skipped, None);
        error.into_omission(&self.block.dir)
    }
}

impl BlockSource {
    pub(super) fn new(blocks: Vec<Block>, selection: Selection) -> Self {
        let initial_state = |block: Block| BlockState {
            has_replicas: !block.replica.is_empty(),
            block,
            usage: Usage::Needed,
            range: None,
            open: None,
        };
        Self {
            blocks: blocks.into_iter().map(initial_state).collect(),
            selection,
            isolated_samples: IsolatedSamples::default(),
            report: MergeReport::default(),
            omissions: Vec::new(),
        }
    }

    /// Returns an import plan with one time window per TSDB block, used to report progress while
    /// reading block by block.
    fn build_progress_plan_with_one_step_per_block(&self) -> Plan {
        let step = |BlockState { block, .. }: &BlockState| Window {
            range: TimeRange::from_inclusive_bounds(block.meta.min_time, block.meta.max_time),
            work: 1,
        };
        Plan {
            windows: self.blocks.iter().map(step).collect(),
        }
    }
}

impl Source for BlockSource {
    fn fingerprint_of_day(&self, day: i64) -> String {
        let used = (self.blocks.iter())
            .filter(|it| it.usage != Usage::Skipped && it.days().contains(&day));
        let describe = |BlockState { block, .. }: &BlockState| {
            format!(
                "{} {:?} {:?};",
                block.meta.ulid, block.external, block.replica
            )
        };
        short_hash(&String::from_iter(used.map(describe)))
    }

    fn leave_out_finished_days(&mut self, days: &BTreeMap<i64, bool>) {
        for state in &mut self.blocks {
            let mut earlier = days.range(state.days()).peekable();
            if earlier.peek().is_some() && earlier.all(|(_, is_finished)| *is_finished) {
                state.usage = Usage::Finished;
            }
        }
    }

    fn take_omissions(&mut self) -> Vec<String> {
        std::mem::take(&mut self.omissions)
    }

    fn isolated_samples(&mut self) -> Option<&mut IsolatedSamples> {
        Some(&mut self.isolated_samples)
    }

    fn plan_import_time_windows(&mut self, retention: &mut RetentionCheck) -> Result<Plan, String> {
        let selection = &self.selection;
        let candidates =
            CollisionCandidates::new(self.blocks.iter().map(|state| &state.block), selection)?;
        let mut plan_builder = PlanBuilder::default();
        let mut scanned_blocks = Vec::new();

        let steps = self.build_progress_plan_with_one_step_per_block();
        let mut progress = Progress::new("reading indexes", &steps);

        for (state, step) in self.blocks.iter_mut().zip(&steps.windows) {
            progress.begin_import_time_window(step);
            if state.usage != Usage::Needed {
                continue;
            }
            let (block, mut has_candidates) = (&state.block, false);
            let scanned = OpenBlock::new(block).and_then(|mut open| {
                open.reset_caches(SYMBOL_CACHE_BYTES);
                open.scan_series(selection.range, selection, |entry, series| {
                    if block.is_replica_ambiguous && series.original.get(AMBIGUOUS_LABEL).is_some() {
                        return Err(format!(
                            "the label {AMBIGUOUS_LABEL} of {} may name a replica of an HA pair. Nothing was written. Pass \
                             --replica-label for each --query.replica-label of Thanos; other labels are kept",
                            format_series(&series.original)
                        ));
                    }
                    state.has_replicas |= !series.replica.is_empty();
                    has_candidates = has_candidates || candidates.may_collide_after_relabeling(block, series, selection);

                    for range in entry.chunks.iter().filter_map(|chunk| chunk_overlap(chunk, selection.range)) {
                        plan_builder.add_sample_time_range(range)?;
                        retention.check_series_against_retention(&series.labels, range);
                        state.range = Some(state.range.map_or(range, |so_far| time_range_covering_both(so_far, range)));
                    }
                    Ok(())
                })
            });
            if let Err(error) = scanned {
                self.omissions.push(state.skip(error)?);
            }
            let block = &state.block;
            scanned_blocks.extend(state.range.map(|range| ScannedBlock {
                block,
                range,
                has_candidates,
            }));
            progress.record_progress(1, 0);
        }
        progress.finish_progress_report();

        collisions::fail_if_imported_series_collide(&scanned_blocks, &candidates, selection)?;
        Ok(plan_builder.build_import_plan())
    }

    fn check_samples_are_decodable(&mut self, _: Purpose) -> Result<(), String> {
        let steps = self.build_progress_plan_with_one_step_per_block();
        let mut progress = Progress::new("checking samples", &steps);
        let mut steps = steps.windows.iter();

        for group in self
            .blocks
            .chunk_by_mut(|a, b| a.block.external == b.block.external)
        {
            let has_replicas = group.iter().any(|state| state.has_replicas);
            for (state, step) in group.iter_mut().zip(&mut steps) {
                progress.begin_import_time_window(step);
                if state.range.is_some() {
                    let mut found = IsolatedSamples::default();
                    let isolated = has_replicas.then_some(&mut found);
                    match check_block_chunks(&state.block, &self.selection, isolated, &mut progress)
                    {
                        Ok(()) => self.isolated_samples.append(found),
                        Err(error) => self.omissions.push(state.skip(error)?),
                    }
                }
            }
        }
        progress.finish_progress_report();

        self.isolated_samples.sort_and_deduplicate();
        Ok(())
    }

    fn read_series_in_time_window(
        &mut self,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String> {
        // The files of past blocks make room for those of the window.
        for state in &mut self.blocks {
            if state
                .range
                .and_then(|it| intersect_ranges(it, range))
                .is_none()
            {
                state.open = None;
            }
        }
        for group in self
            .blocks
            .chunk_by_mut(|a, b| a.block.external == b.block.external)
        {
            let margin = if group.iter().any(|state| state.has_replicas) {
                CONTEXT_MS
            } else {
                0
            };
            let context = TimeRange {
                after: range.after.saturating_sub(margin),
                until: range.until.saturating_add(margin),
            };

            let mut blocks = Vec::new();
            for BlockState {
                block,
                range: selected,
                open,
                ..
            } in group
            {
                if selected
                    .and_then(|selected| intersect_ranges(selected, range))
                    .is_none()
                {
                    continue;
                }
                let opened = open.take().map_or_else(|| OpenBlock::new(block), Ok)?;
                blocks.push(open.insert(opened));
            }

            let cache_bytes = SYMBOL_CACHE_BYTES / blocks.len().max(1);
            blocks
                .iter_mut()
                .for_each(|open| open.reset_caches(cache_bytes));
            read_blocks_with_same_external_labels(
                &mut blocks,
                range,
                context,
                &self.selection,
                &self.isolated_samples,
                &mut self.report,
                emit,
            )?;
            blocks.iter_mut().for_each(|open| open.reset_caches(0));
        }
        Ok(())
    }

    fn close_files(&mut self) {
        self.blocks.iter_mut().for_each(|state| state.open = None);
    }

    fn replace_merge_report(&mut self, report: MergeReport) -> MergeReport {
        std::mem::replace(&mut self.report, report)
    }
}

/// Decodes and checks every selected chunk of `block`. If `isolated_samples` is given, adds the
/// samples to it that are far from their neighbours in time.
fn check_block_chunks(
    block: &Block,
    selection: &Selection,
    mut isolated_samples: Option<&mut IsolatedSamples>,
    progress: &mut Progress,
) -> Result<(), ReadError> {
    let mut open = OpenBlock::new(block)?;
    open.reset_caches(SYMBOL_CACHE_BYTES);

    let mut target_replicas = TargetReplicaCheck::default();
    let mut position = 0;
    while let Some(series) = open.next_selected_series(&mut position, selection.range, selection)? {
        let mut finder = IsolatedSampleFinder::default();
        // For blocks of Thanos Receive, skip checking that the `replica` label names an HA replica,
        // because the user already had to state what that label means.
        let mut needs_check = !block.is_from_receive;
        open.visit_chunks(&series, selection.range, |chunk| {
            progress.record_progress(0, chunk.timestamps.len());
            if isolated_samples.is_some() {
                finder.add_chunk(chunk);
            }
            if std::mem::take(&mut needs_check) {
                target_replicas.fail_if_replica_label_is_not_from_ha_pair(&series, chunk)?;
            }
            Ok(())
        })?;

        if let Some(isolated_samples) = &mut isolated_samples {
            isolated_samples.add_series(
                &series.labels,
                (series.replica, block.replica.clone()),
                finder,
            );
        }
    }
    Ok(())
}

/// Emits the samples in `range` from blocks that have the same external labels. To merge the
/// replicas of a sparse series, also uses its samples in the wider range `context` and its
/// `isolated_samples`.
fn read_blocks_with_same_external_labels(
    blocks: &mut [&mut OpenBlock],
    range: TimeRange,
    context: TimeRange,
    selection: &Selection,
    isolated_samples: &IsolatedSamples,
    report: &mut MergeReport,
    emit: &mut EmitSeries<'_>,
) -> Result<(), String> {
    let mut from = None;
    loop {
        let mut smallest = SmallestEntries::new(from, MAX_ENTRIES);
        for (position, open) in blocks.iter_mut().enumerate() {
            open.scan_series(context, selection, |entry, series| {
                smallest.push(Entry::new(position, entry, &series.labels)?);
                Ok(())
            })?;
        }
        smallest.entries.sort_unstable();

        for entries in smallest.entries.chunk_by(|a, b| a.key == b.key) {
            let mut replicas = read_series_replicas(blocks, entries, range, selection)?;
            let SeriesReplicas {
                chunks, conflicts, ..
            } = replicas;
            if context != range && replicas.has_at_most_one_sample_per_replica() {
                replicas = read_series_replicas(blocks, entries, context, selection)?;
                replicas.conflicts = conflicts;
                replicas.add_neighbouring_samples(isolated_samples, range);
            }
            emit(replicas.merge_replicas(range, report), chunks)?;
        }

        from = smallest.next_key;
        if from.is_none() {
            return Ok(());
        }
    }
}

fn read_series_replicas(
    blocks: &mut [&mut OpenBlock],
    entries: &[Entry],
    range: TimeRange,
    selection: &Selection,
) -> Result<SeriesReplicas, String> {
    let mut replicas = SeriesReplicas::default();
    for entry in entries {
        blocks[entry.block as usize].read_series_samples_into_replicas(
            entry.id.into(),
            range,
            selection,
            &mut replicas,
        )?;
    }
    Ok(replicas)
}

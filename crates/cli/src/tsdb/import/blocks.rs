//! Blocks as a source: merges the series of blocks that overlap, and takes each from one replica at a time.
//!
//! An index is sorted by metric name, and series are sent by target, so a window's series are sorted by their key first.
//! That also brings together the entries of one series. If there are too many to sort at once, the indexes are scanned again
//! for each range of keys.

use model::TimeRange;

use super::block::{OpenBlock, chunk_overlap};
use super::catalog::Block;
use super::collisions::{self, CollisionCandidates, SurveyedBlock};
use super::entries::{Entry, MAX_ENTRIES, SmallestEntries};
use super::label_policy::AMBIGUOUS_LABEL;
use super::merge::{MergeReport, Replicas};
use super::progress::Progress;
use super::retention::RetentionCheck;
use super::selection::{Selection, format_series};
use super::slow_series::{SlowSampleFinder, SlowSamples};
use super::source::{Emit, Plan, Purpose, Source, Survey, Window, intersection, union};
use super::target_replicas::TargetReplicaCheck;

/// The total size of the symbol caches of all blocks that are read together.
pub(super) const SYMBOL_CACHE_BYTES: usize = 32 << 20;
/// How far beyond a window the replicas of a sparse series are read from the blocks of that window.
const CONTEXT_MS: i64 = 25 * super::HOUR_MS;

pub(super) struct Blocks {
    /// The blocks, in the order of the catalog.
    blocks: Vec<BlockState>,
    selection: Selection,
    /// The slow samples of the blocks that have replicas. Filled by `check_samples`.
    slow_samples: SlowSamples,
    report: MergeReport,
}

struct BlockState {
    block: Block,
    /// The time range of the block's selected chunks. Set by the survey.
    range: Option<TimeRange>,
    /// Whether the block or any of its series has a replica label. Complete after the survey.
    has_replicas: bool,
    open: Option<OpenBlock>,
}

impl Blocks {
    pub(super) fn new(blocks: Vec<Block>, selection: Selection) -> Self {
        let initial_state = |block: Block| BlockState {
            has_replicas: !block.replica.is_empty(),
            block,
            range: None,
            open: None,
        };
        Self {
            blocks: blocks.into_iter().map(initial_state).collect(),
            selection,
            slow_samples: SlowSamples::default(),
            report: MergeReport::default(),
        }
    }

    /// Returns a plan with one window per block, for the progress of a pass that reads block by
    /// block.
    fn one_step_per_block(&self) -> Plan {
        let step = |BlockState { block, .. }: &BlockState| Window {
            range: TimeRange::closed(block.meta.min_time, block.meta.max_time),
            work: 1,
        };
        Plan { windows: self.blocks.iter().map(step).collect() }
    }
}

impl Source for Blocks {
    fn identity(&self) -> String {
        let describe = |BlockState { block, .. }: &BlockState| {
            format!("{} {:?} {:?};", block.meta.ulid, block.external, block.replica)
        };
        self.blocks.iter().map(describe).collect()
    }

    fn survey(&mut self, retention: &mut RetentionCheck) -> Result<Plan, String> {
        let selection = &self.selection;
        let candidates = CollisionCandidates::new(self.blocks.iter().map(|state| &state.block), selection)?;
        let mut survey = Survey::default();
        let mut surveyed = Vec::new();

        let steps = self.one_step_per_block();
        let mut progress = Progress::new("reading indexes", &steps);

        for (BlockState { block, range: selected, has_replicas, .. }, step) in
            self.blocks.iter_mut().zip(&steps.windows)
        {
            progress.begin_window(step);
            let block = &*block;
            let mut has_candidates = false;
            let mut open = OpenBlock::new(block)?;
            open.reset_caches(SYMBOL_CACHE_BYTES);
            open.scan_series(selection.range, selection, |entry, series| {
                if block.is_replica_ambiguous && series.original.get(AMBIGUOUS_LABEL).is_some() {
                    return Err(format!(
                        "the label {AMBIGUOUS_LABEL} of {} may name a replica of an HA pair. Nothing was written. Pass \
                         --replica-label for each --query.replica-label of Thanos; other labels are kept",
                        format_series(&series.original)
                    ));
                }
                *has_replicas |= !series.replica.is_empty();
                has_candidates = has_candidates || candidates.contains(block, series, selection);

                for range in entry.chunks.iter().filter_map(|chunk| chunk_overlap(chunk, selection.range)) {
                    survey.add(range)?;
                    retention.add(&series.labels, range);
                    *selected = Some(selected.map_or(range, |so_far| union(so_far, range)));
                }
                Ok(())
            })?;
            surveyed.extend(selected.map(|range| SurveyedBlock { block, range, has_candidates }));
            progress.advance(1, 0);
        }
        progress.finish();

        collisions::check_collisions(&surveyed, &candidates, selection)?;
        survey.finish()
    }

    fn check_samples(&mut self, purpose: Purpose) -> Result<(), String> {
        let steps = self.one_step_per_block();
        let mut progress = Progress::new("checking samples", &steps);
        let mut steps = steps.windows.iter();

        for group in self.blocks.chunk_by(|a, b| a.block.external == b.block.external) {
            let has_replicas = group.iter().any(|state| state.has_replicas);
            for (state, step) in group.iter().zip(&mut steps) {
                progress.begin_window(step);
                if state.range.is_some() && (has_replicas || purpose == Purpose::Write) {
                    let slow_samples = has_replicas.then_some(&mut self.slow_samples);
                    decode_block(&state.block, &self.selection, slow_samples, &mut progress)?;
                }
            }
        }
        progress.finish();

        self.slow_samples.sort();
        Ok(())
    }

    fn read(&mut self, range: TimeRange, emit: &mut Emit<'_>) -> Result<(), String> {
        for group in self.blocks.chunk_by_mut(|a, b| a.block.external == b.block.external) {
            let margin = if group.iter().any(|state| state.has_replicas) { CONTEXT_MS } else { 0 };
            let context = TimeRange {
                after: range.after.saturating_sub(margin),
                until: range.until.saturating_add(margin),
            };

            let mut blocks = Vec::new();
            for BlockState { block, range: selected, open, .. } in group {
                if selected.and_then(|selected| intersection(selected, range)).is_none() {
                    *open = None;
                    continue;
                }
                let opened = open.take().map_or_else(|| OpenBlock::new(block), Ok)?;
                blocks.push(open.insert(opened));
            }

            let cache_bytes = SYMBOL_CACHE_BYTES / blocks.len().max(1);
            blocks.iter_mut().for_each(|open| open.reset_caches(cache_bytes));
            read_block_group(
                &mut blocks,
                range,
                context,
                &self.selection,
                &self.slow_samples,
                &mut self.report,
                emit,
            )?;
            blocks.iter_mut().for_each(|open| open.reset_caches(0));
        }
        Ok(())
    }

    fn take_report(&mut self) -> MergeReport {
        std::mem::take(&mut self.report)
    }
}

/// Decodes and checks every selected chunk of `block`, and collects the slow samples if they are needed.
fn decode_block(
    block: &Block,
    selection: &Selection,
    mut slow_samples: Option<&mut SlowSamples>,
    progress: &mut Progress,
) -> Result<(), String> {
    let mut open = OpenBlock::new(block)?;
    open.reset_caches(SYMBOL_CACHE_BYTES);

    let mut target_replicas = TargetReplicaCheck::default();
    let mut position = 0;
    while let Some(series) = open.next_selected(&mut position, selection.range, selection)? {
        let mut finder = SlowSampleFinder::default();
        // For the blocks of Thanos Receive, the user already had to state what the `replica` label
        // means.
        let mut needs_check = !block.is_from_receive;
        open.visit_chunks(&series, selection.range, |chunk| {
            progress.advance(0, chunk.timestamps.len());
            if slow_samples.is_some() {
                finder.add_chunk(chunk);
            }
            if std::mem::take(&mut needs_check) {
                target_replicas.check(&series, chunk)?;
            }
            Ok(())
        })?;

        if let Some(slow_samples) = &mut slow_samples {
            slow_samples.add_series(&series.labels, (series.replica, block.replica.clone()), finder);
        }
    }
    Ok(())
}

/// Emits the samples in `range` of blocks with the same external labels. Sparse series are merged with their samples in
/// `context`, and with their `slow_samples`.
fn read_block_group(
    blocks: &mut [&mut OpenBlock],
    range: TimeRange,
    context: TimeRange,
    selection: &Selection,
    slow_samples: &SlowSamples,
    report: &mut MergeReport,
    emit: &mut Emit<'_>,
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
            let Replicas { chunks, conflicts, .. } = replicas;
            if context != range && replicas.is_sparse() {
                replicas = read_series_replicas(blocks, entries, context, selection)?;
                replicas.conflicts = conflicts;
                replicas.add_neighbours(slow_samples, range);
            }
            emit(replicas.merge(range, report), chunks)?;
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
) -> Result<Replicas, String> {
    let mut replicas = Replicas::default();
    for entry in entries {
        blocks[entry.block as usize].read_series_into(entry.id.into(), range, selection, &mut replicas)?;
    }
    Ok(replicas)
}

//! Applies a write entry of the Raft log to the head: first the new sources (each holds the series
//! of one target), then the new series, then each batch of samples in order.

use std::collections::BTreeMap;

use model::STALE_NAN_BITS;
use model::seam::RejectReason;

use super::outcome::{ApplyError, ApplyOutcome, ApplyScratch, BatchOutcome};
use crate::codec::Reader;
use crate::entry::{
    Base, HistogramRecord, RowHeader, RowSet, RowStarts, ScrapeMarkRecord, SeriesDef, SlotId,
    SourceDef, WriteReader, decode_values, mix_number_into_hash,
};
use crate::head::exemplars::ExemplarDecision;
use crate::head::rows::{append_histogram_to_head, append_sample_row_to_head};
use crate::head::slots::{iter_set_bits, set_bit};
use crate::head::source::{NO_SERIES, Slot, Source};
use crate::head::{Head, day_number_of_timestamp};

/// The maximum number of ids that a log entry may skip when it creates a series or a series group
/// (source). Ids are skipped when an earlier entry that allocated them was never committed.
const MAX_GAP: usize = 1 << 20;

/// The series present in a scrape, as a bitmap of series slots for each source (the series of one
/// target).
type ScrapedSlots = BTreeMap<u32, Vec<u64>>;

/// The state of applying one write entry to a head.
struct WriteApplier<'a> {
    head: &'a mut Head,
    applied: &'a mut ApplyOutcome,
    scratch: &'a mut ApplyScratch,
    /// The log index of the entry, and the current time in ms as the shard derives it from the
    /// leader's timestamps in its log entries.
    index_and_clock: (u64, i64),
    /// The running checksum of the decoded sample rows, compared with the log entry's checksum at
    /// the end.
    checksum: u64,
    last_timestamp: i64,
    last_day: Option<i64>,
    previous_source: u32,
}

/// Applies the decoded write entry with the log index `index` to `head`, and records the outcome in
/// `applied`.
pub(in crate::shard) fn apply_write_entry_to_head(
    head: &mut Head,
    index: u64,
    mut write: WriteReader<'_>,
    applied: &mut ApplyOutcome,
    scratch: &mut ApplyScratch,
) -> Result<(), ApplyError> {
    for def in std::mem::take(&mut write.sources) {
        create_series_group_for_target_in_head(head, &def)?;
    }
    for def in std::mem::take(&mut write.series) {
        create_series_in_head(head, &def)?;
    }

    scratch.previous.0.clear();
    scratch.previous.1.clear();
    let index_and_clock = (
        index,
        head.shard_time_after_log_entry(applied.header.now_ms),
    );
    let mut applier = WriteApplier {
        head,
        applied,
        scratch,
        index_and_clock,
        checksum: 0,
        last_timestamp: 0,
        last_day: None,
        previous_source: u32::MAX,
    };

    for _ in 0..write.n_batches {
        applier.apply_batch_to_head(&mut write)?;
    }
    write.verify_hash_and_finish(applier.checksum)?;
    Ok(())
}

impl WriteApplier<'_> {
    fn apply_batch_to_head(&mut self, write: &mut WriteReader<'_>) -> Result<(), ApplyError> {
        let (batch, n_rows) = write.read_batch_header()?;
        let mut outcome = BatchOutcome {
            written: batch.already_applied,
            ..BatchOutcome::default()
        };
        let mut seen = batch.mark.is_some().then(ScrapedSlots::new);
        let mut starts = batch.starts.iter().peekable();

        for number in 0..n_rows {
            let starts = starts.next_if(|starts| starts.row as usize == number);
            self.apply_next_sample_row(write.row_reader(), starts, &mut outcome, seen.as_mut())?;
        }
        self.append_histograms_to_head(write, &mut outcome, seen.as_mut())?;
        self.append_exemplars_to_head(write, &mut outcome)?;

        if let (Some(mark), Some(seen)) = (&batch.mark, seen) {
            self.mark_unscraped_series_stale(mark, seen)?;
        }
        if !batch.metadata.is_empty() {
            let tenant = self.head.get_or_add_tenant(&batch.tenant)?;
            for item in batch.metadata {
                self.head.add_metadata(tenant, item);
            }
        }

        self.applied.batches.push(outcome);
        Ok(())
    }

    /// Decodes the log entry's next row (the samples of one target at one timestamp) and merges it
    /// into that target's data in the head.
    fn apply_next_sample_row(
        &mut self,
        reader: &mut Reader<'_>,
        starts: Option<&RowStarts>,
        outcome: &mut BatchOutcome,
        seen: Option<&mut ScrapedSlots>,
    ) -> Result<(), ApplyError> {
        let Self {
            head,
            applied,
            scratch: work,
            index_and_clock,
            ..
        } = self;
        let row = RowHeader::decode(reader, self.last_timestamp)?;
        self.last_timestamp = row.timestamp;
        let day = day_number_of_timestamp(row.timestamp);
        if self.last_day != Some(day) {
            self.last_day = Some(day);
            applied.days.insert(day);
        }

        let Some(source) = head.sources.get_mut(row.source) else {
            return Err(ApplyError::Inconsistent(format!(
                "row of source {} that does not exist",
                row.source
            )));
        };
        resolve_series_indexes_of_sample_row(source, &row, &mut work.slots)?;
        look_up_base_values_for_sample_decoding(source, &row, self.previous_source, work)?;
        work.values.clear();
        decode_values(reader, &work.bases, &mut work.values)?;

        let mut checksum = mix_number_into_hash(
            mix_number_into_hash(self.checksum, u64::from(row.source)),
            row.timestamp as u64,
        );
        for (slot, value) in work.slots.iter().zip(&work.values) {
            checksum = mix_number_into_hash(checksum, value.wrapping_add(u64::from(*slot)));
        }
        let starts = match starts {
            None => None,
            Some(encoded) => {
                let extras = source.extras.as_deref();
                let newest = |slot| extras.map_or(0, |extras| extras.newest_start_timestamp(slot));
                encoded.resolve_start_timestamps(&work.slots, newest, &mut work.starts)?;
                checksum = work.starts.iter().fold(checksum, |checksum, start| {
                    mix_number_into_hash(checksum, *start as u64)
                });
                Some(&work.starts[..])
            }
        };
        self.checksum = checksum;

        head.record_delayed_sample_arrival(
            row.source,
            &work.slots,
            row.timestamp,
            index_and_clock.1,
        );
        head.rewind_far_future_series_timestamps(
            row.source,
            &work.slots,
            row.timestamp,
            *index_and_clock,
        );
        let source = &mut head.sources[row.source];
        let cells = (&work.slots[..], &work.values[..]);
        let result = append_sample_row_to_head(
            source,
            row.timestamp,
            cells,
            starts,
            *index_and_clock,
            &mut work.rows,
        );
        work.changes
            .add_samples(row.source, &work.slots, row.timestamp, index_and_clock.1);
        outcome.written.samples += result.written;
        applied.out_of_order_samples += result.out_of_order;
        head.changes.out_of_order_samples += result.out_of_order as usize;
        for (slot, reason) in result.rejected {
            outcome
                .rejected
                .push(((row.source, slot), row.timestamp, reason));
        }

        if let Some(seen) = seen {
            let bits = seen.entry(row.source).or_default();
            for slot in &work.slots {
                set_bit(bits, *slot);
            }
        }

        std::mem::swap(&mut work.previous.0, &mut work.slots);
        std::mem::swap(&mut work.previous.1, &mut work.values);
        self.previous_source = row.source;
        self.mark_target_unflushed_and_close_full_sample_buffer(row.source);
        Ok(())
    }

    /// Marks a source (the series of one target) as changed, and closes its tile (its recent rows
    /// of samples) if the tile is full.
    fn mark_target_unflushed_and_close_full_sample_buffer(&mut self, source: u32) {
        let is_full = self.head.sources[source].is_head_tile_full();
        self.head.mark_target_source_unflushed(source);
        if is_full {
            self.head
                .close_open_sample_tile(source, self.index_and_clock.0);
        }
    }

    /// Appends the histogram samples of a batch to the head. For a scrape, also marks their series
    /// as scraped in `seen`.
    fn append_histograms_to_head(
        &mut self,
        write: &mut WriteReader<'_>,
        outcome: &mut BatchOutcome,
        mut seen: Option<&mut ScrapedSlots>,
    ) -> Result<(), ApplyError> {
        for _ in 0..write.read_histogram_count()? {
            let sources = &self.head.sources;
            let newest = |(source, slot): SlotId| {
                sources
                    .get(source)?
                    .extras
                    .as_deref()?
                    .newest_histogram(slot)
                    .cloned()
            };
            let mut record = write.next_histogram(newest)?;
            let HistogramRecord {
                slot: (id, slot),
                timestamp,
                start,
                ..
            } = record;
            check_series_slot_exists(self.head, id, slot)?;

            self.applied.days.insert(day_number_of_timestamp(timestamp));
            self.scratch
                .changes
                .add_samples(id, &[slot], timestamp, self.index_and_clock.1);
            self.head
                .record_delayed_sample_arrival(id, &[slot], timestamp, self.index_and_clock.1);
            self.head.rewind_far_future_series_timestamps(
                id,
                &[slot],
                timestamp,
                self.index_and_clock,
            );
            let source = &mut self.head.sources[id];
            match append_histogram_to_head(
                source,
                (slot, timestamp),
                &mut record.histogram,
                start,
                self.index_and_clock,
            ) {
                Ok(is_out_of_order) => {
                    outcome.written.histograms += 1;
                    self.applied.out_of_order_samples += u64::from(is_out_of_order);
                    self.head.changes.out_of_order_samples += usize::from(is_out_of_order);
                }
                Err(reason) => outcome.rejected.push(((id, slot), timestamp, reason)),
            }
            write.finish_histogram(record);

            if let Some(seen) = &mut seen {
                set_bit(seen.entry(id).or_default(), slot);
            }
            self.mark_target_unflushed_and_close_full_sample_buffer(id);
        }
        Ok(())
    }

    /// Appends the exemplars of a batch to the head.
    fn append_exemplars_to_head(
        &mut self,
        write: &mut WriteReader<'_>,
        outcome: &mut BatchOutcome,
    ) -> Result<(), ApplyError> {
        for _ in 0..write.read_exemplar_count()? {
            let ((source, slot), exemplar) = write.next_exemplar()?;
            check_series_slot_exists(self.head, source, slot)?;
            let timestamp = exemplar.timestamp;
            let reason = match self.head.add_exemplar(source, slot, exemplar) {
                Some(ExemplarDecision::New | ExemplarDecision::Duplicate) => {
                    outcome.written.exemplars += 1;
                    continue;
                }
                Some(ExemplarDecision::OutOfOrder { .. }) => RejectReason::OutOfOrderExemplar,
                None => RejectReason::ExemplarWithoutSeries,
            };
            outcome.rejected.push(((source, slot), timestamp, reason));
        }
        Ok(())
    }

    /// Completes a scrape that contained the series in `seen`. The target's other series get
    /// staleness markers.
    fn mark_unscraped_series_stale(
        &mut self,
        mark: &ScrapeMarkRecord,
        mut seen: ScrapedSlots,
    ) -> Result<(), ApplyError> {
        for (source, slot) in &mark.present {
            check_series_slot_exists(self.head, *source, *slot)?;
            set_bit(seen.entry(*source).or_default(), *slot);
        }
        for (source, slot) in &mark.untracked {
            if let Some(word) = seen
                .get_mut(source)
                .and_then(|bits| bits.get_mut(*slot as usize / 64))
            {
                *word &= !(1 << (slot % 64));
            }
        }

        let seen: Vec<(u32, Vec<u64>)> = seen.into_iter().collect();
        // Each group of series in the head (source) stores which scrape target last wrote its
        // series. Mark all groups of this scrape for the next flush, because that can change even
        // without new samples.
        let target_sources: Vec<u32> = self
            .head
            .targets
            .series_group_ids_of_scrape_target(mark.target)
            .collect();
        seen.iter()
            .map(|(source, _)| *source)
            .chain(target_sources)
            .for_each(|source| self.head.mark_target_source_unflushed(source));

        let timestamp_and_clock = (mark.timestamp, self.index_and_clock.1);
        let missing = self.head.targets.record_scrape(
            mark.target,
            timestamp_and_clock,
            &seen,
            &mut self.head.sources,
        );
        self.head.changes.targets = true;
        self.applied
            .days
            .insert(day_number_of_timestamp(mark.timestamp));
        self.applied.staleness_markers += missing.len() as u64;

        for source_slots in missing.chunk_by(|a, b| a.0 == b.0) {
            let slots: Vec<u32> = source_slots.iter().map(|(_, slot)| *slot).collect();
            let values = vec![STALE_NAN_BITS; slots.len()];
            let id = source_slots[0].0;
            self.scratch
                .changes
                .add_samples(id, &slots, mark.timestamp, self.index_and_clock.1);
            let source = &mut self.head.sources[id];
            append_sample_row_to_head(
                source,
                mark.timestamp,
                (&slots, &values),
                None,
                self.index_and_clock,
                &mut self.scratch.rows,
            );
            self.mark_target_unflushed_and_close_full_sample_buffer(id);
        }
        Ok(())
    }
}

fn create_series_group_for_target_in_head(
    head: &mut Head,
    def: &SourceDef,
) -> Result<(), ApplyError> {
    let tenant = head.get_or_add_tenant(&def.tenant)?;
    if def.id as usize > head.sources.next_id as usize + MAX_GAP {
        return Err(ApplyError::Inconsistent(format!(
            "source {} is far beyond the last",
            def.id
        )));
    }
    let existing = head
        .sources
        .get(def.id)
        .map(|existing| (existing.tenant, existing.key));
    if existing.is_none() {
        head.sources.insert(def.id, Source::new(tenant, def.key));
        head.source_by_key.insert((tenant, def.key), def.id);
        head.mark_target_source_unflushed(def.id);
    } else if existing != Some((tenant, def.key)) {
        return Err(ApplyError::Inconsistent(format!(
            "source {} is defined as another",
            def.id
        )));
    }
    Ok(())
}

fn create_series_in_head(head: &mut Head, def: &SeriesDef) -> Result<(), ApplyError> {
    let inconsistent = |reason: &str| {
        Err(ApplyError::Inconsistent(format!(
            "series {}: {reason}",
            def.reference
        )))
    };
    let Some(tenant) = head
        .sources
        .get(def.source)
        .map(|s| s.tenant)
        .filter(|_| head.sources.exists_and_is_not_retired(def.source))
    else {
        return inconsistent("its source does not exist");
    };

    if let Some(sid) = head.series.find_any_by_ref(def.reference) {
        let is_same = head.series.series_location_in_head(sid) == (def.source, def.slot)
            && head.series_labels(sid) == def.labels;
        return if is_same {
            Ok(())
        } else {
            inconsistent("its ref belongs to another series")
        };
    }
    if head
        .find_series(tenant, def.labels.hash128(), &def.labels)
        .is_some()
    {
        return inconsistent("its labels have another ref");
    }
    if head.is_implausible_series_ref(def.reference) {
        return inconsistent("its ref is far beyond the last");
    }

    let source = &mut head.sources[def.source];
    if def.slot as usize > source.slots.len() + MAX_GAP {
        return inconsistent("its slot is far beyond the last");
    }
    source.ensure_series_slot_exists(def.slot);
    let slot = &mut source.slots[def.slot as usize];
    if slot.series != NO_SERIES {
        return inconsistent("its slot is taken");
    }

    slot.series = head.series.insert(
        (tenant, &def.labels),
        def.reference,
        (def.source, def.slot),
        false,
    );
    let sid = slot.series;
    head.indexes[tenant as usize].insert(sid, &def.labels);
    head.next_ref = head.next_ref.max(def.reference.saturating_add(1));
    head.changes.series.push(sid);
    head.mark_target_source_unflushed(def.source);
    Ok(())
}

fn check_series_slot_exists(head: &Head, source: u32, slot: u32) -> Result<(), ApplyError> {
    let existing = head
        .sources
        .get(source)
        .and_then(|s| s.slots.get(slot as usize));
    if !existing.is_some_and(Slot::was_ever_assigned_series) {
        return Err(ApplyError::Inconsistent(format!(
            "slot {slot} of source {source} does not exist"
        )));
    }
    Ok(())
}

fn resolve_series_indexes_of_sample_row(
    source: &Source,
    row: &RowHeader,
    slots: &mut Vec<u32>,
) -> Result<(), ApplyError> {
    slots.clear();
    if let Base::Applied { revision } = row.base
        && revision != source.revision
    {
        return Err(ApplyError::Inconsistent(format!(
            "row of source {} is encoded against revision {revision}, the source is at {}",
            row.source, source.revision
        )));
    }

    match &row.set {
        RowSet::Same => slots.extend(iter_set_bits(&source.last_row_slots)),
        RowSet::Slots(listed) => slots.extend_from_slice(listed),
    }

    let all_exist = slots.iter().all(|s| {
        source
            .slots
            .get(*s as usize)
            .is_some_and(Slot::was_ever_assigned_series)
    });
    if !all_exist {
        return Err(ApplyError::Inconsistent(format!(
            "row of source {} has a slot that does not exist",
            row.source
        )));
    }
    Ok(())
}

fn look_up_base_values_for_sample_decoding(
    source: &Source,
    row: &RowHeader,
    previous_source: u32,
    scratch: &mut ApplyScratch,
) -> Result<(), ApplyError> {
    let bases = &mut scratch.bases;
    bases.clear();
    match row.base {
        Base::Absolute => bases.resize(scratch.slots.len(), 0),
        Base::Applied { .. } => bases.extend(
            scratch
                .slots
                .iter()
                .map(|slot| source.slots[*slot as usize].bits),
        ),
        Base::Previous if previous_source != row.source => {
            return Err(ApplyError::Inconsistent(
                "row is encoded against a row of another source".into(),
            ));
        }
        Base::Previous => push_base_values_from_previous_row(
            &scratch.slots,
            &scratch.previous.0,
            &scratch.previous.1,
            bases,
        ),
    }
    Ok(())
}

/// Appends to `bases` the value that each series in `slots` is encoded against: its value in the
/// previous row of samples, or 0 if that row lacks the series.
pub(crate) fn push_base_values_from_previous_row(
    slots: &[u32],
    previous: &[u32],
    values: &[u64],
    bases: &mut Vec<u64>,
) {
    let mut position = 0;
    for slot in slots {
        while previous.get(position).is_some_and(|p| p < slot) {
            position += 1;
        }
        bases.push(if previous.get(position) == Some(slot) {
            values[position]
        } else {
            0
        });
    }
}

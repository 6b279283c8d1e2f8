//! Applies the write of a log entry to a head: sources, series, then batch after batch.

use std::collections::BTreeMap;

use model::STALE_NAN_BITS;
use model::seam::RejectReason;

use super::outcome::{ApplyError, ApplyOutcome, ApplyWork, BatchOutcome};
use crate::codec::Reader;
use crate::entry::{
    Base, HistogramRecord, MarkRecord, RowHead, RowSet, RowStarts, SeriesDef, SlotId, SourceDef, WriteReader,
    decode_values, fold,
};
use crate::head::exemplars::ExemplarDecision;
use crate::head::rows::{apply_histogram, apply_row};
use crate::head::slots::{ones, set_bit};
use crate::head::source::{NO_SERIES, Slot, Source};
use crate::head::{Head, day_of};

/// The most that an entry may skip ahead in numbers of sources or slots: numbers of plans that were never committed.
const MAX_GAP: usize = 1 << 20;

/// Slots that a scrape had, as bits by source.
type Seen = BTreeMap<u32, Vec<u64>>;

/// A write on its way into a head.
struct Writing<'a> {
    head: &'a mut Head,
    applied: &'a mut ApplyOutcome,
    work: &'a mut ApplyWork,
    /// Index of the entry, and the clock that it is applied by.
    place: (u64, i64),
    /// What the rows hold, against the entry's own sum.
    check: u64,
    last_timestamp: i64,
    last_day: Option<i64>,
    previous_source: u32,
}

/// Applies `write`, which is the entry at `index`.
pub(in crate::shard) fn apply_write(
    head: &mut Head,
    index: u64,
    mut write: WriteReader<'_>,
    applied: &mut ApplyOutcome,
    work: &mut ApplyWork,
) -> Result<(), ApplyError> {
    for def in std::mem::take(&mut write.sources) {
        define_source(head, &def)?;
    }
    for def in std::mem::take(&mut write.series) {
        define_series(head, &def)?;
    }
    work.previous.0.clear();
    work.previous.1.clear();
    let place = (index, head.clock_at(applied.head.now_ms));
    let mut writing = Writing {
        head,
        applied,
        work,
        place,
        check: 0,
        last_timestamp: 0,
        last_day: None,
        previous_source: u32::MAX,
    };
    for _ in 0..write.n_batches {
        writing.batch(&mut write)?;
    }
    write.finish(writing.check)?;
    Ok(())
}

impl Writing<'_> {
    fn batch(&mut self, write: &mut WriteReader<'_>) -> Result<(), ApplyError> {
        let (batch, n_rows) = write.batch()?;
        let mut outcome = BatchOutcome { written: batch.repeated, ..BatchOutcome::default() };
        let mut seen = batch.mark.is_some().then(Seen::new);
        let mut starts = batch.starts.iter().peekable();
        for number in 0..n_rows {
            let starts = starts.next_if(|starts| starts.row as usize == number);
            self.row(write.rows(), starts, &mut outcome, seen.as_mut())?;
        }
        self.histograms(write, &mut outcome, seen.as_mut())?;
        self.exemplars(write, &mut outcome)?;
        if let (Some(mark), Some(seen)) = (&batch.mark, seen) {
            self.mark(mark, seen)?;
        }
        if !batch.metadata.is_empty() {
            let tenant = self.head.tenant(&batch.tenant)?;
            for item in batch.metadata {
                self.head.add_metadata(tenant, item);
            }
        }
        self.applied.batches.push(outcome);
        Ok(())
    }

    /// Reads a row and merges it into its source.
    fn row(
        &mut self,
        reader: &mut Reader<'_>,
        starts: Option<&RowStarts>,
        outcome: &mut BatchOutcome,
        seen: Option<&mut Seen>,
    ) -> Result<(), ApplyError> {
        let Self { head, applied, work, place, .. } = self;
        let row = RowHead::read(reader, self.last_timestamp)?;
        self.last_timestamp = row.timestamp;
        let day = day_of(row.timestamp);
        if self.last_day != Some(day) {
            self.last_day = Some(day);
            applied.days.insert(day);
        }
        let Some(source) = head.sources.get_mut(row.source) else {
            return Err(ApplyError::Misfit(format!("row of source {} that does not exist", row.source)));
        };
        row_slots(source, &row, &mut work.slots)?;
        row_bases(source, &row, self.previous_source, work)?;
        work.values.clear();
        decode_values(reader, &work.bases, &mut work.values)?;
        let mut check = fold(fold(self.check, u64::from(row.source)), row.timestamp as u64);
        for (slot, value) in work.slots.iter().zip(&work.values) {
            check = fold(check, value.wrapping_add(u64::from(*slot)));
        }
        let starts = match starts {
            None => None,
            Some(told) => {
                let extras = source.extras.as_deref();
                let newest = |slot| extras.map_or(0, |extras| extras.newest_start(slot));
                told.resolve(&work.slots, newest, &mut work.starts)?;
                check = work.starts.iter().fold(check, |check, start| fold(check, *start as u64));
                Some(&work.starts[..])
            }
        };
        self.check = check;
        head.note_arrival(row.source, &work.slots, row.timestamp, place.1);
        head.let_go(row.source, &work.slots, row.timestamp, *place);
        let source = &mut head.sources[row.source];
        let cells = (&work.slots[..], &work.values[..]);
        let result = apply_row(source, row.timestamp, cells, starts, *place, &mut work.rows);
        outcome.written.samples += result.written;
        applied.late += result.late;
        head.changes.late_samples += result.late as usize;
        for (slot, reason) in result.rejected {
            outcome.rejected.push(((row.source, slot), row.timestamp, reason));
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
        self.changed(row.source);
        Ok(())
    }

    /// Takes note that a source has changed; closes its tile when that is full.
    fn changed(&mut self, source: u32) {
        let is_full = self.head.sources[source].is_full();
        self.head.touch(source);
        if is_full {
            self.head.close(source, self.place.0);
        }
    }

    /// Applies the histograms of a batch; takes note in `seen` which slots they are of.
    fn histograms(
        &mut self,
        write: &mut WriteReader<'_>,
        outcome: &mut BatchOutcome,
        mut seen: Option<&mut Seen>,
    ) -> Result<(), ApplyError> {
        for _ in 0..write.n_histograms()? {
            let sources = &self.head.sources;
            let newest =
                |(source, slot): SlotId| sources.get(source)?.extras.as_deref()?.newest(slot).cloned();
            let HistogramRecord { slot: (id, slot), timestamp, start, histogram } =
                write.histogram(newest)?;
            check_slot(self.head, id, slot)?;
            self.applied.days.insert(day_of(timestamp));
            self.head.note_arrival(id, &[slot], timestamp, self.place.1);
            self.head.let_go(id, &[slot], timestamp, self.place);
            let source = &mut self.head.sources[id];
            match apply_histogram(source, (slot, timestamp), histogram, start, self.place) {
                Ok(late) => {
                    outcome.written.histograms += 1;
                    self.applied.late += u64::from(late);
                    self.head.changes.late_samples += usize::from(late);
                }
                Err(reason) => outcome.rejected.push(((id, slot), timestamp, reason)),
            }
            if let Some(seen) = &mut seen {
                set_bit(seen.entry(id).or_default(), slot);
            }
            self.changed(id);
        }
        Ok(())
    }

    /// Applies the exemplars of a batch.
    fn exemplars(
        &mut self,
        write: &mut WriteReader<'_>,
        outcome: &mut BatchOutcome,
    ) -> Result<(), ApplyError> {
        for _ in 0..write.n_exemplars()? {
            let ((source, slot), exemplar) = write.exemplar()?;
            check_slot(self.head, source, slot)?;
            let timestamp = exemplar.timestamp;
            match self.head.add_exemplar(source, slot, exemplar) {
                ExemplarDecision::New | ExemplarDecision::Repeated => outcome.written.exemplars += 1,
                ExemplarDecision::OutOfOrder => {
                    outcome.rejected.push(((source, slot), timestamp, RejectReason::OutOfOrderExemplar));
                }
            }
        }
        Ok(())
    }

    /// Ends a scrape that had `seen`: what else its target feeds gets staleness markers.
    fn mark(&mut self, mark: &MarkRecord, mut seen: Seen) -> Result<(), ApplyError> {
        for (source, slot) in &mark.present {
            check_slot(self.head, *source, *slot)?;
            set_bit(seen.entry(*source).or_default(), *slot);
        }
        for (source, slot) in &mark.untracked {
            if let Some(word) = seen.get_mut(source).and_then(|bits| bits.get_mut(*slot as usize / 64)) {
                *word &= !(1 << (slot % 64));
            }
        }
        let seen: Vec<(u32, Vec<u64>)> = seen.into_iter().collect();
        // Who owns a slot is stored with its source, also where no row changes it.
        let fed: Vec<u32> = self.head.targets.sources_of(mark.target).collect();
        seen.iter().map(|(source, _)| *source).chain(fed).for_each(|source| self.head.touch(source));
        let at = (mark.timestamp, self.place.1);
        let missing = self.head.targets.scraped(mark.target, at, &seen, &mut self.head.sources);
        self.head.changes.targets = true;
        self.applied.days.insert(day_of(mark.timestamp));
        self.applied.markers += missing.len() as u64;
        for of_source in missing.chunk_by(|a, b| a.0 == b.0) {
            let slots: Vec<u32> = of_source.iter().map(|(_, slot)| *slot).collect();
            let values = vec![STALE_NAN_BITS; slots.len()];
            let id = of_source[0].0;
            let source = &mut self.head.sources[id];
            apply_row(source, mark.timestamp, (&slots, &values), None, self.place, &mut self.work.rows);
            self.changed(id);
        }
        Ok(())
    }
}

fn define_source(head: &mut Head, def: &SourceDef) -> Result<(), ApplyError> {
    let tenant = head.tenant(&def.tenant)?;
    if def.id as usize > head.sources.next_id as usize + MAX_GAP {
        return Err(ApplyError::Misfit(format!("source {} is far beyond the last", def.id)));
    }
    let known = head.sources.get(def.id).map(|known| (known.tenant, known.key));
    if known.is_none() {
        head.sources.insert(def.id, Source::new(tenant, def.key));
        head.by_key.insert((tenant, def.key), def.id);
        head.touch(def.id);
    } else if known != Some((tenant, def.key)) {
        return Err(ApplyError::Misfit(format!("source {} is defined as another", def.id)));
    }
    Ok(())
}

fn define_series(head: &mut Head, def: &SeriesDef) -> Result<(), ApplyError> {
    let misfit = |what: &str| Err(ApplyError::Misfit(format!("series {}: {what}", def.reference)));
    let Some(tenant) =
        head.sources.get(def.source).map(|s| s.tenant).filter(|_| head.sources.is_open(def.source))
    else {
        return misfit("its source does not exist");
    };
    if let Some(sid) = head.series.by_any_ref(def.reference) {
        let same = head.series.place(sid) == (def.source, def.slot) && head.labels(sid) == def.labels;
        return if same { Ok(()) } else { misfit("its ref belongs to another series") };
    }
    if head.find_series(tenant, def.labels.hash128(), &def.labels).is_some() {
        return misfit("its labels have another ref");
    }
    if head.is_far_ref(def.reference) {
        return misfit("its ref is far beyond the last");
    }
    let source = &mut head.sources[def.source];
    if def.slot as usize > source.slots.len() + MAX_GAP {
        return misfit("its slot is far beyond the last");
    }
    source.reserve_slot(def.slot);
    let slot = &mut source.slots[def.slot as usize];
    if slot.series != NO_SERIES {
        return misfit("its slot is taken");
    }
    slot.series = head.series.insert((tenant, &def.labels), def.reference, (def.source, def.slot), false);
    let sid = slot.series;
    head.indexes[tenant as usize].insert(sid, &def.labels);
    head.next_ref = head.next_ref.max(def.reference.saturating_add(1));
    head.changes.series.push(sid);
    head.touch(def.source);
    Ok(())
}

fn check_slot(head: &Head, source: u32, slot: u32) -> Result<(), ApplyError> {
    let known = head.sources.get(source).and_then(|s| s.slots.get(slot as usize));
    if !known.is_some_and(Slot::is_known) {
        return Err(ApplyError::Misfit(format!("slot {slot} of source {source} does not exist")));
    }
    Ok(())
}

fn row_slots(source: &Source, row: &RowHead, slots: &mut Vec<u32>) -> Result<(), ApplyError> {
    slots.clear();
    if let Base::Applied { revision } = row.base
        && revision != source.revision
    {
        return Err(ApplyError::Misfit(format!(
            "row of source {} is encoded against revision {revision}, the source is at {}",
            row.source, source.revision
        )));
    }
    match &row.set {
        RowSet::Same => slots.extend(ones(&source.last_set)),
        RowSet::Slots(given) => slots.extend_from_slice(given),
    }
    let known = slots.iter().all(|s| source.slots.get(*s as usize).is_some_and(Slot::is_known));
    if !known {
        return Err(ApplyError::Misfit(format!(
            "row of source {} has a slot that does not exist",
            row.source
        )));
    }
    Ok(())
}

fn row_bases(
    source: &Source,
    row: &RowHead,
    previous_source: u32,
    work: &mut ApplyWork,
) -> Result<(), ApplyError> {
    let bases = &mut work.bases;
    bases.clear();
    match row.base {
        Base::Absolute => bases.resize(work.slots.len(), 0),
        Base::Applied { .. } => bases.extend(work.slots.iter().map(|slot| source.slots[*slot as usize].bits)),
        Base::Previous if previous_source != row.source => {
            return Err(ApplyError::Misfit("row is encoded against a row of another source".into()));
        }
        Base::Previous => previous_bases(&work.slots, &work.previous.0, &work.previous.1, bases),
    }
    Ok(())
}

/// For each of `slots` its value in the previous row, 0 where that has none.
pub(crate) fn previous_bases(slots: &[u32], previous: &[u32], values: &[u64], bases: &mut Vec<u64>) {
    let mut at = 0;
    for slot in slots {
        while previous.get(at).is_some_and(|p| p < slot) {
            at += 1;
        }
        bases.push(if previous.get(at) == Some(slot) { values[at] } else { 0 });
    }
}

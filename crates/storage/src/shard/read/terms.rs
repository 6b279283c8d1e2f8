//! Label names and values of the series that have samples in a range.
//!
//! One such series suffices for a name or value, and the newest series of an index usually is one, so the work is
//! proportional to the result. The other series are checked only if this *witness* has no samples.

use std::sync::Arc;

use model::seam::{SelectRequest, Terms};
use model::{Failure, StringSet, TimeRange};

use super::pick::{
    Presence, SampleLocation, clip, index_failure, is_deleted, is_whole, locate, presence, times_of,
};
use super::samples::Charge;
use crate::head::{Tombstone, day_of};
use crate::index::{IndexError, SeriesIndex, SharedIndex, Witnesses};
use crate::retention::SeriesFloors;
use crate::shard::day_index::DayIndex;
use crate::shard::{CHUNK, Shard};

/// What a value costs, in samples.
const VALUE_WORK: u64 = 6;

/// A label call on one shard.
struct Search<'a> {
    shard: &'a Shard,
    request: &'a SelectRequest,
    terms: Terms<'a>,
    tenant: u32,
    head_index: Arc<SharedIndex>,
    range: TimeRange,
    tombstones: Arc<Vec<Tombstone>>,
    /// If samples in the range may have expired.
    floors: Option<Arc<SeriesFloors>>,
    /// Every series of the head has samples in a range without end, unless some were deleted.
    is_head_whole: bool,
}

/// The index of the head, or of a day.
enum Index {
    Head,
    Day(i64, DayIndex),
}

impl Shard {
    /// See [`model::seam::SeriesSource::announce_terms`].
    pub(in crate::shard) fn announce_terms(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
    ) -> Result<(), Failure> {
        let (Terms::ValuesOf(name), []) = (terms, &request.matchers[..]) else {
            return request.budget.may_wait();
        };
        let _picking = self.begin_picking(request)?;
        let Some((_, index)) = self.readable()?.head.index_of(&request.tenant) else { return Ok(()) };
        let values = index.read_within(&request.budget)?.n_values(name);
        request.budget.spend(VALUE_WORK * values as u64)
    }

    /// See [`model::seam::SeriesSource::add_terms`].
    pub(in crate::shard) fn add_terms(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        let _picking = self.begin_picking(request)?;
        let search = {
            let head = &self.readable()?.head;
            let Some((tenant, head_index)) = head.index_of(&request.tenant) else { return Ok(()) };
            let (range, tombstones) = (clip(head, request.range), Arc::clone(&head.tombstones));
            let floors = (head.series_floors.highest(&request.tenant) > range.after.saturating_add(1))
                .then(|| Arc::clone(&head.series_floors));
            let is_head_whole = floors.is_none()
                && range.after < head.floor.max(i64::MIN + 1)
                && range.until == i64::MAX
                && tombstones.iter().all(Tombstone::is_replacement)
                && head.sources.iter().all(|source| source.gone.is_empty());
            Search {
                shard: self,
                request,
                terms,
                tenant,
                head_index,
                range,
                tombstones,
                floors,
                is_head_whole,
            }
        };
        let add_day = |day: i64, found: &mut StringSet| {
            request.budget.check()?;
            self.day_indexes(day, search.tenant)?
                .into_iter()
                .try_for_each(|sealed| search.add(&Index::Day(day, sealed), found))
        };
        // Before the days are listed: one may be sealed meanwhile.
        let needs_head = !self.is_indexed(search.range);
        // The head and a part of a day may need samples to decide, so they come when little is missing.
        let (whole, partial): (Vec<_>, Vec<_>) =
            self.indexed_days(search.range).into_iter().partition(|day| is_whole(*day, search.range));
        whole.into_iter().try_for_each(|day| add_day(day, found))?;
        if needs_head {
            search.add(&Index::Head, found)?;
        }
        partial.into_iter().try_for_each(|day| add_day(day, found))
    }

    /// Whether the indexes of ended days name every series with samples in `range`, so that the head need not be asked.
    fn is_indexed(&self, range: TimeRange) -> bool {
        let (first, last) = (day_of(range.after.saturating_add(1)), day_of(range.until));
        let known = self.days.known.read();
        // A day without pages may have samples in memory.
        last.saturating_sub(first) < known.len() as i64
            && (first..=last).all(|day| known.get(&day).is_some_and(|day| day.sealed))
    }
}

impl Search<'_> {
    /// Adds what `index` has beyond `found`.
    fn add(&self, index: &Index, found: &mut StringSet) -> Result<(), Failure> {
        let matchers = &self.request.matchers;
        let (matching, Witnesses { terms, series }) = self.ask(index, |labels| {
            let mut matching = (!matchers.is_empty()).then(|| labels.select(matchers)).transpose()?;
            if let (Some(floors), Index::Day(day, _)) = (&self.floors, index) {
                *matching.get_or_insert_with(|| labels.all().into_owned()) -=
                    floors.expired(&self.request.tenant, labels, *day)?;
            }
            let witnesses = labels.witnesses(self.terms, matching.as_ref(), &|term| !found.contains(term))?;
            Ok((matching, witnesses))
        })?;
        if series.is_empty() {
            return Ok(());
        }
        let mut has_samples = vec![false; terms.len()];
        let mut asked: Vec<(usize, u32)> = series.iter().copied().enumerate().collect();
        asked.chunks(CHUNK).try_for_each(|part| self.decide(index, part, &mut has_samples))?;
        asked.clear();
        for (at, (term, witness)) in terms.iter().zip(&series).enumerate() {
            if has_samples[at] {
                continue;
            }
            self.request.budget.check()?;
            let mut others = self.ask(index, |index| index.having(self.terms, term))?;
            self.request.budget.spend(VALUE_WORK * others.len())?;
            others.remove(*witness);
            if let Some(matching) = &matching {
                others &= matching;
            }
            for series in others.iter().rev() {
                asked.push((at, series));
                if asked.len() == CHUNK {
                    self.decide(index, &std::mem::take(&mut asked), &mut has_samples)?;
                    if has_samples[at] {
                        break;
                    }
                }
            }
        }
        self.decide(index, &asked, &mut has_samples)?;
        found.extend(terms.iter().zip(has_samples).filter_map(|(term, has)| has.then_some(term)));
        Ok(())
    }

    fn ask<T>(
        &self,
        index: &Index,
        question: impl FnOnce(&dyn SeriesIndex) -> Result<T, IndexError>,
    ) -> Result<T, Failure> {
        let answer = match index {
            Index::Head => question(&*self.head_index.read_within(&self.request.budget)?),
            Index::Day(_, sealed) => question(sealed.labels()),
        };
        answer.map_err(|error| index_failure(&error))
    }

    /// Sets `has_samples` for the terms of which one of the series `asked` (position of the term, ordinal) has any.
    fn decide(&self, index: &Index, asked: &[(usize, u32)], has_samples: &mut [bool]) -> Result<(), Failure> {
        self.request.budget.check_after(asked.len())?;
        let mut doubtful: Vec<(SampleLocation, usize, i64)> = Vec::new();
        let mut note = |at: usize, place: SampleLocation, known: Presence, times: TimeRange| match known {
            Presence::None => {}
            Presence::Some if !is_deleted(&self.tombstones, place.reference, times) => has_samples[at] = true,
            Presence::Some | Presence::Unknown => doubtful.push((place, at, times.after.saturating_add(1))),
        };
        match index {
            Index::Head => {
                let head = &self.shard.readable()?.head;
                for ((at, id), (place, known)) in
                    asked.iter().zip(locate(head, asked.iter().map(|(_, id)| *id), self.range))
                {
                    if let Some(floors) = &self.floors {
                        let floor = floors.of(&self.request.tenant, &head.labels(*id));
                        let kept =
                            TimeRange { after: self.range.after.max(floor.saturating_sub(1)), ..self.range };
                        note(*at, place, presence(head, place, kept), kept);
                    } else {
                        note(*at, place, if self.is_head_whole { Presence::Some } else { known }, self.range);
                    }
                }
            }
            Index::Day(day, sealed) => {
                let known = if is_whole(*day, self.range) { Presence::Some } else { Presence::Unknown };
                let locations = sealed.locations(asked.iter().map(|(_, id)| *id))?;
                for ((at, _), (source, slot, reference)) in asked.iter().zip(locations) {
                    note(*at, SampleLocation { source, slot, reference }, known, times_of(*day));
                }
            }
        }
        doubtful.retain(|(_, at, _)| !has_samples[*at]);
        if doubtful.is_empty() {
            return Ok(());
        }
        self.request.budget.may_wait()?;
        doubtful.sort_unstable();
        let charge = Charge::new(&self.request.budget, 0)?;
        let mut samples =
            self.shard.samples(doubtful.iter().map(|(place, ..)| *place), self.request, charge)?;
        for (place, at, floor) in doubtful {
            self.request.budget.check()?;
            has_samples[at] = has_samples[at] || samples.has_any(place, floor)?;
        }
        Ok(())
    }
}

//! A shard as a source of series. A select picks series by the label indexes and visits them in order of source and slot,
//! so each page and each block of a day file is fetched once.

use std::sync::Arc;

use hashbrown::HashMap;
use model::histogram::ResetHint;
use model::seam::{
    Projection, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource, Terms, Windows,
};
use model::{Exemplar, Failure, Histogram, Labels, LogIndex, MetricMetadata, StringSet, TenantId};

use super::pick::{SelectedSeries, clip};
use super::samples::{Charge, Samples};
use crate::page::{Precedence, join};
use crate::shard::Shard;

/// A view of a shard for queries.
#[derive(Debug)]
pub(in crate::shard) struct Reader(pub(in crate::shard) Arc<Shard>);

impl SeriesSource for Reader {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.select_projected(request, &Projection::default())
    }

    fn select_projected<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let _picking = self.0.begin_picking(request)?;
        let mut picks = self.0.pick(request, None, projection)?;
        let charged: u64 =
            picks.iter().map(|p| (p.labels.as_bytes().len() + size_of::<SelectedSeries>()) as u64).sum();
        let charge = Charge::new(&request.budget, charged)?;
        // A cursor over the database costs more than most small selects: many shards have nothing, or all of it at hand.
        let mut samples = None;
        if picks.iter().any(|pick| pick.newest.is_none()) {
            request.budget.check_after(picks.len())?;
            picks.sort_unstable_by_key(|pick| pick.place);
            request.budget.check_after(picks.len())?;
            let places = picks.iter().filter(|pick| pick.newest.is_none()).flat_map(SelectedSeries::places);
            samples = Some(self.0.samples(places.copied(), request, Charge::new(&request.budget, 0)?)?);
        }
        Ok(Box::new(Walk {
            shard: &self.0,
            samples,
            picks: picks.into_iter(),
            windows: projection.windows,
            charge,
        }))
    }

    fn announces_waits(&self) -> bool {
        true
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.0.series_with_data(request, limit)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        Terms::Names.sorted(self, request, limit).map(|all| Vec::from(&all))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        Terms::ValuesOf(name).sorted(self, request, limit).map(|all| Vec::from(&all))
    }

    fn announce_terms(&self, request: &SelectRequest, terms: Terms<'_>) -> Result<(), Failure> {
        self.0.announce_terms(request, terms)
    }

    fn add_terms(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        _limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        self.0.add_terms(request, terms, found)
    }

    fn digest(&self, request: &SelectRequest) -> Result<model::digest::Digest, Failure> {
        self.0.label_digest(request)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let _picking = self.0.picking.read();
        let (of_series, bytes) = {
            let state = self.0.readable()?;
            let head = &state.head;
            let Some(tenant) = head.find_tenant(request.tenant.as_str()) else { return Ok(Vec::new()) };
            let mut of_series: HashMap<u64, Vec<Exemplar>> = HashMap::new();
            let mut bytes = 0;
            for numbered in head.exemplars.in_range(tenant, clip(head, request.range)) {
                bytes += (size_of::<Exemplar>() + numbered.exemplar.labels.as_bytes().len()) as u64;
                of_series.entry(numbered.reference).or_default().push(numbered.exemplar.clone());
            }
            (of_series, bytes)
        };
        let _charge = Charge::new(&request.budget, bytes)?;
        request.budget.check()?;
        // An exemplar may be newer than the newest sample of its series.
        let picks =
            self.0.pick(request, Some(&of_series.keys().copied().collect()), &Projection::default())?;
        let mut all: Vec<SeriesExemplars> = picks
            .into_iter()
            .map(|pick| {
                let found = pick.places().filter_map(|place| of_series.get(&place.reference));
                let mut exemplars: Vec<Exemplar> = found.flatten().cloned().collect();
                exemplars.sort_by_key(|e| e.timestamp);
                SeriesExemplars { labels: pick.labels, exemplars }
            })
            .collect();
        all.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        Ok(all)
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        let state = self.0.readable()?;
        let head = &state.head;
        let Some(tenant) = head.find_tenant(tenant.as_str()) else { return Ok(Vec::new()) };
        Ok(match family {
            Some(family) => head.metadata.of_family(tenant, family).to_vec(),
            None => head.metadata.of_tenant(tenant).cloned().collect(),
        })
    }
}

/// Walks the picked series.
struct Walk<'a> {
    shard: &'a Shard,
    /// `None` where no pick needs it.
    samples: Option<Samples<'a>>,
    picks: std::vec::IntoIter<SelectedSeries>,
    windows: Option<Windows>,
    /// For the picks.
    charge: Charge,
}

impl SeriesIter for Walk<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        out.clear();
        let Some(pick) = self.picks.next() else {
            // What was read while it was found to be wrong is no answer.
            drop(self.shard.readable()?);
            return Ok(false);
        };
        self.charge.budget.check()?;
        let (Some(samples), None) = (&mut self.samples, pick.newest) else {
            out.stamps.extend(pick.newest.map(|(stamp, _)| stamp));
            out.values.extend(pick.newest.map(|(_, value)| value));
            out.labels = pick.labels;
            return Ok(true);
        };
        let windows = self.windows.filter(|_| pick.more.is_empty() && samples.has_files());
        samples.read_place(pick.place, pick.floor, windows.as_ref(), out)?;
        if windows.is_some() && !out.histograms.is_empty() {
            // The reset hint of a histogram depends on the sample before it, which may have been skipped.
            self.windows = None;
            out.clear();
            samples.read_place(pick.place, pick.floor, None, out)?;
        }
        if !pick.more.is_empty() {
            let mut all = vec![(Precedence::in_order(LogIndex(0)), std::mem::take(out))];
            for (rank, place) in (1..).zip(&pick.more) {
                let mut part = SeriesData::default();
                samples.read_place(*place, pick.floor, None, &mut part)?;
                all.push((Precedence::in_order(LogIndex(rank)), part));
            }
            join(&all, out);
        }
        self.charge.budget.spend(out.stamps.len() as u64)?;
        if !out.histograms.is_empty() {
            self.charge.budget.may_wait()?;
            tell_resets(out);
        }
        out.labels = pick.labels;
        Ok(true)
    }
}

/// Says of each histogram what is known about a counter reset before it ([`Histogram::hint_after`]). Of the first one that is what
/// was known when it was stored, since the sample before it is not at hand.
fn tell_resets(out: &mut SeriesData) {
    let mut previous: Option<(u32, Arc<Histogram>)> = None;
    for (row, histogram) in &mut out.histograms {
        let before = previous.take().filter(|(at, _)| at + 1 == *row);
        let hint = match histogram.reset_hint {
            ResetHint::NotReset if *row == 0 => ResetHint::NotReset,
            _ => histogram.hint_after(before.as_ref().map(|(_, before)| &**before)),
        };
        if histogram.reset_hint != hint {
            Arc::make_mut(histogram).reset_hint = hint;
        }
        previous = Some((*row, Arc::clone(histogram)));
    }
}

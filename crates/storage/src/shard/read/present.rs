//! Determines which series have undeleted samples in a range.
//!
//! Indexes are consulted first: the newest sample of a series in the head, and the day of a series in a sealed index.
//! Samples are read only if neither decides it.

use std::sync::Arc;

use model::digest::Digest;
use model::seam::{Projection, QueryBudget, SelectRequest};
use model::{Failure, Labels, TenantId, TimeRange};
use roaring::RoaringBitmap;

use super::pick::{SampleLocation, SelectedSeries, index_failure};
use super::samples::Charge;
use crate::head::Tombstone;
use crate::head::source::NO_SERIES;
use crate::index::SeriesIndex;
use crate::shard::Shard;

impl Shard {
    /// Labels of the series that match and have samples in the range, at most `limit` (0 = all).
    pub(in crate::shard) fn series_with_data(
        &self,
        request: &SelectRequest,
        limit: usize,
    ) -> Result<Vec<Labels>, Failure> {
        let _picking = self.picking.read();
        let mut picks = self.pick(request, None, &Projection::default())?;
        let charged: u64 = picks.iter().map(|p| p.labels.as_bytes().len() as u64 + 16).sum();
        let charge = Charge::new(&request.budget, charged)?;
        if picks.iter().any(|pick| !pick.sure) {
            picks.sort_by_key(|pick| pick.place);
            let unsure = picks.iter().filter(|pick| !pick.sure).flat_map(SelectedSeries::places);
            let mut samples = self.samples(unsure.copied(), request, charge)?;
            let mut kept = Vec::with_capacity(picks.len());
            for pick in picks {
                if limit != 0 && kept.len() == limit {
                    break;
                }
                let mut counts = pick.sure;
                if !counts {
                    request.budget.check()?;
                    for place in pick.places() {
                        counts = counts || samples.has_any(*place, pick.floor)?;
                    }
                }
                if counts {
                    kept.push(pick);
                }
            }
            picks = kept;
        }
        let mut all: Vec<Labels> = picks.into_iter().map(|pick| pick.labels).collect();
        if limit != 0 {
            all.truncate(limit);
        }
        Ok(all)
    }

    /// What the indexes of the head and of the range's days have, whatever the samples.
    pub(in crate::shard) fn label_digest(&self, request: &SelectRequest) -> Result<Digest, Failure> {
        let _picking = self.picking.read();
        let Some((tenant, index)) = self.readable()?.head.index_of(&request.tenant) else {
            return Ok(Digest::default());
        };
        let mut digest = index.read().digest().map_err(|e| index_failure(&e))?;
        for day in self.indexed_days(request.range) {
            request.budget.check()?;
            for sealed in self.day_indexes(day, tenant)? {
                digest.join(sealed.labels().digest().map_err(|e| index_failure(&e))?);
            }
        }
        Ok(digest)
    }

    /// The series of the head (positions) whose samples were all deleted, by tenant. To be called while `picking` is held
    /// for reading.
    pub(in crate::shard) fn deleted_series(&self) -> Vec<RoaringBitmap> {
        let (mut deleted, candidates, tombstones) = {
            let head = &self.state.read().head;
            let mut candidates: Vec<(u32, u32, SampleLocation)> = Vec::new();
            for (id, source) in head.sources.with_ids() {
                for slot in &source.gone {
                    let sid = source.slots.get(*slot as usize).map(|slot| slot.series);
                    if let Some(sid) = sid.filter(|sid| *sid != NO_SERIES) {
                        let place =
                            SampleLocation { source: id, slot: *slot, reference: head.series.reference(sid) };
                        candidates.push((source.tenant, sid, place));
                    }
                }
            }
            (vec![RoaringBitmap::new(); head.tenants.len()], candidates, Arc::clone(&head.tombstones))
        };
        if candidates.is_empty() {
            return deleted;
        }
        let range = TimeRange::ALL;
        let budget = QueryBudget::unlimited();
        let request = SelectRequest { tenant: TenantId::anonymous(), matchers: Vec::new(), range, budget };
        let charge = Charge::new(&request.budget, 0);
        let places = candidates.iter().map(|(.., place)| *place);
        let Ok(mut samples) = charge.and_then(|charge| self.samples(places, &request, charge)) else {
            return deleted;
        };
        let whole: Vec<&Tombstone> = tombstones.iter().filter(|t| t.range == TimeRange::ALL).collect();
        for (tenant, sid, place) in &candidates {
            let is_gone = whole.iter().any(|t| t.refs.binary_search(&place.reference).is_ok());
            // What cannot be read is there.
            if is_gone || matches!(samples.has_any(*place, i64::MIN), Ok(false)) {
                deleted[*tenant as usize].insert(*sid);
            }
        }
        deleted
    }
}

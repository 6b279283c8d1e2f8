//! The leader's side of a shard: batches → one log entry.
//!
//! A plan reads the applied state and knows the entries that are proposed but not yet applied, so plans can
//! be pipelined. The outcome of earlier plans is unknown and is left to apply: a plan rejects or omits data
//! only where the applied state already decides. Series that are not applied yet carry their definition every
//! time.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::{Counts, RejectReason, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use model::{Epoch, Labels, TenantId};
use xxhash_rust::xxh3::xxh3_128;

use super::apply_write::previous_bases;
use super::lookup::SampleLookup;
use super::outcome::BatchOutcome;
use super::plan_extras::ExtrasWork;
use super::plan_order::PlannedTimes;
use super::plan_pairs::Pairs;
use crate::entry::{Base, EntryHead, SeriesDef, SlotId, SourceDef, WriteBuilder};
use crate::head::Head;
use crate::head::fences::Fences;
use crate::head::slots::ones;
use crate::head::source::MAX_SLOTS;
use crate::metrics::Metrics;
use crate::out_of_order::OutOfOrder;
use crate::shard::{Plan, PlannedBatch};

/// Rejections listed one by one in a report; the first of each reason is listed besides.
const MAX_LISTED: usize = 100;
/// Timestamps beyond these are rejected whatever the limits say, so that arithmetic on them is safe.
pub(in crate::shard) const TIMES: std::ops::RangeInclusive<i64> = i64::MIN / 4..=i64::MAX / 4;

/// What the leader remembers between plans.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    pub(in crate::shard) incarnation: u64,
    next_plan: u64,
    next_ref: u64,
    next_source: u32,
    /// Plans that are not applied yet.
    pending: VecDeque<PendingPlan>,
    /// By source: the newest plan that has samples of it.
    pub(in crate::shard) touched: HashMap<u32, u64>,
    new_series: HashMap<(TenantId, u128), PendingSeries>,
    new_sources: HashMap<(TenantId, u128), u32>,
    next_slot: HashMap<u32, u32>,
    /// Sources whose retirement may not be applied yet.
    retiring: BTreeSet<u32>,
    /// Sources that plans not applied yet feed, by scrape target.
    target_sources: HashMap<u64, BTreeSet<u32>>,
    pub(in crate::shard) samples: Vec<PlanSample>,
    pub(in crate::shard) planned: PlannedTimes,
    pub(in crate::shard) pairs: Pairs,
    /// Fences that may not be applied yet.
    pub(in crate::shard) fences: Fences,
    /// `RetryAppendsTwice`: what is there already is not recognised.
    #[cfg(feature = "seeded_bugs")]
    pub(in crate::shard) forgets: bool,
    /// `UncheckedFence`: older owners of scrape targets are let in.
    #[cfg(feature = "seeded_bugs")]
    pub(in crate::shard) unfenced: bool,
}

#[derive(Debug)]
struct PendingPlan {
    number: u64,
    batches: Vec<PendingBatch>,
}

#[derive(Debug, Default)]
pub(in crate::shard) struct PendingBatch {
    pub(in crate::shard) report: ShardReport,
    /// Slot of each series, for naming what apply rejects.
    pub(in crate::shard) slots: Vec<Option<SlotId>>,
    /// Covered by another replica of an HA pair: reported as written, but not in the entry.
    pub(in crate::shard) deduplicated: Counts,
}

#[derive(Clone, Debug)]
struct PendingSeries {
    def: SeriesDef,
    /// The source's key, if the source is not applied yet either.
    source_key: Option<u128>,
    /// The newest plan that defines it.
    plan: u64,
}

/// One sample of a batch on its way into rows.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct PlanSample {
    pub(in crate::shard) source: u32,
    pub(in crate::shard) slot: u32,
    pub(in crate::shard) timestamp: i64,
    pub(in crate::shard) bits: u64,
}

impl PlanSample {
    fn order(&self) -> (u32, i64, u32) {
        (self.source, self.timestamp, self.slot)
    }
}

/// A series of a batch, as far as it is known.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Resolved {
    /// In the applied state.
    Known { reference: u64, place: SlotId },
    /// In a plan that is not applied.
    Pending { reference: u64, place: SlotId },
    /// Not known.
    Unknown,
}

impl Resolved {
    pub(super) fn place(self) -> Option<SlotId> {
        match self {
            Self::Known { place, .. } | Self::Pending { place, .. } => Some(place),
            Self::Unknown => None,
        }
    }
}

impl Planner {
    /// Starts anew under `incarnation`.
    pub(in crate::shard) fn begin_term(&mut self, incarnation: u64) {
        let (next_ref, next_source) = (self.next_ref, self.next_source);
        // One may still be on its way through the log.
        let (fences, retiring) = (std::mem::take(&mut self.fences), std::mem::take(&mut self.retiring));
        let mut pairs = std::mem::take(&mut self.pairs);
        pairs.forget_series();
        *self = Self { incarnation, next_ref, next_source, fences, retiring, pairs, ..Self::default() };
    }

    /// Chooses up to `limit` sources to retire. No pending plan names them, and no later one will.
    pub(super) fn retire(&mut self, head: &Head, limit: usize) -> Vec<u32> {
        self.retiring.retain(|id| head.sources.is_open(*id));
        let vacant = head.sources.with_ids().filter(|(_, source)| source.is_vacant()).map(|(id, _)| id);
        let ids: Vec<u32> = vacant
            .filter(|id| head.sources.is_open(*id) && !self.touched.contains_key(id))
            .take(limit)
            .collect();
        for id in &ids {
            self.retiring.insert(*id);
            self.next_slot.remove(id);
            self.planned.forget(*id);
        }
        self.new_sources.retain(|_, id| !self.retiring.contains(id));
        ids
    }

    pub(in crate::shard) fn head_of(&mut self, epoch: u64, now_ms: i64) -> EntryHead {
        self.next_plan += 1;
        EntryHead { epoch, incarnation: self.incarnation, plan: self.next_plan, now_ms }
    }

    /// The reports of plan `number`, completed by what apply found; `None` when another replica planned it.
    pub(in crate::shard) fn applied(
        &mut self,
        incarnation: u64,
        number: u64,
        outcomes: &[BatchOutcome],
    ) -> Option<Vec<ShardReport>> {
        if incarnation != self.incarnation {
            return None;
        }
        let mut reports = None;
        while self.pending.front().is_some_and(|p| p.number <= number) {
            let plan = self.pending.pop_front()?;
            if plan.number != number || outcomes.iter().any(|outcome| outcome.fenced) {
                // Its samples will never be applied: nothing may wait for them, or be out of order because of them.
                self.planned = PlannedTimes::default();
                self.pairs.forget_series();
            }
            if plan.number == number {
                reports = Some(plan.batches.into_iter().zip(outcomes).map(|(b, o)| b.complete(o)).collect());
            }
        }
        if self.pending.is_empty() {
            self.touched.clear();
            self.new_series.clear();
            self.new_sources.clear();
            self.next_slot.clear();
            self.target_sources.clear();
        } else {
            self.touched.retain(|_, plan| *plan > number);
            self.new_series.retain(|_, series| series.plan > number);
        }
        reports
    }

    /// One entry for all `batches`.
    pub(in crate::shard) fn plan(
        &mut self,
        head: &Head,
        batches: &[Arc<ShardBatch>],
        now_ms: i64,
        max_late: usize,
        (out_of_order, metrics): (&OutOfOrder, &Metrics),
        look_up: &mut SampleLookup<'_>,
    ) -> Plan {
        let entry_head = self.head_of(head.epoch, now_ms);
        let mut work = PlanWork {
            head,
            out_of_order,
            metrics,
            is_filling: false,
            plan: entry_head.plan,
            now_ms,
            builder: WriteBuilder::default(),
            sources: BTreeSet::new(),
            defined: BTreeSet::new(),
            late_left: max_late.saturating_sub(head.changes.late_samples),
            previous_source: None,
            previous: (Vec::new(), Vec::new()),
            slots: Vec::new(),
            values: Vec::new(),
            bases: Vec::new(),
            extras: ExtrasWork::default(),
        };
        let mut verdicts = Vec::with_capacity(batches.len());
        let mut pending = Vec::new();
        for batch in batches {
            let plan = match (batch.is_delta, batch.replicas.is_empty()) {
                (true, _) => Self::plan_deltas,
                (false, false) => Self::plan_pairs,
                (false, true) => Self::plan_batch,
            };
            verdicts.push(match plan(self, &mut work, batch, look_up) {
                Err(error) => PlannedBatch::Refused(error),
                Ok((batch, false)) => PlannedBatch::Nothing(batch.report),
                Ok((planned, true)) => {
                    let position = pending.len();
                    pending.push(planned);
                    pending.extend(self.plan_deferred_markers(&mut work, batch, look_up));
                    PlannedBatch::InEntry(position)
                }
            });
        }
        if pending.is_empty() {
            return Plan { entry: Vec::new(), verdicts };
        }
        for source in &work.sources {
            self.touched.insert(*source, entry_head.plan);
        }
        self.pending.push_back(PendingPlan { number: entry_head.plan, batches: pending });
        Plan { entry: work.builder.finish(&entry_head), verdicts }
    }

    /// Whether the batch comes of a scraper that no longer owns its target.
    pub(in crate::shard) fn is_fenced(&self, head: &Head, batch: &ShardBatch) -> bool {
        #[cfg(feature = "seeded_bugs")]
        if self.unfenced {
            return false;
        }
        let refuses = |token: &_| head.fences.refuses(token) || self.fences.refuses(token);
        batch.token.as_ref().is_some_and(refuses)
    }

    /// Finds every series of the batch, and checks the known refs and the range of the new ones.
    pub(in crate::shard) fn resolve(
        &self,
        head: &Head,
        batch: &ShardBatch,
        tenant: &TenantId,
        tenant_number: Option<u32>,
    ) -> Result<Vec<Resolved>, ShardWriteError> {
        let mut resolved = Vec::with_capacity(batch.series.len());
        let (mut check, mut any_known) = (0, false);
        for series in &batch.series {
            resolved.push(match series {
                ShardSeries::Known(reference) => {
                    any_known = true;
                    let sid = head.series.by_ref(reference.0).ok_or(ShardWriteError::UnknownRefs)?;
                    if Some(head.series.tenant(sid)) != tenant_number {
                        return Err(ShardWriteError::UnknownRefs);
                    }
                    check ^= head.series.hash128(sid);
                    Resolved::Known { reference: reference.0, place: head.series.place(sid) }
                }
                ShardSeries::New { labels, key } => {
                    if head.range.is_some_and(|(first, last)| *key < first || *key > last) {
                        return Err(ShardWriteError::WrongOwner { epoch: Epoch(head.epoch) });
                    }
                    let hash = labels.hash128();
                    let known = tenant_number.and_then(|t| head.find_series(t, hash, labels));
                    let pending =
                        || self.new_series.get(&(tenant.clone(), hash)).filter(|p| p.def.labels == *labels);
                    match known {
                        Some(sid) => Resolved::Known {
                            reference: head.series.reference(sid),
                            place: head.series.place(sid),
                        },
                        None if self.new_series.is_empty() => Resolved::Unknown,
                        None => pending().map_or(Resolved::Unknown, |p| Resolved::Pending {
                            reference: p.def.reference,
                            place: (p.def.source, p.def.slot),
                        }),
                    }
                }
            });
        }
        if any_known && (batch.incarnation != self.incarnation || check != batch.known_check) {
            return Err(ShardWriteError::UnknownRefs);
        }
        Ok(resolved)
    }

    /// Gives a new series its ref, source and slot, and defines it in the entry.
    pub(in crate::shard) fn create(
        &mut self,
        work: &mut PlanWork<'_>,
        tenant: &TenantId,
        tenant_number: Option<u32>,
        labels: &Labels,
        key: u64,
    ) -> (u64, SlotId) {
        let head = work.head;
        let hash = labels.hash128();
        if let Some(p) = self.new_series.get(&(tenant.clone(), hash)).filter(|p| p.def.labels == *labels) {
            // The same series again in this plan.
            let known = (p.def.reference, (p.def.source, p.def.slot));
            self.define_again(work, tenant, labels);
            return known;
        }
        let source_key = source_key(labels, key);
        let known = self
            .new_sources
            .get(&(tenant.clone(), source_key))
            .copied()
            .map(|id| (id, true))
            .or_else(|| head.by_key.get(&(tenant_number?, source_key)).map(|id| (*id, false)));
        let usable = known.filter(|(id, _)| {
            let state = head.sources.get(*id);
            let len =
                state.map_or(0, |s| s.slots.len()).max(self.next_slot.get(id).map_or(0, |n| *n as usize));
            len < MAX_SLOTS
                && !self.retiring.contains(id)
                && state.is_none_or(|s| s.slots.len() < 1024 || s.evicted as usize * 2 <= s.slots.len())
        });
        let (source, is_new) = usable.unwrap_or_else(|| {
            self.next_source = self.next_source.max(head.sources.next_id);
            let id = self.next_source;
            self.next_source += 1;
            self.new_sources.insert((tenant.clone(), source_key), id);
            (id, true)
        });
        let applied_slots = head.sources.get(source).map_or(0, |s| s.slots.len() as u32);
        let next = self.next_slot.entry(source).or_insert(0);
        let slot = (*next).max(applied_slots);
        *next = slot + 1;
        self.next_ref = self.next_ref.max(head.next_ref);
        let reference = self.next_ref;
        self.next_ref += 1;
        let def = SeriesDef { reference, source, slot, labels: labels.clone() };
        let source_key = is_new.then_some(source_key);
        self.new_series.insert((tenant.clone(), hash), PendingSeries { def, source_key, plan: 0 });
        self.define_again(work, tenant, labels);
        (reference, (source, slot))
    }

    /// The slot of series `at` of the batch where the plan has created it for samples that stand elsewhere in the batch:
    /// Prometheus sends exemplars apart from the samples of their series.
    pub(in crate::shard) fn created(
        &self,
        work: &PlanWork<'_>,
        batch: &ShardBatch,
        at: usize,
    ) -> Option<SlotId> {
        let Some(ShardSeries::New { labels, .. }) = batch.series.get(at) else { return None };
        let series = self.new_series.get(&(batch.tenant.clone()?, labels.hash128()))?;
        let def = &series.def;
        (series.plan == work.plan && def.labels == *labels).then_some((def.source, def.slot))
    }

    /// Puts the definition of a series that is not applied yet into the entry, once.
    pub(in crate::shard) fn define_again(
        &mut self,
        work: &mut PlanWork<'_>,
        tenant: &TenantId,
        labels: &Labels,
    ) {
        let Some(series) = self.new_series.get_mut(&(tenant.clone(), labels.hash128())) else { return };
        if series.plan == work.plan {
            return;
        }
        series.plan = work.plan;
        if let Some(key) = series.source_key
            && work.defined.insert(series.def.source)
        {
            let tenant = tenant.as_str().to_owned();
            work.builder.define_source(&SourceDef { id: series.def.source, tenant, key });
        }
        work.builder.define_series(&series.def);
    }

    /// Turns a batch's samples into rows.
    pub(in crate::shard) fn push_rows(&self, work: &mut PlanWork<'_>, samples: &mut [PlanSample]) {
        if !samples.is_sorted_by_key(PlanSample::order) {
            samples.sort_by_key(PlanSample::order);
        }
        for row in samples.chunk_by(|a, b| (a.source, a.timestamp) == (b.source, b.timestamp)) {
            if row.windows(2).all(|pair| pair[0].slot < pair[1].slot) {
                self.push_row(work, row);
                continue;
            }
            // A slot more than once at a timestamp: further rows, so that apply judges in the order of arrival.
            let of_slots = row.chunk_by(|a, b| a.slot == b.slot);
            let mut ranked: Vec<_> = of_slots.flat_map(|of_slot| of_slot.iter().enumerate()).collect();
            ranked.sort_by_key(|(rank, _)| *rank);
            for of_rank in ranked.chunk_by(|a, b| a.0 == b.0) {
                self.push_row(work, &of_rank.iter().map(|(_, sample)| **sample).collect::<Vec<_>>());
            }
        }
    }

    fn push_row(&self, work: &mut PlanWork<'_>, row: &[PlanSample]) {
        let Some(&PlanSample { source, timestamp, .. }) = row.first() else { return };
        let PlanWork {
            head, builder, sources, previous_source, previous, slots, values, bases, extras, ..
        } = work;
        slots.clear();
        values.clear();
        bases.clear();
        slots.extend(row.iter().map(|s| s.slot));
        values.extend(row.iter().map(|s| s.bits));
        let state = head.sources.get(source).filter(|_| !self.touched.contains_key(&source));
        let first_in_entry = sources.insert(source);
        let mut same = false;
        let base = match state {
            _ if *previous_source == Some(source) => {
                previous_bases(slots, &previous.0, &previous.1, bases);
                Base::Previous
            }
            Some(state) if first_in_entry => {
                bases.extend(slots.iter().map(|s| state.slots.get(*s as usize).map_or(0, |slot| slot.bits)));
                same = ones(&state.last_set).eq(slots.iter().copied());
                Base::Applied { revision: state.revision }
            }
            _ => {
                bases.resize(slots.len(), 0);
                Base::Absolute
            }
        };
        let applied = state.filter(|_| matches!(base, Base::Applied { .. }));
        builder.rows.push((source, timestamp), base, slots, same, (bases, values));
        if extras.has_starts() {
            extras.push_starts(builder, (source, timestamp), slots, applied);
        }
        *previous_source = Some(source);
        std::mem::swap(&mut previous.0, slots);
        std::mem::swap(&mut previous.1, values);
    }

    /// Takes note that apply may write staleness markers of `target`: no later plan may count on the state of the
    /// sources that the target feeds, in the applied state or through plans that are not applied yet.
    pub(in crate::shard) fn expect_markers(
        &mut self,
        work: &mut PlanWork<'_>,
        target: u64,
        slots: &[Option<SlotId>],
    ) {
        let fed = self.target_sources.entry(target).or_default();
        fed.extend(work.head.targets.sources_of(target));
        fed.extend(slots.iter().flatten().map(|(source, _)| *source));
        work.sources.extend(fed.iter().copied());
    }
}

/// What lives as long as one plan is made.
pub(in crate::shard) struct PlanWork<'a> {
    pub(in crate::shard) head: &'a Head,
    pub(in crate::shard) out_of_order: &'a OutOfOrder,
    pub(super) metrics: &'a Metrics,
    /// The batch that is being planned fills gaps in the series of an HA pair.
    pub(super) is_filling: bool,
    plan: u64,
    pub(in crate::shard) now_ms: i64,
    pub(in crate::shard) builder: WriteBuilder,
    /// Sources that the entry touches so far.
    pub(in crate::shard) sources: BTreeSet<u32>,
    /// Sources that the entry defines.
    defined: BTreeSet<u32>,
    /// Late samples that the shard has room for; the batch that uses it up is still taken whole.
    pub(in crate::shard) late_left: usize,
    pub(in crate::shard) extras: ExtrasWork,
    previous_source: Option<u32>,
    previous: (Vec<u32>, Vec<u64>),
    slots: Vec<u32>,
    values: Vec<u64>,
    bases: Vec<u64>,
}

/// Identity of a source within its tenant: job and instance; for series without instance, job and the top 8 bits of the
/// placement key.
pub(crate) fn source_key(labels: &Labels, key: u64) -> u128 {
    let job = labels.get("job").unwrap_or("");
    let mut bytes = Vec::with_capacity(job.len() + 40);
    match labels.get("instance") {
        Some(instance) => {
            bytes.push(1);
            bytes.extend_from_slice(instance.as_bytes());
        }
        None => bytes.extend_from_slice(&[0, (key >> 56) as u8]),
    }
    bytes.push(0xff);
    bytes.extend_from_slice(job.as_bytes());
    xxh3_128(&bytes)
}

impl PendingBatch {
    /// What is said of a batch of which nothing is stored since another scraper owns the target.
    pub(in crate::shard) fn fenced(incarnation: u64, batch: &ShardBatch) -> Self {
        let refs = vec![None; batch.series.len()];
        let mut report = ShardReport { incarnation, refs, ..ShardReport::default() };
        // A mark without samples counts too.
        let count = (batch.samples.len() + batch.histograms.len()).max(1);
        report.rejected.insert(RejectReason::Fenced, count as u64);
        Self { report, ..Self::default() }
    }

    pub(in crate::shard) fn reject(&mut self, series: usize, timestamp: i64, reason: RejectReason) {
        let report = &mut self.report;
        let count = report.rejected.entry(reason).or_default();
        *count += 1;
        if *count == 1 || report.rejections.len() < MAX_LISTED {
            report.rejections.push((series as u32, timestamp, reason));
        }
    }

    fn complete(mut self, outcome: &BatchOutcome) -> ShardReport {
        if outcome.fenced {
            self.report.written = Counts::default();
            self.report.refs.fill(None);
            *self.report.rejected.entry(RejectReason::Fenced).or_default() += self.slots.len() as u64;
            return self.report;
        }
        self.report.written = outcome.written;
        self.report.written += self.deduplicated;
        for (place, timestamp, reason) in &outcome.rejected {
            let listed =
                self.report.rejections.len() < MAX_LISTED || !self.report.rejected.contains_key(reason);
            let series = if listed { self.slots.iter().position(|slot| slot == &Some(*place)) } else { None };
            self.reject(series.unwrap_or(0), *timestamp, *reason);
        }
        self.report
    }
}

//! The planner, with which a shard's leader turns write batches into one log entry.
//!
//! A plan reads the applied state and accounts for the entries that are proposed but not yet
//! applied, so plans can be pipelined. The outcome of earlier plans is unknown and is left to
//! apply: a plan rejects or omits data only if the applied state alone justifies it. Series that
//! are not applied yet are defined again in every entry that uses them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::{Counts, RejectReason, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use model::{Epoch, Labels, TenantId};
use xxhash_rust::xxh3::xxh3_128;

use super::apply_write::push_base_values_from_previous_row;
use super::lookup::SampleLookup;
use super::outcome::BatchOutcome;
use super::plan_extras::ExtrasBuffer;
use super::plan_ha_pairs::Pairs;
use super::plan_order::PlannedTimes;
use crate::StoreConfig;
use crate::entry::{Base, EntryHeader, SeriesDef, SlotId, SourceDef, WriteBuilder};
use crate::head::Head;
use crate::head::fences::Fences;
use crate::head::slots::iter_set_bits;
use crate::head::source::MAX_SLOTS;
use crate::metrics::Metrics;
use crate::out_of_order::OutOfOrderPolicy;
use crate::shard::{Plan, PlannedBatch};

/// Timestamps outside this range are rejected regardless of the limits, so that arithmetic on them
/// cannot overflow.
pub(in crate::shard) const VALID_TIMESTAMPS: std::ops::RangeInclusive<i64> =
    i64::MIN / 4..=i64::MAX / 4;

/// The state that a shard's leader keeps between building one Raft log entry from write batches and
/// the next.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    pub(in crate::shard) incarnation: u64,
    next_plan: u64,
    next_ref: u64,
    next_source: u32,
    /// The planned log entries that are not applied yet, oldest first.
    pending: VecDeque<PendingPlan>,
    /// For each scrape source (the series of one job and instance), the sequence number of the
    /// newest unapplied log entry that writes samples to it.
    pub(in crate::shard) touched_sources: HashMap<u32, u64>,
    new_series: HashMap<(TenantId, u128), PendingSeries>,
    new_sources: HashMap<(TenantId, u128), u32>,
    next_slot: HashMap<u32, u32>,
    /// The empty scrape sources (groups of series by job and instance) that this leader has chosen
    /// to remove, in log entries that may not be applied yet.
    retiring: BTreeSet<u32>,
    /// For each scrape target, the sources (series grouped by job and instance) that its unapplied
    /// log entries write to.
    target_sources: HashMap<u64, BTreeSet<u32>>,
    pub(in crate::shard) samples: Vec<PlanSample>,
    pub(in crate::shard) planned_times: PlannedTimes,
    pub(in crate::shard) pairs: Pairs,
    /// The fences (log entries that reject writes from former owners of scrape targets) that this
    /// leader has built, but that may not be applied yet.
    pub(in crate::shard) fences: Fences,
    /// Enables `RetryAppendsTwice`, a bug that tests inject on purpose: already stored samples are
    /// not recognised, so a retry appends them again.
    #[cfg(feature = "seeded_bugs")]
    pub(in crate::shard) ignores_stored: bool,
    /// Enables `UncheckedFence`, a bug that tests inject on purpose: writes by former owners of
    /// scrape targets are accepted.
    #[cfg(feature = "seeded_bugs")]
    pub(in crate::shard) ignores_fences: bool,
}

#[derive(Debug)]
struct PendingPlan {
    number: u64,
    batches: Vec<PendingBatch>,
}

#[derive(Debug, Default)]
pub(in crate::shard) struct PendingBatch {
    pub(in crate::shard) report: ShardReport,
    /// The in-memory location of each series of the write batch. Applying the log entry reports
    /// rejected samples by location, and this maps them back to the batch's series.
    pub(in crate::shard) slots: Vec<Option<SlotId>>,
    /// The number of samples, histograms and exemplars dropped as duplicates of the other HA
    /// replica's. They are reported as written, but are not in the log entry.
    pub(in crate::shard) deduplicated: Counts,
    /// The number of zeros that were added at start timestamps. They are in the log entry, but are
    /// not reported as written, because the sender compares that number with what it sent.
    pub(in crate::shard) zeros: Counts,
}

#[derive(Clone, Debug)]
struct PendingSeries {
    def: SeriesDef,
    /// The hash of the series' scrape source (job and instance), if that source is also new and
    /// must be defined together with the series.
    source_key: Option<u128>,
    /// The sequence number of the newest not yet applied log entry that contains the definition of
    /// this new series.
    plan: u64,
}

/// A float sample of a write batch, before it is grouped with the samples of the same job, instance
/// and timestamp.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct PlanSample {
    pub(in crate::shard) source: u32,
    pub(in crate::shard) slot: u32,
    pub(in crate::shard) timestamp: i64,
    pub(in crate::shard) bits: u64,
}

impl PlanSample {
    fn sort_key(&self) -> (u32, i64, u32) {
        (self.source, self.timestamp, self.slot)
    }
}

/// The result of looking up a series of a batch.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Resolved {
    /// The series already exists in the shard's head.
    Known { reference: u64, slot_id: SlotId },
    /// The series is defined by a planned log entry that is not applied yet.
    Pending { reference: u64, slot_id: SlotId },
    /// The series exists neither in the shard's head nor in an unapplied log entry.
    Unknown,
}

impl Resolved {
    pub(super) fn slot_id(self) -> Option<SlotId> {
        match self {
            Self::Known { slot_id, .. } | Self::Pending { slot_id, .. } => Some(slot_id),
            Self::Unknown => None,
        }
    }
}

impl Planner {
    /// Resets the planner at the start of a new period of leadership, identified by `incarnation`.
    pub(in crate::shard) fn reset_for_new_leader_term(&mut self, incarnation: u64) {
        let next_ref = self.next_ref;
        let next_source = self.next_source;
        // Keep track of the pending ownership changes of scrape targets (fences) and of the pending
        // removals of empty series groups, because the new term may still commit their log entries.
        let fences = std::mem::take(&mut self.fences);
        let retiring = std::mem::take(&mut self.retiring);
        let mut pairs = std::mem::take(&mut self.pairs);
        pairs.clear_series_dedup_states();
        *self = Self {
            incarnation,
            next_ref,
            next_source,
            fences,
            retiring,
            pairs,
            ..Self::default()
        };
    }

    /// Chooses for removal up to `limit` scrape sources (groups of series by job and instance) that
    /// have no series. No unapplied log entry refers to the chosen ones, and no later one will.
    pub(super) fn choose_empty_scrape_sources_to_remove(
        &mut self,
        head: &Head,
        limit: usize,
    ) -> Vec<u32> {
        self.retiring
            .retain(|id| head.sources.exists_and_is_not_retired(*id));
        let vacant = head
            .sources
            .iter_with_ids()
            .filter(|(_, source)| source.has_no_series_in_memory())
            .map(|(id, _)| id);
        let ids: Vec<u32> = vacant
            .filter(|id| {
                head.sources.exists_and_is_not_retired(*id)
                    && !self.touched_sources.contains_key(id)
            })
            .take(limit)
            .collect();
        for id in &ids {
            self.retiring.insert(*id);
            self.next_slot.remove(id);
            self.planned_times.remove_timestamps_of_scrape_source(*id);
        }
        self.new_sources.retain(|_, id| !self.retiring.contains(id));
        ids
    }

    pub(in crate::shard) fn next_log_entry_header(
        &mut self,
        epoch: u64,
        now_ms: i64,
    ) -> EntryHeader {
        self.next_plan += 1;
        EntryHeader {
            epoch,
            incarnation: self.incarnation,
            plan: self.next_plan,
            now_ms,
        }
    }

    /// Completes and returns the write reports for the log entry that this leader built with the
    /// sequence number `number`, given the `outcomes` of applying it. Returns `None` if another
    /// replica built the entry.
    pub(in crate::shard) fn complete_write_reports_after_apply(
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
            if plan.number != number || outcomes.iter().any(|outcome| outcome.is_fenced) {
                // This log entry was lost or rejected, so its samples will never be stored. Forget
                // the pending timestamps, so that no later sample waits for those samples or counts
                // as out of order because of them.
                self.planned_times = PlannedTimes::default();
                self.pairs.clear_series_dedup_states();
            }
            if plan.number == number {
                reports = Some(
                    plan.batches
                        .into_iter()
                        .zip(outcomes)
                        .map(|(b, o)| b.into_write_report(o))
                        .collect(),
                );
            }
        }

        if self.pending.is_empty() {
            self.touched_sources.clear();
            self.new_series.clear();
            self.new_sources.clear();
            self.next_slot.clear();
            self.target_sources.clear();
        } else {
            self.touched_sources.retain(|_, plan| *plan > number);
            self.new_series.retain(|_, series| series.plan > number);
        }
        reports
    }

    /// Builds one log entry for all `batches`, and decides for each batch whether it is in the
    /// entry, has nothing to commit, or is rejected.
    pub(in crate::shard) fn plan_log_entry_for_batches(
        &mut self,
        head: &Head,
        batches: &[Arc<ShardBatch>],
        now_ms: i64,
        config: &StoreConfig,
        (out_of_order, metrics): (&OutOfOrderPolicy, &Metrics),
        lookup: &mut SampleLookup<'_>,
    ) -> Plan {
        let entry_header = self.next_log_entry_header(head.epoch, now_ms);
        let mut context = PlanContext {
            head,
            out_of_order,
            metrics,
            is_filling_ha_gaps: false,
            plan: entry_header.plan,
            now_ms,
            builder: WriteBuilder::default(),
            sources: BTreeSet::new(),
            defined: BTreeSet::new(),
            adds_zeros_at_start: config.adds_zeros_at_start,
            out_of_order_capacity: config
                .max_out_of_order_samples
                .saturating_sub(head.changes.out_of_order_samples),
            previous_source: None,
            previous: (Vec::new(), Vec::new()),
            slots: Vec::new(),
            values: Vec::new(),
            bases: Vec::new(),
            extras: ExtrasBuffer::default(),
        };

        let mut verdicts = Vec::with_capacity(batches.len());
        let mut pending = Vec::new();
        for batch in batches {
            let plan = match (batch.is_delta, batch.replicas.is_empty()) {
                (true, _) => Self::plan_otlp_delta_write,
                (false, false) => Self::deduplicate_and_plan_ha_batch,
                (false, true) => Self::add_batch_to_planned_entry,
            };
            verdicts.push(match plan(self, &mut context, batch, lookup) {
                Err(error) => PlannedBatch::Rejected(error),
                Ok((batch, false)) => PlannedBatch::NothingToCommit(batch.report),
                Ok((planned, true)) => {
                    let position = pending.len();
                    pending.push(planned);
                    pending.extend(self.plan_deferred_staleness_markers(
                        &mut context,
                        batch,
                        lookup,
                    ));
                    PlannedBatch::InEntry(position)
                }
            });
        }

        if pending.is_empty() {
            return Plan {
                entry: Vec::new(),
                verdicts,
            };
        }
        for source in &context.sources {
            self.touched_sources.insert(*source, entry_header.plan);
        }
        self.pending.push_back(PendingPlan {
            number: entry_header.plan,
            batches: pending,
        });
        Plan {
            entry: context.builder.into_entry_bytes(&entry_header),
            verdicts,
        }
    }

    /// Returns whether the batch comes from a scraper that no longer owns its target.
    pub(in crate::shard) fn is_from_former_target_owner(
        &self,
        head: &Head,
        batch: &ShardBatch,
    ) -> bool {
        #[cfg(feature = "seeded_bugs")]
        if self.ignores_fences {
            return false;
        }
        let is_rejected = |token: &_| {
            head.fences.is_fencing_token_outdated(token)
                || self.fences.is_fencing_token_outdated(token)
        };
        batch.token.as_ref().is_some_and(is_rejected)
    }

    /// Looks up every series of the batch. Validates the refs of known series and the placement
    /// keys of new ones.
    pub(in crate::shard) fn look_up_batch_series(
        &self,
        head: &Head,
        batch: &ShardBatch,
        tenant: &TenantId,
        tenant_number: Option<u32>,
    ) -> Result<Vec<Resolved>, ShardWriteError> {
        let mut resolved = Vec::with_capacity(batch.series.len());
        let mut checksum = 0;
        let mut any_known = false;
        for series in &batch.series {
            resolved.push(match series {
                ShardSeries::Known(reference) => {
                    any_known = true;
                    let sid = head
                        .series
                        .find_active_by_ref(reference.0)
                        .ok_or(ShardWriteError::UnknownRefs)?;
                    if Some(head.series.tenant_number(sid)) != tenant_number {
                        return Err(ShardWriteError::UnknownRefs);
                    }
                    checksum ^= head.series.labels_hash128(sid);
                    Resolved::Known {
                        reference: reference.0,
                        slot_id: head.series.series_location_in_head(sid),
                    }
                }
                ShardSeries::New { labels, key } => {
                    if head
                        .range
                        .is_some_and(|(first, last)| *key < first || *key > last)
                    {
                        return Err(ShardWriteError::WrongOwner {
                            epoch: Epoch(head.epoch),
                        });
                    }
                    let hash = labels.hash128();
                    let existing = tenant_number.and_then(|t| head.find_series(t, hash, labels));
                    let pending = || {
                        self.new_series
                            .get(&(tenant.clone(), hash))
                            .filter(|p| p.def.labels == *labels)
                    };
                    match existing {
                        Some(sid) => Resolved::Known {
                            reference: head.series.series_ref(sid),
                            slot_id: head.series.series_location_in_head(sid),
                        },
                        None if self.new_series.is_empty() => Resolved::Unknown,
                        None => pending().map_or(Resolved::Unknown, |p| Resolved::Pending {
                            reference: p.def.reference,
                            slot_id: (p.def.source, p.def.slot),
                        }),
                    }
                }
            });
        }

        if any_known
            && (batch.incarnation != self.incarnation || checksum != batch.known_series_checksum)
        {
            return Err(ShardWriteError::UnknownRefs);
        }
        Ok(resolved)
    }

    /// Assigns a new series its ref (id), its scrape source and its slot (index) in that source,
    /// and adds its definition to the log entry.
    pub(in crate::shard) fn create_series(
        &mut self,
        context: &mut PlanContext<'_>,
        tenant: &TenantId,
        tenant_number: Option<u32>,
        labels: &Labels,
        key: u64,
    ) -> (u64, SlotId) {
        let head = context.head;
        let hash = labels.hash128();
        if let Some(p) = self
            .new_series
            .get(&(tenant.clone(), hash))
            .filter(|p| p.def.labels == *labels)
        {
            // The series was already created for the log entry being built.
            let ref_and_slot = (p.def.reference, (p.def.source, p.def.slot));
            self.add_series_definition_to_log_entry(context, tenant, labels);
            return ref_and_slot;
        }

        let source_key = scrape_source_hash(labels, key);
        let existing_source = self
            .new_sources
            .get(&(tenant.clone(), source_key))
            .copied()
            .map(|id| (id, true))
            .or_else(|| {
                head.source_by_key
                    .get(&(tenant_number?, source_key))
                    .map(|id| (*id, false))
            });
        let usable = existing_source.filter(|(id, _)| {
            let state = head.sources.get(*id);
            let len = state
                .map_or(0, |s| s.slots.len())
                .max(self.next_slot.get(id).map_or(0, |n| *n as usize));
            len < MAX_SLOTS
                && !self.retiring.contains(id)
                && state.is_none_or(|s| {
                    s.slots.len() < 1024 || s.n_evicted as usize * 2 <= s.slots.len()
                })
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

        let def = SeriesDef {
            reference,
            source,
            slot,
            labels: labels.clone(),
        };
        let source_key = is_new.then_some(source_key);
        self.new_series.insert(
            (tenant.clone(), hash),
            PendingSeries {
                def,
                source_key,
                plan: 0,
            },
        );
        self.add_series_definition_to_log_entry(context, tenant, labels);
        (reference, (source, slot))
    }

    /// Returns the in-memory location of the batch's series at `position`, if the log entry being
    /// built creates that series for samples elsewhere in the batch. This is needed because
    /// Prometheus lists a series' exemplars separately from its samples.
    pub(in crate::shard) fn slot_of_series_created_in_log_entry(
        &self,
        context: &PlanContext<'_>,
        batch: &ShardBatch,
        position: usize,
    ) -> Option<SlotId> {
        let Some(ShardSeries::New { labels, .. }) = batch.series.get(position) else {
            return None;
        };
        let series = self
            .new_series
            .get(&(batch.tenant.clone()?, labels.hash128()))?;
        let def = &series.def;
        (series.plan == context.plan && def.labels == *labels).then_some((def.source, def.slot))
    }

    /// Adds a new series' definition to the log entry being built, unless the entry has it already.
    /// Every entry that uses the series defines it, until one of them has been applied.
    pub(in crate::shard) fn add_series_definition_to_log_entry(
        &mut self,
        context: &mut PlanContext<'_>,
        tenant: &TenantId,
        labels: &Labels,
    ) {
        let Some(series) = self.new_series.get_mut(&(tenant.clone(), labels.hash128())) else {
            return;
        };
        if series.plan == context.plan {
            return;
        }
        series.plan = context.plan;
        if let Some(key) = series.source_key
            && context.defined.insert(series.def.source)
        {
            let tenant = tenant.as_str().to_owned();
            context.builder.add_target_source_definition(&SourceDef {
                id: series.def.source,
                tenant,
                key,
            });
        }
        context.builder.add_series_definition(&series.def);
    }

    /// Groups a batch's float samples into rows (one per scrape source and timestamp), and adds the
    /// rows to the log entry.
    pub(in crate::shard) fn add_sample_rows_to_log_entry(
        &self,
        context: &mut PlanContext<'_>,
        samples: &mut [PlanSample],
    ) {
        if !samples.is_sorted_by_key(PlanSample::sort_key) {
            samples.sort_by_key(PlanSample::sort_key);
        }
        for row in samples.chunk_by(|a, b| (a.source, a.timestamp) == (b.source, b.timestamp)) {
            if row.windows(2).all(|pair| pair[0].slot < pair[1].slot) {
                self.add_sample_row_to_log_entry(context, row);
                continue;
            }
            // A series has several samples at this timestamp, but a row of the log entry holds only
            // one sample per series. Spread them over several rows, so that they are applied in
            // order of arrival.
            let by_slot = row.chunk_by(|a, b| a.slot == b.slot);
            let mut ranked: Vec<_> = by_slot
                .flat_map(|slot_samples| slot_samples.iter().enumerate())
                .collect();
            ranked.sort_by_key(|(rank, _)| *rank);
            for same_rank in ranked.chunk_by(|a, b| a.0 == b.0) {
                self.add_sample_row_to_log_entry(
                    context,
                    &same_rank
                        .iter()
                        .map(|(_, sample)| **sample)
                        .collect::<Vec<_>>(),
                );
            }
        }
    }

    fn add_sample_row_to_log_entry(&self, context: &mut PlanContext<'_>, row: &[PlanSample]) {
        let Some(&PlanSample {
            source, timestamp, ..
        }) = row.first()
        else {
            return;
        };
        let PlanContext {
            head,
            builder,
            sources,
            previous_source,
            previous,
            slots,
            values,
            bases,
            extras,
            ..
        } = context;
        slots.clear();
        values.clear();
        bases.clear();
        slots.extend(row.iter().map(|s| s.slot));
        values.extend(row.iter().map(|s| s.bits));

        let state = head
            .sources
            .get(source)
            .filter(|_| !self.touched_sources.contains_key(&source));
        let first_in_entry = sources.insert(source);
        let mut has_same_slots = false;
        let base = match state {
            _ if *previous_source == Some(source) => {
                push_base_values_from_previous_row(slots, &previous.0, &previous.1, bases);
                Base::Previous
            }
            Some(state) if first_in_entry => {
                bases.extend(
                    slots
                        .iter()
                        .map(|s| state.slots.get(*s as usize).map_or(0, |slot| slot.bits)),
                );
                has_same_slots = iter_set_bits(&state.last_row_slots).eq(slots.iter().copied());
                Base::Applied {
                    revision: state.revision,
                }
            }
            _ => {
                bases.resize(slots.len(), 0);
                Base::Absolute
            }
        };

        let applied = state.filter(|_| matches!(base, Base::Applied { .. }));
        builder.rows.encode_sample_row(
            (source, timestamp),
            base,
            slots,
            has_same_slots,
            (bases, values),
        );
        if extras.has_start_timestamps() {
            extras.add_start_timestamps_to_log_entry(builder, (source, timestamp), slots, applied);
        }

        *previous_source = Some(source);
        std::mem::swap(&mut previous.0, slots);
        std::mem::swap(&mut previous.1, values);
    }

    /// Records that applying this scrape may write staleness markers for `target`, which changes
    /// the last values of its series. Later log entries must then not delta-encode samples against
    /// the last values of any group of series (scrape source) that the target writes to, whether in
    /// the head or in unapplied entries.
    pub(in crate::shard) fn record_target_may_get_staleness_markers(
        &mut self,
        context: &mut PlanContext<'_>,
        target: u64,
        slots: &[Option<SlotId>],
    ) {
        let sources = self.target_sources.entry(target).or_default();
        sources.extend(
            context
                .head
                .targets
                .series_group_ids_of_scrape_target(target),
        );
        sources.extend(slots.iter().flatten().map(|(source, _)| *source));
        context.sources.extend(sources.iter().copied());
    }
}

/// The working state for building one log entry.
pub(in crate::shard) struct PlanContext<'a> {
    pub(in crate::shard) head: &'a Head,
    pub(in crate::shard) out_of_order: &'a OutOfOrderPolicy,
    pub(super) metrics: &'a Metrics,
    /// Whether the current write batch fills gaps in an HA pair's series with samples from the
    /// pair's other replica.
    pub(super) is_filling_ha_gaps: bool,
    /// See [`StoreConfig::adds_zeros_at_start`].
    pub(super) adds_zeros_at_start: bool,
    plan: u64,
    pub(in crate::shard) now_ms: i64,
    pub(in crate::shard) builder: WriteBuilder,
    /// The scrape sources (groups of series by job and instance) that the log entry being built
    /// changes so far.
    pub(in crate::shard) sources: BTreeSet<u32>,
    /// The new scrape sources (groups of series by job and instance) that the log entry being built
    /// already defines.
    defined: BTreeSet<u32>,
    /// The number of further out-of-order samples that the shard can hold. The batch that exhausts
    /// it is still accepted whole.
    pub(in crate::shard) out_of_order_capacity: usize,
    pub(in crate::shard) extras: ExtrasBuffer,
    previous_source: Option<u32>,
    previous: (Vec<u32>, Vec<u64>),
    slots: Vec<u32>,
    values: Vec<u64>,
    bases: Vec<u64>,
}

/// Returns the identity of a scrape source (the series of one target) within its tenant: a hash of
/// job and instance or, for series without an instance, of the job and the top 8 bits of the
/// placement key.
pub(crate) fn scrape_source_hash(labels: &Labels, key: u64) -> u128 {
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
    /// Returns the result for a batch that is rejected entirely because another scraper owns its
    /// target.
    pub(in crate::shard) fn reject_batch_from_former_target_owner(
        incarnation: u64,
        batch: &ShardBatch,
    ) -> Self {
        let refs = vec![None; batch.series.len()];
        let mut report = ShardReport {
            incarnation,
            refs,
            ..ShardReport::default()
        };
        // A rejected scrape without samples still counts as one rejection.
        let count = (batch.samples.len() + batch.histograms.len()).max(1);
        report.rejected.insert(RejectReason::Fenced, count as u64);
        Self {
            report,
            ..Self::default()
        }
    }

    pub(in crate::shard) fn add_rejection(
        &mut self,
        series: usize,
        timestamp: i64,
        reason: RejectReason,
    ) {
        let report = &mut self.report;
        *report.rejected.entry(reason).or_default() += 1;
        report.rejections.push((series as u32, timestamp, reason));
    }

    fn into_write_report(mut self, outcome: &BatchOutcome) -> ShardReport {
        if outcome.is_fenced {
            self.report.written = Counts::default();
            self.report.refs.fill(None);
            *self
                .report
                .rejected
                .entry(RejectReason::Fenced)
                .or_default() += self.slots.len() as u64;
            return self.report;
        }

        let written = outcome.written;
        self.report.written = Counts {
            samples: written.samples.saturating_sub(self.zeros.samples),
            histograms: written.histograms.saturating_sub(self.zeros.histograms),
            ..written
        };
        self.report.written += self.deduplicated;
        if outcome.rejected.is_empty() {
            return self.report;
        }

        let positions: HashMap<SlotId, usize> = (self.slots.iter().enumerate())
            .filter_map(|(position, slot)| Some(((*slot)?, position)))
            .collect();
        for (slot_id, timestamp, reason) in &outcome.rejected {
            let series = positions.get(slot_id).copied().unwrap_or(0);
            self.add_rejection(series, *timestamp, *reason);
        }
        self.report
    }
}

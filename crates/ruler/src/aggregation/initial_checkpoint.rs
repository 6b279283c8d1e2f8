//! Builds the first checkpoint of an aggregation rule. Editing the rule creates a new aggregation,
//! which continues the output series of its predecessor.

use model::{Failure, Matcher, TenantId, TimeRange};
use promql::ParseOptions;

use super::checkpoint::{Checkpoint, SampleDigest, TimeBucket};
use super::store::AggregationStore;
use super::{Aggregation, DAY, exclude_aggregation_outputs, hex_hash, selectors_may_overlap};

/// Parses a series selector that is stored in an aggregation rule's checkpoint (its persisted
/// progress).
pub(super) fn parse_selector_from_aggregation_checkpoint(
    selector: &str,
) -> Result<Vec<Matcher>, Failure> {
    let matchers = promql::parse_selector(selector, &ParseOptions::default());
    let invalid = |error| Failure::internal(format!("invalid selector in a checkpoint: {error}"));
    Ok(exclude_aggregation_outputs(&matchers.map_err(invalid)?))
}

fn aggregation_checkpoint_key_prefix(tenant: &TenantId, suffix: &str) -> String {
    format!("aggregations/{}/", hex_hash(&format!("{tenant} {suffix}")))
}

impl Aggregation {
    /// Returns whether all aggregations whose outputs this one reads have finished their backfill.
    pub(super) fn are_input_aggregations_backfilled(
        &self,
        store: &dyn AggregationStore,
        tenant: &TenantId,
    ) -> Result<bool, Failure> {
        for (suffix, id) in &self.upstream {
            let stored = store.get(&(aggregation_checkpoint_key_prefix(tenant, suffix) + id))?;
            if stored
                .as_deref()
                .map(Checkpoint::decode)
                .transpose()?
                .is_none_or(|other| other.history_until.is_some())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the key prefix of the checkpoint (persisted progress) of this aggregation rule. All
    /// aggregation rules whose output metrics may have the same names share it.
    fn checkpoint_key_prefix(&self, tenant: &TenantId) -> String {
        aggregation_checkpoint_key_prefix(tenant, &self.output_metric_name_suffix())
    }

    pub(super) fn checkpoint_key(&self, tenant: &TenantId) -> String {
        self.checkpoint_key_prefix(tenant) + &self.output_settings_hash()
    }

    /// Returns the checkpoints of the aggregations that are no longer configured and may have
    /// written the same outputs.
    pub(super) fn find_predecessor_checkpoints(
        &self,
        store: &dyn AggregationStore,
        tenant: &TenantId,
    ) -> Result<Vec<Checkpoint>, Failure> {
        let id = self.output_settings_hash();
        let inputs = self.input_selectors();
        let kept = |matchers: &[Matcher]| {
            Vec::from_iter(
                matchers
                    .iter()
                    .filter(|matcher| self.keeps_label(matcher.name()))
                    .cloned(),
            )
        };

        let mut predecessors = Vec::new();
        for (key, bytes) in
            store.list_entries_with_key_prefix(&self.checkpoint_key_prefix(tenant))?
        {
            if self
                .siblings
                .iter()
                .chain([&id])
                .any(|configured| key.ends_with(configured))
            {
                continue;
            }
            let checkpoint = Checkpoint::decode(&bytes)?;
            let selectors = checkpoint
                .selectors
                .iter()
                .map(|text| parse_selector_from_aggregation_checkpoint(text))
                .collect::<Result<Vec<_>, _>>()?;
            if selectors.iter().any(|theirs| {
                inputs
                    .iter()
                    .any(|own| selectors_may_overlap(&kept(own), &kept(theirs)))
            }) {
                predecessors.push(checkpoint);
            }
        }
        Ok(predecessors)
    }

    /// Returns the initial checkpoint for an aggregation whose first evaluation is at `time`.
    pub(super) fn build_initial_checkpoint(
        &self,
        predecessors: &[Checkpoint],
        time: i64,
    ) -> Checkpoint {
        let relabeling = self.encode_relabeling();
        let aggregated_until = predecessors
            .iter()
            .map(|other| other.aggregated_until)
            .fold(time - self.interval, i64::max);
        let is_succeeded = |old: &Checkpoint| {
            let has_run_after = |new: &Checkpoint| {
                old.selectors
                    .iter()
                    .all(|text| new.predecessor_selectors.iter().any(|(own, _)| own == text))
            };
            predecessors
                .iter()
                .any(|new| new.aggregated_until > old.aggregated_until && has_run_after(new))
        };
        let latest = || predecessors.iter().filter(|other| !is_succeeded(other));

        // After an edit of the aggregation rule, the intervals that still accepted late samples
        // before the edit can still be recomputed, unless the rule's earlier versions ended long
        // ago.
        let bound = self.round_down_to_interval_boundary(time - self.settle);
        let revisable_from = latest()
            .map(|other| other.settled_until)
            .fold(bound, i64::min)
            .max(self.round_down_to_interval_boundary(bound - DAY));
        // The output samples that earlier versions of the aggregation rule wrote can be recomputed
        // only if all versions used the same relabeling, which may not be so when rules are merged.
        // Otherwise those samples stay unchanged.
        let has_common_relabeling = |other: &Checkpoint| {
            !other.relabeling.is_null()
                && latest().all(|third| third.relabeling == other.relabeling)
        };
        let frozen_times = latest().map(|other| {
            if has_common_relabeling(other) {
                other.frozen_until
            } else {
                other.aggregated_until
            }
        });
        let start = frozen_times
            .fold(revisable_from, i64::max)
            .min(aggregated_until);

        let mut predecessor_relabeling = Vec::new();
        if let Some(last) = latest()
            .filter(|other| has_common_relabeling(other))
            .max_by_key(|other| other.aggregated_until)
        {
            predecessor_relabeling.push((last.relabeling.clone(), last.aggregated_until));
            predecessor_relabeling.extend(
                last.predecessor_relabeling
                    .iter()
                    .filter(|(_, until)| *until > start)
                    .cloned(),
            );
            if last.relabeling == relabeling {
                predecessor_relabeling.remove(0);
            }
        }

        let selectors = |other: &Checkpoint| {
            let own = other
                .selectors
                .iter()
                .map(|text| (text.clone(), other.aggregated_until));
            Vec::from_iter(
                own.chain(
                    other
                        .predecessor_selectors
                        .iter()
                        .filter(|(_, until)| *until > start)
                        .cloned(),
                ),
            )
        };
        let mut predecessor_selectors: Vec<(String, i64)> =
            predecessors.iter().flat_map(selectors).collect();
        predecessor_selectors.sort_by(|a, b| b.cmp(a));
        predecessor_selectors.dedup_by(|older, newer| older.0 == newer.0);

        let gaps = latest().flat_map(|other| {
            let buckets = other
                .buckets
                .iter()
                .filter(|bucket| bucket.has_unaggregated_inputs() && bucket.range.after < start);
            let unfinished =
                (other.history_until.is_some() && other.start < start).then_some(other.start);
            buckets.map(|bucket| bucket.range.until).chain(unfinished)
        });

        let ranges = self.split_into_time_bucket_ranges(
            TimeRange {
                after: start,
                until: aggregated_until,
            },
            aggregated_until,
        );
        let dirty = |range| {
            let mut bucket = TimeBucket::new(range, SampleDigest::default());
            bucket.is_dirty = true;
            bucket
        };

        Checkpoint {
            selectors: self
                .selectors
                .iter()
                .map(|(text, _)| text.clone())
                .collect(),
            relabeling,
            predecessor_selectors,
            predecessor_relabeling,
            inherited_gap_until: gaps.max().unwrap_or(0),
            start,
            history_until: Some(0),
            aggregated_until,
            settled_until: start,
            frozen_until: if predecessors.is_empty() { 0 } else { start },
            unread_until: 0,
            staleness_interval: self.staleness_interval,
            buckets: ranges.into_iter().map(dirty).collect(),
        }
    }
}

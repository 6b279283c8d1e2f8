//! Merges the responses of regions, including series that global rules have recorded in several
//! regions, and tracks which regions the data came from.

use std::collections::BTreeMap;

use engine::EvalContext;
use engine::distribute::{Part, Partial, RecordedGaps};
use model::{ShardId, StepGrid};
use promql::ast::{Expr, ExprKind};

use super::{FanOut, FanOutResponse, NodeShards, merge_partial_query_results};
use crate::error::QueryError;
use crate::federation::missing_regions::Warnings;
use crate::federation::provenance::Provenance;

const PARTIAL_RECORDING: &str =
    "some samples of global rules were recorded while a region was unavailable";

/// The state with which the node that received a query merges the responses of regions. Responses
/// from the nodes of one cluster are merged without region handling.
#[derive(Clone)]
pub(super) struct RegionMerger {
    region_names: BTreeMap<ShardId, String>,
    provenance: Provenance,
    warnings: Option<Warnings>,
    /// Whether the query uses more than the newest sample of a series.
    reads_ranges: bool,
}

fn has_range_selector_or_subquery(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Matrix(_) | ExprKind::Subquery(_))
        || expr
            .children()
            .into_iter()
            .any(has_range_selector_or_subquery)
}

impl RegionMerger {
    pub(super) fn new(
        fan_out: &FanOut<'_>,
        groups: &[NodeShards],
        expr: &Expr,
        grid: StepGrid,
    ) -> Self {
        let shards = groups
            .iter()
            .filter_map(|(_, shards)| shards.first().copied());
        Self {
            region_names: shards
                .filter_map(|shard| Some((shard, fan_out.reader.region_of_shard(shard)?)))
                .collect(),
            provenance: fan_out
                .missing_regions
                .map(|missing_regions| missing_regions.provenance.clone())
                .unwrap_or_default(),
            warnings: fan_out.warnings.cloned(),
            reads_ranges: grid.count > 1 || has_range_selector_or_subquery(expr),
        }
    }

    /// Merges the regions' `responses` for the pushed-down subexpressions `parts` into one partial
    /// query result, and records which regions had data.
    pub(super) fn merge_region_responses(
        &self,
        parts: &[Part],
        responses: Vec<FanOutResponse>,
        context: &EvalContext,
    ) -> Result<Partial, QueryError> {
        if self.region_names.is_empty() {
            return merge_partial_query_results(parts, responses, context, &context.budget);
        }

        let mut merged = Partial::new_without_series(parts, &context.budget);
        for response in responses {
            let region = match &response {
                FanOutResponse::Encoded(_, shard) => self.region_names.get_key_value(shard),
                _ => None,
            };
            let mut partial =
                merge_partial_query_results(parts, vec![response], context, &context.budget)?;
            if let Some((shard, name)) = region {
                partial.set_series_merge_priority(if self.provenance.is_own_region(name) {
                    0
                } else {
                    shard.0 + 1
                });
                if partial.has_matched_samples() {
                    self.provenance.record_region_with_data(name);
                }
            }
            merged.merge(partial).map_err(model::Failure::from)?;
        }
        Ok(merged)
    }

    /// Merges the series that global recording rules wrote in several regions, and warns if samples
    /// were recorded while a region was unavailable. `partial` holds the results of all regions.
    pub(super) fn merge_global_rule_series(&self, partial: &mut Partial, context: &EvalContext) {
        let Some(gaps) = (!self.region_names.is_empty())
            .then(|| partial.merge_global_rule_series())
            .flatten()
        else {
            return;
        };
        // The result then depends on more than the samples of its own steps, so it is not cached.
        context.budget.read_versions().record(None);
        let in_many = if self.reads_ranges {
            gaps.in_many
        } else {
            gaps.in_some_newest
        };
        self.provenance
            .set_regions_missing_from_rules(RecordedGaps { in_many, ..gaps });
        if let Some(warnings) = self.warnings.as_ref().filter(|_| !in_many.is_empty()) {
            warnings.add_warning(PARTIAL_RECORDING);
        }
    }
}

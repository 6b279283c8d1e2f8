//! Joins the responses of regions: merges what several of them have recorded, and notes where the data came from.

use std::collections::BTreeMap;

use engine::EvalContext;
use engine::distribute::{Part, Partial, RecordedGaps};
use model::{ShardId, StepGrid};
use promql::ast::{Expr, ExprKind};

use super::{FanOut, FanOutResponse, Group, joined};
use crate::error::QueryError;
use crate::federation::missing_regions::Warnings;
use crate::federation::provenance::Provenance;

const PARTIAL_RECORDING: &str = "some samples of global rules were recorded while a region was unavailable";

/// What the root of one query needs for that. Over nodes instead of regions, it only joins.
#[derive(Clone)]
pub(super) struct RegionJoin {
    names: BTreeMap<ShardId, String>,
    provenance: Provenance,
    warnings: Option<Warnings>,
    /// Whether the query uses more than the newest sample of a series.
    reads_ranges: bool,
}

fn has_range(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Matrix(_) | ExprKind::Subquery(_))
        || expr.children().into_iter().any(has_range)
}

impl RegionJoin {
    pub(super) fn new(fan: &FanOut<'_>, groups: &[Group], expr: &Expr, grid: StepGrid) -> Self {
        let shards = groups.iter().filter_map(|(_, shards)| shards.first().copied());
        Self {
            names: shards.filter_map(|shard| Some((shard, fan.reader.region(shard)?))).collect(),
            provenance: fan.lacks.map(|lacks| lacks.provenance.clone()).unwrap_or_default(),
            warnings: fan.warnings.cloned(),
            reads_ranges: grid.count > 1 || has_range(expr),
        }
    }

    /// All `responses` for `parts` as one.
    pub(super) fn join(
        &self,
        parts: &[Part],
        responses: Vec<FanOutResponse>,
        context: &EvalContext,
    ) -> Result<Partial, QueryError> {
        if self.names.is_empty() {
            return joined(parts, responses, context, &context.budget);
        }
        let mut all = Partial::nothing(parts, &context.budget);
        for response in responses {
            let region = match &response {
                FanOutResponse::Bytes(_, shard) => self.names.get_key_value(shard),
                _ => None,
            };
            let mut partial = joined(parts, vec![response], context, &context.budget)?;
            if let Some((shard, name)) = region {
                partial.rank(if self.provenance.is_own(name) { 0 } else { shard.0 + 1 });
                if partial.has_data() {
                    self.provenance.note_data(name);
                }
            }
            all.absorb(partial).map_err(model::Failure::from)?;
        }
        Ok(all)
    }

    /// Merges the series of global rules in the partial of all regions.
    pub(super) fn merge_recorded(&self, all: &mut Partial) {
        let Some(gaps) = (!self.names.is_empty()).then(|| all.merge_recorded()).flatten() else { return };
        let in_many = if self.reads_ranges { gaps.in_many } else { gaps.in_some_newest };
        self.provenance.note_recorded(RecordedGaps { in_many, ..gaps });
        if let Some(warnings) = self.warnings.as_ref().filter(|_| !in_many.is_empty()) {
            warnings.add(PARTIAL_RECORDING);
        }
    }
}

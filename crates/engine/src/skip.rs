//! Decides whether the right side of a join need not be evaluated once the left one is empty.

use promql::ast::{AggregateOp, BinaryOp, Extended};
use promql::functions::{Action, RangeFn};

use crate::distribute::shardable::vector_matching_pairs_only_series_of_one_shard;
use crate::plan::{BinaryNode, Kind, Node};

/// Whether the result of `join` is empty whenever its left side is, and the right side can fail only
/// for duplicate series.
///
/// A join that shards can evaluate is never skipped: what is empty there, and with it the
/// annotations, would depend on how the series are distributed.
pub(crate) fn can_skip_right_side(join: &BinaryNode) -> bool {
    let keeps_unmatched = join.op == BinaryOp::Or
        || (join.matching.as_ref()).is_some_and(|it| it.fill_left.is_some());
    !keeps_unmatched
        && !vector_matching_pairs_only_series_of_one_shard(join)
        && !can_fail(&join.rhs)
}

/// Whether the evaluation can fail for another reason than duplicate series or a limit.
fn can_fail(node: &Node) -> bool {
    match &node.kind {
        Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
        Kind::Select(select) | Kind::Matrix(select, _) => select.extended != Extended::None,
        Kind::Subquery(subquery) => can_fail(&subquery.inner),
        Kind::Negate(inner) | Kind::Plus(inner) => can_fail(inner),
        Kind::Binary(binary) => can_fail(&binary.lhs) || can_fail(&binary.rhs),
        Kind::Aggregate(aggregation) => {
            let has_valid_parameter = match aggregation.param.as_ref().map(|it| &it.kind) {
                None => true,
                Some(Kind::Number(number)) => number.abs() < i64::MAX as f64,
                Some(_) => false,
            };
            aggregation.op == AggregateOp::CountValues
                || !has_valid_parameter
                || can_fail(&aggregation.inner)
        }
        Kind::Call(call) => {
            use Action::{HistogramQuantiles, Info, LabelJoin, LabelReplace, Range};
            let checks_arguments = matches!(
                call.function.action,
                HistogramQuantiles
                    | Info
                    | LabelJoin
                    | LabelReplace
                    | Range(RangeFn::DoubleExponentialSmoothing)
            );
            checks_arguments || call.args.iter().any(can_fail)
        }
    }
}

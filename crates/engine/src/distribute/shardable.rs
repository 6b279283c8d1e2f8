//! Decides whether a PromQL expression can be evaluated on each node or shard independently, from
//! the table that lists how each function and operator can be pushed down to shards.

use promql::ast::ValueType;

use super::pushdown_table::{
    PushdownRule, construct, pushdown_rule_for_function, pushdown_rule_for_promql_construct,
};
use crate::plan::{AggregateNode, BinaryNode, Call, Kind, Node};

/// Whether a scalar or string expression reads no series.
pub(super) fn reads_no_series(node: &Node) -> bool {
    match &node.kind {
        Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => true,
        Kind::Select(_) | Kind::Matrix(..) | Kind::Subquery(_) | Kind::Aggregate(_) => false,
        Kind::Call(call) => {
            pushdown_rule_for_function(call.function) == PushdownRule::Anywhere
                && call.args.iter().all(reads_no_series)
        }
        Kind::Binary(binary) => {
            pushdown_rule_for_promql_construct(construct::SCALARS) == PushdownRule::Anywhere
                && reads_no_series(&binary.lhs)
                && reads_no_series(&binary.rhs)
        }
        Kind::Negate(inner) | Kind::Plus(inner) => reads_no_series(inner),
    }
}

fn allows_per_shard_evaluation(rule: PushdownRule) -> bool {
    matches!(rule, PushdownRule::EachSeries | PushdownRule::Together)
}

/// Whether each output series of `node` is computed from series with a single placement key, and so
/// on a single node or shard.
pub(crate) fn is_shardable(node: &Node) -> bool {
    match &node.kind {
        _ if node.remote_part.is_some() => false,
        Kind::Select(_) => {
            allows_per_shard_evaluation(pushdown_rule_for_promql_construct(construct::SELECTOR))
        }
        Kind::Subquery(sub) => {
            allows_per_shard_evaluation(pushdown_rule_for_promql_construct(construct::SUBQUERY))
                && is_shardable(&sub.inner)
        }
        Kind::Negate(inner) | Kind::Plus(inner) => {
            node.value_type() == ValueType::Vector
                && allows_per_shard_evaluation(pushdown_rule_for_promql_construct(construct::UNARY))
                && is_shardable(inner)
        }
        Kind::Call(call) => {
            allows_per_shard_evaluation(pushdown_rule_for_function(call.function)) && has_shardable_args(call)
        }
        Kind::Binary(binary) => match (binary.lhs.value_type(), binary.rhs.value_type()) {
            (ValueType::Vector, ValueType::Vector) => {
                allows_per_shard_evaluation(pushdown_rule_for_promql_construct(construct::KEYED))
                    && matches_on_placement_key(binary)
                    && is_shardable(&binary.lhs)
                    && is_shardable(&binary.rhs)
            }
            (ValueType::Vector, _) => is_vector_scalar_op_shardable(&binary.lhs, &binary.rhs),
            (_, ValueType::Vector) => is_vector_scalar_op_shardable(&binary.rhs, &binary.lhs),
            _ => false,
        },
        Kind::Aggregate(aggregation) => {
            allows_per_shard_evaluation(pushdown_rule_for_promql_construct(aggregation.op.as_str()))
                && has_shardable_input(aggregation)
        }
        Kind::Matrix(..) | Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
    }
}

fn is_vector_scalar_op_shardable(vector: &Node, scalar: &Node) -> bool {
    allows_per_shard_evaluation(pushdown_rule_for_promql_construct(construct::WITH_SCALAR))
        && is_shardable(vector)
        && reads_no_series(scalar)
}

/// Whether a call has vector or range arguments, all of them shardable, and its other arguments
/// read no series.
fn has_shardable_args(call: &Call) -> bool {
    let mut has_series_arg = false;
    let all_shardable = call.args.iter().all(|arg| match arg.value_type() {
        ValueType::Vector | ValueType::Matrix => {
            has_series_arg = true;
            // A range selector is pushed down together with the function that encloses it.
            matches!(arg.kind, Kind::Matrix(..)) || is_shardable(arg)
        }
        ValueType::Scalar | ValueType::String => reads_no_series(arg),
    });
    has_series_arg && all_shardable
}

pub(super) fn has_shardable_input(aggregation: &AggregateNode) -> bool {
    is_shardable(&aggregation.inner) && aggregation.param.as_ref().is_none_or(reads_no_series)
}

/// Whether matching series have the same placement key, because the match compares all labels of
/// the key.
fn matches_on_placement_key(binary: &BinaryNode) -> bool {
    let Some(matching) = &binary.matching else { return true };
    let is_outside_key =
        |label: &String| matches!(label.as_str(), "le" | "quantile" | "__name__" | "__type__" | "__unit__");
    !matching.on && matching.include.is_empty() && matching.labels.iter().all(is_outside_key)
}

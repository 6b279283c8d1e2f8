//! Decides whether a PromQL expression can be evaluated on each node or shard independently, from
//! the table that lists how each function and operator can be pushed down to shards.

use promql::ast::ValueType;

use super::pushdown_table::{
    PushdownRule, construct, pushdown_rule_for_function, pushdown_rule_for_promql_construct,
};
use crate::plan::{AggregateNode, BinaryNode, Call, Kind, Node};

/// Whether a scalar or string expression reads no series.
pub(crate) fn is_expr_independent_of_series_data(node: &Node) -> bool {
    match &node.kind {
        Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => true,
        Kind::Select(_) | Kind::Matrix(..) | Kind::Subquery(_) | Kind::Aggregate(_) => false,
        Kind::Call(call) => {
            pushdown_rule_for_function(call.function) == PushdownRule::Anywhere
                && call.args.iter().all(is_expr_independent_of_series_data)
        }
        Kind::Binary(binary) => {
            pushdown_rule_for_promql_construct(construct::SCALARS) == PushdownRule::Anywhere
                && is_expr_independent_of_series_data(&binary.lhs)
                && is_expr_independent_of_series_data(&binary.rhs)
        }
        Kind::Negate(inner) | Kind::Plus(inner) => is_expr_independent_of_series_data(inner),
    }
}

fn pushdown_rule_allows_per_shard_evaluation(rule: PushdownRule) -> bool {
    matches!(rule, PushdownRule::EachSeries | PushdownRule::Together)
}

/// Whether the expression `node` can be evaluated on each shard independently: each output series
/// is computed from series with one placement key (the label hash that determines their shard).
pub(crate) fn can_evaluate_expr_per_shard(node: &Node) -> bool {
    match &node.kind {
        _ if node.remote_part.is_some() || node.is_ordered => false,
        Kind::Select(_) => pushdown_rule_allows_per_shard_evaluation(
            pushdown_rule_for_promql_construct(construct::SELECTOR),
        ),
        Kind::Subquery(sub) => {
            pushdown_rule_allows_per_shard_evaluation(pushdown_rule_for_promql_construct(
                construct::SUBQUERY,
            )) && can_evaluate_expr_per_shard(&sub.inner)
        }
        Kind::Negate(inner) | Kind::Plus(inner) => {
            node.value_type() == ValueType::Vector
                && pushdown_rule_allows_per_shard_evaluation(pushdown_rule_for_promql_construct(
                    construct::UNARY,
                ))
                && can_evaluate_expr_per_shard(inner)
        }
        Kind::Call(call) => {
            pushdown_rule_allows_per_shard_evaluation(pushdown_rule_for_function(call.function))
                && can_evaluate_function_args_per_shard(call)
        }
        Kind::Binary(binary) => match (binary.lhs.value_type(), binary.rhs.value_type()) {
            (ValueType::Vector, ValueType::Vector) => {
                pushdown_rule_allows_per_shard_evaluation(pushdown_rule_for_promql_construct(
                    construct::KEYED,
                )) && vector_matching_pairs_only_series_of_one_shard(binary)
                    && can_evaluate_expr_per_shard(&binary.lhs)
                    && can_evaluate_expr_per_shard(&binary.rhs)
            }
            (ValueType::Vector, _) => is_vector_scalar_op_shardable(&binary.lhs, &binary.rhs),
            (_, ValueType::Vector) => is_vector_scalar_op_shardable(&binary.rhs, &binary.lhs),
            _ => false,
        },
        Kind::Aggregate(aggregation) => {
            pushdown_rule_allows_per_shard_evaluation(pushdown_rule_for_promql_construct(
                aggregation.op.as_str(),
            )) && can_evaluate_aggregation_input_per_shard(aggregation)
        }
        Kind::Matrix(..) | Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
    }
}

fn is_vector_scalar_op_shardable(vector: &Node, scalar: &Node) -> bool {
    pushdown_rule_allows_per_shard_evaluation(pushdown_rule_for_promql_construct(
        construct::WITH_SCALAR,
    )) && can_evaluate_expr_per_shard(vector)
        && is_expr_independent_of_series_data(scalar)
}

/// Whether a function call has vector or range arguments, all of which can be evaluated per shard,
/// and its other arguments read no series.
fn can_evaluate_function_args_per_shard(call: &Call) -> bool {
    let mut has_series_arg = false;
    let all_shardable = call.args.iter().all(|arg| match arg.value_type() {
        ValueType::Vector | ValueType::Matrix => {
            has_series_arg = true;
            // A range selector is pushed down together with the function that encloses it.
            matches!(arg.kind, Kind::Matrix(..)) || can_evaluate_expr_per_shard(arg)
        }
        ValueType::Scalar | ValueType::String => is_expr_independent_of_series_data(arg),
    });
    has_series_arg && all_shardable
}

pub(super) fn can_evaluate_aggregation_input_per_shard(aggregation: &AggregateNode) -> bool {
    can_evaluate_expr_per_shard(&aggregation.inner)
        && aggregation
            .param
            .as_ref()
            .is_none_or(is_expr_independent_of_series_data)
}

/// Whether the series that a binary operation pairs are always on the same shard, because its
/// vector matching compares all labels that determine the shard.
pub(crate) fn vector_matching_pairs_only_series_of_one_shard(binary: &BinaryNode) -> bool {
    let Some(matching) = &binary.matching else {
        return true;
    };
    let is_outside_key = |label: &String| {
        matches!(
            label.as_str(),
            "le" | "quantile" | "__name__" | "__type__" | "__unit__"
        )
    };
    !matching.on && matching.include.is_empty() && matching.labels.iter().all(is_outside_key)
}

//! Whether an expression can be evaluated over each part of the series by itself, as the table has it.

use promql::ast::ValueType;

use super::table::{Rule, construct, rule_of, rule_of_function};
use crate::plan::{BinaryNode, Call, Group, Kind, Node};

/// Whether a scalar (or string) reads no series.
pub(super) fn reads_nothing(node: &Node) -> bool {
    match &node.kind {
        Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => true,
        Kind::Select(_) | Kind::Matrix(..) | Kind::Subquery(_) | Kind::Aggregate(_) => false,
        Kind::Call(call) => {
            rule_of_function(call.function) == Rule::Anywhere && call.args.iter().all(reads_nothing)
        }
        Kind::Binary(pair) => {
            rule_of(construct::SCALARS) == Rule::Anywhere
                && reads_nothing(&pair.lhs)
                && reads_nothing(&pair.rhs)
        }
        Kind::Negate(inner) | Kind::Plus(inner) => reads_nothing(inner),
    }
}

fn is_local(rule: Rule) -> bool {
    matches!(rule, Rule::EachSeries | Rule::Together)
}

/// Whether each column of a vector (each series of a range) is made of series with one placement key, and is in one
/// place only.
pub(crate) fn is_split(node: &Node) -> bool {
    match &node.kind {
        _ if node.remote.is_some() => false,
        Kind::Select(_) => is_local(rule_of(construct::SELECTOR)),
        Kind::Subquery(sub) => is_local(rule_of(construct::SUBQUERY)) && is_split(&sub.inner),
        Kind::Negate(inner) | Kind::Plus(inner) => {
            node.value_type() == ValueType::Vector && is_local(rule_of(construct::UNARY)) && is_split(inner)
        }
        Kind::Call(call) => is_local(rule_of_function(call.function)) && splits_args(call),
        Kind::Binary(pair) => match (pair.lhs.value_type(), pair.rhs.value_type()) {
            (ValueType::Vector, ValueType::Vector) => {
                is_local(rule_of(construct::KEYED))
                    && keeps_key(pair)
                    && is_split(&pair.lhs)
                    && is_split(&pair.rhs)
            }
            (ValueType::Vector, _) => with_scalar(&pair.lhs, &pair.rhs),
            (_, ValueType::Vector) => with_scalar(&pair.rhs, &pair.lhs),
            _ => false,
        },
        Kind::Aggregate(group) => is_local(rule_of(group.op.as_str())) && splits_group(group),
        Kind::Matrix(..) | Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
    }
}

fn with_scalar(vector: &Node, scalar: &Node) -> bool {
    is_local(rule_of(construct::WITH_SCALAR)) && is_split(vector) && reads_nothing(scalar)
}

/// Whether a call has series among its arguments, all of them split, and the other arguments read none.
fn splits_args(call: &Call) -> bool {
    let mut any = false;
    let all = call.args.iter().all(|arg| match arg.value_type() {
        ValueType::Vector | ValueType::Matrix => {
            any = true;
            // A range selector is pushed with the function around it.
            matches!(arg.kind, Kind::Matrix(..)) || is_split(arg)
        }
        ValueType::Scalar | ValueType::String => reads_nothing(arg),
    });
    any && all
}

pub(super) fn splits_group(group: &Group) -> bool {
    is_split(&group.inner) && group.param.as_ref().is_none_or(reads_nothing)
}

/// Whether series that match have the same placement key: all labels that are in the key must be equal.
fn keeps_key(pair: &BinaryNode) -> bool {
    let Some(matching) = &pair.matching else { return true };
    let free =
        |label: &String| matches!(label.as_str(), "le" | "quantile" | "__name__" | "__type__" | "__unit__");
    !matching.on && matching.include.is_empty() && matching.labels.iter().all(free)
}

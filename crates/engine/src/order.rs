//! Marks the parts of an instant query whose series have a significant order.
//!
//! Results are sorted by labels, so that they do not depend on where series are stored. As in
//! Prometheus, the order of `sort`, `topk` and `or` survives the operations around them. Marked
//! nodes are never split over shards or nodes.

use promql::ast::{AggregateOp, BinaryOp, Cardinality, ValueType};
use promql::functions::Action;

use crate::plan::{Call, Kind, Node};

/// Sets [`Node::is_ordered`] in the plan of an instant query.
pub(crate) fn mark_ordered_nodes(root: &mut Node) {
    mark(root, true);
}

/// Marks `node` and its descendants, and returns whether `node` is ordered. An `or` is ordered by
/// itself only if `or_is_visible`, because `sum(a or b)` is not worth losing its pushdown.
fn mark(node: &mut Node, or_is_visible: bool) -> bool {
    let is_vector = node.value_type() == ValueType::Vector;
    let is_ordered = match &mut node.kind {
        Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
        // A subquery has several steps, and therefore no order.
        Kind::Select(_) | Kind::Matrix(..) | Kind::Subquery(_) => false,
        Kind::Negate(inner) | Kind::Plus(inner) => mark(inner, or_is_visible),
        Kind::Call(call) => mark_call(call, or_is_visible && is_vector),
        Kind::Aggregate(aggregation) => {
            if let Some(param) = &mut aggregation.param {
                mark(param, false);
            }
            let or_is_visible = match aggregation.op {
                AggregateOp::Limitk => true,
                AggregateOp::LimitRatio => or_is_visible,
                _ => false,
            };
            mark(&mut aggregation.inner, or_is_visible)
                || matches!(aggregation.op, AggregateOp::Topk | AggregateOp::Bottomk)
        }
        Kind::Binary(binary) => {
            let follows_right = binary.lhs.value_type() != ValueType::Vector
                || (binary.matching.as_ref())
                    .is_some_and(|matching| matching.cardinality == Cardinality::OneToMany);
            let is_or = binary.op == BinaryOp::Or;
            let left = mark(&mut binary.lhs, or_is_visible && !follows_right);
            let right = mark(&mut binary.rhs, or_is_visible && (follows_right || is_or));
            match (is_or, follows_right) {
                (true, _) => or_is_visible || left || right,
                (false, true) => right,
                (false, false) => left,
            }
        }
    };
    node.is_ordered = is_ordered && is_vector;
    node.is_ordered
}

fn mark_call(call: &mut Call, or_is_visible: bool) -> bool {
    use Action::{Absent, Sort, SortByLabel, SortByLabelDesc, SortDesc};
    let action = call.function.action;
    let sorts = matches!(action, Sort | SortDesc | SortByLabel | SortByLabelDesc);
    let or_is_visible = or_is_visible && !sorts && action != Absent;
    // Only a vector can be ordered, and only `info` has a second one, which is a selector.
    let inputs = call.args.iter_mut().map(|arg| mark(arg, or_is_visible));
    inputs.fold(sorts, |any, is_ordered| any | is_ordered)
}

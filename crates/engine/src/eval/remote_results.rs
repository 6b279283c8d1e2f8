//! Results of query parts (subexpressions) that were evaluated on other nodes. Their series and
//! aggregation groups take the place of a local evaluation.

use std::cell::RefCell;

use promql::ast::AggregateOp;

use super::{Evaluator, Sink};
use crate::EvalError;
use crate::annotations::Annotations;
use crate::column::Columns;
use crate::groups::Groups;
use crate::plan::{Kind, Node};

/// The result of a query part that was evaluated on other nodes.
#[derive(Debug)]
pub(crate) enum RemoteResult {
    /// The series of an expression, each as a column of values by step. For an aggregation that
    /// selects series, such as `topk`, these are the candidates for the selection.
    Columns(Columns),
    /// The accumulated state of each group of an aggregation.
    Groups(Groups),
}

/// The remote result and annotations of each query part, by part index; `None` once consumed.
pub(crate) type RemoteResults = RefCell<Vec<Option<(RemoteResult, Annotations)>>>;

impl Evaluator<'_> {
    /// Passes the result that other nodes computed for `node`, the query part with index
    /// `part_index`, to `sink`.
    pub(super) fn emit_remote_subexpression_result(
        &self,
        node: &Node,
        part_index: usize,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let Some((result, annotations)) = self
            .remote_results
            .borrow_mut()
            .get_mut(part_index)
            .and_then(Option::take)
        else {
            return Err(EvalError::Invalid(format!(
                "part {part_index} of the query was not evaluated"
            )));
        };
        self.with_annotations(|collected| collected.merge(annotations));

        match (result, &node.kind) {
            (RemoteResult::Groups(groups), Kind::Aggregate(aggregation)) => {
                self.emit_final_aggregation_values(aggregation, groups, sink)
            }
            (RemoteResult::Columns(columns), Kind::Aggregate(aggregation))
                if aggregation.op != AggregateOp::LimitRatio =>
            {
                self.evaluate_topk_like_over_candidates(aggregation, node.span, sink, move || {
                    Ok(columns)
                })
            }
            (RemoteResult::Columns(mut columns), _) => columns.list.iter_mut().try_for_each(sink),
            (RemoteResult::Groups(_), _) => Err(EvalError::Invalid(format!(
                "part {part_index} of the query is not an aggregation"
            ))),
        }
    }
}

//! Broadcast joins: in `sum(many * on (…) group_left one)`, the side `one` is evaluated first, over all nodes, and sent to
//! each of them as an input. Groups are then transferred instead of the columns of `many`.

use std::sync::Arc;

use model::{Code, Failure, METRIC_NAME, Matcher};
use promql::ast::{Cardinality, Extended};

use super::partial::PartResult;
use super::splits::{is_split, reads_nothing};
use super::table::{Rule, rule_of};
use super::text::PartText;
use super::{Part, PartKind, Partial, Plan};
use crate::eval::{RemoteResult, RemoteResults};
use crate::plan::{Kind, Node, Select, TimeShift};
use crate::{EvalContext, EvalError};

/// Bytes of the inputs of a plan; a side that takes more is not small.
const MAX_INPUT_BYTES: usize = 4 << 20;

/// The side that may be sent, if `node` aggregates a many-to-one join whose other side can be evaluated where its series are.
fn small_side(node: &mut Node) -> Option<&mut Node> {
    let Kind::Aggregate(group) = &mut node.kind else { return None };
    if rule_of(group.op.as_str()) != Rule::Partial || !group.param.as_ref().is_none_or(reads_nothing) {
        return None;
    }
    let Kind::Binary(pair) = &mut group.inner.kind else { return None };
    // What has no partner in one place may have one in another.
    let matching = pair.matching.as_ref().filter(|m| m.fill_left.is_none() && m.fill_right.is_none())?;
    let (many, one) = match matching.cardinality {
        Cardinality::ManyToOne => (&pair.lhs, &mut pair.rhs),
        Cardinality::OneToMany => (&pair.rhs, &mut pair.lhs),
        _ => return None,
    };
    is_split(many).then_some(one)
}

/// Takes the small side out of `node`, and gives it with the text of the rest; or leaves `node` as it is.
pub(super) fn cut(node: &mut Node) -> Option<(PartText, Node)> {
    let side = small_side(node)?;
    let matchers = vec![Matcher::equal(METRIC_NAME, "input")];
    let select =
        Select { matchers, time: TimeShift { at: None, offset: 0 }, extended: Extended::None, stats: false };
    let stand_in = Node { kind: Kind::Select(select), span: side.span, once: false, remote: None };
    let taken = std::mem::replace(side, stand_in);
    let Some(text) = PartText::of(node) else {
        *small_side(node)? = taken;
        return None;
    };
    Some((text, taken))
}

/// Has `node`, which is that of `part`, read its small side from what is given.
pub(super) fn open(
    part: &Part,
    input: &[u8],
    node: &mut Node,
    ctx: &EvalContext,
) -> Result<RemoteResults, EvalError> {
    let side =
        small_side(node).ok_or_else(|| Failure::new(Code::Invalid, "a part with an input is not a join"))?;
    side.remote = Some(0);
    let columns = [Part { kind: PartKind::Columns, ..part.clone() }];
    Ok(Partial::decode(input, &columns, &ctx.budget)?.open(&columns)?.0)
}

impl Plan {
    /// The plans of the sides that are sent. Each is to be answered by [`Plan::give_input`] before the parts are asked for.
    pub fn inputs(&self) -> impl ExactSizeIterator<Item = &Self> {
        self.inputs.iter().map(|(_, plan)| plan)
    }

    /// Takes what all places gave for the first of [`Plan::inputs`], which then is none any more. False when that side is too large or
    /// has an error of evaluation: the expression is to be planned again with [`super::Pushdown::Everything`].
    ///
    /// # Errors
    /// When the budget stops the evaluation.
    pub fn give_input(&mut self, all: Partial, ctx: &EvalContext) -> Result<bool, Failure> {
        let Some((at, side)) = self.inputs.pop_front().filter(|_| all.error().is_none()) else {
            return Ok(false);
        };
        let (columns, notes) = match side.evaluate(all, ctx, |eval, node| eval.vector(node)) {
            Ok(found) => found,
            Err(EvalError::Source(failure)) => return Err(failure),
            Err(_) => return Ok(false),
        };
        let mut input = Partial::empty();
        input.push(PartResult::Found(RemoteResult::Columns(columns)), notes);
        self.parts[at].input = Some(Arc::from(input.encode()));
        let bytes: usize = self.parts.iter().flat_map(|part| &part.input).map(|input| input.len()).sum();
        Ok(bytes <= MAX_INPUT_BYTES)
    }
}

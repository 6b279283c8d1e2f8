//! Splits a plan into its parts by walking it and consulting the table.

use std::collections::VecDeque;

use model::{Matcher, StepGrid, TimeRange};
use promql::ast::{Extended, ValueType};
use promql::functions::Action;

use super::splits::{is_split, splits_group};
use super::table::{Rule, rule_of};
use super::text::{PartText, selector_text};
use super::{Part, PartKind, Plan, Pushdown, SharedSelectors, broadcast};
use crate::eval::{info_matchers, info_shift, subquery_grid};
use crate::plan::{Kind, Node, Select};
use crate::{EvalContext, EvalError};

struct Walk<'c> {
    ctx: &'c EvalContext,
    push: Pushdown,
    shared: SharedSelectors<'c>,
    parts: Vec<Part>,
    inputs: VecDeque<(usize, Plan)>,
}

/// Marks in `node` what is evaluated elsewhere, and makes parts of that.
pub(super) fn plan(
    mut node: Node,
    grid: StepGrid,
    ctx: &EvalContext,
    push: Pushdown,
    shared: SharedSelectors<'_>,
) -> Result<Plan, EvalError> {
    let mut walk = Walk { ctx, push, shared, parts: Vec::new(), inputs: VecDeque::new() };
    walk.place(&mut node, grid)?;
    Ok(Plan { node, grid, parts: walk.parts, inputs: walk.inputs })
}

impl Walk<'_> {
    fn place(&mut self, node: &mut Node, grid: StepGrid) -> Result<(), EvalError> {
        let grid = if node.once && grid.count > 1 { StepGrid { count: 1, ..grid } } else { grid };
        if self.push != Pushdown::Nothing
            && node.value_type() == ValueType::Vector
            && !self.reads_shared(node)
        {
            let kind = match &node.kind {
                _ if is_split(node) => Some(PartKind::Columns),
                Kind::Aggregate(group) if splits_group(group) => match rule_of(group.op.as_str()) {
                    Rule::Partial => Some(PartKind::Groups),
                    Rule::Candidates => Some(PartKind::Columns),
                    _ => None,
                },
                _ => None,
            };
            let mut pushed = kind.and_then(|kind| Some((kind, PartText::of(node)?)));
            if pushed.is_none()
                && self.push == Pushdown::Joins
                && let Some((text, side)) = broadcast::cut(node)
            {
                self.inputs.push_back((
                    self.parts.len(),
                    plan(side, grid, self.ctx, Pushdown::Everything, self.shared)?,
                ));
                pushed = Some((PartKind::Groups, text));
            }
            if let Some((kind, text)) = pushed {
                node.remote = Some(self.parts.len());
                let range = TimeRange { after: 0, until: 0 };
                self.parts.push(Part { kind, text, grid, range, input: None });
                return Ok(());
            }
        }
        self.inside(node, grid)
    }

    fn reads_shared(&self, node: &Node) -> bool {
        let reads = |node| self.reads_shared(node);
        match &node.kind {
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
            Kind::Select(select) | Kind::Matrix(select, _) => (self.shared)(&select.matchers),
            Kind::Subquery(sub) => reads(&sub.inner),
            Kind::Call(call) => call.args.iter().any(reads),
            Kind::Aggregate(group) => reads(&group.inner) || group.param.iter().any(reads),
            Kind::Binary(pair) => reads(&pair.lhs) || reads(&pair.rhs),
            Kind::Negate(inner) | Kind::Plus(inner) => reads(inner),
        }
    }

    fn inside(&mut self, node: &mut Node, grid: StepGrid) -> Result<(), EvalError> {
        match &mut node.kind {
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => Ok(()),
            Kind::Select(select) => {
                let range = reach(select, None, grid, self.ctx.lookback_ms);
                self.series(&select.matchers, range, grid);
                Ok(())
            }
            Kind::Matrix(select, range_ms) => {
                let range = reach(select, Some(*range_ms), grid, self.ctx.lookback_ms);
                self.series(&select.matchers, range, grid);
                Ok(())
            }
            Kind::Subquery(sub) => match subquery_grid(sub, grid) {
                None => Ok(()),
                Some(grid) => self.place(&mut sub.inner, grid),
            },
            Kind::Call(call) if call.function.action == Action::Info => {
                let matchers = info_matchers(call)?;
                let shift = info_shift(call);
                let range = TimeRange {
                    after: shift.apply(grid.start).saturating_sub(self.ctx.lookback_ms),
                    until: shift.apply(grid.end()),
                };
                self.series(&matchers, range, grid);
                call.args.first_mut().map_or(Ok(()), |base| self.place(base, grid))
            }
            Kind::Call(call) => call.args.iter_mut().try_for_each(|arg| self.place(arg, grid)),
            Kind::Aggregate(group) => {
                if let Some(param) = &mut group.param {
                    self.place(param, grid)?;
                }
                self.place(&mut group.inner, grid)
            }
            Kind::Binary(pair) => {
                self.place(&mut pair.lhs, grid)?;
                self.place(&mut pair.rhs, grid)
            }
            Kind::Negate(inner) | Kind::Plus(inner) => self.place(inner, grid),
        }
    }

    /// Has raw series move, unless the same already do.
    fn series(&mut self, matchers: &[Matcher], range: TimeRange, grid: StepGrid) {
        let text = PartText { text: selector_text(matchers), spans: Vec::new(), counts_only: false };
        let same = |part: &&mut Part| part.kind == PartKind::Series && part.text == text;
        if let Some(part) = self.parts.iter_mut().find(same) {
            part.range.after = part.range.after.min(range.after);
            part.range.until = part.range.until.max(range.until);
            return;
        }
        self.parts.push(Part { kind: PartKind::Series, text, grid, range, input: None });
    }
}

/// The times of the samples that a selector reads.
fn reach(select: &Select, range_ms: Option<i64>, grid: StepGrid, lookback: i64) -> TimeRange {
    let (first, last) = (select.time.apply(grid.start), select.time.apply(grid.end()));
    let extended = select.extended != Extended::None;
    let back = match range_ms {
        None => lookback,
        Some(range) if extended => range.saturating_add(lookback),
        Some(range) => range,
    };
    let ahead = if select.extended == Extended::Smoothed { lookback } else { 0 };
    TimeRange { after: first.saturating_sub(back), until: last.saturating_add(ahead) }
}

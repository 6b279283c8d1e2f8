//! Lowers an expression to a plan: `@` and `offset` become times, duration expressions become numbers, functions of the query's
//! own times become numbers, superfluous parentheses go, and parts that are the same at every step are marked.
//!
//! Not here: evaluation (`eval`), parsing and type checks (`promql`).

use model::StepGrid;
use promql::ast::{
    Aggregate, AggregateOp, At, Binary, BinaryOp, DurationExpr, Expr, ExprKind, Modifiers, Selector, Subquery,
};
use promql::duration::QueryTimes;
use promql::functions::{Action, Change, Function, HistogramFn, QueryFn, RangeFn};

use crate::plan::{BinaryNode, Call, Group, Kind, Node, Reference, Select, SubqueryNode, TimeShift};
use crate::{EvalContext, EvalError};

/// Deeper expressions are refused, since evaluation recurses once a level. The parser's own limits are lower.
const MAX_DEPTH: usize = 1250;

/// Lowers `expr` for a query over `grid`.
pub(crate) fn lower(expr: &Expr, grid: StepGrid, ctx: &EvalContext) -> Result<Node, EvalError> {
    let times = Times {
        start: grid.start,
        end: ctx.end_ms,
        step: if ctx.is_instant { 0 } else { grid.step },
        subquery_step: ctx.subquery_step_ms.max(1),
    };
    let (mut node, invariance) = times.build(expr, ExprPosition::default())?;
    node.once = invariance.wrap;
    Ok(node)
}

/// Lowers an expression that was lowered before, when it was a part of a larger one; `counts_only`: it stood below a
/// function of counts and sums of histograms.
pub(crate) fn lower_part(expr: &Expr, counts_only: bool) -> Result<Node, EvalError> {
    let times = Times { start: 0, end: 0, step: 0, subquery_step: 1 };
    let place = ExprPosition { stats: counts_only, ..ExprPosition::default() };
    Ok(times.build(expr, place)?.0)
}

/// The query's own times, ms.
struct Times {
    start: i64,
    end: i64,
    /// 0 in an instant query.
    step: i64,
    subquery_step: i64,
}

/// Whether a node is the same at every step, and whether marking it so is of use.
#[derive(Clone, Copy)]
struct Invariance {
    invariant: bool,
    wrap: bool,
}

/// Where in the expression a node stands.
#[derive(Clone, Copy, Default)]
struct ExprPosition {
    depth: usize,
    /// Below a function of counts and sums of histograms.
    stats: bool,
    /// Below something that needs histograms as they are.
    whole: bool,
}

impl ExprPosition {
    /// The place of what is directly inside a node of `kind` that stands here.
    fn inside(self, kind: &ExprKind) -> Self {
        let mut place = Self { depth: self.depth + 1, ..self };
        match kind {
            ExprKind::Subquery(_) => place.whole = true,
            ExprKind::Call(call) => match call.function.action {
                Action::Histogram(HistogramFn::Count | HistogramFn::Sum | HistogramFn::Avg) => {
                    place.stats = true
                }
                Action::HistogramQuantile
                | Action::HistogramQuantiles
                | Action::HistogramFraction
                | Action::Range(RangeFn::Changes) => place.whole = true,
                _ => {}
            },
            ExprKind::Aggregate(a) => place.whole |= a.op == AggregateOp::CountValues,
            ExprKind::Binary(b) => {
                use BinaryOp::{Eq, Ne, TrimLower, TrimUpper};
                place.whole |= matches!(b.op, Eq | Ne | TrimLower | TrimUpper);
            }
            _ => {}
        }
        place
    }
}

impl Invariance {
    const CHANGES: Self = Self { invariant: false, wrap: false };
}

impl Times {
    fn build(&self, expr: &Expr, outer: ExprPosition) -> Result<(Node, Invariance), EvalError> {
        if outer.depth > MAX_DEPTH {
            return Err(EvalError::Invalid(format!(
                "expression is nested more than {MAX_DEPTH} levels deep"
            )));
        }
        let place = outer.inside(&expr.kind);
        let (kind, invariance) = match &expr.kind {
            ExprKind::Number { value, .. } => {
                (Kind::Number(*value), Invariance { invariant: true, wrap: false })
            }
            ExprKind::String(text) => (Kind::Text(text.clone()), Invariance { invariant: true, wrap: false }),
            ExprKind::Bytes(bytes) => {
                (Kind::Bytes(bytes.clone()), Invariance { invariant: true, wrap: false })
            }
            ExprKind::Selector(s) => {
                let select = self.select(s, place)?;
                let fixed = select.time.at.is_some();
                (Kind::Select(select), Invariance { invariant: fixed, wrap: fixed })
            }
            ExprKind::Matrix(m) => {
                let select = self.select(&m.selector, place)?;
                let range = self.duration(m.range_ms, m.range_expr.as_ref(), false)?;
                let fixed = select.time.at.is_some();
                (Kind::Matrix(select, range), Invariance { invariant: fixed, wrap: false })
            }
            ExprKind::Subquery(s) => self.subquery(s, place)?,
            ExprKind::Call(call) => {
                if let Action::Query(function) = call.function.action {
                    (Kind::Number(self.own_time(function)), Invariance { invariant: true, wrap: false })
                } else {
                    self.call(call.function, &call.args, place)?
                }
            }
            ExprKind::Aggregate(a) => self.aggregate(a, place)?,
            ExprKind::Binary(b) => self.binary(b, place)?,
            ExprKind::Unary(minus, inner) => {
                let (inner, invariance) = self.build(inner, place)?;
                (if *minus { Kind::Negate(Box::new(inner)) } else { Kind::Plus(Box::new(inner)) }, invariance)
            }
            ExprKind::Paren(inner) => return self.build(inner, place),
        };
        Ok((Node { kind, span: expr.span, once: false, remote: None }, invariance))
    }

    /// The value of functions that only name the query's own times.
    fn own_time(&self, function: QueryFn) -> f64 {
        let ms = match function {
            QueryFn::Start => self.start,
            QueryFn::End => self.end,
            QueryFn::Range => self.end - self.start,
            QueryFn::Step if self.start == self.end => 0,
            QueryFn::Step => self.step,
        };
        ms as f64 / 1000.0
    }

    fn select(&self, s: &Selector, place: ExprPosition) -> Result<Select, EvalError> {
        Ok(Select {
            matchers: s.matchers.clone(),
            time: self.shift(&s.modifiers)?,
            extended: s.extended,
            stats: place.stats && !place.whole,
        })
    }

    fn shift(&self, m: &Modifiers) -> Result<TimeShift, EvalError> {
        let offset = self.duration(m.offset_ms, m.offset_expr.as_ref(), true)?;
        let at = m.at.map(|at| match at {
            At::Time(t) => t,
            At::Start => self.start,
            At::End => self.end,
        });
        Ok(TimeShift { at, offset })
    }

    fn subquery(&self, s: &Subquery, place: ExprPosition) -> Result<(Kind, Invariance), EvalError> {
        let (mut inner, invariance) = self.build(&s.expr, place)?;
        inner.once = invariance.invariant;
        let range = self.duration(s.range_ms, s.range_expr.as_ref(), false)?;
        let step = match self.duration(s.step_ms, s.step_expr.as_ref(), false)? {
            0 => self.subquery_step,
            step => step,
        };
        let time = self.shift(&s.modifiers)?;
        let fixed = time.at.is_some();
        Ok((
            Kind::Subquery(Box::new(SubqueryNode { inner, range, step, time })),
            Invariance { invariant: fixed, wrap: false },
        ))
    }

    fn call(
        &self,
        function: &'static Function,
        args: &[Expr],
        place: ExprPosition,
    ) -> Result<(Kind, Invariance), EvalError> {
        let mut same = function.change == Change::Steady;
        let mut timestamp_of_fixed = function.action == Action::Timestamp;
        let mut nodes = Vec::with_capacity(args.len());
        let mut wraps = Vec::with_capacity(args.len());
        for arg in args {
            let (node, invariance) = self.build(arg, place)?;
            same &= invariance.invariant;
            timestamp_of_fixed &= invariance.invariant && matches!(node.kind, Kind::Select(_));
            nodes.push(node);
            wraps.push(invariance.wrap);
        }
        if function.action == Action::Info {
            // Its info series are looked up at the step's time unless its argument is pinned to one.
            same &= matches!(nodes.first().map(Node::reference), Some(Reference::Fixed(_)));
        }
        let invariance = if same || timestamp_of_fixed {
            Invariance { invariant: true, wrap: true }
        } else {
            for (node, wrap) in nodes.iter_mut().zip(wraps) {
                node.once = wrap;
            }
            Invariance::CHANGES
        };
        Ok((Kind::Call(Call { function, args: nodes }), invariance))
    }

    fn aggregate(&self, a: &Aggregate, place: ExprPosition) -> Result<(Kind, Invariance), EvalError> {
        let (inner, mut invariance) = self.build(&a.expr, place)?;
        let param = match &a.param {
            None => None,
            Some(param) => {
                let (mut node, of_param) = self.build(param, place)?;
                // A parameter that changes makes the whole change.
                invariance = if of_param.invariant { invariance } else { Invariance::CHANGES };
                node.once = of_param.wrap && !invariance.invariant;
                Some(node)
            }
        };
        let mut labels = a.grouping.clone();
        labels.sort_unstable();
        Ok((
            Kind::Aggregate(Box::new(Group { op: a.op, inner, param, labels, without: a.without })),
            invariance,
        ))
    }

    fn binary(&self, b: &Binary, place: ExprPosition) -> Result<(Kind, Invariance), EvalError> {
        let (mut lhs, left) = self.build(&b.lhs, place)?;
        let (mut rhs, right) = self.build(&b.rhs, place)?;
        let invariance = if left.invariant && right.invariant {
            Invariance { invariant: true, wrap: true }
        } else {
            lhs.once = left.wrap;
            rhs.once = right.wrap;
            Invariance::CHANGES
        };
        let pair =
            BinaryNode { op: b.op, lhs, rhs, matching: b.matching.clone(), return_bool: b.return_bool };
        Ok((Kind::Binary(Box::new(pair)), invariance))
    }

    /// A duration in ms: `literal`, or the value of `expr`.
    fn duration(&self, literal: i64, expr: Option<&DurationExpr>, is_offset: bool) -> Result<i64, EvalError> {
        let Some(expr) = expr else { return Ok(literal) };
        let times = QueryTimes { step_ms: self.step, range_ms: self.end - self.start };
        expr.milliseconds(times, is_offset).map_err(|e| EvalError::Invalid(e.to_string()))
    }
}

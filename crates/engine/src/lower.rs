//! Lowers an expression to a plan. `@`, `offset`, duration expressions and functions such as
//! `start()` are resolved to numbers, parentheses are removed, and step-invariant subexpressions
//! are marked.
//!
//! Not here: evaluation (`eval`), parsing and type checks (`promql`).

use model::StepGrid;
use promql::ast::{
    Aggregate, AggregateOp, At, Binary, BinaryOp, Cardinality, DurationExpr, Expr, ExprKind,
    Modifiers, Selector, Subquery,
};
use promql::duration::QueryTimes;
use promql::functions::{Action, Function, HistogramFn, QueryFn, RangeFn, TimeDependence};

use crate::plan::{
    AggregateNode, BinaryNode, Call, Kind, Node, ReferenceTime, Select, SubqueryNode, TimeShift,
};
use crate::{EvalContext, EvalError};

/// The maximum nesting depth of an expression, because evaluation recurses once per level. The
/// parser's limits are lower.
const MAX_DEPTH: usize = 1250;

/// Converts the parsed expression `expr` to a plan for a query over the steps of `grid`.
pub(crate) fn lower_query_to_plan(
    expr: &Expr,
    grid: StepGrid,
    ctx: &EvalContext,
) -> Result<Node, EvalError> {
    let lowering = Lowering {
        start: grid.start,
        end: ctx.end_ms,
        step: if ctx.is_instant { 0 } else { grid.step },
        subquery_step: ctx.subquery_step_ms.max(1),
    };
    let (mut node, invariance) = lowering.lower_expr_to_plan_node(expr, ExprPosition::default())?;
    node.evaluate_once = invariance.evaluate_once;
    if ctx.is_instant {
        crate::order::mark_ordered_nodes(&mut node);
    }
    Ok(node)
}

/// Converts a pushed-down subexpression to a plan. It was already lowered once within its query.
/// `counts_only` is set if the enclosing expression needs only the counts and sums of histograms.
pub(crate) fn lower_pushed_down_subexpression(
    expr: &Expr,
    counts_only: bool,
) -> Result<Node, EvalError> {
    let lowering = Lowering {
        start: 0,
        end: 0,
        step: 0,
        subquery_step: 1,
    };
    let position = ExprPosition {
        in_stats_function: counts_only,
        ..ExprPosition::default()
    };
    Ok(lowering.lower_expr_to_plan_node(expr, position)?.0)
}

/// The context for lowering: the query's time parameters in ms.
struct Lowering {
    start: i64,
    end: i64,
    /// The query's step; 0 in an instant query.
    step: i64,
    subquery_step: i64,
}

/// Whether a subexpression has the same value at every query step, and whether it is worth
/// evaluating only once.
#[derive(Clone, Copy)]
struct Invariance {
    invariant: bool,
    evaluate_once: bool,
}

/// The context of a node within the expression: its nesting depth, and which histogram data the
/// enclosing operations need.
#[derive(Clone, Copy, Default)]
struct ExprPosition {
    depth: usize,
    /// Whether the subexpression is inside a function that needs only the counts and sums of
    /// histograms.
    in_stats_function: bool,
    /// Whether the subexpression is inside an operation that needs the buckets of histograms.
    needs_buckets: bool,
}

impl ExprPosition {
    /// Returns the nesting depth and the required histogram data for the operands of an expression
    /// of `kind`, given those of the expression itself.
    fn child_expression_context(self, kind: &ExprKind) -> Self {
        let mut position = Self {
            depth: self.depth + 1,
            ..self
        };
        match kind {
            ExprKind::Subquery(_) => position.needs_buckets = true,
            ExprKind::Call(call) => match call.function.action {
                Action::Histogram(HistogramFn::Count | HistogramFn::Sum | HistogramFn::Avg) => {
                    position.in_stats_function = true
                }
                Action::HistogramQuantile
                | Action::HistogramQuantiles
                | Action::HistogramFraction
                | Action::Range(RangeFn::Changes) => position.needs_buckets = true,
                _ => {}
            },
            ExprKind::Aggregate(a) => position.needs_buckets |= a.op == AggregateOp::CountValues,
            ExprKind::Binary(b) => {
                use BinaryOp::{Eq, Ne, TrimLower, TrimUpper};
                position.needs_buckets |= matches!(b.op, Eq | Ne | TrimLower | TrimUpper);
            }
            _ => {}
        }
        position
    }
}

impl Invariance {
    const VARIANT: Self = Self {
        invariant: false,
        evaluate_once: false,
    };
}

impl Lowering {
    fn lower_expr_to_plan_node(
        &self,
        expr: &Expr,
        outer: ExprPosition,
    ) -> Result<(Node, Invariance), EvalError> {
        if outer.depth > MAX_DEPTH {
            return Err(EvalError::Invalid(format!(
                "expression is nested more than {MAX_DEPTH} levels deep"
            )));
        }

        let position = outer.child_expression_context(&expr.kind);
        let (kind, invariance) = match &expr.kind {
            ExprKind::Number { value, .. } => (
                Kind::Number(*value),
                Invariance {
                    invariant: true,
                    evaluate_once: false,
                },
            ),
            ExprKind::String(text) => (
                Kind::Text(text.clone()),
                Invariance {
                    invariant: true,
                    evaluate_once: false,
                },
            ),
            ExprKind::Bytes(bytes) => (
                Kind::Bytes(bytes.clone()),
                Invariance {
                    invariant: true,
                    evaluate_once: false,
                },
            ),
            ExprKind::Selector(s) => {
                let select = self.lower_selector(s, position)?;
                let fixed = select.time.at.is_some();
                (
                    Kind::Select(select),
                    Invariance {
                        invariant: fixed,
                        evaluate_once: fixed,
                    },
                )
            }
            ExprKind::Matrix(m) => {
                let select = self.lower_selector(&m.selector, position)?;
                let range = self.resolve_duration(m.range_ms, m.range_expr.as_ref(), false)?;
                let fixed = select.time.at.is_some();
                (
                    Kind::Matrix(select, range),
                    Invariance {
                        invariant: fixed,
                        evaluate_once: false,
                    },
                )
            }
            ExprKind::Subquery(s) => self.lower_subquery(s, position)?,
            ExprKind::Call(call) => {
                if let Action::Query(function) = call.function.action {
                    (
                        Kind::Number(self.query_time_seconds(function)),
                        Invariance {
                            invariant: true,
                            evaluate_once: false,
                        },
                    )
                } else {
                    self.lower_function_call(call.function, &call.args, position)?
                }
            }
            ExprKind::Aggregate(a) => self.lower_aggregation(a, position)?,
            ExprKind::Binary(b) => self.lower_binary_expr(b, position)?,
            ExprKind::Unary(minus, inner) => {
                let (inner, invariance) = self.lower_expr_to_plan_node(inner, position)?;
                (
                    if *minus {
                        Kind::Negate(Box::new(inner))
                    } else {
                        Kind::Plus(Box::new(inner))
                    },
                    invariance,
                )
            }
            ExprKind::Paren(inner) => return self.lower_expr_to_plan_node(inner, position),
        };
        Ok((
            Node {
                kind,
                span: expr.span,
                evaluate_once: false,
                is_ordered: false,
                remote_part: None,
            },
            invariance,
        ))
    }

    /// Returns the value of `start()`, `end()`, `range()` or `step()` in seconds.
    fn query_time_seconds(&self, function: QueryFn) -> f64 {
        let ms = match function {
            QueryFn::Start => self.start,
            QueryFn::End => self.end,
            QueryFn::Range => self.end - self.start,
            QueryFn::Step if self.start == self.end => 0,
            QueryFn::Step => self.step,
        };
        ms as f64 / 1000.0
    }

    fn lower_selector(&self, s: &Selector, position: ExprPosition) -> Result<Select, EvalError> {
        Ok(Select {
            matchers: s.matchers.clone(),
            time: self.resolve_offset_and_at_modifiers(&s.modifiers)?,
            extended: s.extended,
            histogram_stats_only: position.in_stats_function && !position.needs_buckets,
        })
    }

    fn resolve_offset_and_at_modifiers(&self, m: &Modifiers) -> Result<TimeShift, EvalError> {
        let offset = self.resolve_duration(m.offset_ms, m.offset_expr.as_ref(), true)?;
        let at = m.at.map(|at| match at {
            At::Time(t) => t,
            At::Start => self.start,
            At::End => self.end,
        });
        Ok(TimeShift { at, offset })
    }

    fn lower_subquery(
        &self,
        s: &Subquery,
        position: ExprPosition,
    ) -> Result<(Kind, Invariance), EvalError> {
        let (mut inner, invariance) = self.lower_expr_to_plan_node(&s.expr, position)?;
        inner.evaluate_once = invariance.invariant;
        let range = self.resolve_duration(s.range_ms, s.range_expr.as_ref(), false)?;
        let step = match self.resolve_duration(s.step_ms, s.step_expr.as_ref(), false)? {
            0 => self.subquery_step,
            step => step,
        };
        let time = self.resolve_offset_and_at_modifiers(&s.modifiers)?;
        let fixed = time.at.is_some();
        Ok((
            Kind::Subquery(Box::new(SubqueryNode {
                inner,
                range,
                step,
                time,
            })),
            Invariance {
                invariant: fixed,
                evaluate_once: false,
            },
        ))
    }

    fn lower_function_call(
        &self,
        function: &'static Function,
        args: &[Expr],
        position: ExprPosition,
    ) -> Result<(Kind, Invariance), EvalError> {
        let mut is_invariant = function.time_dependence == TimeDependence::Steady;
        let mut is_timestamp_of_fixed_selector = function.action == Action::Timestamp;
        let mut nodes = Vec::with_capacity(args.len());
        let mut evaluate_once_flags = Vec::with_capacity(args.len());

        for arg in args {
            let (node, invariance) = self.lower_expr_to_plan_node(arg, position)?;
            is_invariant &= invariance.invariant;
            is_timestamp_of_fixed_selector &=
                invariance.invariant && matches!(node.kind, Kind::Select(_));
            nodes.push(node);
            evaluate_once_flags.push(invariance.evaluate_once);
        }

        if function.action == Action::Info {
            // `info` reads its info series at the step's time, unless its argument is pinned with
            // `@`.
            is_invariant &= matches!(
                nodes.first().map(Node::selector_evaluation_time),
                Some(ReferenceTime::Fixed(_))
            );
        }

        let invariance = if is_invariant || is_timestamp_of_fixed_selector {
            Invariance {
                invariant: true,
                evaluate_once: true,
            }
        } else {
            for (node, evaluate_once) in nodes.iter_mut().zip(evaluate_once_flags) {
                node.evaluate_once = evaluate_once;
            }
            Invariance::VARIANT
        };
        Ok((
            Kind::Call(Call {
                function,
                args: nodes,
            }),
            invariance,
        ))
    }

    fn lower_aggregation(
        &self,
        a: &Aggregate,
        position: ExprPosition,
    ) -> Result<(Kind, Invariance), EvalError> {
        let (mut inner, mut invariance) = self.lower_expr_to_plan_node(&a.expr, position)?;
        if let Kind::Binary(join) = &mut inner.kind {
            // Shards can evaluate it too, once its "one" side is broadcast.
            join.may_skip_rhs &= (join.matching.as_ref()).is_none_or(|it| {
                !matches!(
                    it.cardinality,
                    Cardinality::ManyToOne | Cardinality::OneToMany
                )
            });
        }
        let param = match &a.param {
            None => None,
            Some(param) => {
                let (mut node, param_invariance) = self.lower_expr_to_plan_node(param, position)?;
                // A parameter that varies by step makes the whole aggregation vary.
                invariance = if param_invariance.invariant {
                    invariance
                } else {
                    Invariance::VARIANT
                };
                node.evaluate_once = param_invariance.evaluate_once && !invariance.invariant;
                Some(node)
            }
        };

        let mut labels = a.grouping.clone();
        labels.sort_unstable();
        Ok((
            Kind::Aggregate(Box::new(AggregateNode {
                op: a.op,
                inner,
                param,
                labels,
                without: a.without,
            })),
            invariance,
        ))
    }

    fn lower_binary_expr(
        &self,
        b: &Binary,
        position: ExprPosition,
    ) -> Result<(Kind, Invariance), EvalError> {
        let (mut lhs, left) = self.lower_expr_to_plan_node(&b.lhs, position)?;
        let (mut rhs, right) = self.lower_expr_to_plan_node(&b.rhs, position)?;
        let invariance = if left.invariant && right.invariant {
            Invariance {
                invariant: true,
                evaluate_once: true,
            }
        } else {
            lhs.evaluate_once = left.evaluate_once;
            rhs.evaluate_once = right.evaluate_once;
            Invariance::VARIANT
        };
        let mut node = BinaryNode {
            op: b.op,
            lhs,
            rhs,
            matching: b.matching.clone(),
            return_bool: b.return_bool,
            may_skip_rhs: false,
        };
        node.may_skip_rhs = crate::skip::can_skip_right_side(&node);
        Ok((Kind::Binary(Box::new(node)), invariance))
    }

    /// Returns a duration in ms: the value of `expr` if there is one, or else `literal`.
    fn resolve_duration(
        &self,
        literal: i64,
        expr: Option<&DurationExpr>,
        is_offset: bool,
    ) -> Result<i64, EvalError> {
        let Some(expr) = expr else { return Ok(literal) };
        let times = QueryTimes {
            step_ms: self.step,
            range_ms: self.end - self.start,
        };
        expr.evaluate_ms(times, is_offset)
            .map_err(|e| EvalError::Invalid(e.to_string()))
    }
}

//! Operators on single values and on columns: arithmetic, comparison, trimming, on floats and
//! histograms.

use std::sync::Arc;

use model::histogram::ResetHint;
use promql::ast::{BinaryOp, Span};

use super::Evaluator;
use crate::EvalError;
use crate::annotations::Operation;
use crate::column::{ABSENT, Cell, Column, is_missing_value_marker};
use crate::histogram::{
    add_histogram, compact_histogram, divide_histogram, histograms_equal, multiply_histogram,
    subtract_histogram, trim_histogram,
};
use crate::math::pow_like_go;

/// Returns the PromQL symbol of the operator.
pub(super) fn operator_symbol(op: BinaryOp) -> &'static str {
    match op {
        BinaryOp::Add => "+",
        BinaryOp::Sub => "-",
        BinaryOp::Mul => "*",
        BinaryOp::Div => "/",
        BinaryOp::Mod => "%",
        BinaryOp::Pow => "^",
        BinaryOp::Atan2 => "atan2",
        BinaryOp::Eq => "==",
        BinaryOp::Ne => "!=",
        BinaryOp::Gt => ">",
        BinaryOp::Lt => "<",
        BinaryOp::Ge => ">=",
        BinaryOp::Le => "<=",
        BinaryOp::And => "and",
        BinaryOp::Or => "or",
        BinaryOp::Unless => "unless",
        BinaryOp::TrimUpper => "</",
        BinaryOp::TrimLower => ">/",
    }
}

/// Whether `op` is an arithmetic operator, whose result loses the metric name.
pub(super) fn is_arithmetic(op: BinaryOp) -> bool {
    use BinaryOp::{Add, Atan2, Div, Mod, Mul, Pow, Sub};
    matches!(op, Add | Sub | Mul | Div | Mod | Pow | Atan2)
}

/// Whether `op` is a comparison, which filters its left operand.
pub(super) fn is_comparison(op: BinaryOp) -> bool {
    use BinaryOp::{Eq, Ge, Gt, Le, Lt, Ne};
    matches!(op, Eq | Ne | Gt | Lt | Ge | Le)
}

fn comparison_holds(op: BinaryOp, l: f64, r: f64) -> bool {
    match op {
        BinaryOp::Eq => l == r,
        BinaryOp::Ne => l != r,
        BinaryOp::Gt => l > r,
        BinaryOp::Lt => l < r,
        BinaryOp::Ge => l >= r,
        BinaryOp::Le => l <= r,
        _ => false,
    }
}

/// Calls `$run!` with the float function of an arithmetic operator, so that the compiler generates
/// a separate loop for each operator.
macro_rules! arithmetic {
    ($op:expr, $run:ident, $other:expr) => {
        match $op {
            BinaryOp::Add => $run!(|l: f64, r: f64| l + r),
            BinaryOp::Sub => $run!(|l: f64, r: f64| l - r),
            BinaryOp::Mul => $run!(|l: f64, r: f64| l * r),
            BinaryOp::Div => $run!(|l: f64, r: f64| l / r),
            BinaryOp::Mod => $run!(|l: f64, r: f64| l % r),
            BinaryOp::Pow => $run!(|l: f64, r: f64| pow_like_go(l, r)),
            BinaryOp::Atan2 => $run!(|l: f64, r: f64| l.atan2(r)),
            _ => $other,
        }
    };
}

/// Computes `lhs op rhs` for scalars at each step, into `lhs`. Comparisons yield 1 or 0.
pub(super) fn apply_binary_op_to_scalars(
    op: BinaryOp,
    lhs: &mut [f64],
    rhs: &[f64],
) -> Result<(), EvalError> {
    macro_rules! run {
        ($f:expr) => {{
            let f = $f;
            lhs.iter_mut().zip(rhs).for_each(|(l, r)| *l = f(*l, *r));
        }};
    }
    arithmetic!(op, run, {
        if !is_comparison(op) {
            let text = format!(
                "operator {:?} not allowed for Scalar operations",
                operator_symbol(op)
            );
            return Err(EvalError::Invalid(text));
        }
        lhs.iter_mut()
            .zip(rhs)
            .for_each(|(l, r)| *l = f64::from(u8::from(comparison_holds(op, *l, *r))));
    });
    Ok(())
}

/// The kind of result that a comparison operator yields: a filtered value or a boolean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ComparisonMode {
    /// The comparison yields the operand's value if it holds, and no value otherwise.
    Filter,
    /// The comparison yields 1 or 0, as with the `bool` modifier.
    Bool,
}

/// Computes `lhs op rhs` for float columns and stores the result in `lhs`. The result is absent at
/// steps where either operand is absent. With `keep_right_value`, a comparison keeps the right
/// value instead of the left.
pub(super) fn apply_binary_op_to_floats(
    op: BinaryOp,
    lhs: &mut [f64],
    rhs: &[f64],
    mode: ComparisonMode,
    keep_right_value: bool,
) {
    macro_rules! run {
        ($f:expr) => {{
            let f = $f;
            for (l, r) in lhs.iter_mut().zip(rhs) {
                let value = f(*l, *r);
                *l = if is_missing_value_marker(*l) || is_missing_value_marker(*r) {
                    ABSENT
                } else {
                    value
                };
            }
        }};
    }
    arithmetic!(op, run, {
        for (l, r) in lhs.iter_mut().zip(rhs) {
            if is_missing_value_marker(*l) || is_missing_value_marker(*r) {
                *l = ABSENT;
                continue;
            }
            let holds = comparison_holds(op, *l, *r);
            *l = match mode {
                ComparisonMode::Bool => f64::from(u8::from(holds)),
                ComparisonMode::Filter if !holds => ABSENT,
                ComparisonMode::Filter if keep_right_value => *r,
                ComparisonMode::Filter => *l,
            };
        }
    });
}

/// Negates all floats and histograms of `column`.
pub(super) fn negate_series_values(column: &mut Column) {
    for value in column
        .floats
        .iter_mut()
        .filter(|v| !is_missing_value_marker(**v))
    {
        *value = -*value;
    }
    for histogram in column.histograms.iter_mut().flatten() {
        let mut h = (**histogram).clone();
        multiply_histogram(&mut h, -1.0);
        *histogram = Arc::new(h);
    }
}

/// The result of a binary operator on two values.
pub(super) struct CellOutcome {
    /// The value that the operator yields; set even if the operator is a comparison that does not
    /// hold.
    pub(super) value: Cell,
    /// Whether the value is kept: false only if the operator is a comparison that does not hold.
    pub(super) keep: bool,
}

impl Evaluator<'_> {
    /// Computes `lhs op rhs` for floats and histograms. Returns `None` and adds an annotation if
    /// the operator is not defined for the operand types.
    pub(super) fn apply_binary_op_to_samples(
        &self,
        op: BinaryOp,
        lhs: &Cell,
        rhs: &Cell,
        span: Span,
    ) -> Option<CellOutcome> {
        let kept = |value: Cell| Some(CellOutcome { value, keep: true });
        let compacted = |h: model::Histogram| {
            let mut h = h;
            compact_histogram(&mut h);
            kept(Cell::Histogram(Arc::new(h)))
        };

        let (left, right) = match (lhs, rhs) {
            (Cell::Float(l), Cell::Float(r)) => {
                if is_comparison(op) {
                    return Some(CellOutcome {
                        value: lhs.clone(),
                        keep: comparison_holds(op, *l, *r),
                    });
                }
                let mut value = [*l];
                if is_arithmetic(op) {
                    apply_binary_op_to_floats(op, &mut value, &[*r], ComparisonMode::Filter, false);
                    return kept(Cell::Float(value[0]));
                }
                ("float", "float")
            }
            (Cell::Float(l), Cell::Histogram(r)) => {
                if op == BinaryOp::Mul {
                    let mut h = (**r).clone();
                    multiply_histogram(&mut h, *l);
                    return compacted(h);
                }
                ("float", "histogram")
            }
            (Cell::Histogram(l), Cell::Float(r)) => {
                let mut h = (**l).clone();
                match op {
                    BinaryOp::Mul => multiply_histogram(&mut h, *r),
                    BinaryOp::Div => divide_histogram(&mut h, *r),
                    BinaryOp::TrimUpper | BinaryOp::TrimLower => {
                        trim_histogram(&mut h, *r, op == BinaryOp::TrimUpper);
                        return kept(Cell::Histogram(Arc::new(h)));
                    }
                    _ => {
                        self.with_annotations(|n| {
                            n.add_incompatible_types_info(
                                "histogram",
                                operator_symbol(op),
                                "float",
                                span,
                            )
                        });
                        return None;
                    }
                }
                return compacted(h);
            }
            (Cell::Histogram(l), Cell::Histogram(r)) => match op {
                BinaryOp::Eq => {
                    return Some(CellOutcome {
                        value: lhs.clone(),
                        keep: histograms_equal(l, r),
                    });
                }
                BinaryOp::Ne => {
                    return Some(CellOutcome {
                        value: lhs.clone(),
                        keep: !histograms_equal(l, r),
                    });
                }
                BinaryOp::Add | BinaryOp::Sub => {
                    let mut h = (**l).clone();
                    let adding = op == BinaryOp::Add;
                    let outcome = if adding {
                        add_histogram(&mut h, r)
                    } else {
                        subtract_histogram(&mut h, r)
                    };
                    let Ok(outcome) = outcome else {
                        self.with_annotations(|n| {
                            n.add_incompatible_buckets_warning(operator_symbol(op), span)
                        });
                        return None;
                    };

                    let operation = if adding {
                        Operation::Addition
                    } else {
                        Operation::Subtraction
                    };
                    if outcome.bounds_reconciled {
                        self.with_annotations(|n| {
                            n.add_mismatched_custom_buckets_info(operation, span)
                        });
                    }
                    if outcome.resets_collide {
                        self.with_annotations(|n| {
                            n.add_counter_reset_collision_warning(operation, span)
                        });
                    }
                    if !adding {
                        h.reset_hint = ResetHint::Gauge;
                    }
                    return compacted(h);
                }
                _ => ("histogram", "histogram"),
            },
        };

        self.with_annotations(|n| {
            n.add_incompatible_types_info(left, operator_symbol(op), right, span)
        });
        None
    }
}

//! Binary operators: dispatch by operand types, and operations between a vector and a scalar.

use promql::ast::{BinaryOp, Span, ValueType, VectorMatching};

use super::operators::{ComparisonMode, apply_binary_op_to_floats, is_arithmetic, is_comparison};
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{Cell, Column};
use crate::plan::{BinaryNode, Node};

impl Evaluator<'_> {
    /// Evaluates a binary operation with at least one vector operand.
    pub(super) fn evaluate_binary_operation(
        &self,
        binary: &BinaryNode,
        node: &Node,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let span = node.span;
        match (binary.lhs.value_type(), binary.rhs.value_type()) {
            (ValueType::Vector, ValueType::Vector) => {
                let default = VectorMatching {
                    cardinality: promql::ast::Cardinality::OneToOne,
                    labels: Vec::new(),
                    on: false,
                    include: Vec::new(),
                    fill_left: None,
                    fill_right: None,
                };
                let matching = binary.matching.as_ref().unwrap_or(&default);
                match binary.op {
                    BinaryOp::Or => self.evaluate_or(binary, matching, node.is_ordered, sink),
                    BinaryOp::And | BinaryOp::Unless => {
                        self.evaluate_and_or_unless(binary, matching, sink)
                    }
                    _ => self.evaluate_vector_vector_operation(binary, matching, span, sink),
                }
            }
            (ValueType::Vector, _) => self.evaluate_vector_scalar_operation(
                binary,
                &binary.lhs,
                &binary.rhs,
                false,
                span,
                sink,
            ),
            (_, ValueType::Vector) => self.evaluate_vector_scalar_operation(
                binary,
                &binary.rhs,
                &binary.lhs,
                true,
                span,
                sink,
            ),
            _ => Err(EvalError::Invalid("expected an instant vector".into())),
        }
    }

    /// Evaluates `vector op scalar`, or `scalar op vector` if `swapped`.
    fn evaluate_vector_scalar_operation(
        &self,
        binary: &BinaryNode,
        vector: &Node,
        scalar: &Node,
        swapped: bool,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let scalar = self.evaluate_scalar(scalar)?;
        let drops_name = is_arithmetic(binary.op) || binary.return_bool;
        let produce = |sink: &mut Sink<'_>| {
            self.evaluate_vector_to_sink(vector, &mut |column| {
                self.apply_scalar_operation_to_series(binary, column, &scalar, swapped, span);
                column.drop_name |= drops_name;
                if !is_arithmetic(binary.op) && column.is_empty() {
                    Ok(())
                } else {
                    sink(column)
                }
            })
        };
        if drops_name {
            self.evaluate_merging_duplicate_label_sets(vector, sink, produce)
        } else {
            produce(sink)
        }
    }

    fn apply_scalar_operation_to_series(
        &self,
        binary: &BinaryNode,
        column: &mut Column,
        scalar: &[f64],
        swapped: bool,
        span: Span,
    ) {
        let op = binary.op;
        let scalar = &scalar[column.steps()];
        let keep = if binary.return_bool {
            ComparisonMode::Bool
        } else {
            ComparisonMode::Filter
        };
        if column.histograms.is_empty() && (is_arithmetic(op) || is_comparison(op)) {
            if swapped {
                let mut values = scalar.to_vec();
                apply_binary_op_to_floats(op, &mut values, &column.floats, keep, true);
                column.floats = values;
            } else {
                apply_binary_op_to_floats(op, &mut column.floats, scalar, keep, false);
            }
            return;
        }

        for (step, value) in column.steps().zip(scalar) {
            let Some(cell) = column.value_at(step) else {
                continue;
            };
            let number = Cell::Float(*value);
            let outcome = if swapped {
                self.apply_binary_op_to_samples(op, &number, &cell, span)
            } else {
                self.apply_binary_op_to_samples(op, &cell, &number, span)
            };
            match outcome {
                None => column.remove_value(step),
                Some(outcome) if binary.return_bool => {
                    column.remove_value(step);
                    column.set_float(step, f64::from(u8::from(outcome.keep)));
                }
                Some(outcome) if !outcome.keep => column.remove_value(step),
                // A comparison that holds keeps the vector's value, even if the vector is the right
                // operand.
                Some(_) if is_comparison(op) => {}
                Some(outcome) => {
                    column.remove_value(step);
                    column.set_value(step, outcome.value);
                }
            }
        }
    }
}

//! Checks types, argument counts and the other rules that the grammar cannot express, in the order
//! and with the messages of Prometheus (`promql/parser/parse.go`, `checkAST`). Also resolves the
//! properties that depend on types: set operators match many to many, and vector matching applies
//! only between two vectors.

use model::METRIC_NAME;

use crate::ast::{
    AggregateOp, Binary, BinaryOp, Call, Cardinality, Expr, ExprKind, Selector, Span, ValueType,
    VectorMatching,
};
use crate::error::Diagnostics;
use crate::quote::quote_go_string;

/// Type-checks `expr`, which was parsed from `text` without syntax errors.
pub(crate) fn type_check_promql_expr(text: &str, expr: &mut Expr, diagnostics: &mut Diagnostics) {
    Checker { text, diagnostics }.type_check_expr(expr);
}

struct Checker<'a> {
    text: &'a str,
    diagnostics: &'a mut Diagnostics,
}

/// A binary operation that waits for its left operand to be type-checked. Only the span of that
/// operand is kept.
struct PendingBinary<'e> {
    op: BinaryOp,
    left_span: Span,
    rhs: &'e mut Expr,
    matching: &'e mut Option<VectorMatching>,
    return_bool: bool,
    span: Span,
}

impl Checker<'_> {
    fn type_check_expr(&mut self, expr: &mut Expr) -> ValueType {
        let span = expr.span;
        match &mut expr.kind {
            ExprKind::Number { .. } => ValueType::Scalar,
            ExprKind::String(_) | ExprKind::Bytes(_) => ValueType::String,
            ExprKind::Selector(selector) => {
                self.validate_selector_matchers(selector, span, false);
                ValueType::Vector
            }
            ExprKind::Matrix(matrix) => {
                self.validate_selector_matchers(&matrix.selector, matrix.selector_span, false);
                ValueType::Matrix
            }
            ExprKind::Paren(inner) => self.type_check_expr(inner),
            ExprKind::Unary(_, inner) => {
                let got = self.type_check_expr(inner);
                if !matches!(got, ValueType::Scalar | ValueType::Vector) {
                    let got = quote_go_string(got.name_in_messages());
                    let message = format!(
                        "unary expression only allowed on expressions of type scalar or instant vector, got {got}"
                    );
                    self.diagnostics.push(span, message);
                }
                got
            }
            ExprKind::Subquery(subquery) => {
                let got = self.type_check_expr(&mut subquery.expr);
                if got != ValueType::Vector {
                    let message = format!(
                        "subquery is only allowed on instant vector, got {} instead",
                        got.as_str()
                    );
                    self.diagnostics.push(span, message);
                }
                ValueType::Matrix
            }
            ExprKind::Aggregate(aggregate) => {
                self.check_expr_has_type(
                    &mut aggregate.expr,
                    ValueType::Vector,
                    "aggregation expression",
                );
                if let Some(param) = &mut aggregate.param {
                    let expected = match aggregate.op {
                        AggregateOp::CountValues => ValueType::String,
                        _ => ValueType::Scalar,
                    };
                    self.check_expr_has_type(param, expected, "aggregation parameter");
                }
                ValueType::Vector
            }
            ExprKind::Binary(_) => self.type_check_binary_operator_chain(expr),
            ExprKind::Call(call) => {
                self.type_check_function_call(call, span);
                call.function.returns
            }
        }
    }

    fn check_expr_has_type(&mut self, expr: &mut Expr, expected: ValueType, context: &str) {
        let got = self.type_check_expr(expr);
        if got != expected {
            let message = format!(
                "expected type {} in {context}, got {}",
                expected.name_in_messages(),
                got.name_in_messages()
            );
            self.diagnostics.push(expr.span, message);
        }
    }

    fn validate_selector_matchers(&mut self, selector: &Selector, span: Span, may_be_empty: bool) {
        if !selector.name.is_empty() {
            let explicit_matchers = selector.matchers.len().saturating_sub(1);
            for matcher in selector.matchers[..explicit_matchers]
                .iter()
                .filter(|m| m.name() == METRIC_NAME)
            {
                let first = quote_go_string(&selector.name);
                let second = quote_go_string(matcher.value());
                self.diagnostics.push(
                    span,
                    format!("metric name must not be set twice: {first} or {second}"),
                );
            }
        } else if !may_be_empty && selector.matchers.iter().all(|m| m.matches_empty()) {
            self.diagnostics.push(
                span,
                "vector selector must contain at least one non-empty matcher",
            );
        }
    }

    /// Checks a binary operation. Left-nested chains, which can be long, are walked without
    /// recursion, innermost first.
    fn type_check_binary_operator_chain(&mut self, mut expr: &mut Expr) -> ValueType {
        let mut operations = Vec::new();
        while let Expr {
            kind: ExprKind::Binary(binary),
            span,
        } = expr
        {
            let Binary {
                op,
                lhs,
                rhs,
                matching,
                return_bool,
            } = &mut **binary;
            let left_span = lhs.span;
            operations.push(PendingBinary {
                op: *op,
                left_span,
                rhs,
                matching,
                return_bool: *return_bool,
                span: *span,
            });
            expr = lhs;
        }

        let mut got = self.type_check_expr(expr);
        while let Some(operation) = operations.pop() {
            got = self.type_check_binary_operation(operation, got);
        }
        got
    }

    /// Checks one binary operation whose left operand has already been checked and has the type
    /// `left`.
    fn type_check_binary_operation(
        &mut self,
        operation: PendingBinary<'_>,
        left: ValueType,
    ) -> ValueType {
        let PendingBinary {
            op,
            left_span,
            rhs,
            matching,
            return_bool,
            span,
        } = operation;
        let right = self.type_check_expr(rhs);
        let operator = self.operator_span(left_span, rhs.span);

        if return_bool && !op.is_comparison() {
            self.diagnostics.push(
                operator,
                "bool modifier can only be used on comparison operators",
            );
        }
        let scalar_count = [left, right]
            .iter()
            .filter(|t| **t == ValueType::Scalar)
            .count();
        if op.is_comparison() && !return_bool && scalar_count == 2 {
            self.diagnostics.push(
                operator,
                "comparisons between scalars must use BOOL modifier",
            );
        }

        if let Some(matching) = matching {
            if op.is_set_operator() && matching.cardinality == Cardinality::OneToOne {
                matching.cardinality = Cardinality::ManyToMany;
            }
            for label in matching.labels.iter().filter(|_| matching.on) {
                for _ in matching
                    .include
                    .iter()
                    .filter(|included| *included == label)
                {
                    let message = format!(
                        "label {} must not occur in ON and GROUP clause at once",
                        quote_go_string(label)
                    );
                    self.diagnostics.push(operator, message);
                }
            }
        }

        for (side, got) in [(left_span, left), (rhs.span, right)] {
            if !matches!(got, ValueType::Scalar | ValueType::Vector) {
                self.diagnostics.push(
                    side,
                    "binary expression must contain only scalar and instant vector types",
                );
            }
        }

        if left != ValueType::Vector || right != ValueType::Vector {
            if let Some(matching) = matching.take() {
                if !matching.labels.is_empty() {
                    self.diagnostics
                        .push(span, "vector matching only allowed between instant vectors");
                }
                if matching.has_fill() {
                    self.diagnostics.push(
                        span,
                        "filling in missing series only allowed between instant vectors",
                    );
                }
            }
        } else if let (true, Some(matching)) = (op.is_set_operator(), &*matching) {
            if matches!(
                matching.cardinality,
                Cardinality::OneToMany | Cardinality::ManyToOne
            ) {
                self.diagnostics.push(
                    span,
                    format!(
                        "no grouping allowed for {} operation",
                        quote_go_string(op.as_str())
                    ),
                );
                self.diagnostics
                    .push(span, "set operations must always be many-to-many");
            }
            if matching.has_fill() {
                self.diagnostics.push(
                    span,
                    "filling in missing series not allowed for set operators",
                );
            }
        }

        if scalar_count > 0 && op.is_set_operator() {
            let message = format!(
                "set operator {} not allowed in binary scalar expression",
                quote_go_string(op.as_str())
            );
            self.diagnostics.push(span, message);
        }
        if scalar_count == 2 {
            ValueType::Scalar
        } else {
            ValueType::Vector
        }
    }

    /// Returns the span from the operator to the start of the right operand.
    fn operator_span(&self, left: Span, right: Span) -> Span {
        let is_space = |offset: &u32| {
            matches!(
                self.text.as_bytes().get(*offset as usize),
                Some(b' ' | b'\t' | b'\n' | b'\r')
            )
        };
        let mut start = left.end;
        while is_space(&start) {
            start += 1;
        }
        Span {
            start,
            end: right.start.max(start),
        }
    }

    fn type_check_function_call(&mut self, call: &mut Call, span: Span) {
        let function = call.function;
        let name = quote_go_string(function.name);
        let declared = function.args.len();
        let count = call.args.len();
        if function.variadic == 0 {
            if declared != count {
                self.diagnostics.push(
                    span,
                    format!("expected {declared} argument(s) in call to {name}, got {count}"),
                );
            }
        } else {
            let min_args = declared - 1;
            let max_args = usize::try_from(function.variadic)
                .ok()
                .map(|extra| min_args + extra);
            if min_args > count {
                let message = format!(
                    "expected at least {min_args} argument(s) in call to {name}, got {count}"
                );
                self.diagnostics.push(span, message);
            } else if let Some(max_args) = max_args.filter(|max_args| *max_args < count) {
                let message = format!(
                    "expected at most {max_args} argument(s) in call to {name}, got {count}"
                );
                self.diagnostics.push(span, message);
            }
        }

        let is_info = function.name == "info";
        if let (true, Some(labels)) = (is_info, call.args.get(1)) {
            self.validate_info_function_selector(labels, span);
        }

        for (index, arg) in call.args.iter_mut().enumerate() {
            if index >= declared && function.variadic == 0 {
                break;
            }
            // Every variadic function declares at least one argument type.
            let Some(type_) = function.args.get(index).or(function.args.last()) else {
                break;
            };
            let arg_span = arg.span;
            let got = match &arg.kind {
                ExprKind::Selector(selector) if is_info && index == 1 => {
                    self.validate_selector_matchers(selector, arg_span, true);
                    ValueType::Vector
                }
                _ => self.type_check_expr(arg),
            };
            if got != *type_ {
                let message = format!(
                    "expected type {} in call to function {name}, got {}",
                    type_.name_in_messages(),
                    got.name_in_messages()
                );
                self.diagnostics.push(arg_span, message);
            }
        }
    }

    /// Checks the second argument of `info`, which must be a selector without a metric name.
    fn validate_info_function_selector(&mut self, labels: &Expr, call_span: Span) {
        let got = labels.value_type();
        if got != ValueType::Vector {
            let message = format!(
                "expected type instant vector in call to function \"info\", got {}",
                got.name_in_messages()
            );
            self.diagnostics.push(call_span, message);
        }

        match &labels.kind {
            ExprKind::Selector(selector) if selector.name.is_empty() => {}
            ExprKind::Selector(_) => {
                let message = "expected label selectors only, got vector selector instead";
                self.diagnostics.push(labels.span, message);
            }
            _ => self
                .diagnostics
                .push(labels.span, "expected label selectors only"),
        }
    }
}

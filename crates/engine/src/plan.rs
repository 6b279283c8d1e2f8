//! The plan of a query: its expression with all times and durations as numbers.
//!
//! It is built by `lower.rs` and executed by `eval`.

use model::Matcher;
use promql::ast::{AggregateOp, BinaryOp, Extended, Span, ValueType, VectorMatching};
use promql::functions::{Action, Function};

/// A node of a query plan: one PromQL subexpression.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    pub(crate) span: Span,
    /// Whether the node has the same value at every step and is worth evaluating only once.
    pub(crate) evaluate_once: bool,
    /// Whether the order of the node's series is significant; see `order`.
    pub(crate) is_ordered: bool,
    /// If this subexpression is pushed down to other cluster nodes, its index among the pushed-down
    /// subexpressions; see `distribute`.
    pub(crate) remote_part: Option<usize>,
}

/// The kinds of nodes in a query plan.
#[derive(Debug)]
pub(crate) enum Kind {
    Number(f64),
    Text(String),
    /// A string that is not valid UTF-8, and so cannot be a label name or value.
    Bytes(Vec<u8>),
    Select(Select),
    Matrix(Select, i64),
    Subquery(Box<SubqueryNode>),
    Call(Call),
    Aggregate(Box<AggregateNode>),
    Binary(Box<BinaryNode>),
    Negate(Box<Node>),
    Plus(Box<Node>),
}

/// A selector: its label matchers and time modifiers.
#[derive(Debug)]
pub(crate) struct Select {
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) time: TimeShift,
    pub(crate) extended: Extended,
    /// Whether only the counts and sums of native histograms are needed. Counter resets are then
    /// detected while reading.
    pub(crate) histogram_stats_only: bool,
}

/// The `@` and `offset` modifiers, which map a step's time to the evaluation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeShift {
    /// The timestamp of the `@` modifier in ms, which replaces the step's time.
    pub(crate) at: Option<i64>,
    /// The `offset` modifier in ms, which is subtracted from the step's time or the `@` timestamp.
    pub(crate) offset: i64,
}

impl TimeShift {
    /// Returns the evaluation time for the step at time `step`.
    pub(crate) fn evaluation_time_for_step(self, step: i64) -> i64 {
        self.at.unwrap_or(step).saturating_sub(self.offset)
    }
}

/// A subquery. Its range and step are in ms.
#[derive(Debug)]
pub(crate) struct SubqueryNode {
    pub(crate) inner: Node,
    pub(crate) range: i64,
    pub(crate) step: i64,
    pub(crate) time: TimeShift,
}

/// A PromQL function call in a query plan.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) function: &'static Function,
    pub(crate) args: Vec<Node>,
}

/// A PromQL aggregation, such as `sum by (job)`, in a query plan.
#[derive(Debug)]
pub(crate) struct AggregateNode {
    pub(crate) op: AggregateOp,
    pub(crate) inner: Node,
    pub(crate) param: Option<Node>,
    /// The grouping labels, sorted.
    pub(crate) labels: Vec<String>,
    pub(crate) without: bool,
}

/// A PromQL binary operation in a query plan.
#[derive(Debug)]
pub(crate) struct BinaryNode {
    pub(crate) op: BinaryOp,
    pub(crate) lhs: Node,
    pub(crate) rhs: Node,
    pub(crate) matching: Option<VectorMatching>,
    pub(crate) return_bool: bool,
    /// Whether `rhs` is not evaluated if `lhs` is empty; see `skip`.
    pub(crate) may_skip_rhs: bool,
}

impl Node {
    /// Returns the type of the node's value.
    pub(crate) fn value_type(&self) -> ValueType {
        match &self.kind {
            Kind::Number(_) => ValueType::Scalar,
            Kind::Text(_) | Kind::Bytes(_) => ValueType::String,
            Kind::Select(_) | Kind::Aggregate(_) => ValueType::Vector,
            Kind::Matrix(..) | Kind::Subquery(_) => ValueType::Matrix,
            Kind::Call(call) => call.function.returns,
            Kind::Binary(binary) => match (binary.lhs.value_type(), binary.rhs.value_type()) {
                (ValueType::Scalar, ValueType::Scalar) => ValueType::Scalar,
                _ => ValueType::Vector,
            },
            Kind::Negate(inner) | Kind::Plus(inner) => inner.value_type(),
        }
    }
}

/// The evaluation time of an expression's selectors after `@` and `offset`, if it is the same for
/// all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReferenceTime {
    /// The expression contains nothing that produces a vector.
    None,
    /// All selectors of the expression are evaluated at this timestamp, in ms.
    Fixed(i64),
    /// All selectors of the expression are evaluated this many ms before the step's time.
    Before(i64),
    /// The selectors of the expression have different evaluation times.
    Mixed,
}

impl ReferenceTime {
    fn merge_evaluation_times(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, x) | (x, Self::None) => x,
            (a, b) if a == b => a,
            _ => Self::Mixed,
        }
    }
}

impl Node {
    /// Returns the evaluation time of the selectors under this node, after `@` and `offset`.
    /// Scalars and the selector argument of `info` are ignored.
    pub(crate) fn selector_evaluation_time(&self) -> ReferenceTime {
        let shifted = |shift: TimeShift, before: i64| match shift.at {
            Some(at) => {
                ReferenceTime::Fixed(at.saturating_sub(shift.offset).saturating_sub(before))
            }
            None => ReferenceTime::Before(shift.offset.saturating_add(before)),
        };

        match &self.kind {
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => ReferenceTime::None,
            Kind::Select(select) | Kind::Matrix(select, _) => shifted(select.time, 0),
            Kind::Subquery(sub) => match sub.inner.selector_evaluation_time() {
                ReferenceTime::Before(before) => shifted(sub.time, before),
                other => other,
            },
            Kind::Aggregate(aggregation) => aggregation.inner.selector_evaluation_time(),
            Kind::Binary(binary) => binary
                .lhs
                .selector_evaluation_time()
                .merge_evaluation_times(binary.rhs.selector_evaluation_time()),
            Kind::Negate(inner) | Kind::Plus(inner) => inner.selector_evaluation_time(),
            Kind::Call(_) if self.value_type() == ValueType::Scalar => ReferenceTime::None,
            Kind::Call(call) => {
                let args = if call.function.action == Action::Info {
                    &call.args[..1]
                } else {
                    &call.args[..]
                };
                match args.iter().fold(ReferenceTime::None, |combined, arg| {
                    combined.merge_evaluation_times(arg.selector_evaluation_time())
                }) {
                    // A vector created without selectors, such as `vector(1)`, is evaluated at the
                    // step's time.
                    ReferenceTime::None => ReferenceTime::Before(0),
                    combined => combined,
                }
            }
        }
    }
}

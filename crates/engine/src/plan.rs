//! The plan of a query: its expression with all times and durations as numbers.
//!
//! It is built by `lower.rs` and executed by `eval`.

use model::Matcher;
use promql::ast::{AggregateOp, BinaryOp, Extended, Span, ValueType, VectorMatching};
use promql::functions::{Action, Function};

/// A node of a plan.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    pub(crate) span: Span,
    /// Whether the node has the same value at every step and is worth evaluating only once.
    pub(crate) evaluate_once: bool,
    /// The index of the part that evaluates this node remotely; see `distribute`.
    pub(crate) remote_part: Option<usize>,
}

/// The kinds of nodes.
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
    /// The time in ms that replaces the step's time.
    pub(crate) at: Option<i64>,
    /// The offset in ms that is subtracted from the time.
    pub(crate) offset: i64,
}

impl TimeShift {
    /// Returns the evaluation time for the step at time `step`.
    pub(crate) fn apply(self, step: i64) -> i64 {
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

/// A function call.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) function: &'static Function,
    pub(crate) args: Vec<Node>,
}

/// An aggregation.
#[derive(Debug)]
pub(crate) struct AggregateNode {
    pub(crate) op: AggregateOp,
    pub(crate) inner: Node,
    pub(crate) param: Option<Node>,
    /// The grouping labels, sorted.
    pub(crate) labels: Vec<String>,
    pub(crate) without: bool,
}

/// A binary operation.
#[derive(Debug)]
pub(crate) struct BinaryNode {
    pub(crate) op: BinaryOp,
    pub(crate) lhs: Node,
    pub(crate) rhs: Node,
    pub(crate) matching: Option<VectorMatching>,
    pub(crate) return_bool: bool,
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

/// The time at which the selectors of an expression read, if they agree on one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReferenceTime {
    /// The expression contains nothing that produces a vector.
    None,
    /// All selectors read at this time, in ms.
    Fixed(i64),
    /// All selectors read this many ms before the step.
    Before(i64),
    /// The selectors read at different times.
    Mixed,
}

impl ReferenceTime {
    fn combine(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, x) | (x, Self::None) => x,
            (a, b) if a == b => a,
            _ => Self::Mixed,
        }
    }
}

impl Node {
    /// Returns the time at which the vector subexpressions read. Scalars and the selector argument
    /// of `info` are ignored.
    pub(crate) fn reference_time(&self) -> ReferenceTime {
        let shifted = |shift: TimeShift, before: i64| match shift.at {
            Some(at) => ReferenceTime::Fixed(at.saturating_sub(shift.offset).saturating_sub(before)),
            None => ReferenceTime::Before(shift.offset.saturating_add(before)),
        };

        match &self.kind {
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => ReferenceTime::None,
            Kind::Select(select) | Kind::Matrix(select, _) => shifted(select.time, 0),
            Kind::Subquery(sub) => match sub.inner.reference_time() {
                ReferenceTime::Before(before) => shifted(sub.time, before),
                other => other,
            },
            Kind::Aggregate(aggregation) => aggregation.inner.reference_time(),
            Kind::Binary(binary) => binary.lhs.reference_time().combine(binary.rhs.reference_time()),
            Kind::Negate(inner) | Kind::Plus(inner) => inner.reference_time(),
            Kind::Call(_) if self.value_type() == ValueType::Scalar => ReferenceTime::None,
            Kind::Call(call) => {
                let args =
                    if call.function.action == Action::Info { &call.args[..1] } else { &call.args[..] };
                match args
                    .iter()
                    .fold(ReferenceTime::None, |combined, arg| combined.combine(arg.reference_time()))
                {
                    // A vector that is created without selectors belongs to the step's time.
                    ReferenceTime::None => ReferenceTime::Before(0),
                    combined => combined,
                }
            }
        }
    }
}

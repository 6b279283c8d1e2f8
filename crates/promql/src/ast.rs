//! The syntax tree. Every node has its span in the query text (bytes); names and meanings follow
//! upstream's `promql/parser/ast.go`.
//!
//! Not here: parsing (`parse.rs`), printing (`print.rs`), evaluation (`engine`).

use model::Matcher;

/// A half-open range of byte offsets in the query text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Span {
    /// The offset of the span's first byte in the query text.
    pub start: u32,
    /// The offset one past the span's last byte.
    pub end: u32,
}

/// The type of an expression's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ValueType {
    /// A scalar: one float per step.
    Scalar,
    /// A string value, the same at every step.
    String,
    /// An instant vector: series with one sample per step.
    Vector,
    /// A range vector: series with a range of samples per step.
    Matrix,
}

/// A PromQL expression: a node of the syntax tree.
#[derive(Clone, Debug, PartialEq)]
pub struct Expr {
    /// The kind of expression, with its operands.
    pub kind: ExprKind,
    /// The position of the expression in the query text.
    pub span: Span,
}

/// The kinds of expression.
#[derive(Clone, Debug, PartialEq)]
pub enum ExprKind {
    /// A number literal, which may be written as a duration.
    Number {
        /// The literal's value; in seconds if it was written as a duration.
        value: f64,
        /// Whether the literal was written as a duration.
        is_duration: bool,
    },
    /// A string literal.
    String(String),
    /// A string literal whose escapes (`"\xc5"`) produce invalid UTF-8. It has the type string, but
    /// no function accepts it.
    Bytes(Vec<u8>),
    /// An instant vector selector.
    Selector(Box<Selector>),
    /// A range vector selector.
    Matrix(Box<MatrixSelector>),
    /// A subquery, such as `rate(a[5m])[1h:1m]`.
    Subquery(Box<Subquery>),
    /// A function call.
    Call(Box<Call>),
    /// An aggregation, such as `sum by (job) (a)`.
    Aggregate(Box<Aggregate>),
    /// A binary operation.
    Binary(Box<Binary>),
    /// A unary `-` or `+` before an expression; the flag is true for `-`.
    Unary(bool, Box<Expr>),
    /// An expression in parentheses.
    Paren(Box<Expr>),
}

/// The `@` modifier: a fixed evaluation time for a selector or subquery, instead of the step's
/// time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum At {
    /// An `@` modifier with a literal time such as `@ 123.4`, stored in ms.
    Time(i64),
    /// `@ start()`: evaluates at the start of the query's range.
    Start,
    /// `@ end()`: evaluates at the end of the query's range.
    End,
}

/// The `offset` and `@` modifiers of a selector or subquery.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Modifiers {
    /// The `offset` modifier in ms; a negative offset looks ahead. Meaningless while `offset_expr`
    /// is set and not yet resolved.
    pub offset_ms: i64,
    /// The offset, if it is a duration expression, such as one that depends on the query's step or
    /// range.
    pub offset_expr: Option<DurationExpr>,
    /// The `@` modifier, which fixes the evaluation time.
    pub at: Option<At>,
}

/// How a range selector treats the ends of its window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Extended {
    /// The selector is neither `anchored` nor `smoothed`.
    #[default]
    None,
    /// `anchored`: the last sample before the range supplies the value at its start.
    Anchored,
    /// `smoothed`: the values at the boundaries are interpolated.
    Smoothed,
}

/// An instant vector selector, `name{matchers}`, with its modifiers.
#[derive(Clone, Debug, PartialEq)]
pub struct Selector {
    /// The metric name as written before the braces, or else empty. As in Prometheus, a quoted name
    /// inside the braces is only a matcher. The matcher for this name is the last of `matchers`.
    pub name: String,
    /// All matchers, in the order written.
    pub matchers: Vec<Matcher>,
    /// The `offset` and `@` modifiers.
    pub modifiers: Modifiers,
    /// The `anchored` or `smoothed` modifier.
    pub extended: Extended,
}

/// A range vector selector, such as `a[5m]`.
#[derive(Clone, Debug, PartialEq)]
pub struct MatrixSelector {
    /// The selector; its modifiers are those written after the brackets.
    pub selector: Selector,
    /// The span of the selector without range and modifiers.
    pub selector_span: Span,
    /// The selector's range in ms. Meaningless while `range_expr` is set and not yet resolved.
    pub range_ms: i64,
    /// The selector's range, if it is written as a duration expression.
    pub range_expr: Option<DurationExpr>,
}

/// A subquery, `expr[range:step]`.
#[derive(Clone, Debug, PartialEq)]
pub struct Subquery {
    /// The expression that the subquery evaluates at each of its steps.
    pub expr: Expr,
    /// The subquery's range in ms. Meaningless while `range_expr` is set and not yet resolved.
    pub range_ms: i64,
    /// The subquery's range, if it is written as a duration expression.
    pub range_expr: Option<DurationExpr>,
    /// The subquery's step in ms; 0 for the server's default.
    pub step_ms: i64,
    /// The subquery's step, if it is written as a duration expression.
    pub step_expr: Option<DurationExpr>,
    /// The `offset` and `@` modifiers.
    pub modifiers: Modifiers,
}

/// A duration expression that depends on the query's step or range, or that is more than one
/// literal.
#[derive(Clone, Debug, PartialEq)]
pub struct DurationExpr {
    /// The kind of duration expression, with its operands.
    pub kind: DurationKind,
    /// The position in the query text, which evaluation errors report.
    pub span: Span,
}

/// The kinds of duration expression; all values are seconds.
#[derive(Clone, Debug, PartialEq)]
pub enum DurationKind {
    /// A literal in seconds, and whether it was written as a duration.
    Number(f64, bool),
    /// `step()`: the step of the query.
    Step,
    /// `range()`: the length of the query's time range.
    Range,
    /// A duration with a unary sign; the flag is true for `-` and false for `+`.
    Unary(bool, Box<DurationExpr>),
    /// A binary operation on two durations.
    Binary(DurationOp, Box<DurationExpr>, Box<DurationExpr>),
    /// A duration expression in parentheses.
    Paren(Box<DurationExpr>),
}

/// Operators of duration expressions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurationOp {
    /// Addition in a duration expression: `+`.
    Add,
    /// Subtraction in a duration expression: `-`.
    Sub,
    /// Multiplication in a duration expression: `*`.
    Mul,
    /// Division in a duration expression: `/`.
    Div,
    /// Modulo in a duration expression: `%`.
    Mod,
    /// Exponentiation in a duration expression: `^`.
    Pow,
    /// The smaller of two durations: `min_of(x, y)`.
    MinOf,
    /// The larger of two durations: `max_of(x, y)`.
    MaxOf,
}

/// A function call.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    /// The called function. The type checker validates the arguments against its signature.
    pub function: &'static crate::functions::Function,
    /// The arguments of the call, as written.
    pub args: Vec<Expr>,
}

/// Aggregation operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AggregateOp {
    /// The `sum` aggregation.
    Sum,
    /// The `avg` aggregation.
    Avg,
    /// The `min` aggregation.
    Min,
    /// The `max` aggregation.
    Max,
    /// The `count` aggregation.
    Count,
    /// The `group` aggregation.
    Group,
    /// The `stddev` aggregation.
    Stddev,
    /// The `stdvar` aggregation.
    Stdvar,
    /// The `topk` aggregation.
    Topk,
    /// The `bottomk` aggregation.
    Bottomk,
    /// The `quantile` aggregation.
    Quantile,
    /// The `count_values` aggregation.
    CountValues,
    /// The `limitk` aggregation.
    Limitk,
    /// The `limit_ratio` aggregation.
    LimitRatio,
}

/// An aggregation expression with its operator, parameter and grouping.
#[derive(Clone, Debug, PartialEq)]
pub struct Aggregate {
    /// The aggregation operator, such as `sum`.
    pub op: AggregateOp,
    /// The vector expression that is aggregated.
    pub expr: Expr,
    /// The parameter before the vector, for aggregations such as `topk` and `quantile`.
    pub param: Option<Expr>,
    /// The labels of `by` or `without`, as written.
    pub grouping: Vec<String>,
    /// Whether the grouping is `without` instead of `by`.
    pub without: bool,
}

/// Binary operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BinaryOp {
    /// The addition operator `+`.
    Add,
    /// The subtraction operator `-`.
    Sub,
    /// The multiplication operator `*`.
    Mul,
    /// The division operator `/`.
    Div,
    /// The modulo operator `%`.
    Mod,
    /// The exponentiation operator `^`.
    Pow,
    /// The arithmetic operator `atan2`.
    Atan2,
    /// The comparison operator `==`.
    Eq,
    /// The comparison operator `!=`.
    Ne,
    /// The comparison operator `>`.
    Gt,
    /// The comparison operator `<`.
    Lt,
    /// The comparison operator `>=`.
    Ge,
    /// The comparison operator `<=`.
    Le,
    /// The set operator `and` (intersection).
    And,
    /// The set operator `or` (union).
    Or,
    /// The set operator `unless` (difference).
    Unless,
    /// The operator `</`, which trims the upper part of a histogram.
    TrimUpper,
    /// The operator `>/`, which trims the lower part of a histogram.
    TrimLower,
}

/// The cardinality of a vector matching: how many series of each operand may match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cardinality {
    /// One-to-one matching, the default.
    OneToOne,
    /// Many-to-one matching, with `group_left`.
    ManyToOne,
    /// One-to-many matching, with `group_right`.
    OneToMany,
    /// Many-to-many matching, used by the set operators.
    ManyToMany,
}

/// How series of two vectors are matched.
#[derive(Clone, Debug, PartialEq)]
pub struct VectorMatching {
    /// How many series of each operand may match each other.
    pub cardinality: Cardinality,
    /// The labels of `on` or `ignoring`.
    pub labels: Vec<String>,
    /// Whether the labels are from `on` instead of `ignoring`.
    pub on: bool,
    /// Extra labels of `group_left` / `group_right`.
    pub include: Vec<String>,
    /// The value for a missing left side, from `fill` or `fill_left`.
    pub fill_left: Option<f64>,
    /// The value for a missing right side, from `fill` or `fill_right`.
    pub fill_right: Option<f64>,
}

/// A binary operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Binary {
    /// The binary operator, such as `+` or `and`.
    pub op: BinaryOp,
    /// The left operand.
    pub lhs: Expr,
    /// The right operand.
    pub rhs: Expr,
    /// The vector matching; set only if both operands are vectors.
    pub matching: Option<VectorMatching>,
    /// Whether the operator has the `bool` modifier.
    pub return_bool: bool,
}

impl ValueType {
    /// Returns the name that the HTTP API uses: `vector`, `matrix`, `scalar` or `string`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Scalar => "scalar",
            Self::String => "string",
            Self::Vector => "vector",
            Self::Matrix => "matrix",
        }
    }

    /// Returns the name that documentation and messages use: `instant vector`, `range vector`,
    /// `scalar` or `string`.
    pub fn name_in_messages(self) -> &'static str {
        match self {
            Self::Vector => "instant vector",
            Self::Matrix => "range vector",
            other => other.as_str(),
        }
    }
}

impl AggregateOp {
    /// All aggregation operators.
    pub const ALL: [Self; 14] = [
        Self::Sum,
        Self::Avg,
        Self::Min,
        Self::Max,
        Self::Count,
        Self::Group,
        Self::Stddev,
        Self::Stdvar,
        Self::Topk,
        Self::Bottomk,
        Self::Quantile,
        Self::CountValues,
        Self::Limitk,
        Self::LimitRatio,
    ];

    /// Returns the operator's name in PromQL.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sum => "sum",
            Self::Avg => "avg",
            Self::Min => "min",
            Self::Max => "max",
            Self::Count => "count",
            Self::Group => "group",
            Self::Stddev => "stddev",
            Self::Stdvar => "stdvar",
            Self::Topk => "topk",
            Self::Bottomk => "bottomk",
            Self::Quantile => "quantile",
            Self::CountValues => "count_values",
            Self::Limitk => "limitk",
            Self::LimitRatio => "limit_ratio",
        }
    }

    /// Whether the operator takes a parameter before the vector.
    pub fn has_param(self) -> bool {
        matches!(
            self,
            Self::Topk
                | Self::Bottomk
                | Self::Quantile
                | Self::CountValues
                | Self::Limitk
                | Self::LimitRatio
        )
    }

    /// Whether the operator needs the feature `promql-experimental-functions`.
    pub fn is_experimental(self) -> bool {
        matches!(self, Self::Limitk | Self::LimitRatio)
    }
}

impl BinaryOp {
    /// All binary operators.
    pub const ALL: [Self; 18] = [
        Self::Add,
        Self::Sub,
        Self::Mul,
        Self::Div,
        Self::Mod,
        Self::Pow,
        Self::Atan2,
        Self::Eq,
        Self::Ne,
        Self::Gt,
        Self::Lt,
        Self::Ge,
        Self::Le,
        Self::And,
        Self::Or,
        Self::Unless,
        Self::TrimUpper,
        Self::TrimLower,
    ];

    /// Returns the operator's symbol or keyword in PromQL.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Add => "+",
            Self::Sub => "-",
            Self::Mul => "*",
            Self::Div => "/",
            Self::Mod => "%",
            Self::Pow => "^",
            Self::Atan2 => "atan2",
            Self::Eq => "==",
            Self::Ne => "!=",
            Self::Gt => ">",
            Self::Lt => "<",
            Self::Ge => ">=",
            Self::Le => "<=",
            Self::And => "and",
            Self::Or => "or",
            Self::Unless => "unless",
            Self::TrimUpper => "</",
            Self::TrimLower => ">/",
        }
    }

    /// Whether the operator is one of `== != > < >= <=`.
    pub fn is_comparison(self) -> bool {
        matches!(
            self,
            Self::Eq | Self::Ne | Self::Gt | Self::Lt | Self::Ge | Self::Le
        )
    }

    /// Whether the operator is `and`, `or` or `unless`.
    pub fn is_set_operator(self) -> bool {
        matches!(self, Self::And | Self::Or | Self::Unless)
    }
}

impl DurationOp {
    /// Returns the operator's symbol or function name in PromQL.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Add => "+",
            Self::Sub => "-",
            Self::Mul => "*",
            Self::Div => "/",
            Self::Mod => "%",
            Self::Pow => "^",
            Self::MinOf => "min_of",
            Self::MaxOf => "max_of",
        }
    }
}

impl VectorMatching {
    /// Whether a `fill` modifier supplies values for a missing side.
    pub fn has_fill(&self) -> bool {
        self.fill_left.is_some() || self.fill_right.is_some()
    }
}

impl Expr {
    /// Returns the type of the expression's value.
    pub fn value_type(&self) -> ValueType {
        match &self.kind {
            ExprKind::Number { .. } => ValueType::Scalar,
            ExprKind::String(_) | ExprKind::Bytes(_) => ValueType::String,
            ExprKind::Selector(_) | ExprKind::Aggregate(_) => ValueType::Vector,
            ExprKind::Matrix(_) | ExprKind::Subquery(_) => ValueType::Matrix,
            ExprKind::Call(call) => call.function.returns,
            ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => inner.value_type(),
            ExprKind::Binary(binary) => {
                let both_scalar = binary.lhs.value_type() == ValueType::Scalar
                    && binary.rhs.value_type() == ValueType::Scalar;
                if both_scalar {
                    ValueType::Scalar
                } else {
                    ValueType::Vector
                }
            }
        }
    }

    /// Returns the direct subexpressions in Prometheus's order, in which an aggregation's parameter
    /// follows the aggregated expression. A range selector has none.
    pub fn children(&self) -> Vec<&Expr> {
        match &self.kind {
            ExprKind::Number { .. }
            | ExprKind::String(_)
            | ExprKind::Bytes(_)
            | ExprKind::Selector(_)
            | ExprKind::Matrix(_) => Vec::new(),
            ExprKind::Subquery(subquery) => vec![&subquery.expr],
            ExprKind::Call(call) => call.args.iter().collect(),
            ExprKind::Aggregate(aggregate) => std::iter::once(&aggregate.expr)
                .chain(&aggregate.param)
                .collect(),
            ExprKind::Binary(binary) => vec![&binary.lhs, &binary.rhs],
            ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => vec![inner],
        }
    }

    /// Returns mutable references to the direct subexpressions, in the order of [`Expr::children`].
    pub fn children_mut(&mut self) -> Vec<&mut Expr> {
        match &mut self.kind {
            ExprKind::Number { .. }
            | ExprKind::String(_)
            | ExprKind::Bytes(_)
            | ExprKind::Selector(_)
            | ExprKind::Matrix(_) => Vec::new(),
            ExprKind::Subquery(subquery) => vec![&mut subquery.expr],
            ExprKind::Call(call) => call.args.iter_mut().collect(),
            ExprKind::Aggregate(aggregate) => std::iter::once(&mut aggregate.expr)
                .chain(&mut aggregate.param)
                .collect(),
            ExprKind::Binary(binary) => vec![&mut binary.lhs, &mut binary.rhs],
            ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => vec![inner],
        }
    }

    /// Returns all selectors in the expression from left to right, each with its range in ms if it
    /// is a range selector.
    pub fn all_selectors(&self) -> Vec<(&Selector, Option<i64>)> {
        let mut found = Vec::new();
        self.collect_selectors(&mut found);
        found
    }

    fn collect_selectors<'a>(&'a self, found: &mut Vec<(&'a Selector, Option<i64>)>) {
        match &self.kind {
            ExprKind::Selector(selector) => found.push((selector, None)),
            ExprKind::Matrix(matrix) => found.push((&matrix.selector, Some(matrix.range_ms))),
            _ => self
                .children()
                .into_iter()
                .for_each(|child| child.collect_selectors(found)),
        }
    }
}

//! The PromQL engine: evaluates a type-checked expression over a [`SeriesSource`], in columns. Each
//! series is read once for the whole step grid, and every function fills one column of floats (and
//! histograms) for the steps at which the series exists.
//!
//! The result depends neither on the order in which a source returns its series nor on how they are
//! spread over sources: [`distribute`] evaluates parts of an expression on the nodes that hold the
//! series and the rest over their results, with bit-identical output.
//!
//! Not here: parsing (`promql`), network, disk, HTTP, clocks, threads. The entry points are
//! [`evaluate_promql_query`] and [`distribute`].
//!
//! Callers first pass a query to [`narrow_joins`], so that they too see the narrowed selectors.
//! Aggregations fold columns as they arrive and declare the labels that they need (`Projection`).
//! Parts that can be pushed down are evaluated shard by shard (`eval/shards.rs`).
//! `distribute/global_rules.rs` handles the series of global rules, whose samples record which
//! regions were missing when they were computed.

mod annotations;
mod column;
pub mod distribute;
mod encoding;
mod error;
mod eval;
mod groups;
mod histogram;
pub mod histograms;
mod kahan;
mod label_set;
mod lower;
mod math;
mod moments;
mod narrow;
mod order;
mod plan;
mod quantile;
mod restrict;
mod skip;
mod step_independence;
mod step_span;
mod steps;
mod sum;
mod value;
mod window;

pub use annotations::{Annotation, AnnotationKind, Annotations};
pub use error::EvalError;
pub use eval::info_name_matchers;
pub use narrow::narrow_joins;
pub use restrict::restrict_selectors;
pub use step_independence::{StepIndependence, check_step_independence};
pub use steps::StepCounts;
pub use value::{HistogramPoint, Point, Sample, SampleValue, Series, Value};

use std::cell::RefCell;
use std::sync::Arc;

use model::seam::{QueryBudget, SeriesSource};
use model::{StepGrid, TenantId};
use promql::ast::Expr;

/// PromQL features that change results, named as in Prometheus's `--enable-feature`. All are off by
/// default. Features that only extend the syntax, such as experimental functions, are options of
/// the parser.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Features {
    /// `promql-delayed-name-removal`: drop `__name__` at the end of the evaluation instead of in
    /// each function.
    pub delayed_name_removal: bool,
    /// `type-and-unit-labels`: series may carry `__type__` and `__unit__`, and `rate` recognizes
    /// counters by `__type__`. Both labels are dropped together with the metric name, even without
    /// this feature.
    pub type_and_unit_labels: bool,
    /// `use-start-timestamps`: start timestamps are used to detect counter resets.
    pub use_start_timestamps: bool,
}

/// The inputs of an evaluation other than the expression and the step grid.
#[derive(Clone, Debug)]
pub struct EvalContext {
    /// The tenant whose series are queried.
    pub tenant: TenantId,
    /// The series of the tenant that the query may read.
    pub restriction: model::Restriction,
    /// The lookback delta: how far back an instant selector looks for a sample, in ms. Must be
    /// positive.
    pub lookback_ms: i64,
    /// The default step of subqueries in ms. Must be positive. Prometheus uses the global
    /// evaluation interval.
    pub subquery_step_ms: i64,
    /// The query's `end` in ms, as used by `@ end()` and `range()`. It may lie after the grid's
    /// last step.
    pub end_ms: i64,
    /// Whether this is an instant query: the grid has one step, and the result is a vector, scalar,
    /// string or matrix at that time. The result of a range query is always a matrix.
    pub is_instant: bool,
    /// The enabled PromQL feature flags that change query results.
    pub features: Features,
    /// The query's cancellation flag, deadline and memory limit.
    pub budget: Arc<QueryBudget>,
    /// Collects the sample counts per step, if the request enables per-step statistics.
    pub step_counts: Option<Arc<StepCounts>>,
}

impl EvalContext {
    /// Creates the context of an instant query at `time_ms` with Prometheus's defaults (lookback 5
    /// m, subquery step 1 m).
    pub fn for_instant_query(tenant: TenantId, time_ms: i64, budget: Arc<QueryBudget>) -> Self {
        Self {
            tenant,
            restriction: model::Restriction::default(),
            lookback_ms: 300_000,
            subquery_step_ms: 60_000,
            end_ms: time_ms,
            is_instant: true,
            features: Features::default(),
            budget,
            step_counts: None,
        }
    }

    /// Creates the context of a range query that ends at `end_ms`, with Prometheus's defaults.
    pub fn for_range_query(tenant: TenantId, end_ms: i64, budget: Arc<QueryBudget>) -> Self {
        Self {
            is_instant: false,
            ..Self::for_instant_query(tenant, end_ms, budget)
        }
    }
}

/// The value and annotations that result from evaluating a PromQL expression.
#[derive(Clone, Debug)]
pub struct EvalResult {
    /// The value of the expression. For a range query it is always a [`Value::Matrix`], sorted by
    /// labels.
    pub value: Value,
    /// The warnings and infos, deduplicated.
    pub annotations: Annotations,
}

/// Evaluates `expr` at every step of `grid` over `source`.
///
/// # Errors
/// [`EvalError`] if the expression cannot be evaluated on this data (with Prometheus's message) or
/// is not supported yet, if the source fails, or if the budget stops the query.
pub fn evaluate_promql_query(
    expr: &Expr,
    grid: StepGrid,
    source: &dyn SeriesSource,
    ctx: &EvalContext,
) -> Result<EvalResult, EvalError> {
    let plan = lower::lower_query_to_plan(expr, grid, ctx)?;
    let annotations = RefCell::new(Annotations::default());
    let remote_results = distribute::empty_pushdown_results();
    let select_options = eval::SelectOptions::default();
    let value = eval::evaluate_with_retry_on_type_or_unit_labels(
        &annotations,
        &ctx.budget,
        |type_labels| {
            eval::Evaluator {
                source,
                ctx,
                annotations: &annotations,
                grid,
                remote_results: &remote_results,
                sees_only_series_subset: false,
                type_labels,
                select_options,
            }
            .evaluate_root_expression(&plan)
        },
    )?;
    Ok(EvalResult {
        value,
        annotations: annotations.into_inner(),
    })
}

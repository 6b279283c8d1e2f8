//! Distributed evaluation, on the nodes that hold the series.
//!
//! [`plan()`] closes an expression and, by one table ([`TABLE`]), cuts out the parts that are pushed down. Each node runs
//! its [`Part`]s over its own series ([`run()`]) and returns a [`Partial`]. Partials merge in any order
//! ([`Partial::absorb`]), and [`Plan::finish`] evaluates the rest over them. If a part cannot be split exactly, its series
//! are transferred instead, so the result is bit-identical to that of [`crate::evaluate`] over all series, wherever they
//! are.
//!
//! If a node hits an evaluation error (such as duplicate series), its partial reports it, and the expression must be planned
//! again with [`Pushdown::Nothing`]: over raw series, the error text is exactly that of a local evaluation.
//!
//! Not here: the location of series and the transport (`query`).

mod broadcast;
mod fragment;
mod partial;
mod recorded;
mod run;
mod source;
pub(crate) mod splits;
mod table;
mod text;
mod walk;

pub use fragment::{Fragment, LANGUAGE_VERSION};
pub use partial::Partial;
pub use recorded::{RecordedGaps, RegionMask, merge_recordings};
pub use run::{Delegate, GroupValues, run, run_delegated};
pub use table::{Row, Rule, TABLE};

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use model::seam::{QueryBudget, SeriesSource};
use model::{Failure, Matcher, StepGrid, TimeRange};
use promql::ast::{AggregateOp, Expr};

use crate::annotations::Annotations;
use crate::eval::{Evaluator, RemoteResults, SelectOptions, TypeLabels};
use crate::lower::lower;
use crate::plan::{Kind, Node};
use crate::{EvalContext, EvalError, EvalResult};
use text::PartText;

/// How much is pushed to where the series are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pushdown {
    /// As [`Pushdown::Everything`], and aggregated many-to-one joins too, for one more round trip each: see [`Plan::inputs`].
    Joins,
    /// All that the table allows. Each series must be in one place as a whole.
    Everything,
    /// Only selectors: raw series move. A series may have samples in several places.
    Nothing,
}

/// What is asked for by a [`Part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartKind {
    /// The raw series of a selector.
    Series,
    /// The columns of an expression.
    Columns,
    /// The accumulators of an aggregation's groups.
    Groups,
}

impl PartKind {
    /// The word by which it is shown.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Series => "series",
            Self::Columns => "columns",
            Self::Groups => "groups",
        }
    }
}

/// A part of a query, evaluated where series are.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    kind: PartKind,
    text: PartText,
    /// The steps (of a subquery, when the part stands in one).
    grid: StepGrid,
    /// Of raw series: their times.
    range: TimeRange,
    /// Of a join: the columns of its small side, as a partial.
    input: Option<Arc<[u8]>>,
}

impl Part {
    /// What is asked for.
    pub fn kind(&self) -> PartKind {
        self.kind
    }

    /// Its canonical text.
    pub fn text(&self) -> &str {
        &self.text.text
    }

    /// The steps at which it is evaluated.
    pub fn grid(&self) -> StepGrid {
        self.grid
    }

    /// The times of the samples, of a part of kind [`PartKind::Series`].
    pub fn range(&self) -> TimeRange {
        self.range
    }
}

/// A query ready to be spread: its parts, and what stays at the root.
#[derive(Debug)]
pub struct Plan {
    node: Node,
    grid: StepGrid,
    parts: Vec<Part>,
    /// Parts that wait for an input, and how it is made.
    inputs: VecDeque<(usize, Plan)>,
}

/// Closes `expr` and cuts it into parts.
///
/// # Errors
/// As [`crate::evaluate`], for what is wrong whatever the data.
pub fn plan(expr: &Expr, grid: StepGrid, ctx: &EvalContext, push: Pushdown) -> Result<Plan, EvalError> {
    plan_except(expr, grid, ctx, push, &|_| false)
}

/// Whether the series of a selector may be in several places.
pub type SharedSelectors<'a> = &'a dyn Fn(&[Matcher]) -> bool;

/// As [`plan()`], but the `shared` selectors transfer raw series.
///
/// # Errors
/// As [`plan()`].
pub fn plan_except(
    expr: &Expr,
    grid: StepGrid,
    ctx: &EvalContext,
    push: Pushdown,
    shared: SharedSelectors<'_>,
) -> Result<Plan, EvalError> {
    walk::plan(lower(expr, grid, ctx)?, grid, ctx, push, shared)
}

impl Plan {
    /// The parts; a partial answers all of them, in this order.
    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// The text of what the root evaluates, with the parts as `part_0`, `part_1` …; raw series stay as selectors.
    pub fn root(&self) -> String {
        text::outline(&self.node)
    }

    /// A partial of no series, to join others to.
    pub fn nothing(&self, budget: &Arc<QueryBudget>) -> Partial {
        Partial::nothing(&self.parts, budget)
    }

    /// The answer, over the joined partials of all places. Counts the samples that they read.
    ///
    /// # Errors
    /// As [`crate::evaluate`]. A partial that failed must not come here: see [`Partial::error`].
    pub fn finish(self, all: Partial, ctx: &EvalContext) -> Result<EvalResult, EvalError> {
        let (value, annotations) = self.evaluate(all, ctx, |eval, node| eval.answer(node))?;
        Ok(EvalResult { value, annotations })
    }

    /// Of a plan made with [`Pushdown::Nothing`]: the series of `all` as a source, in which the samples of equal series are merged.
    ///
    /// # Errors
    /// When `all` is of other parts.
    pub fn source(&self, all: Partial) -> Result<impl SeriesSource + use<>, EvalError> {
        Ok(all.open(&self.parts)?.1)
    }

    fn evaluate<T>(
        &self,
        all: Partial,
        ctx: &EvalContext,
        how: impl FnOnce(&Evaluator<'_>, &Node) -> Result<T, EvalError>,
    ) -> Result<(T, Annotations), EvalError> {
        let (found, moved) = all.open(&self.parts)?;
        let notes = RefCell::new(Annotations::default());
        let types = Cell::new(TypeLabels::Used);
        let evaluator = Evaluator {
            source: &moved as &dyn SeriesSource,
            ctx,
            notes: &notes,
            grid: self.grid,
            found: &found,
            is_part: false,
            types: &types,
            reading: SelectOptions::default(),
        };
        let value = how(&evaluator, &self.node)?;
        Ok((value, notes.into_inner()))
    }
}

/// What a part of kind [`PartKind::Groups`] aggregates by.
fn operator(node: &Node) -> Result<AggregateOp, Failure> {
    match &node.kind {
        Kind::Aggregate(group) => Ok(group.op),
        _ => Err(Failure::new(model::Code::Invalid, "a part of kind groups is not an aggregation")),
    }
}

/// Nothing was cut out.
pub(crate) fn nothing_found() -> RemoteResults {
    RefCell::new(Vec::new())
}

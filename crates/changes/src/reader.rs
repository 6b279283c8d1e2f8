//! Runs each part of a search as a query of the user. All parts share one deadline.

use std::collections::BTreeSet;

use model::seam::{QueryBudget, SeriesData};
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher, StepGrid, TimeRange};
use promql::Expr;
use query::{
    Frontend, MissingRegions, Options, QueryError, REGION_LABEL, RawSelection, ResultMemory,
    Series, Value,
};
use tokio::time::Instant;

use crate::grid::{Grid, Window};
use crate::scope::{Selector, alternatives};
use crate::table::{MetricTypes, Table};

/// A larger search would not end in time.
const MAX_SERIES: usize = 2_000_000;
/// The memory for the searched series if that of a query is unlimited.
const DEFAULT_CAPACITY: u64 = 1 << 30;

fn too_many_series() -> QueryError {
    QueryError::Execution(format!(
        "the search covers more than {MAX_SERIES} series; select fewer with match[]"
    ))
}

/// Turns the failure of a `task` into a warning, because the rest of the result is known without it.
pub(crate) fn or_warn<T>(
    outcome: Result<T, QueryError>,
    task: &str,
    warnings: &mut Vec<String>,
) -> Result<Option<T>, QueryError> {
    match outcome {
        Err(error) if !matches!(error, QueryError::Cancelled(_)) => {
            warnings.push(format!("failed to {task}: {error}"));
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}

pub(crate) struct Reader<'a> {
    pub(crate) frontend: &'a Frontend,
    options: &'a Options,
    deadline: Instant,
    /// What the list of active queries shows.
    text: String,
    /// Keeps the tables and the signal in the node's memory budget.
    held: Vec<ResultMemory>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(frontend: &'a Frontend, options: &'a Options, text: String) -> Self {
        let limit = frontend.query_timeout(&options.tenant);
        Self {
            deadline: Instant::now() + options.timeout.map_or(limit, |it| it.min(limit)),
            frontend,
            options,
            text,
            held: Vec::new(),
        }
    }

    /// Returns the options of the next part, whose result stays in the budget with the returned
    /// options.
    fn next_options(&self) -> Result<Options, QueryError> {
        let remaining = self.deadline.checked_duration_since(Instant::now());
        let message = "the search timed out; choose a shorter period, or fewer series with match[]";
        Ok(Options {
            timeout: Some(remaining.ok_or_else(|| QueryError::Timeout(message.to_owned()))?),
            memory: ResultMemory::default(),
            ..self.options.clone()
        })
    }

    pub(crate) fn release_results(&mut self) {
        self.held.clear();
    }

    /// Parses a query of the request. Only its parts are evaluated, which a limit may not block.
    pub(crate) fn parse_allowed_query(&self, text: &str, grid: &Grid) -> Result<Expr, QueryError> {
        let (start, end) = (grid.time(grid.baseline_steps), grid.time(grid.len() - 1));
        let steps = StepGrid::for_range_query(start, end, grid.step);
        self.frontend
            .parse_allowed_range_query(text, steps, self.options)
    }

    pub(crate) async fn evaluate(
        &mut self,
        expr: &str,
        window: &Window,
    ) -> Result<Vec<Series>, QueryError> {
        let (options, start, end) = (self.next_options()?, window.first, window.last());
        let query = (self.frontend).range_query(expr, start, end, window.step, &options);
        let value = Box::pin(query).await?.value;
        self.held.push(options.memory);
        match value {
            Value::Matrix(series) => Ok(series),
            _ => Err(Failure::internal("a range query returned no matrix").into()),
        }
    }

    pub(crate) async fn label_values(
        &self,
        name: &str,
        selectors: &[Selector],
        range: TimeRange,
    ) -> Result<BTreeSet<String>, QueryError> {
        let options = self.next_options()?;
        let lookup = (self.frontend).label_values(name, selectors.to_vec(), range, 0, &options);
        Ok(Box::pin(lookup).await?.iter().map(str::to_owned).collect())
    }

    /// Returns the label sets of `selectors`. A `limit` of 0 is none.
    pub(crate) async fn series(
        &self,
        selectors: Vec<Selector>,
        range: TimeRange,
        limit: usize,
    ) -> Result<Vec<Labels>, QueryError> {
        if selectors.is_empty() {
            return Ok(Vec::new());
        }
        let options = Options {
            counts_as_metric_read: false,
            ..self.next_options()?
        };
        let limit = (1..=MAX_SERIES).contains(&limit).then_some(limit);
        let limit = limit.unwrap_or(MAX_SERIES + 1);
        let series = Box::pin(
            self.frontend
                .lookup_series(selectors, range, limit, &options),
        )
        .await?;
        match series.len() > MAX_SERIES {
            true => Err(too_many_series()),
            false => Ok(series),
        }
    }

    pub(crate) async fn metric_types(&self) -> Result<MetricTypes, QueryError> {
        // The search may not need a region that is missing. If it does, its other lookups say so.
        let options = Options {
            missing_regions: Some(MissingRegions::new(true)),
            ..self.next_options()?
        };
        let metadata = Box::pin(self.frontend.lookup_metadata(None, &options)).await?;
        Ok(MetricTypes::new(metadata))
    }

    /// Returns a table that leaves half of a query's memory for reading and for the analysis.
    pub(crate) fn new_table(
        &self,
        grid: Grid,
        types: MetricTypes,
        preferred: BTreeSet<String>,
    ) -> Table {
        let limit = self.frontend.query_memory_limit(&self.options.tenant);
        let capacity = limit.map_or(DEFAULT_CAPACITY, |limit| limit / 2);
        Table::new(grid, types, preferred, capacity as usize)
    }

    /// Adds the series of `selectors` to `table`.
    pub(crate) async fn read_into(
        &mut self,
        mut table: Table,
        selectors: &[Selector],
    ) -> Result<Table, QueryError> {
        let grid = table.grid;
        let names = (self.label_values(METRIC_NAME, selectors, grid.whole_range())).await?;
        if names.is_empty() {
            return Ok(table);
        }
        table.expect_names(names.iter().map(String::as_str));

        let mut selections = Vec::new();
        for window in grid.windows() {
            selections.extend((selectors.iter()).map(|it| (it.clone(), window.range_to_read())));
        }
        let per_window = selectors.len();
        let add = move |table: &mut Table, selection: usize, series: &SeriesData| {
            table.add(selection / per_window, series)
        };
        self.read_raw(selections, table, add).await
    }

    /// Passes each series of `selections` to `add`, with the position of its selection. `add`
    /// returns the bytes that it retains.
    pub(crate) async fn read_raw<T: Send + 'static>(
        &mut self,
        selections: Vec<(Selector, TimeRange)>,
        accumulator: T,
        mut add: impl FnMut(&mut T, usize, &SeriesData) -> usize + Send + 'static,
    ) -> Result<T, QueryError> {
        let available = self.available_regions()?;
        let selections =
            Vec::from_iter(
                selections
                    .into_iter()
                    .map(|(selector, range)| RawSelection {
                        matchers: selector.into_iter().chain(available.clone()).collect(),
                        range,
                    }),
            );
        let mut count = 0;
        let add = move |accumulator: &mut T, selection: usize, series: &SeriesData| {
            count += 1;
            if count > MAX_SERIES {
                return Err(too_many_series());
            }
            Ok(add(accumulator, selection, series) as u64)
        };
        let options = Options {
            counts_as_metric_read: false,
            ..self.next_options()?
        };
        let frontend = self.frontend;
        let read = frontend.select_raw_samples("changes", selections, &options, accumulator, add);
        let accumulator = Box::pin(read).await?;
        self.held.push(options.memory);
        Ok(accumulator)
    }

    /// Returns a matcher that leaves out the optional regions that have not responded. A read of
    /// raw samples would fail with them.
    fn available_regions(&self) -> Result<Option<Matcher>, QueryError> {
        let missing = self.options.missing_regions.as_ref();
        let names = missing.map_or(Vec::new(), |it| it.missing_region_names());
        if names.is_empty() {
            return Ok(None);
        }
        let pattern = alternatives(names.iter().map(String::as_str));
        let matcher = Matcher::new(REGION_LABEL, MatchOp::NotRegex, pattern);
        (matcher.map(Some)).map_err(|error| QueryError::Internal(error.to_string()))
    }

    /// Runs `work` on a query's thread.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&QueryBudget) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, QueryError> {
        // A thread that is being cancelled still has its input, so it keeps that in the budget.
        let held = self.held.clone();
        let work = move |budget: &QueryBudget| {
            let _held = held;
            work(budget)
        };
        let options = self.next_options()?;
        let run = (self.frontend).run_as_query("changes", self.text.clone(), &options, work);
        Box::pin(run).await
    }
}

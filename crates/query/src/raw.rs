//! Reads raw samples for remote read and federation. The caller's function receives one series at a
//! time on a compute thread and returns how many bytes it retains, which count against the query's
//! memory limit. The function's effects cannot be undone, so a read that is preempted to free
//! memory is not restarted: it fails, to be retried by its caller.

use std::sync::Arc;

use model::seam::{SelectRequest, SeriesData, SeriesSource as _};
use model::{MatchOp, Matcher, TimeRange};

use crate::distributed::candidates::SelectorScope;
use crate::error::QueryError;
use crate::frontend::{Frontend, Options};

/// The maximum number of selectors shown in the list of active queries.
const MAX_SHOWN_SELECTORS: usize = 20;

/// One selector of a read of raw samples, with its time range.
#[derive(Clone, Debug)]
pub struct RawSelection {
    /// The matchers that a series must all satisfy. An empty list selects every series.
    pub matchers: Vec<Matcher>,
    /// The time range from which samples are read.
    pub range: TimeRange,
}

impl Frontend {
    /// Reads the series of `selections`, in no particular order. `visit` receives the
    /// `accumulator`, the index of the selector and a series with samples, and returns the bytes
    /// that it retains. A series that matches several selectors is visited once for each. `kind`
    /// names the call in metrics and in the table of active queries.
    pub async fn select_raw_samples<A: Send + 'static>(
        &self,
        kind: &'static str,
        selections: Vec<RawSelection>,
        options: &Options,
        accumulator: A,
        visit: impl FnMut(&mut A, usize, &SeriesData) -> Result<u64, QueryError> + Send + 'static,
    ) -> Result<A, QueryError> {
        self.run_query_recording_metrics(
            kind,
            self.select_raw_samples_uninstrumented(kind, selections, options, accumulator, visit),
        )
        .await
    }

    async fn select_raw_samples_uninstrumented<A: Send + 'static>(
        &self,
        kind: &'static str,
        mut selections: Vec<RawSelection>,
        options: &Options,
        mut accumulator: A,
        mut visit: impl FnMut(&mut A, usize, &SeriesData) -> Result<u64, QueryError> + Send + 'static,
    ) -> Result<A, QueryError> {
        for selection in selections
            .iter_mut()
            .filter(|selection| selection.matchers.is_empty())
        {
            selection.matchers.push(matcher_for_all_series()?);
        }
        self.check_raw_read_is_allowed(&selections, options)?;
        options.restriction.check_size(selections.len())?;
        let selectors: Vec<&[Matcher]> = selections
            .iter()
            .map(|selection| selection.matchers.as_slice())
            .collect();
        if !options.is_internal && options.counts_as_metric_read {
            self.record_metrics_read_by_selectors(&options.tenant, selectors.iter().copied());
        }

        // Internal reads and rules use the node's limits, because a tenant's query limits must not
        // stall its aggregations or imports.
        let mut limits = self.node_limits();
        if !options.is_internal && !limits.query.is_rule {
            limits = self.tenant_limits(&options.tenant);
        }
        let text = crate::frontend::format_selectors(
            &selectors[..selectors.len().min(MAX_SHOWN_SELECTORS)],
        );
        let call = self.begin_query_tracking_with_limits(kind, text, options, limits);
        let _tenant_permits = self.acquire_tenant_permits(&call, options).await?;
        call.active.record_in_active_query_file();

        let run = async {
            let scopes: Vec<SelectorScope<'_>> = selections
                .iter()
                .map(|selection| SelectorScope {
                    matchers: &selection.matchers,
                    range: selection.range,
                })
                .collect();
            let region_pool = self.region_read_permit_pool(&call.tenant, &scopes);
            let local_pool = if options.for_frontend {
                self.query_fragment_permit_pool()
            } else {
                self.evaluation_permit_pool()
            };
            let pool = region_pool.as_deref().unwrap_or(local_pool);
            let permit = pool.acquire_permit(&call.tenant, call.deadline).await?;

            let source = self.snapshot_for_selectors(&scopes, &call).await?;
            drop(scopes);
            let budget = Arc::clone(&call.budget);
            let tenant = call.tenant.clone();
            let restriction = options.restriction.clone();

            let work = move || {
                let selectors = selections
                    .iter()
                    .enumerate()
                    .flat_map(|(index, selection)| {
                        let selectors = restriction.restrict_selector(&selection.matchers);
                        (selectors.into_iter().enumerate())
                            .map(move |it| (index, selection.range, it))
                    });
                for (index, range, (alternative, matchers)) in selectors {
                    let request = SelectRequest {
                        tenant: tenant.clone(),
                        matchers,
                        range,
                        budget: Arc::clone(&budget),
                    };
                    let mut series = source.select(&request)?;
                    let mut data = SeriesData::default();
                    while series.next_series(&mut data)? {
                        if data.timestamps.is_empty()
                            || restriction.is_allowed_before(alternative, &data.labels)
                        {
                            continue;
                        }
                        request.budget.count_series(1);
                        request.budget.count_samples(data.timestamps.len() as u64);
                        let retained_bytes = visit(&mut accumulator, index, &data)?;
                        request.budget.charge_memory(retained_bytes)?;
                        request.budget.check_cancellation_and_limits()?;
                    }
                }
                Ok(accumulator)
            };
            pool.run_on_compute_thread(permit, call.deadline, &call.budget, work)
                .await
        };
        call.run_cancellable_query_attempt(run).await
    }
}

/// Returns a matcher that selects every series, since each has a name.
pub(crate) fn matcher_for_all_series() -> Result<Matcher, QueryError> {
    Matcher::new("__name__", MatchOp::NotEqual, "").map_err(|e| QueryError::Internal(e.to_string()))
}

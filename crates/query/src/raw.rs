//! Raw samples for remote read and federation. The caller's function receives one series at a time on a pool thread and
//! returns how many bytes it retains, which count against the query's memory limit. What the function has done cannot be
//! undone, so a read that has to yield its memory is not restarted: it fails, to be retried by its caller.

use std::sync::Arc;

use model::seam::{SelectRequest, SeriesData, SeriesSource as _};
use model::{MatchOp, Matcher, TimeRange};

use crate::distributed::candidates::SelectorNeeds;
use crate::error::QueryError;
use crate::frontend::{Frontend, Options};

/// Selectors that the list of active queries shows.
const SHOWN: usize = 20;

/// What one selector of a raw read wants.
#[derive(Clone, Debug)]
pub struct RawSelection {
    /// All must match; none means every series.
    pub matchers: Vec<Matcher>,
    /// Which samples.
    pub range: TimeRange,
}

impl Frontend {
    /// Reads the series that `wanted` names, in no particular order: `each` gets what it collects into, the index of
    /// the selector, and a series that has samples; it gives the bytes it has kept of it. A series that several
    /// selectors match comes once for each. `kind` names the call in metrics and in the table of queries.
    pub async fn select<A: Send + 'static>(
        &self,
        kind: &'static str,
        wanted: Vec<RawSelection>,
        options: &Options,
        into: A,
        each: impl FnMut(&mut A, usize, &SeriesData) -> Result<u64, QueryError> + Send + 'static,
    ) -> Result<A, QueryError> {
        self.counted(kind, self.run_select(kind, wanted, options, into, each)).await
    }

    async fn run_select<A: Send + 'static>(
        &self,
        kind: &'static str,
        mut wanted: Vec<RawSelection>,
        options: &Options,
        mut into: A,
        mut each: impl FnMut(&mut A, usize, &SeriesData) -> Result<u64, QueryError> + Send + 'static,
    ) -> Result<A, QueryError> {
        for one in wanted.iter_mut().filter(|one| one.matchers.is_empty()) {
            one.matchers.push(every_series()?);
        }
        let texts: Vec<&[Matcher]> = wanted.iter().map(|one| one.matchers.as_slice()).collect();
        if !options.is_internal {
            self.count_reads(&options.tenant, texts.iter().copied());
        }
        // The limits of a tenant's queries must not stall its aggregations or imports.
        let mut limits = self.node_limits();
        if !options.is_internal && !limits.query.is_rule {
            limits = self.limits(&options.tenant);
        }
        let text = crate::frontend::selectors_text(&texts[..texts.len().min(SHOWN)]);
        let call = self.admit_within(kind, text, options, limits);
        call.active.mirror();
        let run = async {
            let needs: Vec<SelectorNeeds<'_>> = wanted
                .iter()
                .map(|one| SelectorNeeds { matchers: &one.matchers, range: one.range })
                .collect();
            let region_pool = self.region_read_pool(&call.tenant, &needs);
            let local_pool = if options.for_frontend { self.leaves() } else { self.evaluations() };
            let pool = region_pool.as_deref().unwrap_or(local_pool);
            let place = pool.place(&call.tenant, call.deadline).await?;

            let source = self.anywhere(&needs, &call).await?;
            drop(needs);
            let budget = Arc::clone(&call.budget);
            let tenant = call.tenant.clone();
            let work = move || {
                for (index, one) in wanted.into_iter().enumerate() {
                    let RawSelection { matchers, range } = one;
                    let budget = Arc::clone(&budget);
                    let request = SelectRequest { tenant: tenant.clone(), matchers, range, budget };
                    let mut series = source.select(&request)?;
                    let mut data = SeriesData::default();
                    while series.next_series(&mut data)? {
                        if data.stamps.is_empty() {
                            continue;
                        }
                        request.budget.count_samples(data.stamps.len() as u64);
                        let kept = each(&mut into, index, &data)?;
                        request.budget.charge(kept)?;
                        request.budget.check()?;
                    }
                }
                Ok(into)
            };
            pool.run(place, call.deadline, &call.budget, work).await
        };
        call.attempt(run).await
    }
}

/// Matches every series there is, since each has a name.
fn every_series() -> Result<Matcher, QueryError> {
    Matcher::new("__name__", MatchOp::NotEqual, "").map_err(|e| QueryError::Internal(e.to_string()))
}

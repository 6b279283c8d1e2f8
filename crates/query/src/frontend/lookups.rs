//! The frontend's requests without an expression: series, labels, exemplars and metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{SelectRequest, SeriesExemplars, SeriesSource};
use model::{Exemplar, Labels, Matcher, MetricMetadata, ShardId, StringList, TimeRange};

use super::{CallContext, Frontend, Options, selectors_text};
use crate::distributed::candidates::SelectorNeeds;
use crate::distributed::fan_out::{has_left, has_regions, is_here};
use crate::distributed::lookup::{LookupRequest, LookupResponse};
use crate::distributed::union::distinct_metadata;
use crate::error::QueryError;
use crate::scheduler::pool::PermitPool;

impl Frontend {
    /// The label sets of series that match any of `selectors` (sets of matchers) and may have samples in `range`,
    /// each once; at most `limit` (0 = all).
    pub async fn series(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<Vec<Labels>, QueryError> {
        let run = async {
            match self.lookup("series", LookupRequest::Series, selectors, range, limit, options).await? {
                LookupResponse::Series(series) => Ok(series),
                _ => Err(unexpected()),
            }
        };
        self.counted("series", run).await
    }

    /// Label names of series that match any of `selectors` (none = every series), sorted; at most `limit` (0 = all).
    pub async fn label_names(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<StringList, QueryError> {
        let run = self.strings("labels", LookupRequest::Names, selectors, range, limit, options);
        self.counted("labels", run).await
    }

    /// Values of label `name` of series that match any of `selectors` (none = every series), sorted; at most
    /// `limit` (0 = all).
    pub async fn label_values(
        &self,
        name: &str,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<StringList, QueryError> {
        let ask = LookupRequest::Values(name.to_owned());
        let run = self.strings("label_values", ask, selectors, range, limit, options);
        self.counted("label_values", run).await
    }

    /// The exemplars in `range` of the series that match any of `selectors`, sorted by labels.
    pub async fn exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        options: &Options,
    ) -> Result<Vec<SeriesExemplars>, QueryError> {
        let run = async {
            let mut call = self.admit("exemplars", selectors_text(&selectors), options);
            let inner = &self.inner;
            let pool = if options.for_frontend { &inner.leaves } else { &inner.lookups };
            loop {
                let result = call.attempt(self.run_exemplars(&call, pool, selectors.clone(), range)).await;
                if let Some(result) = call.outcome(result).await {
                    return result;
                }
            }
        };
        self.counted("exemplars", run).await
    }

    /// Metadata of metric families (of one, when `family` is given), sorted by family.
    pub async fn metadata(
        &self,
        family: Option<&str>,
        options: &Options,
    ) -> Result<Vec<MetricMetadata>, QueryError> {
        let ask = LookupRequest::Metadata(family.map(str::to_owned));
        let run = async {
            match self.lookup("metadata", ask, Vec::new(), TimeRange::ALL, 0, options).await? {
                LookupResponse::Metadata(all) => Ok(distinct_metadata(all)),
                _ => Err(unexpected()),
            }
        };
        self.counted("metadata", run).await
    }

    async fn strings(
        &self,
        kind: &'static str,
        ask: LookupRequest,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<StringList, QueryError> {
        match self.lookup(kind, ask, selectors, range, limit, options).await? {
            LookupResponse::Strings(strings) => Ok(strings),
            _ => Err(unexpected()),
        }
    }

    /// Runs a label call, with one request for each selector (one without matchers when there is none).
    async fn lookup(
        &self,
        kind: &'static str,
        ask: LookupRequest,
        mut selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<LookupResponse, QueryError> {
        if selectors.is_empty() {
            selectors.push(Vec::new());
        }
        let mut call =
            self.admit_within(kind, selectors_text(&selectors), options, self.limits(&options.tenant));
        loop {
            let result = call.attempt(self.run_lookup(&call, &ask, &selectors, range, limit)).await;
            if let Some(result) = call.outcome(result).await {
                return result;
            }
        }
    }

    async fn run_lookup(
        &self,
        call: &CallContext,
        ask: &LookupRequest,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        limit: usize,
    ) -> Result<LookupResponse, QueryError> {
        let inner = &self.inner;
        loop {
            let place = inner.lookups.place(&call.tenant, call.deadline).await?;
            let epoch = self.reader.epoch();
            let needs: Vec<SelectorNeeds<'_>> =
                selectors.iter().map(|matchers| SelectorNeeds { matchers, range }).collect();
            let (groups, overlapping) = self.placed(self.reader(), &call.tenant, &needs);
            if is_here(&groups) {
                let here: Vec<ShardId> = groups.into_iter().flat_map(|(_, shards)| shards).collect();
                let source = self.source(&here, overlapping, call).await?;
                let request = |matchers| SelectRequest {
                    tenant: call.tenant.clone(),
                    matchers,
                    range,
                    budget: Arc::clone(&call.budget),
                };
                let requests: Vec<SelectRequest> = selectors.iter().cloned().map(request).collect();
                let may_be_small = source.announces_waits() && matches!(ask, LookupRequest::Values(_));
                let ask = ask.clone();
                let work = move || Ok(ask.of(&source, &requests, limit)?);
                let found = match may_be_small.then(|| inner.lookups.try_here(&call.budget, &work)) {
                    Some(Some(found)) => found,
                    _ => {
                        call.active.mirror();
                        inner.lookups.run(place, call.deadline, &call.budget, work).await
                    }
                };
                if has_left(self.reader(), &here, &found) {
                    continue;
                }
                return found;
            }
            // Waiting for a region must not keep other lookups from running.
            let _place = Some(place).filter(|_| !has_regions(self.reader()));
            call.active.mirror();
            let fan = self.fan_out(call, epoch);
            if let Some(told) = fan.lookup(ask.clone(), selectors.to_vec(), range, limit, groups).await? {
                return Ok(told);
            }
        }
    }

    async fn run_exemplars(
        &self,
        call: &CallContext,
        pool: &PermitPool,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Result<Vec<SeriesExemplars>, QueryError> {
        let needs: Vec<SelectorNeeds<'_>> =
            selectors.iter().map(|matchers| SelectorNeeds { matchers, range }).collect();
        let region_pool = self.region_read_pool(&call.tenant, &needs);
        let pool = region_pool.as_deref().unwrap_or(pool);
        let place = pool.place(&call.tenant, call.deadline).await?;

        let source = self.anywhere(&needs, call).await?;
        let (tenant, budget) = (call.tenant.clone(), Arc::clone(&call.budget));
        let work = move || {
            let mut all: BTreeMap<Labels, Vec<Exemplar>> = BTreeMap::new();
            for matchers in selectors {
                let request =
                    SelectRequest { tenant: tenant.clone(), matchers, range, budget: Arc::clone(&budget) };
                for SeriesExemplars { labels, exemplars } in source.exemplars(&request)? {
                    let sizes =
                        exemplars.iter().map(|one| size_of::<Exemplar>() + one.labels.as_bytes().len());
                    budget.charge((labels.as_bytes().len() + sizes.sum::<usize>()) as u64)?;
                    all.insert(labels, exemplars);
                }
            }
            let series = |(labels, exemplars)| SeriesExemplars { labels, exemplars };
            Ok(all.into_iter().map(series).collect())
        };
        pool.run(place, call.deadline, &call.budget, work).await
    }
}

fn unexpected() -> QueryError {
    QueryError::Internal("unexpected response type for a lookup".into())
}

//! The query frontend's requests that evaluate no PromQL expression: series, labels, exemplars and
//! metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{SelectRequest, SeriesExemplars, SeriesSource};
use model::{Exemplar, Labels, Matcher, MetricMetadata, ShardId, StringList, TimeRange};

use super::{CallContext, Frontend, Options, format_selectors};
use crate::distributed::candidates::SelectorScope;
use crate::distributed::fan_out::{
    are_all_shards_local, failed_due_to_shard_move, failed_due_to_shard_split,
    keep_permit_for_fan_out,
};
use crate::distributed::lookup::{LookupRequest, LookupResponse};
use crate::distributed::union::distinct_metadata;
use crate::error::QueryError;
use crate::scheduler::pool::PermitPool;

impl Frontend {
    /// Returns the distinct label sets of the series that match any of `selectors` (sets of
    /// matchers) and may have samples in `range`. Returns at most `limit` of them (0 means no
    /// limit), and fails if these are more than a client's `max_query_series` allows.
    pub async fn lookup_series(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<Vec<Labels>, QueryError> {
        let mut limits = self.tenant_limits(&options.tenant).query;
        if options.requester != super::Requester::Client {
            limits.series = 0;
        }
        // One series beyond the tenant's limit shows that it is exceeded.
        let enough = usize::try_from(limits.series).map_or(usize::MAX, |max| max.saturating_add(1));
        let limit = match limits.series {
            0 => limit,
            _ if limit == 0 => enough,
            _ => limit.min(enough),
        };

        let run = async {
            match self
                .execute_label_or_metadata_lookup(
                    "series",
                    LookupRequest::Series,
                    selectors,
                    range,
                    limit,
                    options,
                )
                .await?
            {
                LookupResponse::Series(series) => {
                    limits.check_series_count(series.len() as u64)?;
                    Ok(series)
                }
                _ => Err(unexpected_lookup_response_error()),
            }
        };
        self.run_query_recording_metrics("series", run).await
    }

    /// Returns the sorted label names of the series that match any of `selectors`, or of all series
    /// if there is no selector. Returns at most `limit` names (0 means no limit).
    pub async fn label_names(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<StringList, QueryError> {
        let run = self.lookup_label_names_or_values(
            "labels",
            LookupRequest::Names,
            selectors,
            range,
            limit,
            options,
        );
        self.run_query_recording_metrics("labels", run).await
    }

    /// Returns the sorted values of the label `name` in the series that match any of `selectors`,
    /// or in all series if there is no selector. Returns at most `limit` values (0 means no limit).
    pub async fn label_values(
        &self,
        name: &str,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<StringList, QueryError> {
        let lookup_request = LookupRequest::Values(name.to_owned());
        let run = self.lookup_label_names_or_values(
            "label_values",
            lookup_request,
            selectors,
            range,
            limit,
            options,
        );
        self.run_query_recording_metrics("label_values", run).await
    }

    /// Returns the exemplars in `range` of the series that match any of `selectors`, sorted by
    /// labels.
    pub async fn query_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        options: &Options,
    ) -> Result<Vec<SeriesExemplars>, QueryError> {
        let run = async {
            let selectors = options.restriction.restrict_selectors(&selectors)?;
            let mut call =
                self.begin_query_tracking("exemplars", format_selectors(&selectors), options);
            let inner = &self.inner;
            let pool = if options.for_frontend {
                &inner.fragment_pool
            } else {
                &inner.lookup_pool
            };
            loop {
                let result = call
                    .run_cancellable_query_attempt(self.run_exemplars_attempt(
                        &call,
                        pool,
                        selectors.clone(),
                        range,
                    ))
                    .await;
                if let Some(result) = call.finish_query_or_await_restart(result).await {
                    return result;
                }
            }
        };
        self.run_query_recording_metrics("exemplars", run).await
    }

    /// Returns the metadata of all metric families, or only of `family` if it is given, sorted by
    /// family.
    pub async fn lookup_metadata(
        &self,
        family: Option<&str>,
        options: &Options,
    ) -> Result<Vec<MetricMetadata>, QueryError> {
        let lookup_request = LookupRequest::Metadata(family.map(str::to_owned));
        let run = async {
            match self
                .execute_label_or_metadata_lookup(
                    "metadata",
                    lookup_request,
                    Vec::new(),
                    TimeRange::ALL,
                    0,
                    options,
                )
                .await?
            {
                LookupResponse::Metadata(entries) => Ok(distinct_metadata(entries)),
                _ => Err(unexpected_lookup_response_error()),
            }
        };
        self.run_query_recording_metrics("metadata", run).await
    }

    async fn lookup_label_names_or_values(
        &self,
        kind: &'static str,
        lookup_request: LookupRequest,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<StringList, QueryError> {
        match self
            .execute_label_or_metadata_lookup(
                kind,
                lookup_request,
                selectors,
                range,
                limit,
                options,
            )
            .await?
        {
            LookupResponse::Strings(strings) => Ok(strings),
            _ => Err(unexpected_lookup_response_error()),
        }
    }

    /// Runs a series, label or metadata lookup with one request for each selector, or one without
    /// matchers if there are no selectors.
    async fn execute_label_or_metadata_lookup(
        &self,
        kind: &'static str,
        lookup_request: LookupRequest,
        mut selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        options: &Options,
    ) -> Result<LookupResponse, QueryError> {
        if selectors.is_empty() {
            selectors.push(Vec::new());
        }
        if !options.restriction.allows_all()
            && !matches!(lookup_request, LookupRequest::Metadata(_))
        {
            selectors = options.restriction.restrict_selectors(&selectors)?;
            // Other stores reject a selector that matches the empty label set.
            for matchers in &mut selectors {
                if matchers.iter().all(Matcher::matches_empty) {
                    matchers.push(crate::raw::matcher_for_all_series()?);
                }
            }
        }
        let mut call = self.begin_query_tracking_with_limits(
            kind,
            format_selectors(&selectors),
            options,
            self.tenant_limits(&options.tenant),
        );
        loop {
            let result = call
                .run_cancellable_query_attempt(self.attempt_label_or_metadata_lookup(
                    &call,
                    &lookup_request,
                    &selectors,
                    range,
                    limit,
                ))
                .await;
            if let Some(result) = call.finish_query_or_await_restart(result).await {
                return result;
            }
        }
    }

    async fn attempt_label_or_metadata_lookup(
        &self,
        call: &CallContext,
        lookup_request: &LookupRequest,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        limit: usize,
    ) -> Result<LookupResponse, QueryError> {
        let inner = &self.inner;
        loop {
            let permit = inner
                .lookup_pool
                .acquire_permit(&call.tenant, call.deadline)
                .await?;
            let epoch = self.shard_reader.shard_map_epoch();
            let scopes: Vec<SelectorScope<'_>> = selectors
                .iter()
                .map(|matchers| SelectorScope { matchers, range })
                .collect();
            let (groups, overlapping) =
                self.locate_shards(self.shard_reader(), &call.tenant, &scopes);

            if are_all_shards_local(&groups) {
                let local_shards: Vec<ShardId> =
                    groups.into_iter().flat_map(|(_, shards)| shards).collect();
                let source = self
                    .take_shard_snapshots(&local_shards, overlapping, call)
                    .await;
                if failed_due_to_shard_split(self.shard_reader(), epoch, &source) {
                    continue;
                }
                let source = source?;
                let request = |matchers| SelectRequest {
                    tenant: call.tenant.clone(),
                    matchers,
                    range,
                    budget: Arc::clone(&call.budget),
                };
                let requests: Vec<SelectRequest> = selectors.iter().cloned().map(request).collect();

                let may_be_small = source.supports_inline_reads()
                    && matches!(lookup_request, LookupRequest::Values(_));
                let lookup_request = lookup_request.clone();
                let work = move || {
                    Ok(lookup_request.look_up_labels_or_metadata(&source, &requests, limit)?)
                };
                let found = match may_be_small
                    .then(|| inner.lookup_pool.try_run_inline(&call.budget, &work))
                {
                    Some(Some(found)) => found,
                    _ => {
                        call.active.record_in_active_query_file();
                        inner
                            .lookup_pool
                            .run_on_compute_thread(permit, call.deadline, &call.budget, work)
                            .await
                    }
                };
                if failed_due_to_shard_move(self.shard_reader(), &local_shards, &found)
                    || failed_due_to_shard_split(self.shard_reader(), epoch, &found)
                {
                    continue;
                }
                return found;
            }

            let _permit = keep_permit_for_fan_out(self.shard_reader(), permit);
            call.active.record_in_active_query_file();
            let fan_out = self.new_query_fan_out(call, epoch);
            if let Some(response) = fan_out
                .fan_out_label_or_metadata_lookup(
                    lookup_request.clone(),
                    selectors.to_vec(),
                    range,
                    limit,
                    groups,
                )
                .await?
            {
                return Ok(response);
            }
        }
    }

    async fn run_exemplars_attempt(
        &self,
        call: &CallContext,
        pool: &PermitPool,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Result<Vec<SeriesExemplars>, QueryError> {
        let scopes: Vec<SelectorScope<'_>> = selectors
            .iter()
            .map(|matchers| SelectorScope { matchers, range })
            .collect();
        let region_pool = self.region_read_permit_pool(&call.tenant, &scopes);
        let pool = region_pool.as_deref().unwrap_or(pool);
        let permit = pool.acquire_permit(&call.tenant, call.deadline).await?;

        let source = self.snapshot_for_selectors(&scopes, call).await?;
        let tenant = call.tenant.clone();
        let budget = Arc::clone(&call.budget);
        let work = move || {
            let mut by_series: BTreeMap<Labels, Vec<Exemplar>> = BTreeMap::new();
            for matchers in selectors {
                let request = SelectRequest {
                    tenant: tenant.clone(),
                    matchers,
                    range,
                    budget: Arc::clone(&budget),
                };
                for SeriesExemplars { labels, exemplars } in source.exemplars(&request)? {
                    let sizes = exemplars
                        .iter()
                        .map(|exemplar| size_of::<Exemplar>() + exemplar.labels.as_bytes().len());
                    budget
                        .charge_memory((labels.as_bytes().len() + sizes.sum::<usize>()) as u64)?;
                    by_series.insert(labels, exemplars);
                }
            }
            let series = |(labels, exemplars)| SeriesExemplars { labels, exemplars };
            Ok(by_series.into_iter().map(series).collect())
        };
        pool.run_on_compute_thread(permit, call.deadline, &call.budget, work)
            .await
    }
}

fn unexpected_lookup_response_error() -> QueryError {
    QueryError::Internal("unexpected response type for a lookup".into())
}

//! Runs the queries of rules and aggregations on the query frontend.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, Clock};
use model::{Failure, Matcher, StepGrid, TenantId, TimeRange};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use query::{Federation, Frontend, MissingRegions, Options, Provenance, RawSelection, Value};
use ruler::{
    Coverage, LastSample, RegionFilter, RegionalResult, RuleScope, Sample, to_instant_vector,
};

use outages::RegionOutages;

#[derive(Clone)]
pub(in crate::role) struct RuleQueries {
    frontend: Frontend,
    /// A query frontend for the same data that runs at the priority of ad-hoc queries instead of
    /// that of rules.
    background: Frontend,
    federation: Arc<Federation>,
    outages: Arc<RegionOutages>,
    scope: RuleScope,
    missing_region_counts: Family<[(&'static str, String); 1], Counter>,
}

fn regions_unavailable_error(warnings: String) -> Failure {
    Failure::unavailable(warnings, Duration::from_secs(5))
}

impl RuleQueries {
    pub(in crate::role) fn new(
        frontend: &Frontend,
        federation: Arc<Federation>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let missing: Family<_, Counter> = Family::default();
        registry.register(
            "isobar_rule_missing_regions",
            "Queries of global rules for which a region was not available",
            missing.clone(),
        );
        Self {
            frontend: frontend
                .frontend_for_local_rules(Arc::clone(&federation))
                .for_rule_queries(),
            background: frontend.frontend_for_local_rules(Arc::clone(&federation)),
            outages: RegionOutages::start_probing_regions(Arc::clone(&federation), clock),
            federation,
            scope: RuleScope::Local,
            missing_region_counts: missing,
        }
    }

    async fn evaluate_query_across_regions(
        &self,
        tenant: &TenantId,
        expr: &str,
        time: i64,
        depends_on: &RegionFilter<'_>,
    ) -> RegionalResult {
        let own_region = self
            .federation
            .find_local_region()
            .map(|region| region.name);
        let provenance = Provenance::new(own_region.clone());
        let dispensable = self.federation.regions().into_iter().filter(|region| {
            own_region.as_ref() != Some(&region.name)
                && region
                    .label
                    .as_deref()
                    .is_some_and(|label| !depends_on(label))
        });

        // Always collect the unavailable regions instead of failing the query, so that the metric
        // can count each one by name.
        let missing_regions = MissingRegions::new(true)
            .with_recording_of_source_regions(provenance.clone())
            .with_regions_not_needed_for_result(dispensable.map(|region| region.name).collect());
        let options = Options {
            missing_regions: Some(missing_regions.clone()),
            ..Options::for_tenant(tenant.clone())
        };
        let outcome = self.frontend.instant_query(expr, time, &options).await;

        let missing = missing_regions.missing_region_names();
        let warnings = missing_regions.warning_messages().join("; ");
        for region in missing
            .iter()
            .filter(|region| !missing_regions.is_result_complete_without_region(region))
        {
            self.missing_region_counts
                .get_or_create(&[("region", region.clone())])
                .inc();
        }

        let mut coverage = Coverage {
            own_region,
            ..self.compute_regions_covered_by_query(&missing_regions, &provenance)
        };
        if self.scope != RuleScope::Local {
            self.outages.add_findings_to(&mut coverage, tenant);
        }

        if !missing.is_empty() && missing.len() >= coverage.regions.len() {
            return (Err(regions_unavailable_error(warnings)), coverage);
        }
        if !warnings.is_empty() {
            tracing::warn!(expr, warnings, "a global rule was evaluated with warnings");
        }
        (
            outcome
                .map_err(Failure::from)
                .and_then(|result| to_instant_vector(result.value)),
            coverage,
        )
    }

    fn compute_regions_covered_by_query(
        &self,
        missing_regions: &MissingRegions,
        provenance: &Provenance,
    ) -> Coverage {
        let all_regions = self.federation.regions();
        let mut regions: Vec<String> = all_regions
            .iter()
            .map(|region| region.name.clone())
            .collect();
        regions.sort();

        // The series of a region that replicates another region carry the original's region label,
        // and alerts identify their region by that label.
        let with_originals = |names: Vec<String>| -> BTreeSet<String> {
            let originals = all_regions
                .iter()
                .filter(|region| names.contains(&region.name))
                .filter_map(|region| region.label.clone());
            originals.chain(names.iter().cloned()).collect()
        };

        let unavailable = with_originals(missing_regions.missing_region_names());
        let [in_newest, in_many] = provenance.regions_missing_from_rule_samples(&regions);
        let mut missing = &unavailable | &in_newest;
        let degraded = &with_originals(missing_regions.incomplete_regions()) - &missing;
        missing.extend(degraded.iter().cloned());
        let gaps = &in_many - &missing;
        missing.extend(gaps.iter().cloned());

        Coverage {
            with_data: provenance.regions_contributing_to_result(&regions),
            regions,
            unavailable,
            degraded,
            gaps,
            missing,
            labels: all_regions
                .iter()
                .filter_map(|region| Some((region.name.clone(), region.label.clone()?)))
                .collect(),
            warnings: missing_regions.warning_messages().join("; "),
            ..Coverage::default()
        }
    }
}

impl ruler::Queries for RuleQueries {
    fn query_engine_for_rule_scope(&self, scope: RuleScope) -> Option<Arc<dyn ruler::Queries>> {
        let frontend = self
            .frontend
            .frontend_for_global_rules(Arc::clone(&self.federation));
        let background = self
            .background
            .with_shard_reader(Arc::clone(&self.federation) as _);
        (scope != RuleScope::Local).then(|| {
            Arc::new(Self {
                frontend,
                background,
                scope,
                ..self.clone()
            }) as _
        })
    }

    fn instant_query<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        _rule: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        Box::pin(async move {
            let (result, coverage) = self
                .evaluate_query_across_regions(tenant, expr, time, &|_| true)
                .await;
            let is_allowed = self.scope == RuleScope::Partial || coverage.unavailable.is_empty();
            if is_allowed {
                result
            } else {
                Err(regions_unavailable_error(coverage.warnings))
            }
        })
    }

    fn instant_query_over_regions<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        depends_on: &'a RegionFilter<'a>,
    ) -> BoxFuture<'a, RegionalResult> {
        Box::pin(self.evaluate_query_across_regions(tenant, expr, time, depends_on))
    }

    fn may_wait_for_cold_storage(&self) -> bool {
        self.frontend.may_wait_for_cold_storage()
    }

    fn instant_queries<'a>(
        &'a self,
        tenant: &'a TenantId,
        exprs: Vec<&'a str>,
        time: i64,
    ) -> BoxFuture<'a, Vec<ruler::TimedQueryResult>> {
        Box::pin(async move {
            let results = self
                .frontend
                .instant_query_batch(&exprs, time, &Options::for_tenant(tenant.clone()))
                .await;
            let to_vector = |value: Result<Value, query::QueryError>| to_instant_vector(value?);
            results
                .into_iter()
                .map(|(value, duration)| (to_vector(value), duration))
                .collect()
        })
    }

    fn range_query<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<query::Series>, Failure>> {
        Box::pin(async move {
            match self
                .background
                .range_query(
                    expr,
                    grid.start,
                    grid.last_step_time(),
                    grid.step,
                    &Options::for_tenant(tenant.clone()),
                )
                .await?
                .value
            {
                Value::Matrix(series) => Ok(series),
                _ => Err(Failure::internal("a range query returned no matrix")),
            }
        })
    }

    fn scan_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        mut visitor: ruler::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let selections = selectors
                .into_iter()
                .map(|matchers| RawSelection { matchers, range })
                .collect();
            let visit = move |(): &mut (), index, series: &model::seam::SeriesData| {
                visitor(index, series);
                Ok(0)
            };
            Ok(self
                .frontend
                .select_raw_samples(
                    "aggregation",
                    selections,
                    &Options::for_tenant(tenant.clone()),
                    (),
                    visit,
                )
                .await?)
        })
    }

    fn may_have_samples<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            Ok(!self
                .frontend
                .lookup_series(selectors, range, 1, &Options::for_tenant(tenant.clone()))
                .await?
                .is_empty())
        })
    }

    fn query_last_sample_per_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        Box::pin(async move {
            let options = Options::for_tenant(tenant.clone());
            let selections = vec![RawSelection { matchers, range }];

            let found = self.frontend.select_raw_samples(
                "rules",
                selections,
                &options,
                Vec::new(),
                |samples: &mut Vec<LastSample>, _, series| {
                    if let (Some(timestamp), Some(value)) =
                        (series.timestamps.last(), series.values.last())
                    {
                        samples.push((series.labels.clone(), *timestamp, *value));
                    }
                    Ok(series
                        .labels
                        .iter()
                        .map(|(name, value)| (name.len() + value.len()) as u64)
                        .sum::<u64>()
                        + 64)
                },
            );
            Ok(found.await?)
        })
    }
}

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
use ruler::{Coverage, LastSample, RegionFilter, RegionalResult, RuleScope, Sample, vector};

use super::region_outages::RegionOutages;

#[derive(Clone)]
pub(super) struct RuleQueries {
    frontend: Frontend,
    /// The same data at the priority of ad-hoc queries.
    background: Frontend,
    federation: Arc<Federation>,
    outages: Arc<RegionOutages>,
    scope: RuleScope,
    missing: Family<[(&'static str, String); 1], Counter>,
}

fn unavailable(warnings: String) -> Failure {
    Failure::unavailable(warnings, Duration::from_secs(5))
}

impl RuleQueries {
    pub(super) fn new(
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
            frontend: frontend.for_rules(Arc::clone(&federation)).with_rule_priority(),
            background: frontend.for_rules(Arc::clone(&federation)),
            outages: RegionOutages::start(Arc::clone(&federation), clock),
            federation,
            scope: RuleScope::Local,
            missing,
        }
    }

    async fn evaluate(
        &self,
        tenant: &TenantId,
        expr: &str,
        time: i64,
        depends_on: &RegionFilter<'_>,
    ) -> RegionalResult {
        let own_region = self.federation.listed_self().map(|region| region.name);
        let provenance = Provenance::new(own_region.clone());
        let dispensable = self.federation.regions().into_iter().filter(|region| {
            own_region.as_ref() != Some(&region.name)
                && region.label.as_deref().is_some_and(|label| !depends_on(label))
        });
        // Always collected, to count every missing region by name.
        let lacks = MissingRegions::new(true)
            .with_provenance(provenance.clone())
            .with_dispensable(dispensable.map(|region| region.name).collect());
        let options = Options { lacks: Some(lacks.clone()), ..Options::of(tenant.clone()) };
        let outcome = self.frontend.instant(expr, time, &options).await;
        let (missing, warnings) = (lacks.regions(), lacks.list().join("; "));
        for region in missing.iter().filter(|region| !lacks.is_dispensable(region)) {
            self.missing.get_or_create(&[("region", region.clone())]).inc();
        }

        let mut coverage = Coverage { own_region, ..self.coverage(&lacks, &provenance) };
        if self.scope != RuleScope::Local {
            coverage.past_outages = self.outages.latest(tenant);
        }
        if !missing.is_empty() && missing.len() >= coverage.regions.len() {
            return (Err(unavailable(warnings)), coverage);
        }
        if !warnings.is_empty() {
            tracing::warn!(expr, warnings, "a global rule was evaluated with warnings");
        }
        (outcome.map_err(Failure::from).and_then(|result| vector(result.value)), coverage)
    }

    fn coverage(&self, lacks: &MissingRegions, provenance: &Provenance) -> Coverage {
        let all = self.federation.regions();
        let mut regions: Vec<String> = all.iter().map(|region| region.name.clone()).collect();
        regions.sort();
        // A copy's series have the label of their original, by which alerts know them.
        let with_originals = |names: Vec<String>| -> BTreeSet<String> {
            let originals = all
                .iter()
                .filter(|region| names.contains(&region.name))
                .filter_map(|region| region.label.clone());
            originals.chain(names.iter().cloned()).collect()
        };

        let unavailable = with_originals(lacks.regions());
        let [in_newest, in_many] = provenance.regions_missing_from_recordings(&regions);
        let mut missing = &unavailable | &in_newest;
        let degraded = &with_originals(lacks.incomplete_regions()) - &missing;
        missing.extend(degraded.iter().cloned());
        let gaps = &in_many - &missing;
        missing.extend(gaps.iter().cloned());
        Coverage {
            with_data: provenance.regions_with_data(&regions),
            regions,
            unavailable,
            degraded,
            gaps,
            missing,
            labels: all
                .iter()
                .filter_map(|region| Some((region.name.clone(), region.label.clone()?)))
                .collect(),
            warnings: lacks.list().join("; "),
            ..Coverage::default()
        }
    }
}

impl ruler::Queries for RuleQueries {
    fn in_scope(&self, scope: RuleScope) -> Option<Arc<dyn ruler::Queries>> {
        let frontend = self.frontend.for_global_rules(Arc::clone(&self.federation));
        let background = self.background.over(Arc::clone(&self.federation) as _);
        (scope != RuleScope::Local)
            .then(|| Arc::new(Self { frontend, background, scope, ..self.clone() }) as _)
    }

    fn instant<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        _rule: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        Box::pin(async move {
            let (result, coverage) = self.evaluate(tenant, expr, time, &|_| true).await;
            let is_allowed = self.scope == RuleScope::Partial || coverage.unavailable.is_empty();
            if is_allowed { result } else { Err(unavailable(coverage.warnings)) }
        })
    }

    fn instant_over_regions<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        depends_on: &'a RegionFilter<'a>,
    ) -> BoxFuture<'a, RegionalResult> {
        Box::pin(self.evaluate(tenant, expr, time, depends_on))
    }

    fn instants<'a>(
        &'a self,
        tenant: &'a TenantId,
        exprs: Vec<&'a str>,
        time: i64,
    ) -> BoxFuture<'a, Vec<ruler::TimedQueryResult>> {
        Box::pin(async move {
            let answers = self.frontend.instants(&exprs, time, &Options::of(tenant.clone())).await;
            let of = |value: Result<Value, query::QueryError>| vector(value?);
            answers.into_iter().map(|(value, took)| (of(value), took)).collect()
        })
    }

    fn range<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<query::Series>, Failure>> {
        Box::pin(async move {
            match self
                .background
                .range(expr, grid.start, grid.end(), grid.step, &Options::of(tenant.clone()))
                .await?
                .value
            {
                Value::Matrix(series) => Ok(series),
                _ => Err(Failure::internal("a range query returned no matrix")),
            }
        })
    }

    fn scan<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        mut each: ruler::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let wanted = selectors.into_iter().map(|matchers| RawSelection { matchers, range }).collect();
            let visit = move |(): &mut (), at, series: &model::seam::SeriesData| {
                each(at, series);
                Ok(0)
            };
            Ok(self.frontend.select("aggregation", wanted, &Options::of(tenant.clone()), (), visit).await?)
        })
    }

    fn may_have_samples<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            Ok(!self.frontend.series(selectors, range, 1, &Options::of(tenant.clone())).await?.is_empty())
        })
    }

    fn last_samples<'a>(
        &'a self,
        tenant: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        Box::pin(async move {
            let options = Options::of(tenant.clone());
            let wanted = vec![RawSelection { matchers, range }];
            let found = self.frontend.select(
                "rules",
                wanted,
                &options,
                Vec::new(),
                |into: &mut Vec<LastSample>, _, series| {
                    if let (Some(at), Some(value)) = (series.stamps.last(), series.values.last()) {
                        into.push((series.labels.clone(), *at, *value));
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

//! Runs the queries of rules and aggregations on the query frontend.

use model::seam::BoxFuture;
use model::{Failure, Matcher, TenantId, TimeRange};
use query::{Frontend, Options, RawSelection, Value};
use ruler::{LastSample, Sample, vector};

pub(super) struct RuleQueries(pub(super) Frontend);

impl ruler::Queries for RuleQueries {
    fn instant<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        _rule: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        Box::pin(async move {
            let outcome = self.0.instant(expr, time, &Options::of(tenant.clone())).await?;
            vector(outcome.value)
        })
    }

    fn instants<'a>(
        &'a self,
        tenant: &'a TenantId,
        exprs: Vec<&'a str>,
        time: i64,
    ) -> BoxFuture<'a, Vec<ruler::TimedQueryResult>> {
        Box::pin(async move {
            let answers = self.0.instants(&exprs, time, &Options::of(tenant.clone())).await;
            let of = |value: Result<Value, query::QueryError>| vector(value?);
            answers.into_iter().map(|(value, took)| (of(value), took)).collect()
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
            Ok(self.0.select("aggregation", wanted, &Options::of(tenant.clone()), (), visit).await?)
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
            let found = self.0.select(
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

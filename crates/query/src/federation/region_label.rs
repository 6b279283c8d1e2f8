//! Adds the region label, which is not stored, to series for queries over several regions.

use std::ops::Deref;

use engine::EvalContext;
use engine::distribute::{Part, Partial, evaluate_subexpressions_with_external_aggregation};
use model::scope::{GLOBAL, SCOPE_LABEL, has_global_rule_scope_label};
use model::seam::{
    ChangesRequest, Division, Projection, SampleChanges, SelectRequest, SeriesData,
    SeriesExemplars, SeriesIter, SeriesSource, ShardWork,
};
use model::{Failure, Labels, MatchOp, Matcher, MetricMetadata, TenantId};

use super::foreign::Store;
use super::global_series;

/// Wraps the series source behind the pointer `S`, and adds the region label to its series.
pub(crate) struct RegionLabelledSource<S> {
    source: S,
    /// The name and value of the region label. `None` leaves the series unchanged.
    label: Option<(String, String)>,
}

impl<S> RegionLabelledSource<S> {
    pub(crate) fn new(source: S, label: Option<(String, String)>) -> Self {
        Self { source, label }
    }

    /// Rewrites `request` for the wrapped source by removing the matchers on the region label.
    /// Returns `None` if those matchers exclude every series.
    fn without_region_label_matchers(
        &self,
        request: &SelectRequest,
    ) -> Result<Option<SelectRequest>, Failure> {
        let Some((name, value)) = &self.label else {
            return Ok(Some(request.clone()));
        };
        let (label_matchers, mut matchers): (Vec<Matcher>, Vec<Matcher>) = request
            .matchers
            .iter()
            .cloned()
            .partition(|matcher| matcher.name() == name);
        if global_series::selects_only_global_rule_series(&label_matchers) {
            matchers.push(Matcher::equal(SCOPE_LABEL, GLOBAL));
        } else if !label_matchers.iter().all(|matcher| matcher.matches(value)) {
            return Ok(None);
        }

        if matchers.is_empty() && !label_matchers.is_empty() {
            let match_all = Matcher::new(model::METRIC_NAME, MatchOp::NotEqual, "");
            matchers.push(match_all.map_err(|error| Failure::internal(error.to_string()))?);
        }
        if !label_matchers.is_empty()
            && !global_series::selects_only_global_rule_series(&label_matchers)
        {
            matchers.extend(matcher_excluding_global_rule_series());
        }
        Ok(Some(SelectRequest {
            matchers,
            ..request.clone()
        }))
    }

    fn apply_region_label(&self, labels: &Labels) -> Labels {
        match &self.label {
            None => labels.clone(),
            Some(_) if has_global_rule_scope_label(labels) => labels.without_label(SCOPE_LABEL),
            Some((name, value)) => labels.with_label(name, value),
        }
    }
}

fn matcher_excluding_global_rule_series() -> Option<Matcher> {
    Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL).ok()
}

impl<T: SeriesSource> RegionLabelledSource<Box<T>> {
    /// Evaluates the pushed-down subexpressions `parts` over this source. `store` is the remote
    /// store behind the source, if there is one.
    pub(crate) fn evaluate_pushed_down_subexpressions(
        &self,
        parts: &[Part],
        context: &EvalContext,
        order: u32,
        store: Option<&Store>,
    ) -> Result<Partial, Failure> {
        if self.label.is_some()
            && store.is_none_or(Store::is_isobar)
            && let Some(rejection) = global_series::reject_pushdown_over_global_rule_series(
                parts,
                &*self.source,
                context,
            )?
        {
            return Ok(rejection);
        }
        // Another store's result would not name the tenant of each series.
        let store = store.filter(|_| !context.tenant.is_union());
        let delegate = |part: &Part| {
            store.map_or(Ok(None), |store| {
                store.push_down_aggregation(part, self.label.as_ref(), context)
            })
        };
        evaluate_subexpressions_with_external_aggregation(parts, self, context, order, &delegate)
    }
}

struct LabelledIter<'a, S> {
    source: &'a RegionLabelledSource<S>,
    /// The iterator of the wrapped source, or `None` if the matchers on the region label exclude
    /// every series.
    series: Option<Box<dyn SeriesIter + 'a>>,
}

impl<S: Sync> SeriesIter for LabelledIter<'_, S> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let Some(series) = &mut self.series else {
            out.clear();
            return Ok(false);
        };
        if !series.next_series(out)? {
            return Ok(false);
        }
        out.labels = self.source.apply_region_label(&out.labels);
        Ok(true)
    }
}

impl<S: Deref<Target: SeriesSource> + Send + Sync> SeriesSource for RegionLabelledSource<S> {
    fn try_for_each_shard(&self, division: Division, work: &ShardWork<'_>) -> bool {
        self.source
            .try_for_each_shard(division, &|shard, more_threads| {
                work(
                    &RegionLabelledSource::new(shard, self.label.clone()),
                    more_threads,
                )
            })
    }

    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        if self.label.is_none() {
            return self.source.select_with_projection(request, projection);
        }

        let mut inner_request = self.without_region_label_matchers(request)?;
        if let Some(SelectRequest { matchers, .. }) = &mut inner_request
            && *matchers == request.matchers
            && global_series::selected_metric_name(matchers).is_none()
        {
            matchers.extend(matcher_excluding_global_rule_series());
        }

        let series = inner_request
            .map(|request| self.source.select_with_projection(&request, projection))
            .transpose()?;
        Ok(Box::new(LabelledIter {
            source: self,
            series,
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        if self.label.is_none() {
            return self.source.series(request, limit);
        }
        let Some(request) = self.without_region_label_matchers(request)? else {
            return Ok(Vec::new());
        };
        Ok(self
            .source
            .series(&request, limit)?
            .iter()
            .map(|labels| self.apply_region_label(labels))
            .collect())
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        let Some(request) = self.without_region_label_matchers(request)? else {
            return Ok(Vec::new());
        };
        let mut names = self.source.label_names(&request, limit)?;
        if let Some((name, _)) = &self.label
            && !names.is_empty()
        {
            names.retain(|stored| stored != SCOPE_LABEL);
            names.push(name.clone());
            names.sort_unstable();
            names.truncate(if limit == 0 { usize::MAX } else { limit });
        }
        Ok(names)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        let Some(inner_request) = self.without_region_label_matchers(request)? else {
            return Ok(Vec::new());
        };
        match &self.label {
            Some((added_name, value)) if added_name == name => {
                let has_series = !global_series::selects_only_global_rule_series(&request.matchers)
                    && !self.source.label_names(&inner_request, 1)?.is_empty();
                Ok(has_series.then(|| value.clone()).into_iter().collect())
            }
            _ => self.source.label_values(&inner_request, name, limit),
        }
    }

    fn compute_label_digest(
        &self,
        request: &SelectRequest,
    ) -> Result<model::digest::Digest, Failure> {
        self.source.compute_label_digest(request)
    }

    fn sample_changes(&self, request: &ChangesRequest<'_>) -> Result<SampleChanges, Failure> {
        self.source.sample_changes(request)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let Some(request) = self.without_region_label_matchers(request)? else {
            return Ok(Vec::new());
        };
        let exemplars = self.source.exemplars(&request)?;
        Ok(exemplars
            .into_iter()
            .map(|series| SeriesExemplars {
                labels: self.apply_region_label(&series.labels),
                ..series
            })
            .collect())
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        self.source.metadata(tenant, family)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::TimeRange;
    use model::seam::QueryBudget;
    use model::seam::fake::MemorySource;

    #[test]
    fn region_label_appears_in_selects_and_lookups() {
        let mut memory = MemorySource::new();
        for job in ["a", "b"] {
            memory.push(
                &Labels::from_pairs([("__name__", "x"), ("job", job)]).unwrap(),
                5,
                1.0,
            );
        }
        let source = RegionLabelledSource::new(&memory, Some(("__region__".into(), "eu".into())));

        let assert_selected_jobs = |selector: &[(&str, MatchOp, &str)], jobs: &[&str]| {
            let matchers = selector
                .iter()
                .map(|(name, op, value)| Matcher::new(*name, *op, *value).unwrap());
            let request = SelectRequest {
                tenant: TenantId::anonymous(),
                matchers: matchers.collect(),
                range: TimeRange::ALL,
                budget: QueryBudget::unlimited(),
            };

            let mut found: Vec<String> = Vec::new();
            let mut series = source.select(&request).unwrap();
            let mut data = SeriesData::default();
            while series.next_series(&mut data).unwrap() {
                assert_eq!(data.labels.get("__region__"), Some("eu"));
                found.push(data.labels.get("job").unwrap().to_owned());
            }
            found.sort();
            assert_eq!(found, jobs, "{selector:?}");

            assert_eq!(source.series(&request, 0).unwrap().len(), jobs.len());
            let regions = source.label_values(&request, "__region__", 0).unwrap();
            assert_eq!(regions.len(), usize::from(!jobs.is_empty()), "{selector:?}");
            let names = source.label_names(&request, 0).unwrap();
            assert_eq!(
                names.first().map(String::as_str),
                (!jobs.is_empty()).then_some("__name__")
            );
        };

        assert_selected_jobs(&[("__name__", MatchOp::Equal, "x")], &["a", "b"]);
        assert_selected_jobs(&[("__region__", MatchOp::Equal, "eu")], &["a", "b"]);
        assert_selected_jobs(
            &[
                ("__region__", MatchOp::Regex, "e.|us"),
                ("job", MatchOp::Equal, "b"),
            ],
            &["b"],
        );
        assert_selected_jobs(
            &[
                ("__name__", MatchOp::Equal, "x"),
                ("__region__", MatchOp::NotEqual, "eu"),
            ],
            &[],
        );
        assert_selected_jobs(
            &[
                ("__name__", MatchOp::Equal, "x"),
                ("__region__", MatchOp::Equal, ""),
            ],
            &[],
        );
    }
}

//! Adds the region label, which is not stored, to series for queries over several regions.

use std::ops::Deref;

use engine::EvalContext;
use engine::distribute::{Part, Partial, run_delegated};
use model::scope::{GLOBAL, SCOPE_LABEL, is_global};
use model::seam::{
    Projection, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource, ShardWork,
};
use model::{Failure, Labels, MatchOp, Matcher, MetricMetadata, TenantId};

use super::foreign::Store;
use super::global_series;

/// A source whose series all have one label more; `S` points to the one without it.
pub(crate) struct RegionLabelledSource<S> {
    source: S,
    /// Name and value. Without it the source is as it is.
    label: Option<(String, String)>,
}

impl<S> RegionLabelledSource<S> {
    pub(crate) fn new(source: S, label: Option<(String, String)>) -> Self {
        Self { source, label }
    }

    /// The request without what concerns the label; nothing when the label rules out every series.
    fn inside(&self, request: &SelectRequest) -> Result<Option<SelectRequest>, Failure> {
        let Some((name, value)) = &self.label else { return Ok(Some(request.clone())) };
        let (own, mut matchers): (Vec<Matcher>, Vec<Matcher>) =
            request.matchers.iter().cloned().partition(|matcher| matcher.name() == name);
        if global_series::selects_only(&own) {
            matchers.push(Matcher::equal(SCOPE_LABEL, GLOBAL));
        } else if !own.iter().all(|matcher| matcher.matches(value)) {
            return Ok(None);
        }
        if matchers.is_empty() && !own.is_empty() {
            let every = Matcher::new(model::METRIC_NAME, MatchOp::NotEqual, "");
            matchers.push(every.map_err(|error| Failure::internal(error.to_string()))?);
        }
        if !own.is_empty() && !global_series::selects_only(&own) {
            matchers.extend(not_global());
        }
        Ok(Some(SelectRequest { matchers, ..request.clone() }))
    }

    fn shown(&self, labels: &Labels) -> Labels {
        match &self.label {
            None => labels.clone(),
            Some(_) if is_global(labels) => labels.without(SCOPE_LABEL),
            Some((name, value)) => labels.with(name, value),
        }
    }
}

fn not_global() -> Option<Matcher> {
    Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL).ok()
}

impl<T: SeriesSource> RegionLabelledSource<Box<T>> {
    /// Evaluates `parts`. `store` is what this source reads, if that is another server.
    pub(crate) fn run(
        &self,
        parts: &[Part],
        context: &EvalContext,
        order: u32,
        store: Option<&Store>,
    ) -> Result<Partial, Failure> {
        if self.label.is_some()
            && store.is_none_or(Store::is_isobar)
            && let Some(rejection) = global_series::rejection(parts, &*self.source, context)?
        {
            return Ok(rejection);
        }
        let delegate =
            |part: &Part| store.map_or(Ok(None), |store| store.aggregate(part, self.label.as_ref(), context));
        run_delegated(parts, self, context, order, &delegate)
    }
}

struct LabelledIter<'a, S> {
    of: &'a RegionLabelledSource<S>,
    /// Nothing where the label rules out every series.
    series: Option<Box<dyn SeriesIter + 'a>>,
}

impl<S> SeriesIter for LabelledIter<'_, S> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let Some(series) = &mut self.series else {
            out.clear();
            return Ok(false);
        };
        if !series.next_series(out)? {
            return Ok(false);
        }
        out.labels = self.of.shown(&out.labels);
        Ok(true)
    }
}

impl<S: Deref<Target: SeriesSource> + Send + Sync> SeriesSource for RegionLabelledSource<S> {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.select_projected(request, &Projection::default())
    }

    fn each_shard(&self, work: &ShardWork<'_>) -> bool {
        self.source.each_shard(&|shard, more_threads| {
            work(&RegionLabelledSource::new(shard, self.label.clone()), more_threads)
        })
    }

    fn select_projected<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        if self.label.is_none() {
            return self.source.select_projected(request, projection);
        }
        let mut inside = self.inside(request)?;
        if let Some(SelectRequest { matchers, .. }) = &mut inside
            && *matchers == request.matchers
            && global_series::selected_name(matchers).is_none()
        {
            matchers.extend(not_global());
        }
        let series = inside.map(|request| self.source.select_projected(&request, projection)).transpose()?;
        Ok(Box::new(LabelledIter { of: self, series }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        if self.label.is_none() {
            return self.source.series(request, limit);
        }
        let Some(request) = self.inside(request)? else { return Ok(Vec::new()) };
        Ok(self.source.series(&request, limit)?.iter().map(|labels| self.shown(labels)).collect())
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        let Some(request) = self.inside(request)? else { return Ok(Vec::new()) };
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
        let Some(inside) = self.inside(request)? else { return Ok(Vec::new()) };
        match &self.label {
            Some((own, value)) if own == name => {
                let any = !global_series::selects_only(&request.matchers)
                    && !self.source.label_names(&inside, 1)?.is_empty();
                Ok(any.then(|| value.clone()).into_iter().collect())
            }
            _ => self.source.label_values(&inside, name, limit),
        }
    }

    fn digest(&self, request: &SelectRequest) -> Result<model::digest::Digest, Failure> {
        self.source.digest(request)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let Some(request) = self.inside(request)? else { return Ok(Vec::new()) };
        let all = self.source.exemplars(&request)?;
        Ok(all.into_iter().map(|one| SeriesExemplars { labels: self.shown(&one.labels), ..one }).collect())
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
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
    fn series_have_the_label_wherever_it_is_asked_for() {
        let mut memory = MemorySource::new();
        for job in ["a", "b"] {
            memory.push(&Labels::from_pairs([("__name__", "x"), ("job", job)]).unwrap(), 5, 1.0);
        }
        let source = RegionLabelledSource::new(&memory, Some(("__region__".into(), "eu".into())));
        let check = |selector: &[(&str, MatchOp, &str)], jobs: &[&str]| {
            let matchers = selector.iter().map(|(name, op, value)| Matcher::new(*name, *op, *value).unwrap());
            let request = SelectRequest {
                tenant: TenantId::anonymous(),
                matchers: matchers.collect(),
                range: TimeRange::ALL,
                budget: QueryBudget::unlimited(),
            };
            let mut found: Vec<String> = Vec::new();
            let (mut series, mut data) = (source.select(&request).unwrap(), SeriesData::default());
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
            assert_eq!(names.first().map(String::as_str), (!jobs.is_empty()).then_some("__name__"));
        };
        check(&[("__name__", MatchOp::Equal, "x")], &["a", "b"]);
        check(&[("__region__", MatchOp::Equal, "eu")], &["a", "b"]);
        check(&[("__region__", MatchOp::Regex, "e.|us"), ("job", MatchOp::Equal, "b")], &["b"]);
        check(&[("__name__", MatchOp::Equal, "x"), ("__region__", MatchOp::NotEqual, "eu")], &[]);
        check(&[("__name__", MatchOp::Equal, "x"), ("__region__", MatchOp::Equal, "")], &[]);
    }
}

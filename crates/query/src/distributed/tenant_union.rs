//! Reads the series of several tenants as one source, with the label `__tenant_id__` added.
//!
//! The label is added where a shard is read, before evaluation. Series of different tenants then
//! always differ, so a query across tenants is pushed down like any other.

use std::sync::Arc;

use model::seam::{
    ChangesRequest, DataVersion, Projection, SampleChanges, SelectRequest, SeriesData,
    SeriesExemplars, SeriesIter, SeriesSource,
};
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher, MetricMetadata, TenantId};

/// The label that names the tenant of a series in a query across tenants, as in Mimir.
pub const TENANT_ID_LABEL: &str = "__tenant_id__";

/// The prefix that a stored label named [`TENANT_ID_LABEL`] gets. A label that already has the
/// prefix gets it again, so that different series stay different.
const ORIGINAL_PREFIX: &str = "original_";

fn conflicts_with_tenant_label(name: &str) -> bool {
    name.trim_start_matches(ORIGINAL_PREFIX) == TENANT_ID_LABEL
}

/// Returns the name under which a query across tenants sees the stored label `name`.
fn visible_label_name(name: &str) -> String {
    if conflicts_with_tenant_label(name) {
        format!("{ORIGINAL_PREFIX}{name}")
    } else {
        name.to_owned()
    }
}

/// The inverse of [`visible_label_name`], for names other than [`TENANT_ID_LABEL`].
fn stored_label_name(name: &str) -> &str {
    name.strip_prefix(ORIGINAL_PREFIX)
        .filter(|stored| conflicts_with_tenant_label(stored))
        .unwrap_or(name)
}

fn add_tenant_label(labels: &Labels, tenant: &TenantId) -> Labels {
    let conflicts = || {
        labels
            .iter()
            .filter(|(name, _)| conflicts_with_tenant_label(name))
    };
    if conflicts().next().is_none() {
        return labels.with_label(TENANT_ID_LABEL, tenant.as_str());
    }

    let others = labels.filter_labels_by_name(|name| !conflicts_with_tenant_label(name));
    conflicts()
        .fold(others, |labels, (name, value)| {
            labels.with_label(&visible_label_name(name), value)
        })
        .with_label(TENANT_ID_LABEL, tenant.as_str())
}

/// Returns the members of the tenant `union` that `matchers` select, and the matchers for their
/// stored series.
pub(crate) fn split_selector_by_tenant(
    union: &TenantId,
    matchers: &[Matcher],
) -> (Vec<TenantId>, Vec<Matcher>) {
    let (on_tenant, others): (Vec<&Matcher>, Vec<&Matcher>) = matchers
        .iter()
        .partition(|matcher| matcher.name() == TENANT_ID_LABEL);
    let is_selected = |tenant: &TenantId| {
        on_tenant
            .iter()
            .all(|matcher| matcher.matches(tenant.as_str()))
    };

    let mut stored: Vec<Matcher> = others
        .into_iter()
        .map(|matcher| matcher.with_label_name(stored_label_name(matcher.name())))
        .collect();
    // A selector needs a matcher that rejects the empty value, and every series has a name.
    if !on_tenant.is_empty() && stored.iter().all(Matcher::matches_empty) {
        stored.extend(Matcher::new(METRIC_NAME, MatchOp::NotEqual, ""));
    }
    (union.members().filter(is_selected).collect(), stored)
}

/// Returns one request for each tenant that the `request` of a tenant union selects.
fn requests_by_tenant(request: &SelectRequest) -> impl Iterator<Item = SelectRequest> + use<> {
    let (tenants, matchers) = split_selector_by_tenant(&request.tenant, &request.matchers);
    let template = SelectRequest {
        matchers,
        ..request.clone()
    };
    tenants.into_iter().map(move |tenant| SelectRequest {
        tenant,
        ..template.clone()
    })
}

fn sort_and_truncate(mut texts: Vec<String>, limit: usize) -> Vec<String> {
    texts.sort_unstable();
    texts.dedup();
    texts.truncate(if limit == 0 { usize::MAX } else { limit });
    texts
}

/// Serves requests of a [tenant union](TenantId::union_of) from a source of single tenants.
pub(crate) struct TenantUnionSource(pub(crate) Arc<dyn SeriesSource>);

struct TenantUnionIter<'a, R> {
    source: &'a dyn SeriesSource,
    projection: Projection,
    remaining_requests: R,
    current: Option<(TenantId, Box<dyn SeriesIter + 'a>)>,
}

impl<R: Iterator<Item = SelectRequest> + Send> SeriesIter for TenantUnionIter<'_, R> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        loop {
            if let Some((tenant, series)) = &mut self.current
                && series.next_series(out)?
            {
                out.labels = add_tenant_label(&out.labels, tenant);
                return Ok(true);
            }

            // An open iterator may hold a lock of the shard, which the next one needs too.
            self.current = None;
            let Some(request) = self.remaining_requests.next() else {
                out.clear();
                return Ok(false);
            };
            let series = self
                .source
                .select_with_projection(&request, &self.projection)?;
            self.current = Some((request.tenant, series));
        }
    }
}

impl SeriesSource for TenantUnionSource {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let is_unchanged = |name: &String| stored_label_name(name) == name;
        let projection = Projection {
            labels: (projection.labels.clone()).filter(|names| names.iter().all(is_unchanged)),
            ..projection.clone()
        };
        Ok(Box::new(TenantUnionIter {
            source: &*self.0,
            projection,
            remaining_requests: requests_by_tenant(request),
            current: None,
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let mut found = Vec::new();
        for request in requests_by_tenant(request) {
            let series = self.0.series(&request, limit)?;
            let tenant = &request.tenant;
            found.extend(series.iter().map(|labels| add_tenant_label(labels, tenant)));
            if (1..=found.len()).contains(&limit) {
                found.truncate(limit);
                break;
            }
        }
        Ok(found)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        let mut names = Vec::new();
        for request in requests_by_tenant(request) {
            let stored = self.0.label_names(&request, limit)?;
            names.extend(stored.iter().map(|name| visible_label_name(name)));
        }
        if !names.is_empty() {
            names.push(TENANT_ID_LABEL.to_owned());
        }
        Ok(sort_and_truncate(names, limit))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        let mut values = Vec::new();
        for request in requests_by_tenant(request) {
            if name != TENANT_ID_LABEL {
                let stored_name = stored_label_name(name);
                values.extend(self.0.label_values(&request, stored_name, limit)?);
            } else if !self.0.label_names(&request, 1)?.is_empty() {
                values.push(request.tenant.to_string());
            }
        }
        Ok(sort_and_truncate(values, limit))
    }

    fn data_version(&self) -> Option<DataVersion> {
        self.0.data_version()
    }

    fn sample_changes(&self, request: &ChangesRequest<'_>) -> Result<SampleChanges, Failure> {
        self.0.sample_changes(request)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let mut found = Vec::new();
        for request in requests_by_tenant(request) {
            for series in self.0.exemplars(&request)? {
                found.push(SeriesExemplars {
                    labels: add_tenant_label(&series.labels, &request.tenant),
                    ..series
                });
            }
        }
        found.sort_by(|a, b| a.labels.cmp(&b.labels));
        Ok(found)
    }

    fn metadata(
        &self,
        union: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        let mut entries = Vec::new();
        for tenant in union.members() {
            entries.extend(self.0.metadata(&tenant, family)?);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_tenant_labels_are_renamed_without_collisions() {
        let stored = Labels::from_pairs([
            ("__tenant_id__", "forged"),
            ("original___tenant_id__", "older"),
            ("original_job", "a"),
        ]);
        let expected = Labels::from_pairs([
            ("__tenant_id__", "shop"),
            ("original___tenant_id__", "forged"),
            ("original_original___tenant_id__", "older"),
            ("original_job", "a"),
        ]);
        let tenant = TenantId::new("shop").unwrap();
        assert_eq!(
            add_tenant_label(&stored.unwrap(), &tenant),
            expected.unwrap()
        );
    }

    #[test]
    fn matchers_select_tenants_and_refer_to_stored_names() {
        let union = TenantId::parse_tenant_or_union("a|b|c").unwrap();
        let matchers = [
            Matcher::new(TENANT_ID_LABEL, MatchOp::Regex, "b|c|d").unwrap(),
            Matcher::equal("original___tenant_id__", "x"),
        ];

        let (tenants, stored) = split_selector_by_tenant(&union, &matchers);
        assert_eq!(format!("{tenants:?}"), "[b, c]");
        assert_eq!(stored, [Matcher::equal(TENANT_ID_LABEL, "x")]);
        let (_, stored) = split_selector_by_tenant(&union, &matchers[..1]);
        assert_eq!(stored[0].to_string(), r#"__name__!="""#);
    }
}

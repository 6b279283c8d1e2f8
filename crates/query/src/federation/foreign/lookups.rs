//! Reads the series, labels, exemplars and metadata of one server of a third-party store, and
//! applies its external labels.

use std::collections::BTreeMap;

use http::Method;
use model::seam::{SelectRequest, SeriesExemplars};
use model::{Exemplar, Failure, Labels, MatchOp, Matcher, MetricKind, MetricMetadata, TimeRange};
use serde::Deserialize;

use super::json::{
    QuotedFloat, format_ms_as_decimal_seconds, format_selector, invalid_response_error,
    is_legacy_label_name, seconds_to_ms,
};
use super::session::{Params, Session};
use crate::StoreKind;
use crate::federation::external_labels::labels_match_all;

#[derive(Deserialize)]
struct ExemplarsJson {
    #[serde(rename = "seriesLabels")]
    series: BTreeMap<String, String>,
    exemplars: Vec<ExemplarJson>,
}

#[derive(Deserialize)]
struct ExemplarJson {
    labels: BTreeMap<String, String>,
    value: QuotedFloat,
    timestamp: f64,
}

#[derive(Deserialize)]
struct MetadataJson {
    #[serde(rename = "type")]
    kind: String,
    help: String,
    #[serde(default)]
    unit: String,
}

/// Escapes a label name for use in a URL path, as Prometheus expects it.
fn escape_label_name_for_url_path(name: &str) -> String {
    if is_legacy_label_name(name) {
        return name.to_owned();
    }
    let escape = |character: char| match character {
        '_' => "__".to_owned(),
        _ if character.is_ascii_alphanumeric() => character.to_string(),
        _ => format!("_{:x}_", u32::from(character)),
    };
    format!("U__{}", name.chars().map(escape).collect::<String>())
}

impl Session<'_> {
    /// Returns the request parameters that select the series of `selectors` in `range`.
    fn series_selection_params(&self, selectors: &[Vec<Matcher>], range: TimeRange) -> Params {
        let mut fields: Params = selectors
            .iter()
            .map(|matchers| ("match[]", format_selector(matchers)))
            .collect();
        let start = range.after.saturating_add(1);
        if self.store.store_kind() == StoreKind::VictoriaMetrics {
            // Without a `start` parameter later than the Unix epoch, VictoriaMetrics searches only
            // the last five minutes.
            fields.push(("start", format_ms_as_decimal_seconds(start.max(1_000))));
        } else if range.after > TimeRange::ALL.after {
            fields.push(("start", format_ms_as_decimal_seconds(start)));
        }
        if range.until < TimeRange::ALL.until {
            fields.push(("end", format_ms_as_decimal_seconds(range.until)));
        }
        fields
    }

    fn stored_to_query_result_labels(
        &self,
        stored: &BTreeMap<String, String>,
    ) -> Result<Labels, Failure> {
        let labels = Labels::from_pairs(stored).map_err(invalid_response_error)?;
        Ok(self
            .profile
            .without_replica_labels(&self.profile.external.add_missing_external_labels(labels)))
    }

    /// Fetches the stored label names of the series of `selectors`.
    pub(super) async fn fetch_stored_label_names(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Vec<String>, Failure> {
        Ok(self
            .call_prometheus_api(
                Method::POST,
                "/api/v1/labels",
                self.series_selection_params(selectors, range),
            )
            .await?
            .data)
    }

    pub(super) async fn fetch_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<Vec<Labels>, Failure> {
        let fields = self.series_selection_params(
            &self.profile.external.translate_to_exact_selectors(matchers),
            range,
        );
        let parsed = self
            .call_prometheus_api::<Vec<BTreeMap<String, String>>>(
                Method::POST,
                "/api/v1/series",
                fields,
            )
            .await?;
        parsed
            .data
            .iter()
            .map(|stored| self.stored_to_query_result_labels(stored))
            .collect()
    }

    pub(super) async fn fetch_label_names(
        &self,
        request: &SelectRequest,
    ) -> Result<Vec<String>, Failure> {
        let external = &self.profile.external;
        let mut names = self
            .fetch_stored_label_names(
                &external.translate_to_exact_selectors(&request.matchers),
                request.range,
            )
            .await?;
        if !names.is_empty() {
            names.extend(external.iter().map(|(name, _)| name.to_owned()));
        }
        names.retain(|name| !self.profile.replica_label_names.contains(name));
        Ok(names)
    }

    pub(super) async fn fetch_label_values(
        &self,
        request: &SelectRequest,
        name: &str,
    ) -> Result<Vec<String>, Failure> {
        if !is_legacy_label_name(name) && self.store.store_kind() != StoreKind::Prometheus {
            // Stores other than Prometheus have no common way to escape a UTF-8 label name in a URL
            // path, so the values are taken from the series.
            let mut matchers = request.matchers.clone();
            matchers.extend(Matcher::new(name, MatchOp::NotEqual, ""));
            let series = self.fetch_series(&matchers, request.range).await?;
            return Ok(series
                .iter()
                .filter_map(|labels| labels.get(name).map(str::to_owned))
                .collect());
        }

        let external = &self.profile.external;
        let mut selectors = external.translate_to_exact_selectors(&request.matchers);
        let path = format!(
            "/api/v1/label/{}/values",
            escape_label_name_for_url_path(name)
        );
        let fields = self.series_selection_params(&selectors, request.range);
        let mut values: Vec<String> = self
            .call_prometheus_api(Method::GET, &path, fields)
            .await?
            .data;

        if let Some((_, value)) = external.iter().find(|(external, _)| *external == name) {
            selectors
                .iter_mut()
                .for_each(|selector| selector.push(Matcher::equal(name, "")));
            if !self
                .fetch_stored_label_names(&selectors, request.range)
                .await?
                .is_empty()
            {
                values.push(value.to_owned());
            }
        }
        Ok(values)
    }

    pub(super) async fn fetch_exemplars(
        &self,
        request: &SelectRequest,
    ) -> Result<Vec<SeriesExemplars>, Failure> {
        let mut fields = self.series_selection_params(&[], request.range);
        fields.push((
            "query",
            format_selector(
                &self
                    .profile
                    .external
                    .translate_to_superset_selector(&request.matchers),
            ),
        ));
        // VictoriaMetrics has no exemplars, and returns null.
        let parsed = self
            .call_prometheus_api::<Option<Vec<ExemplarsJson>>>(
                Method::POST,
                "/api/v1/query_exemplars",
                fields,
            )
            .await?;

        let convert = |exemplar: ExemplarJson| -> Result<Exemplar, Failure> {
            let labels = Labels::from_pairs(&exemplar.labels).map_err(invalid_response_error)?;
            Ok(Exemplar {
                labels,
                value: exemplar.value.0,
                timestamp: seconds_to_ms(exemplar.timestamp),
            })
        };
        let mut matching = Vec::new();
        for ExemplarsJson { series, exemplars } in parsed.data.into_iter().flatten() {
            let labels = self.stored_to_query_result_labels(&series)?;
            if labels_match_all(&request.matchers, &labels) {
                let exemplars = exemplars
                    .into_iter()
                    .map(convert)
                    .collect::<Result<_, _>>()?;
                matching.push(SeriesExemplars { labels, exemplars });
            }
        }
        Ok(matching)
    }

    pub(super) async fn fetch_metadata(
        &self,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        let fields = Vec::from_iter(family.map(|family| ("metric", family.to_owned())));
        let families: BTreeMap<String, Vec<MetadataJson>> = self
            .call_prometheus_api(Method::GET, "/api/v1/metadata", fields)
            .await?
            .data;

        let metadata = families.into_iter().flat_map(|(family, entries)| {
            entries
                .into_iter()
                .map(move |MetadataJson { kind, help, unit }| {
                    let kind = (1..=7)
                        .map(MetricKind::from_number)
                        .find(|candidate| candidate.as_str() == kind);
                    MetricMetadata {
                        family: family.clone(),
                        kind: kind.unwrap_or_default(),
                        help,
                        unit,
                    }
                })
        });
        Ok(metadata.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_names_are_escaped_as_prometheus_expects() {
        assert_eq!(escape_label_name_for_url_path("job_name"), "job_name");
        assert_eq!(
            escape_label_name_for_url_path("k8s.pod_name/é"),
            "U__k8s_2e_pod__name_2f__e9_"
        );
    }
}

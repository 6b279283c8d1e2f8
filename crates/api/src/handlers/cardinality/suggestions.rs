//! Suggests ready-to-paste configuration that reduces the series of a metric, with the number of
//! series saved.

use model::relabel::NameScheme;
use model::seam::{CardinalityReport, CardinalityRequest};
use model::{METRIC_NAME, MatchOp, Matcher, MetricKind};
use query::{Options, format_matcher};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::state::ApiState;

/// Formats matchers as a PromQL selector.
pub(super) fn format_selector(matchers: &[Matcher]) -> String {
    let mut name_matchers = matchers
        .iter()
        .filter(|matcher| matcher.name() == METRIC_NAME);
    // A metric name is written before the braces only if it contains an underscore, because it can
    // then be neither a keyword nor a number.
    let is_plain = |name: &str| name.contains('_') && NameScheme::Legacy.is_valid_label_name(name);
    let name = name_matchers.next().filter(|m| {
        name_matchers.next().is_none() && m.match_op() == MatchOp::Equal && is_plain(m.value())
    });
    let rest: Vec<String> = matchers
        .iter()
        .filter(|matcher| Some(*matcher) != name)
        .map(format_matcher)
        .collect();
    let name = name.map_or("", Matcher::value);
    if rest.is_empty() {
        name.to_owned()
    } else {
        format!("{name}{{{}}}", rest.join(", "))
    }
}

/// Quotes `text` as a YAML scalar.
fn quote_yaml(text: &str) -> String {
    if text.chars().all(model::regex::is_printable) {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        ruler::yaml_text(text)
    }
}

/// Returns a relabeling rule for the series that `matchers` select, or `None` if one is negated,
/// which a single rule cannot express.
fn format_metric_relabel_config_yaml(matchers: &[Matcher], action: &str) -> Option<String> {
    let pattern = |matcher: &Matcher| match matcher.match_op() {
        MatchOp::Equal => {
            let escape = |c: char| {
                r"\.+*?()|[]{}^$"
                    .contains(c)
                    .then_some('\\')
                    .into_iter()
                    .chain([c])
            };
            Some(matcher.value().chars().flat_map(escape).collect())
        }
        // A regex matcher with `^` or `$` cannot be converted: the relabeling regex is matched
        // against the concatenated label values, in the middle of which an anchor would not match.
        MatchOp::Regex if !matcher.value().contains(['^', '$']) => {
            Some(format!("(?:{})", matcher.value()))
        }
        _ => None,
    };
    let regex = quote_yaml(
        &matchers
            .iter()
            .map(pattern)
            .collect::<Option<Vec<String>>>()?
            .join(";"),
    );
    let names = matchers
        .iter()
        .map(|matcher| quote_yaml(matcher.name()))
        .collect::<Vec<_>>()
        .join(", ");
    Some(format!(
        "metric_relabel_configs:\n  - source_labels: [{names}]\n    regex: {regex}\n    {action}\n"
    ))
}

const KNOWN_TYPE_NOTE: &str = "Saves disk and query time, not memory. Aggregates the history too, and then deletes the original series after a day.";
const GUESSED_TYPE_NOTE: &str = "No metadata states the type of this metric, so the output is a guess: use total for a counter or histogram, and \
    sum_last for a gauge. It saves disk only once you add keep_input_for.";

/// Returns the stream aggregation outputs that suit the type of `metric`, if its metadata has
/// exactly one type.
async fn suggest_aggregation_outputs_for_metric(
    state: &ApiState,
    request: &CardinalityRequest,
    metric: &str,
) -> Result<Option<&'static str>, ApiError> {
    let options = Options::for_tenant(request.tenant.clone());
    for suffix in ["", "_total", "_bucket", "_sum", "_count"] {
        let Some(family) = metric.strip_suffix(suffix) else {
            continue;
        };
        let metadata = state
            .local_frontend
            .lookup_metadata(Some(family), &options)
            .await?;
        let Some(first) = metadata.first() else {
            continue;
        };
        if metadata.iter().any(|other| other.kind != first.kind) {
            break;
        }

        return Ok(match (first.kind, suffix) {
            (MetricKind::Counter, "" | "_total")
            | (MetricKind::Histogram, "" | "_bucket" | "_sum" | "_count")
            | (MetricKind::Summary, "_sum" | "_count") => Some("total"),
            // It is unknown whether the sum or the mean of a gauge is needed, so both are kept.
            (MetricKind::Gauge, "") => Some("sum_last, avg"),
            _ => None,
        });
    }
    Ok(None)
}

/// Returns suggestions that reduce the selected series. Returns none unless the selection is a
/// single metric.
pub(super) async fn suggest_series_reductions(
    state: &ApiState,
    request: &CardinalityRequest,
    report: &CardinalityReport,
) -> Result<Vec<Value>, ApiError> {
    let Some([(metric, _)]) = report.by_value.get(METRIC_NAME).map(Vec::as_slice) else {
        return Ok(Vec::new());
    };
    let mut matchers = vec![Matcher::equal(METRIC_NAME, metric)];
    matchers.extend(
        request
            .matchers
            .iter()
            .filter(|matcher| matcher.name() != METRIC_NAME)
            .cloned(),
    );

    let mut suggestions = Vec::new();
    let mut add = |title: String, note: &str, yaml: Option<String>, remaining: u64| {
        if let Some(yaml) = yaml.filter(|_| remaining < report.series) {
            suggestions.push(
                json!({"title": title, "note": note, "yaml": yaml, "seriesSaved": report.series - remaining}),
            );
        }
    };

    // Never suggest removing `le` or `quantile`, because buckets and quantiles cannot be added up.
    if let Some(label) = request
        .focus
        .as_ref()
        .filter(|label| !["le", "quantile"].contains(&label.as_str()))
    {
        let selector = quote_yaml(&format_selector(&matchers));
        let name = quote_yaml(label);
        let known_output = suggest_aggregation_outputs_for_metric(state, request, metric).await?;
        let (output, note) = match known_output {
            Some(output) => (output, KNOWN_TYPE_NOTE),
            None if metric.ends_with("_total") || metric.ends_with("_bucket") => {
                ("total", GUESSED_TYPE_NOTE)
            }
            None => ("sum_last", GUESSED_TYPE_NOTE),
        };

        let mut yaml = format!(
            "isobar:\n  stream_aggregation:\n    - match: {selector}\n      interval: 1m\n      without: [{name}]\n      outputs: [{output}]\n"
        );
        if known_output.is_some() {
            yaml += "      keep_input_for: 1d\n";
        }
        if state.settings.tenancy_enabled {
            yaml += &format!("      tenant: {}\n", quote_yaml(request.tenant.as_str()));
        }

        let outputs = output.split(',').count() as u64;
        let has_quantiles = report.labels.contains_key("quantile");
        add(
            format!("Aggregate without {label}"),
            note,
            (!has_quantiles).then_some(yaml),
            report.focus.series_without * outputs,
        );

        let note = "Only if no scrape has two series that differ in this label alone: their samples would collide.";
        let action = format!("target_label: {name}\n    replacement: ''");
        add(
            format!("Remove the label {label}"),
            note,
            format_metric_relabel_config_yaml(&matchers, &action),
            report.focus.series_without,
        );
    }

    let note = "Add it to the scrape job, or to write_relabel_configs of the sender.";
    add(
        "Drop these series".to_owned(),
        note,
        format_metric_relabel_config_yaml(&matchers, "action: drop"),
        0,
    );
    Ok(suggestions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cardinality_reduction_suggestions_escape_label_names_and_values() {
        let matchers = [
            Matcher::equal(METRIC_NAME, "a.b"),
            Matcher::equal("x y", "it's (\"c\")"),
        ];
        assert_eq!(
            format_selector(&matchers),
            r#"{__name__="a.b", "x y"="it's (\"c\")"}"#
        );
        assert!(
            format_metric_relabel_config_yaml(&matchers, "")
                .unwrap()
                .contains(r#"regex: 'a\.b;it''s \("c"\)'"#)
        );
        assert_eq!(
            format_selector(&[
                Matcher::equal("job", "a"),
                Matcher::equal(METRIC_NAME, "m_total")
            ]),
            r#"m_total{job="a"}"#
        );
        assert_eq!(
            format_metric_relabel_config_yaml(
                &[Matcher::new("a", MatchOp::NotEqual, "b").unwrap()],
                ""
            ),
            None
        );
    }
}

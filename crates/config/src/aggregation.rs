//! Reads `isobar.stream_aggregation`, which uses the stream aggregation syntax of VictoriaMetrics.

pub(crate) mod retention;

use std::collections::BTreeSet;

use golang::yaml::Kind;
use model::relabel::{Action, NameScheme};
use model::{METRIC_NAME, Matcher, TenantId};
use ruler::{Aggregation, AggregationOutput};

use crate::isobar::RetentionRule;
use crate::section::Section;

/// The part of an error message that explains why an aggregation's output must not have the metric
/// name of its input.
const SAME_NAME_REASON: &str =
    "the inputs are stored too, so a query of that name would count both inputs and outputs";

pub(crate) fn read_stream_aggregation_configs(
    block: &mut Section<'_>,
    retention: &[RetentionRule],
) -> Vec<Aggregation> {
    let mut entries: Vec<Aggregation> = Vec::new();
    block.read_subsections(
        "stream_aggregation",
        "empty or null section in stream_aggregation",
        |mut item| {
            let new = read_stream_aggregation_config(&mut item);
            let collides = |old: &Aggregation| {
                let shares_selector = old
                    .selectors
                    .iter()
                    .any(|(_, a)| new.selectors.iter().any(|(_, b)| a == b));
                old.tenant == new.tenant
                    && (old.name == new.name
                        || old.output_metric_name_suffix() == new.output_metric_name_suffix()
                            && shares_selector)
            };
            if let Some(index) = entries.iter().position(collides) {
                item.report_validation_error(
                    "match",
                    format!(
                        "entry {} has the same name, or the same match, interval and labels",
                        index + 1
                    ),
                );
            }
            if let Some(warning) = retention::ineffective_retention_warning(&new, retention) {
                item.reader
                    .report_warning(item.value_position("keep_input_for"), &warning);
            }
            entries.push(new);
            item.into_effective_config()
        },
    );

    let ids: Vec<_> = entries
        .iter()
        .map(|entry| {
            (
                entry.tenant.clone(),
                entry.output_metric_name_suffix(),
                entry.output_settings_hash(),
            )
        })
        .collect();
    for (position, entry) in entries.iter_mut().enumerate() {
        let others = ids
            .iter()
            .enumerate()
            .filter(|(other, (tenant, suffix, _))| {
                let may_share_tenant = tenant
                    .as_ref()
                    .zip(entry.tenant.as_ref())
                    .is_none_or(|(a, b)| a == b);
                *other != position && may_share_tenant && *suffix == ids[position].1
            });
        entry.siblings = others.map(|(_, (.., id))| id.clone()).collect();
    }

    let is_upstream = |entry: &Aggregation, other: &Aggregation| {
        // Two aggregations that read each other's output must not wait for each other, so neither
        // counts as upstream.
        entry.tenant == other.tenant
            && entry.reads_output_of_aggregation(other)
            && !other.reads_output_of_aggregation(entry)
    };
    for position in 0..entries.len() {
        let upstream = entries
            .iter()
            .filter(|other| is_upstream(&entries[position], other));
        entries[position].upstream = upstream
            .map(|other| {
                (
                    other.output_metric_name_suffix(),
                    other.output_settings_hash(),
                )
            })
            .collect();
    }
    entries
}

fn read_stream_aggregation_config(item: &mut Section<'_>) -> Aggregation {
    let normalize_labels = |labels: Vec<String>| {
        Vec::from_iter(
            BTreeSet::from_iter(labels)
                .into_iter()
                .filter(|name| name != METRIC_NAME),
        )
    };
    let (outputs, quantiles) = read_aggregation_outputs(item);
    let mut aggregation = Aggregation {
        name: item.read_text("name").unwrap_or_default(),
        tenant: item.read_text("tenant").and_then(|name| {
            TenantId::new(&name)
                .map_err(|error| item.report_validation_error("tenant", error))
                .ok()
        }),
        selectors: read_aggregation_match_selectors(item),
        interval: item.read_raw_duration("interval").unwrap_or(0),
        interval_text: item.read_text("interval").unwrap_or_default(),
        by: Some(item.read_text_list("by"))
            .filter(|labels| !labels.is_empty())
            .map(normalize_labels),
        without: normalize_labels(item.read_text_list("without")),
        drop_input_labels: normalize_labels(item.read_text_list("drop_input_labels")),
        input_relabeling: read_aggregation_relabel_rules(item, "input_relabel_configs"),
        output_relabeling: read_aggregation_relabel_rules(item, "output_relabel_configs"),
        outputs,
        quantiles,
        delay: item.read_exact_duration_or("delay", 30_000),
        settle: item.read_positive_duration_or("settle", 3 * 3_600_000),
        is_settle_set: item.consume_non_null_yaml_value("settle").is_some(),
        staleness_interval: item.read_positive_duration_or("staleness_interval", 86_400_000),
        max_initial_value: item.read_float("max_initial_value").unwrap_or(1000.0),
        keep_input_for: item.read_positive_duration_or("keep_input_for", 0),
        siblings: Vec::new(),
        upstream: Vec::new(),
    };

    if aggregation.interval < 1000 {
        item.report_validation_error(
            "interval",
            "an aggregation requires an interval of at least 1s",
        );
    }
    if aggregation.by.is_some() && !aggregation.without.is_empty() {
        item.report_validation_error("without", "at most one of by and without may be configured");
    }

    // A sample is always aggregated in the interval that contains its timestamp.
    if item.read_bool("enable_windows") == Some(false) {
        item.record_key_without_effect("enable_windows");
    }
    if item.read_bool("keep_metric_names") == Some(true) {
        item.report_validation_error(
            "keep_metric_names",
            format!("keep_metric_names is not supported: {SAME_NAME_REASON}"),
        );
    }
    if aggregation.output_reuses_input_name() {
        item.report_validation_error(
            "output_relabel_configs",
            format!("an output must not get the name of its input: {SAME_NAME_REASON}"),
        );
    }

    let mut actions = aggregation
        .input_relabeling
        .iter()
        .chain(&aggregation.output_relabeling)
        .map(|rule| rule.config().action);
    let filter = actions.find(|action| {
        matches!(
            action,
            Action::Keep | Action::Drop | Action::KeepEqual | Action::DropEqual
        )
    });
    if let Some(action) = filter.filter(|_| aggregation.keep_input_for > 0) {
        item.report_validation_error(
            "keep_input_for",
            format!("keep_input_for would delete the series that the relabel action {action} leaves without an output; filter them in match"),
        );
    }

    if aggregation.name.is_empty() {
        aggregation.name = aggregation
            .selectors
            .iter()
            .map(|(text, _)| text.as_str())
            .collect::<Vec<_>>()
            .join(", ")
            + &aggregation.output_metric_name_suffix();
    }
    aggregation
}

fn read_aggregation_relabel_rules(item: &mut Section<'_>, key: &str) -> Vec<model::relabel::Rule> {
    crate::relabel::read_relabel_rules(
        item,
        key,
        "relabeling rule in an aggregation",
        NameScheme::Utf8,
    )
}

fn read_aggregation_match_selectors(item: &mut Section<'_>) -> Vec<(String, Vec<Matcher>)> {
    let is_list = item
        .consume_non_null_yaml_value("match")
        .is_some_and(|node| matches!(node.kind, Kind::List(_)));
    let mut texts = if is_list {
        item.read_text_list("match")
    } else {
        Vec::from_iter(item.read_text("match"))
    };
    if texts.is_empty() {
        if item.keys_matching(|key| key == "match").is_empty() {
            texts.push("{}".to_owned());
        } else {
            item.report_validation_error(
                "match",
                "match is empty; omit it to aggregate all series",
            );
        }
    }

    let options = promql::ParseOptions::default();
    let parse = |mut text: String| {
        // PromQL rejects a selector that matches the empty label set, so add `__name__!=""`, which
        // every series matches.
        if let Some(rest) = text
            .trim_start()
            .strip_prefix('{')
            .filter(|_| promql::parse(&text, &options).is_err())
        {
            let separator = if rest.trim() == "}" { "" } else { ", " };
            text = format!("{{{METRIC_NAME}!=\"\"{separator}{rest}");
        }
        let parsed =
            promql::parse(&text, &options).and_then(|_| promql::parse_selector(&text, &options));
        let matchers = parsed.map_err(|error| {
            item.report_validation_error(
                "match",
                format!("invalid selector in an aggregation: {error}"),
            )
        });
        Some((text, matchers.ok()?))
    };
    texts.into_iter().filter_map(parse).collect()
}

/// Reads the `outputs` list of a stream aggregation. Returns the outputs and the arguments of
/// `quantiles(…)`.
fn read_aggregation_outputs(item: &mut Section<'_>) -> (Vec<AggregationOutput>, Vec<f64>) {
    let mut names = item.read_text_list("outputs");
    let mut quantiles = Vec::new();
    for name in names
        .iter_mut()
        .filter(|name| name.starts_with("quantiles"))
    {
        let arguments = name
            .strip_prefix("quantiles(")
            .and_then(|rest| rest.strip_suffix(')'))
            .unwrap_or_default();
        let phi = |text: &str| {
            text.trim()
                .parse::<f64>()
                .ok()
                .filter(|phi| (0.0..=1.0).contains(phi))
        };
        match arguments.split(',').map(phi).collect::<Option<Vec<f64>>>() {
            Some(values) => quantiles.extend(values),
            None => item.report_validation_error(
                "outputs",
                format!("{name:?} needs numbers from 0 to 1, as in \"quantiles(0.5, 0.99)\""),
            ),
        }
        "quantiles".clone_into(name);
    }
    quantiles.sort_by(f64::total_cmp);
    quantiles.dedup();

    let supported = AggregationOutput::ALL.map(|(_, name)| name);
    if let Some(unknown) = names
        .iter()
        .find(|name| !supported.contains(&name.as_str()))
    {
        item.report_validation_error(
            "outputs",
            format!(
                "unsupported output {unknown:?}; supported are {}",
                supported.join(", ")
            ),
        );
    } else if names.is_empty() {
        item.report_validation_error("outputs", "an aggregation requires outputs");
    }

    let configured = AggregationOutput::ALL
        .into_iter()
        .filter(|(_, name)| names.iter().any(|output_name| output_name == name));
    (configured.map(|(output, _)| output).collect(), quantiles)
}

#[cfg(test)]
mod tests {
    fn load_stream_aggregations_from_yaml(
        entries: &str,
    ) -> Result<Vec<ruler::Aggregation>, String> {
        let loaded = crate::load_config_from_str(
            &format!("isobar: {{stream_aggregation: [{entries}]}}"),
            "f",
            "".as_ref(),
            &|_| None,
        );
        loaded
            .map(|loaded| loaded.isobar.aggregations)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn aggregations_get_default_names_and_invalid_entries_are_rejected() {
        let good = "{match: m, interval: 1m, without: [pod, instance], outputs: [total], keep_input_for: 1d}";
        assert_eq!(
            load_stream_aggregations_from_yaml(good).unwrap()[0].name,
            "m:1m_without_instance_pod"
        );
        for (entries, expected) in [
            (format!("{good}, {good}"), "entry 1 has the same name"),
            (good.replace("total", "stddev"), "unsupported output \"stddev\""),
            (good.replace("total", "'quantiles(2)'"), "needs numbers from 0 to 1"),
            (good.replace("match: m", "match: []"), "match is empty"),
            (good.replace("match: m", "keep_metric_names: true"), "would count both"),
            (
                good.replace("match: m", "output_relabel_configs: [{source_labels: [__name__], target_label: __name__, regex: '(.*):.*'}]"),
                "must not get the name of its input",
            ),
            (good.replace("match: m", "input_relabel_configs: [{source_labels: [a], action: drop}]"), "without an output"),
            (good.replace("1m", "1ms"), "at least 1s"),
            (good.replace("match: m", "match: [m, 'sum(m)']"), "invalid selector"),
            (good.replace("match: m", "match: m, by: [a]"), "at most one of by and without"),
            (good.replace("match: m", "match: m, dedup_interval: 1s"), "field dedup_interval not found"),
        ] {
            let error = load_stream_aggregations_from_yaml(&entries).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn aggregation_selector_may_match_all_series() {
        let selector = |key: &str| {
            let entries = load_stream_aggregations_from_yaml(&format!(
                "{{{key} interval: 1m, outputs: [last, 'quantiles(0.9,0.5)']}}"
            ))
            .unwrap();
            assert_eq!(entries[0].quantiles, [0.5, 0.9]);
            entries[0]
                .to_rule_group(&model::TenantId::anonymous())
                .unwrap();
            entries[0].selectors[0].0.clone()
        };
        assert_eq!(selector(""), r#"{__name__!=""}"#);
        assert_eq!(
            selector(r#"match: '{a!="b"}',"#),
            r#"{__name__!="", a!="b"}"#
        );
    }
}

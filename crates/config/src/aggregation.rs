//! `isobar.stream_aggregation`, in the syntax of VictoriaMetrics.

use std::collections::BTreeSet;

use golang::yaml::Kind;
use model::time::format_duration;
use model::{METRIC_NAME, Matcher, TenantId};
use ruler::{Aggregation, AggregationOutput};

use crate::section::Section;

pub(crate) fn aggregations(block: &mut Section<'_>) -> Vec<Aggregation> {
    let mut all: Vec<Aggregation> = Vec::new();
    block.sections("stream_aggregation", "empty or null section in stream_aggregation", |mut item| {
        let new = aggregation(&mut item);
        let collides = |old: &Aggregation| {
            let shares_selector =
                old.selectors.iter().any(|(_, a)| new.selectors.iter().any(|(_, b)| a == b));
            old.tenant == new.tenant
                && (old.name == new.name || old.suffix() == new.suffix() && shares_selector)
        };
        if let Some(at) = all.iter().position(collides) {
            item.problem(
                "match",
                format!("entry {} has the same name, or the same match, interval and labels", at + 1),
            );
        }
        all.push(new);
        item.finish()
    });
    all
}

fn aggregation(item: &mut Section<'_>) -> Aggregation {
    let names = |all: Vec<String>| {
        Vec::from_iter(BTreeSet::from_iter(all).into_iter().filter(|name| name != METRIC_NAME))
    };
    let mut found = Aggregation {
        name: item.text("name").unwrap_or_default(),
        tenant: item
            .text("tenant")
            .and_then(|name| TenantId::new(&name).map_err(|error| item.problem("tenant", error)).ok()),
        selectors: selectors(item),
        interval: item.raw_duration("interval").unwrap_or(0),
        interval_text: item.text("interval").unwrap_or_default(),
        by: Some(item.texts("by")).filter(|all| !all.is_empty()).map(names),
        without: names(item.texts("without")),
        outputs: outputs(item),
        delay: item.duration_or("delay", 30_000),
        settle: item.duration_or("settle", 15 * 60_000),
        staleness_interval: item.duration_or("staleness_interval", 86_400_000),
        keep_input_for: item.duration_or("keep_input_for", 0),
    };
    if found.interval < 1000 {
        item.problem("interval", "an aggregation requires an interval of at least 1s");
    }
    if found.by.is_some() && !found.without.is_empty() {
        item.problem("without", "at most one of by and without may be configured");
    }
    let needed = 2 * (found.settle + found.interval + found.delay);
    if (1..needed).contains(&found.keep_input_for) {
        let needed = format_duration(needed);
        item.problem(
            "keep_input_for",
            format!("keep_input_for must be at least {needed}, twice the sum of settle, interval and delay"),
        );
    }
    if found.name.is_empty() {
        found.name = found.selectors.iter().map(|(text, _)| text.as_str()).collect::<Vec<_>>().join(", ")
            + &found.suffix();
    }
    found
}

fn selectors(item: &mut Section<'_>) -> Vec<(String, Vec<Matcher>)> {
    let is_list = item.get("match").is_some_and(|node| matches!(node.kind, Kind::List(_)));
    let texts = if is_list { item.texts("match") } else { Vec::from_iter(item.text("match")) };
    if texts.is_empty() {
        item.problem("match", "an aggregation requires a match");
    }
    let parse = |text: String| {
        let options = promql::ParseOptions::default();
        // As an expression, a selector must not match everything.
        let parsed = promql::parse(&text, &options).and_then(|_| promql::parse_selector(&text, &options));
        Some((
            text,
            parsed
                .map_err(|error| {
                    item.problem("match", format!("invalid selector in an aggregation: {error}"))
                })
                .ok()?,
        ))
    };
    texts.into_iter().filter_map(parse).collect()
}

fn outputs(item: &mut Section<'_>) -> Vec<AggregationOutput> {
    let (names, known) = (item.texts("outputs"), AggregationOutput::ALL.map(|(_, name)| name));
    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        item.problem(
            "outputs",
            format!("unsupported output {unknown:?}; supported are {}", known.join(", ")),
        );
    } else if names.is_empty() {
        item.problem("outputs", "an aggregation requires outputs");
    }
    AggregationOutput::ALL
        .into_iter()
        .filter(|(_, name)| names.iter().any(|given| given == name))
        .map(|(output, _)| output)
        .collect()
}

#[cfg(test)]
mod tests {
    fn load(entries: &str) -> Result<Vec<ruler::Aggregation>, String> {
        let loaded = crate::load_str(
            &format!("isobar: {{stream_aggregation: [{entries}]}}"),
            "f",
            "".as_ref(),
            &|_| None,
        );
        loaded.map(|loaded| loaded.isobar.aggregations).map_err(|error| error.to_string())
    }

    #[test]
    fn entries_are_named_like_their_outputs_and_mistakes_are_reported() {
        let good = "{match: m, interval: 1m, without: [pod, instance], outputs: [total], keep_input_for: 1d}";
        assert_eq!(load(good).unwrap()[0].name, "m:1m_without_instance_pod");
        for (entries, expected) in [
            (format!("{good}, {good}"), "entry 1 has the same name"),
            (good.replace("total", "stddev"), "unsupported output \"stddev\""),
            (good.replace("1d", "5m"), "must be at least 33m"),
            (good.replace("1m", "1ms"), "at least 1s"),
            (good.replace("match: m", "match: [m, 'sum(m)']"), "invalid selector"),
            (good.replace("match: m", "match: m, by: [a]"), "at most one of by and without"),
            (good.replace("match: m", "match: m, dedup_interval: 1s"), "field dedup_interval not found"),
        ] {
            let error = load(&entries).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

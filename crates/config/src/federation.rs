//! `isobar.federation`: the regions that this node queries, and the rules that it evaluates over them.

use std::time::Duration;

use http_client::{Secret, redact_url};

use query::{RegionConfig, StoreKind, StorePushdown};
use ruler::RuleScope;

use crate::effective::EffectiveValue;
use crate::http;
use crate::sd_configs::ms;
use crate::section::Section;

/// Of a region that names no timeout, or zero.
const TIMEOUT_MS: i64 = 30_000;

/// Reads the regions, and the patterns of global rule and SLO files.
pub(crate) fn read(block: &mut Section<'_>, found: &mut crate::Isobar) {
    let mut all: Vec<RegionConfig> = Vec::new();
    let Some(mut federation) = block.section("federation") else { return };
    let region_label = federation.text_or("region_label", query::REGION_LABEL);
    if !["", query::REGION_LABEL].contains(&region_label.as_str()) {
        // Stored series may have any other name.
        federation.not_active("region_label");
    }
    federation.sections("regions", "empty or null section in regions", |mut region| {
        region.not_active("policy");
        let name = region.text("name").unwrap_or_default();
        if name.is_empty() {
            region.problem("name", "a region requires a name");
        } else if all.iter().any(|other| other.name == name) {
            region.problem("name", format!("found multiple regions with the name {name:?}"));
        }
        let kind = region.one_of("kind", &StoreKind::NAMES.map(|(name, _)| name));
        let kind = StoreKind::NAMES.into_iter().find(|(name, _)| kind.as_deref() == Some(name));
        let endpoints = region.raw_texts("endpoints");
        region.put("endpoints", EffectiveValue::texts(endpoints.iter().map(|url| redact_url(url))));
        if endpoints.is_empty() {
            region.problem("endpoints", "a region requires endpoints");
        }
        for endpoint in &endpoints {
            if !["http://", "https://"].iter().any(|scheme| endpoint.starts_with(scheme)) {
                let shown = redact_url(endpoint);
                region.problem(
                    "endpoints",
                    format!("{shown:?} is not a valid URL: it must begin with http:// or https://"),
                );
            }
        }
        let timeout =
            ms(Some(region.duration_or("timeout", TIMEOUT_MS)).filter(|ms| *ms > 0).unwrap_or(TIMEOUT_MS));
        let required = region.bool_or("required", true);
        region.text("policy");
        let hedge_after = ms(region.duration_or("hedge_after", 500));
        let digest_max_age = ms(region.duration_or("digest_max_age", 0));
        let kind = kind.map_or(StoreKind::Isobar, |(_, kind)| kind);
        if hedge_after.is_zero() {
            region.problem("hedge_after", "hedge_after must be longer than 0s");
        }
        if !digest_max_age.is_zero() && (!kind.is_isobar() || digest_max_age < Duration::from_secs(1)) {
            region.problem(
                "digest_max_age",
                "digest_max_age applies only to Isobar regions and must be at least 1s",
            );
        }
        let label = original(&mut region, kind, &all).unwrap_or_else(|| name.clone());
        let label = (kind != StoreKind::Federation && !region_label.is_empty()).then_some(label);
        let http = http::client(&mut region, true);
        let endpoints = endpoints.iter().map(|url| Secret::new(url.as_str())).collect();
        all.push(RegionConfig {
            name,
            kind,
            pushdown: pushdown(&mut region, kind),
            endpoints,
            http,
            timeout,
            required,
            label,
            hedge_after,
            trust_silences: region.bool_or("trust_silences", false),
            digest_max_age,
            ha: found.ha.clone(),
        });
        region.finish()
    });
    for (key, patterns) in [("rule_files", &mut found.global_rule_files), ("slo_files", &mut found.slo_files)]
    {
        let files = global_files(&mut federation, key);
        if all.is_empty() && !files.is_empty() {
            federation.problem(key, "global rules require isobar.federation.regions");
        }
        patterns.extend(files);
    }
    let out = federation.finish();
    block.put("federation", out);
    found.regions = all;
}

fn pushdown(region: &mut Section<'_>, kind: StoreKind) -> StorePushdown {
    if kind.is_isobar() && region.has("pushdown") {
        region.problem("pushdown", "pushdown applies only to stores other than Isobar");
    }
    match region.one_of("pushdown", &["exact", "always", "never"]).as_deref() {
        Some("always") => StorePushdown::Always,
        Some("never") => StorePushdown::Never,
        _ => StorePushdown::Exact,
    }
}

/// Each entry is a pattern, or a mapping with `path` and `partial_response`.
pub(crate) fn global_files(federation: &mut Section<'_>, key: &str) -> Vec<(String, RuleScope)> {
    let (mut files, mut shown) = (Vec::new(), Vec::new());
    for (at, item) in federation.items(key).into_iter().enumerate() {
        let mut entry = match item.text() {
            Some(_) => federation.empty_section(key),
            None => Section::new(federation.reader, item, format!("{}[{at}]", federation.path_of(key))),
        };
        let path = entry.text_or("path", item.text().unwrap_or_default());
        if path.is_empty() || path.find('*').is_some_and(|star| path[star..].contains('/')) {
            federation.reader.problem(item, format!("invalid rule file path {path:?}"));
        }
        let scope =
            if entry.bool_or("partial_response", false) { RuleScope::Partial } else { RuleScope::Global };
        files.push((federation.reader.join(&path).to_string_lossy().into_owned(), scope));
        shown.push(entry.finish());
    }
    if !shown.is_empty() {
        federation.put(key, EffectiveValue::List(shown));
    }
    files
}

/// Fails without regions, and on what a standalone frontend cannot do.
pub fn check_frontend(loaded: &crate::LoadedConfig) -> Result<(), String> {
    let isobar = &loaded.isobar;
    if isobar.regions.is_empty() {
        return Err(
            "--role=query has nothing to query: configure isobar.federation.regions, or set --cluster.join"
                .into(),
        );
    }
    let fields = [
        ("scrape_configs", !loaded.scrape.jobs.is_empty()),
        ("rule_files", !loaded.rule_files.is_empty()),
        ("alerting", loaded.alerting != Default::default()),
        ("remote_write", !loaded.remote_write.is_empty()),
        ("isobar.federation.rule_files", !isobar.global_rule_files.is_empty()),
        ("slo_files", !isobar.slo_files.is_empty()),
        ("isobar.alertmanager_file", isobar.alertmanager_file.is_some()),
        ("isobar.stream_aggregation", !isobar.aggregations.is_empty()),
        ("isobar.prometheus_operator", isobar.operator.is_some()),
        ("isobar.backup", isobar.backup.is_some()),
    ];
    match fields.iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) => Err(format!(
            "field {key} is not allowed on a standalone frontend: it needs a cluster that stores"
        )),
        None => Ok(()),
    }
}

/// The label of the region that `copies_of` names. It is not active unless that is one of those `before`: of a copy it cannot be told
/// from which of several it is.
fn original(region: &mut Section<'_>, kind: StoreKind, before: &[RegionConfig]) -> Option<String> {
    let names = region.texts("copies_of");
    let named = before.iter().find(|other| names == [other.name.as_str()]);
    let named = named.filter(|other| ![kind, other.kind].contains(&StoreKind::Federation));
    if named.is_none() && !names.is_empty() {
        region.not_active("copies_of");
    }
    named?.label.clone()
}

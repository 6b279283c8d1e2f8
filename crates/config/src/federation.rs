//! `isobar.federation`: the regions that this node queries, and the rules that it evaluates over
//! them.

use std::time::Duration;

use http_client::{Secret, redact_url};

use query::{RegionConfig, StoreKind, StorePushdown};
use ruler::RuleScope;

use crate::effective::EffectiveValue;
use crate::http;
use crate::sd_configs::duration_from_ms;
use crate::section::Section;

/// The timeout of a region whose `timeout` is unset or zero.
const DEFAULT_TIMEOUT_MS: i64 = 30_000;

/// Reads `isobar.federation` into `isobar`: the regions, and the patterns of global rule and SLO
/// files.
pub(crate) fn read_federation_config(block: &mut Section<'_>, isobar: &mut crate::Isobar) {
    let mut regions: Vec<RegionConfig> = Vec::new();
    let Some(mut federation) = block.subsection("federation") else {
        return;
    };
    let region_label = federation.read_text_or("region_label", query::REGION_LABEL);
    if !["", query::REGION_LABEL].contains(&region_label.as_str()) {
        // Any other name could collide with a label of stored series.
        let message = format!("region_label must be {:?} or \"\"", query::REGION_LABEL);
        federation.report_validation_error("region_label", message);
    }

    federation.read_subsections("regions", "empty or null section in regions", |mut region| {
        let name = region.read_text("name").unwrap_or_default();
        if name.is_empty() {
            region.report_validation_error("name", "a region requires a name");
        } else if regions.iter().any(|other| other.name == name) {
            region.report_validation_error("name", format!("found multiple regions with the name {name:?}"));
        }
        let kind = region.read_enum_string("kind", &StoreKind::NAMES.map(|(name, _)| name));
        let kind = StoreKind::NAMES.into_iter().find(|(name, _)| kind.as_deref() == Some(name));

        let endpoints = region.read_raw_text_list("endpoints");
        region.record_effective_value(
            "endpoints",
            EffectiveValue::from_string_list(endpoints.iter().map(|url| redact_url(url))),
        );
        if endpoints.is_empty() {
            region.report_validation_error("endpoints", "a region requires endpoints");
        }
        for endpoint in &endpoints {
            if !["http://", "https://"].iter().any(|scheme| endpoint.starts_with(scheme)) {
                let redacted = redact_url(endpoint);
                region.report_validation_error(
                    "endpoints",
                    format!("{redacted:?} is not a valid URL: it must begin with http:// or https://"),
                );
            }
        }

let timeout = duration_from_ms(region.read_positive_duration_or("timeout", DEFAULT_TIMEOUT_MS));
        let required = region.read_bool_or("required", true);
        let hedge_after = duration_from_ms(region.read_positive_duration_or("hedge_after", 500));
        let digest_max_age = duration_from_ms(region.read_duration_or("digest_max_age", 0));
        let kind = kind.map_or(StoreKind::Isobar, |(_, kind)| kind);

        if !digest_max_age.is_zero() && (!kind.is_isobar() || digest_max_age < Duration::from_secs(1)) {
            region.report_validation_error(
                "digest_max_age",
                "digest_max_age applies only to Isobar regions and must be at least 1s",
            );
        }

        let label = resolve_copies_of_key_to_region_label(&mut region, kind, &regions)
            .unwrap_or_else(|| name.clone());
        let label = (kind != StoreKind::Federation && !region_label.is_empty()).then_some(label);
        let http = http::read_http_client_config(&mut region, true);
        let endpoints = endpoints.iter().map(|url| Secret::new(url.as_str())).collect();
        regions.push(RegionConfig {
            name,
            kind,
            pushdown: read_pushdown_mode(&mut region, kind),
            has_tenants: read_has_tenants(&mut region, kind),
            endpoints,
            http,
            timeout,
            required,
            label,
            hedge_after,
            trust_silences: region.read_bool_or("trust_silences", false),
            digest_max_age,
            ha: isobar.ha.clone(),
        });
        region.into_effective_config()
    });

    for (key, patterns) in [
        ("rule_files", &mut isobar.global_rule_files),
        ("slo_files", &mut isobar.slo_files),
    ] {
        let files = read_global_rule_patterns(&mut federation, key);
        if regions.is_empty() && !files.is_empty() {
            federation
                .report_validation_error(key, "global rules require isobar.federation.regions");
        }
        patterns.extend(files);
    }

    isobar.definitions = read_definitions(&mut federation, &regions);

    let effective = federation.into_effective_config();
    block.record_effective_value("federation", effective);
    isobar.regions = regions;
}

fn read_definitions(federation: &mut Section<'_>, regions: &[RegionConfig]) -> definitions::Config {
    let Some(mut section) = federation.subsection("definitions") else {
        return definitions::Config::default();
    };
    let config = definitions::Config {
        homes: section.read_text_list("homes"),
        accept_forwarded_edits: section.read_bool_or("accept_forwarded_edits", false),
        alertmanager_configs: section.read_bool_or("alertmanager_configs", false),
    };
    if config.homes.is_empty() {
        section.report_validation_error("homes", "homes must name at least one region");
    }
    for home in &config.homes {
        if !(regions.iter()).any(|it| it.name == *home && it.kind == StoreKind::Isobar) {
            let message = format!("isobar.federation.regions has no Isobar region {home:?}");
            section.report_validation_error("homes", message);
        }
    }
    federation.record_effective_value("definitions", section.into_effective_config());
    config
}

fn read_has_tenants(region: &mut Section<'_>, kind: StoreKind) -> Option<bool> {
    let has_tenants = region.read_bool("tenants");
    if has_tenants.is_some() && kind != StoreKind::Mimir {
        region.report_validation_error("tenants", "tenants applies only to the kind mimir");
    }
    has_tenants
}

fn read_pushdown_mode(region: &mut Section<'_>, kind: StoreKind) -> StorePushdown {
    if kind.is_isobar() && region.has_value("pushdown") {
        region.report_validation_error(
            "pushdown",
            "pushdown applies only to stores other than Isobar",
        );
    }
    match region
        .read_enum_string("pushdown", &["exact", "always", "never"])
        .as_deref()
    {
        Some("always") => StorePushdown::Always,
        Some("never") => StorePushdown::Never,
        _ => StorePushdown::Exact,
    }
}

/// Reads a list of global rule or SLO files. Each entry is a pattern, or a mapping with `path` and
/// `partial_response`.
pub(crate) fn read_global_rule_patterns(
    federation: &mut Section<'_>,
    key: &str,
) -> Vec<(String, RuleScope)> {
    let mut files = Vec::new();
    let mut effective = Vec::new();
    for (index, item) in federation.read_list_items(key).into_iter().enumerate() {
        let mut entry = match item.scalar_text() {
            Some(_) => federation.empty_subsection(key),
            None => Section::new(
                federation.reader,
                item,
                format!("{}[{index}]", federation.key_path(key)),
            ),
        };
        let path = entry.read_text_or("path", item.scalar_text().unwrap_or_default());
        if path.is_empty()
            || path
                .find('*')
                .is_some_and(|star| path[star..].contains('/'))
        {
            federation
                .reader
                .report_validation_error(item, format!("invalid rule file path {path:?}"));
        }

        let scope = if entry.read_bool_or("partial_response", false) {
            RuleScope::Partial
        } else {
            RuleScope::Global
        };
        files.push((
            federation
                .reader
                .resolve_path(&path)
                .to_string_lossy()
                .into_owned(),
            scope,
        ));
        effective.push(entry.into_effective_config());
    }

    if !effective.is_empty() {
        federation.record_effective_value(key, EffectiveValue::List(effective));
    }
    files
}

/// Validates the configuration of a standalone query frontend: it must have at least one region,
/// and no setting that a frontend does not support.
pub fn validate_query_frontend_config(loaded: &crate::LoadedConfig) -> Result<(), String> {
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
        (
            "isobar.federation.rule_files",
            !isobar.global_rule_files.is_empty(),
        ),
        ("slo_files", !isobar.slo_files.is_empty()),
        (
            "isobar.alertmanager_file",
            isobar.alertmanager_file.is_some(),
        ),
        ("isobar.stream_aggregation", !isobar.aggregations.is_empty()),
        ("isobar.prometheus_operator", isobar.operator.is_some()),
        ("isobar.backup", isobar.backup.is_some()),
        ("isobar.restore", isobar.restore.is_some()),
        ("isobar.cold_storage", isobar.cold_storage.is_some()),
    ];
    match fields.iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) => Err(format!(
            "field {key} is not allowed on a standalone frontend: it needs a cluster that stores"
        )),
        None => Ok(()),
    }
}

/// Returns the label of the region whose data this region duplicates, as named by its `copies_of`
/// key. The key must name exactly one of `earlier_regions`: with several, the
/// origin of a duplicated series would be ambiguous.
fn resolve_copies_of_key_to_region_label(
    region: &mut Section<'_>,
    kind: StoreKind,
    earlier_regions: &[RegionConfig],
) -> Option<String> {
    let names = region.read_text_list("copies_of");
    let source_region = earlier_regions
        .iter()
        .find(|other| names == [other.name.as_str()]);
    let source_region =
        source_region.filter(|other| ![kind, other.kind].contains(&StoreKind::Federation));
    if source_region.is_none() && !names.is_empty() {
        region.report_validation_error(
            "copies_of",
            "copies_of must name exactly one region that is listed before this one, and neither may be a federation",
        );
    }
    source_region?.label.clone()
}

//! Reads the tenant limits: the defaults in `isobar.tenancy.limits` and the per-tenant
//! `isobar.tenancy.overrides`.

use model::seam::HaConfig;
use model::time::format_duration;
use model::{Labels, LimitTable, TenantId, TenantLimits};

use crate::effective::EffectiveValue;
use crate::section::Section;

/// Mimir's limit keys whose Isobar equivalent has another name and a slightly different meaning,
/// each with that equivalent.
const MIMIR_KEYS: [(&str, &str); 13] = [
    ("ingestion_rate", "max_samples_per_second"),
    ("ingestion_burst_size", "max_samples_burst"),
    ("max_label_names_per_series", "max_label_names"),
    ("max_global_metadata_per_user", "max_metadata"),
    ("ruler_max_rule_groups_per_tenant", "max_rule_groups"),
    ("ruler_max_rules_per_rule_group", "max_rules_per_group"),
    ("ruler_min_rule_evaluation_interval", "min_rule_interval"),
    ("alertmanager_max_alerts_count", "max_alerts"),
    ("alertmanager_max_silences_count", "max_silences"),
    (
        "max_estimated_memory_consumption_per_query",
        "max_query_memory",
    ),
    ("accept_ha_samples", "isobar.ha.enabled"),
    (
        "compactor_blocks_retention_period",
        "a rule in isobar.retention",
    ),
    (
        "out_of_order_time_window",
        "storage.tsdb.out_of_order_time_window",
    ),
];

pub(crate) fn read_default_and_per_tenant_limits(tenancy: &mut Section<'_>) -> LimitTable {
    let mut table = LimitTable {
        defaults: read_tenant_limits(tenancy, "limits", TenantLimits::default()),
        ..LimitTable::default()
    };
    if let Some(mut overrides) = tenancy.subsection("overrides") {
        for name in overrides.keys_matching(|_| true) {
            let tenant_limits = read_tenant_limits(&mut overrides, name, table.defaults.clone());
            match TenantId::new(name) {
                Ok(tenant) => drop(table.overrides.insert(tenant, tenant_limits)),
                Err(error) => overrides.report_validation_error(name, error),
            }
        }
        tenancy.record_effective_value("overrides", overrides.into_effective_config());
    }
    table
}

/// Reads a numeric limit. Unlike elsewhere in the file, 0 does not select the default: it disables
/// the limit.
fn read_number_limit(section: &mut Section<'_>, key: &str) -> Option<u64> {
    section.consume_non_null_yaml_value(key)?;
    section
        .read_raw_number(key)
        .inspect(|value| section.record_effective_value(key, EffectiveValue::Number(*value)))
}

/// Reads a duration limit in ms. As with [`read_number_limit`], 0 does not select the default.
fn read_duration_limit(section: &mut Section<'_>, key: &str) -> Option<i64> {
    section.consume_non_null_yaml_value(key)?;
    let ms = section.read_raw_duration(key).unwrap_or(0);
    section.record_effective_value(key, EffectiveValue::Text(format_duration(ms)));
    Some(ms)
}

/// Reads a size limit in bytes. As with [`read_number_limit`], 0 does not select the default.
fn read_size_limit(section: &mut Section<'_>, key: &str) -> Option<u64> {
    section.consume_non_null_yaml_value(key)?;
    let bytes = section.read_size_or(key, 0);
    if bytes == 0 {
        section.record_effective_value(key, EffectiveValue::Number(0));
    }
    Some(bytes)
}

/// Returns the tenant `limits`, updated with the values in the subsection `key`.
fn read_tenant_limits(
    parent: &mut Section<'_>,
    key: &str,
    mut limits: TenantLimits,
) -> TenantLimits {
    let Some(mut section) = parent.subsection(key) else {
        return limits;
    };

    // Where a limit has two keys, the second is Mimir's name for it.
    let numbers: [(&[&str], _); 13] = [
        (
            &["max_series", "max_global_series_per_user"],
            &mut limits.max_series,
        ),
        (
            &["max_series_per_metric", "max_global_series_per_metric"],
            &mut limits.max_series_per_metric,
        ),
        (
            &["max_new_series_per_day"],
            &mut limits.max_new_series_per_day,
        ),
        (&["reserved_series"], &mut limits.reserved_series),
        (&["max_metadata"], &mut limits.max_metadata),
        (
            &["max_samples_per_second"],
            &mut limits.max_samples_per_second,
        ),
        (&["max_samples_burst"], &mut limits.max_samples_burst),
        (&["max_label_names"], &mut limits.max_label_names),
        (
            &["max_label_name_length"],
            &mut limits.max_label_name_length,
        ),
        (
            &["max_label_value_length"],
            &mut limits.max_label_value_length,
        ),
        (&["max_query_samples"], &mut limits.max_query_samples),
        (&["max_rule_groups"], &mut limits.max_rule_groups),
        (&["max_rules_per_group"], &mut limits.max_rules_per_group),
    ];
    for (keys, limit) in numbers {
        match keys
            .iter()
            .filter_map(|key| read_number_limit(&mut section, key))
            .collect::<Vec<_>>()[..]
        {
            [] => {}
            [value] => *limit = value,
            _ => section.report_validation_error(
                keys[1],
                format!("at most one of {} may be configured", keys.join(" and ")),
            ),
        }
    }

    limits.max_alerts = read_number_limit(&mut section, "max_alerts").or(limits.max_alerts);
    limits.max_silences = read_number_limit(&mut section, "max_silences").or(limits.max_silences);
    limits.min_rule_interval =
        read_duration_limit(&mut section, "min_rule_interval").unwrap_or(limits.min_rule_interval);
    limits.query_timeout_ms =
        read_duration_limit(&mut section, "query_timeout").unwrap_or(limits.query_timeout_ms);
    limits.max_query_memory =
        read_size_limit(&mut section, "max_query_memory").unwrap_or(limits.max_query_memory);
    if section
        .consume_non_null_yaml_value("limits_per_label_set")
        .is_some()
    {
        limits.limits_per_label_set = read_label_set_limits(&mut section);
    }

    let networks_key = "allowed_receiver_networks";
    if section.consume_non_null_yaml_value(networks_key).is_some() {
        limits.allowed_receiver_networks.clear();
        for text in section.read_text_list(networks_key) {
            match http_client::parse_cidr_network(&text) {
                Some(network) => limits.allowed_receiver_networks.push(network),
                None => section.report_validation_error(
                    networks_key,
                    format!("{text:?} is not a network such as 10.0.0.0/8"),
                ),
            }
        }
    }

    read_ha_labels(&mut section, &mut limits);
    reject_mimir_limit_keys(&mut section);
    parent.record_effective_value(key, section.into_effective_config());
    limits
}

/// Reads a tenant's HA label overrides. An empty value restores the label of `isobar.ha`.
fn read_ha_labels(section: &mut Section<'_>, limits: &mut TenantLimits) {
    let mut is_changed = false;
    let labels = [
        ("ha_cluster_label", &mut limits.ha_cluster_label),
        ("ha_replica_label", &mut limits.ha_replica_label),
    ];
    for (key, label) in labels {
        if section.consume_non_null_yaml_value(key).is_some() {
            (*label, is_changed) = (section.read_text(key), true);
        }
    }

    let Some(name) = limits.ha_replica_label.as_deref().filter(|_| is_changed) else {
        return;
    };
    if [model::METRIC_NAME, "job", "instance", "le", "quantile"].contains(&name) {
        section.report_validation_error(
            "ha_replica_label",
            format!("removing the label {name} would merge different series"),
        );
    } else if limits
        .ha_config(&HaConfig::default())
        .cluster_labels()
        .any(|cluster| cluster == name)
    {
        section.report_validation_error(
            "ha_replica_label",
            format!("the label {name} cannot name both the pair and the replica"),
        );
    }
}

fn reject_mimir_limit_keys(section: &mut Section<'_>) {
    for (key, replacement) in MIMIR_KEYS {
        // Check for the Mimir key without reading it: reading an absent key would make it a "did
        // you mean" suggestion for mistyped keys.
        if !section.keys_matching(|name| name == key).is_empty() {
            section.consume_non_null_yaml_value(key);
            section.report_validation_error(
                key,
                format!("field {key} is a limit of Mimir; in Isobar, use {replacement}"),
            );
        }
    }
}

fn read_label_set_limits(section: &mut Section<'_>) -> Vec<(Labels, u64)> {
    let mut sets: Vec<(Labels, u64)> = Vec::new();
    section.read_subsections(
        "limits_per_label_set",
        "empty or null section in limits_per_label_set",
        |mut item| {
            let pairs = item.read_text_map("label_set");
            let limit = item.subsection("limits").and_then(|mut limits| {
                let limit = read_number_limit(&mut limits, "max_series");
                item.record_effective_value("limits", limits.into_effective_config());
                limit
            });

            match (
                Labels::from_pairs(&pairs)
                    .ok()
                    .filter(|_| pairs.values().all(|value| !value.is_empty())),
                limit,
            ) {
                (None, _) => item.report_validation_error(
                    "label_set",
                    "label_set must not have empty names or values",
                ),
                (_, None) => item.report_validation_error(
                    "limits",
                    "an entry of limits_per_label_set requires limits.max_series",
                ),
                (Some(set), _) if sets.iter().any(|(earlier, _)| *earlier == set) => item
                    .report_validation_error("label_set", format!("duplicate label_set {set:?}")),
                (Some(set), Some(limit)) => sets.push((set, limit)),
            }
            item.into_effective_config()
        },
    );
    sets
}

#[cfg(test)]
mod tests {
    fn load_tenancy_section(tenancy: &str) -> Result<crate::LoadedConfig, String> {
        crate::load_config_from_str(
            &format!("isobar: {{tenancy: {tenancy}}}"),
            "f",
            "".as_ref(),
            &|_| None,
        )
        .map_err(|e| e.to_string())
    }

    #[test]
    fn overrides_inherit_limits_and_zero_disables_a_limit() {
        let loaded = load_tenancy_section("{limits: {max_global_series_per_user: 5, max_alerts: 7}, overrides: {a: {max_series: 0, min_rule_interval: 0}}}").unwrap();
        let limits_of = |tenant| loaded.isobar.limits.for_tenant(tenant);
        assert_eq!(
            (
                limits_of("a").max_series,
                limits_of("a").max_alerts,
                limits_of("a").min_rule_interval
            ),
            (0, Some(7), 0)
        );
        assert_eq!(
            (limits_of("b").max_series, limits_of("b").min_rule_interval),
            (5, 1000)
        );
        assert_eq!(loaded.inactive_keys, [""; 0]);
    }

    #[test]
    fn query_limits_are_inherited() {
        let limits = "{query_timeout: 30s, max_query_samples: 7, max_query_memory: 1MiB}";
        let loaded = load_tenancy_section(&format!(
            "{{limits: {limits}, overrides: {{a: {{max_query_memory: 0}}}}}}"
        ))
        .unwrap();
        let a = loaded.isobar.limits.for_tenant("a");
        let b = loaded.isobar.limits.for_tenant("b");
        assert_eq!(
            (a.query_timeout_ms, a.max_query_samples, a.max_query_memory),
            (30_000, 7, 0)
        );
        assert_eq!(b.max_query_memory, 1 << 20);
    }

    #[test]
    fn invalid_tenant_limit_settings_are_reported() {
        for (limits, expected) in [
            (
                "max_series: 1, max_global_series_per_user: 2",
                "at most one of max_series and",
            ),
            (
                "limits_per_label_set: [{label_set: {a: b}}]",
                "requires limits.max_series",
            ),
            (
                "limits_per_label_set: [{label_set: {a: ''}, limits: {max_series: 1}}]",
                "empty names or values",
            ),
            (
                "allowed_receiver_networks: [10.0.0.0/33]",
                "is not a network",
            ),
            ("ingestion_rate: 1", "in Isobar, use max_samples_per_second"),
            ("ha_replica_label: job", "would merge different series"),
            ("ha_replica_label: cluster", "both the pair and the replica"),
            ("max_serie: 1", "did you mean max_series?"),
        ] {
            let error = load_tenancy_section(&format!("{{limits: {{{limits}}}}}")).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

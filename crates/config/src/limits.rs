//! Reads the tenant limits: the defaults in `isobar.tenancy.limits` and the per-tenant
//! `isobar.tenancy.overrides`.

mod blocked_queries;
mod mimir;

use std::sync::Arc;

use model::limits::Relabeling;
use model::relabel::NameScheme;
use model::seam::HaConfig;
use model::time::format_duration;
use model::{Labels, LimitTable, TenantId, TenantLimits};

pub(crate) use self::mimir::MimirSettings;
use crate::effective::EffectiveValue;
use crate::section::Section;

pub(crate) fn read_default_and_per_tenant_limits(
    tenancy: &mut Section<'_>,
    mimir: &mut MimirSettings,
) -> LimitTable {
    let mut read = |parent: &mut Section<'_>, key: &str, tenant: Option<&TenantId>, mut limits| {
        if let Some(mut section) = parent.subsection(key) {
            read_tenant_limits(&mut section, &mut limits);
            mimir.read_from_limits(&mut section, tenant);
            parent.record_effective_value(key, section.into_effective_config());
        }
        limits
    };

    let mut table = LimitTable {
        defaults: read(tenancy, "limits", None, TenantLimits::default()),
        ..LimitTable::default()
    };
    if let Some(mut overrides) = tenancy.subsection("overrides") {
        for name in overrides.keys_matching(|_| true) {
            let tenant = TenantId::new(name);
            let limits = read(
                &mut overrides,
                name,
                tenant.as_ref().ok(),
                table.defaults.clone(),
            );
            match tenant {
                Ok(tenant) => drop(table.overrides.insert(tenant, limits)),
                Err(error) => overrides.report_validation_error(name, error),
            }
        }
        tenancy.record_effective_value("overrides", overrides.into_effective_config());
    }
    table
}

/// Keeps each tenant's relabelling from merging the replicas of its HA pairs.
pub(crate) fn exempt_ha_replica_labels_from_relabeling(table: &mut LimitTable, ha: &HaConfig) {
    for limits in table.overrides.values_mut().chain([&mut table.defaults]) {
        let relabeling = limits.relabeling.take().map(Arc::unwrap_or_clone);
        limits.relabeling = relabeling
            .map(|relabeling| Arc::new(relabeling.with_ha_deduplication(&limits.ha_config(ha))));
    }
}

/// Reads a limit that has several `names`: Isobar's, then Mimir's. Returns `None` if it is absent.
fn read_limit_by_any_name<T>(
    section: &mut Section<'_>,
    names: &[&str],
    read: fn(&mut Section<'_>, &str) -> Option<T>,
) -> Option<T> {
    let mut values: Vec<(&str, T)> = names
        .iter()
        .filter_map(|name| Some((*name, read(section, name)?)))
        .collect();
    if let [(first, _), (second, _), ..] = values[..] {
        let message = format!("at most one of {first} and {second} may be configured");
        section.report_validation_error(second, message);
    }
    values.pop().map(|(_, value)| value)
}

/// Reads a rate, which may be a fraction as in Mimir. It is rounded up, so that it never becomes 0
/// and disables the limit.
fn read_rate_limit(section: &mut Section<'_>, key: &str) -> Option<u64> {
    let value = section.consume_non_null_yaml_value(key)?.as_float();
    if value.is_none_or(|rate| rate.fract() == 0.0) {
        return read_number_limit(section, key);
    }
    let rate = section.read_float(key)?;
    if rate < 0.0 {
        section.report_validation_error(key, format!("{key} must not be negative"));
    }
    Some(rate.ceil() as u64)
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
    // Mimir's sizes have no unit.
    let text = section.consume_non_null_yaml_value(key)?.scalar_text();
    if text.is_some_and(|text| text.parse::<u64>().is_ok()) {
        return read_number_limit(section, key);
    }
    let bytes = section.read_size_or(key, 0);
    if bytes == 0 {
        section.record_effective_value(key, EffectiveValue::Number(0));
    }
    Some(bytes)
}

/// Updates `limits` with the values in `section`.
fn read_tenant_limits(section: &mut Section<'_>, limits: &mut TenantLimits) {
    let numbers: [(&[&str], _); 15] = [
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
        (
            &["max_metadata", "max_global_metadata_per_user"],
            &mut limits.max_metadata,
        ),
        (
            &["max_samples_burst", "ingestion_burst_size"],
            &mut limits.max_samples_burst,
        ),
        (
            &["max_label_names", "max_label_names_per_series"],
            &mut limits.max_label_names,
        ),
        (
            &["max_label_name_length"],
            &mut limits.max_label_name_length,
        ),
        (
            &["max_label_value_length"],
            &mut limits.max_label_value_length,
        ),
        (
            &["max_native_histogram_buckets"],
            &mut limits.max_native_histogram_buckets,
        ),
        (&["max_query_samples"], &mut limits.max_query_samples),
        (
            &["max_query_series", "max_fetched_series_per_query"],
            &mut limits.max_query_series,
        ),
        (
            &["max_concurrent_queries"],
            &mut limits.max_concurrent_queries,
        ),
        (
            &["max_rule_groups", "ruler_max_rule_groups_per_tenant"],
            &mut limits.max_rule_groups,
        ),
        (
            &["max_rules_per_group", "ruler_max_rules_per_rule_group"],
            &mut limits.max_rules_per_group,
        ),
    ];
    for (names, limit) in numbers {
        *limit = read_limit_by_any_name(section, names, read_number_limit).unwrap_or(*limit);
    }

    // Mimir enforces this limit in addition to the one on series in memory.
    if let Some(active @ 1..) = read_number_limit(section, "max_active_series_per_user") {
        let keys = ["max_series", "max_global_series_per_user"];
        let has_other = keys.map(|key| section.consume_non_null_yaml_value(key).is_some());
        if has_other == [false; 2] || !(1..active).contains(&limits.max_series) {
            limits.max_series = active;
        }
    }

    let optional_numbers = [
        (
            ["max_alerts", "alertmanager_max_alerts_count"],
            &mut limits.max_alerts,
        ),
        (
            ["max_silences", "alertmanager_max_silences_count"],
            &mut limits.max_silences,
        ),
    ];
    for (names, limit) in optional_numbers {
        *limit = read_limit_by_any_name(section, &names, read_number_limit).or(*limit);
    }

    let durations: [(&[&str], _); 3] = [
        (
            &["min_rule_interval", "ruler_min_rule_evaluation_interval"],
            &mut limits.min_rule_interval,
        ),
        (&["query_timeout"], &mut limits.query_timeout_ms),
        (
            &["max_query_length", "max_total_query_length"],
            &mut limits.max_query_length,
        ),
    ];
    for (names, limit) in durations {
        *limit = read_limit_by_any_name(section, names, read_duration_limit).unwrap_or(*limit);
    }

    let names = ["max_samples_per_second", "ingestion_rate"];
    if let Some(rate) = read_limit_by_any_name(section, &names, read_rate_limit) {
        limits.max_samples_per_second = rate;
    }
    let names = [
        "max_query_memory",
        "max_estimated_memory_consumption_per_query",
    ];
    if let Some(bytes) = read_limit_by_any_name(section, &names, read_size_limit) {
        limits.max_query_memory = bytes;
    }
    if let Some(bytes) = read_size_limit(section, "max_query_cold_bytes") {
        limits.max_query_cold_bytes = bytes;
    }
    if section
        .consume_non_null_yaml_value("limits_per_label_set")
        .is_some()
    {
        limits.limits_per_label_set = read_label_set_limits(section);
    }

    read_receiver_networks(section, limits);
    read_allowed_source_tenants(section, limits);
    read_ha_labels(section, limits);
    read_relabeling(section, limits);
    blocked_queries::read_blocked_queries(section, &mut limits.blocked_queries);
}

fn read_allowed_source_tenants(section: &mut Section<'_>, limits: &mut TenantLimits) {
    let key = "allowed_source_tenants";
    if section.consume_non_null_yaml_value(key).is_none() {
        return;
    }
    limits.allowed_source_tenants = section.read_text_list(key);
    for name in &limits.allowed_source_tenants {
        if let Err(error) = TenantId::new(name) {
            section.report_validation_error(key, format!("{name:?}: {error}"));
        }
    }
}

/// Reads `metric_relabel_configs` and `drop_labels`. Each replaces its inherited value.
fn read_relabeling(section: &mut Section<'_>, limits: &mut TenantLimits) {
    let inherited = limits.relabeling.as_deref();
    let key = "metric_relabel_configs";
    let mut rules = match section.consume_non_null_yaml_value(key) {
        Some(_) => {
            let description = "metric relabeling rule in a tenant's limits";
            crate::relabel::read_relabel_rules(section, key, description, NameScheme::default())
        }
        None => inherited.map_or(&[][..], Relabeling::rules).to_vec(),
    };

    if section.read_bool("metric_relabeling_enabled") == Some(false) {
        rules.clear();
    }

    let key = "drop_labels";
    let dropped_labels = match section.consume_non_null_yaml_value(key) {
        Some(_) => section.read_text_list(key),
        None => inherited
            .map_or(&[][..], Relabeling::dropped_labels)
            .to_vec(),
    };
    if dropped_labels.iter().any(|name| name == model::METRIC_NAME) {
        section.report_validation_error(key, "drop_labels cannot remove the metric name");
    }
    limits.relabeling = Relabeling::new(rules, dropped_labels).map(Arc::new);
}

fn read_receiver_networks(section: &mut Section<'_>, limits: &mut TenantLimits) {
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
    fn mimir_names_set_limits_or_are_listed_as_inactive() {
        let loaded = load_tenancy_section(
            "{limits: {ingestion_rate: 2.5, max_fetched_series_per_query: 7, max_total_query_length: 1h, \
             compactor_blocks_retention_period: 2d, ingestion_tenant_shard_size: 3}, \
             overrides: {a: {compactor_blocks_retention_period: 1d}}}",
        )
        .unwrap();
        let limits = loaded.isobar.limits.for_tenant("a");
        assert_eq!(
            (
                limits.max_samples_per_second,
                limits.max_query_series,
                limits.max_query_length
            ),
            (3, 7, 3_600_000)
        );

        let retention = loaded.isobar.retention.iter();
        let days: Vec<_> = retention
            .map(|rule| (rule.tenant.is_some(), rule.time_ms / 86_400_000))
            .collect();
        assert_eq!(days, [(true, 1), (false, 2)]);
        let [inactive] = &loaded.inactive_keys[..] else {
            panic!("{:?}", loaded.inactive_keys);
        };
        assert!(inactive.contains("isobar.tenancy.limits.ingestion_tenant_shard_size"));
    }

    #[test]
    fn overrides_add_blocked_queries_unless_their_list_is_empty() {
        let loaded = load_tenancy_section(
            "{limits: {blocked_queries: [{pattern: sum(a)by(b)}]}, \
             overrides: {more: {blocked_queries: [{pattern: c}]}, none: {blocked_queries: []}}}",
        )
        .unwrap();
        let patterns = |tenant| -> Vec<&str> {
            let entries = &loaded.isobar.limits.for_tenant(tenant).blocked_queries;
            entries.iter().map(|entry| entry.pattern.as_str()).collect()
        };
        assert_eq!(patterns("more"), ["c", "sum by (b) (a)"]);
        assert_eq!(patterns("none"), [""; 0]);
    }

    #[test]
    fn mimirs_forms_of_values_are_accepted() {
        let loaded = load_tenancy_section(
            "{limits: {max_estimated_memory_consumption_per_query: 1000, max_series: 5, \
                       max_active_series_per_user: 0, metric_relabel_configs: [{action: drop}]}, \
              overrides: {more: {max_active_series_per_user: 9, metric_relabeling_enabled: false}, \
                          both: {max_active_series_per_user: 9, max_global_series_per_user: 7}}}",
        )
        .unwrap();
        let [other, more, both] =
            ["other", "more", "both"].map(|tenant| loaded.isobar.limits.for_tenant(tenant));
        assert_eq!(other.max_query_memory, 1000);
        assert_eq!(
            [other, more, both].map(|limits| limits.max_series),
            [5, 9, 7]
        );
        assert!(other.relabeling.is_some() && more.relabeling.is_none());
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
            ("ingestion_rate: -0.5", "must not be negative"),
            ("accept_ha_samples: true", "requires isobar.ha.enabled"),
            (
                "compactor_blocks_retention_period: 0",
                "cannot be unlimited",
            ),
            (
                "compactor_blocks_retention: 1y",
                "compactor_blocks_retention not found",
            ),
            ("blocked_queries: [{reason: a}]", "requires a pattern"),
            ("blocked_queries: [{pattern: '.*'}]", "regex is not true"),
            (
                "blocked_queries: [{pattern: '(', regex: true}]",
                "invalid regular expression",
            ),
            ("drop_labels: [__name__]", "cannot remove the metric name"),
            ("allowed_source_tenants: [a|b]", "may contain only"),
            ("ha_replica_label: job", "would merge different series"),
            ("ha_replica_label: cluster", "both the pair and the replica"),
            ("max_serie: 1", "did you mean max_series?"),
        ] {
            let error = load_tenancy_section(&format!("{{limits: {{{limits}}}}}")).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

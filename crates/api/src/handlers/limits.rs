//! `/api/v1/status/limits`: the limits of the request's tenant and its usage of them. It shows
//! nothing of other tenants, so restricted users may read it.

use axum::extract::State;
use axum::response::Response;
use model::TenantLimits;
use model::limits::{BlockedQuery, LimitUsage, Relabeling};
use model::relabel::Rule;
use model::time::format_duration;
use serde_json::{Map, Value, json};

use crate::http::body::success_with_warnings;
use crate::params::Params;
use crate::state::SharedState;

pub(crate) async fn get_tenant_limits(State(state): SharedState, params: Params) -> Response {
    let tenant = params.tenant();
    let mut data = json!({"tenant": tenant.as_str(), "limits": {}, "usage": []});
    let mut warnings = Vec::new();

    // A process that belongs to no cluster knows no usage.
    if let Some(source) = &state.cardinality {
        data["limits"] = limits_to_json(
            &source.tenant_limits(&tenant),
            state.settings.tenancy_enabled,
        );
        let (usage, totals) = tokio::join!(
            source.tenant_limit_usage(&tenant),
            source.tenant_totals(&tenant)
        );
        match usage {
            Ok(usage) => data["usage"] = usage.iter().map(limit_usage_to_json).collect(),
            Err(error) => warnings.push(format!("the usage is unavailable: {error}")),
        }
        match totals {
            Ok((totals, missing_nodes)) => {
                data["totals"] = json!({
                    "activeSeries": totals.active_series,
                    "samplesPerSecond": totals.samples_per_second,
                });
                warnings.extend(missing_nodes);
            }
            Err(error) => warnings.push(format!("the totals are unavailable: {error}")),
        }
    }
    success_with_warnings(&warnings, |out| out.push_str(&data.to_string()))
}

fn limit_usage_to_json(usage: &LimitUsage) -> Value {
    json!({"limit": usage.key, "scope": usage.scope, "used": usage.used, "max": usage.limit})
}

fn blocked_query_to_json(entry: &BlockedQuery) -> Value {
    json!({
        "pattern": entry.pattern.as_str(),
        "regex": entry.pattern.is_regex(),
        "reason": entry.reason,
        "time_range_longer_than": format_duration(entry.time_range_longer_than),
        "step_size_shorter_than": format_duration(entry.step_size_shorter_than),
        "unaligned_range_queries": entry.unaligned_range_queries,
    })
}

fn relabel_rule_to_json(rule: &Rule) -> Value {
    let config = rule.config();
    json!({
        "source_labels": config.source_labels,
        "separator": config.separator,
        "regex": config.regex,
        "modulus": config.modulus,
        "target_label": config.target_label,
        "replacement": config.replacement,
        "action": config.action.as_str(),
    })
}

/// Returns a tenant's limits as a JSON object, with the same keys as in the configuration.
fn limits_to_json(limits: &TenantLimits, is_multi_tenant: bool) -> Value {
    let label_sets = limits.limits_per_label_set.iter().map(|(set, limit)| {
        let set: Map<String, Value> = set
            .iter()
            .map(|(name, value)| (name.to_owned(), value.into()))
            .collect();
        json!({"label_set": set, "limits": {"max_series": limit}})
    });
    let relabeling = limits.relabeling.as_deref();
    let relabel_rules = relabeling.map_or(&[][..], Relabeling::rules);
    json!({
        "max_series": limits.max_series,
        "max_series_per_metric": limits.max_series_per_metric,
        "max_new_series_per_day": limits.max_new_series_per_day,
        "limits_per_label_set": label_sets.collect::<Value>(),
        "reserved_series": limits.reserved_series_limit(),
        "max_metadata": limits.metadata_limit(),
        "max_samples_per_second": limits.max_samples_per_second,
        "max_samples_burst": limits.max_samples_burst,
        "max_label_names": limits.max_label_names,
        "max_label_name_length": limits.max_label_name_length,
        "max_label_value_length": limits.max_label_value_length,
        "max_native_histogram_buckets": limits.max_native_histogram_buckets,
        "query_timeout": format_duration(limits.query_timeout_ms),
        "max_query_samples": limits.max_query_samples,
        "max_query_memory": limits.max_query_memory,
        "max_query_series": limits.max_query_series,
        "max_query_cold_bytes": limits.max_query_cold_bytes,
        "max_query_length": format_duration(limits.max_query_length),
        "max_concurrent_queries": limits.max_concurrent_queries,
        "blocked_queries": Value::from_iter(limits.blocked_queries.iter().map(blocked_query_to_json)),
        "metric_relabel_configs": Value::from_iter(relabel_rules.iter().map(relabel_rule_to_json)),
        "drop_labels": relabeling.map_or(&[][..], Relabeling::dropped_labels),
        "max_rule_groups": limits.max_rule_groups,
        "max_rules_per_group": limits.max_rules_per_group,
        "min_rule_interval": format_duration(limits.min_rule_interval),
        "max_alerts": limits.alerts_limit(is_multi_tenant),
        "max_silences": limits.silences_limit(is_multi_tenant),
    })
}

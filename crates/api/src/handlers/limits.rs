//! `/api/v1/status/limits`: the limits of the request's tenant and its usage of them. It shows
//! nothing of other tenants, so restricted users may read it.

use axum::extract::State;
use axum::response::Response;
use model::TenantLimits;
use model::limits::LimitUsage;
use model::time::format_duration;
use serde_json::{Map, Value, json};

use crate::http::body::success_with_warnings;
use crate::params::Params;
use crate::state::SharedState;

pub(crate) async fn get_tenant_limits(State(state): SharedState, params: Params) -> Response {
    let tenant = params.tenant();
    // A process that belongs to no cluster enforces no limits.
    let (limits, usage) = match &state.cardinality {
        Some(source) => (
            limits_to_json(&source.tenant_limits(&tenant)),
            source.tenant_limit_usage(&tenant).await,
        ),
        None => (json!({}), Ok(Vec::new())),
    };
    let warnings = Vec::from_iter(
        usage
            .as_ref()
            .err()
            .map(|error| format!("the usage is unavailable: {error}")),
    );
    let usage = usage.iter().flatten().map(
        |LimitUsage {
             key,
             scope,
             used,
             limit,
         }| { json!({"limit": key, "scope": scope, "used": used, "max": limit}) },
    );
    let data =
        json!({"tenant": tenant.as_str(), "limits": limits, "usage": usage.collect::<Value>()});
    success_with_warnings(&warnings, |out| out.push_str(&data.to_string()))
}

/// Returns a tenant's limits as a JSON object, with the same keys as in the configuration.
fn limits_to_json(limits: &TenantLimits) -> Value {
    let label_sets = limits.limits_per_label_set.iter().map(|(set, limit)| {
        let set: Map<String, Value> = set
            .iter()
            .map(|(name, value)| (name.to_owned(), value.into()))
            .collect();
        json!({"label_set": set, "limits": {"max_series": limit}})
    });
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
        "query_timeout": format_duration(limits.query_timeout_ms),
        "max_query_samples": limits.max_query_samples,
        "max_query_memory": limits.max_query_memory,
        "max_rule_groups": limits.max_rule_groups,
        "max_rules_per_group": limits.max_rules_per_group,
        "min_rule_interval": format_duration(limits.min_rule_interval),
        "max_alerts": limits.max_alerts,
        "max_silences": limits.max_silences,
    })
}

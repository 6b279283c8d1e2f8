//! Endpoints for scrape targets: `targets`, `scrape_pools` and their subpaths.
//!
//! Targets belong to the tenant that their series are written to, and are invisible to other
//! tenants. Every node shows the targets of the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use model::relabel::RelabelConfig;
use model::seam::{ClusterTargets, TargetStatus};
use model::{Labels, LabelsBuilder, MetricMetadata, number, time};

use crate::encode::{
    push_json_array, push_json_string, push_json_strings, push_labels, push_unsigned,
};
use crate::error::ApiError;
use crate::http::body::{success_response, success_with_warnings};
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// Go's zero time, shown for a target that was never scraped.
const NEVER: &str = "0001-01-01T00:00:00Z";

fn push_json_string_field(out: &mut String, name: &str, value: &str) {
    out.push(',');
    push_json_string(out, name);
    out.push(':');
    push_json_string(out, value);
}

fn push_active_target(out: &mut String, target: &TargetStatus) {
    out.push_str(r#"{"discoveredLabels":"#);
    push_labels(out, &target.discovered_labels);
    out.push_str(r#","labels":"#);
    push_labels(out, &target.labels);
    push_json_string_field(out, "scrapePool", &target.scrape_pool);
    push_json_string_field(out, "scrapeUrl", &target.scrape_url);
    push_json_string_field(out, "globalUrl", &target.global_url);
    push_json_string_field(out, "lastError", &target.last_error);
    // `lastWarning` reports data that an otherwise successful scrape dropped.
    if !target.last_warning.is_empty() {
        push_json_string_field(out, "lastWarning", &target.last_warning);
    }

    let last = target.last_scrape_ms;
    let last = if last == 0 {
        NEVER.to_owned()
    } else {
        time::format_rfc3339(last)
    };
    push_json_string_field(out, "lastScrape", &last);
    out.push_str(r#","lastScrapeDuration":"#);
    let duration = if target.last_scrape_duration.is_finite() {
        target.last_scrape_duration
    } else {
        0.0
    };
    number::append_float_in_api_format(out, duration);
    push_json_string_field(out, "health", target.health);
    push_json_string_field(
        out,
        "scrapeInterval",
        &time::format_duration(target.interval_ms),
    );
    push_json_string_field(
        out,
        "scrapeTimeout",
        &time::format_duration(target.timeout_ms),
    );

    // In a cluster of several nodes, report which node scrapes the target.
    if !target.node.is_empty() {
        push_json_string_field(out, "node", &target.node);
        push_json_string_field(out, "nodeReason", &target.node_reason);
    }
    out.push('}');
}

fn push_dropped_target(out: &mut String, target: &TargetStatus) {
    out.push_str(r#"{"discoveredLabels":"#);
    push_labels(out, &target.discovered_labels);
    push_json_string_field(out, "scrapePool", &target.scrape_pool);
    out.push('}');
}

/// Whether the request's tenant is the one that scraped series are written to.
fn is_tenant_owner_of_scrape_targets(state: &ApiState, params: &Params) -> bool {
    !state.settings.tenancy_enabled || params.tenant() == state.settings.default_tenant
}

pub(crate) async fn list_local_targets(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let is_owner = is_tenant_owner_of_scrape_targets(&state, &params);
    let requested_state = params.get("state").to_ascii_lowercase();
    let is_any_state = requested_state.is_empty() || requested_state == "any";
    let pool = params.get("scrapePool");
    let in_pool = |target: &TargetStatus| pool.is_empty() || target.scrape_pool == pool;

    let targets = if is_owner && (is_any_state || requested_state == "active") {
        state.targets.targets_on_all_nodes().await
    } else {
        ClusterTargets::default()
    };
    let (dropped, counts) = if is_owner && (is_any_state || requested_state == "dropped") {
        state.targets.dropped_targets_on_all_nodes().await
    } else {
        (Vec::new(), Default::default())
    };

    Ok(success_with_warnings(&targets.notes, |out| {
        out.push_str(r#"{"activeTargets":"#);
        push_json_array(
            out,
            targets.active.iter().filter(|t| in_pool(t)),
            push_active_target,
        );
        out.push_str(r#","droppedTargets":"#);
        push_json_array(
            out,
            dropped.iter().filter(|t| in_pool(t)),
            push_dropped_target,
        );
        out.push_str(r#","droppedTargetCounts":{"#);
        for (index, (name, count)) in counts.iter().enumerate() {
            if index > 0 {
                out.push(',');
            }
            push_json_string(out, name);
            out.push(':');
            push_unsigned(out, *count as u64);
        }
        out.push_str("}}");
    }))
}

pub(crate) async fn list_local_scrape_pools(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let targets = match is_tenant_owner_of_scrape_targets(&state, &params) {
        true => state.targets.targets_on_all_nodes().await,
        false => ClusterTargets::default(),
    };
    let pools = targets.pools;
    Ok(success_with_warnings(&targets.notes, |out| {
        out.push_str(r#"{"scrapePools":"#);
        push_json_strings(out, pools);
        out.push('}');
    }))
}

fn scrape_pool_not_found_error(pool: &str) -> ApiError {
    let shown: String = pool.chars().take(100).collect();
    ApiError::bad_data(format!(
        "error retrieving scrape config: scrape pool {shown:?} not found"
    ))
}

/// Returns the parameter `scrapePool`. Fails if it is missing or the request's tenant owns no
/// targets.
fn require_scrape_pool_param<'p>(
    state: &ApiState,
    params: &'p Params,
) -> Result<&'p str, ApiError> {
    let pool = params.get("scrapePool");
    if pool.is_empty() {
        return Err(ApiError::bad_data("no scrapePool parameter provided"));
    }
    if !is_tenant_owner_of_scrape_targets(state, params) {
        return Err(scrape_pool_not_found_error(pool));
    }
    Ok(pool)
}

pub(crate) async fn get_scrape_pool_config(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let pool = require_scrape_pool_param(&state, &params)?;
    let yaml = (state.pool_config)(pool).ok_or_else(|| scrape_pool_not_found_error(pool))?;
    Ok(success_response(|out| {
        out.push_str(r#"{"yaml":"#);
        push_json_string(out, &yaml);
        out.push('}');
    }))
}

/// Returns the labels after each relabelling rule of a scrape pool.
pub(crate) async fn get_relabel_steps(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let pool = require_scrape_pool_param(&state, &params)?;
    let text = params.get("labels");
    if text.is_empty() {
        return Err(ApiError::bad_data("no labels parameter provided"));
    }
    let labels: BTreeMap<String, String> = serde_json::from_str(text)
        .map_err(|error| ApiError::bad_data(format!("error parsing labels: {error}")))?;
    let rules = state
        .targets
        .relabel_rules(pool)
        .ok_or_else(|| scrape_pool_not_found_error(pool))?;

    let mut builder = LabelsBuilder::new();
    for (name, value) in &labels {
        builder.set(name, value);
    }

    let mut keep = true;
    let mut steps = String::new();
    push_json_array(&mut steps, &rules, |out, rule| {
        keep = keep && rule.apply_to_labels(&mut builder);
        let labels = if keep {
            builder.build().unwrap_or_default()
        } else {
            Labels::empty()
        };
        out.push_str(r#"{"rule":"#);
        push_relabel_rule(out, rule.config());
        out.push_str(r#","output":"#);
        push_labels(out, &labels);
        out.push_str(if keep {
            r#","keep":true}"#
        } else {
            r#","keep":false}"#
        });
    });

    Ok(success_response(|out| {
        out.push_str(r#"{"steps":"#);
        out.push_str(&steps);
        out.push('}');
    }))
}

/// Appends a relabelling rule with its YAML field names, omitting empty fields.
fn push_relabel_rule(out: &mut String, rule: &RelabelConfig) {
    let mut fields = serde_json::Map::new();
    if !rule.source_labels.is_empty() {
        fields.insert("source_labels".into(), rule.source_labels.clone().into());
    }

    let mut insert_text = |name: &str, value: &str| {
        if !value.is_empty() {
            fields.insert(name.into(), value.into());
        }
    };
    insert_text("separator", &rule.separator);
    insert_text("regex", &rule.regex);
    insert_text("target_label", &rule.target_label);
    insert_text("replacement", &rule.replacement);
    insert_text("action", rule.action.as_str());
    if rule.modulus != 0 {
        fields.insert("modulus".into(), rule.modulus.into());
    }

    out.push_str(&serde_json::Value::Object(fields).to_string());
}

/// Lists the metadata of metric families by the target that exposes them.
pub(crate) async fn list_target_metadata(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = match params.get("limit") {
        "" => usize::MAX,
        _ => usize::try_from(params.parse_signed_int("limit")?).unwrap_or(usize::MAX),
    };
    let matchers = match params.get("match_target") {
        "" => Vec::new(),
        text => state
            .frontend
            .parse_selector(text)
            .map_err(|e| ApiError::invalid_parameter("match_target", e))?,
    };
    let metric = params.get("metric");

    let mut results: Vec<(Labels, Arc<MetricMetadata>)> = Vec::new();
    let mut warnings = Vec::new();
    if is_tenant_owner_of_scrape_targets(&state, &params) {
        let (by_target, missing) = state.targets.metadata_on_all_nodes().await;
        warnings = missing;
        for (labels, entries) in by_target {
            let matches = |m: &model::Matcher| m.matches(labels.get(m.name()).unwrap_or(""));
            if !matchers.iter().all(matches) {
                continue;
            }
            let matching = entries
                .iter()
                .filter(|entry| metric.is_empty() || entry.family == metric);
            results.extend(
                matching
                    .take(limit.saturating_sub(results.len()))
                    .map(|e| (labels.clone(), Arc::clone(e))),
            );
        }
    }

    Ok(success_with_warnings(&warnings, |out| {
        push_json_array(out, results, |out, (labels, entry)| {
            out.push_str(r#"{"target":"#);
            push_labels(out, &labels);
            if metric.is_empty() {
                push_json_string_field(out, "metric", &entry.family);
            }
            push_json_string_field(out, "type", entry.kind.as_str());
            push_json_string_field(out, "help", &entry.help);
            push_json_string_field(out, "unit", &entry.unit);
            out.push('}');
        });
    }))
}

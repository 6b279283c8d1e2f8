//! Lists what a tenant has stored for the rule evaluators, and stores and deletes its SLOs.

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use crate::error::{ApiError, ErrorKind};
use crate::http::body::success_response;
use crate::params::Params;
use crate::state::{ApiState, Rules, SharedState, StoredRules};

pub(super) fn require_rules(state: &ApiState) -> Result<&Rules, ApiError> {
    let rules = state.rules.as_ref();
    rules.ok_or_else(|| ApiError::not_implemented("rule evaluation on this node"))
}

pub(crate) async fn list_stored_rules(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let StoredRules { groups, slos } = match &state.rules {
        Some(rules) => rules.store.list_stored_rules(&params.tenant())?,
        None => StoredRules::default(),
    };
    let group = |(namespace, name)| json!({"namespace": namespace, "name": name});
    let data = json!({"groups": Value::from_iter(groups.into_iter().map(group)), "slos": slos});
    Ok(success_response(|out| out.push_str(&data.to_string())))
}

/// Stores `slo`, a file with one SLO, in place of any stored one with its ID.
pub(crate) async fn store_slo(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let (rules, tenant) = (require_rules(&state)?, params.tenant());
    let slo = super::rules_preview::parse_single_slo(&state, &params)?;
    let id = slo.id();

    // Two definitions of an SLO would record the same series.
    let (groups, _) = rules.rules.cluster_group_views().await;
    if let Some(other) = groups.iter().find(|group| {
        (&*group.tenant, &*group.name) == (tenant.as_str(), &*slo.group_name())
            && group.file != StoredRules::SLO_FILE
    }) {
        let reason = format!("the SLO {id} is already defined in {}", other.file);
        return Err(ApiError::invalid_parameter("slo", reason));
    }
    rules
        .store
        .store_slo(&tenant, &slo, params.get("slo"))
        .await?;
    Ok(success_response(|out| {
        out.push_str(&json!({"id": id}).to_string())
    }))
}

pub(crate) async fn delete_slo(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let (rules, id) = (require_rules(&state)?, params.get("id"));
    if !rules.store.remove_slo(&params.tenant(), id).await? {
        let message = format!("there is no stored SLO {id:?}");
        return Err(ApiError::new(ErrorKind::NotFound, message));
    }
    Ok(success_response(|out| out.push_str("null")))
}

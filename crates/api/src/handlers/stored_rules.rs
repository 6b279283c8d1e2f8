//! Lists what a tenant has stored for the rule evaluators, and stores and deletes its SLOs.

use axum::extract::State;
use axum::response::Response;
use definitions::{Key, Kind};
use http::request::Parts;
use serde_json::{Value, json};

use super::definitions::{Editor, no_store_error, read_shared, shares};
use crate::error::{ApiError, ErrorKind};
use crate::http::body::{success_response, success_with_warnings};
use crate::params::Params;
use crate::state::{ApiState, Rules, SharedState, StoredRules};

pub(super) fn require_rules(state: &ApiState) -> Result<&Rules, ApiError> {
    let rules = state.rules.as_ref();
    rules.ok_or_else(|| no_store_error("rules"))
}

pub(crate) async fn list_stored_rules(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let StoredRules {
        mut groups,
        mut slos,
    } = match &state.rules {
        Some(rules) => rules.store.list_stored_rules(&params.tenant())?,
        None => StoredRules::default(),
    };
    let pattern = |kind| Key::new(params.tenant().as_str(), kind, "");
    let local = std::collections::BTreeSet::from_iter(groups.clone());
    let shared = read_shared(&state, &pattern(Kind::RuleGroup), true).await?;
    let names = shared.into_iter().map(|(key, _)| (key.namespace, key.name));
    groups.extend(names.filter(|name| !local.contains(name)));
    for (key, text) in read_shared(&state, &pattern(Kind::Slo), false).await? {
        (slos.entry(key.name)).or_insert_with(|| String::from_utf8_lossy(&text).into_owned());
    }

    let group = |(namespace, name)| json!({"namespace": namespace, "name": name});
    let data = json!({"groups": Value::from_iter(groups.into_iter().map(group)), "slos": slos});
    Ok(success_response(|out| out.push_str(&data.to_string())))
}

/// Stores `slo`, a file with one SLO, in place of any stored one with its ID.
pub(crate) async fn store_slo(
    State(state): SharedState,
    request: Parts,
    params: Params,
) -> Result<Response, ApiError> {
    let (editor, tenant) = (
        Editor::of_request(&state, &request, &params)?,
        params.tenant(),
    );
    if !shares(&state, Kind::Slo) {
        require_rules(&state)?;
    }
    let slo = super::rules_preview::parse_single_slo(&state, &params)?;
    let id = slo.id();
    let respond = |warnings: &[String]| {
        success_with_warnings(warnings, |out| out.push_str(&json!({"id": id}).to_string()))
    };
    let key = Key::new(tenant.as_str(), Kind::Slo, &id);
    if editor.stores_shared(&key).await? {
        return Ok(respond(&editor.store(key, params.get("slo").into()).await?));
    }

    let rules = require_rules(&state)?;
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
    Ok(respond(&[]))
}

pub(crate) async fn delete_slo(
    State(state): SharedState,
    request: Parts,
    params: Params,
) -> Result<Response, ApiError> {
    let (tenant, id) = (params.tenant(), params.get("id"));
    let editor = Editor::of_request(&state, &request, &params)?;
    let key = Key::new(tenant.as_str(), Kind::Slo, id);
    let warnings = match editor.deletes_shared(&key).await? {
        true => editor.delete(key).await?,
        false => (require_rules(&state)?.store.remove_slo(&tenant, id).await?).then(Vec::new),
    };
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            format!("there is no stored SLO {id:?}"),
        )
    };
    let warnings = warnings.ok_or_else(not_found)?;
    Ok(success_with_warnings(&warnings, |out| out.push_str("null")))
}

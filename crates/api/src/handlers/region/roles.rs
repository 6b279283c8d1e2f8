//! Finds the roles that this node needs in another region, but does not have there.

use std::time::Duration;

use http::Method;
use model::TenantId;
use query::Region;
use serde_json::Value;

use crate::http::web::Role;
use crate::state::ApiState;

/// A region that is slower is reported by its probes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a sentence for each missing role. The region says itself which roles it grants.
pub(super) async fn describe_missing_roles(
    state: &ApiState,
    region: &Region,
    tenant: &TenantId,
) -> Vec<String> {
    let is_own = (state.federation.find_local_region()).is_some_and(|it| it.name == region.name);
    if !region.is_isobar || is_own {
        return Vec::new();
    }
    let Some(user) = fetch_user(region, tenant).await else {
        return Vec::new();
    };

    // A standalone frontend keeps no copy, and needs only the roles of the edits that it passes on.
    let shares_definitions = state.rules.is_some()
        && !region.is_federation
        && (state.definitions.as_ref()).is_some_and(|it| !it.config().homes.is_empty());
    let mut missing = Vec::new();
    if user["roles"].get(Role::Silence.as_str()).is_none() {
        let remedy = match user.get("anonymous") {
            Some(_) => "start its nodes with --web.anonymous-roles=silence, or use credentials",
            None => "add it to the roles of this node's user there",
        };
        missing.push(format!(
            "this node lacks the role silence there, so it cannot pass silences on: {remedy}"
        ));
    }
    if shares_definitions && user["roles"].get(Role::Admin.as_str()) != Some(&Value::Null) {
        missing.push(
            "this node lacks the role admin for all tenants there, so it cannot share \
             definitions: use credentials with that role"
                .to_owned(),
        );
    }
    missing
}

async fn fetch_user(region: &Region, tenant: &TenantId) -> Option<Value> {
    let path = "/api/v1/status/user";
    let request = (region.link).send_alertmanager_request(Some(tenant), Method::GET, path, vec![]);
    let response = tokio::time::timeout(TIMEOUT, request).await.ok()?.ok()?;
    let mut body: Value = serde_json::from_slice(response.body()).ok()?;
    body.get_mut("data").map(Value::take)
}

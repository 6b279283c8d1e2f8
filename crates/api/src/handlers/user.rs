//! Reports who the caller is and what they may do.

use axum::extract::{Request, State};
use axum::response::Response;
use model::TenantId;
use serde_json::{Map, json};

use crate::http::access::Caller;
use crate::http::body::success_response;
use crate::http::web::Role;
use crate::params::tenant_from_headers;
use crate::state::SharedState;

/// Returns the authenticated name, and for each role of the user its tenants, or null for all.
/// `anonymous` says why a client without credentials is no administrator. With multi-tenancy, it also returns the default tenant and the one in the request's header.
pub(crate) async fn get_user(State(state): SharedState, request: Request) -> Response {
    let caller = request.extensions().get::<Caller>();
    let mut roles = Map::new();
    for role in Role::ALL {
        if let Some(Ok(caller)) = caller.map(|caller| caller.restrict_to_roles(&[role])) {
            let names: Option<Vec<&str>> = caller
                .tenants
                .as_ref()
                .map(|tenants| tenants.iter().map(TenantId::as_str).collect());
            roles.insert(role.as_str().to_owned(), json!(names));
        }
    }
    let name = caller
        .filter(|caller| caller.is_authenticated)
        .map_or("", |caller| &*caller.name);
    let mut data = json!({"name": name, "roles": roles});
    if let Some(guest) = caller.and_then(|caller| caller.guest.as_ref()) {
        data["anonymous"] = guest.describe().into();
    }
    if state.settings.tenancy_enabled {
        let named = tenant_from_headers(request.headers()).ok().flatten();
        data["tenancy"] = json!({
            "default": state.settings.default_tenant.as_str(),
            "named": named.as_ref().map(TenantId::as_str),
        });
    }
    success_response(|out| out.push_str(&data.to_string()))
}

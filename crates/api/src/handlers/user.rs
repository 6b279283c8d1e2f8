//! Reports who the caller is and what they may do.

use axum::extract::Request;
use axum::response::Response;
use model::TenantId;
use serde_json::{Map, json};

use crate::http::access::Caller;
use crate::http::body::success_response;
use crate::http::web::Role;

/// Returns the authenticated name, and for each role of the user its tenants, or null for all.
pub(crate) async fn get_user(request: Request) -> Response {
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
    success_response(|out| out.push_str(&json!({"name": name, "roles": roles}).to_string()))
}

//! Sends the requests about shared definitions to other regions, and authorizes those that arrive.

use std::sync::Arc;

use axum::extract::{Request as HttpRequest, State};
use axum::response::IntoResponse as _;
use axum::routing::post;
use definitions::{Content, Edit, Kind, Peers, Request};
use http::request::Parts;
use http::{Method, StatusCode, header};
use model::seam::BoxFuture;
use model::{Code, Failure, TenantId};

use crate::endpoints::{POST, ResponseMedia, RouteTable};
use crate::error::{ApiError, ErrorKind};
use crate::handlers::region::select_query_frontend_for_federated_request;
use crate::handlers::source_tenants::check_caller_reads_source_tenants;
use crate::http::access::{AccessScope, Caller, require_role};
use crate::http::audit::AuditedParams;
use crate::http::body::read_body_limited;
use crate::http::web::Role;
use crate::http::work_bounds::WorkBound;
use crate::params::{Params, names_tenant, resolve_request_tenant};
use crate::state::{ApiState, SharedState};

/// Holds the largest definition in Base64.
const MAX_REQUEST_BYTES: usize = 8 << 20;

const CATALOG: &str = "/api/v1/region/catalog";
const DEFINITIONS: &str = "/api/v1/region/definitions";
const RULE_EDITS: &str = "/api/v1/region/edits/rules";
const DASHBOARD_EDITS: &str = "/api/v1/region/edits/dashboards";
const ALERTMANAGER_EDITS: &str = "/api/v1/region/edits/alertmanager";

/// Returns the only route that serves `request`. That of an edit requires the role that its user
/// needed.
fn path_of(request: &Request) -> &'static str {
    match request {
        // A report can wait for these, so they must not queue behind reports.
        Request::Head
        | Request::Sync
        | Request::Index
        | Request::Contents(_)
        | Request::Entry(_) => CATALOG,
        Request::Report { .. } | Request::Read { .. } => DEFINITIONS,
        Request::Edit(edit) => match edit.key.kind() {
            Some(Kind::RuleGroup | Kind::Slo) => RULE_EDITS,
            Some(Kind::Dashboard | Kind::Mapping) => DASHBOARD_EDITS,
            Some(Kind::AlertmanagerConfig) | None => ALERTMANAGER_EDITS,
        },
    }
}

pub(super) fn add_routes(table: RouteTable) -> RouteTable {
    use AccessScope::{Dashboards, Rules, TenantAdmin, TenantRead};
    use WorkBound::{Input, List};
    let rows = [
        (
            CATALOG,
            TenantRead,
            Input,
            "Internal endpoint from which regions copy shared definitions",
        ),
        (
            DEFINITIONS,
            TenantRead,
            List,
            "Internal endpoint with the shared definitions of tenants, and their state",
        ),
        (
            RULE_EDITS,
            Rules,
            Input,
            "Internal endpoint for forwarded edits of rule groups and SLOs",
        ),
        (
            DASHBOARD_EDITS,
            Dashboards,
            Input,
            "Internal endpoint for forwarded edits of dashboards and mappings",
        ),
        (
            ALERTMANAGER_EDITS,
            TenantAdmin,
            Input,
            "Internal endpoint for forwarded edits of Alertmanager configurations",
        ),
    ];
    rows.into_iter()
        .fold(table, |table, (path, scope, bound, summary)| {
            let handler = async move |State(state): SharedState, request: HttpRequest| match serve(
                &state, path, request,
            )
            .await
            {
                Ok(body) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
                Err(error) => error.into_text_response(),
            };
            let table = table.with_access_scope(scope);
            table.add_route(
                path,
                POST,
                &[],
                ResponseMedia::Bytes,
                bound,
                summary,
                post(handler),
            )
        })
}

async fn serve(state: &ApiState, path: &str, request: HttpRequest) -> Result<Vec<u8>, ApiError> {
    let (mut parts, body) = request.into_parts();
    let params = Params::from_url(&parts.uri)?;
    select_query_frontend_for_federated_request(state, &params)?;
    let sharing = super::require_sharing(state)?;

    let body = read_body_limited(body, MAX_REQUEST_BYTES, state.settings.body_timeout).await?;
    let mut request: Request = serde_json::from_slice(&body)
        .map_err(|error| ApiError::bad_data(format!("invalid request: {error}")))?;
    if path_of(&request) != path {
        return Err(ApiError::bad_data("the request is for another path"));
    }
    if request.requires_admin() {
        require_role(&mut parts, Role::Admin)?;
    }
    match &mut request {
        Request::Head => {}
        Request::Sync | Request::Index | Request::Contents(_) => {
            check_tenants(state, &parts, None)?
        }
        Request::Report { tenants, edit, .. } => {
            if let Some((key, _)) = edit {
                *tenants = Some(vec![key.tenant.clone()]);
            }
            check_tenants(state, &parts, tenants.as_deref())?;
        }
        Request::Entry(key) | Request::Read { pattern: key, .. } => {
            check_tenants(state, &parts, Some(std::slice::from_ref(&key.tenant)))?;
        }
        Request::Edit(edit) => check_edit(state, &parts, edit)?,
    }
    Ok(sharing.serve(request).await?)
}

/// Fails unless the caller may see `wanted`, where `None` stands for all tenants.
fn check_tenants(
    state: &ApiState,
    request: &Parts,
    wanted: Option<&[String]>,
) -> Result<(), ApiError> {
    let caller = request.extensions.get::<Caller>();
    let is_confined = match state.settings.tenancy_enabled {
        true => names_tenant(request),
        // The catalog also has the names of definitions of other regions' tenants.
        false => caller.is_some_and(|it| !it.has_unrestricted_role(Role::Admin)),
    };
    let allowed = match is_confined {
        true => Some(vec![resolve_request_tenant(request, state)?]),
        false => caller.and_then(|it| it.tenants.as_deref().map(<[_]>::to_vec)),
    };
    let Some(allowed) = allowed else {
        return Ok(());
    };
    let is_allowed = |name: &String| allowed.iter().any(|it| it.as_str() == name);
    if wanted.is_some_and(|names| names.iter().all(is_allowed)) {
        return Ok(());
    }
    let message = "the request is for tenants that its credentials or its tenant header exclude";
    Err(ApiError::new(ErrorKind::Forbidden, message))
}

fn check_edit(state: &ApiState, request: &Parts, edit: &Edit) -> Result<(), ApiError> {
    let audited = AuditedParams::of_request(&request.extensions);
    audited.record("definition", format_args!("{:?}", edit.key.to_string()));
    audited.record("author", format_args!("{:?}", edit.author));
    audited.record("delete", edit.content.is_none());

    let tenant = resolve_request_tenant(request, state)?;
    if tenant.as_str() != edit.key.tenant {
        return Err(ApiError::bad_data(format!(
            "the edit is for tenant {:?}, but its request is for tenant {tenant} there; both sides need the same tenancy settings",
            model::text::truncate_for_message(&edit.key.tenant)
        )));
    }
    if let (Some(Kind::RuleGroup), Some(Content(text))) = (edit.key.kind(), &edit.content) {
        let options = &state.frontend.config().parser;
        let group = ruler::parse_rule_group(&String::from_utf8_lossy(text), options)
            .map_err(|errors| ApiError::bad_data(errors.join(", ")))?;
        if let Some(sources) = group.source_tenant_union().map_err(ApiError::bad_data)? {
            check_caller_reads_source_tenants(state, request, &tenant, &sources)?;
        }
    }
    Ok(())
}

/// The other Isobar regions of a node or frontend.
pub struct RegionPeers(pub Arc<query::Federation>);

impl Peers for RegionPeers {
    fn names(&self) -> Vec<String> {
        let regions = self.0.regions().into_iter().filter(|it| it.is_isobar);
        let names = regions.map(|it| it.name);
        (names.filter(|name| Some(name.as_str()) != self.0.local_name())).collect()
    }

    fn send<'a>(
        &'a self,
        region: &'a str,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let region = self.0.regions().into_iter().find(|it| it.name == region);
            let region = region.ok_or_else(|| Failure::invalid("it is not listed"))?;
            if region.is_federation {
                return Err(Failure::invalid("it is a nested federation"));
            }
            let tenant = match request {
                Request::Edit(edit) => Some(TenantId::new(&edit.key.tenant)),
                _ => None,
            };
            let tenant = tenant.transpose().map_err(Failure::invalid)?;
            let body =
                serde_json::to_vec(request).map_err(|it| Failure::internal(it.to_string()))?;
            let (link, path) = (&region.link, path_of(request));
            let response =
                link.send_alertmanager_request(tenant.as_ref(), Method::POST, path, body);
            let (head, body) = response.await?.into_parts();
            match head.status {
                StatusCode::OK => Ok(body),
                // That says nothing about the region behind it.
                status if !head.headers.contains_key(query::headers::CLUSTER) => {
                    let message =
                        format!("HTTP status {status} from a server that is no Isobar cluster");
                    Err(Failure::new(Code::Unavailable, message))
                }
                StatusCode::NOT_FOUND => Err(Failure::invalid(
                    "its version of Isobar cannot share definitions",
                )),
                _ => {
                    let text = String::from_utf8_lossy(&body);
                    Err(Failure::invalid(model::text::first_chars(
                        text.trim(),
                        2000,
                    )))
                }
            }
        })
    }
}

//! Mimir's rule group API: `/config/v1/rules`. Changes apply to all nodes, and each tenant has its
//! own groups.

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};
use model::TenantId;

use crate::endpoints::{GET, Parameter, ResponseMedia, RouteTable, path_param};
use crate::error::ApiError;
use crate::http::audit::AuditedParams;
use crate::http::body::read_body_limited;
use crate::http::work_bounds::WorkBound;
use crate::params::resolve_request_tenant;
use crate::state::{ApiState, Namespaces, RuleStore, SharedState};

/// The maximum length in bytes of the name of a rule namespace or rule group, which becomes part of
/// a storage key.
const MAX_NAME_BYTES: usize = 1024;

const NAMESPACE: &[Parameter] = &[path_param("namespace", "team")];
const GROUP: &[Parameter] = &[path_param("namespace", "team"), path_param("group", "g")];

/// Adds the rule group API routes, both at the root and under `/prometheus`, where `mimirtool`
/// expects them.
pub(crate) fn add_rule_group_routes(table: RouteTable) -> RouteTable {
    ["", "/prometheus"]
        .into_iter()
        .fold(table, |table, prefix| {
            let path = |path: &str| format!("{prefix}/config/v1/rules{path}");
            table
                .add_route(
                    &path(""),
                    GET,
                    &[],
                    ResponseMedia::Yaml,
                    WorkBound::List,
                    "Rule groups stored through the API, by namespace, as in Mimir",
                    get(list_rule_groups),
                )
                .add_route(
                    &path("/{namespace}"),
                    &["GET", "POST", "DELETE"],
                    NAMESPACE,
                    ResponseMedia::Yaml,
                    WorkBound::List,
                    "The rule groups of a namespace; POST stores one group, DELETE removes all",
                    get(get_rule_namespace)
                        .post(set_rule_group)
                        .delete(remove_rule_namespace),
                )
                .add_route(
                    &path("/{namespace}/{group}"),
                    &["GET", "DELETE"],
                    GROUP,
                    ResponseMedia::Yaml,
                    WorkBound::List,
                    "A rule group stored through the API; DELETE removes it",
                    get(get_rule_group).delete(remove_rule_group),
                )
        })
}

fn plain_text_http_response(status: StatusCode, text: &str) -> Response {
    (
        status,
        [(header::CONTENT_TYPE, "text/plain; charset=utf-8")],
        format!("{text}\n"),
    )
        .into_response()
}

fn http_202_success_response() -> Response {
    let body = r#"{"status":"success","data":null,"errorType":"","error":""}"#;
    (
        StatusCode::ACCEPTED,
        [(header::CONTENT_TYPE, "application/json")],
        body,
    )
        .into_response()
}

fn yaml_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, "application/yaml")], text).into_response()
}

/// Fails if `name` is empty, too long, or could be used for path traversal.
fn validate_namespace_or_group_name(kind: &str, name: &str) -> Result<(), ApiError> {
    let is_traversal = name.split('/').any(|part| part == "..") || name.starts_with('/');
    if name.is_empty() || is_traversal {
        return Err(ApiError::bad_data(format!(
            "invalid {kind}: path traversal not allowed"
        )));
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(ApiError::bad_data(format!(
            "invalid {kind}: longer than {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Returns the rule store and the tenant of the request.
fn rule_store_and_tenant<'s>(
    state: &'s ApiState,
    request: &http::request::Parts,
) -> Result<(&'s dyn RuleStore, TenantId), ApiError> {
    let rules = state
        .rules
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented("rule evaluation on this node"))?;
    Ok((&*rules.store, resolve_request_tenant(request, state)?))
}

/// Returns the rule groups of the request's tenant, or `None` if this node evaluates no rules.
fn tenant_rule_groups(state: &ApiState, request: Request) -> Result<Option<Namespaces>, ApiError> {
    if state.rules.is_none() {
        return Ok(None);
    }
    let (store, tenant) = rule_store_and_tenant(state, &request.into_parts().0)?;
    Ok(Some(store.list_rule_groups(&tenant)?))
}

fn rule_namespaces_response(namespaces: &Namespaces) -> Response {
    let mut out = String::new();
    for (namespace, groups) in namespaces {
        out.push_str(&ruler::yaml_text(namespace));
        out.push_str(":\n");
        groups
            .iter()
            .for_each(|group| out.push_str(&group.to_yaml(2)));
    }
    yaml_response(if out.is_empty() {
        "{}\n".to_owned()
    } else {
        out
    })
}

pub(crate) async fn list_rule_groups(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    Ok(rule_namespaces_response(
        &tenant_rule_groups(&state, request)?.unwrap_or_default(),
    ))
}

pub(crate) async fn get_rule_namespace(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let mut namespaces = tenant_rule_groups(&state, request)?.unwrap_or_default();
    namespaces.retain(|name, _| *name == namespace);
    Ok(rule_namespaces_response(&namespaces))
}

pub(crate) async fn get_rule_group(
    State(state): SharedState,
    Path((namespace, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    let Some(mut namespaces) = tenant_rule_groups(&state, request)? else {
        return Ok(rule_namespaces_response(&Namespaces::new()));
    };
    let groups = namespaces.remove(&namespace).unwrap_or_default();
    Ok(match groups.iter().find(|group| group.name == name) {
        Some(group) => yaml_response(group.to_yaml_document()),
        None => plain_text_http_response(StatusCode::NOT_FOUND, "group does not exist"),
    })
}

pub(crate) async fn set_rule_group(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    validate_namespace_or_group_name("namespace", &namespace)?;
    let (parts, body) = request.into_parts();
    let (store, tenant) = rule_store_and_tenant(&state, &parts)?;

    let settings = &state.settings;
    let body = read_body_limited(body, settings.max_form_bytes, settings.body_timeout).await?;
    let Ok(text) = std::str::from_utf8(&body) else {
        return Ok(plain_text_http_response(
            StatusCode::BAD_REQUEST,
            "unable to decode rule group",
        ));
    };
    let group = match ruler::parse_rule_group(text, &state.frontend.config().parser) {
        Ok(group) => group,
        Err(errors) => {
            return Ok(plain_text_http_response(
                StatusCode::BAD_REQUEST,
                &errors.join(", "),
            ));
        }
    };

    let audited = AuditedParams::of_request(&parts.extensions);
    audited.record("namespace", format_args!("{namespace:?}"));
    audited.record("group", format_args!("{:?}", group.name));
    audited.record("rules", group.rules.len());

    validate_namespace_or_group_name("groupname", &group.name)?;
    if let Some(sources) = group.source_tenant_union().map_err(ApiError::bad_data)? {
        audited.record("source_tenants", &sources);
        super::source_tenants::check_source_tenants_are_readable(
            &state, &parts, &tenant, &sources,
        )?;
    }
    store.store_rule_group(&tenant, &namespace, group).await?;
    Ok(http_202_success_response())
}

async fn remove_rule_groups(
    state: &ApiState,
    request: Request,
    namespace: &str,
    group: Option<&str>,
) -> Result<Response, ApiError> {
    validate_namespace_or_group_name("namespace", namespace)?;
    let (store, tenant) = rule_store_and_tenant(state, &request.into_parts().0)?;
    if store.remove_rule_groups(&tenant, namespace, group).await? {
        return Ok(http_202_success_response());
    }
    let message = if group.is_some() {
        "group does not exist"
    } else {
        "group namespace does not exist"
    };
    Ok(plain_text_http_response(StatusCode::NOT_FOUND, message))
}

pub(crate) async fn remove_rule_namespace(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    remove_rule_groups(&state, request, &namespace, None).await
}

pub(crate) async fn remove_rule_group(
    State(state): SharedState,
    Path((namespace, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    remove_rule_groups(&state, request, &namespace, Some(&name)).await
}

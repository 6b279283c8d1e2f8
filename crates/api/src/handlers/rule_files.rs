//! Mimir's rule group API: `/config/v1/rules`. Changes apply to all nodes, and each tenant has its own
//! groups.

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};
use model::TenantId;

use crate::endpoints::{GET, Parameter, ResponseMedia, RouteTable, in_path};
use crate::error::ApiError;
use crate::http::body::read_limited;
use crate::params::tenant;
use crate::state::{ApiState, Namespaces, RuleStore, SharedState};

/// The most bytes of a name: it becomes a part of a key.
const MAX_NAME: usize = 1024;

const NAMESPACE: &[Parameter] = &[in_path("namespace", "team")];
const GROUP: &[Parameter] = &[in_path("namespace", "team"), in_path("group", "g")];

/// Adds the paths of the API, and the same below `/prometheus`, where `mimirtool` looks for them.
pub(crate) fn paths(table: RouteTable) -> RouteTable {
    ["", "/prometheus"].into_iter().fold(table, |table, prefix| {
        let path = |path: &str| format!("{prefix}/config/v1/rules{path}");
        table
            .add(
                &path(""),
                GET,
                &[],
                ResponseMedia::Yaml,
                "Rule groups stored through the API, by namespace, as in Mimir",
                get(all),
            )
            .add(
                &path("/{namespace}"),
                &["GET", "POST", "DELETE"],
                NAMESPACE,
                ResponseMedia::Yaml,
                "The rule groups of a namespace; POST stores one group, DELETE removes all",
                get(of_namespace).post(set).delete(remove_namespace),
            )
            .add(
                &path("/{namespace}/{group}"),
                &["GET", "DELETE"],
                GROUP,
                ResponseMedia::Yaml,
                "A rule group stored through the API; DELETE removes it",
                get(one).delete(remove_group),
            )
    })
}

fn plain(status: StatusCode, text: &str) -> Response {
    (status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], format!("{text}\n")).into_response()
}

fn accepted() -> Response {
    let body = r#"{"status":"success","data":null,"errorType":"","error":""}"#;
    (StatusCode::ACCEPTED, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn yaml(text: String) -> Response {
    ([(header::CONTENT_TYPE, "application/yaml")], text).into_response()
}

/// A name that a path could not take for another one.
fn check(what: &str, name: &str) -> Result<(), ApiError> {
    let climbs = name.split('/').any(|part| part == "..") || name.starts_with('/');
    if name.is_empty() || climbs {
        return Err(ApiError::bad_data(format!("invalid {what}: path traversal not allowed")));
    }
    if name.len() > MAX_NAME {
        return Err(ApiError::bad_data(format!("invalid {what}: longer than {MAX_NAME} bytes")));
    }
    Ok(())
}

/// The store and whose request this is.
fn asked<'s>(
    state: &'s ApiState,
    request: &http::request::Parts,
) -> Result<(&'s dyn RuleStore, TenantId), ApiError> {
    let rules =
        state.rules.as_ref().ok_or_else(|| ApiError::not_implemented("rule evaluation on this node"))?;
    Ok((&*rules.store, tenant(request, state)?))
}

/// The groups of whoever asks; `None` where no rules are evaluated.
fn groups(state: &ApiState, request: Request) -> Result<Option<Namespaces>, ApiError> {
    if state.rules.is_none() {
        return Ok(None);
    }
    let (store, tenant) = asked(state, &request.into_parts().0)?;
    Ok(Some(store.list(&tenant)?))
}

fn listed(namespaces: &Namespaces) -> Response {
    let mut out = String::new();
    for (namespace, groups) in namespaces {
        out.push_str(&ruler::yaml_text(namespace));
        out.push_str(":\n");
        groups.iter().for_each(|group| out.push_str(&group.to_yaml(2)));
    }
    yaml(if out.is_empty() { "{}\n".to_owned() } else { out })
}

pub(crate) async fn all(State(state): SharedState, request: Request) -> Result<Response, ApiError> {
    Ok(listed(&groups(&state, request)?.unwrap_or_default()))
}

pub(crate) async fn of_namespace(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let mut all = groups(&state, request)?.unwrap_or_default();
    all.retain(|name, _| *name == namespace);
    Ok(listed(&all))
}

pub(crate) async fn one(
    State(state): SharedState,
    Path((namespace, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    let Some(mut all) = groups(&state, request)? else { return Ok(listed(&Namespaces::new())) };
    let found = all.remove(&namespace).unwrap_or_default();
    Ok(match found.iter().find(|group| group.name == name) {
        Some(group) => yaml(group.to_document()),
        None => plain(StatusCode::NOT_FOUND, "group does not exist"),
    })
}

pub(crate) async fn set(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    check("namespace", &namespace)?;
    let (parts, body) = request.into_parts();
    let (store, tenant) = asked(&state, &parts)?;
    let settings = &state.settings;
    let body = read_limited(body, settings.max_form_bytes, settings.body_timeout).await?;
    let Ok(text) = std::str::from_utf8(&body) else {
        return Ok(plain(StatusCode::BAD_REQUEST, "unable to decode rule group"));
    };
    let group = match ruler::parse_group(text, &state.frontend.config().parser) {
        Ok(group) => group,
        Err(errors) => return Ok(plain(StatusCode::BAD_REQUEST, &errors.join(", "))),
    };
    check("groupname", &group.name)?;
    store.set(&tenant, &namespace, group).await?;
    Ok(accepted())
}

async fn remove(
    state: &ApiState,
    request: Request,
    namespace: &str,
    group: Option<&str>,
) -> Result<Response, ApiError> {
    let (store, tenant) = asked(state, &request.into_parts().0)?;
    if store.remove(&tenant, namespace, group).await? {
        return Ok(accepted());
    }
    let what = if group.is_some() { "group does not exist" } else { "group namespace does not exist" };
    Ok(plain(StatusCode::NOT_FOUND, what))
}

pub(crate) async fn remove_namespace(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    remove(&state, request, &namespace, None).await
}

pub(crate) async fn remove_group(
    State(state): SharedState,
    Path((namespace, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    remove(&state, request, &namespace, Some(&name)).await
}

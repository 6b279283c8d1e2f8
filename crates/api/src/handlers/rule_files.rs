//! Mimir's rule group API: `/config/v1/rules`. Changes apply to all nodes, and each tenant has its
//! own groups.

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use definitions::{Key, Kind};
use http::request::Parts;
use http::{StatusCode, header};

use super::definitions::{Editor, REGIONS_PARAMETER, no_store_error, read_shared, shares};
use super::source_tenants::{
    check_caller_reads_source_tenants, check_source_tenants_are_readable, is_operator,
};
use crate::endpoints::{GET, Parameter, ResponseMedia, RouteTable, path_param};
use crate::error::ApiError;
use crate::http::audit::AuditedParams;
use crate::http::body::read_body_limited;
use crate::http::work_bounds::WorkBound;
use crate::params::{Params, resolve_request_tenant};
use crate::state::{ApiState, Namespaces, RuleStore, SharedState};

/// The maximum length in bytes of the name of a rule namespace or rule group, which becomes part of
/// a storage key.
const MAX_NAME_BYTES: usize = 1024;

const NAMESPACE: &[Parameter] = &[path_param("namespace", "team"), REGIONS_PARAMETER];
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

fn http_202_success_response(warnings: &[String]) -> Response {
    let warnings = match warnings {
        [] => String::new(),
        _ => format!(r#","warnings":{}"#, serde_json::json!(warnings)),
    };
    let body = format!(r#"{{"status":"success","data":null,"errorType":"","error":""{warnings}}}"#);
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
pub(super) fn validate_namespace_or_group_name(kind: &str, name: &str) -> Result<(), ApiError> {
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

fn rule_store(state: &ApiState) -> Result<&dyn RuleStore, ApiError> {
    let store = state.rules.as_ref().map(|rules| &*rules.store);
    store.ok_or_else(|| no_store_error("rules"))
}

/// Returns the rule groups of the request's tenant: this cluster's, and the shared ones that it
/// lacks, which an edit here changes too. An empty `namespace` or `name` stands for all.
async fn tenant_rule_groups(
    state: &ApiState,
    request: &Parts,
    (namespace, name): (&str, &str),
) -> Result<Namespaces, ApiError> {
    let tenant = resolve_request_tenant(request, state)?;
    let mut namespaces = match &state.rules {
        Some(rules) => rules.store.list_rule_groups(&tenant)?,
        None => Namespaces::new(),
    };
    namespaces.retain(|it, _| namespace.is_empty() || it == namespace);

    let pattern = Key::of_rule_group(tenant.as_str(), namespace, name);
    for (key, text) in read_shared(state, &pattern, false).await? {
        let mut groups = namespaces.get(&key.namespace).into_iter().flatten();
        if groups.any(|group| group.name == key.name) {
            continue;
        }
        let text = String::from_utf8_lossy(&text);
        match ruler::parse_rule_group(&text, &state.frontend.config().parser) {
            Ok(group) => namespaces.entry(key.namespace).or_default().push(group),
            Err(errors) => {
                let error = errors.join("; ");
                tracing::error!(definition = %key, error, "failed to list a shared rule group");
            }
        }
    }
    Ok(namespaces)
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
    request: Parts,
) -> Result<Response, ApiError> {
    let namespaces = tenant_rule_groups(&state, &request, ("", "")).await?;
    Ok(rule_namespaces_response(&namespaces))
}

pub(crate) async fn get_rule_namespace(
    State(state): SharedState,
    Path(namespace): Path<String>,
    request: Parts,
) -> Result<Response, ApiError> {
    let namespaces = tenant_rule_groups(&state, &request, (&namespace, "")).await?;
    Ok(rule_namespaces_response(&namespaces))
}

pub(crate) async fn get_rule_group(
    State(state): SharedState,
    Path((namespace, name)): Path<(String, String)>,
    request: Parts,
) -> Result<Response, ApiError> {
    if state.rules.is_none() && !shares(&state, Kind::RuleGroup) {
        return Ok(rule_namespaces_response(&Namespaces::new()));
    }
    let mut namespaces = tenant_rule_groups(&state, &request, (&namespace, &name)).await?;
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
    if !shares(&state, Kind::RuleGroup) {
        rule_store(&state)?;
    }
    let (parts, body) = request.into_parts();
    let tenant = resolve_request_tenant(&parts, &state)?;
    let editor = Editor::of_request(&state, &parts, &Params::from_url(&parts.uri)?)?;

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
    let key = Key::of_rule_group(tenant.as_str(), &namespace, &group.name);
    let is_shared = editor.stores_shared(&key).await?;
    if let Some(sources) = group.source_tenant_union().map_err(ApiError::bad_data)? {
        audited.record("source_tenants", &sources);
        match is_shared {
            // Each region applies its own `allowed_source_tenants`.
            true => check_caller_reads_source_tenants(&state, &parts, &tenant, &sources)?,
            false => check_source_tenants_are_readable(&state, &parts, &tenant, &sources)?,
        }
    }
    if is_shared {
        let text = group.to_yaml_document().into_bytes();
        return Ok(http_202_success_response(&editor.store(key, text).await?));
    }
    let by_operator = is_operator(&state, &parts)?;
    (rule_store(&state)?.store_rule_group(&tenant, &namespace, group, by_operator)).await?;
    Ok(http_202_success_response(&[]))
}

async fn remove_rule_groups(
    state: &ApiState,
    request: Request,
    namespace: &str,
    group: Option<&str>,
) -> Result<Response, ApiError> {
    validate_namespace_or_group_name("namespace", namespace)?;
    let parts = request.into_parts().0;
    let tenant = resolve_request_tenant(&parts, state)?;
    let editor = Editor::of_request(state, &parts, &Params::from_url(&parts.uri)?)?;

    let pattern = Key::of_rule_group(tenant.as_str(), namespace, group.unwrap_or_default());
    let keys = match group {
        Some(_) => vec![pattern],
        None => Vec::from_iter(
            read_shared(state, &pattern, true)
                .await?
                .into_iter()
                .map(|it| it.0),
        ),
    };
    let (mut is_found, mut has_shared, mut warnings) = (false, false, Vec::new());
    for key in keys {
        if editor.deletes_shared(&key).await? {
            let outcome = editor.delete(key).await?;
            (is_found, has_shared) = (is_found || outcome.is_some(), true);
            warnings.extend(outcome.into_iter().flatten());
        }
    }
    let is_frontend = state.rules.is_none() && shares(state, Kind::RuleGroup);
    if !(is_frontend || has_shared && group.is_some()) {
        is_found |= (rule_store(state)?.remove_rule_groups(&tenant, namespace, group)).await?;
    }
    if is_found {
        warnings.sort();
        warnings.dedup();
        return Ok(http_202_success_response(&warnings));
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

//! Serves the web UI: one document and its assets, which the `web_ui` crate embeds. The last
//! segment of the URL selects the view. All links are relative, so it works under any path prefix.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use http::{HeaderMap, StatusCode, header};

use super::{dashboards, rules_preview, saved_dashboards, status, top_queries, user};
use crate::endpoints::{
    GET, POST, Parameter, ResponseMedia, RouteTable, optional_query_param, required_query_param,
};
use crate::http::access::AccessScope;
use crate::params::Params;
use crate::state::ApiState;

/// The path and description of each page of the web UI. `app.js` maps the same paths to their
/// views.
pub(crate) const PAGES: [(&str, &str); 25] = [
    ("/home", "Web UI: overall state"),
    ("/new-alert", "Web UI: alert editor with a preview"),
    ("/dashboards", "Web UI: dashboards"),
    ("/services", "Web UI: golden signals"),
    ("/slos", "Web UI: SLOs"),
    ("/metrics-browser", "Web UI: metrics of a job"),
    ("/top-queries", "Web UI: slow and frequent queries"),
    ("/routing", "Web UI: routing tree"),
    ("/graph", "Web UI: queries"),
    ("/cluster", "Web UI: nodes, shards and replicas"),
    ("/regions", "Web UI: regions"),
    ("/alerts", "Web UI: alerts"),
    ("/silences", "Web UI: silences"),
    ("/notifications", "Web UI: notification log"),
    ("/rules", "Web UI: rules"),
    ("/targets", "Web UI: targets"),
    ("/service-discovery", "Web UI: service discovery"),
    ("/tsdb-status", "Web UI: TSDB status"),
    ("/cardinality", "Web UI: cardinality explorer"),
    ("/rejections", "Web UI: rejected writes"),
    ("/ha-pairs", "Web UI: HA pairs"),
    ("/config", "Web UI: configuration"),
    ("/flags", "Web UI: flags"),
    ("/status", "Web UI: runtime information"),
    ("/manual", "Web UI: documentation"),
];

/// The Content-Security-Policy: scripts, styles and requests only from this server, nothing inline,
/// and no framing by other origins.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'";

/// Adds the endpoints that exist only for the web UI.
pub(crate) fn add_ui_routes(table: RouteTable) -> RouteTable {
    const DASHBOARD: &[Parameter] = &[
        optional_query_param("uid", "isobar-overview"),
        optional_query_param("name", "shop.json"),
        optional_query_param("overwrite", "false"),
    ];
    const MANUAL: &[Parameter] = &[optional_query_param("page", "README.md")];
    const TENANTS: &[Parameter] = &[optional_query_param("all_tenants", "true")];
    const PREVIEW: &[Parameter] = &[
        optional_query_param("group", "{name: g, rules: []}"),
        optional_query_param("namespace", "team"),
        optional_query_param("slo", ""),
        required_query_param("start", "1700000000"),
        required_query_param("end", "1700000060"),
    ];
    let json = ResponseMedia::Json;
    table
        .with_access_scope(AccessScope::Dashboards)
        .add_route(
            "/api/v1/dashboards",
            &["GET", "POST", "DELETE"],
            DASHBOARD,
            json,
            "The list of dashboards, or one of them; POST saves one, DELETE removes a saved one",
            get(dashboards::list_dashboards_or_get_by_uid)
                .post(saved_dashboards::save_dashboard)
                .delete(saved_dashboards::delete_dashboard),
        )
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/rules_preview",
            POST,
            PREVIEW,
            json,
            "The alerts that a rule group or an SLO would have produced in a time range",
            post(rules_preview::preview_rules),
        )
        .add_route(
            "/api/v1/manual",
            GET,
            MANUAL,
            json,
            "A page of the documentation, as Markdown",
            get(get_documentation_page),
        )
        .add_route(
            "/api/v1/status/ui",
            GET,
            &[],
            json,
            "Settings of the web UI",
            get(dashboards::get_ui_settings),
        )
        .add_route(
            "/api/v1/status/user",
            GET,
            &[],
            json,
            "The name of the user, and the tenants of each of their roles",
            get(user::get_user),
        )
        .add_route(
            "/api/v1/status/top_queries",
            GET,
            TENANTS,
            json,
            "The slowest and most frequent recent queries",
            get(top_queries::list_slowest_and_most_frequent_queries),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/status/usage",
            GET,
            &[],
            json,
            "Disk use and ingestion rate of each node",
            get(status::get_node_usage),
        )
        .add_route(
            "/api/v1/status/reload",
            GET,
            &[],
            json,
            "The error of the last reload",
            get(status::get_reload_error),
        )
        .with_access_scope(AccessScope::TenantAdmin)
}

/// Returns a documentation page as Markdown, or null if there is no such page.
async fn get_documentation_page(State(state): State<Arc<ApiState>>, params: Params) -> Response {
    let text = state
        .ui
        .as_ref()
        .and_then(|ui| ui.documentation_page(params.get("page")));
    crate::http::body::success_response(|out| out.push_str(&serde_json::json!(text).to_string()))
}

/// Returns the router for the static assets of the web UI.
pub(crate) fn asset_router(state: &ApiState) -> Router<Arc<ApiState>> {
    let assets = state
        .ui
        .as_ref()
        .map(|ui| ui.static_assets())
        .unwrap_or_default();
    assets
        .iter()
        .copied()
        .fold(Router::new(), |router, (path, media, text)| {
            let mut hasher = DefaultHasher::new();
            text.hash(&mut hasher);
            let etag = format!("W/\"{:x}\"", hasher.finish());
            router.route(
                path,
                get(async move |headers: HeaderMap| {
                    serve_static_asset(&headers, media, text, etag)
                }),
            )
        })
}

/// Redirects to the page `name` of the web UI, keeping the query string.
fn redirect_to_page(state: &ApiState, name: &str, query: Option<&str>) -> Redirect {
    let path = format!("{}/{name}", state.settings.external_path);
    match query {
        Some(query) => Redirect::to(&format!("{path}?{query}")),
        None => Redirect::to(&path),
    }
}

/// Redirects to the home page. A query string belongs to a link to the query page.
pub(crate) async fn redirect_to_home(
    State(state): State<Arc<ApiState>>,
    RawQuery(query): RawQuery,
) -> Redirect {
    let page = if query.is_some() { "graph" } else { "home" };
    redirect_to_page(&state, page, query.as_deref())
}

pub(crate) async fn redirect_to_query_page(
    State(state): State<Arc<ApiState>>,
    RawQuery(query): RawQuery,
) -> Redirect {
    redirect_to_page(&state, "graph", query.as_deref())
}

pub(crate) async fn serve_web_ui_html(State(state): State<Arc<ApiState>>) -> Response {
    let Some(ui) = &state.ui else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, ui.html_document()).into_response()
}

/// Serves a static asset. Browsers revalidate it by its `etag` on every use, so that a new version
/// takes effect immediately.
fn serve_static_asset(
    request: &HeaderMap,
    media: &'static str,
    text: &'static str,
    etag: String,
) -> Response {
    let is_cached = request
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .any(|tags| tags.as_bytes() == etag.as_bytes());
    let headers = [
        (header::CONTENT_TYPE, media.to_owned()),
        (header::CACHE_CONTROL, "no-cache".into()),
        (header::ETAG, etag),
    ];
    if is_cached {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else {
        (headers, text).into_response()
    }
}

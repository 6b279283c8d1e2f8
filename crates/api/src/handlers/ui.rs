//! Serves the web UI: one document and its assets, which the `web_ui` crate embeds. The last
//! segment of the URL selects the view. All links are relative, so it works under any path prefix.

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use http::{StatusCode, header};
use model::seam::QueryBudget;

use super::{
    dashboards, rules_preview, saved_dashboards, saved_mappings, status, stored_rules, top_queries,
    user,
};
use crate::encode::push_json_string;
use crate::endpoints::{
    GET, POST, Parameter, ResponseMedia, RouteTable, optional_query_param, required_query_param,
};
use crate::error::ApiError;
use crate::http::access::AccessScope;
use crate::http::body::success_response;
use crate::http::work_bounds::WorkBound;
use crate::params::{Params, ReadParams};
use crate::state::{ApiState, SharedState};

/// The path and description of each page of the web UI. `app.js` maps the same paths to their
/// views.
pub(crate) const PAGES: [(&str, &str); 28] = [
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
    ("/incident", "Web UI: what changed around an alert"),
    ("/alert-history", "Web UI: past alerts"),
    ("/silences", "Web UI: silences"),
    ("/notifications", "Web UI: notification log"),
    ("/rules", "Web UI: rules"),
    ("/definitions", "Web UI: shared definitions"),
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
        super::definitions::REGIONS_PARAMETER,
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
    const MAPPING: &[Parameter] = &[
        optional_query_param("name", "worker"),
        optional_query_param("mapping", r#"{"requests": "jobs_total"}"#),
        super::definitions::REGIONS_PARAMETER,
    ];
    const SLO: &[Parameter] = &[
        optional_query_param("slo", ""),
        optional_query_param("id", "shop-availability"),
        super::definitions::REGIONS_PARAMETER,
    ];
    const MARKDOWN: &[Parameter] = &[
        required_query_param("text", "# Shop"),
        optional_query_param("html", "false"),
    ];
    let json = ResponseMedia::Json;
    table
        .with_access_scope(AccessScope::Dashboards)
        .add_route(
            "/api/v1/dashboards",
            &["GET", "POST", "DELETE"],
            DASHBOARD,
            json,
            WorkBound::List,
            "The list of dashboards, or one of them; POST saves one, DELETE removes a saved one",
            get(dashboards::list_dashboards_or_get_by_uid)
                .post(saved_dashboards::save_dashboard)
                .delete(saved_dashboards::delete_dashboard),
        )
        .add_route(
            "/api/v1/mappings",
            &["GET", "POST", "DELETE"],
            MAPPING,
            json,
            WorkBound::List,
            "The saved mappings of services; POST saves one, DELETE removes one",
            get(saved_mappings::list_mappings)
                .post(saved_mappings::save_mapping)
                .delete(saved_mappings::delete_mapping),
        )
        .with_access_scope(AccessScope::Rules)
        .add_route(
            "/api/v1/stored_rules",
            GET,
            &[],
            json,
            WorkBound::List,
            "The names of the stored rule groups, and the stored SLOs",
            get(stored_rules::list_stored_rules),
        )
        .add_route(
            "/api/v1/slos",
            &["POST", "DELETE"],
            SLO,
            json,
            WorkBound::Input,
            "POST stores a file with one SLO; DELETE removes a stored SLO",
            post(stored_rules::store_slo).delete(stored_rules::delete_slo),
        )
        .add_route(
            "/api/v1/rules_end_wait",
            POST,
            &[],
            json,
            WorkBound::Input,
            "Ends the wait of the tenant's rules after an outage",
            post(super::rules::end_wait),
        )
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/markdown",
            POST,
            MARKDOWN,
            json,
            WorkBound::Query,
            "Markdown or HTML as sanitised HTML",
            post(render_markdown),
        )
        .add_route(
            "/api/v1/rules_preview",
            POST,
            PREVIEW,
            json,
            WorkBound::Query,
            "The alerts that a rule group or an SLO would have produced in a time range",
            post(rules_preview::preview_rules),
        )
        .add_route(
            "/api/v1/manual",
            GET,
            MANUAL,
            json,
            WorkBound::Input,
            "A page of the documentation, as Markdown",
            get(get_documentation_page),
        )
        .add_route(
            "/api/v1/status/ui",
            GET,
            &[],
            json,
            WorkBound::Input,
            "Settings of the web UI",
            get(dashboards::get_ui_settings),
        )
        .add_route(
            "/api/v1/status/user",
            GET,
            &[],
            json,
            WorkBound::Input,
            "The name of the user, and the tenants of each of their roles",
            get(user::get_user),
        )
        .add_route(
            "/api/v1/status/top_queries",
            GET,
            TENANTS,
            json,
            WorkBound::List,
            "The slowest and most frequent recent queries",
            get(top_queries::list_slowest_and_most_frequent_queries),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/status/usage",
            GET,
            &[],
            json,
            WorkBound::List,
            "Disk use and ingestion rate of each node",
            get(status::get_node_usage),
        )
        .add_route(
            "/api/v1/status/reload",
            GET,
            &[],
            json,
            WorkBound::Input,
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
    success_response(|out| out.push_str(&serde_json::json!(text).to_string()))
}

/// Returns `text`, which is Markdown or with `html=true` HTML, as sanitised HTML.
async fn render_markdown(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let ui = state
        .ui
        .clone()
        .ok_or_else(|| ApiError::not_implemented("the web UI"))?;
    let is_html = params.parse_bool_flag("html")?;
    let options = query::Options::for_tenant(params.tenant());
    let render = move |budget: &QueryBudget| ui.to_safe_html(params.get("text"), is_html, budget);
    let html =
        (state.local_frontend).run_as_query("markdown", "Markdown".to_owned(), &options, render);
    let html = html.await?;
    let html = html.map_err(|reason| ApiError::invalid_parameter("text", reason))?;
    Ok(success_response(|out| push_json_string(out, &html)))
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

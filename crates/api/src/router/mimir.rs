//! Mimir's layout of paths, for clients that recognize Mimir by it.
//!
//! The root cannot have this layout: there, `/api/v1/alerts` is Prometheus's list of alerts, and
//! Grafana takes a server that has `/api/v2/status` for a plain Alertmanager.
//!
//! These routes are nested, which removes the prefix from the request. Handlers, and the nodes to
//! which they forward it, therefore see the same paths as at the root.

use axum::Router;
use axum::routing::{get, post};

use super::alerting::add_alertmanager_routes_under;
use super::parameters::{NO_PARAMETERS, OWN_REGION_ONLY, RULES};
use super::{Routes, add_query_routes};
use crate::endpoints::{GET, POST, ResponseMedia, RouteTable};
use crate::handlers::alertmanager::tenant_config;
use crate::handlers::{cardinality, management, otlp, region, remote_write, rule_files, status};
use crate::http::access::AccessScope;
use crate::http::work_bounds::WorkBound;

/// Returns the query API under `/prometheus`, and under `/mimir` what Mimir serves at its root.
pub(super) fn mimir_routes() -> Routes {
    let query_api = prometheus_prefix_routes().into_parts().1;
    let mimir_root = mimir_root_routes().into_parts().1;
    Router::new()
        .nest("/prometheus", query_api.clone())
        .nest("/mimir", mimir_root.nest("/prometheus", query_api))
}

fn table_with_build_info() -> RouteTable {
    RouteTable::with_path_prefix("")
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/status/buildinfo",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Versions, and the features that Mimir's clients look for",
            get(status::get_mimir_build_info),
        )
}

fn prometheus_prefix_routes() -> RouteTable {
    cardinality::add_cardinality_routes(add_query_routes(table_with_build_info()))
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/rules",
            GET,
            RULES,
            ResponseMedia::Json,
            WorkBound::List,
            "Rules with their health and their alerts",
            get(region::lists::list_rules),
        )
        .add_route(
            "/api/v1/alerts",
            GET,
            OWN_REGION_ONLY,
            ResponseMedia::Json,
            WorkBound::List,
            "Pending and firing alerts",
            get(region::lists::list_alerts),
        )
}

fn mimir_root_routes() -> RouteTable {
    let table = table_with_build_info()
        .add_route(
            "/ready",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Text,
            WorkBound::Input,
            "Readiness check",
            get(management::readiness_check),
        )
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            "/api/v1/alerts",
            &["GET", "POST", "DELETE"],
            NO_PARAMETERS,
            ResponseMedia::Yaml,
            WorkBound::List,
            "The tenant's Alertmanager configuration",
            get(tenant_config::get_tenant_config)
                .post(tenant_config::set_tenant_config)
                .delete(tenant_config::delete_tenant_config),
        )
        .with_access_scope(AccessScope::TenantWrite)
        .add_route_with_status(
            204,
            "/api/v1/push",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Write,
            "Remote write",
            post(remote_write::receive_remote_write),
        )
        .add_route(
            "/otlp/v1/metrics",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Protobuf,
            WorkBound::Write,
            "OTLP metrics receiver",
            post(otlp::receive_otlp_metrics),
        );
    let table = rule_files::add_rule_group_routes(table.with_access_scope(AccessScope::Rules));
    add_alertmanager_routes_under(table, "/alertmanager")
}

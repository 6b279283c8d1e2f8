//! The HTTP router. It serves every path that clients of Prometheus, Alertmanager or Mimir call, so
//! they never get a 404.

mod alerting;
pub(crate) mod forwarded;
mod mimir;
mod parameters;

use std::sync::Arc;

use axum::extract::State;
use axum::handler::Handler;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, delete, get, post};
use axum::{Router, middleware};
use http::request::Parts;
use http::{StatusCode, header};

use crate::endpoints::{
    Endpoint, GET, GET_OR_POST, POST, POST_OR_PUT, ResponseMedia, RouteTable, optional_query_param,
    render_openapi,
};
use crate::handlers::alertmanager::tenant_config;
use crate::handlers::{
    admin, backfill, backup, cardinality, changes, cluster, explain, features, federate, import,
    management, notifications, otlp, profiles, query, region, remote_read, remote_write,
    rule_files, rules, search, status, targets, ui, unimplemented,
};
use crate::http::access::AccessScope;
use crate::http::audit::AccessLog;
use crate::http::work_bounds::{RequestMemory, WorkBound};
use crate::http::{admission, layers};
use crate::rejections::unauthorized;
use crate::single_tenant::TenantNameCheck;
use crate::state::{ApiState, Settings};
use crate::write_protocol::OTLP_GRPC_PATH;
use alerting::{add_alerting_routes, add_alertmanager_routes};
use parameters::{
    BACKFILL, CHANGES, DELETE_SERIES, DRAIN, EXEMPLARS, EXPLAIN, EXPRESSION, FEDERATE, ID, INSTANT,
    LABEL_NAMES, LABEL_VALUES, LIMIT, METADATA, MOVE, NO_PARAMETERS, NODE, OWN_REGION_ONLY, POOL,
    PROFILE, RANGE, REBALANCE, RECOVER, RELABEL, RELEASE_SNAPSHOT, RULES, SEARCH, SEARCH_VALUES,
    SERIES, SETTINGS, SNAPSHOT, TARGETS, TARGETS_METADATA, TRANSFER,
};

/// Builds the router of the whole HTTP interface. Must be called inside a Tokio runtime.
pub fn build_router(state: ApiState) -> Router {
    let prefix = state.settings.route_prefix.clone();
    let state = Arc::new(state);
    let guard = admission::Guard {
        state: Arc::clone(&state),
        access_log: Arc::new(AccessLog::new(state.metrics.audit_lines_suppressed.clone())),
    };
    guard.init_web_config_reload_reporting();
    tokio::spawn(admission::run_jwt_key_refresh_loop(Arc::downgrade(&state)));
    tokio::spawn(unauthorized::run_notice_loop(Arc::downgrade(&state)));
    tokio::spawn(region::silence_repair::run_silence_repair_loop(
        Arc::downgrade(&state),
    ));

    let gate =
        middleware::from_fn_with_state(Arc::clone(&state), layers::reject_requests_unless_ready);
    let served = readiness_gated_routes()
        .into_parts()
        .1
        .merge(mimir::mimir_routes())
        .layer(gate.clone())
        .merge(routes_served_before_ready().into_parts().1)
        .merge(crate::handlers::ui_assets::asset_router(&state));
    let prefixed = if prefix.is_empty() {
        served
    } else {
        nest_routes_under_prefix(&prefix, served)
    };
    // The gRPC routes are served without the route prefix, because a gRPC client cannot add one to
    // the path.
    prefixed
        .merge(grpc_routes().into_parts().1.layer(gate))
        .fallback(redirect_to_clean_path_or_404)
        .layer(axum::Extension(TenantNameCheck(Arc::clone(&state))))
        .layer(axum::Extension(Arc::new(RequestMemory::new(
            &state.settings,
            state.metrics.clone(),
        ))))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&state),
            region::validate_frontend_request_and_add_cluster_id_header,
        ))
        .layer(middleware::from_fn_with_state(
            guard,
            admission::admission_middleware,
        ))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&state),
            layers::add_cors_gzip_and_nosniff,
        ))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&state),
            layers::record_request_metrics,
        ))
        .with_state(state)
}

/// Returns every endpoint of the HTTP interface, without the route prefix. The static assets of the
/// web UI and the copies of endpoints in Mimir's layout are not included.
pub fn all_http_endpoints() -> Vec<Endpoint> {
    let mut endpoints = readiness_gated_routes().into_parts().0;
    endpoints.extend(routes_served_before_ready().into_parts().0);
    endpoints
}

type Routes = Router<Arc<ApiState>>;

/// Nests the `served` routes under the route prefix, and redirects the root path to that prefix.
fn nest_routes_under_prefix(prefix: &str, served: Routes) -> Routes {
    let target = format!("{prefix}/");
    let redirect = async move || Redirect::to(&target);
    Router::new()
        .nest(prefix, served)
        .route(&format!("{prefix}/"), get(ui::redirect_to_home))
        .route("/", get(redirect))
}

async fn serve_openapi_yaml(State(state): State<Arc<ApiState>>) -> Response {
    let text = render_openapi(&all_http_endpoints(), &state.build.isobar_version);
    let headers = [(header::CONTENT_TYPE, "application/yaml; charset=utf-8")];
    (StatusCode::OK, headers, text).into_response()
}

/// Redirects a path with doubled or trailing slashes, as Prometheus does. Serving it directly would
/// bypass the rules of a proxy that match paths.
async fn redirect_to_clean_path_or_404(
    State(state): State<Arc<ApiState>>,
    request: Parts,
) -> Response {
    let path = request.uri.path();
    let clean: String = path
        .split('/')
        .filter(|part| !part.is_empty())
        .flat_map(|part| ["/", part])
        .collect();
    let Settings {
        route_prefix,
        external_path,
        ..
    } = &state.settings;
    let route = clean
        .strip_prefix(route_prefix)
        .filter(|route| route.is_empty() || route.starts_with('/'));
    // Avoid an open redirect: browsers treat a backslash as a slash, and `//host` as another
    // server.
    let Some(route) = route.filter(|_| clean != path && !path.contains('\\')) else {
        crate::rejections::sender::record_write_to_unknown_path(&state, &request);
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    };

    let route = if route.is_empty() { "/" } else { route };
    let query = request.uri.query().unwrap_or("");
    let separator = if query.is_empty() { "" } else { "?" };
    Redirect::temporary(&format!("{external_path}{route}{separator}{query}")).into_response()
}

/// Routes GET and form POST requests to `handler`.
fn route_get_or_post<H, T>(handler: H) -> MethodRouter<Arc<ApiState>>
where
    H: Handler<T, Arc<ApiState>> + Clone,
    T: 'static,
{
    get(handler.clone()).post(handler)
}

/// Routes POST and PUT requests to `handler`.
fn route_post_or_put<H, T>(handler: H) -> MethodRouter<Arc<ApiState>>
where
    H: Handler<T, Arc<ApiState>> + Clone,
    T: 'static,
{
    post(handler.clone()).put(handler)
}

/// Returns the routes that respond with 503 during startup and shutdown.
fn readiness_gated_routes() -> RouteTable {
    let table =
        cardinality::add_cardinality_routes(add_query_routes(RouteTable::with_path_prefix("")));
    let table = import::add_import_routes(add_write_routes(table));
    let table = ui::add_ui_routes(add_status_routes(table));
    let table = add_rule_and_alert_routes(table);
    let table = crate::handlers::definitions::add_definition_routes(table);
    backup::add_backup_routes(add_admin_routes(table))
}

fn add_query_routes(table: RouteTable) -> RouteTable {
    table
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/query",
            GET_OR_POST,
            INSTANT,
            ResponseMedia::Json,
            WorkBound::Query,
            "Evaluates an instant query",
            route_get_or_post(query::serve_instant_query),
        )
        .add_route(
            "/api/v1/query_range",
            GET_OR_POST,
            RANGE,
            ResponseMedia::Json,
            WorkBound::Query,
            "Evaluates a range query",
            route_get_or_post(query::serve_range_query),
        )
        .add_route(
            "/api/v1/query_exemplars",
            GET_OR_POST,
            EXEMPLARS,
            ResponseMedia::Json,
            WorkBound::Query,
            "Exemplars of the series that an expression selects",
            route_get_or_post(query::query_exemplars),
        )
        .add_route(
            "/api/v1/query_explain",
            GET_OR_POST,
            EXPLAIN,
            ResponseMedia::Json,
            WorkBound::Query,
            "The execution plan of a query, and its cost by step, shard and region",
            route_get_or_post(explain::query_explain),
        )
        .add_route(
            "/api/v1/changes",
            GET_OR_POST,
            CHANGES,
            ResponseMedia::Json,
            WorkBound::Query,
            "What changed in a period, compared with a baseline",
            route_get_or_post(changes::find_changes),
        )
        .add_route(
            "/api/v1/entities",
            GET_OR_POST,
            SERIES,
            ResponseMedia::Json,
            WorkBound::Query,
            "The service, workload, pod and node that each series belongs to",
            route_get_or_post(changes::list_entities),
        )
        .add_route(
            "/api/v1/region",
            GET_OR_POST,
            NO_PARAMETERS,
            ResponseMedia::Bytes,
            WorkBound::Query,
            "Internal endpoint that a multi-region frontend queries",
            post(region::serve_query_from_multi_region_frontend).get(region::probe_region),
        )
        .add_route(
            "/api/v1/format_query",
            GET_OR_POST,
            EXPRESSION,
            ResponseMedia::Json,
            WorkBound::Input,
            "An expression in canonical form",
            route_get_or_post(query::format_query),
        )
        .add_route(
            "/api/v1/parse_query",
            GET_OR_POST,
            EXPRESSION,
            ResponseMedia::Json,
            WorkBound::Input,
            "The syntax tree of an expression",
            route_get_or_post(query::parse_query),
        )
        .add_route(
            "/api/v1/series",
            GET_OR_POST,
            SERIES,
            ResponseMedia::Json,
            WorkBound::Query,
            "Label sets of series",
            route_get_or_post(query::list_series),
        )
        .add_route(
            "/api/v1/labels",
            GET_OR_POST,
            LABEL_NAMES,
            ResponseMedia::Json,
            WorkBound::Query,
            "Label names",
            route_get_or_post(query::list_label_names),
        )
        .add_route(
            "/api/v1/label/{name}/values",
            GET,
            LABEL_VALUES,
            ResponseMedia::Json,
            WorkBound::Query,
            "Values of a label",
            get(query::list_label_values),
        )
        .add_route(
            "/api/v1/metadata",
            GET,
            METADATA,
            ResponseMedia::Json,
            WorkBound::Query,
            "Type, help and unit of metric families",
            get(query::list_metadata),
        )
        .add_route(
            "/api/v1/search/metric_names",
            GET_OR_POST,
            SEARCH,
            ResponseMedia::JsonLines,
            WorkBound::Query,
            "Metric names that match a search",
            route_get_or_post(search::search_metric_names),
        )
        .add_route(
            "/api/v1/search/label_names",
            GET_OR_POST,
            SEARCH,
            ResponseMedia::JsonLines,
            WorkBound::Query,
            "Label names that match a search",
            route_get_or_post(search::search_label_names),
        )
        .add_route(
            "/api/v1/search/label_values",
            GET_OR_POST,
            SEARCH_VALUES,
            ResponseMedia::JsonLines,
            WorkBound::Query,
            "Values of a label that match a search",
            route_get_or_post(search::search_label_values),
        )
        .add_route(
            "/api/v1/read",
            POST,
            OWN_REGION_ONLY,
            ResponseMedia::Protobuf,
            WorkBound::Query,
            "Remote read: raw samples, or a stream of chunks",
            post(remote_read::serve_remote_read),
        )
        .add_route(
            "/federate",
            GET,
            FEDERATE,
            ResponseMedia::Text,
            WorkBound::Query,
            "The latest samples of series, for a federating Prometheus",
            get(federate::serve_federate),
        )
}

fn add_write_routes(table: RouteTable) -> RouteTable {
    table
        .with_access_scope(AccessScope::TenantWrite)
        .add_route_with_status(
            204,
            "/api/v1/write",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Write,
            "Remote write",
            post(remote_write::receive_remote_write),
        )
        .add_route_with_status(
            204,
            "/api/v1/push",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Write,
            "Remote write, at Mimir's path",
            post(remote_write::receive_remote_write),
        )
        .add_route_with_status(
            204,
            "/api/prom/push",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Write,
            "Remote write, at Cortex's path",
            post(remote_write::receive_remote_write),
        )
        .add_route_with_status(
            204,
            "/api/v1/receive",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Write,
            "Remote write, at Thanos's path",
            post(remote_write::receive_remote_write),
        )
        .add_route(
            "/api/v1/otlp/v1/metrics",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Protobuf,
            WorkBound::Write,
            "OTLP metrics receiver",
            post(otlp::receive_otlp_metrics),
        )
        .add_route(
            "/otlp/v1/metrics",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Protobuf,
            WorkBound::Write,
            "OTLP metrics receiver, at Mimir's path",
            post(otlp::receive_otlp_metrics),
        )
        .add_route(
            "/v1/metrics",
            POST,
            NO_PARAMETERS,
            ResponseMedia::Protobuf,
            WorkBound::Write,
            "OTLP metrics receiver, at the path that SDKs append to an endpoint",
            post(otlp::receive_otlp_metrics),
        )
}

/// Returns the OTLP gRPC route. It is not part of [`all_http_endpoints`], which lists only plain
/// HTTP endpoints.
fn grpc_routes() -> RouteTable {
    let summary = "OTLP metrics receiver over gRPC";
    let handler = post(otlp::grpc::receive_otlp_grpc_metrics);
    RouteTable::with_path_prefix("")
        .with_access_scope(AccessScope::TenantWrite)
        .add_route(
            OTLP_GRPC_PATH,
            POST,
            NO_PARAMETERS,
            ResponseMedia::Protobuf,
            WorkBound::Write,
            summary,
            handler,
        )
}

fn add_status_routes(table: RouteTable) -> RouteTable {
    table
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            "/api/v1/targets",
            GET,
            TARGETS,
            ResponseMedia::Json,
            WorkBound::List,
            "Scrape targets",
            get(region::lists::list_targets),
        )
        .add_route(
            "/api/v1/targets/metadata",
            GET,
            TARGETS_METADATA,
            ResponseMedia::Json,
            WorkBound::List,
            "Metric metadata by target",
            get(targets::list_target_metadata),
        )
        .add_route(
            "/api/v1/targets/relabel_steps",
            GET,
            RELABEL,
            ResponseMedia::Json,
            WorkBound::List,
            "The labels after each relabeling rule of a scrape pool",
            get(targets::get_relabel_steps),
        )
        .add_route(
            "/api/v1/scrape_pools",
            GET,
            OWN_REGION_ONLY,
            ResponseMedia::Json,
            WorkBound::List,
            "Names of the scrape pools",
            get(region::lists::list_scrape_pools),
        )
        .add_route(
            "/api/v1/scrape_pools/config",
            GET,
            POOL,
            ResponseMedia::Json,
            WorkBound::List,
            "The configuration of a scrape pool",
            get(targets::get_scrape_pool_config),
        )
        .add_route(
            "/api/v1/federation/regions",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Region names for the parameter region[]",
            get(region::list_region_names),
        )
        .add_route(
            "/api/v1/features",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Features that this server supports",
            get(features::list_features),
        )
        .add_route(
            "/api/v1/openapi.yaml",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Yaml,
            WorkBound::List,
            "This table as an OpenAPI document",
            get(serve_openapi_yaml),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/status/config",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::List,
            "The active configuration, with secrets masked",
            get(status::get_config),
        )
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            "/api/v1/status/runtimeinfo",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Runtime information",
            get(status::get_runtime_info),
        )
        .add_route(
            "/api/v1/status/buildinfo",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Versions",
            get(status::get_build_info),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/federation/status",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::List,
            "Region status; probes every endpoint",
            get(region::get_region_status),
        )
        .add_route(
            "/api/v1/status/flags",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Flags with their values",
            get(status::get_flags),
        )
        .add_route(
            "/api/v1/status/not_active",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Configured settings that have no effect in this version",
            get(status::list_inactive_settings),
        )
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            "/api/v1/status/tsdb",
            GET,
            LIMIT,
            ResponseMedia::Json,
            WorkBound::Query,
            "Cardinality of the series in memory",
            get(status::get_tsdb_status),
        )
        .add_route(
            "/api/v1/status/rejections",
            GET,
            const { &[optional_query_param("all_tenants", "true")] },
            ResponseMedia::Json,
            WorkBound::List,
            "Rejected writes and interleaved samples, of all nodes",
            get(crate::handlers::rejected_writes::list_rejected_writes),
        )
        .add_route(
            "/api/v1/status/ha",
            GET,
            const { &[optional_query_param("all_tenants", "true")] },
            ResponseMedia::Json,
            WorkBound::List,
            "HA pairs with their active replica and last failover",
            get(crate::handlers::ha::list_ha_pairs),
        )
        .add_route(
            "/api/v1/status/limits",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::List,
            "The limits of the tenant, and its usage of them",
            get(crate::handlers::limits::get_tenant_limits),
        )
        .add_route(
            "/api/v1/status/tsdb/blocks",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "TSDB blocks: always empty",
            get(unimplemented::serve_empty_tsdb_block_list),
        )
        .add_route(
            "/api/v1/status/self_metrics",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "The node's own metrics as JSON: always empty, see /metrics",
            get(unimplemented::serve_empty_json_list),
        )
        .add_route(
            "/api/v1/status/active_queries",
            GET,
            const { &[optional_query_param("all_tenants", "true")] },
            ResponseMedia::Json,
            WorkBound::List,
            "Active queries",
            get(query::list_active_queries),
        )
        .add_route_with_status(
            204,
            "/api/v1/status/active_queries/{id}",
            &["DELETE"],
            ID,
            ResponseMedia::Empty,
            WorkBound::Input,
            "Cancels a query",
            delete(query::cancel_query),
        )
}

fn add_rule_and_alert_routes(table: RouteTable) -> RouteTable {
    let table = add_alerting_routes(table)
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
            &["GET", "POST", "DELETE"],
            OWN_REGION_ONLY,
            ResponseMedia::Json,
            WorkBound::List,
            "Pending and firing alerts; also the tenant's Alertmanager configuration, as in Mimir",
            get(tenant_config::serve_alertmanager_config_or_alert_list)
                .post(tenant_config::set_tenant_config)
                .delete(tenant_config::delete_tenant_config),
        )
        .add_route(
            "/api/v1/rules_backfill",
            POST,
            BACKFILL,
            ResponseMedia::Json,
            WorkBound::Query,
            "Backfills recording rules over a time range",
            post(backfill::backfill_rules),
        )
        .add_route(
            "/api/v1/alertmanagers",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "External Alertmanagers that this node sends alerts to",
            get(rules::list_alertmanagers),
        );
    let table = rule_files::add_rule_group_routes(table.with_access_scope(AccessScope::Rules));
    add_alertmanager_routes(table)
}

fn add_admin_routes(table: RouteTable) -> RouteTable {
    table
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route_with_status(
            204,
            "/api/v1/admin/tsdb/delete_series",
            POST_OR_PUT,
            DELETE_SERIES,
            ResponseMedia::Empty,
            WorkBound::Operation,
            "Deletes samples (--web.enable-admin-api)",
            route_post_or_put(admin::delete_series),
        )
        .with_access_scope(AccessScope::Node)
        .add_route_with_status(
            204,
            "/api/v1/admin/tsdb/clean_tombstones",
            POST_OR_PUT,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Operation,
            "Immediately frees the disk space of deleted samples on this node (--web.enable-admin-api)",
            route_post_or_put(admin::clean_tombstones),
        )
        .add_route(
            "/api/v1/admin/tsdb/snapshot",
            POST_OR_PUT,
            SNAPSHOT,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Creates a snapshot of the whole cluster, which can start as a single node, under snapshots/ in this node's data \
             directory (--web.enable-admin-api or the operator token)",
            route_post_or_put(admin::create_snapshot),
        )
}

/// Adds the cluster routes. The status is also served during cluster discovery. Changes need
/// `--web.enable-admin-api` or the operator token.
fn add_cluster_routes(table: RouteTable) -> RouteTable {
    table
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/cluster/status",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Members, settings and shards of the cluster",
            get(cluster::get_cluster_status),
        )
        .add_route(
            "/api/v1/cluster/erasure",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Whether deleted samples have left the cluster's files, and which copies may still hold them",
            get(admin::get_erasure_status),
        )
        .add_route(
            "/api/v1/cluster/settings",
            POST,
            SETTINGS,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Changes cluster-wide settings, one parameter per setting (--web.enable-admin-api or the operator token)",
            post(cluster::change_cluster_settings),
        )
        .add_route(
            "/api/v1/cluster/transfer_leader",
            POST,
            TRANSFER,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Transfers the leadership of a shard to a node (--web.enable-admin-api or the operator token)",
            post(cluster::transfer_leader),
        )
        .add_route(
            "/api/v1/cluster/move",
            POST,
            MOVE,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Moves a shard replica from one node to another (--web.enable-admin-api or the operator token)",
            post(cluster::move_replica),
        )
        .add_route(
            "/api/v1/cluster/drain",
            POST,
            DRAIN,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Moves all replicas off a node and assigns it no new ones (--web.enable-admin-api or the operator token)",
            post(cluster::drain_node),
        )
        .add_route(
            "/api/v1/cluster/undrain",
            POST,
            NODE,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Allows replicas on a drained node again (--web.enable-admin-api or the operator token)",
            post(cluster::undrain_node),
        )
        .add_route(
            "/api/v1/cluster/rebalance",
            POST,
            REBALANCE,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Rebalances replicas now, or lists the planned moves (--web.enable-admin-api or the operator token)",
            post(cluster::rebalance_replicas),
        )
        .add_route(
            "/api/v1/cluster/recover",
            POST,
            RECOVER,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Removes lost nodes and recovers shards without a quorum (--web.enable-admin-api or the operator token)",
            post(cluster::recover_cluster),
        )
        .add_route(
            "/api/v1/cluster/remove",
            POST,
            NODE,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Removes a node from the cluster (--web.enable-admin-api or the operator token)",
            post(cluster::remove_node),
        )
        .add_route(
            "/api/v1/cluster/replace",
            POST,
            NODE,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Allows an empty node with the same name to replace a lost node (--web.enable-admin-api or the operator token)",
            post(cluster::replace_node),
        )
        .add_route(
            "/api/v1/cluster/release_snapshot",
            POST,
            RELEASE_SNAPSHOT,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Stops keeping objects in cold storage for a discarded snapshot (--web.enable-admin-api)",
            post(cluster::release_snapshot),
        )
}

/// Returns the routes that are also served during startup and shutdown.
fn routes_served_before_ready() -> RouteTable {
    let table = add_cluster_routes(RouteTable::with_path_prefix("").outside_connection_shares())
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/status/walreplay",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "WAL replay progress",
            get(status::get_wal_replay_status),
        )
        .add_route(
            "/api/v1/notifications",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Notifications shown at the top of the web UI",
            get(notifications::list_notifications),
        )
        .add_route(
            "/api/v1/notifications/live",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Events,
            WorkBound::Input,
            "Live stream of web UI notifications",
            get(notifications::stream_notifications),
        )
        .add_route(
            "/-/healthy",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Text,
            WorkBound::Input,
            "Health check",
            get(management::health_check),
        )
        .add_route(
            "/-/ready",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Text,
            WorkBound::Input,
            "Readiness check",
            get(management::readiness_check),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/-/reload",
            POST_OR_PUT,
            NO_PARAMETERS,
            ResponseMedia::Empty,
            WorkBound::Operation,
            "Reloads the configuration (--web.enable-lifecycle)",
            route_post_or_put(management::reload_config)
                .get(management::reject_method_other_than_post_or_put),
        )
        .add_route(
            "/-/quit",
            POST_OR_PUT,
            NO_PARAMETERS,
            ResponseMedia::Text,
            WorkBound::Operation,
            "Shuts the node down gracefully (--web.enable-lifecycle)",
            route_post_or_put(management::request_shutdown)
                .get(management::reject_method_other_than_post_or_put),
        )
        .add_route(
            "/metrics",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Text,
            WorkBound::Input,
            "The node's own metrics",
            get(management::serve_own_metrics),
        )
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/version",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::Input,
            "Version information, without the response envelope",
            get(management::get_version),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/debug/{*path}",
            GET,
            PROFILE,
            ResponseMedia::Protobuf,
            WorkBound::Operation,
            "CPU and heap profiles for pprof, for administrators",
            get(profiles::serve_profile),
        )
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Html,
            WorkBound::Input,
            "Redirects to the web UI",
            get(ui::redirect_to_home),
        )
        .add_route(
            "/query",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Html,
            WorkBound::Input,
            "Redirects to the web UI",
            get(ui::redirect_to_query_page),
        );
    ui::PAGES.iter().fold(table, |table, (path, summary)| {
        table.add_route(
            path,
            GET,
            NO_PARAMETERS,
            ResponseMedia::Html,
            WorkBound::Input,
            summary,
            get(ui::serve_web_ui_html),
        )
    })
}

//! The router. No path that clients of Prometheus, Alertmanager or Mimir call returns 404.

mod parameters;

use std::sync::Arc;

use axum::extract::State;
use axum::handler::Handler;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodFilter, MethodRouter, delete, get, post};
use axum::{Router, middleware};
use http::request::Parts;
use http::{StatusCode, header};

use crate::endpoints::{CHANGE, Endpoint, GET, POST, READ, ResponseMedia, RouteTable, openapi, optional};
use crate::handlers::alertmanager::forward::at_holder;
use crate::handlers::alertmanager::tenant_config;
use crate::handlers::{
    admin, alertmanager, backfill, backup, cardinality, cluster, explain, features, federate, import,
    management, notifications, otlp, query, read, region, rule_files, rules, search, status, targets, ui,
    unimplemented, write,
};
use crate::http::access::{AccessLog, AccessScope};
use crate::http::raw_urls::query_string;
use crate::http::{guard, layers};
use crate::state::{ApiState, Settings};
use parameters::{
    BACKFILL, DELETE_SERIES, DRAIN, EXEMPLARS, EXPLAIN, EXPRESSION, ID, INSTANT, JOURNAL, LIMIT, METADATA,
    MOVE, NAMES, NODE, NONE, OWN, POOL, PROFILE, RANGE, REBALANCE, RECOVER, RELABEL, ROUTES, RULES, SEARCH,
    SEARCH_VALUES, SELECT, SERIES, SETTINGS, SNAPSHOT, TARGETS, TARGETS_METADATA, TRANSFER, VALUES,
};

/// The whole HTTP interface over `state`. Must be called inside a runtime.
pub fn router(state: ApiState) -> Router {
    let prefix = state.settings.route_prefix.clone();
    let state = Arc::new(state);
    let guard = guard::Guard { state: Arc::clone(&state), journal: Arc::new(AccessLog::default()) };
    guard.begin();
    tokio::spawn(region::silence_repair::keep_repairing(Arc::downgrade(&state)));
    let gate = middleware::from_fn_with_state(Arc::clone(&state), layers::gate);
    let served = gated().parts().1.layer(gate.clone()).merge(always().parts().1).merge(ui::files());
    let all = if prefix.is_empty() { served } else { under(&prefix, served) };
    // A gRPC client cannot add a prefix to the path.
    all.merge(grpc().parts().1.layer(gate))
        .fallback(not_found)
        .layer(middleware::from_fn_with_state(Arc::clone(&state), region::handshake))
        .layer(middleware::from_fn_with_state(guard, guard::guard))
        .layer(middleware::from_fn_with_state(Arc::clone(&state), layers::headers))
        .layer(middleware::from_fn_with_state(Arc::clone(&state), layers::observe))
        .with_state(state)
}

/// Every path of the interface, without the route prefix and the files of the page.
pub fn endpoints() -> Vec<Endpoint> {
    let mut all = gated().parts().0;
    all.extend(always().parts().0);
    all
}

type Routes = Router<Arc<ApiState>>;

/// `served` under a prefix; the root redirects there.
fn under(prefix: &str, served: Routes) -> Routes {
    let target = format!("{prefix}/");
    let home = async move |State(state): State<Arc<ApiState>>| ui::to_page(&state, "graph", None);
    let redirect = async move || Redirect::to(&target);
    Router::new().nest(prefix, served).route(&format!("{prefix}/"), get(home)).route("/", get(redirect))
}

async fn openapi_yaml(State(state): State<Arc<ApiState>>) -> Response {
    let text = openapi(&endpoints(), &state.build.isobar_version);
    let headers = [(header::CONTENT_TYPE, "application/yaml; charset=utf-8")];
    (StatusCode::OK, headers, text).into_response()
}

/// Redirects a path with doubled or trailing slashes, as Prometheus does. Serving it directly would bypass the rules of a proxy
/// that match paths.
async fn not_found(State(state): State<Arc<ApiState>>, request: Parts) -> Response {
    let path = request.uri.path();
    let clean: String =
        path.split('/').filter(|part| !part.is_empty()).flat_map(|part| ["/", part]).collect();
    let Settings { route_prefix, external_path, .. } = &state.settings;
    let route = clean.strip_prefix(route_prefix).filter(|route| route.is_empty() || route.starts_with('/'));
    // Browsers take a backslash for a slash, and `//host` for another server.
    let Some(route) = route.filter(|_| clean != path && !path.contains('\\')) else {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    };
    let route = if route.is_empty() { "/" } else { route };
    let query = String::from_utf8_lossy(&query_string(&request)).into_owned();
    let separator = if query.is_empty() { "" } else { "?" };
    Redirect::temporary(&format!("{external_path}{route}{separator}{query}")).into_response()
}

/// GET and form POST.
fn both<H, T>(handler: H) -> MethodRouter<Arc<ApiState>>
where
    H: Handler<T, Arc<ApiState>> + Clone,
    T: 'static,
{
    get(handler.clone()).post(handler)
}

/// POST and PUT.
fn change<H, T>(handler: H) -> MethodRouter<Arc<ApiState>>
where
    H: Handler<T, Arc<ApiState>> + Clone,
    T: 'static,
{
    post(handler.clone()).put(handler)
}

/// Paths that answer 503 while the node starts or stops.
fn gated() -> RouteTable {
    let table = cardinality::paths(queries(RouteTable::under("")));
    let table = import::paths(writes(table));
    let table = ui::paths(states(table));
    let table = rules_and_alerts(table);
    backup::paths(admins(table))
}

fn queries(table: RouteTable) -> RouteTable {
    table
        .about(AccessScope::Answers)
        .add(
            "/api/v1/query",
            READ,
            INSTANT,
            ResponseMedia::Json,
            "Evaluates an instant query",
            both(query::query),
        )
        .add(
            "/api/v1/query_range",
            READ,
            RANGE,
            ResponseMedia::Json,
            "Evaluates a range query",
            both(query::query_range),
        )
        .add(
            "/api/v1/query_exemplars",
            READ,
            EXEMPLARS,
            ResponseMedia::Json,
            "Exemplars of the series that an expression selects",
            both(query::query_exemplars),
        )
        .add(
            "/api/v1/query_explain",
            READ,
            EXPLAIN,
            ResponseMedia::Json,
            "The execution plan of a query, and its cost by step, shard and region",
            both(explain::query_explain),
        )
        .add(
            "/api/v1/region",
            READ,
            NONE,
            ResponseMedia::Bytes,
            "Internal endpoint that a multi-region frontend queries",
            post(region::region).get(region::probe),
        )
        .add(
            "/api/v1/format_query",
            READ,
            EXPRESSION,
            ResponseMedia::Json,
            "An expression in canonical form",
            both(query::format_query),
        )
        .add(
            "/api/v1/parse_query",
            READ,
            EXPRESSION,
            ResponseMedia::Json,
            "The syntax tree of an expression",
            both(query::parse_query),
        )
        .add("/api/v1/series", READ, SERIES, ResponseMedia::Json, "Label sets of series", both(query::series))
        .add("/api/v1/labels", READ, NAMES, ResponseMedia::Json, "Label names", both(query::labels))
        .add(
            "/api/v1/label/{name}/values",
            GET,
            VALUES,
            ResponseMedia::Json,
            "Values of a label",
            get(query::label_values),
        )
        .add(
            "/api/v1/metadata",
            GET,
            METADATA,
            ResponseMedia::Json,
            "Type, help and unit of metric families",
            get(query::metadata),
        )
        .add(
            "/api/v1/search/metric_names",
            READ,
            SEARCH,
            ResponseMedia::Lines,
            "Metric names that match a search",
            both(search::metric_names),
        )
        .add(
            "/api/v1/search/label_names",
            READ,
            SEARCH,
            ResponseMedia::Lines,
            "Label names that match a search",
            both(search::label_names),
        )
        .add(
            "/api/v1/search/label_values",
            READ,
            SEARCH_VALUES,
            ResponseMedia::Lines,
            "Values of a label that match a search",
            both(search::label_values),
        )
        .add(
            "/api/v1/read",
            POST,
            OWN,
            ResponseMedia::Protobuf,
            "Remote read: raw samples, or a stream of chunks",
            post(read::read),
        )
        .add(
            "/federate",
            GET,
            SELECT,
            ResponseMedia::Text,
            "The latest samples of series, for a federating Prometheus",
            get(federate::federate),
        )
}

fn writes(table: RouteTable) -> RouteTable {
    table
        .about(AccessScope::Stores)
        .add_with(
            204,
            "/api/v1/write",
            POST,
            NONE,
            ResponseMedia::Nothing,
            "Remote write",
            post(write::write),
        )
        .add_with(
            204,
            "/api/v1/push",
            POST,
            NONE,
            ResponseMedia::Nothing,
            "Remote write, at Mimir's path",
            post(write::write),
        )
        .add_with(
            204,
            "/api/v1/receive",
            POST,
            NONE,
            ResponseMedia::Nothing,
            "Remote write, at Thanos's path",
            post(write::write),
        )
        .add(
            "/api/v1/otlp/v1/metrics",
            POST,
            NONE,
            ResponseMedia::Protobuf,
            "OTLP metrics receiver",
            post(otlp::metrics),
        )
        .add(
            "/otlp/v1/metrics",
            POST,
            NONE,
            ResponseMedia::Protobuf,
            "OTLP metrics receiver, at Mimir's path",
            post(otlp::metrics),
        )
        .add(
            "/v1/metrics",
            POST,
            NONE,
            ResponseMedia::Protobuf,
            "OTLP metrics receiver, at the path that SDKs append to an endpoint",
            post(otlp::metrics),
        )
}

/// Not among the [`endpoints`], which describe plain HTTP.
fn grpc() -> RouteTable {
    let (summary, handler) = ("OTLP metrics receiver over gRPC", post(otlp::grpc::export));
    RouteTable::under("").about(AccessScope::Stores).add(
        otlp::grpc::PATH,
        POST,
        NONE,
        ResponseMedia::Protobuf,
        summary,
        handler,
    )
}

fn states(table: RouteTable) -> RouteTable {
    table
        .about(AccessScope::Changes)
        .add(
            "/api/v1/targets",
            GET,
            TARGETS,
            ResponseMedia::Json,
            "Scrape targets",
            get(region::lists::targets),
        )
        .add(
            "/api/v1/targets/metadata",
            GET,
            TARGETS_METADATA,
            ResponseMedia::Json,
            "Metric metadata by target",
            get(targets::target_metadata),
        )
        .add(
            "/api/v1/targets/relabel_steps",
            GET,
            RELABEL,
            ResponseMedia::Json,
            "The labels after each relabeling rule of a scrape pool",
            get(targets::relabel_steps),
        )
        .add(
            "/api/v1/scrape_pools",
            GET,
            OWN,
            ResponseMedia::Json,
            "Names of the scrape pools",
            get(region::lists::scrape_pools),
        )
        .add(
            "/api/v1/scrape_pools/config",
            GET,
            POOL,
            ResponseMedia::Json,
            "The configuration of a scrape pool",
            get(targets::scrape_pool_config),
        )
        .add(
            "/api/v1/federation/regions",
            GET,
            NONE,
            ResponseMedia::Json,
            "Region names for the parameter region[]",
            get(region::names),
        )
        .add(
            "/api/v1/features",
            GET,
            NONE,
            ResponseMedia::Json,
            "Features that this server supports",
            get(features::features),
        )
        .add(
            "/api/v1/openapi.yaml",
            GET,
            NONE,
            ResponseMedia::Yaml,
            "This table as an OpenAPI document",
            get(openapi_yaml),
        )
        .about(AccessScope::Node)
        .add(
            "/api/v1/status/config",
            GET,
            NONE,
            ResponseMedia::Json,
            "The active configuration, with secrets masked",
            get(status::config),
        )
        .about(AccessScope::Changes)
        .add(
            "/api/v1/status/runtimeinfo",
            GET,
            NONE,
            ResponseMedia::Json,
            "Runtime information",
            get(status::runtime_info),
        )
        .add("/api/v1/status/buildinfo", GET, NONE, ResponseMedia::Json, "Versions", get(status::build_info))
        .about(AccessScope::Node)
        .add(
            "/api/v1/federation/status",
            GET,
            NONE,
            ResponseMedia::Json,
            "Region status; probes every endpoint",
            get(region::status),
        )
        .add(
            "/api/v1/status/flags",
            GET,
            NONE,
            ResponseMedia::Json,
            "Flags with their values",
            get(status::flags),
        )
        .add(
            "/api/v1/status/not_active",
            GET,
            NONE,
            ResponseMedia::Json,
            "Configured settings that have no effect in this version",
            get(status::not_active),
        )
        .about(AccessScope::Changes)
        .add(
            "/api/v1/status/tsdb",
            GET,
            LIMIT,
            ResponseMedia::Json,
            "Cardinality of the series in memory",
            get(status::tsdb),
        )
        .add(
            "/api/v1/status/rejections",
            GET,
            const { &[optional("all_tenants", "true")] },
            ResponseMedia::Json,
            "Rejected writes and interleaved samples, of all nodes",
            get(crate::handlers::rejections::list::list),
        )
        .add(
            "/api/v1/status/ha",
            GET,
            const { &[optional("all_tenants", "true")] },
            ResponseMedia::Json,
            "HA pairs with their active replica and last failover",
            get(crate::handlers::ha::status),
        )
        .add(
            "/api/v1/status/limits",
            GET,
            NONE,
            ResponseMedia::Json,
            "The limits of the tenant, and its usage of them",
            get(crate::handlers::limits::status),
        )
        .add(
            "/api/v1/status/tsdb/blocks",
            GET,
            NONE,
            ResponseMedia::Json,
            "TSDB blocks: always empty",
            get(unimplemented::blocks),
        )
        .add(
            "/api/v1/status/self_metrics",
            GET,
            NONE,
            ResponseMedia::Json,
            "The node's own metrics as JSON: always empty, see /metrics",
            get(unimplemented::empty_list),
        )
        .add(
            "/api/v1/status/active_queries",
            GET,
            NONE,
            ResponseMedia::Json,
            "Active queries",
            get(query::active_queries),
        )
        .add_with(
            204,
            "/api/v1/status/active_queries/{id}",
            &["DELETE"],
            ID,
            ResponseMedia::Nothing,
            "Cancels a query",
            delete(query::cancel_query),
        )
}

fn rules_and_alerts(table: RouteTable) -> RouteTable {
    let table = alerting_rows(table)
        .add(
            "/api/v1/rules",
            GET,
            RULES,
            ResponseMedia::Json,
            "Rules with their health and their alerts",
            get(region::lists::rules),
        )
        .add(
            "/api/v1/alerts",
            &["GET", "POST", "DELETE"],
            OWN,
            ResponseMedia::Json,
            "Pending and firing alerts; also the tenant's Alertmanager configuration, as in Mimir",
            get(tenant_config::get).post(tenant_config::set).delete(tenant_config::delete),
        )
        .add(
            "/api/v1/rules_backfill",
            POST,
            BACKFILL,
            ResponseMedia::Json,
            "Backfills recording rules over a time range",
            post(backfill::backfill),
        )
        .add(
            "/api/v1/alertmanagers",
            GET,
            NONE,
            ResponseMedia::Json,
            "External Alertmanagers that this node sends alerts to",
            get(rules::alertmanagers),
        );
    alertmanager::paths(rule_files::paths(table))
}

fn alerting_rows(table: RouteTable) -> RouteTable {
    table
        .about(AccessScope::Changes)
        .add(
            "/api/v1/routes",
            GET,
            ROUTES,
            ResponseMedia::Json,
            "The routing tree, and the routes that match labels",
            at_holder(MethodFilter::GET, get(alertmanager::routes::routes)),
        )
        .add(
            "/api/v1/notification_log",
            GET,
            JOURNAL,
            ResponseMedia::Json,
            "The notification log, latest first",
            at_holder(MethodFilter::GET, get(rules::notification_log)),
        )
        .add(
            "/api/v1/region/alerting",
            GET,
            NONE,
            ResponseMedia::Json,
            "Internal endpoint for regions that evaluate the same global rules",
            at_holder(MethodFilter::GET, get(region::alerting_state)),
        )
        .add(
            "/api/v1/region/silences",
            READ,
            NONE,
            ResponseMedia::Json,
            "Internal endpoint by which a frontend delivers the changes of silences that a region has missed",
            at_holder(
                MethodFilter::GET.or(MethodFilter::POST),
                get(region::silence_repair::list).post(region::silence_repair::store),
            ),
        )
}

/// The paths that the node answers which does the alerting.
pub(crate) fn alerting_paths() -> RouteTable {
    alertmanager::paths(alerting_rows(RouteTable::under("")))
}

fn admins(table: RouteTable) -> RouteTable {
    table
        .about(AccessScope::Changes)
        .add_with(
            204,
            "/api/v1/admin/tsdb/delete_series",
            CHANGE,
            DELETE_SERIES,
            ResponseMedia::Nothing,
            "Deletes samples (--web.enable-admin-api)",
            change(admin::delete_series),
        )
        .about(AccessScope::Node)
        .add_with(
            204,
            "/api/v1/admin/tsdb/clean_tombstones",
            CHANGE,
            NONE,
            ResponseMedia::Nothing,
            "Immediately frees the disk space of deleted samples on this node (--web.enable-admin-api)",
            change(admin::clean_tombstones),
        )
        .add(
            "/api/v1/admin/tsdb/snapshot",
            CHANGE,
            SNAPSHOT,
            ResponseMedia::Json,
            "Creates a snapshot of the whole cluster, which can start as a single node, under snapshots/ in this node's data \
             directory (--web.enable-admin-api)",
            change(admin::snapshot),
        )
}

/// The cluster; its status also while the node looks for it. Changes need `--web.enable-admin-api`.
fn cluster_paths(table: RouteTable) -> RouteTable {
    table
        .about(AccessScope::Node)
        .add(
            "/api/v1/cluster/status",
            GET,
            NONE,
            ResponseMedia::Json,
            "Members, settings and shards of the cluster",
            get(cluster::status),
        )
        .add(
            "/api/v1/cluster/settings",
            POST,
            SETTINGS,
            ResponseMedia::Json,
            "Changes cluster-wide settings, one parameter per setting (--web.enable-admin-api)",
            post(cluster::settings),
        )
        .add(
            "/api/v1/cluster/transfer_leader",
            POST,
            TRANSFER,
            ResponseMedia::Json,
            "Transfers the leadership of a shard to a node (--web.enable-admin-api)",
            post(cluster::transfer_leader),
        )
        .add(
            "/api/v1/cluster/move",
            POST,
            MOVE,
            ResponseMedia::Json,
            "Moves a shard replica from one node to another (--web.enable-admin-api)",
            post(cluster::move_copy),
        )
        .add(
            "/api/v1/cluster/drain",
            POST,
            DRAIN,
            ResponseMedia::Json,
            "Moves all replicas off a node and assigns it no new ones (--web.enable-admin-api)",
            post(cluster::drain),
        )
        .add(
            "/api/v1/cluster/undrain",
            POST,
            NODE,
            ResponseMedia::Json,
            "Allows replicas on a drained node again (--web.enable-admin-api)",
            post(cluster::undrain),
        )
        .add(
            "/api/v1/cluster/rebalance",
            POST,
            REBALANCE,
            ResponseMedia::Json,
            "Rebalances replicas now, or lists the planned moves (--web.enable-admin-api)",
            post(cluster::rebalance),
        )
        .add(
            "/api/v1/cluster/recover",
            POST,
            RECOVER,
            ResponseMedia::Json,
            "Removes lost nodes and recovers shards without a quorum (--web.enable-admin-api)",
            post(cluster::recover),
        )
        .add(
            "/api/v1/cluster/remove",
            POST,
            NODE,
            ResponseMedia::Json,
            "Removes a node from the cluster (--web.enable-admin-api)",
            post(cluster::remove),
        )
        .add(
            "/api/v1/cluster/replace",
            POST,
            NODE,
            ResponseMedia::Json,
            "Allows an empty node with the same name to replace a lost node (--web.enable-admin-api)",
            post(cluster::replace),
        )
}

/// Paths that answer also while the node starts or stops.
fn always() -> RouteTable {
    let table = cluster_paths(RouteTable::under(""))
        .about(AccessScope::Answers)
        .add(
            "/api/v1/status/walreplay",
            GET,
            NONE,
            ResponseMedia::Json,
            "WAL replay progress",
            get(status::wal_replay),
        )
        .add(
            "/api/v1/notifications",
            GET,
            NONE,
            ResponseMedia::Json,
            "Notifications shown at the top of the web UI",
            get(notifications::list),
        )
        .add(
            "/api/v1/notifications/live",
            GET,
            NONE,
            ResponseMedia::Events,
            "Live stream of web UI notifications",
            get(notifications::live),
        )
        .add("/-/healthy", GET, NONE, ResponseMedia::Text, "Health check", get(management::healthy))
        .add("/-/ready", GET, NONE, ResponseMedia::Text, "Readiness check", get(management::ready))
        .about(AccessScope::Node)
        .add(
            "/-/reload",
            CHANGE,
            NONE,
            ResponseMedia::Nothing,
            "Reloads the configuration (--web.enable-lifecycle)",
            change(management::reload).get(management::only_post),
        )
        .add(
            "/-/quit",
            CHANGE,
            NONE,
            ResponseMedia::Text,
            "Shuts the node down gracefully (--web.enable-lifecycle)",
            change(management::quit).get(management::only_post),
        )
        .add("/metrics", GET, NONE, ResponseMedia::Text, "The node's own metrics", get(management::metrics))
        .about(AccessScope::Answers)
        .add(
            "/version",
            GET,
            NONE,
            ResponseMedia::Json,
            "Version information, without the response envelope",
            get(management::version),
        )
        .about(AccessScope::Node)
        .add(
            "/debug/{*path}",
            GET,
            PROFILE,
            ResponseMedia::Protobuf,
            "Profiles: not collected yet, pprof profiles are empty",
            get(unimplemented::profiles),
        )
        .about(AccessScope::Answers)
        .add("/", GET, NONE, ResponseMedia::Page, "Redirects to the web UI", get(ui::home))
        .add("/query", GET, NONE, ResponseMedia::Page, "Redirects to the web UI", get(ui::home));
    ui::PAGES.iter().fold(table, |table, (path, what)| {
        table.add(path, GET, NONE, ResponseMedia::Page, what, get(ui::page))
    })
}

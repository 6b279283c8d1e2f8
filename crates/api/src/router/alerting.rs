//! The routes of alerting, and the choice of who serves a request to them: this node, the holder of
//! the alerting lease, or all regions.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter, get, on, post};
use http::StatusCode;
use tower::ServiceExt as _;

use super::parameters::{NO_PARAMETERS, NOTIFICATION_LOG, ROUTES};
use crate::endpoints::{
    GET, GET_OR_POST, POST, Parameter, ResponseMedia, RouteTable, optional_query_param, path_param,
    required_query_param,
};
use crate::handlers::alertmanager::forward::{
    Forwarded, can_serve_alerting_locally, forward_request_to_lease_holder,
};
use crate::handlers::alertmanager::{audit, post_alerts, silences};
use crate::handlers::region::alerting as all_regions;
use crate::handlers::{alertmanager, region, rules};
use crate::http::access::AccessScope;
use crate::http::work_bounds::WorkBound;
use crate::state::ApiState;

const ALERTS_PARAMS: &[Parameter] = &[
    optional_query_param("filter", "a=b"),
    optional_query_param("all_regions", "true"),
    optional_query_param("receiver", "team"),
    optional_query_param("receiver_matchers", "owner=x"),
    optional_query_param("active", "true"),
    optional_query_param("silenced", "true"),
    optional_query_param("inhibited", "true"),
];
const GROUPS_PARAMS: &[Parameter] = &[
    optional_query_param("filter", "a=b"),
    optional_query_param("all_regions", "true"),
    optional_query_param("receiver", "team"),
    optional_query_param("receiver_matchers", "owner=x"),
    optional_query_param("active", "true"),
    optional_query_param("silenced", "true"),
    optional_query_param("inhibited", "true"),
    optional_query_param("muted", "true"),
];
const RECEIVERS_PARAMS: &[Parameter] = &[optional_query_param("receiver_matchers", "owner=x")];
const SILENCES_PARAMS: &[Parameter] = &[
    optional_query_param("filter", "a=b"),
    optional_query_param("all_regions", "true"),
    optional_query_param("active", "true"),
    optional_query_param("pending", "true"),
    optional_query_param("expired", "true"),
];
const SILENCE_ID_PARAMS: &[Parameter] = &[path_param("id", "00000000-0000-4000-8000-000000000000")];

type Handler = MethodRouter<Arc<ApiState>>;

const GET_OR_POST_FILTER: MethodFilter = MethodFilter::GET.or(MethodFilter::POST);

/// Adds the Alertmanager API routes, both at the root and under `/alertmanager`, where Mimir's
/// clients expect them, and those for all regions under `/federation`.
pub(super) fn add_alertmanager_routes(table: RouteTable) -> RouteTable {
    let table = ["", "/alertmanager"]
        .into_iter()
        .fold(table, add_alertmanager_routes_under);
    let table = add_notification_log_route(table, "/federation", Reach::AllRegions);
    add_alert_and_silence_routes(table, "/federation", Reach::AllRegions)
}

pub(super) fn add_alertmanager_routes_under(table: RouteTable, prefix: &str) -> RouteTable {
    let path = |path: &str| format!("{prefix}/api/v2/{path}");
    let table = table
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            &path("status"),
            GET,
            &[],
            ResponseMedia::Json,
            WorkBound::List,
            "The active Alertmanager configuration",
            get(alertmanager::get_alertmanager_status),
        )
        .add_route(
            &path("receivers"),
            GET,
            RECEIVERS_PARAMS,
            ResponseMedia::Json,
            WorkBound::List,
            "Receivers",
            get(alertmanager::list_receivers),
        );
    add_alert_and_silence_routes(table, prefix, Reach::ThisClusterByDefault)
}

/// Which regions a row serves on a node that has regions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// This cluster, unless the request asks for several regions or the node is a frontend.
    ThisClusterByDefault,
    AllRegions,
}

/// The rows of both reaches come from here, so they require the same roles.
fn add_alert_and_silence_routes(table: RouteTable, prefix: &str, reach: Reach) -> RouteTable {
    const GET_OR_DELETE_FILTER: MethodFilter = MethodFilter::GET.or(MethodFilter::DELETE);
    let path = |path: &str| format!("{prefix}/api/v2/{path}");
    let list_alerts = reach.serve(
        MethodFilter::GET,
        get(alertmanager::list_alerts),
        get(all_regions::list_alerts),
    );
    let post_alerts = post(post_alerts::handle_post_alerts_request);
    let table = table
        .with_access_scope(AccessScope::Silences)
        .add_route(
            &path("silences"),
            GET_OR_POST,
            SILENCES_PARAMS,
            ResponseMedia::Json,
            WorkBound::List,
            "Silences; POST creates or updates one",
            attribute_changes(
                GET_OR_POST_FILTER,
                reach.serve(
                    GET_OR_POST_FILTER,
                    get(silences::list_silences).post(silences::post_silence),
                    get(all_regions::list_silences).post(all_regions::post_silence),
                ),
            ),
        )
        .add_route_with_status(
            404,
            &path("silence/{id}"),
            &["GET", "DELETE"],
            SILENCE_ID_PARAMS,
            ResponseMedia::Json,
            WorkBound::Input,
            "A silence; DELETE expires it. An unknown ID is not found",
            attribute_changes(
                GET_OR_DELETE_FILTER,
                reach.serve(
                    GET_OR_DELETE_FILTER,
                    get(silences::get_silence).delete(silences::expire_silence),
                    get(all_regions::get_silence).delete(all_regions::expire_silence),
                ),
            ),
        )
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            &path("alerts/groups"),
            GET,
            GROUPS_PARAMS,
            ResponseMedia::Json,
            WorkBound::List,
            "Alerts by group and receiver",
            reach.serve(
                MethodFilter::GET,
                get(alertmanager::list_alert_groups),
                get(all_regions::list_alert_groups),
            ),
        )
        .with_access_scope(AccessScope::TenantWrite);
    let (methods, summary, handler) = match reach {
        Reach::AllRegions => (GET, "Firing alerts", list_alerts),
        Reach::ThisClusterByDefault => (
            GET_OR_POST,
            "Firing alerts; POST accepts alerts, including those of Prometheus",
            list_alerts.merge(attribute_changes(
                MethodFilter::POST,
                serve_on_lease_holder(MethodFilter::POST, post_alerts),
            )),
        ),
    };
    table.add_route(
        &path("alerts"),
        methods,
        ALERTS_PARAMS,
        ResponseMedia::Json,
        WorkBound::List,
        summary,
        handler,
    )
}

fn add_notification_log_route(table: RouteTable, prefix: &str, reach: Reach) -> RouteTable {
    table.with_access_scope(AccessScope::TenantAdmin).add_route(
        &format!("{prefix}/api/v1/notification_log"),
        GET,
        NOTIFICATION_LOG,
        ResponseMedia::Json,
        WorkBound::List,
        "The notification log, latest first",
        reach.serve(
            MethodFilter::GET,
            get(rules::get_notification_log),
            get(all_regions::list_notifications),
        ),
    )
}

/// Adds Isobar's own alerting endpoints, which Alertmanager does not have.
pub(super) fn add_alerting_routes(table: RouteTable) -> RouteTable {
    const RECEIVER: &[Parameter] = &[required_query_param("receiver", "team")];
    let table = table
        .with_access_scope(AccessScope::Rules)
        .add_route(
            "/api/v1/receivers/test",
            POST,
            RECEIVER,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Sends a test notification to a receiver",
            serve_on_lease_holder(
                MethodFilter::POST,
                post(alertmanager::receiver_test::test_receiver),
            ),
        )
        .with_access_scope(AccessScope::TenantAdmin)
        .add_route(
            "/api/v1/routes",
            GET,
            ROUTES,
            ResponseMedia::Json,
            WorkBound::List,
            "The routing tree, and the routes that match labels",
            serve_on_lease_holder(
                MethodFilter::GET,
                get(alertmanager::routes::get_routing_tree),
            ),
        );
    add_notification_log_route(table, "", Reach::ThisClusterByDefault)
        .add_route(
            "/api/v1/region/alerting",
            GET,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::List,
            "Internal endpoint for regions that evaluate the same global rules",
            serve_on_lease_holder(MethodFilter::GET, get(region::get_alerting_state)),
        )
        .with_access_scope(AccessScope::Silences)
        .add_route(
            "/api/v1/region/silences",
            GET_OR_POST,
            NO_PARAMETERS,
            ResponseMedia::Json,
            WorkBound::List,
            "Internal endpoint by which a frontend delivers the changes of silences that a region has missed",
            attribute_changes(GET_OR_POST_FILTER, serve_on_lease_holder(
                GET_OR_POST_FILTER,
                get(region::stored_silences::list_region_silences)
                    .post(region::stored_silences::store_silence_updates_missed_by_region),
            )),
        )
        .with_access_scope(AccessScope::TenantAdmin)
}

/// Returns the routes that the holder of the alerting lease serves.
pub(super) fn lease_holder_routes() -> RouteTable {
    add_alertmanager_routes(add_alerting_routes(RouteTable::with_path_prefix("")))
}

/// Wraps `handler` so that changes are first attributed to their user.
fn attribute_changes(methods: MethodFilter, handler: Handler) -> Handler {
    on(
        methods,
        move |State(state): State<Arc<ApiState>>, request: Request| {
            let handler = handler.clone().with_state(Arc::clone(&state));
            audit::attribute_change_to_user(state, request, handler)
        },
    )
}

impl Reach {
    /// Serves a row with its handler for this cluster, or with the one for several regions.
    fn serve(self, methods: MethodFilter, local: Handler, of_regions: Handler) -> Handler {
        let local = serve_on_lease_holder(methods, local);
        on(
            methods,
            move |State(state): State<Arc<ApiState>>, request: Request| {
                let is_for_regions = request.extensions().get::<Forwarded>().is_none()
                    && (self == Self::AllRegions
                        || all_regions::is_multi_region_request(&state, &request))
                    && !state.federation.regions().is_empty();
                let handler = if is_for_regions { &of_regions } else { &local };
                handler.clone().with_state(state).oneshot(request)
            },
        )
    }
}

/// Wraps `handler` so that requests are served by the node that holds the alerting lease.
fn serve_on_lease_holder(methods: MethodFilter, handler: Handler) -> Handler {
    on(
        methods,
        move |State(state): State<Arc<ApiState>>, request: Request| {
            let handler = handler.clone();
            async move {
                if can_serve_alerting_locally(&state, request.method()) {
                    let response = handler.with_state(state).oneshot(request).await;
                    return response.unwrap_or_else(|never| match never {});
                }

                if request.extensions().get::<Forwarded>().is_some() {
                    return (axum::Extension(Forwarded), StatusCode::SERVICE_UNAVAILABLE)
                        .into_response();
                }
                forward_request_to_lease_holder(&state, request)
                    .await
                    .unwrap_or_else(IntoResponse::into_response)
            }
        },
    )
}

//! Walks the route table as each kind of client without credentials.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use api::web::Role;
use api::{AnonymousRoles, ClientAddress, ListenAddress, Qualifier, Settings, all_http_endpoints};
use axum::body::Body;
use http::Request;
use tokio::sync::OnceCell;
use tower::ServiceExt as _;

use crate::support::{Server, TestResponse, build_test_server_with_exact_settings};

const GRPC: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
const LISTENER: &str = "0.0.0.0:9090";

/// The requests other than GET that change nothing. A new route is for administrators until it is
/// listed here or in [`OF_ROLES`].
const READS: &str = "
    /api/v1/query /api/v1/query_range /api/v1/query_exemplars /api/v1/query_explain
    /api/v1/changes /api/v1/entities /api/v1/format_query /api/v1/parse_query /api/v1/series
    /api/v1/labels /api/v1/search/metric_names /api/v1/search/label_names
    /api/v1/search/label_values /api/v1/read /api/v1/rules_preview /api/v1/import/checksums
    /api/v1/import/compare /api/v1/region /api/v1/region/catalog /api/v1/region/definitions
    /api/v1/cardinality/active_native_histogram_metrics /api/v1/cardinality/active_series
    /api/v1/cardinality/label_names /api/v1/cardinality/label_values /api/v1/status/cardinality
    /api/v1/status/metric_names_stats /api/v1/markdown";
/// The GET requests that reveal secrets or disturb the node.
const SECRETS: [&str; 3] = ["/debug/x", "/api/v1/status/reload", "/mimir/api/v1/alerts"];
const REMOTE_WRITE: &str = "/api/v1/write /api/v1/push /api/prom/push /api/v1/receive";
const OTLP: &str = "/api/v1/otlp/v1/metrics /otlp/v1/metrics /v1/metrics /opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
const OF_ROLES: [(Role, &[&str]); 5] = [
    (Role::Alerts, &["/api/v2/alerts"]),
    (
        Role::Write,
        &[REMOTE_WRITE, OTLP, "/api/v2/alerts /api/v1/import/samples"],
    ),
    (
        Role::Silence,
        &["/api/v2/silences /api/v2/silence/x /api/v1/region/silences"],
    ),
    (
        Role::Rules,
        &[
            "/config/v1/rules/x /config/v1/rules/x/x /api/v1/slos /api/v1/receivers/test
           /api/v1/rules_end_wait /api/v1/region/edits/rules",
        ],
    ),
    (
        Role::Dashboards,
        &["/api/v1/dashboards /api/v1/mappings /api/v1/region/edits/dashboards"],
    ),
];

type Routes = BTreeSet<(&'static str, String)>;

#[derive(Clone, Copy, Debug)]
struct Client {
    address: &'static str,
    listener: &'static str,
    headers: &'static [(&'static str, &'static str)],
}

const LOCAL: Client = Client {
    address: "127.0.0.1:1",
    listener: LISTENER,
    headers: &[("host", "localhost:9090")],
};
const REMOTE: Client = Client {
    address: "192.0.2.1:1",
    ..LOCAL
};

fn server(settings: Settings) -> Server {
    build_test_server_with_exact_settings(settings, Default::default())
}

fn grant(address: Option<SocketAddr>, role: Role) -> AnonymousRoles {
    AnonymousRoles {
        address,
        roles: vec![role],
        qualifier: None,
    }
}

fn with_prometheus_flags() -> Settings {
    Settings {
        remote_write_receiver_enabled: true,
        otlp_receiver_enabled: true,
        lifecycle_enabled: true,
        admin_enabled: true,
        ..Settings::default()
    }
}

fn request(client: Client, method: &str, path: &str) -> Request<Body> {
    let parse = |text: &str| text.parse::<SocketAddr>().unwrap();
    let builder = (Request::builder().method(method).uri(path))
        .extension(ClientAddress(parse(client.address)))
        .extension(ListenAddress(parse(client.listener)));
    let builder =
        (client.headers.iter()).fold(builder, |it, (name, value)| it.header(*name, *value));
    builder.body(Body::empty()).unwrap()
}

async fn send(server: &Server, client: Client, method: &str, path: &str) -> TestResponse {
    server.send_request(request(client, method, path)).await
}

/// Whether the request gets past the check of roles, or `None` if there is no such route.
async fn is_admitted(server: &Server, client: Client, method: &str, path: &str) -> Option<bool> {
    let response = server.router.clone().oneshot(request(client, method, path));
    let (head, body) = response.await.unwrap().into_parts();
    let message = match head.headers.get("grpc-message") {
        Some(message) => message.as_bytes().to_vec(),
        // Some successful responses never end.
        None if head.status.is_success() => Vec::new(),
        None => axum::body::to_bytes(body, 1 << 20).await.unwrap().to_vec(),
    };
    let message = String::from_utf8_lossy(&message);
    let is_routed = head.status != 405
        && !message.starts_with("404 page not found")
        && !message.contains("was not found");
    is_routed
        .then(|| !message.contains("--web.anonymous-roles") && !message.contains("lacks the role"))
}

/// Returns the method and path of every route, with the copies in Mimir's layout.
async fn all_routes() -> Routes {
    static ROUTES: OnceCell<Routes> = OnceCell::const_new();
    ROUTES.get_or_init(find_routes).await.clone()
}

async fn find_routes() -> Routes {
    let server = server(with_prometheus_flags());
    let mut routes = BTreeSet::from([("POST", GRPC.to_owned())]);
    for endpoint in all_http_endpoints() {
        let parts = endpoint.path.split('/');
        let path =
            Vec::from_iter(parts.map(|it| if it.starts_with('{') { "x" } else { it })).join("/");
        for method in endpoint.methods {
            routes.insert((*method, path.clone()));
            for prefix in ["/prometheus", "/mimir", "/mimir/prometheus"] {
                let copy = format!("{prefix}{path}");
                if path != "/" && is_admitted(&server, LOCAL, method, &copy).await.is_some() {
                    routes.insert((*method, copy));
                }
            }
        }
    }
    assert!(routes.contains(&("POST", "/mimir/api/v1/push".to_owned())));
    routes
}

/// Asserts that `client` can read, that it can change what `paths` name, and nothing else.
async fn assert_access(server: &Server, client: Client, paths: &[&str]) {
    let listed = paths
        .iter()
        .chain(&[READS])
        .flat_map(|it| it.split_whitespace());
    let listed = BTreeSet::from_iter(listed);
    let mut wrong = Vec::new();
    for (method, path) in all_routes().await {
        let prefixes = ["/mimir", "/prometheus", "/alertmanager", "/federation"];
        let original =
            (prefixes.iter()).fold(&*path, |path, it| path.strip_prefix(it).unwrap_or(path));
        let expected = match method {
            "GET" => !SECRETS.contains(&&*path),
            _ => listed.contains(original),
        };
        if is_admitted(server, client, method, &path)
            .await
            .unwrap_or(true)
            != expected
        {
            wrong.push(format!("{method} {path}"));
        }
    }
    assert!(wrong.is_empty(), "{client:?} with {paths:?}: {wrong:#?}");
}

async fn assert_administrator(server: &Server, client: Client) {
    for (method, path) in all_routes().await {
        let outcome = is_admitted(server, client, method, &path).await;
        assert_ne!(outcome, Some(false), "{client:?}: {method} {path}");
    }
}

#[tokio::test]
async fn only_a_direct_local_client_can_change_anything() {
    let server = server(Settings::default());
    assert_administrator(&server, LOCAL).await;
    assert_access(&server, REMOTE, &[]).await;
    let indirect: [&[(&str, &str)]; 6] = [
        &[("host", "rebound.example.org:9090")],
        &[("host", "localhost"), ("x-forwarded-for", "127.0.0.1")],
        &[("host", "localhost"), ("x-forwarded-host", "localhost")],
        &[("host", "localhost"), ("forwarded", "for=192.0.2.1")],
        &[("host", "localhost"), ("via", "1.1 proxy")],
        &[("host", "localhost"), ("x-real-ip", "192.0.2.1")],
    ];
    for headers in indirect {
        assert_access(&server, Client { headers, ..LOCAL }, &[]).await;
    }

    let mut from_nginx = request(LOCAL, "POST", "/api/v2/silences");
    *from_nginx.version_mut() = http::Version::HTTP_10;
    assert_eq!(server.send_request(from_nginx).await.status, 403);

    let published = self::server(Settings {
        is_published: true,
        ..Settings::default()
    });
    assert_access(&published, LOCAL, &[]).await;
}

#[tokio::test]
async fn each_flag_of_prometheus_opens_only_its_own_paths() {
    let admin = "/api/v1/admin/tsdb/delete_series /api/v1/admin/tsdb/clean_tombstones /api/v1/admin/tsdb/snapshot";
    for (index, paths) in [REMOTE_WRITE, OTLP, "/-/reload /-/quit", admin]
        .iter()
        .enumerate()
    {
        let server = server(Settings {
            remote_write_receiver_enabled: index == 0,
            otlp_receiver_enabled: index == 1,
            lifecycle_enabled: index == 2,
            admin_enabled: index == 3,
            ..Settings::default()
        });
        assert_access(&server, REMOTE, &[paths]).await;
    }
}

#[tokio::test]
async fn a_granted_role_opens_only_its_own_paths() {
    let with_role = |role| {
        server(Settings {
            anonymous_roles: vec![grant(None, role)],
            ..Settings::default()
        })
    };
    for (role, paths) in OF_ROLES {
        assert_access(&with_role(role), REMOTE, paths).await;
    }
    assert_administrator(&with_role(Role::Admin), REMOTE).await;
}

#[tokio::test]
async fn the_roles_of_a_listen_address_leave_only_the_receivers_open() {
    const OUTSIDE: &str = "0.0.0.0:9091";
    let values = [(None, Role::Admin), (OUTSIDE.parse().ok(), Role::Read)];
    let server = server(Settings {
        anonymous_roles: Vec::from(values.map(|(address, role)| grant(address, role))),
        ..with_prometheus_flags()
    });
    assert_administrator(&server, REMOTE).await;
    let outsider = Client {
        listener: OUTSIDE,
        ..REMOTE
    };
    assert_access(&server, outsider, &[REMOTE_WRITE, OTLP]).await;
    let rejection = send(&server, outsider, "POST", "/api/v2/alerts").await;
    assert!(
        rejection
            .body_text()
            .contains("--web.anonymous-roles=0.0.0.0:9091=alerts")
    );
}

#[tokio::test]
async fn internal_roles_do_not_reach_through_a_gateway() {
    const CLIENT: (&str, &str) = ("x-forwarded-for", "203.0.113.1");
    const PROTOCOL: (&str, &str) = ("x-forwarded-proto", "https");
    let address = LISTENER.parse().ok();
    let internal = AnonymousRoles {
        qualifier: Some(Qualifier::Internal),
        ..grant(address, Role::Admin)
    };
    let server = server(Settings {
        anonymous_roles: vec![grant(address, Role::Alerts), internal],
        lifecycle_enabled: true,
        admin_enabled: true,
        ..Settings::default()
    });
    let pod_grafana_and_mesh: [&[(&str, &str)]; 3] = [&[], &[CLIENT], &[PROTOCOL]];
    for headers in pod_grafana_and_mesh {
        assert_administrator(&server, Client { headers, ..REMOTE }).await;
    }
    let gateways: [&[(&str, &str)]; 3] = [
        &[CLIENT, PROTOCOL],
        &[CLIENT, ("x-forwarded-host", "isobar.example")],
        &[("forwarded", "for=203.0.113.1;proto=https")],
    ];
    for headers in gateways {
        assert_access(&server, Client { headers, ..REMOTE }, &["/api/v2/alerts"]).await;
    }
}

#[tokio::test]
async fn no_flag_adds_to_the_only_roles_of_an_address() {
    let only = AnonymousRoles {
        qualifier: Some(Qualifier::Only),
        ..grant(LISTENER.parse().ok(), Role::Alerts)
    };
    let server = server(Settings {
        anonymous_roles: vec![only],
        ..with_prometheus_flags()
    });
    assert_access(&server, REMOTE, &["/api/v2/alerts"]).await;
    let rejection = send(&server, REMOTE, "POST", "/api/v1/write").await;
    assert!(
        rejection
            .body_text()
            .contains("--web.anonymous-roles=0.0.0.0:9090=write")
    );
}

#[tokio::test]
async fn a_node_without_the_credentials_of_its_cluster_serves_only_local_clients() {
    let server = server(Settings {
        anonymous_roles: vec![
            grant(None, Role::Silence),
            grant("0.0.0.0:1".parse().ok(), Role::Read),
        ],
        ..with_prometheus_flags()
    });
    server.readiness.set_cluster_requires_credentials(true);
    assert_administrator(&server, LOCAL).await;
    for (method, path) in all_routes().await {
        let is_open = ["/-/healthy", "/-/ready", "/metrics"].contains(&&*path);
        let outcome = is_admitted(&server, REMOTE, method, &path).await;
        assert_eq!(outcome, Some(is_open), "{method} {path}");
    }
}

#[tokio::test]
async fn unauthorized_senders_retry_and_are_told_the_flag() {
    let server = server(Settings::default());
    for (path, flag) in [
        ("/api/v1/write", "--web.enable-remote-write-receiver"),
        ("/v1/metrics", "--web.enable-otlp-receiver"),
        ("/api/v2/alerts", "--web.anonymous-roles=alerts"),
    ] {
        let response = send(&server, REMOTE, "POST", path).await;
        assert_eq!(
            (response.status.as_u16(), response.header("retry-after")),
            (503, "1")
        );
        assert!(
            response.body_text().contains(flag),
            "{}",
            response.body_text()
        );
    }
    let response = send(&server, REMOTE, "POST", GRPC).await;
    assert_eq!(response.header("grpc-status"), "14", "UNAVAILABLE");

    let response = send(&server, REMOTE, "POST", "/api/v2/silences").await;
    assert_eq!(response.status, 403);
    let user = send(&server, REMOTE, "GET", "/api/v1/status/user").await;
    let user = &user.body_json()["data"];
    assert_eq!(user["roles"], serde_json::json!({"read": null}));
    assert!(user["anonymous"].as_str().unwrap().contains("loopback"));
}

//! Tests of the endpoints for operators: health, readiness, reload, quit, metrics, status, targets
//! and the web UI.

use std::sync::atomic::Ordering;

use api::{ReadyState, Settings};
use axum::body::Body;
use http::Request;
use model::regex::Regex;
use serde_json::json;

use crate::support::{build_test_server_with_defaults, build_test_server_with_settings};

#[tokio::test]
async fn health_and_readiness_endpoints_reflect_the_node_state() {
    let server = build_test_server_with_defaults();
    for (path, text) in [
        ("/-/healthy", "Isobar is Healthy.\n"),
        ("/-/ready", "Isobar is Ready.\n"),
    ] {
        let response = server.get(path).await;
        assert_eq!(
            (response.status.as_u16(), response.body_text()),
            (200, text)
        );
        let head = server.send_without_body("HEAD", path).await;
        assert_eq!((head.status.as_u16(), head.body_text()), (200, ""));
    }

    // A degraded node reports that it is not ready, but still serves requests.
    *server.not_ready_reason.lock() = Some("its log failed".to_owned());
    let response = server.get("/-/ready").await;
    assert_eq!(
        (response.status.as_u16(), response.body_text()),
        (503, "Service Unavailable: its log failed\n")
    );
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 200);
    *server.not_ready_reason.lock() = None;
    assert_eq!(server.get("/-/ready").await.status, 200);

    for (state, stopping) in [
        (ReadyState::NotReady, "false"),
        (ReadyState::Stopping, "true"),
    ] {
        server.readiness.set_lifecycle_state(state);
        assert_eq!(server.get("/-/healthy").await.status, 200);
        for path in [
            "/-/ready",
            "/api/v1/query?query=1",
            "/api/v1/labels",
            "/federate",
        ] {
            let response = server.get(path).await;
            assert_eq!(
                (response.status.as_u16(), response.body_text()),
                (503, "Service Unavailable"),
                "{path}"
            );
            assert_eq!(response.header("x-prometheus-stopping"), stopping);
        }
        assert_eq!(
            server
                .send_without_body("POST", "/api/v1/write")
                .await
                .status,
            503
        );
        assert_eq!(server.get("/metrics").await.status, 200);
        assert_eq!(server.get("/api/v1/status/walreplay").await.status, 200);
        *server.not_ready_reason.lock() = Some("waiting for b".to_owned());
        assert_eq!(
            server.get("/-/ready").await.body_text(),
            "Service Unavailable: waiting for b\n"
        );
        *server.not_ready_reason.lock() = None;
    }
}

#[tokio::test]
async fn reload_and_quit_need_the_lifecycle_flag_and_post() {
    let disabled = build_test_server_with_defaults();
    for path in ["/-/reload", "/-/quit"] {
        for method in ["POST", "PUT"] {
            let response = disabled.send_without_body(method, path).await;
            assert_eq!(
                (response.status.as_u16(), response.body_text()),
                (403, "Lifecycle API is not enabled.")
            );
        }
        let response = disabled.get(path).await;
        assert_eq!(
            (response.status.as_u16(), response.body_text()),
            (405, "Only POST or PUT requests allowed")
        );
    }

    let enabled = build_test_server_with_settings(
        Settings {
            lifecycle_enabled: true,
            ..Settings::default()
        },
        Default::default(),
    );
    assert_eq!(
        enabled.send_without_body("POST", "/-/reload").await.status,
        200
    );
    enabled
        .reload_results
        .lock()
        .push(Err("prometheus.yml:3:1: unknown field".into()));
    let failed = enabled.send_without_body("PUT", "/-/reload").await;
    assert_eq!(failed.status, 500);
    assert_eq!(
        failed.body_text(),
        "failed to reload config: prometheus.yml:3:1: unknown field\n"
    );

    assert!(!enabled.quit_requested.load(Ordering::Relaxed));
    assert_eq!(
        enabled.send_without_body("POST", "/-/quit").await.status,
        200
    );
    assert!(enabled.quit_requested.load(Ordering::Relaxed));
}

#[tokio::test]
async fn own_metrics_are_served_in_both_exposition_formats() {
    let server = build_test_server_with_defaults();
    server.get("/api/v1/query?query=up").await;
    server.get("/api/v1/label/job/values").await;
    server.get("/ui/app.js").await;
    server.get("/ui/v/1/app.css").await;

    let text = server.get("/metrics").await;
    assert!(
        text.body_text()
            .contains("{handler=\"/ui/{name}\",code=\"200\"} 2\n")
    );
    assert_eq!(
        text.header("content-type"),
        "text/plain; version=0.0.4; charset=utf-8; escaping=allow-utf-8"
    );
    assert!(
        text.body_text()
            .contains("prometheus_http_requests_total{handler=\"/api/v1/query\",code=\"200\"} 1\n")
    );
    assert!(
        text.body_text()
            .contains("handler=\"/api/v1/label/{name}/values\""),
        "the handler label is the route, not the request path"
    );
    assert!(
        text.body_text()
            .contains("# TYPE prometheus_http_requests_total counter\n")
    );
    assert!(
        text.body_text()
            .contains("isobar_query_duration_seconds_count{kind=\"instant\"} 1\n")
    );

    let request =
        Request::get("/metrics").header("accept", "application/openmetrics-text;version=1.0.0");
    let openmetrics = server
        .send_request(request.body(Body::empty()).unwrap())
        .await;
    assert!(
        openmetrics
            .header("content-type")
            .starts_with("application/openmetrics-text; version=1.0.0")
    );
    assert!(openmetrics.body_text().ends_with("# EOF\n"));
}

#[tokio::test]
async fn status_endpoints_describe_the_node() {
    let server = build_test_server_with_defaults();
    let build = server.get_response_data("/api/v1/status/buildinfo").await;
    assert_eq!(
        (&build["version"], &build["isobarVersion"]),
        (&json!("3.16.0"), &json!("0.1.0"))
    );
    assert!(
        build.get("features").is_none(),
        "Grafana treats a server with features as Mimir"
    );

    let runtime = server.get_response_data("/api/v1/status/runtimeinfo").await;
    assert_eq!(runtime["startTime"], "2023-11-14T22:13:20Z");
    assert_eq!(
        (
            &runtime["reloadConfigSuccess"],
            &runtime["storageRetention"]
        ),
        (&json!(true), &json!("15d"))
    );

    assert_eq!(
        server.get_response_data("/api/v1/status/config").await,
        json!({"yaml": "global:\n  scrape_interval: 15s\n"})
    );
    assert_eq!(
        server.get_response_data("/api/v1/status/flags").await,
        json!({"config.file": "prometheus.yml"})
    );
    assert_eq!(
        server.get_response_data("/api/v1/status/not_active").await,
        json!(["rule_files: rules are not evaluated yet"])
    );

    let tsdb = server.get_response_data("/api/v1/status/tsdb").await;
    assert_eq!(
        tsdb["headStats"],
        json!({"numSeries": 3, "numLabelPairs": 4, "chunkCount": 5, "minTime": 1, "maxTime": 1_700_000_000_000i64})
    );
    assert_eq!(
        tsdb["seriesCountByMetricName"].as_array().unwrap().len(),
        10
    );
    assert_eq!(
        tsdb["seriesCountByMetricName"][0],
        json!({"name": "m0", "value": 20})
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/status/tsdb?limit=2")
            .await["seriesCountByMetricName"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    assert_eq!(
        server.get("/version").await.body_json()["version"],
        "3.16.0"
    );
}

#[tokio::test]
async fn targets_api_filters_by_state_and_scrape_pool() {
    let server = build_test_server_with_defaults();
    let all = server.get_response_data("/api/v1/targets").await;
    assert_eq!(all["activeTargets"].as_array().unwrap().len(), 2);
    assert_eq!(
        all["activeTargets"][0],
        json!({
            "discoveredLabels": {"__address__": "a:1"}, "labels": {"instance": "a:1", "job": "x"},
            "scrapePool": "x", "scrapeUrl": "http://a:1/metrics", "globalUrl": "http://a:1/metrics", "lastError": "",
            "lastScrape": "2023-11-14T22:13:20Z", "lastScrapeDuration": 0.025, "health": "up",
            "scrapeInterval": "15s", "scrapeTimeout": "10s",
        })
    );
    assert_eq!(
        all["activeTargets"][1]["lastScrape"],
        "0001-01-01T00:00:00Z"
    );
    assert_eq!(
        all["droppedTargets"],
        json!([{"discoveredLabels": {"__address__": "c:1"}, "scrapePool": "x"}])
    );
    assert_eq!(all["droppedTargetCounts"], json!({"x": 1, "y": 0}));

    let active = server
        .get_response_data("/api/v1/targets?state=active&scrapePool=y")
        .await;
    assert_eq!(
        (
            active["activeTargets"].as_array().unwrap().len(),
            &active["droppedTargets"]
        ),
        (1, &json!([]))
    );
    let dropped = server
        .get_response_data("/api/v1/targets?state=dropped")
        .await;
    assert_eq!(
        (
            &dropped["activeTargets"],
            dropped["droppedTargets"].as_array().unwrap().len()
        ),
        (&json!([]), 1)
    );

    assert_eq!(
        server.get_response_data("/api/v1/scrape_pools").await,
        json!({"scrapePools": ["x", "y"]})
    );
    server
        .assert_get_rejected(
            "/api/v1/scrape_pools/config",
            400,
            "bad_data",
            "no scrapePool parameter provided",
        )
        .await;
    server
        .assert_get_rejected(
            "/api/v1/scrape_pools/config?scrapePool=z",
            400,
            "bad_data",
            "scrape pool \"z\" not found",
        )
        .await;
    server
        .assert_get_rejected(
            "/api/v1/targets/relabel_steps?scrapePool=x",
            400,
            "bad_data",
            "no labels parameter provided",
        )
        .await;
    server
        .assert_get_rejected(
            "/api/v1/targets/metadata?match_target=%7B",
            400,
            "bad_data",
            "invalid parameter \"match_target\"",
        )
        .await;
}

#[tokio::test]
async fn web_ui_is_served_with_assets_and_a_strict_security_policy() {
    let server = build_test_server_with_defaults();
    assert_eq!(server.get("/").await.header("location"), "/home");
    for path in ["/?g0.expr=up", "/query", "/query?g0.expr=up"] {
        let home = server.get(path).await;
        assert!(home.status.is_redirection());
        assert!(
            home.header("location").starts_with("/graph"),
            "{}",
            home.header("location")
        );
    }

    for path in [
        "/graph",
        "/cluster",
        "/alerts",
        "/silences",
        "/notifications",
        "/rules",
        "/targets",
        "/service-discovery",
        "/tsdb-status",
        "/rejections",
        "/ha-pairs",
        "/cardinality",
        "/config",
        "/flags",
        "/status",
    ] {
        let page = server.get(path).await;
        assert_eq!(page.status, 200);
        let policy = page.header("content-security-policy");
        assert!(
            policy.contains("default-src 'none'") && !policy.contains("unsafe"),
            "{policy}"
        );
        assert_eq!(page.body_text(), "<!doctype html>");
    }

    for (path, media) in [
        ("/ui/app.js", "text/javascript; charset=utf-8"),
        ("/ui/cluster.js", "text/javascript; charset=utf-8"),
        ("/ui/app.css", "text/css; charset=utf-8"),
        ("/favicon.ico", "image/svg+xml"),
    ] {
        let file = server.get(path).await;
        assert_eq!(
            (file.status.as_u16(), file.header("content-type")),
            (200, media)
        );
        assert_eq!(file.header("x-content-type-options"), "nosniff");
    }
}

#[tokio::test]
async fn routes_are_served_under_the_route_prefix() {
    let settings = Settings {
        route_prefix: "/mon".into(),
        external_path: "/out/mon".into(),
        ..Settings::default()
    };
    let server = build_test_server_with_settings(settings, Default::default());
    for path in [
        "/mon/-/healthy",
        "/mon/api/v1/query?query=1",
        "/mon/graph",
        "/mon/metrics",
        "/mon/ui/app.js",
    ] {
        assert_eq!(server.get(path).await.status, 200, "{path}");
    }
    assert_eq!(server.get("/").await.header("location"), "/mon/");
    for path in ["/mon", "/mon/"] {
        assert_eq!(
            server.get(path).await.header("location"),
            "/out/mon/home",
            "{path}"
        );
    }
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 404);
}

#[tokio::test]
async fn cors_allows_only_matching_origins() {
    let send_request = async |server: &crate::support::Server, method: &str| {
        let request = Request::builder()
            .method(method)
            .uri("/api/v1/query?query=1");
        server
            .send_request(
                request
                    .header("origin", "https://good.example")
                    .body(Body::empty())
                    .unwrap(),
            )
            .await
    };

    let closed = build_test_server_with_defaults();
    assert_eq!(
        send_request(&closed, "GET")
            .await
            .header("access-control-allow-origin"),
        ""
    );
    assert_eq!(send_request(&closed, "OPTIONS").await.status, 204);

    for (pattern, allowed) in [
        ("https://good\\.example", "https://good.example"),
        ("https://other", ""),
        (".*", "*"),
    ] {
        let settings = Settings {
            cors_origin: Some(Regex::compile_anchored(pattern).unwrap()),
            ..Settings::default()
        };
        let server = build_test_server_with_settings(settings, Default::default());
        for method in ["GET", "OPTIONS"] {
            assert_eq!(
                send_request(&server, method)
                    .await
                    .header("access-control-allow-origin"),
                allowed,
                "{pattern}"
            );
        }
    }
}

#[tokio::test]
async fn unsupported_http_methods_return_405() {
    let server = build_test_server_with_defaults();
    for (method, path) in [
        ("DELETE", "/api/v1/query"),
        ("PUT", "/api/v1/labels"),
        ("POST", "/api/v1/label/job/values"),
        ("GET", "/api/v1/admin/tsdb/delete_series"),
        ("GET", "/api/v1/read"),
        ("POST", "/metrics"),
    ] {
        let response = server.send_without_body(method, path).await;
        assert_eq!(response.status, 405, "{method} {path}");
        assert!(!response.header("allow").is_empty(), "{method} {path}");
    }
}

#[tokio::test]
async fn cluster_status_is_always_served_and_changes_need_the_admin_flag() {
    let without_admin = build_test_server_with_defaults();
    without_admin
        .readiness
        .set_lifecycle_state(ReadyState::NotReady);
    let response = without_admin.get("/api/v1/cluster/status").await;
    assert_eq!(response.status, 200);

    let data = &response.body_json()["data"];
    assert_eq!(data["name"], "eu");
    assert_eq!(data["underReplicatedShards"], 1);
    assert_eq!(data["notes"], json!(["the certificate of n2 runs out"]));
    assert_eq!(data["capacity"], json!(["add a node"]));
    assert_eq!(data["members"][1]["answers"], false);
    assert_eq!(
        data["members"][0]["drift"][0],
        json!({"setting": "retention", "node": "30d", "cluster": "15d"})
    );
    assert_eq!(
        data["members"][0]["coldStorage"],
        json!({"files": 4, "bytes": 900, "waitingFiles": 2, "cacheBytes": 70, "problems": ["no response"]})
    );
    assert_eq!(data["members"][1].get("coldStorage"), None);
    assert_eq!(data["shards"][0]["leader"], "0000000000000001");
    assert_eq!(data["shards"][0]["replicas"][0]["state"], "leader");
    assert_eq!(data["shards"][0]["replicas"][1]["state"], "unknown");
    assert_eq!(
        data["moves"],
        json!([{"shard": 1, "from": "n2", "to": "n1", "bytes": 5, "total": 10, "secondsLeft": 3}])
    );
    assert_eq!(data["scrub"], "1 of 2 parts read");
    assert_eq!(data["settings"], json!({"replication-factor": "3"}));

    let changes = [
        ("/api/v1/cluster/settings?replication-factor=3", 200),
        ("/api/v1/cluster/settings?colour=red", 400),
        ("/api/v1/cluster/settings", 400),
        ("/api/v1/cluster/transfer_leader?shard=1&node=n1", 200),
        ("/api/v1/cluster/transfer_leader?shard=1&node=n2", 503),
        ("/api/v1/cluster/transfer_leader?shard=x&node=n2", 400),
        ("/api/v1/cluster/move?shard=1&from=n1&to=n2", 200),
        ("/api/v1/cluster/move?shard=1&from=n2&to=n1", 400),
        ("/api/v1/cluster/drain?node=n2", 400),
        ("/api/v1/cluster/drain?node=n2&fewer_zones=true", 200),
        ("/api/v1/cluster/drain?node=n2&fewer_zones=some", 400),
        ("/api/v1/cluster/undrain?node=n2", 200),
        ("/api/v1/cluster/rebalance", 200),
        ("/api/v1/cluster/remove?node=n2", 200),
        ("/api/v1/cluster/remove?node=n1", 400),
        ("/api/v1/cluster/replace?node=n2", 200),
        ("/api/v1/cluster/replace?node=n1", 400),
        ("/api/v1/cluster/release_snapshot?name=2026", 200),
        ("/api/v1/cluster/release_snapshot?name=other", 400),
        ("/api/v1/cluster/recover?lost=n2,n3", 200),
        ("/api/v1/cluster/recover?lost=n2,", 400),
    ];

    let with_admin = build_test_server_with_settings(
        Settings {
            admin_enabled: true,
            ..Settings::default()
        },
        query::Config::default(),
    );
    for (path, status) in changes {
        assert_eq!(
            with_admin
                .send_without_body("POST", path)
                .await
                .status
                .as_u16(),
            status,
            "{path}"
        );
        assert_eq!(
            without_admin
                .send_without_body("POST", path)
                .await
                .status
                .as_u16(),
            500,
            "{path} without the flag"
        );
        assert_eq!(with_admin.get(path).await.status.as_u16(), 405, "{path}");
    }
    let planned = with_admin
        .send_without_body("POST", "/api/v1/cluster/rebalance?dry_run=true")
        .await
        .body_json();
    assert_eq!(
        planned["data"]["moves"],
        json!([{"shard": 1, "from": "n1", "to": "n2", "bytes": 7}])
    );
    assert_eq!(planned["data"]["obstacles"], json!(["n2 is full"]));
}

//! Tests of endpoints that clients call but that may lack data or an implementation: they never
//! return 404 or a false success.

use api::Settings;
use model::{TenantId, TimeRange};

use crate::support::{
    assert_api_error_response, build_test_server_with_defaults, build_test_server_with_settings,
};

#[tokio::test]
async fn read_endpoints_without_data_return_well_formed_responses() {
    let server = build_test_server_with_defaults();
    for (path, data) in [
        ("rules", r#"{"groups":[]}"#),
        ("alerts", r#"{"alerts":[]}"#),
        (
            "alertmanagers",
            r#"{"activeAlertmanagers":[],"droppedAlertmanagers":[]}"#,
        ),
        ("notifications", "[]"),
        ("status/tsdb/blocks", r#"{"blocks":[]}"#),
        ("status/self_metrics", "[]"),
        ("status/walreplay", r#"{"min":0,"max":0,"current":0}"#),
        ("query_exemplars?query=up", "[]"),
    ] {
        let actual = server.get_response_data(&format!("/api/v1/{path}")).await;
        assert_eq!(
            actual,
            serde_json::from_str::<serde_json::Value>(data).unwrap(),
            "{path}"
        );
    }

    let features = server.get_response_data("/api/v1/features").await;
    for (category, name, is_enabled) in [
        ("api", "remote_write_receiver", true),
        ("promql", "duration_expr", true),
        ("promql", "smoothed", true),
        ("promql", "fill_left", false),
        ("promql_functions", "rate", true),
        ("promql_functions", "info", false),
        ("promql_operators", ">/", true),
        ("promql_operators", "limitk", false),
    ] {
        assert_eq!(features[category][name], is_enabled, "{category} {name}");
    }

    for path in [
        "/api/v1/cardinality/label_names",
        "/api/v1/cardinality/label_values",
        "/api/v2/status",
        "/api/v2/receivers",
        "/api/v2/silences",
        "/api/v2/alerts",
        "/api/v2/alerts/groups",
        "/config/v1/rules",
        "/config/v1/rules/team",
        "/config/v1/rules/team/group",
        "/debug/pprof/",
    ] {
        assert_eq!(server.get(path).await.status, 200, "{path}");
    }
    let nothing = server.get("/nothing").await;
    assert_eq!(
        (nothing.status.as_u16(), nothing.body_text()),
        (404, "404 page not found\n")
    );
}

#[tokio::test]
async fn unimplemented_mutating_endpoints_return_501() {
    let server = build_test_server_with_defaults();
    for (method, path, message) in [
        ("POST", "/api/v2/alerts", "is not implemented yet"),
        ("POST", "/api/v2/silences", "is not implemented yet"),
        ("POST", "/config/v1/rules/team", "stores no rules"),
        ("DELETE", "/config/v1/rules/team/group", "stores no rules"),
    ] {
        let response = server.send_without_body(method, path).await;
        assert_api_error_response(&response, 501, "not_implemented", message, path);
    }
    assert_eq!(server.get("/debug/pprof/trace?seconds=1").await.status, 501);
}

#[tokio::test]
async fn profiles_take_their_duration_from_the_request() {
    let server = build_test_server_with_defaults();
    for (path, status, body) in [
        ("profile", 200, "Cpu 30s"),
        ("profile?seconds=5", 200, "Cpu 5s"),
        ("heap", 200, "Heap 5s"),
        ("heap?seconds=0", 400, "from 1 to 3600"),
        ("profile?seconds=1m", 400, "from 1 to 3600"),
        ("goroutine", 200, "only in Go programs"),
    ] {
        let response = server.get(&format!("/debug/pprof/{path}")).await;
        assert_eq!(response.status, status, "{path}");
        assert!(response.body_text().contains(body), "{path}");
    }
}

#[tokio::test]
async fn admin_api_deletes_cleans_and_snapshots_only_when_enabled() {
    let without_admin = build_test_server_with_defaults();
    let with_admin = build_test_server_with_settings(
        Settings {
            admin_enabled: true,
            ..Settings::default()
        },
        Default::default(),
    );
    for path in ["delete_series?match[]=up", "clean_tombstones", "snapshot"] {
        for method in ["POST", "PUT"] {
            let path = format!("/api/v1/admin/tsdb/{path}");
            assert_api_error_response(
                &without_admin.send_without_body(method, &path).await,
                500,
                "unavailable",
                "admin APIs disabled",
                &path,
            );
        }
        let path = format!("/api/v1/admin/tsdb/{path}");
        assert_api_error_response(
            &with_admin.get(&path).await,
            405,
            "bad_data",
            "this path accepts only POST, PUT",
            &path,
        );
    }

    assert_eq!(
        with_admin
            .send_without_body("POST", "/api/v1/admin/tsdb/clean_tombstones")
            .await
            .status,
        204
    );
    let snapshot = "/api/v1/admin/tsdb/snapshot";
    let name = r#"{"status":"success","data":{"name":"20260102T030405Z-000000000000002a"}}"#;
    assert_eq!(
        with_admin
            .send_without_body("PUT", &format!("{snapshot}?skip_head=true"))
            .await
            .body_text(),
        name
    );
    let message = "invalid parameter \"skip_head\": unable to parse boolean";
    assert_api_error_response(
        &with_admin.post_form(snapshot, "skip_head=si").await,
        400,
        "bad_data",
        message,
        snapshot,
    );

    let delete = "/api/v1/admin/tsdb/delete_series";
    for (query, text) in [
        ("", "no match[] parameter provided"),
        (
            "?match[]=%7B%7D",
            "must contain at least one non-empty matcher",
        ),
        (
            "?match[]=up&start=10&end=5",
            "end timestamp must not be before start timestamp",
        ),
        ("?match[]=up%7B", "invalid parameter \"match[]\""),
    ] {
        assert_api_error_response(
            &with_admin
                .send_without_body("POST", &format!("{delete}{query}"))
                .await,
            400,
            "bad_data",
            text,
            query,
        );
    }
    assert!(with_admin.deleted.lock().is_empty());

    let done = with_admin
        .post_form(delete, "match[]=up&match[]=down&start=1&end=2")
        .await;
    assert_eq!((done.status.as_u16(), done.body_text()), (204, ""));
    let deleted = with_admin.deleted.lock().clone();
    assert_eq!(
        deleted,
        [(
            TenantId::anonymous(),
            2,
            TimeRange::from_inclusive_bounds(1_000, 2_000)
        )]
    );
}

#[tokio::test]
async fn doubled_and_trailing_slashes_redirect_to_the_clean_path() {
    let route_prefix = "/inner".to_owned();
    let external_path = "/outer".to_owned();
    let prefixed = build_test_server_with_settings(
        Settings {
            route_prefix,
            external_path,
            ..Settings::default()
        },
        Default::default(),
    );
    let plain = build_test_server_with_defaults();
    for (server, method, path, location) in [
        (
            &plain,
            "GET",
            "//api/v1//query?query=a//b",
            "/api/v1/query?query=a//b",
        ),
        (&plain, "POST", "/api/v1/write/", "/api/v1/write"),
        (&plain, "GET", "/api/v2/alerts/", "/api/v2/alerts"),
        (&plain, "GET", "/api/v2//silences", "/api/v2/silences"),
        (&plain, "GET", "//", "/"),
        (
            &plain,
            "GET",
            "//other.example/graph",
            "/other.example/graph",
        ),
        (
            &prefixed,
            "GET",
            "/inner//api/v1/labels/",
            "/outer/api/v1/labels",
        ),
    ] {
        let response = server.send_without_body(method, path).await;
        assert_eq!(
            (response.status.as_u16(), response.header("location")),
            (307, location),
            "{path}"
        );
    }
    assert_eq!(plain.get("/\\other.example/").await.status, 404);
    assert_eq!(prefixed.get("/innermost/").await.status, 404);
}

//! Tests of the error format, the headers and the cross-origin rules of the Alertmanager API.

use api::Settings;
use axum::body::Body;
use http::Request;
use model::regex::Regex;
use serde_json::json;

use crate::support::{
    Server, TestResponse, build_test_server_with_defaults, build_test_server_with_settings,
};

async fn send_http_request_without_body(
    server: &Server,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
) -> TestResponse {
    let request = Request::builder().method(method).uri(path);
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    server
        .send_request(request.body(Body::empty()).unwrap())
        .await
}

#[tokio::test]
async fn unknown_paths_and_methods_get_a_code_and_a_message() {
    for (route_prefix, prefix) in [("", ""), ("", "/alertmanager"), ("/p", "/p")] {
        let settings = Settings {
            route_prefix: route_prefix.into(),
            ..Settings::default()
        };
        let server = build_test_server_with_settings(settings, Default::default());
        let path = format!("{prefix}/api/v2/nothing");
        let response = server.get(&path).await;
        assert_eq!(
            response.body_json(),
            json!({"code": 404, "message": format!("path {path} was not found")})
        );
        assert_eq!(
            (response.status.as_u16(), response.header("content-type")),
            (404, "application/json")
        );

        let response = server
            .send_without_body("PUT", &format!("{prefix}/api/v2/alerts"))
            .await;
        assert_eq!(
            response.body_json(),
            json!({"code": 405, "message": "method PUT is not allowed, but [GET,POST] are"})
        );
        assert_eq!(
            (response.status.as_u16(), response.header("cache-control")),
            (405, "no-store")
        );

        let response = server
            .get(&format!(
                "{prefix}/api/v2/silence/00000000-0000-4000-8000-000000000000"
            ))
            .await;
        assert_eq!((response.status.as_u16(), response.body_text()), (404, ""));
    }
}

#[tokio::test]
async fn silence_changes_are_allowed_via_proxy_or_allowed_origin() {
    const SILENCE: &str = "/api/v2/silence/00000000-0000-4000-8000-000000000000";
    let origin = ("origin", "http://karma.example");
    let proxy = ("x-forwarded-for", "192.0.2.1");
    let json = ("content-type", "application/json");
    let server = build_test_server_with_defaults();

    for (method, path, headers, is_allowed) in [
        ("POST", "/api/v2/silences", &[origin, proxy, json][..], true),
        ("DELETE", SILENCE, &[origin, proxy], true),
        ("POST", "/api/v2/silences", &[origin, json], false),
        ("POST", "/api/v2/silences", &[origin, proxy], false),
        (
            "POST",
            "/api/v2/silences",
            &[origin, proxy, ("content-type", "text/plain")],
            false,
        ),
        (
            "DELETE",
            SILENCE,
            &[origin, proxy, ("sec-fetch-site", "cross-site")],
            false,
        ),
        ("POST", "/api/v2/alerts", &[origin, proxy, json], false),
    ] {
        assert_eq!(
            send_http_request_without_body(&server, method, path, headers)
                .await
                .status
                != 403,
            is_allowed,
            "{method} {headers:?}"
        );
    }

    assert_eq!(
        send_http_request_without_body(&server, "OPTIONS", SILENCE, &[origin])
            .await
            .header("access-control-allow-origin"),
        ""
    );
    let cors_origin = Some(Regex::compile_anchored("http://karma.example").unwrap());
    let server = build_test_server_with_settings(
        Settings {
            cors_origin,
            ..Settings::default()
        },
        Default::default(),
    );
    let preflight = send_http_request_without_body(&server, "OPTIONS", SILENCE, &[origin]).await;
    assert!(
        preflight
            .header("access-control-allow-methods")
            .contains("DELETE")
    );
}

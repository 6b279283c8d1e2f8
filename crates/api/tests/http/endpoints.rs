//! Tests that every endpoint of the route table responds as declared, and that nothing else is
//! served.

use std::path::Path;

use api::{
    ParameterLocation, ResponseMedia, RestrictionPolicy, all_http_endpoints, render_markdown_table,
};
use axum::body::Body;
use http::Request;

use crate::support::{Server, TestResponse, build_test_server_with_settings};

fn server_with_admin_and_lifecycle_apis() -> Server {
    let settings = api::Settings {
        admin_enabled: true,
        lifecycle_enabled: true,
        ..api::Settings::default()
    };
    build_test_server_with_settings(settings, Default::default())
}

/// Requests an endpoint with the example values of its parameters.
async fn send_request_with_example_params(
    server: &Server,
    endpoint: &api::Endpoint,
    method: &str,
) -> TestResponse {
    let mut path = endpoint.path.replace("{*", "{");
    let mut query = Vec::new();
    for parameter in endpoint.parameters {
        match parameter.location {
            ParameterLocation::Path => {
                path = path.replace(&format!("{{{}}}", parameter.name), parameter.example)
            }
            // As in Prometheus, `sort_dir` is rejected without `sort_by`.
            ParameterLocation::Query if parameter.name == "sort_dir" => {
                query.push(format!("sort_dir={}", parameter.example))
            }
            ParameterLocation::Query => {
                let value: String = parameter
                    .example
                    .bytes()
                    .map(|b| format!("%{b:02x}"))
                    .collect();
                query.push(format!("{}={value}", parameter.name));
            }
        }
    }

    if path.ends_with("/read") {
        let empty = formats::snappy::compress_snappy_block(&[]).unwrap();
        return server
            .send_request(Request::post(path).body(Body::from(empty)).unwrap())
            .await;
    }
    if path.ends_with("/region") {
        let names = r#"{"ask":"Names","tenant":"anonymous","shards":[],"epoch":0,"max_staleness_ms":null,"deadline_ms":9000,
            "selectors":[[]],"after":0,"until":9000,"limit":0}"#;
        let body = [&[0xf1], names.as_bytes()].concat();
        return server
            .send_request(Request::post(path).body(Body::from(body)).unwrap())
            .await;
    }
    if path.ends_with("/v1/metrics") {
        let request = Request::post(path).header("content-type", "application/x-protobuf");
        return server
            .send_request(request.body(Body::empty()).unwrap())
            .await;
    }
    let is_import = path.contains("/import/") && method == "POST";
    if is_import
        || ["/write", "/push", "/receive"]
            .iter()
            .any(|end| path.ends_with(end))
    {
        let empty = formats::snappy::compress_snappy_block(&[]).unwrap();
        return server
            .send_request(Request::post(path).body(Body::from(empty)).unwrap())
            .await;
    }

    let separator = if query.is_empty() { "" } else { "?" };
    server
        .send_without_body(method, &format!("{path}{separator}{}", query.join("&")))
        .await
}

#[tokio::test]
async fn every_endpoint_responds_as_declared() {
    let server = server_with_admin_and_lifecycle_apis();
    let declared = all_http_endpoints();
    assert!(declared.len() > 60, "{}", declared.len());
    for endpoint in &declared {
        if endpoint.media == ResponseMedia::Events {
            continue;
        }
        for (index, method) in endpoint.methods.iter().enumerate() {
            let response = send_request_with_example_params(&server, endpoint, method).await;
            let context = format!("{method} {}", endpoint.path);
            let code = response.status.as_u16();
            let expected: &[u16] = match endpoint.media {
                ResponseMedia::Html => &[200, 303],
                // The example ID matches no active query, so cancelling it returns 404.
                _ if endpoint.path.contains("active_queries/") => &[404],
                // This test server shares no definitions.
                _ if [
                    "/region/catalog",
                    "/region/definitions",
                    "/region/edits/",
                    "/appoint_home",
                ]
                .iter()
                .any(|part| endpoint.path.contains(part)) =>
                {
                    &[400]
                }
                // This test server evaluates no rules.
                _ if [
                    "/rules_preview",
                    "/rules_end_wait",
                    "/slos",
                    "/receivers/test",
                ]
                .iter()
                .any(|end| endpoint.path.ends_with(end)) =>
                {
                    &[501]
                }
                // An endpoint's HTTP methods other than the first may be mutating ones that this
                // test server does not implement (501).
                _ if index > 0 && endpoint.code == 200 => &[200, 501],
                ResponseMedia::Protobuf if endpoint.code == 501 => &[501, 400, 415],
                _ => &[endpoint.code],
            };
            assert!(
                expected.contains(&code),
                "{context}: {code} {:?}",
                String::from_utf8_lossy(&response.body)
            );
            if code == 200
                && let Some(media) = endpoint.media.as_str()
            {
                let content_type = response.header("content-type");
                assert!(content_type.starts_with(media), "{context}: {content_type}");
            }
        }

        // An undeclared HTTP method is rejected with 405 and the list of allowed methods.
        for method in ["GET", "POST", "PUT", "DELETE", "PATCH", "TRACE", "BREW"] {
            if endpoint.methods.contains(&method) || endpoint.path.starts_with("/debug") {
                continue;
            }
            let response = send_request_without_params(&server, endpoint, method).await;
            assert_eq!(response.status, 405, "{method} {}", endpoint.path);
            assert!(
                !response.header("allow").is_empty(),
                "{method} {}",
                endpoint.path
            );
        }
    }
}

/// A route applies a restriction only if it is listed here, and `restrictions.rs` among the cluster
/// tests checks its results.
#[tokio::test]
async fn every_endpoint_applies_or_rejects_restrictions() {
    let server = server_with_admin_and_lifecycle_apis();
    let mut applied = Vec::new();
    for endpoint in all_http_endpoints() {
        if endpoint.media == ResponseMedia::Events {
            continue;
        }
        if endpoint.restrictions == RestrictionPolicy::Applied {
            applied.push(endpoint.path.replace("/api/v1", ""));
        }
        let path = endpoint.path.replace(['{', '}', '*'], "");
        for method in endpoint.methods {
            let send = async |query: &str, policy: Option<&str>| {
                let mut request = Request::builder()
                    .method(*method)
                    .uri(format!("{path}?{query}"));
                if let Some(policy) = policy {
                    request = request.header("X-Prom-Label-Policy", policy);
                }
                server
                    .send_request(request.body(Body::empty()).unwrap())
                    .await
            };
            let unrestricted = send("", None).await;
            assert!(!String::from_utf8_lossy(&unrestricted.body).contains("cannot apply the r"));

            for (query, policy) in [
                ("extra_label=team%3Dshop", None),
                ("extra_filters%5B%5D=%7Bteam%3D%22shop%22%7D", None),
                ("extra_filters=%7Bteam%3D%22shop%22%7D", None),
                ("", Some("other:%7B%7D")),
            ] {
                let response = send(query, policy).await;
                let context = format!("{method} {path}?{query} {policy:?}");
                match endpoint.restrictions {
                    RestrictionPolicy::Rejected => {
                        assert_eq!(response.status, 400, "{context}");
                        assert!(
                            response
                                .body_text()
                                .contains("cannot apply the restriction")
                        );
                    }
                    RestrictionPolicy::Applied if query.is_empty() => {
                        assert_eq!(response.status, 403, "{context}");
                    }
                    _ => assert_eq!(response.status, unrestricted.status, "{context}"),
                }
            }
        }
    }
    assert_eq!(
        applied.join(" "),
        "/query /query_range /query_exemplars /entities /series /labels /label/{name}/values \
         /search/metric_names /search/label_names /search/label_values /read /federate"
    );

    let form = "match[]=up&extra_label=team%3Dshop";
    let response = server
        .post_form("/api/v1/admin/tsdb/delete_series", form)
        .await;
    assert!(
        response
            .body_text()
            .contains("cannot apply the restriction extra_label")
    );
    assert!(server.deleted.lock().is_empty());
}

#[tokio::test]
async fn empty_and_contradictory_restrictions_are_rejected() {
    let server = server_with_admin_and_lifecycle_apis();
    let assert_rejected = async |path: &str, policy: Option<&str>, form: &str, error: &str| {
        let mut request = Request::post(path);
        if !form.is_empty() {
            request = request.header("content-type", "application/x-www-form-urlencoded");
        }
        if let Some(policy) = policy {
            request = request.header("X-Prom-Label-Policy", policy);
        }
        let body = Body::from(form.to_owned());
        let response = server.send_request(request.body(body).unwrap()).await;
        let text = response.body_text();
        assert!(
            response.status == 400 && text.contains(error),
            "{path} {policy:?} {form}: {text}"
        );
    };

    for (query, policy, error) in [
        ("extra_label=", None, "is empty"),
        ("extra_label", None, "is empty"),
        ("extra_filters[]=", None, "is empty"),
        ("", Some(""), "is empty"),
        ("", Some(" , "), "is empty"),
        ("extra_label=team=", None, "is not NAME=VALUE"),
        ("extra_label=a=1&extra_label[]=a=2", None, "has two values"),
    ] {
        for (path, error) in [
            ("labels", error),
            ("write", error),
            ("admin/tsdb/delete_series", "cannot apply the restriction"),
        ] {
            assert_rejected(&format!("/api/v1/{path}?{query}"), policy, "", error).await;
        }
    }
    let labels = "/api/v1/labels?extra_label=a=1";
    assert_rejected(labels, None, "extra_label=a=2", "has two values").await;
    assert_rejected(labels, None, "extra_filters[]=", "is empty").await;
    assert_rejected(labels, None, "extra_filters[]={}", "is empty").await;
    assert_rejected(labels, Some("anonymous:%7B%7D"), "", "is empty").await;
    let repeated = server.post_form(labels, "extra_label=a=1").await;
    assert_eq!(repeated.status, 200);
}

async fn send_request_without_params(
    server: &Server,
    endpoint: &api::Endpoint,
    method: &str,
) -> TestResponse {
    let path = endpoint
        .path
        .replace("{name}", "job")
        .replace(['{', '}', '*'], "");
    server.send_without_body(method, &path).await
}

#[tokio::test]
async fn openapi_has_every_path_and_method() {
    let server = server_with_admin_and_lifecycle_apis();
    let response = server.get("/api/v1/openapi.yaml").await;
    assert_eq!(
        response.header("content-type"),
        "application/yaml; charset=utf-8"
    );
    let text = response.body_text();
    assert!(text.starts_with("openapi: 3.1.0\n"));

    for endpoint in all_http_endpoints() {
        let path = format!(
            "\n  {}:\n",
            serde_json::json!(endpoint.path.replace("{*", "{"))
        );
        let start = text
            .find(&path)
            .unwrap_or_else(|| panic!("{} is missing", endpoint.path));
        let rest = &text[start + path.len()..];
        let part = &rest[..rest.find("\n  \"/").unwrap_or(rest.len())];
        for method in endpoint.methods {
            assert!(
                part.contains(&format!("    {}:\n", method.to_ascii_lowercase())),
                "{path} {method}"
            );
        }
        for parameter in endpoint.parameters {
            assert!(
                part.contains(&format!("- name: \"{}\"\n", parameter.name)),
                "{path} {}",
                parameter.name
            );
        }
    }
}

#[test]
fn api_reference_contains_the_route_table() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/api.md");
    let text = std::fs::read_to_string(&file).unwrap();
    let table = render_markdown_table(&all_http_endpoints());
    assert!(
        text.contains(&table),
        "docs/reference/api.md does not have this table; put it in:\n\n{table}"
    );
}

//! Tests of the web configuration: users, response headers, the rate limit, and that secrets are
//! never shown.

use std::sync::Arc;
use std::time::Duration;

use api::Settings;
use api::web::{Web, WebSettings, apply_reloaded_config};
use axum::body::Body;
use http::Request;
use model::TenantId;
use model::regex::Regex;

use crate::support::{
    Server, TestResponse, assert_api_error_response, build_test_server_with_defaults,
    build_test_server_with_settings,
};

fn set_web_settings(server: &Server, settings: WebSettings) {
    server.web.store(Arc::new(Web::new(settings).unwrap()));
}

/// Returns settings with the user `alice` and the password `secret`, hashed at the lowest cost.
fn web_settings_with_test_user() -> WebSettings {
    let hash = bcrypt::hash("secret", 4).unwrap();
    WebSettings {
        users: [("alice".to_owned(), hash)].into(),
        ..WebSettings::default()
    }
}

async fn get_with_authorization(server: &Server, path: &str, authorization: &str) -> TestResponse {
    let request = Request::get(path).header("authorization", authorization);
    server
        .send_request(request.body(Body::empty()).unwrap())
        .await
}

/// The authorization headers for `alice:secret` and `alice:wrong`.
const VALID_AUTH: &str = "Basic YWxpY2U6c2VjcmV0";
const INVALID_AUTH: &str = "Basic YWxpY2U6d3Jvbmc=";

#[tokio::test]
async fn configured_users_make_every_path_require_a_password() {
    let server = build_test_server_with_defaults();
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 200);

    set_web_settings(&server, web_settings_with_test_user());
    for path in [
        "/",
        "/-/healthy",
        "/metrics",
        "/api/v1/query?query=1",
        "/federate",
        "/nothing",
        "/ui/app.js",
    ] {
        for response in [
            server.get(path).await,
            get_with_authorization(&server, path, INVALID_AUTH).await,
        ] {
            assert_eq!(
                (response.status.as_u16(), response.body_text()),
                (401, "Unauthorized\n"),
                "{path}"
            );
            assert_eq!(response.header("www-authenticate"), "Basic");
        }
        assert_ne!(
            get_with_authorization(&server, path, VALID_AUTH)
                .await
                .status,
            401,
            "{path}"
        );
    }
    assert_eq!(
        server
            .send_without_body("POST", "/api/v1/write")
            .await
            .status,
        401
    );
    assert_eq!(
        server
            .send_without_body("OPTIONS", "/api/v1/query")
            .await
            .status,
        401
    );

    set_web_settings(&server, WebSettings::default());
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 200);
}

#[tokio::test]
async fn configured_headers_are_added_to_every_response() {
    let server = build_test_server_with_defaults();
    let headers = [
        ("X-Frame-Options", "deny"),
        ("Strict-Transport-Security", "max-age=1"),
    ];
    let headers = headers
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .to_vec();
    set_web_settings(
        &server,
        WebSettings {
            headers,
            ..web_settings_with_test_user()
        },
    );
    for response in [
        server.get("/metrics").await,
        get_with_authorization(&server, "/metrics", VALID_AUTH).await,
        get_with_authorization(&server, "/no", VALID_AUTH).await,
    ] {
        assert_eq!(response.header("x-frame-options"), "deny");
        assert_eq!(response.header("strict-transport-security"), "max-age=1");
    }
}

#[tokio::test]
async fn requests_over_the_rate_limit_get_429() {
    let server = build_test_server_with_defaults();
    let rate_limit = Some((Duration::from_secs(3_600), 2));
    set_web_settings(
        &server,
        WebSettings {
            rate_limit,
            ..WebSettings::default()
        },
    );
    let mut codes = Vec::new();
    for _ in 0..3 {
        codes.push(server.get("/-/healthy").await.status.as_u16());
    }
    assert_eq!(codes, [200, 200, 429]);
}

#[test]
fn web_config_debug_output_and_errors_hide_password_hashes() {
    let hash = bcrypt::hash("secret", 4).unwrap();
    assert!(!format!("{:?}", Web::new(web_settings_with_test_user()).unwrap()).contains("$2"));
    let short = hash[..50].to_owned();
    let bad = WebSettings {
        users: [("alice".to_owned(), short.clone())].into(),
        ..WebSettings::default()
    };
    let error = Web::new(bad).unwrap_err();
    assert!(
        error.contains("alice") && !error.contains(&short[..20]),
        "{error}"
    );
}

async fn post_with_headers(server: &Server, path: &str, headers: &[(&str, &str)]) -> TestResponse {
    let request = headers
        .iter()
        .fold(Request::post(path), |request, (name, value)| {
            request.header(*name, *value)
        });
    server
        .send_request(request.body(Body::empty()).unwrap())
        .await
}

#[tokio::test]
async fn state_changing_cross_site_requests_are_rejected() {
    let settings = Settings {
        admin_enabled: true,
        lifecycle_enabled: true,
        ..Settings::default()
    };
    let server = build_test_server_with_settings(settings.clone(), Default::default());
    let changes = [
        "/api/v1/admin/tsdb/delete_series?match[]=up",
        "/api/v1/cluster/remove?node=n2",
        "/-/reload",
        "/api/v1/write",
        "/api/v1/otlp/v1/metrics",
        "/api/v2/silences",
    ];

    const HOST: (&str, &str) = ("host", "isobar.example:9090");
    let cross_site: [&[(&str, &str)]; 6] = [
        &[
            HOST,
            ("sec-fetch-site", "cross-site"),
            ("origin", "https://evil.example"),
        ],
        &[HOST, ("sec-fetch-site", "cross-site")],
        // An origin on another port of the same host also counts as cross-site.
        &[
            HOST,
            ("sec-fetch-site", "same-site"),
            ("origin", "http://isobar.example:3000"),
        ],
        &[HOST, ("origin", "http://evil.example")],
        &[HOST, ("origin", "null")],
        &[HOST, ("origin", "http://isobar.example:9090.evil.example")],
    ];
    let same_site: [&[(&str, &str)]; 5] = [
        &[HOST],
        &[
            HOST,
            ("sec-fetch-site", "same-origin"),
            ("origin", "http://isobar.example:9090"),
        ],
        &[HOST, ("sec-fetch-site", "none")],
        &[HOST, ("origin", "http://isobar.example:9090")],
        &[
            ("host", "10.0.0.1:9090"),
            ("x-forwarded-host", "isobar.example"),
            ("origin", "http://isobar.example"),
        ],
    ];

    for path in changes {
        for headers in cross_site {
            let response = post_with_headers(&server, path, headers).await;
            assert_api_error_response(
                &response,
                403,
                "forbidden",
                "from another site",
                &format!("{path} {headers:?}"),
            );
        }
        for headers in same_site {
            assert_ne!(
                post_with_headers(&server, path, headers).await.status,
                403,
                "{path} {headers:?}"
            );
        }
    }
    assert_eq!(server.deleted.lock().len(), same_site.len());

    // Queries change nothing, so they are allowed cross-site even by POST.
    assert_eq!(
        post_with_headers(&server, "/api/v1/query?query=1", cross_site[0])
            .await
            .status,
        200
    );

    let cors_origin = Some(Regex::compile_anchored("https://evil\\.example").unwrap());
    let allowed = build_test_server_with_settings(
        Settings {
            cors_origin,
            ..settings
        },
        Default::default(),
    );
    assert_eq!(
        post_with_headers(&allowed, changes[0], cross_site[0])
            .await
            .status,
        204
    );
    assert_eq!(
        post_with_headers(&allowed, changes[0], cross_site[3])
            .await
            .status,
        403
    );
}

fn tenant_ids(names: &[&str]) -> Vec<TenantId> {
    names
        .iter()
        .map(|name| TenantId::new(name).unwrap())
        .collect()
}

#[tokio::test]
async fn users_are_restricted_to_their_tenants() {
    let settings = Settings {
        admin_enabled: true,
        lifecycle_enabled: true,
        tenancy_enabled: true,
        ..Settings::default()
    };
    let server = build_test_server_with_settings(settings.clone(), Default::default());
    let restricted_to = |names: &[&str]| WebSettings {
        user_tenants: [("alice".to_owned(), Some(tenant_ids(names)))].into(),
        ..web_settings_with_test_user()
    };
    let delete = "/api/v1/admin/tsdb/delete_series?match[]=up";
    let headers_for =
        |tenant: &'static str| vec![("authorization", VALID_AUTH), ("x-scope-orgid", tenant)];

    set_web_settings(&server, restricted_to(&["a"]));
    let empty = formats::snappy::compress_snappy_block(&[]).unwrap();
    let bodies = [
        ("/api/v1/write", &empty),
        ("/api/v1/read", &empty),
        ("/api/v1/query?query=1", &Vec::new()),
    ];
    for (path, body) in bodies {
        for (tenant, is_rejected) in [("a", false), ("b", true), ("anonymous", true)] {
            let request = Request::post(path)
                .header("authorization", VALID_AUTH)
                .header("x-scope-orgid", tenant);
            let response = server
                .send_request(request.body(Body::from(body.clone())).unwrap())
                .await;
            assert_eq!(
                response.status == 403,
                is_rejected,
                "{path} {tenant}: {:?}",
                String::from_utf8_lossy(&response.body)
            );
        }
    }

    for path in [
        "/api/v1/labels",
        "/api/v1/status/tsdb",
        "/api/v1/targets",
        "/federate?match[]=up",
        "/api/v1/metadata",
    ] {
        let request = Request::get(path)
            .header("authorization", VALID_AUTH)
            .header("thanos-tenant", "b");
        let response = server
            .send_request(request.body(Body::empty()).unwrap())
            .await;
        assert_eq!(response.status, 403, "{path}");
        assert!(
            response.body_text().contains("may not use tenant b"),
            "{path}: {}",
            response.body_text()
        );
    }

    // A request without a tenant header is attributed to the user's only tenant.
    assert_eq!(
        post_with_headers(&server, delete, &[("authorization", VALID_AUTH)])
            .await
            .status,
        204
    );
    assert_eq!(
        server.deleted.lock().last().unwrap().0,
        tenant_ids(&["a"])[0]
    );

    set_web_settings(&server, restricted_to(&["a", "b"]));
    assert_eq!(
        post_with_headers(&server, delete, &headers_for("b"))
            .await
            .status,
        204
    );
    let unnamed = post_with_headers(&server, delete, &[("authorization", VALID_AUTH)]).await;
    assert_api_error_response(
        &unnamed,
        400,
        "bad_data",
        "select one of a, b with the X-Scope-OrgID header",
        delete,
    );

    // A user who is restricted to certain tenants may not use node-wide endpoints, but may use
    // public ones.
    for path in [
        "/metrics",
        "/api/v1/status/config",
        "/api/v1/status/flags",
        "/api/v1/cluster/status",
        "/debug/pprof/heap",
    ] {
        assert_eq!(
            get_with_authorization(&server, path, VALID_AUTH)
                .await
                .status,
            403,
            "{path}"
        );
    }
    for path in [
        "/-/reload",
        "/-/quit",
        "/api/v1/admin/tsdb/snapshot",
        "/api/v1/admin/tsdb/backup/export?group=0",
        "/api/v1/cluster/remove?node=n2",
    ] {
        assert_eq!(
            post_with_headers(&server, path, &headers_for("a"))
                .await
                .status,
            403,
            "{path}"
        );
    }
    for path in [
        "/-/healthy",
        "/api/v1/status/buildinfo",
        "/graph",
        "/ui/app.js",
    ] {
        assert_eq!(
            get_with_authorization(&server, path, VALID_AUTH)
                .await
                .status,
            200,
            "{path}"
        );
    }

    set_web_settings(&server, web_settings_with_test_user());
    assert_eq!(
        post_with_headers(&server, delete, &headers_for("c"))
            .await
            .status,
        204
    );
    assert_eq!(
        get_with_authorization(&server, "/metrics", VALID_AUTH)
            .await
            .status,
        200
    );

    // Without tenancy there is only the anonymous tenant, which the user must be allowed to use.
    let off = build_test_server_with_settings(
        Settings {
            tenancy_enabled: false,
            ..settings
        },
        Default::default(),
    );
    set_web_settings(&off, restricted_to(&["a"]));
    assert_eq!(
        post_with_headers(&off, delete, &headers_for("a"))
            .await
            .status,
        403
    );
    set_web_settings(&off, restricted_to(&["anonymous"]));
    assert_eq!(
        post_with_headers(&off, delete, &headers_for("team-a"))
            .await
            .status,
        204
    );
}

#[tokio::test]
async fn reload_that_removes_authentication_is_rejected_and_reported() {
    let server = build_test_server_with_defaults();
    let users = web_settings_with_test_user();
    let metric = async || {
        let text = get_with_authorization(&server, "/metrics", VALID_AUTH)
            .await
            .body_text()
            .to_owned();
        text.lines()
            .find_map(|line| line.strip_prefix("isobar_web_config_last_reload_successful "))
            .unwrap()
            .to_owned()
    };

    assert_eq!(
        apply_reloaded_config(&server.web, Web::new(users.clone())),
        Ok(true)
    );
    assert_eq!(
        (
            metric().await.as_str(),
            server.notifications.list_active_banners().len()
        ),
        ("1", 0)
    );

    let emptied = apply_reloaded_config(&server.web, Web::new(WebSettings::default())).unwrap_err();
    assert!(
        emptied.contains("basic_auth_users is missing") && emptied.contains("restart the node"),
        "{emptied}"
    );
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 401);
    assert_eq!(
        (
            metric().await.as_str(),
            server.notifications.list_active_banners().len()
        ),
        ("0", 1)
    );

    assert_eq!(
        apply_reloaded_config(&server.web, Web::new(users.clone())),
        Ok(false)
    );
    assert_eq!(
        (
            metric().await.as_str(),
            server.notifications.list_active_banners().len()
        ),
        ("1", 0)
    );
}

#[tokio::test]
async fn the_operator_token_allows_cluster_operations_but_no_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("operator.token");
    drop(api::OperatorToken::read_or_create(&path).unwrap());
    let token = std::fs::read_to_string(&path).unwrap();

    for admin_enabled in [false, true] {
        let settings = Settings {
            admin_enabled,
            operator_token: Some(api::OperatorToken::read_or_create(&path).unwrap()),
            ..Settings::default()
        };
        let server = build_test_server_with_settings(settings, Default::default());
        let reader = WebSettings {
            user_roles: [("alice".to_owned(), vec![api::web::Role::Read])].into(),
            ..web_settings_with_test_user()
        };
        set_web_settings(&server, reader);

        let (token, drain) = (token.trim(), "cluster/drain?node=n2&fewer_zones=true");
        for (path, authorization, token, status) in [
            (drain, VALID_AUTH, token, 200),
            ("cluster/recover?lost=n2", VALID_AUTH, token, 200),
            (
                "cluster/settings?replication-factor=3",
                VALID_AUTH,
                token,
                200,
            ),
            (drain, "", token, 401),
            (drain, VALID_AUTH, "", 403),
            (drain, VALID_AUTH, &token[1..], 403),
            (
                "cluster/settings?replication-factor=3&retention=1h",
                VALID_AUTH,
                token,
                403,
            ),
            ("cluster/release_snapshot?name=2026", VALID_AUTH, token, 403),
            ("admin/tsdb/snapshot", VALID_AUTH, token, 200),
            ("admin/tsdb/snapshot", VALID_AUTH, "", 403),
            ("admin/tsdb/backup/plan", VALID_AUTH, "", 403),
            ("admin/tsdb/clean_tombstones", VALID_AUTH, token, 403),
            (
                "admin/tsdb/delete_series?match[]=up",
                VALID_AUTH,
                token,
                403,
            ),
        ] {
            let headers = [
                ("authorization", authorization),
                ("x-isobar-operator-token", token),
            ];
            let response = post_with_headers(&server, &format!("/api/v1/{path}"), &headers).await;
            assert_eq!(response.status, status, "{path}: {}", response.body_text());
        }
    }
}

//! The web configuration: users, headers, rate; secrets never shown.

use std::sync::Arc;
use std::time::Duration;

use api::Settings;
use api::web::{Web, WebSettings, replace};
use axum::body::Body;
use http::Request;
use model::TenantId;
use model::regex::Regex;

use crate::support::{Answer, Server, assert_refused, server, server_with};

fn put(server: &Server, settings: WebSettings) {
    server.web.store(Arc::new(Web::new(settings).unwrap()));
}

/// `alice` with the password `secret`, at the lowest cost.
fn alice() -> WebSettings {
    let hash = bcrypt::hash("secret", 4).unwrap();
    WebSettings { users: [("alice".to_owned(), hash)].into(), ..WebSettings::default() }
}

async fn ask(server: &Server, path: &str, authorization: &str) -> Answer {
    let request = Request::get(path).header("authorization", authorization);
    server.send(request.body(Body::empty()).unwrap()).await
}

/// `alice:secret`, and `alice:wrong`.
const GOOD: &str = "Basic YWxpY2U6c2VjcmV0";
const BAD: &str = "Basic YWxpY2U6d3Jvbmc=";

#[tokio::test]
async fn with_users_every_path_wants_a_password_and_a_reload_changes_that() {
    let server = server();
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 200);
    put(&server, alice());
    for path in
        ["/", "/-/healthy", "/metrics", "/api/v1/query?query=1", "/federate", "/nothing", "/ui/app.js"]
    {
        for answer in [server.get(path).await, ask(&server, path, BAD).await] {
            assert_eq!((answer.status.as_u16(), answer.text()), (401, "Unauthorized\n"), "{path}");
            assert_eq!(answer.header("www-authenticate"), "Basic");
        }
        assert_ne!(ask(&server, path, GOOD).await.status, 401, "{path}");
    }
    assert_eq!(server.call("POST", "/api/v1/write").await.status, 401);
    assert_eq!(server.call("OPTIONS", "/api/v1/query").await.status, 401);
    put(&server, WebSettings::default());
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 200);
}

#[tokio::test]
async fn headers_are_put_on_every_answer() {
    let server = server();
    let headers = [("X-Frame-Options", "deny"), ("Strict-Transport-Security", "max-age=1")];
    let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    put(&server, WebSettings { headers, ..alice() });
    for answer in
        [server.get("/metrics").await, ask(&server, "/metrics", GOOD).await, ask(&server, "/no", GOOD).await]
    {
        assert_eq!(answer.header("x-frame-options"), "deny");
        assert_eq!(answer.header("strict-transport-security"), "max-age=1");
    }
}

#[tokio::test]
async fn requests_over_the_rate_get_429() {
    let server = server();
    let rate_limit = Some((Duration::from_secs(3_600), 2));
    put(&server, WebSettings { rate_limit, ..WebSettings::default() });
    let mut codes = Vec::new();
    for _ in 0..3 {
        codes.push(server.get("/-/healthy").await.status.as_u16());
    }
    assert_eq!(codes, [200, 200, 429]);
}

#[test]
fn settings_and_errors_show_no_secret() {
    let hash = bcrypt::hash("secret", 4).unwrap();
    assert!(!format!("{:?}", Web::new(alice()).unwrap()).contains("$2"));
    let short = hash[..50].to_owned();
    let bad = WebSettings { users: [("alice".to_owned(), short.clone())].into(), ..WebSettings::default() };
    let error = Web::new(bad).unwrap_err();
    assert!(error.contains("alice") && !error.contains(&short[..20]), "{error}");
}

async fn post_with(server: &Server, path: &str, headers: &[(&str, &str)]) -> Answer {
    let request =
        headers.iter().fold(Request::post(path), |request, (name, value)| request.header(*name, *value));
    server.send(request.body(Body::empty()).unwrap()).await
}

#[tokio::test]
async fn pages_of_other_sites_change_nothing() {
    let settings = Settings { admin: true, lifecycle: true, ..Settings::default() };
    let server = server_with(settings.clone(), Default::default());
    let changes = [
        "/api/v1/admin/tsdb/delete_series?match[]=up",
        "/api/v1/cluster/remove?node=n2",
        "/-/reload",
        "/api/v1/write",
        "/api/v1/otlp/v1/metrics",
        "/api/v2/silences",
    ];
    const OWN: (&str, &str) = ("host", "isobar.example:9090");
    let foreign: [&[(&str, &str)]; 6] = [
        &[OWN, ("sec-fetch-site", "cross-site"), ("origin", "https://evil.example")],
        &[OWN, ("sec-fetch-site", "cross-site")],
        // Another port of the same machine.
        &[OWN, ("sec-fetch-site", "same-site"), ("origin", "http://isobar.example:3000")],
        &[OWN, ("origin", "http://evil.example")],
        &[OWN, ("origin", "null")],
        &[OWN, ("origin", "http://isobar.example:9090.evil.example")],
    ];
    let own: [&[(&str, &str)]; 5] = [
        &[OWN],
        &[OWN, ("sec-fetch-site", "same-origin"), ("origin", "http://isobar.example:9090")],
        &[OWN, ("sec-fetch-site", "none")],
        &[OWN, ("origin", "http://isobar.example:9090")],
        &[
            ("host", "10.0.0.1:9090"),
            ("x-forwarded-host", "isobar.example"),
            ("origin", "http://isobar.example"),
        ],
    ];
    for path in changes {
        for headers in foreign {
            let answer = post_with(&server, path, headers).await;
            assert_refused(&answer, 403, "forbidden", "from another site", &format!("{path} {headers:?}"));
        }
        for headers in own {
            assert_ne!(post_with(&server, path, headers).await.status, 403, "{path} {headers:?}");
        }
    }
    assert_eq!(server.deleted.lock().len(), own.len());
    // Questions change nothing, by POST neither.
    assert_eq!(post_with(&server, "/api/v1/query?query=1", foreign[0]).await.status, 200);
    let cors_origin = Some(Regex::anchored("https://evil\\.example").unwrap());
    let allowed = server_with(Settings { cors_origin, ..settings }, Default::default());
    assert_eq!(post_with(&allowed, changes[0], foreign[0]).await.status, 204);
    assert_eq!(post_with(&allowed, changes[0], foreign[3]).await.status, 403);
}

fn tenants(names: &[&str]) -> Vec<TenantId> {
    names.iter().map(|name| TenantId::new(name).unwrap()).collect()
}

#[tokio::test]
async fn users_have_their_tenants_only() {
    let settings = Settings { admin: true, lifecycle: true, tenancy: true, ..Settings::default() };
    let server = server_with(settings.clone(), Default::default());
    let tie =
        |own: &[&str]| WebSettings { user_tenants: [("alice".to_owned(), tenants(own))].into(), ..alice() };
    let delete = "/api/v1/admin/tsdb/delete_series?match[]=up";
    let named = |tenant: &'static str| vec![("authorization", GOOD), ("x-scope-orgid", tenant)];

    put(&server, tie(&["a"]));
    let empty = formats::snappy::compress(&[]).unwrap();
    let bodies =
        [("/api/v1/write", &empty), ("/api/v1/read", &empty), ("/api/v1/query?query=1", &Vec::new())];
    for (path, body) in bodies {
        for (tenant, refused) in [("a", false), ("b", true), ("anonymous", true)] {
            let request = Request::post(path).header("authorization", GOOD).header("x-scope-orgid", tenant);
            let answer = server.send(request.body(Body::from(body.clone())).unwrap()).await;
            assert_eq!(
                answer.status == 403,
                refused,
                "{path} {tenant}: {:?}",
                String::from_utf8_lossy(&answer.body)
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
        let request = Request::get(path).header("authorization", GOOD).header("thanos-tenant", "b");
        let answer = server.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(answer.status, 403, "{path}");
        assert!(answer.text().contains("may not use tenant b"), "{path}: {}", answer.text());
    }
    // Who names none means the only one.
    assert_eq!(post_with(&server, delete, &[("authorization", GOOD)]).await.status, 204);
    assert_eq!(server.deleted.lock().last().unwrap().0, tenants(&["a"])[0]);

    put(&server, tie(&["a", "b"]));
    assert_eq!(post_with(&server, delete, &named("b")).await.status, 204);
    let unnamed = post_with(&server, delete, &[("authorization", GOOD)]).await;
    assert_refused(&unnamed, 400, "bad_data", "select one of a, b with the X-Scope-OrgID header", delete);
    // What is about the whole node is nothing for them; what everybody may know is.
    for path in [
        "/metrics",
        "/api/v1/status/config",
        "/api/v1/status/flags",
        "/api/v1/cluster/status",
        "/debug/pprof/heap",
    ] {
        assert_eq!(ask(&server, path, GOOD).await.status, 403, "{path}");
    }
    for path in [
        "/-/reload",
        "/-/quit",
        "/api/v1/admin/tsdb/snapshot",
        "/api/v1/admin/tsdb/backup/export?group=0",
        "/api/v1/cluster/remove?node=n2",
    ] {
        assert_eq!(post_with(&server, path, &named("a")).await.status, 403, "{path}");
    }
    for path in ["/-/healthy", "/api/v1/status/buildinfo", "/graph", "/ui/app.js"] {
        assert_eq!(ask(&server, path, GOOD).await.status, 200, "{path}");
    }
    put(&server, alice());
    assert_eq!(post_with(&server, delete, &named("c")).await.status, 204);
    assert_eq!(ask(&server, "/metrics", GOOD).await.status, 200);

    // Without tenancy there is one tenant, and it is not theirs.
    let off = server_with(Settings { tenancy: false, ..settings }, Default::default());
    put(&off, tie(&["a"]));
    assert_eq!(post_with(&off, delete, &named("a")).await.status, 403);
    put(&off, tie(&["anonymous"]));
    assert_eq!(post_with(&off, delete, &named("a")).await.status, 204);
}

#[tokio::test]
async fn a_reload_that_lets_everybody_in_is_refused_and_shown() {
    let (server, users) = (server(), alice());
    let metric = async || {
        let text = ask(&server, "/metrics", GOOD).await.text().to_owned();
        text.lines()
            .find_map(|line| line.strip_prefix("isobar_web_config_last_reload_successful "))
            .unwrap()
            .to_owned()
    };
    assert_eq!(replace(&server.web, Web::new(users.clone())), Ok(true));
    assert_eq!((metric().await.as_str(), server.notifications.list().len()), ("1", 0));
    let emptied = replace(&server.web, Web::new(WebSettings::default())).unwrap_err();
    assert!(
        emptied.contains("basic_auth_users is missing") && emptied.contains("restart the node"),
        "{emptied}"
    );
    assert_eq!(server.get("/api/v1/query?query=1").await.status, 401);
    assert_eq!((metric().await.as_str(), server.notifications.list().len()), ("0", 1));
    assert_eq!(replace(&server.web, Web::new(users.clone())), Ok(false));
    assert_eq!((metric().await.as_str(), server.notifications.list().len()), ("1", 0));
}

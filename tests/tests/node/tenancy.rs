//! With `--tenancy.enabled`, no endpoint reads or writes another tenant's data. One tenant requests
//! every endpoint of the API, and no response may contain another tenant's data.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::endpoints::{Endpoint, fetch_endpoints};
use tests::wire::{WriteRequest, encode_read_request};

/// A marker that appears in the names and values of the tenant `red`, and nowhere else.
const CANARY: &str = "canary_red";

fn request_as_tenant(
    node: &Node,
    tenant: Option<&str>,
    method: &str,
    path: &str,
    body: &[u8],
) -> Result<(u16, String)> {
    let mut headers = Vec::new();
    headers.extend(tenant.map(|tenant| ("X-Scope-OrgID", tenant)));
    let (status, body) = node
        .client()
        .fetch_status_and_body(method, path, &headers, body)?;
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}

/// Builds a write request with canary data: a metric, a label, a value, an exemplar and a help
/// text, each containing `mark`.
fn build_remote_write_body_with_canary_string(mark: &str, now: i64, value: f64) -> Vec<u8> {
    let metric = format!("{mark}_metric");
    let pairs = [
        ("__name__", metric.as_str()),
        ("job", &format!("{mark}_job")),
        (&format!("{mark}_label"), &format!("{mark}_value")),
        ("shared", "label"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let pairs: Vec<(&str, &str)> = pairs
        .iter()
        .map(|(n, v)| (n.as_str(), v.as_str()))
        .collect();

    let trace = format!("{mark}_trace");
    let samples = [(now - 20_000, value), (now - 10_000, value)];
    WriteRequest::default()
        .with_series(&pairs, &samples, Some(&[("trace_id", &trace)]))
        .with_series(&[("__name__", "same"), ("a", "b")], &samples, None)
        .with_metadata(&metric, &format!("{mark}_help"))
        .compressed_body()
}

/// Returns a request path for `endpoint` with parameters that select all data.
fn build_api_url_selecting_all_data(endpoint: &Endpoint, now: i64) -> String {
    let mut path = endpoint.path.clone();
    let mut query = Vec::new();
    for parameter in &endpoint.parameters {
        let value = match parameter.name.as_str() {
            "query" | "match[]" | "match_target" => "{__name__=~\".+\"}".to_owned(),
            "start" => (now / 1_000 - 3_600).to_string(),
            "end" | "time" => (now / 1_000).to_string(),
            "step" => "10s".to_owned(),
            "name" | "label" => "__name__".to_owned(),
            "limit" => "1000".to_owned(),
            "stats" | "timeout" | "scrapePool" | "labels" => parameter.example.clone(),
            "path" | "namespace" | "group" | "id" => parameter.example.clone(),
            // Omit all other parameters: they could narrow the response and hide a leak between
            // tenants.
            _ => continue,
        };
        if parameter.location == "path" {
            path = path.replace(&format!("{{{}}}", parameter.name), &value);
        } else {
            query.push(format!(
                "{}={}",
                percent_encode(&parameter.name),
                percent_encode(&value)
            ));
        }
    }
    if query.is_empty() {
        path
    } else {
        format!("{path}?{}", query.join("&"))
    }
}

fn start_multi_tenant_node(dir: &Path) -> Result<Node> {
    let config = dir.join("prometheus.yml");
    std::fs::write(
        &config,
        "global: {scrape_interval: 1s}\nscrape_configs:\n  - job_name: house_job\n    static_configs: [{targets: [\"127.0.0.1:1\"]}]\n\
         isobar: {tenancy: {default: house}}\n",
    )?;
    let flags = [
        format!("--config.file={}", config.display()),
        "--tenancy.enabled".into(),
        "--web.enable-admin-api".into(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    Node::start(&dir.join("data"), &flags)
}

fn query_as_tenant(node: &Node, tenant: Option<&str>, expression: &str) -> Result<String> {
    Ok(request_as_tenant(
        node,
        tenant,
        "GET",
        &format!("/api/v1/query?query={}", percent_encode(expression)),
        &[],
    )?
    .1)
}

#[test]
fn no_endpoint_shows_or_changes_another_tenants_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_multi_tenant_node(dir.path())?;
    let now = SystemClock::new().now_ms();
    for (tenant, mark, value) in [("red", CANARY, 1.0), ("blue", "own_blue", 2.0)] {
        let (status, text) = request_as_tenant(
            &node,
            Some(tenant),
            "POST",
            "/api/v1/write",
            &build_remote_write_body_with_canary_string(mark, now, value),
        )?;
        ensure!(status == 204, "{tenant}: {status} {text}");
    }

    // Count the responses that show the tenant `red` its own marker string, to prove that the check
    // can detect a leak.
    let mut canary_responses = 0;
    for endpoint in fetch_endpoints(&node, &[("X-Scope-OrgID", "red")])? {
        if endpoint.is_event_stream
            || endpoint.path.contains("admin")
            || endpoint.path.starts_with("/-/")
        {
            continue;
        }
        let method = endpoint.method.as_str();
        if method == "DELETE" || (method == "POST" && endpoint.code == 204) {
            continue;
        }

        let path = build_api_url_selecting_all_data(&endpoint, now);
        for tenant in [Some("red"), Some("blue"), None, Some("nobody")] {
            let (status, text) = if endpoint.path == "/api/v1/read" {
                let body = encode_read_request(now - 60_000, now, "__name__", ".+", false);
                let streamed = encode_read_request(now - 60_000, now, "__name__", ".+", true);
                let (status, text) = request_as_tenant(&node, tenant, "POST", &path, &body)?;
                (
                    status,
                    text + &request_as_tenant(&node, tenant, "POST", &path, &streamed)?.1,
                )
            } else {
                request_as_tenant(&node, tenant, method, &path, &[])?
            };
            ensure!(
                status < 500 || status == 501,
                "{method} {path}: {status} {text}"
            );
            if tenant == Some("red") {
                canary_responses += usize::from(text.contains(CANARY));
            } else {
                ensure!(!text.contains(CANARY), "{tenant:?} {method} {path}: {text}");
            }
            // `/metrics` is exempt, because the node's own metrics belong to no tenant.
            if tenant == Some("nobody") && endpoint.path != "/metrics" {
                ensure!(
                    !text.contains("own_blue") && !text.contains("house_job\""),
                    "{path}: {text}"
                );
            }
        }
    }

    // The marker string in the data of the tenant `red` must appear in its responses from query,
    // query_range, series, labels, values, metadata, search, read, federate and tsdb.
    ensure!(
        canary_responses >= 15,
        "only {canary_responses} responses to red show red's data"
    );

    // Series with the same name and labels in two tenants are separate series.
    for (tenant, value) in [("red", "\"1\""), ("blue", "\"2\"")] {
        let text = query_as_tenant(&node, Some(tenant), "same")?;
        ensure!(text.contains(value), "{tenant}: {text}");
    }
    // Scraped series belong to the default tenant, which needs no header.
    node.wait_for_some("the default tenant's scrape", |n| {
        Ok(query_as_tenant(n, None, "up")?
            .contains("house_job")
            .then_some(()))
    })?;
    ensure!(query_as_tenant(&node, Some("house"), "up")?.contains("house_job"));
    ensure!(!query_as_tenant(&node, Some("red"), "up")?.contains("house_job"));

    // A deletion of all series affects only the requesting tenant.
    let delete_all_path = format!(
        "/api/v1/admin/tsdb/delete_series?match[]={}",
        percent_encode("{__name__=~\".+\"}")
    );
    let (status, text) = request_as_tenant(&node, Some("blue"), "POST", &delete_all_path, &[])?;
    ensure!(status == 204, "{status} {text}");
    ensure!(
        !query_as_tenant(&node, Some("blue"), "same")?.contains("\"2\""),
        "blue's series is deleted"
    );
    ensure!(
        query_as_tenant(&node, Some("red"), "same")?.contains("\"1\""),
        "red's series is kept"
    );

    // Tenant isolation also holds after a restart.
    node.stop()?;
    let node = start_multi_tenant_node(dir.path())?;
    ensure!(query_as_tenant(&node, Some("red"), "same")?.contains("\"1\""));
    ensure!(!query_as_tenant(&node, Some("blue"), "{__name__=~\".+\"}")?.contains(CANARY));
    let (status, text) = request_as_tenant(
        &node,
        Some("../red"),
        "GET",
        "/api/v1/query?query=same",
        &[],
    )?;
    ensure!(
        status == 400 && text.contains("invalid X-Scope-OrgID"),
        "{status} {text}"
    );
    Ok(())
}

/// The Basic authentication headers for `alice:a` and `root:r`.
const ALICE: &str = "Basic YWxpY2U6YQ==";
const ROOT: &str = "Basic cm9vdDpy";

#[test]
fn a_user_bound_to_a_tenant_cannot_read_or_change_other_tenants() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let hash = |password: &str| bcrypt::hash(password, 4);
    let web = dir.path().join("web.yml");
    std::fs::write(
        &web,
        format!(
            "basic_auth_users: {{alice: \"{}\", root: \"{}\"}}\nisobar: {{user_tenants: {{alice: [blue], root: all}}}}\n",
            hash("a")?,
            hash("r")?
        ),
    )?;

    let flags = [
        "--tenancy.enabled",
        "--web.enable-admin-api",
        "--web.enable-lifecycle",
        "--config.file=/dev/null",
        &format!("--web.config.file={}", web.display()),
    ];
    let node = Node::start(&dir.path().join("data"), &flags)?;
    let now = SystemClock::new().now_ms();

    let request = |user: &str,
                   tenant: &str,
                   method: &str,
                   path: &str,
                   body: &[u8]|
     -> Result<(u16, String)> {
        let mut headers = vec![("Authorization", user)];
        headers.extend(Some(("X-Scope-OrgID", tenant)).filter(|(_, tenant)| !tenant.is_empty()));
        let (status, body) = node
            .client()
            .fetch_status_and_body(method, path, &headers, body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };

    for (user, tenant, mark, expected) in [
        (ROOT, "red", CANARY, 204),
        (ALICE, "blue", "own_blue", 204),
        (ALICE, "red", "never", 403),
    ] {
        let (status, text) = request(
            user,
            tenant,
            "POST",
            "/api/v1/write",
            &build_remote_write_body_with_canary_string(mark, now, 1.0),
        )?;
        ensure!(status == expected, "{tenant}: {status} {text}");
    }

    let mut own_data_responses = 0;
    for endpoint in fetch_endpoints(&node, &[("Authorization", ROOT), ("X-Scope-OrgID", "red")])?
        .iter()
        .filter(|endpoint| !endpoint.is_event_stream)
    {
        let method = endpoint.method.as_str();
        let path = build_api_url_selecting_all_data(endpoint, now);
        let body = match endpoint.path.as_str() {
            "/api/v1/read" => encode_read_request(now - 60_000, now, "__name__", ".+", false),
            _ => Vec::new(),
        };
        for tenant in ["red", "", "anonymous"] {
            let (status, text) = request(ALICE, tenant, method, &path, &body)?;
            ensure!(
                !text.contains(CANARY),
                "{tenant:?} {method} {path}: {status} {text}"
            );
            own_data_responses += usize::from(text.contains("own_blue"));
        }
    }
    ensure!(
        own_data_responses >= 10,
        "only {own_data_responses} responses show alice's own data"
    );

    // Alice has now requested every endpoint, including those that delete data, stop the node and
    // remove members. Only the data of her own tenant may have changed.
    let (status, text) = request(ROOT, "red", "GET", "/api/v1/query?query=same", &[])?;
    ensure!(status == 200 && text.contains("\"1\""), "{status} {text}");
    let (_, text) = request(ROOT, "blue", "GET", "/api/v1/query?query=same", &[])?;
    ensure!(
        !text.contains("\"1\""),
        "alice's deletion removes her own series: {text}"
    );
    node.stop()?;
    Ok(())
}

#[test]
fn without_tenancy_one_name_is_accepted_until_aliases_are_listed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (data, config) = (dir.path().join("data"), dir.path().join("prometheus.yml"));
    let flag = format!("--config.file={}", config.display());
    let start = |text: &str| {
        std::fs::write(&config, text)?;
        Node::start(&data, &[&flag])
    };
    let body = build_remote_write_body_with_canary_string(CANARY, SystemClock::new().now_ms(), 1.0);
    let query = "/api/v1/query?query=same";
    let check = |node: &Node, accepted: &[Option<&str>], rejected: &[&str]| -> Result<()> {
        for tenant in accepted {
            let (status, text) = request_as_tenant(node, *tenant, "POST", "/api/v1/write", &body)?;
            ensure!(status == 204, "{tenant:?}: {status} {text}");
            let text = query_as_tenant(node, *tenant, "same")?;
            ensure!(text.contains("\"1\""), "{tenant:?}: {text}");
        }
        for tenant in rejected {
            for (method, path, body) in [
                ("POST", "/api/v1/write", &body[..]),
                ("POST", "/api/v1/otlp/v1/metrics", &[]),
                ("POST", "/api/v1/read", &[]),
                ("GET", "/prometheus/api/v1/labels", &[]),
                ("GET", query, &[]),
            ] {
                let (status, text) = request_as_tenant(node, Some(tenant), method, path, body)?;
                ensure!(
                    status == 503 && text.contains("--tenancy.enabled"),
                    "{tenant} {path}: {status} {text}"
                );
            }
            let (status, _) = request_as_tenant(node, Some(tenant), "GET", "/-/ready", &[])?;
            ensure!(status == 200);
        }
        Ok(())
    };

    let node = start("{}")?;
    // A reader must not be able to lock out the senders.
    ensure!(request_as_tenant(&node, Some("blue"), "GET", query, &[])?.0 == 200);
    // Nor may a write without samples.
    for (body, expected) in [(&[][..], 400), (&[0][..], 204)] {
        let (status, text) = request_as_tenant(&node, Some("blue"), "POST", "/api/v1/write", body)?;
        ensure!(status == expected, "{status} {text}");
    }
    let accepted = [Some("red"), None, Some("anonymous")];
    check(&node, &accepted, &["blue", "red|blue", ".."])?;
    node.stop()?;

    let node = start("{}")?;
    check(&node, &[], &["blue"])?;
    check(&node, &accepted, &[])?;
    node.stop()?;

    let node = start("isobar: {tenancy: {aliases: [blue, green]}}")?;
    check(&node, &[Some("blue"), Some("green"), None], &["red"])?;
    node.stop().context("stopping")?;
    Ok(())
}

//! Every route of the router's table gets its largest inputs, many at once, under a memory limit.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::percent::percent_encode;
use model::seam::{Clock as _, SystemClock};
use testkit::has_test_prerequisites;
use testkit::http::Client;
use testkit::node::Node;
use tests::endpoints::{Endpoint, fetch_endpoints};
use tests::limits::{Cgroup, missing_cgroup_prerequisite};
use tests::remote_write::{ProtoWriter, Series, encode_remote_write_v1, encode_remote_write_v2};

const MEMORY: u64 = 512 << 20;
const AT_ONCE: usize = 8;
/// Just below the limits of a URL, of a form, and of a write.
const URL_BYTES: usize = 60_000;
const FORM_BYTES: usize = 4_000_000;
const WRITE_BYTES: usize = 32_000_000;
const FORM: &str = "application/x-www-form-urlencoded";

#[derive(Clone)]
struct Input {
    name: String,
    query: String,
    media: &'static str,
    body: Vec<u8>,
}

fn body_input(name: &str, media: &'static str, body: impl Into<Vec<u8>>) -> Input {
    Input {
        name: name.to_owned(),
        query: String::new(),
        media,
        body: body.into(),
    }
}

fn repeated(start: &str, part: &str, end: &str, bytes: usize) -> String {
    format!("{start}{}{end}", part.repeat(bytes / part.len()))
}

/// Returns a selector of 3 KB whose regular expressions compile to 1 GB.
fn large_regexes() -> String {
    let matchers = (0..200).map(|id| format!("a=~`\\pL{{100}}{id}`,"));
    format!("up{{{}}}", String::from_iter(matchers))
}

fn snappy(body: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new()
        .compress_vec(body)
        .expect("below 4 GiB")
}

/// Returns `name` as a form of about `bytes`, made of the smallest parts that it can have.
fn largest_parameter(name: &str, example: &str, bytes: usize) -> Option<String> {
    // Values have limits of their own, of which the lowest is 1 MiB.
    let value_bytes = bytes.min(1_000_000);
    let value = match name {
        _ if name.ends_with("[]") || name == "filter" => {
            let pair = format!("{name}={}&", percent_encode(example));
            return Some(repeated("", &pair, "", bytes));
        }
        "query" => repeated("up{", "a='',", "}", value_bytes),
        "selector" | "match_target" => repeated("{", "a=~'b*',", "}", value_bytes),
        "text" => repeated("", ">", "", value_bytes),
        "group" | "slo" => repeated("a:+[", "a,", "]", bytes),
        _ => return None,
    };
    Some(format!("{name}={value}"))
}

/// Returns the inputs that take the most memory if `endpoint` reads them.
fn largest_inputs(endpoint: &Endpoint, writes: &[Input]) -> Vec<Input> {
    let has_body = matches!(endpoint.method.as_str(), "POST" | "PUT");
    if endpoint.bound == "write" {
        return writes.to_vec();
    }
    let in_query = || {
        endpoint
            .parameters
            .iter()
            .filter(|it| it.location == "query")
    };
    let required = in_query().filter(|it| it.required);
    let required =
        Vec::from_iter(required.map(|it| format!("{}={}", it.name, percent_encode(&it.example))));
    let required = required.join("&");

    let bytes = if has_body { FORM_BYTES } else { URL_BYTES / 3 };
    let forms = in_query().filter_map(|it| {
        Some((
            it.name.clone(),
            largest_parameter(&it.name, &it.example, bytes)?,
        ))
    });
    let mut inputs = Vec::from_iter(forms.map(|(name, form)| {
        match has_body {
            true => body_input(&name, FORM, form),
            false => Input {
                query: form
                    .replace('{', "%7B")
                    .replace('}', "%7D")
                    .replace('>', "%3E"),
                ..body_input(&name, FORM, "")
            },
        }
    }));
    if has_body && inputs.is_empty() {
        let json = |name, start, part, end| {
            body_input(
                name,
                "application/json",
                repeated(start, part, end, FORM_BYTES),
            )
        };
        inputs.push(json("a list", "[", "{},", "{}]"));
        inputs.push(json(
            "an object",
            r#"{"name":"a","rules":[],"matchers":["#,
            "{},",
            "{}]}",
        ));
    }
    // All routes share the decoder of forms.
    if endpoint.path == "/api/v1/query" && has_body {
        inputs.push(body_input(
            "names",
            FORM,
            repeated("", "a&", "", FORM_BYTES),
        ));
    }
    if has_body && endpoint.path.ends_with("rules/{namespace}") {
        let group =
            serde_json::json!({"name": "g", "rules": [{"record": "r", "expr": large_regexes()}]});
        inputs.push(body_input("regexes", "application/yaml", group.to_string()));
    }
    for name in ["query", "match[]"] {
        if has_body
            && in_query().any(|it| it.name == name)
            && matches!(&*endpoint.path, "/api/v1/query" | "/api/v1/series")
        {
            inputs.push(body_input(
                "regexes",
                FORM,
                format!("{name}={}", percent_encode(&large_regexes())),
            ));
        }
    }
    if endpoint.path == "/api/v1/read" {
        let mut matcher = ProtoWriter::default();
        matcher.put_bytes(2, b"a");
        let mut query = ProtoWriter::default();
        (0..FORM_BYTES / 6).for_each(|_| _ = query.put_bytes(3, &matcher.0));
        let request = snappy(&ProtoWriter::default().put_bytes(1, &query.0).0);
        inputs.push(body_input("matchers", "application/x-protobuf", request));
    }
    if inputs.is_empty() {
        inputs.push(body_input("nothing", FORM, ""));
    }
    for input in &mut inputs {
        input.query = format!("{}&{required}", input.query);
    }
    inputs
}

fn series_with_padding(count: usize, padding: usize, now: i64) -> Vec<Series> {
    let padding = "a".repeat(padding);
    let series = |id: usize| {
        Series::from_labels(&[
            ("__name__", "m"),
            ("id", &id.to_string()),
            ("padding", &padding),
        ])
    };
    Vec::from_iter((0..count).map(|id| series(id).with_float(now, 1.0)))
}

/// Sends `input` [`AT_ONCE`] times at once, and returns the statuses. A connection that the node
/// closes before it has read the body counts as 0.
fn send_at_once(node: &Node, endpoint: &Endpoint, input: &Input) -> BTreeSet<u16> {
    let in_path = endpoint
        .parameters
        .iter()
        .filter(|it| it.location == "path");
    let path = in_path.fold(endpoint.path.clone(), |path, it| {
        path.replace(&format!("{{{}}}", it.name), &it.example)
    });
    let url = format!("{path}?{}", input.query);
    let headers = [("Content-Type", input.media)];
    let send = |mut client: Client| {
        client.fetch_status_and_body(&endpoint.method, &url, &headers, &input.body)
    };
    let client = || node.client().with_read_timeout(Duration::from_secs(300));
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            (0..AT_ONCE)
                .map(|_| client())
                .map(|it| scope.spawn(move || send(it))),
        );
        let results = threads
            .into_iter()
            .map(|thread| thread.join().expect("a client does not panic"));
        results.map(|result| result.map_or(0, |it| it.0)).collect()
    })
}

#[test]
fn the_largest_requests_of_every_route_fit_into_512_mib() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }
    let (dir, cgroup) = (tempfile::tempdir()?, Cgroup::with_memory_limit(MEMORY)?);
    let node = Node::builder(&dir.path().join("data")).launch(&cgroup.launch_options());
    let mut node = node.flag("--query.timeout=20s").start()?;

    let now = SystemClock::new().now_ms();
    let protobuf = "application/x-protobuf";
    let writes = [
        body_input(
            "series",
            protobuf,
            snappy(&encode_remote_write_v1(&series_with_padding(
                WRITE_BYTES / 1100,
                1000,
                now,
            ))),
        ),
        body_input(
            "symbols",
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            snappy(&encode_remote_write_v2(&series_with_padding(
                25_000, 10_000, now,
            ))),
        ),
        body_input("bytes", protobuf, vec![0xff; WRITE_BYTES]),
        body_input(
            "points",
            "application/json",
            repeated(
                r#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"m","gauge":{"dataPoints":["#,
                "{},",
                "{}]}}]}]}]}",
                FORM_BYTES,
            ),
        ),
    ];

    let mut endpoints = fetch_endpoints(&node, &[])?;
    // One never ends, and the other runs for as long as the request says.
    endpoints.retain(|it| !it.is_event_stream && !it.path.starts_with("/debug/"));
    // The writes come first, so that the other routes have series to work on.
    endpoints.sort_by_key(|it| it.bound != "write");
    let mut seen = BTreeSet::new();
    for endpoint in &endpoints {
        for input in largest_inputs(endpoint, &writes) {
            let request = format!("{} {} with {}", endpoint.method, endpoint.path, input.name);
            node.reset_peak_memory()?;
            let started = SystemClock::new().now_ms();
            let statuses = send_at_once(&node, endpoint, &input);
            ensure!(
                cgroup.oom_kills()? == 0 && node.is_running()?,
                "{request} has killed the node"
            );
            let peak = node.memory_kb("VmHWM").context(request.clone())? >> 10;
            println!(
                "{request}: {statuses:?}, {peak} MiB, {} ms",
                SystemClock::new().now_ms() - started
            );
            ensure!(
                statuses.iter().any(|it| *it != 0),
                "{request} got no response"
            );
            seen.extend(statuses);
        }
    }
    ensure!(
        seen.is_superset(&[200, 204, 400, 413, 503].into()),
        "{seen:?}"
    );
    ensure!(node.query_value("count(m)", Some(now as f64 / 1000.0))? > Some(20_000.0));
    ensure!(
        node.http_get("/metrics")?
            .1
            .contains("isobar_http_panics_total 0")
    );
    Ok(())
}

//! Tests that a restricted request returns what a tenant with only the allowed series does: on one
//! node, on three, from the cache, and through a frontend.

use anyhow::{Result, ensure};
use model::Labels;
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::Random;
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::random_query::{QueryGenerator, TIME_RANGE_MS, random_series};
use tests::remote_write::{
    ProtoWriter, Series, Version, encode_remote_write_v2, memory_source_to_remote_write_series,
    send_write_request,
};

/// Queries in which matchers do more than select.
const FIXED_QUERIES: [&str; 9] = [
    "g",
    "sum(rate(c_total[1m]))",
    "count by (__name__) ({code=~'.+'})",
    "absent(g{job='j1'})",
    "absent((nothing{job='j0', zone='z0'}))",
    "absent_over_time(nothing[1m])",
    "info(g)",
    "info(g, {version=~'.+'})",
    "g / on (job, instance, code) k",
];

/// Whether a series has a label with a value.
type HasLabel<'a> = &'a dyn Fn(&str, &str) -> bool;

/// One way to restrict a request, and the series that it allows.
struct Case {
    /// The tenant that has only the allowed series.
    reference: &'static str,
    url: &'static [(&'static str, &'static str)],
    form: &'static [(&'static str, &'static str)],
    policy: &'static [&'static str],
    allows: fn(HasLabel<'_>) -> bool,
}

const CASES: [Case; 5] = [
    Case {
        reference: "label",
        url: &[("extra_label", "job=j0")],
        form: &[],
        policy: &[],
        allows: |has| has("job", "j0"),
    },
    Case {
        reference: "names",
        url: &[
            ("extra_filters", "{__name__=~'g|c_total'}"),
            ("extra_filters[0]", "{zone!='z1'}"),
        ],
        form: &[],
        policy: &[],
        allows: |has| (has("__name__", "g") || has("__name__", "c_total")) && !has("zone", "z1"),
    },
    Case {
        reference: "overlapping",
        url: &[
            ("extra_filters[]", "{job='j1'}"),
            ("extra_filters[]", "{zone=''}"),
        ],
        form: &[],
        policy: &[],
        allows: |has| has("job", "j1") || has("zone", ""),
    },
    Case {
        reference: "body",
        url: &[("extra_filters[]", "{job='j0'}")],
        form: &[
            ("extra_filters[]", "{job='j1'}"),
            ("extra_filters[]", "{code='200'}"),
        ],
        policy: &[],
        allows: |has| has("job", "j0") && has("code", "200"),
    },
    Case {
        reference: "policy",
        url: &[("extra_label", "job=j0")],
        form: &[],
        policy: &["{instance='i0'}", "{code='500', zone!='z0'}"],
        allows: |has| {
            has("job", "j0") && (has("instance", "i0") || has("code", "500") && !has("zone", "z0"))
        },
    },
];

const UNRESTRICTED: Case = Case {
    reference: "all",
    url: &[],
    form: &[],
    policy: &[],
    allows: |_| true,
};

fn encode(pairs: &[(&str, &str)]) -> String {
    let encode = |(name, value): &(&str, &str)| format!("&{name}={}", percent_encode(value));
    pairs.iter().map(encode).collect()
}

/// Writes the series of each case to its tenant, and returns the time of their start in seconds.
fn write_tenants(node: &Node, seed: u64) -> Result<i64> {
    let start_ms = (SystemClock::new().now_ms() - TIME_RANGE_MS.1) / 1000 * 1000;
    let mut all =
        memory_source_to_remote_write_series(&random_series(&mut Random::xorshift_star(seed)))?;
    for series in &mut all {
        series
            .samples
            .iter_mut()
            .for_each(|it| (it.0, it.2) = (it.0 + start_ms, 0));
        series
            .histograms
            .iter_mut()
            .for_each(|it| (it.0, it.2) = (it.0 + start_ms, 0));
        *series = std::mem::take(series).with_exemplar(start_ms + 600_000, 1.0, &[("trace", "t")]);
    }
    for case in CASES.iter().chain([&UNRESTRICTED]) {
        let allows =
            |labels: &Labels| (case.allows)(&|name, value| labels.get(name).unwrap_or("") == value);
        let own: Vec<Series> = all
            .iter()
            .filter(|it| allows(&it.labels))
            .cloned()
            .collect();
        let body = encode_remote_write_v2(&own);
        let response =
            send_write_request(&mut node.client(), Version::V2, Some(case.reference), &body)?;
        ensure!(response.written.is_some_and(|it| it[0] > 0), "{response:?}");
    }
    Ok(start_ms / 1000)
}

/// Sends a request of `tenant` with the restrictions of `case`. Only a POST request has its form.
fn send(node: &Node, tenant: &str, case: &Case, path: &str) -> Result<(u16, Vec<u8>)> {
    let policy = case
        .policy
        .iter()
        .map(|it| format!("{tenant}:{}", percent_encode(it)));
    let policy = Vec::from_iter(policy).join(",");
    let mut headers = vec![("X-Scope-OrgID", tenant)];
    if !policy.is_empty() {
        headers.push(("X-Prom-Label-Policy", &policy));
    }
    let (method, body) = if path.contains("/read") {
        let (mut matcher, mut query, mut request) =
            <(ProtoWriter, ProtoWriter, ProtoWriter)>::default();
        matcher
            .put_varint(1, 2)
            .put_bytes(2, b"job")
            .put_bytes(3, b".+");
        query.put_varint(2, 1 << 50).put_bytes(3, &matcher.0);
        request.put_bytes(1, &query.0);
        ("POST", snap::raw::Encoder::new().compress_vec(&request.0)?)
    } else if case.form.is_empty() {
        ("GET", Vec::new())
    } else {
        headers.push(("Content-Type", "application/x-www-form-urlencoded"));
        ("POST", encode(case.form).into_bytes())
    };
    let path = format!("{path}{}", encode(case.url));
    node.client()
        .fetch_status_and_body(method, &path, &headers, &body)
}

/// Removes what depends on the order in which series are read: the order of a list, the series that
/// an error names, and the text of annotations.
fn normalize(body: &[u8]) -> String {
    let Ok(mut response) = serde_json::from_slice::<Value>(body) else {
        return String::from_utf8_lossy(body).into_owned();
    };
    let mut data = response["data"].take();
    let list = if data.is_object() {
        &mut data["result"]
    } else {
        &mut data
    };
    if let Some(list) = list.as_array_mut() {
        list.sort_by_key(Value::to_string);
    }
    format!("{} {data}", response["errorType"])
}

fn compare_with_references(
    node: &Node,
    start: i64,
    seed: u64,
    random_queries: usize,
) -> Result<()> {
    let range = format!("start={}&end={}", start + 100, start + 1_200);
    let mut generator = QueryGenerator::new(seed, false);
    let random = (0..random_queries).map(|_| generator.next_query());
    let queries = FIXED_QUERIES.into_iter().map(String::from).chain(random);
    let mut paths = Vec::from_iter(queries.map(|query| {
        format!(
            "/api/v1/query_range?{range}&step=50&query={}",
            percent_encode(&query)
        )
    }));
    paths.extend([
        format!("/api/v1/query?time={}&query=g[2m]", start + 600),
        format!("/api/v1/query_exemplars?{range}&query=g"),
        "/api/v1/series?match[]=g&match[]=k".to_owned(),
        "/api/v1/labels?".to_owned(),
        "/api/v1/search/metric_names?".to_owned(),
    ]);
    let without_form = [
        "/api/v1/label/instance/values?",
        "/federate?match[]=g",
        "/api/v1/read?",
    ];

    let mut differing = 0;
    for case in &CASES {
        let more = without_form.into_iter().filter(|_| case.form.is_empty());
        for path in paths.iter().map(String::as_str).chain(more) {
            // This also fills the cache with a result that the restricted request must not get.
            let unrestricted = normalize(&send(node, "all", &UNRESTRICTED, path)?.1);
            let (status, expected) = send(node, case.reference, &UNRESTRICTED, path)?;
            ensure!(
                status == 200 || path.contains("query_range"),
                "{path}: {status}"
            );
            let expected = normalize(&expected);
            for _ in ["evaluated", "cached"] {
                let actual = normalize(&send(node, "all", case, path)?.1);
                ensure!(
                    actual == expected,
                    "{} {path}\nexpected {expected}\nactual   {actual}",
                    case.reference
                );
            }
            differing += usize::from(unrestricted != expected);
        }
    }
    ensure!(
        differing > 2 * paths.len(),
        "only {differing} results were restricted"
    );
    Ok(())
}

const FLAGS: [&str; 2] = [
    "--tenancy.enabled",
    "--enable-feature=promql-experimental-functions",
];

#[test]
fn restricted_requests_equal_those_of_a_smaller_tenant_on_one_node_and_through_a_frontend()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::builder(&dir.path().join("a"))
        .flag("--config.file=/dev/null")
        .flags(&FLAGS)
        .start()?;
    let start = write_tenants(&node, 1)?;
    compare_with_references(&node, start, 1, 150)?;

    let file = dir.path().join("frontend.yml");
    let region = format!("{{name: eu, endpoints: ['http://{}']}}", node.address);
    std::fs::write(
        &file,
        format!("isobar: {{federation: {{regions: [{region}]}}}}"),
    )?;
    let frontend = Node::builder(&dir.path().join("unused"))
        .flag("--role=query")
        .flag(format!("--config.file={}", file.display()))
        .flags(&FLAGS)
        .start()?;
    compare_with_references(&frontend, start, 2, 60)?;

    let policy = format!(
        "all:{},label:{}",
        percent_encode("{job='j1'}"),
        percent_encode("{job='j0'}")
    );
    let headers = [
        ("X-Scope-OrgID", "all|label"),
        ("X-Prom-Label-Policy", &policy),
    ];
    let query = percent_encode("group by (__tenant_id__, job) (last_over_time(g[1h]))");
    for node in [&node, &frontend] {
        let path = format!("/api/v1/query?query={query}");
        let (_, body) = node
            .client()
            .fetch_status_and_body("GET", &path, &headers, &[])?;
        let response: Value = serde_json::from_slice(&body)?;
        let series = response["data"]["result"].as_array().into_iter().flatten();
        let mut found = Vec::from_iter(series.map(|it| it["metric"].to_string()));
        found.sort();
        ensure!(
            found
                == [
                    r#"{"__tenant_id__":"all","job":"j1"}"#,
                    r#"{"__tenant_id__":"label","job":"j0"}"#
                ],
            "{response}"
        );
    }
    Ok(())
}

#[test]
fn restricted_requests_equal_those_of_a_smaller_tenant_on_three_nodes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (nodes, _) = Launcher::new(dir.path(), &FLAGS).start()?;
    let start = write_tenants(&nodes[0], 3)?;
    compare_with_references(&nodes[1], start, 3, 100)
}

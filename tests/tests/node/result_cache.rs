//! Tests that the result cache never changes a response, and that it reuses what it should.
//!
//! `ISOBAR_CACHE_QUERIES` and `ISOBAR_SEED` set the size and the seed of the random test.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SeriesData, SystemClock};
use model::{TimeRange, stale_nan};
use serde_json::{Value, json};
use testkit::Random;
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::cluster::{self};
use tests::launcher::{Launcher, wait_until_healthy};
use tests::random_query::{QueryGenerator, TIME_RANGE_MS, random_series};
use tests::remote_write::{
    Series, Version, encode_remote_write_v2, memory_source_to_remote_write_series,
    send_write_request,
};

const DAY_MS: i64 = 86_400_000;
const ROUNDS: usize = 14;

/// Queries that the generator is unlikely to produce. `TIME` stands for a time within the data.
const FIXED_QUERIES: [&str; 8] = [
    "sum by (job) (rate(c_total[1m]))",
    "rate(g[1m])",
    "histogram_quantile(0.9, sum by (le) (rate(b_bucket[1m])))",
    "histogram_quantile(0.9, b_bucket)",
    "histogram_count(sum(rate(h[1m])))",
    "max_over_time(sum(g)[1m:15s] offset 30s)",
    "count({job='j0'}) + count(g offset -1m)",
    "g - g @ TIME",
];

#[allow(
    clippy::disallowed_methods,
    reason = "environment variables configure longer runs"
)]
fn read_number_from_env_var(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Sends a request, and returns its response without the statistics, and how it used the cache.
fn send_query(node: &Node, tenant: &str, path: &str) -> Result<(Value, Value)> {
    let path = format!("/api/v1/{path}&stats=true");
    let headers = [("X-Scope-OrgID", tenant)];
    let (_, body) = node
        .client()
        .fetch_status_and_body("GET", &path, &headers, &[])?;
    let mut response: Value = serde_json::from_slice(&body)?;
    let stats = response.pointer_mut("/data/stats").map(Value::take);
    Ok((
        response,
        stats.unwrap_or_default()["isobar"]["cache"].take(),
    ))
}

/// Checks that a query has the same response with and without the cache. Returns its use of it.
fn compare_with_uncached(node: &Node, tenant: &str, path: &str) -> Result<Value> {
    let (cached, usage) = send_query(node, tenant, path)?;
    let (uncached, _) = send_query(node, tenant, &format!("{path}&nocache=1"))?;
    ensure!(
        cached == uncached,
        "{path}\n{usage}\ncached   {cached}\nuncached {uncached}"
    );
    Ok(usage)
}

/// Writes `series`. Samples that conflict with stored ones, or have expired, may be rejected.
fn write_series(node: &Node, tenant: &str, series: &[Series]) -> Result<()> {
    let body = encode_remote_write_v2(series);
    let response = send_write_request(&mut node.client(), Version::V2, Some(tenant), &body)?;
    ensure!(matches!(response.status, 204 | 400), "{response:?}");
    Ok(())
}

fn import_float_samples(node: &Node, tenant: &str, series: &[Series]) -> Result<()> {
    let convert = |series: &Series| formats::import::Series {
        range: TimeRange::from_inclusive_bounds(
            series.samples[0].0,
            series.samples[series.samples.len() - 1].0,
        ),
        data: SeriesData {
            labels: series.labels.clone(),
            timestamps: series.samples.iter().map(|sample| sample.0).collect(),
            values: series.samples.iter().map(|sample| sample.1).collect(),
            ..SeriesData::default()
        },
    };
    let with_floats = series.iter().filter(|series| !series.samples.is_empty());
    let request = formats::import::encode_import_request(&Vec::from_iter(with_floats.map(convert)));
    let body = snap::raw::Encoder::new().compress_vec(&request)?;
    let headers = [("X-Scope-OrgID", tenant)];
    let (status, text) =
        node.client()
            .fetch_status_and_body("POST", "/api/v1/import/samples", &headers, &body)?;
    ensure!(status == 200, "{}", String::from_utf8_lossy(&text));
    Ok(())
}

fn post_admin_request(node: &Node, path: &str) -> Result<()> {
    let headers = [("X-Scope-OrgID", "a")];
    let (status, text) = node
        .client()
        .fetch_status_and_body("POST", path, &headers, &[])?;
    ensure!(status < 300, "{path}: {}", String::from_utf8_lossy(&text));
    Ok(())
}

/// Random series around a midnight, of which some samples are held back to arrive late.
struct Dataset {
    start_ms: i64,
    held_back: Vec<Series>,
    random: Random,
}

impl Dataset {
    fn write_most_samples(node: &Node, seed: u64, midnight_ms: i64) -> Result<Self> {
        let mut random = Random::xorshift_star(seed);
        let start_ms = midnight_ms - TIME_RANGE_MS.1 / 2;
        let shift = |time: i64| if time == 0 { 0 } else { time + start_ms };
        let mut written = memory_source_to_remote_write_series(&random_series(&mut random))?;
        let mut held_back = Vec::new();
        for series in &mut written {
            for (time, _, start) in &mut series.samples {
                (*time, *start) = (*time + start_ms, shift(*start));
            }
            for (time, _, start) in &mut series.histograms {
                (*time, *start) = (*time + start_ms, shift(*start));
            }
            held_back.push(Series {
                labels: series.labels.clone(),
                samples: series
                    .samples
                    .extract_if(.., |_| random.chance_one_in(4))
                    .collect(),
                histograms: series
                    .histograms
                    .extract_if(.., |_| random.chance_one_in(4))
                    .collect(),
                ..Series::default()
            });
        }
        write_series(node, "a", &written)?;
        Ok(Self {
            start_ms,
            held_back,
            random,
        })
    }

    fn random_range(&mut self) -> TimeRange {
        let after = self.start_ms + self.random.below(TIME_RANGE_MS.1 as usize) as i64;
        TimeRange {
            after,
            until: after + 40_000,
        }
    }

    /// Returns the held-back samples of some series in a short range.
    fn take_late_samples(&mut self) -> Vec<Series> {
        let range = self.random_range();
        let chosen = self
            .held_back
            .iter_mut()
            .filter(|_| self.random.chance_one_in(2));
        let late = chosen.map(|series| Series {
            labels: series.labels.clone(),
            samples: series
                .samples
                .extract_if(.., |sample| range.contains(sample.0))
                .collect(),
            histograms: series
                .histograms
                .extract_if(.., |sample| range.contains(sample.0))
                .collect(),
            ..Series::default()
        });
        late.collect()
    }

    fn staleness_markers(&mut self) -> Vec<Series> {
        let time = self.random_range().after;
        let marker = |series: &Series| {
            Series {
                labels: series.labels.clone(),
                ..Series::default()
            }
            .with_float(time, stale_nan())
        };
        self.held_back
            .iter()
            .filter(|_| self.random.chance_one_in(8))
            .map(marker)
            .collect()
    }

    fn delete_some_samples(&mut self, node: &Node) -> Result<()> {
        let TimeRange { after, until } = self.random_range();
        let selector = percent_encode(self.random.pick(&["{job='j0'}", "{code='200'}"]));
        let range = format!("start={}&end={}", after / 1000, until / 1000);
        post_admin_request(
            node,
            &format!("/api/v1/admin/tsdb/delete_series?match[]={selector}&{range}"),
        )
    }
}

fn move_shard_leader(node: &Node) -> Result<()> {
    let status = cluster::fetch_status(node)?;
    let shard = &status["shards"][0];
    let replicas = shard["replicas"].as_array().context("replicas")?;
    let follower = replicas
        .iter()
        .find(|replica| replica["node"] != shard["leader"]);
    let follower = follower
        .and_then(|replica| replica["node"].as_str())
        .context("a follower")?;
    let path = format!(
        "/api/v1/cluster/transfer_leader?shard={}&node={follower}",
        shard["shard"]
    );
    let (status, text) = node
        .client()
        .fetch_status_and_body("POST", &path, &[], &[])?;
    ensure!(status == 200, "{}", String::from_utf8_lossy(&text));
    Ok(())
}

/// Shortens the retention, and waits until the day before `midnight_ms` has expired on all shards.
fn expire_first_day(node: &mut Node, midnight_ms: i64) -> Result<()> {
    let now = SystemClock::new().now_ms();
    let today = (0..40).map(|id| {
        Series::from_labels(&[("__name__", "today"), ("instance", &id.to_string())])
            .with_float(now, 1.0)
    });
    write_series(node, "a", &Vec::from_iter(today))?;
    cluster::run_cluster_command(node, &["settings", "retention=2d", "retention-delay=0s"])?;
    let query = percent_encode("{job!=''}[1h]");
    let path = format!(
        "query?query={query}&time={}&nocache=1",
        midnight_ms / 1000 - 1
    );
    node.wait_for_some("the first day expires", |node| {
        Ok((send_query(node, "a", &path)?.0["data"]["result"] == json!([])).then_some(()))
    })
}

#[test]
fn cached_responses_equal_uncached_ones_whatever_changes() -> Result<()> {
    let seed = 1 + testkit::seed_offset();
    let dir = tempfile::tempdir()?;
    let config_flag = |name: &str, config: Value| -> Result<String> {
        std::fs::write(dir.path().join(name), config.to_string())?;
        Ok(format!("--config.file={}", dir.path().join(name).display()))
    };
    let common = [
        "--tenancy.enabled",
        "--enable-feature=promql-experimental-functions,promql-binop-fill-modifiers",
    ];
    let config = config_flag(
        "cluster.yml",
        json!({"storage": {"tsdb": {"out_of_order_time_window": "7d"}}}),
    )?;
    let storage_flags = ["--cluster.shards=4", "--web.enable-admin-api"];
    let mut cluster = Launcher::new(dir.path(), &[&common[..], &[&config]].concat());
    let mut nodes = cluster.start_founders(|_, member| member.flags(&storage_flags))?;
    wait_until_healthy(&mut nodes)?;

    let query_node = cluster.member("query").without_bootstrap();
    nodes.push(query_node.flag("--role=query").start()?);
    let region = json!({"name": "eu", "endpoints": [format!("http://{}", nodes[0].address)]});
    let regions = config_flag(
        "global.yml",
        json!({"isobar": {"federation": {"regions": [region]}}}),
    )?;
    nodes.push(Node::start(
        &dir.path().join("global"),
        &[&common[..], &["--role=query", &regions]].concat(),
    )?);

    let midnight_ms = (SystemClock::new().now_ms() / DAY_MS - 2) * DAY_MS;
    let mut data = Dataset::write_most_samples(&nodes[0], seed, midnight_ms)?;
    let mut generator = QueryGenerator::new(seed, true);
    let fixed_time = (midnight_ms / 1000).to_string();
    let mut queries = Vec::from_iter(FIXED_QUERIES.map(|query| query.replace("TIME", &fixed_time)));
    let count = read_number_from_env_var("ISOBAR_CACHE_QUERIES", 60);
    queries.extend((0..count).map(|_| {
        generator
            .next_query()
            .replace("@ 600", &format!("@ {fixed_time}"))
    }));

    let mut results: BTreeMap<(usize, String), usize> = BTreeMap::new();
    for round in 0..ROUNDS {
        match round % 7 {
            0 => {}
            1 | 4 => write_series(&nodes[1], "a", &data.take_late_samples())?,
            2 => write_series(&nodes[2], "a", &data.staleness_markers())?,
            3 if round < 7 => import_float_samples(&nodes[0], "a", &data.take_late_samples())?,
            3 => expire_first_day(&mut nodes[0], midnight_ms)?,
            5 => data.delete_some_samples(&nodes[1])?,
            _ => {
                move_shard_leader(&nodes[0])?;
                write_series(&nodes[1], "a", &data.take_late_samples())?;
            }
        }

        for (number, query) in queries.iter().enumerate() {
            let step = [10, 15, 30][number % 3];
            // The range mostly advances, but also stays and moves back.
            let start =
                data.start_ms / 1000 + step * (round as i64 / 2 + data.random.below(2) as i64);
            let lookback = ["40s", "5m"][number % 2];
            let path = format!(
                "query_range?query={}&start={start}&end={}&step={step}&lookback_delta={lookback}",
                percent_encode(query),
                start + 1080
            );
            let tenant = if number % 7 == 6 { "a|b" } else { "a" };
            let node = number % nodes.len();
            let usage = compare_with_uncached(&nodes[node], tenant, &path)
                .with_context(|| format!("seed {seed}, round {round}, node {node}: {query}"))?;
            let result = usage["result"].as_str().unwrap_or("error").to_owned();
            *results.entry((node, result)).or_default() += 1;
        }
    }

    for node in 0..nodes.len() {
        let count = |result: &str| {
            results
                .get(&(node, result.to_owned()))
                .copied()
                .unwrap_or(0)
        };
        ensure!(
            count("partial") >= 20 && count("hit") >= 3,
            "too little was reused: {results:?}"
        );
    }
    Ok(())
}

#[test]
fn only_changes_of_the_same_metric_and_tenant_cause_an_evaluation() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let write_config = |limits: Value| {
        let config = json!({
            "storage": {"tsdb": {"out_of_order_time_window": "1d"}},
            "isobar": {"tenancy": {"enabled": true, "overrides": {"a": limits}}},
        });
        std::fs::write(&file, config.to_string())
    };
    write_config(json!({}))?;
    let flags = [
        &format!("--config.file={}", file.display()),
        "--web.enable-lifecycle",
        "--web.enable-admin-api",
    ];
    let node = Node::start(&dir.path().join("data"), &flags)?;

    let now_s = SystemClock::new().now_ms() / 1000;
    let write = |tenant: &str, name: &str, ages_s: &[i64]| {
        let add_sample =
            |series: Series, age: &i64| series.with_float((now_s - age) * 1000, *age as f64);
        let series = ages_s.iter().rev().fold(
            Series::from_labels(&[("__name__", name), ("job", "j")]),
            add_sample,
        );
        write_series(&node, tenant, &[series])
    };
    let times = |end_s: i64| format!("query=sum(m)&start={}&end={end_s}&step=60", end_s - 3000);
    let refresh =
        |end_s: i64| compare_with_uncached(&node, "a", &format!("query_range?{}", times(end_s)));
    let partial = |steps: u64| json!({"result": "partial", "reusedSteps": steps});
    let hit = json!({"result": "hit", "reusedSteps": 51});

    write(
        "a",
        "m",
        &Vec::from_iter((2..60).map(|minutes| minutes * 60)),
    )?;
    assert_eq!(refresh(now_s - 60)?["result"], "miss");
    assert_eq!(refresh(now_s - 60)?, hit);
    assert_eq!(refresh(now_s)?, partial(50));

    write("a", "lagging", &[1000, 2000])?;
    write("b", "m", &[1000, 2000])?;
    post_admin_request(&node, "/api/v1/admin/tsdb/delete_series?match[]=lagging")?;
    assert_eq!(refresh(now_s)?, hit);
    let other_tenant = compare_with_uncached(&node, "b", &format!("query_range?{}", times(now_s)))?;
    assert_eq!(other_tenant["result"], "miss");

    write("a", "m", &[1000])?;
    let (plan, _) = send_query(&node, "a", &format!("query_explain?{}", times(now_s)))?;
    assert_eq!(plan["data"]["cache"], partial(46));
    assert_eq!(refresh(now_s)?, partial(46));
    write("a", "m", &[1])?;
    assert_eq!(refresh(now_s)?, partial(50));

    for limits in [
        json!({"max_query_samples": 20}),
        json!({"blocked_queries": [{"pattern": "sum(m)"}]}),
    ] {
        write_config(limits)?;
        reload_config(&node)?;
        ensure!(refresh(now_s)?.is_null(), "the query must fail");
    }
    Ok(())
}

fn reload_config(node: &Node) -> Result<()> {
    let (status, _) = node
        .client()
        .fetch_status_and_body("POST", "/-/reload", &[], &[])?;
    ensure!(status == 200, "the reload returned {status}");
    Ok(())
}

/// A node whose configuration a test replaces.
struct ReloadableNode {
    node: Node,
    dir: tempfile::TempDir,
}

impl ReloadableNode {
    fn start(role: &str, isobar: &Value) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, json!({"isobar": isobar}).to_string())?;
        let config = format!("--config.file={}", file.display());
        let flags = [&config, role, "--tenancy.enabled", "--web.enable-lifecycle"];
        let node = Node::start(&dir.path().join("data"), &flags)?;
        Ok(Self { node, dir })
    }

    fn reload(&self, isobar: &Value) -> Result<()> {
        let file = self.dir.path().join("prometheus.yml");
        std::fs::write(file, json!({"isobar": isobar}).to_string())?;
        reload_config(&self.node)
    }

    /// Returns the configuration of a frontend that has this node as its `region`.
    fn frontend_config(&self, mut region: Value) -> Value {
        region["endpoints"] = json!([format!("http://{}", self.node.address)]);
        json!({"federation": {"regions": [region]}})
    }
}

/// Starts a node with `count` series of `m` for the tenants `a` and `b`, at 10 s for the 50 minutes
/// from the returned time.
fn start_node_with_series(count: usize) -> Result<(ReloadableNode, i64)> {
    let store = ReloadableNode::start("--cluster.shards=1", &json!({}))?;
    let start_s = SystemClock::new().now_ms() / 1000 - 3300;
    for tenant in ["a", "b"] {
        let series = (0..count).map(|number| {
            let labels = [
                ("__name__", "m"),
                ("owner", tenant),
                ("n", &number.to_string()),
            ];
            (0..300).fold(Series::from_labels(&labels), |series, scrape| {
                series.with_float((start_s + 10 * scrape) * 1000, 1.0)
            })
        });
        write_series(&store.node, tenant, &Vec::from_iter(series))?;
    }
    Ok((store, start_s))
}

#[test]
fn a_frontend_reuses_nothing_after_a_region_serves_another_tenant_or_label() -> Result<()> {
    let (store, start_s) = start_node_with_series(1)?;
    let inner_config = |name: &str, tenant: &str| {
        let headers = json!({"X-Scope-OrgID": {"values": [tenant]}});
        store.frontend_config(json!({"name": name, "http_headers": headers}))
    };
    let inner = ReloadableNode::start("--role=query", &inner_config("eu", "a"))?;
    let outer_config = inner.frontend_config(json!({"name": "europe", "kind": "federation"}));
    let outer = ReloadableNode::start("--role=query", &outer_config)?;

    let end_s = start_s + 1200;
    let path = format!("query_range?query=m&start={start_s}&end={end_s}&step=60");
    for (name, tenant) in [("eu", "a"), ("eu", "b"), ("eu-west", "b")] {
        inner.reload(&inner_config(name, tenant))?;
        for expected in ["miss", "hit"] {
            let usage = compare_with_uncached(&outer.node, "anonymous", &path)?;
            assert_eq!(usage["result"], expected, "{name}, {tenant}: {usage}");
        }
    }
    Ok(())
}

#[test]
fn a_growing_range_fails_at_the_same_limit_as_without_the_cache() -> Result<()> {
    let (store, start_s) = start_node_with_series(100)?;
    let config = store.frontend_config(json!({"name": "eu"}));
    let frontend = ReloadableNode::start("--role=query", &config)?;
    let path = |query: &str, steps: i64, step_s: i64| {
        let end_s = start_s + (steps - 1) * step_s;
        format!(
            "query_range?query={query}&start={start_s}&end={end_s}&step={step_s}&lookback_delta=20s"
        )
    };
    let expect_reuse_then_failure = |node: &Node, paths: &[String]| -> Result<()> {
        let usages = paths
            .iter()
            .map(|path| compare_with_uncached(node, "a", path));
        let usages = usages.collect::<Result<Vec<_>>>()?;
        ensure!(
            usages[1]["result"] == "partial" && usages[usages.len() - 1].is_null(),
            "{usages:?}"
        );
        Ok(())
    };

    // Most samples lie between the steps.
    store.reload(&json!({"tenancy": {"limits": {"max_query_samples": 23_000}}}))?;
    let paths = Vec::from_iter((8..16).map(|steps| path("sum(m)", steps, 200)));
    expect_reuse_then_failure(&store.node, &paths)?;
    expect_reuse_then_failure(&frontend.node, &paths)?;

    let paths = [256, 257, 300, 400, 500].map(|steps| path("quantile(0.5,m)", steps, 5));
    store.reload(&json!({}))?;
    let uncached = format!("/api/v1/{}&nocache=1&stats=true", paths[0]);
    let (_, body) = (store.node.client()).fetch_status_and_body(
        "GET",
        &uncached,
        &[("X-Scope-OrgID", "a")],
        &[],
    )?;
    let response: Value = serde_json::from_slice(&body)?;
    let peak_bytes = response["data"]["stats"]["isobar"]["peakBytes"].as_u64();
    let limit = format!("{}KiB", peak_bytes.context("peakBytes")? * 5 / 4 / 1024);
    store.reload(&json!({"tenancy": {"limits": {"max_query_memory": limit}}}))?;
    expect_reuse_then_failure(&store.node, &paths)
}

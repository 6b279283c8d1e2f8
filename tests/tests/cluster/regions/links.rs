//! Regions behind network links with high latency, low bandwidth, or total packet loss.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::Random;
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::proxy::{LinkCondition, LinkEnd, Proxy};
use tests::random_query::{QueryGenerator, random_series};
use tests::remote_write::{Series, encode_remote_write_v1, memory_source_to_remote_write_series};

use super::{
    REGIONS, build_remote_write_body_for_region, instant_query_path, region_config_entry,
    scrape_node_metric_value, send_remote_write_to_node, start_frontend, start_single_node,
    start_standalone_frontend,
};

/// Makes the fault-injecting proxy forward its link number `link` to `node`, and returns the proxy
/// address that clients connect to.
fn put_node_behind_proxy(proxy: &Proxy, link: usize, node: &Node) -> Result<String> {
    proxy.set_upstream(link, &node.address, &node.address)?;
    proxy.listen_for_clients(link)
}

#[test]
fn random_queries_over_bad_links_have_the_results_of_one_store() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = [
        "--config.file=/dev/null",
        "--storage.tsdb.retention.time=100y",
    ];
    let start = |name: &str| Node::start(&dir.path().join(name), &flags);
    let reference = start("whole")?;
    let proxy = Proxy::new(1)?;
    let ms = Duration::from_millis;
    let links = [
        LinkCondition::with_delay(ms(75), ms(50)),
        LinkCondition::with_delay(ms(300), ms(0)),
        LinkCondition::rate_limited(125_000),
    ];

    let mut nodes = Vec::new();
    let mut regions = Vec::new();
    for (index, (name, _)) in REGIONS.into_iter().enumerate() {
        let node = start(name)?;
        let mut region_series = memory_source_to_remote_write_series(&random_series(
            &mut Random::xorshift_star(index as u64 + 1),
        ))?;
        region_series.retain(|series| series.histograms.is_empty());
        send_remote_write_to_node(
            &node,
            &tests::wire::compress_snappy(&encode_remote_write_v1(&region_series)),
        )?;
        // The reference store uses the label `__region`: unlike `__region__` it may be stored, and
        // it sorts to the same position among the other labels.
        region_series
            .iter_mut()
            .for_each(|series| series.labels = series.labels.with_label("__region", name));
        send_remote_write_to_node(
            &reference,
            &tests::wire::compress_snappy(&encode_remote_write_v1(&region_series)),
        )?;
        regions.push(region_config_entry(
            name,
            &put_node_behind_proxy(&proxy, index, &node)?,
            "",
        ));
        proxy.set_link_faults_in_both_directions(
            LinkEnd::Client,
            LinkEnd::Node(index),
            &links[index],
        );
        nodes.push(node);
    }

    let frontend = start_frontend(dir.path(), "frontend", &regions)?;
    let frontend_address = frontend.address.as_str();
    let reference_address = reference.address.as_str();
    let compare_queries = |seed: u64| -> Result<usize> {
        let mut queries = QueryGenerator::new(seed, false);
        let mut non_empty = 0;
        for text in std::iter::repeat_with(|| queries.next_query()).take(12) {
            let path = format!(
                "/api/v1/query_range?start=300&end=1200&step=61&query={}",
                percent_encode(&text)
            );
            let query_at = |address| -> Result<String> {
                let (_, body) = testkit::http::Client::new(address).fetch_status_and_body(
                    "GET",
                    &path,
                    &[],
                    &[],
                )?;
                Ok(String::from_utf8(body)?.replace("__region__", "__region"))
            };
            let found = query_at(frontend_address)?;
            let expected = query_at(reference_address)?;
            ensure!(
                found == expected,
                "seed {seed}: {text}\n{found}\n!=\n{expected}"
            );
            non_empty += usize::from(found.contains("values"));
        }
        Ok(non_empty)
    };

    let non_empty: Result<usize> = std::thread::scope(|scope| {
        let threads: Vec<_> = (1..=16)
            .map(|seed| scope.spawn(move || compare_queries(seed)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a client panicked"))
            .sum()
    });
    ensure!(non_empty? > 60, "most queries return no series");
    ensure!(
        proxy.total_traffic_counters().delayed_bytes > 0
            && proxy.total_traffic_counters().rate_limited_bytes > 0,
        "{:?}",
        proxy.total_traffic_counters()
    );
    Ok(())
}

#[test]
fn an_unresponsive_endpoint_is_hedged_and_an_unreachable_region_fails_fast_after_one_timeout()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_single_node(dir.path(), "store")?;
    let proxy = Proxy::new(2)?;
    let other = start_single_node(dir.path(), "other")?;
    for store in [&node, &other] {
        send_remote_write_to_node(
            store,
            &build_remote_write_body_for_region(
                REGIONS[0],
                false,
                SystemClock::new().now_ms(),
                1.0,
            ),
        )?;
    }

    let first = put_node_behind_proxy(&proxy, 0, &node)?;
    let second = put_node_behind_proxy(&proxy, 1, &node)?;
    let us_address = put_node_behind_proxy(&proxy, 2, &other)?;
    let two_endpoints =
        format!("{{name: eu, endpoints: ['http://{first}', 'http://{second}'], timeout: 1h}}");
    let mut frontend = start_frontend(
        dir.path(),
        "frontend",
        &[
            two_endpoints,
            region_config_entry("us", &us_address, "timeout: 3s"),
        ],
    )?;
    let counter_value = |node: &Node, name: &str| -> Result<u64> {
        let (_, exposition) = node.http_get("/metrics")?;
        Ok(exposition
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .context("the metric")?
            .trim()
            .parse()?)
    };

    proxy.set_link_faults_in_both_directions(
        LinkEnd::Client,
        LinkEnd::Node(0),
        &LinkCondition::fully_blocked(),
    );
    ensure!(frontend.query_value("count(mem{__region__='eu'})", None)? == Some(20.0));
    ensure!(counter_value(&frontend, "isobar_region_hedges_total{region=\"eu\"}")? > 0);
    proxy.heal_links();

    proxy.set_link_faults_in_both_directions(
        LinkEnd::Client,
        LinkEnd::Node(2),
        &LinkCondition::fully_blocked(),
    );
    // A PromQL join needs two round trips to the regions, but must wait only once for the
    // unreachable region to time out.
    let join = instant_query_path("count(mem * on () group_left () count(mem))")
        + "&partial_response=true";
    let response = frontend.client().send_request("GET", &join, &[], &[])?;
    let result: Value = serde_json::from_slice(&response.body)?;
    ensure!(
        result["data"]["result"][0]["value"][1] == "20"
            && result["missingRegions"] == json!(["us"]),
        "{result}"
    );
    ensure!(response.header("x-isobar-missing-regions") == Some("us"));
    ensure!(response.header("cache-control") == Some("no-store"));
    ensure!(counter_value(&frontend, "isobar_region_requests_total{region=\"us\"}")? == 1);

    frontend.wait_for_log("a region is unreachable")?;
    let sent_bytes = || counter_value(&frontend, "isobar_region_sent_bytes_total{region=\"us\"}");
    let before = sent_bytes()?;
    let (status, response) = frontend.http_get(&instant_query_path("count(mem)"))?;
    ensure!(
        status == 503 && response.contains("region us is not available: no response within 3s"),
        "{response}"
    );
    for path in ["labels", "search/label_names", "alerts"] {
        let (status, response) =
            frontend.http_get(&format!("/api/v1/{path}?partial_response=true"))?;
        ensure!(
            status == 200 && response.contains("region us is not available"),
            "{path}: {response}"
        );
    }
    ensure!(
        sent_bytes()? == before,
        "a request was sent to a region known to be unreachable"
    );

    let command = ["federation", "status", "--server", &frontend.address];
    let output = String::from_utf8(
        std::process::Command::new(testkit::node::binary_path())
            .args(command)
            .output()?
            .stdout,
    )?;
    ensure!(
        [
            "eu      available",
            "us      UNAVAILABLE",
            "FAILED: no response"
        ]
        .iter()
        .all(|part| output.contains(part)),
        "{output}"
    );

    proxy.heal_links();
    frontend.wait_for_some("the region is back", |node| {
        Ok(node.query_value("count(mem)", None)?.filter(|n| *n == 40.0))
    })?;
    Ok(())
}

/// Starts a region with 1,000 series of an info metric behind three links of `proxy`.
fn start_distant_region(dir: &Path, proxy: &Proxy) -> Result<(Node, Vec<String>)> {
    let node = start_single_node(dir, "us")?;
    let (mut random, now) = (Random::xorshift_star(1), SystemClock::new().now_ms());
    let series = (0..1000).map(|pod| {
        let (pod, uid) = (
            format!("checkout-{pod}"),
            format!("{:x}", random.next_u53()),
        );
        let labels = [
            ("__name__", "kube_pod_info"),
            ("namespace", "shop"),
            ("created_by_kind", "ReplicaSet"),
            ("pod", &pod),
            ("uid", &uid),
        ];
        Series::from_labels(&labels).with_float(now, 1.0)
    });
    let body = encode_remote_write_v1(&Vec::from_iter(series));
    send_remote_write_to_node(&node, &tests::wire::compress_snappy(&body))?;
    let addresses = (0..3).map(|link| put_node_behind_proxy(proxy, link, &node));
    let addresses = addresses.collect::<Result<_>>()?;
    Ok((node, addresses))
}

/// Sends the queries of 20 panels at once, each of which needs all series of the region.
fn load_dashboard(frontend: &Node) -> Result<()> {
    let address = frontend.address.as_str();
    let load_panel = |panel| {
        let path = instant_query_path(&format!("kube_pod_info{{pod!='{panel}'}}"));
        let mut client = testkit::http::Client::new(address);
        let (status, body) = client.fetch_status_and_body("GET", &path, &[], &[])?;
        let body = String::from_utf8(body)?;
        ensure!(
            status == 200 && body.matches("ReplicaSet").count() == 1000,
            "{body}"
        );
        Ok(())
    };
    std::thread::scope(|scope| {
        let panels = Vec::from_iter((0..20).map(|it| scope.spawn(move || load_panel(it))));
        (panels.into_iter()).try_for_each(|it| it.join().expect("a client panicked"))
    })
}

#[test]
fn a_panel_moves_at_most_twice_its_compressed_json() -> Result<()> {
    let (dir, proxy) = (tempfile::tempdir()?, Proxy::new(3)?);
    let (region, addresses) = start_distant_region(dir.path(), &proxy)?;
    let entry = region_config_entry("us", &addresses[0], "timeout: 1h");
    let frontend = start_standalone_frontend(dir.path(), &[entry], &[])?;
    load_dashboard(&frontend)?;

    let (path, gzip) = (
        instant_query_path("kube_pod_info"),
        [("Accept-Encoding", "gzip")],
    );
    let json = region.client().send_request("GET", &path, &gzip, &[])?;
    ensure!(json.header("content-encoding") == Some("gzip"));
    let moved = proxy.total_traffic_counters().relayed_bytes / 20;
    ensure!(
        moved <= 2 * json.body.len() as u64,
        "{moved} and {}",
        json.body.len()
    );
    Ok(())
}

#[test]
fn queries_outlast_the_loss_of_all_connections() -> Result<()> {
    let (dir, proxy) = (tempfile::tempdir()?, Proxy::new(4)?);
    let (_region, addresses) = start_distant_region(dir.path(), &proxy)?;
    // Without a repeat, a query would not end.
    let entry = region_config_entry("us", &addresses[0], "timeout: 1h");
    let frontend = start_standalone_frontend(dir.path(), &[entry], &[])?;
    let repeats =
        || scrape_node_metric_value(&frontend, r#"isobar_region_repeats_total{region="us"}"#);
    load_dashboard(&frontend)?;

    ensure!(proxy.drop_connections_silently() > 1);
    load_dashboard(&frontend)?;
    let after_drop = repeats()?;
    ensure!(after_drop > 0.0);

    // Probes are shorter than this.
    proxy.reset_connection_after_bytes(LinkEnd::Node(0), LinkEnd::Client, 5_000);
    ensure!(frontend.instant_query("kube_pod_info", None).is_ok());
    ensure!(proxy.total_traffic_counters().cuts == 1 && repeats()? > after_drop);
    Ok(())
}

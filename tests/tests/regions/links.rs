//! Regions behind links that are slow, narrow or swallow everything.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::http::encoded;
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::node::Node;
use tests::proxy::{Condition, End, Proxy};
use tests::random_query::{Queries, Random, series};
use tests::remote_write::{body_v1, series_of};

use super::{PATIENCE, REGIONS, alone, asking, body, frontend, listed, write};

/// The address of `node` behind link `at`.
fn behind(proxy: &Proxy, at: usize, node: &Node) -> Result<String> {
    proxy.set_upstream(at, &node.address, &node.address)?;
    proxy.client_address(at)
}

#[test]
fn random_queries_over_bad_links_have_the_answers_of_one_store() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let flags = ["--config.file=/dev/null", "--storage.tsdb.retention.time=100y"];
    let start = |name: &str| Node::start(&folder.path().join(name), &flags);
    let (whole, proxy, ms) = (start("whole")?, Proxy::new(1)?, Duration::from_millis);
    let links =
        [Condition::slow(ms(75), ms(50)), Condition::slow(ms(300), ms(0)), Condition::narrow(125_000)];
    let (mut nodes, mut regions) = (Vec::new(), Vec::new());
    for (at, (name, _)) in REGIONS.into_iter().enumerate() {
        let (node, mut all) = (start(name)?, series_of(&series(&mut Random::new(at as u64 + 1)))?);
        all.retain(|series| series.histograms.is_empty());
        write(&node, &tests::wire::snappy(&body_v1(&all)))?;
        // A name that may be stored, and has the same place among the others.
        all.iter_mut().for_each(|series| series.labels = series.labels.with("__region", name));
        write(&whole, &tests::wire::snappy(&body_v1(&all)))?;
        regions.push(listed(name, &behind(&proxy, at, &node)?, ""));
        proxy.set_both(End::Client, End::Node(at), &links[at]);
        nodes.push(node);
    }
    let frontend = frontend(folder.path(), "frontend", &regions)?;
    let (over_regions, over_one) = (frontend.address.as_str(), whole.address.as_str());
    let ask = |seed: u64| -> Result<usize> {
        let (mut queries, mut said_something) = (Queries::new(seed, false), 0);
        for text in std::iter::repeat_with(|| queries.query()).take(12) {
            let path = format!("/api/v1/query_range?start=300&end=1200&step=61&query={}", encoded(&text));
            let of = |address| -> Result<String> {
                let (_, answer) = benches::http::Client::new(address).request("GET", &path, &[], &[])?;
                Ok(String::from_utf8(answer)?.replace("__region__", "__region"))
            };
            let (found, expected) = (of(over_regions)?, of(over_one)?);
            ensure!(found == expected, "seed {seed}: {text}\n{found}\n!=\n{expected}");
            said_something += usize::from(found.contains("values"));
        }
        Ok(said_something)
    };
    let said_something: Result<usize> = std::thread::scope(|scope| {
        let all: Vec<_> = (1..=16).map(|seed| scope.spawn(move || ask(seed))).collect();
        all.into_iter().map(|thread| thread.join().expect("a client panicked")).sum()
    });
    ensure!(said_something? > 60, "most queries say nothing");
    ensure!(proxy.counters().delayed > 0 && proxy.counters().limited > 0, "{:?}", proxy.counters());
    Ok(())
}

#[test]
fn a_silent_endpoint_is_hedged_and_a_silent_region_is_waited_for_only_at_first() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (node, proxy) = (alone(folder.path(), "store")?, Proxy::new(2)?);
    let other = alone(folder.path(), "other")?;
    for store in [&node, &other] {
        write(store, &body(REGIONS[0], false, SystemClock::new().now_ms(), 1.0))?;
    }
    let (first, second, far) =
        (behind(&proxy, 0, &node)?, behind(&proxy, 1, &node)?, behind(&proxy, 2, &other)?);
    let twice = format!("{{name: eu, endpoints: ['http://{first}', 'http://{second}'], timeout: 1h}}");
    let mut frontend = frontend(folder.path(), "frontend", &[twice, listed("us", &far, "timeout: 3s")])?;
    let counted = |node: &Node, name: &str| -> Result<u64> {
        let (_, all) = node.get("/metrics")?;
        Ok(all.lines().find_map(|line| line.strip_prefix(name)).context("the metric")?.trim().parse()?)
    };

    proxy.set_both(End::Client, End::Node(0), &Condition::hole());
    ensure!(frontend.value("count(mem{__region__='eu'})", None)? == Some(20.0));
    ensure!(counted(&frontend, "isobar_region_hedges_total{region=\"eu\"}")? > 0);
    proxy.heal();

    proxy.set_both(End::Client, End::Node(2), &Condition::hole());
    // A join takes two round trips, and waits once.
    let join = asking("count(mem * on () group_left () count(mem))") + "&partial_response=true";
    let answer = frontend.client().exchange("GET", &join, &[], &[])?;
    let said: Value = serde_json::from_slice(&answer.body)?;
    ensure!(
        said["data"]["result"][0]["value"][1] == "20" && said["missingRegions"] == json!(["us"]),
        "{said}"
    );
    ensure!(answer.header("x-isobar-missing-regions") == Some("us"));
    ensure!(answer.header("cache-control") == Some("no-store"));
    ensure!(counted(&frontend, "isobar_region_requests_total{region=\"us\"}")? == 1);

    frontend.wait_for("a region is unreachable")?;
    let sent = || counted(&frontend, "isobar_region_sent_bytes_total{region=\"us\"}");
    let before = sent()?;
    let (status, answer) = frontend.get(&asking("count(mem)"))?;
    ensure!(
        status == 503 && answer.contains("region us is not available: no response within 3s"),
        "{answer}"
    );
    for path in ["labels", "search/label_names", "alerts"] {
        let (status, answer) = frontend.get(&format!("/api/v1/{path}?partial_response=true"))?;
        ensure!(status == 200 && answer.contains("region us is not available"), "{path}: {answer}");
    }
    ensure!(sent()? == before, "a region was asked though it is known to be away");
    let command = ["federation", "status", "--server", &frontend.address];
    let shown =
        String::from_utf8(std::process::Command::new(tests::node::binary()).args(command).output()?.stdout)?;
    ensure!(
        ["eu      available", "us      UNAVAILABLE", "FAILED: no response"]
            .iter()
            .all(|part| shown.contains(part)),
        "{shown}"
    );

    proxy.heal();
    frontend.eventually(PATIENCE, "the region is back", |node| {
        Ok(node.value("count(mem)", None)?.filter(|n| *n == 40.0))
    })?;
    Ok(())
}

//! What other stores and other versions evaluate, and when raw series are fetched instead.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::peer::{of_prometheus3, start_prometheus};
use tests::sink::mock;
use tests::tier;

use super::{REGIONS, alone, body, compare, listed, metric, standalone_frontend, write, write_to};

const PUSHED: [&str; 9] = [
    "sum by (job) (rate(req_total[1m]))",
    "avg by (path) (increase(req_total[50s] offset 10s))",
    "sum by (region, __region__) (irate(req_total[1m]) * 8)",
    "count without (instance, __region__) (mem > 3)",
    "min without (instance, region) (mem)",
    "max by (region) (avg_over_time(mem{region=~'eu|external', __region__!='x'}[1m]))",
    "group by (job) (mem{region!='external'})",
    "sum(mem{__region__='ap'}) / avg(delta(mem[1m]))",
    "max_over_time(sum(mem)[1m:20s])",
];

fn is_close(a: &Value, b: &Value) -> bool {
    let number = |value: &Value| value.as_str()?.parse::<f64>().ok();
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_close(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.iter().all(|(key, a)| is_close(a, &b[key]))
        }
        _ => a == b || number(a).zip(number(b)).is_some_and(|(a, b)| (a - b).abs() <= 1e-12 * a.abs()),
    }
}

#[test]
fn prometheus_aggregates_to_the_result_over_its_raw_series() -> Result<()> {
    let program = of_prometheus3("prometheus");
    let (true, Ok(program)) = (tier("peers", program.as_ref().err().cloned()), program) else {
        return Ok(());
    };
    let (dir, now, mut servers) = (tempfile::tempdir()?, SystemClock::new().now_ms() / 1_000, Vec::new());
    for region in &REGIONS[..2] {
        let home = dir.path().join(region.0);
        let (process, address) = start_prometheus(&program, &home, "--web.enable-lifecycle")?;
        std::fs::write(home.join("prometheus.yml"), "global: {external_labels: {region: external}}")?;
        ensure!(Client::new(&address).request("POST", "/-/reload", &[], &[])?.0 == 200);
        // Half of the series have their own value of the external label.
        [false, true]
            .into_iter()
            .try_for_each(|own| write_to(&address, &body(*region, own, now * 1_000, 0.1)))?;
        servers.push((region.0, address, process));
    }
    let start = |keys| {
        standalone_frontend(
            dir.path(),
            &Vec::from_iter(servers.iter().map(|(name, address, _)| listed(name, address, keys))),
            &[],
        )
    };
    let (pushed, raw) = (start("kind: prometheus")?, start("kind: prometheus, pushdown: never")?);
    for query in PUSHED {
        for times in [
            format!("query?time={now}"),
            format!("query_range?start={}&end={}&step=12.5&lookback_delta=30s", now - 320, now + 80),
        ] {
            let path = format!("/api/v1/{times}&stats=true&query={}", encoded(query));
            let (found, expected) = (pushed.api(&path)?, raw.api(&path)?);
            ensure!(
                is_close(&found["result"], &expected["result"]) && found["result"][0].is_object(),
                "{query}:\n{found}\n{expected}"
            );
            let samples = |data: &Value| data["stats"]["samples"]["totalQueryableSamples"].as_u64();
            ensure!(samples(&found) < samples(&expected), "{query} is not pushed down: {found}");
        }
    }
    ensure!(metric(&pushed, "isobar_region_pushdown_fallbacks_total{region=\"eu\"}")? < 1.0);
    Ok(())
}

/// A relay after which each query fragment has a language version that no node supports.
fn from_the_future(upstream: String) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let relay = move |client: TcpStream| -> std::io::Result<()> {
        let mut server = TcpStream::connect(&upstream)?;
        server.set_nodelay(true)?;
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        let mut sent = Vec::new();
        for byte in std::io::BufReader::new(client).bytes() {
            // The body of a fragment begins with the version of its encoding.
            sent.push(if sent.ends_with(b"\r\n\r\n\x02") { 99 } else { byte? });
            server.write_all(&sent[sent.len() - 1..])?;
        }
        Ok(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            std::thread::spawn(move || relay(client));
        }
    });
    Ok(address)
}

#[test]
fn a_region_with_another_language_version_returns_raw_series() -> Result<()> {
    let (dir, now) = (tempfile::tempdir()?, SystemClock::new().now_ms());
    let (whole, eu, us) = (alone(dir.path(), "whole")?, alone(dir.path(), "eu")?, alone(dir.path(), "us")?);
    for (node, region) in [(&eu, REGIONS[1]), (&us, REGIONS[2])] {
        write(node, &body(region, false, now, 0.1))?;
        write(&whole, &body(region, true, now, 0.1))?;
    }
    let regions = [listed("eu", &from_the_future(eu.address.clone())?, ""), listed("us", &us.address, "")];
    let frontend = standalone_frontend(dir.path(), &regions, &[])?;
    compare(&whole, &frontend, now)?;
    let fallbacks =
        |region| metric(&frontend, &format!("isobar_region_pushdown_fallbacks_total{{region=\"{region}\"}}"));
    ensure!(fallbacks("eu")? > 10.0 && fallbacks("us")? < 1.0);
    Ok(())
}

#[test]
fn thanos_aggregates_over_its_own_deduplication_only_if_told_to() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms() / 1_000;
    let thanos = mock(move |head, body| {
        let form = String::from_utf8_lossy(body);
        let replica = |name| json!({"metric": {"__name__": "x", "replica": name}, "values": [[now, "1"]]});
        let data = if head.contains("/status/flags") {
            json!({"query.replica-label": "replica"})
        } else if form.contains("dedup=false") {
            json!({"result": [replica("a"), replica("b")]})
        } else {
            // This also passes the test of its PromQL version.
            let time = form.split('&').find_map(|field| field.strip_prefix("time=")?.parse::<f64>().ok());
            json!({"result": [{"metric": {}, "value": [time, "2"]}]})
        };
        (200, json!({"data": data}).to_string())
    })?;

    for (keys, expected) in [("kind: thanos", "1"), ("kind: thanos, pushdown: always", "2")] {
        let frontend = standalone_frontend(dir.path(), &[listed("eu", &thanos, keys)], &[])?;
        let data = frontend.api(&format!("/api/v1/query?time={now}&query={}", encoded("sum(x)")))?;
        ensure!(data["result"][0]["value"][1] == expected, "{keys}: {data}");
    }
    Ok(())
}

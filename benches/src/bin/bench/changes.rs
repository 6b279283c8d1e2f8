//! Measures `/api/v1/changes` for half an hour against two hours, beside a query that only reads the
//! same samples.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use benches::generate::Generator;
use benches::process::Server;
use benches::report::Report;
use benches::send::send_write_requests;
use serde_json::Value;
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

const ADDRESS: &str = "127.0.0.1:19473";
const SELECTOR: &str = "{cluster='bench'}";
const PERIOD_SECONDS: i64 = 1800;

/// Returns the response to `path`, its time in seconds, and by how many MiB the server grew.
fn measure(node: &Server, path: &str) -> Result<(Value, f64, f64)> {
    let before = node.memory_bytes("RssAnon")?;
    let mut peak = before;
    let (seconds, (status, body)) = std::thread::scope(|scope| {
        let request = scope.spawn(|| -> Result<_> {
            let started = Instant::now();
            let response = Client::new(ADDRESS).fetch_status_and_body("GET", path, &[], &[])?;
            Ok((started.elapsed().as_secs_f64(), response))
        });
        while !request.is_finished() {
            peak = peak.max(node.memory_bytes("RssAnon")?);
            std::thread::sleep(Duration::from_millis(20));
        }
        request.join().ok().context("the request panicked")?
    })?;
    let response: Value = serde_json::from_slice(&body)?;
    ensure!(status == 200, "{path}: {response}");
    Ok((response, seconds, ((peak - before) >> 20) as f64))
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (shape, runs) = (&options.shape, options.runs);
    let dir = scratch_dir("changes")?;
    let args = [
        format!("--storage.tsdb.path={}", dir.join("data").display()),
        format!("--web.listen-address={ADDRESS}"),
        "--cluster.listen-address=127.0.0.1:0".to_owned(),
    ];
    let isobar: String = options.get("isobar")?;
    let node = Server::start(&isobar, &args, ADDRESS, "/-/ready", &dir.join("log"))?;
    let mut generator = Generator::new(shape);
    while let Some(scrape) = generator.next_scrape_requests() {
        send_write_requests(ADDRESS, "/api/v1/write", &[scrape], 4)?;
    }
    node.wait_until_idle(2.0)?;

    let length = (shape.steps as i64 - 1) * shape.interval_ms / 1000;
    let end = shape.start_ms / 1000 + length;
    let read = percent_encode(&format!("sum(sum_over_time({SELECTOR}[{length}s]))"));
    let read = format!("/api/v1/query?time={end}&nocache=1&query={read}");
    let (start, selector) = (end - PERIOD_SECONDS, percent_encode(SELECTOR));
    let quiet = format!("/api/v1/changes?start={start}&end={end}&match%5B%5D={selector}");
    let signal = percent_encode(&format!("vector(time() > bool {})", end - 900));
    let incident = format!("{quiet}&query={signal}");

    let mut report = Report::default();
    for run in 1..=runs {
        let (_, reading, _) = measure(&node, &read)?;
        report.note(&format!("run {run}: sum of all samples, s"), reading);
        for (case, path) in [("without a signal", &quiet), ("with a signal", &incident)] {
            let (response, seconds, mib) = measure(&node, path)?;
            let searched = &response["data"]["searched"];
            ensure!(searched["isComplete"] == true, "{}", response["warnings"]);
            let name = format!("run {run}: {} series {case}", searched["series"]);
            report.add(&format!("{name}, s"), seconds, Some(5.0), Some(1.0));
            report.note(&format!("{name}, times the sum"), seconds / reading);
            report.note(&format!("{name}, further memory in MiB"), mib);
        }
    }
    node.kill()?;
    report.print_and_check(&options.out)
}

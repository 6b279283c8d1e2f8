//! Hostile scrape targets: only their own scrapes fail, each with a reason. A test checks that
//! `docs/internals/bad-input.md` lists every case.

use std::io::{Read as _, Write as _};

use anyhow::{Context as _, Result, ensure};
use testkit::eventually;
use testkit::node::Node;
use tests::remote_write::ProtoWriter;

/// The maximum growth of peak memory for all targets together: the body size limit times their
/// number, plus headroom.
const MAX_GROWTH_KB: u64 = 128 << 10;

/// A mock target's response, and the error that the targets API must report for it.
struct Target {
    name: &'static str,
    headers: &'static str,
    /// The response body. It is sent `repetitions` times, or endlessly if that is 0.
    body: Vec<u8>,
    repetitions: usize,
    /// A substring of the expected scrape error.
    error: &'static str,
}

fn hostile_targets() -> Vec<Target> {
    const TEXT: &str = "content-type: text/plain; version=0.0.4\r\n";
    const OPEN_METRICS: &str = "content-type: application/openmetrics-text; version=1.0.0\r\n";
    const PROTOBUF: &str = "content-type: application/vnd.google.protobuf; \
                            proto=io.prometheus.client.MetricFamily; encoding=delimited\r\n";

    let gzip = {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        for _ in 0..64 {
            // Ignore the result: the gzip encoder writes to memory, which cannot fail.
            let _ = encoder.write_all(&vec![b'#'; 1 << 20]);
        }
        encoder.finish().unwrap_or_default()
    };
    let text_target = |name, body: &[u8], error| Target {
        name,
        headers: TEXT,
        body: body.to_vec(),
        repetitions: 1,
        error,
    };

    let mut bad_histogram = ProtoWriter::default();
    // Make the histogram invalid: its span declares nine buckets, but only one bucket follows.
    let span = ProtoWriter::default()
        .put_signed_varint(1, 0)
        .put_varint(2, 9)
        .clone();
    let histogram = ProtoWriter::default()
        .put_varint(1, 3)
        .put_double(2, 1.0)
        .put_signed_varint(5, 3)
        .put_bytes(12, &span.0)
        .put_signed_varint(13, 3)
        .clone();
    bad_histogram
        .put_bytes(1, b"bad")
        .put_varint(3, 4)
        .put_bytes(4, &ProtoWriter::default().put_bytes(7, &histogram.0).0);
    let delimited = ProtoWriter::default().put_bytes(0, &bad_histogram.0).0[1..].to_vec();

    vec![
        Target {
            repetitions: 0,
            ..text_target(
                "scrape: an endless body",
                &b"bad 1\n".repeat(10_000),
                "body size limit exceeded",
            )
        },
        Target {
            repetitions: 0,
            ..text_target(
                "scrape: an endless line",
                &[b'a'; 65_536],
                "body size limit exceeded",
            )
        },
        Target {
            name: "scrape: gzip that becomes 64 MiB",
            headers: "content-type: text/plain; version=0.0.4\r\ncontent-encoding: gzip\r\n",
            body: gzip,
            repetitions: 1,
            error: "body size limit exceeded",
        },
        text_target("scrape: braces without a name", b"bad 1\n{} 1\n", "line 2"),
        text_target(
            "scrape: a label without a value",
            b"bad 1\nbad{a} 2\n",
            "line 2",
        ),
        text_target(
            "scrape: a value that is not a number",
            b"bad 1\nbad x\n",
            "line 2",
        ),
        text_target(
            "scrape: text that is not UTF-8",
            b"bad{a=\"\xff\"} 1\n",
            "line 1",
        ),
        Target {
            headers: OPEN_METRICS,
            ..text_target("scrape: OpenMetrics without an end", b"bad 1\n", "# EOF")
        },
        Target {
            headers: "content-type: text/html\r\n",
            ..text_target(
                "scrape: an HTML page",
                b"<html></html>",
                "unsupported Content-Type",
            )
        },
        Target {
            headers: PROTOBUF,
            ..text_target("scrape: invalid protobuf", &[0xff; 40], "protobuf")
        },
        Target {
            headers: PROTOBUF,
            body: delimited,
            ..text_target(
                "scrape: a native histogram that contradicts itself",
                b"",
                "histogram",
            )
        },
        text_target(
            "scrape: more labels than the limit",
            b"bad{a=\"1\",b=\"2\",c=\"3\",d=\"4\",e=\"5\",f=\"6\"} 1\n",
            "label_limit exceeded",
        ),
        Target {
            repetitions: 200,
            ..text_target(
                "scrape: more samples than the limit",
                b"bad 1\n",
                "sample limit exceeded",
            )
        },
    ]
}

/// Starts a server that sends the response of `target` and then closes the connection. Returns its
/// address.
fn start_mock_target(target: &Target) -> Result<String> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let head = format!(
        "HTTP/1.1 200 OK\r\n{}connection: close\r\n\r\n",
        target.headers
    );
    let body = target.body.clone();
    let repetitions = target.repetitions;
    let is_numbered = target.repetitions > 1;

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let _ = stream.read(&mut request);
            // Write errors are expected, because the scraper should close the connection on a
            // hostile response.
            let _ = stream.write_all(head.as_bytes());

            let mut sent = 0;
            while repetitions == 0 || sent < repetitions {
                let written = if is_numbered {
                    stream.write_all(format!("bad{{n=\"{sent}\"}} 1\n").as_bytes())
                } else {
                    stream.write_all(&body)
                };
                if written.is_err() {
                    break;
                }
                sent += 1;
            }
        }
    });
    Ok(address)
}

#[test]
fn hostile_targets_fail_only_their_own_scrapes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let good = Target {
        name: "good",
        headers: "content-type: text/plain; version=0.0.4\r\n",
        body: b"good 1\n".to_vec(),
        repetitions: 1,
        error: "",
    };

    let hostile = hostile_targets();
    let mut config = "global: {scrape_interval: 1s, scrape_timeout: 1s, body_size_limit: 4MB, label_limit: 8, sample_limit: 100, scrape_native_histograms: true}\n\
                      scrape_configs:\n"
        .to_owned();
    for (number, target) in std::iter::once(&good).chain(&hostile).enumerate() {
        let address = start_mock_target(target)?;
        config.push_str(&format!(
            "  - job_name: j{number}\n    static_configs: [{{targets: ['{address}'], labels: {{instance: i}}}}]\n"
        ));
    }

    let file = dir.path().join("prometheus.yml");
    std::fs::write(&file, config)?;
    let flag = format!("--config.file={}", file.display());
    let mut node = Node::start(&dir.path().join("data"), &[&flag])?;

    let before = node.memory_kb("VmRSS")?;
    // After five scrapes of each target, any memory growth would be visible.
    let all_scraped_query = format!(
        "count(count_over_time(up[1m]) >= 5) == {}",
        hostile.len() + 1
    );
    node.wait_for_some("five scrapes of each", |n| {
        n.query_value(&all_scraped_query, None)
    })?;
    let growth_kb = node.memory_kb("VmHWM")?.saturating_sub(before);
    ensure!(
        growth_kb < MAX_GROWTH_KB,
        "{growth_kb} kB more memory with {} hostile targets",
        hostile.len()
    );

    // On a busy machine, any single scrape can time out.
    node.wait_for_some("five samples of the good target", |node| {
        node.query_value("good == 1 and count_over_time(good[1m]) >= 5", None)
    })?;
    for (number, target) in std::iter::once(&good).chain(&hostile).enumerate() {
        eventually(target.name, || {
            let response = node.get_api_data(&format!("/api/v1/targets?scrapePool=j{number}"))?;
            let found = &response["activeTargets"][0];
            let error = found["lastError"].as_str().context("no target")?;
            let is_expected = if target.error.is_empty() {
                found["health"] == "up" && error.is_empty()
            } else {
                found["health"] == "down" && error.contains(target.error)
            };
            ensure!(is_expected, "{found}");
            Ok(())
        })?;
    }

    ensure!(
        node.query_value("count({__name__=~\"bad.*|a+\"})", None)?
            .is_none(),
        "a sample of a failed scrape was stored"
    );
    node.stop()?;
    Ok(())
}

/// Starts a target that keeps each connection open after its response, but closes it when a second
/// request arrives. Returns its address.
fn serve_one_request_per_connection(body: &str) -> Result<String> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\n";
    let response = format!("{head}content-length: {}\r\n\r\n{body}", body.len());

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let response = response.clone();
            std::thread::spawn(move || {
                let mut request = [0; 4096];
                if stream.read(&mut request).is_ok_and(|read| read > 0) {
                    let _ = stream.write_all(response.as_bytes());
                    let _ = stream.read(&mut request);
                }
            });
        }
    });
    Ok(address)
}

#[test]
fn common_quirks_of_targets_do_not_fail_scrapes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let labels: String = (0..80).map(|i| format!("label_{i}=\"x\",")).collect();
    let long = "v".repeat(20_000);
    let body = format!(
        "kube_node_labels{{{labels}annotation=\"{long}\"}} 1\ntwice 1\ntwice 2\n# TYPE typed counter\ntyped 3\n"
    );
    let address = serve_one_request_per_connection(&body)?;

    let file = dir.path().join("prometheus.yml");
    let targets = format!("static_configs: [{{targets: ['{address}']}}]");
    std::fs::write(
        &file,
        format!(
            "global: {{scrape_interval: 1s}}\nscrape_configs:\n- job_name: good\n  {targets}\n\
             - job_name: broken\n  {targets}\n  tls_config: {{ca_file: missing.pem}}\n"
        ),
    )?;
    let flag = format!("--config.file={}", file.display());
    let flags = [&flag, "--enable-feature=type-and-unit-labels"];
    let mut node = Node::start(&dir.path().join("data"), &flags)?;

    let scraped = "count_over_time(up{job=\"good\"}[1m]) >= 5";
    node.wait_for_some("five scrapes", |n| n.query_value(scraped, None))?;
    ensure!(
        node.query_value("min_over_time(up{job=\"good\"}[1m])", None)? == Some(1.0),
        "each scrape succeeds"
    );
    ensure!(
        node.query_value("kube_node_labels{label_79=\"x\"}", None)? == Some(1.0),
        "82 labels and a long value"
    );
    ensure!(
        node.query_value("typed{__type__=\"counter\"}", None)? == Some(3.0),
        "types are labels"
    );
    ensure!(
        node.query_value("up{job=\"broken\"}", None)? == Some(0.0),
        "a misconfigured job fails only its own scrapes"
    );

    let response = node.get_api_data("/api/v1/targets?state=active")?;
    let target_field = |pool: &str, field: &str| {
        let mut active_targets = response["activeTargets"].as_array().into_iter().flatten();
        active_targets
            .find(|t| t["scrapePool"] == *pool)
            .and_then(|t| t[field].as_str())
            .unwrap_or("")
            .to_owned()
    };
    ensure!(
        target_field("broken", "lastError").contains("missing.pem"),
        "{response}"
    );
    ensure!(
        target_field("good", "health") == "up" && target_field("good", "lastError").is_empty(),
        "{response}"
    );
    node.stop()?;
    Ok(())
}

#[test]
fn docs_list_every_hostile_target_case() -> Result<()> {
    let line = |target: &Target| format!("| {} | `up` 0 | `{}` |", target.name, target.error);
    tests::check_docs_page_contains("internals/bad-input.md", hostile_targets().iter().map(line))
}

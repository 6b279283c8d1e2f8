//! Tests the deduplication of HA pairs: real Prometheus servers under faults, and the settings,
//! status and tenants with a scripted sender.

#![allow(clippy::disallowed_methods, reason = "it polls real processes")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::cluster::{Cluster, Options};
use tests::peer::{ChildGuard, prometheus3_binary};
use tests::remote_write::{
    Series, Version, encode_remote_write_v1, encode_remote_write_v2, send_write_request,
};
use tests::sink::start_mock_server;

const INTERVAL_MS: i64 = 5000;
/// A generous timeout that is only meant to detect a hang.
const TIMEOUT: Duration = Duration::from_secs(120);

fn fetch_json_as_tenant(node: &Node, tenant: &str, path: &str) -> Result<Value> {
    let (status, body) =
        node.client()
            .fetch_status_and_body("GET", path, &[("X-Scope-OrgID", tenant)], &[])?;
    ensure!(
        status == 200,
        "{path}: {status} {}",
        String::from_utf8_lossy(&body)
    );
    Ok(serde_json::from_slice(&body)?)
}

fn run_instant_query_as_tenant(node: &Node, tenant: &str, expression: &str) -> Result<Vec<Value>> {
    let response = fetch_json_as_tenant(
        node,
        tenant,
        &format!("/api/v1/query?query={}", percent_encode(expression)),
    )?;
    response["data"]["result"]
        .as_array()
        .cloned()
        .context("a result")
}

/// Adds `shift` to the sample timestamps of an encoded remote write 1.0 message. `depth` is the
/// nesting level of `message`: 0 for the request, 1 for a series, 2 for a sample.
fn shift_remote_write_sample_timestamps(message: &mut [u8], depth: usize, shift: i64) {
    let mut offset = 0;
    while offset < message.len() {
        let field = message[offset] >> 3;
        let wire_type = message[offset] & 7;
        offset += 1;
        if wire_type == 1 {
            offset += 8;
            continue;
        }

        let (number, length) = model::varint::read_varint(&message[offset..]).expect("a varint");
        if (depth, field) == (2, 2) {
            let shifted = number.wrapping_add_signed(shift);
            for (index, byte) in message[offset..offset + length].iter_mut().enumerate() {
                *byte = *byte & 0x80 | (shifted >> (7 * index)) as u8 & 0x7f;
            }
        }

        offset += length;
        if wire_type == 2 {
            if matches!((depth, field), (0, 1) | (1, 2)) {
                shift_remote_write_sample_timestamps(
                    &mut message[offset..offset + number as usize],
                    depth + 1,
                    shift,
                );
            }
            offset += number as usize;
        }
    }
}

/// One Prometheus of an HA pair, and the load balancer through which it writes.
struct Replica {
    name: &'static str,
    dir: PathBuf,
    process: Option<ChildGuard>,
    is_cut_off: Arc<AtomicBool>,
}

impl Replica {
    /// Go ignores libfaketime, so the load balancer simulates clock skew by adding `skew_ms` to all
    /// timestamps.
    fn new(
        dir: &Path,
        fault: Fault,
        name: &'static str,
        target: &str,
        nodes: &[String],
        skew_ms: i64,
    ) -> Result<Self> {
        let is_cut_off = Arc::new(AtomicBool::new(false));
        let cut_off = Arc::clone(&is_cut_off);
        let nodes = nodes.to_vec();
        let next_node = AtomicUsize::new(0);
        let balancer = start_mock_server(move |_, compressed| {
            if cut_off.load(Ordering::Relaxed) {
                return (503, "cut off".into());
            }
            let mut body = snap::raw::Decoder::new()
                .decompress_vec(compressed)
                .expect("snappy");
            shift_remote_write_sample_timestamps(&mut body, 0, skew_ms);
            let node = &nodes[next_node.fetch_add(1, Ordering::Relaxed) % nodes.len()];
            let mut client = Client::new(node).with_read_timeout(Duration::from_secs(30));
            let response =
                send_write_request(&mut client, Version::V1, Some(fault.tenant_name()), &body);
            response.map_or_else(
                |error| (502, error.to_string()),
                |response| (response.status, response.text),
            )
        })?;

        let dir = dir.join(format!("{}-{name}", fault.tenant_name()));
        std::fs::create_dir(&dir)?;
        let labels = match fault {
            Fault::Kill => json!({"prometheus": "monitoring/k8s", "prometheus_replica": name}),
            Fault::Pause | Fault::Delay => json!({"cluster": "eu", "__replica__": name}),
        };

        let config = json!({
            "global": {"scrape_interval": format!("{INTERVAL_MS}ms"), "external_labels": labels},
            "scrape_configs": [{
                "job_name": "shop", "static_configs": [{"targets": [target]}],
                "fallback_scrape_protocol": "PrometheusText0.0.4",
            }],
            "remote_write": [{"url": format!("http://{balancer}/api/v1/write")}],
        });
        std::fs::write(dir.join("prometheus.yml"), config.to_string())?;
        Ok(Self {
            name,
            dir,
            process: None,
            is_cut_off,
        })
    }

    fn start_prometheus(&mut self, binary: &str) -> Result<()> {
        let mut command = Command::new(binary);
        command
            .current_dir(&self.dir)
            .arg("--web.listen-address=127.0.0.1:0")
            .stderr(Stdio::null());
        self.process = Some(ChildGuard(command.spawn()?));
        Ok(())
    }

    fn send_signal(&self, name: &str) -> Result<()> {
        let pid = self
            .process
            .as_ref()
            .context("the replica is running")?
            .0
            .id()
            .to_string();
        ensure!(Command::new("kill").args([name, &pid]).status()?.success());
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    Delay,
}

impl Fault {
    const ALL: [Self; 3] = [Self::Kill, Self::Pause, Self::Delay];

    /// Returns the tenant of the fault's HA pair. Each fault has a separate pair, so that they can
    /// run concurrently.
    fn tenant_name(self) -> &'static str {
        ["killed", "paused", "delayed"][self as usize]
    }

    fn inject_or_clear_fault(
        self,
        replica: &mut Replica,
        is_active: bool,
        binary: &str,
    ) -> Result<()> {
        match self {
            Self::Kill if is_active => replica.process = None,
            Self::Kill => replica.start_prometheus(binary)?,
            Self::Pause => replica.send_signal(if is_active { "-STOP" } else { "-CONT" })?,
            Self::Delay => replica.is_cut_off.store(is_active, Ordering::Relaxed),
        }
        Ok(())
    }
}

/// Waits until `condition` holds for the HA pair of every fault, and returns the status of each
/// pair.
fn wait_for_ha_pair_status(
    cluster: &Cluster,
    description: &str,
    condition: impl Fn(Fault, &Value) -> bool,
) -> Result<Vec<Value>> {
    eventually(description, || {
        let node = cluster.running_node(cluster.running_node_indexes()[0])?;
        let status = |fault: Fault| {
            Ok(fetch_json_as_tenant(node, fault.tenant_name(), "/api/v1/status/ha")?["data"]["pairs"][0]
                .clone())
        };
        let pairs = Fault::ALL
            .map(status)
            .into_iter()
            .collect::<Result<Vec<_>>>()?;
        if Fault::ALL
            .iter()
            .zip(&pairs)
            .all(|(fault, pair)| condition(*fault, pair))
        {
            return Ok(pairs);
        }
        anyhow::bail!("{pairs:#?}")
    })
}

/// Waits until both replicas of every HA pair have been seen writing at least two scrape intervals
/// from now.
fn wait_until_both_replicas_write(cluster: &Cluster) -> Result<Vec<Value>> {
    let after = model::time::format_rfc3339(SystemClock::new().now_ms() + 2 * INTERVAL_MS);
    wait_for_ha_pair_status(cluster, "both replicas write", |_, pair| {
        (0..2).all(|i| {
            pair["replicas"][i]["lastSeen"]
                .as_str()
                .is_some_and(|seen| *seen > *after)
        }) && pair["activeReplica"].is_string()
    })
}

#[test]
fn timed_prometheus_ha_pairs_lose_and_duplicate_no_samples_under_faults() -> Result<()> {
    let binary = prometheus3_binary("prometheus");
    if !testkit::has_test_prerequisites("peers", binary.clone().err()) {
        return Ok(());
    }

    let binary = binary.map_err(anyhow::Error::msg)?;
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Options {
        flags: vec!["--tenancy.enabled".into()],
        ..Options::new(37)
    })?;
    for i in 0..3 {
        cluster.write_and_reload_config(i, "isobar: {ha: {enabled: true}}\n")?;
    }

    let started = Instant::now();
    let target = start_mock_server(move |_, _| {
        (
            200,
            format!("orders_total {}\n", started.elapsed().as_millis()),
        )
    })?;
    let mut pairs = Vec::new();
    for fault in Fault::ALL {
        let replica =
            |name, skew| Replica::new(dir.path(), fault, name, &target, &cluster.addresses, skew);
        let mut pair = [replica("a", 0)?, replica("b", 5000)?];
        pair.iter_mut()
            .try_for_each(|replica| replica.start_prometheus(&binary))?;
        pairs.push(pair);
    }
    wait_for_ha_pair_status(&cluster, "both replicas have written", |_, pair| {
        pair["replicas"][1].is_object()
    })?;

    // The first round injects a fault into the active Prometheus replica of each HA pair, and the
    // second round into the other replica, which has taken over.
    for round in 0..2 {
        let before = wait_until_both_replicas_write(&cluster)?;
        let active = |fault: Fault| usize::from(before[fault as usize]["activeReplica"] == "b");
        for (fault, pair) in Fault::ALL.into_iter().zip(&mut pairs) {
            fault.inject_or_clear_fault(&mut pair[active(fault)], true, &binary)?;
        }
        let after = wait_for_ha_pair_status(&cluster, "a failover", |fault, pair| {
            pair["activeReplica"] == pairs[fault as usize][1 - active(fault)].name
        })?;
        for (fault, pair) in Fault::ALL.into_iter().zip(&mut pairs) {
            let failover = &after[fault as usize]["lastFailover"];
            assert_eq!(
                failover["from"],
                pair[active(fault)].name,
                "round {round}, {fault:?}: {failover}"
            );
            fault.inject_or_clear_fault(&mut pair[active(fault)], false, &binary)?;
        }
    }

    // Kill leaders until the leader of every shard has changed.
    let mut unchanged_leaders: Vec<_> = cluster.shard_leaders(0)?.into_iter().map(Some).collect();
    while let Some(leader) = unchanged_leaders.iter().flatten().next().copied() {
        let leaders = cluster.shard_leaders(0)?;
        cluster.kill_node(leader)?;
        for (kept, current) in unchanged_leaders.iter_mut().zip(leaders) {
            *kept = kept.filter(|before| *before != leader && *before == current);
        }
        wait_until_both_replicas_write(&cluster)?;
        cluster.restart_stopped_nodes()?;
        cluster.wait_until_healthy(TIMEOUT)?;
    }

    let end_ms = SystemClock::new().now_ms();
    wait_until_both_replicas_write(&cluster)?;

    for fault in Fault::ALL {
        let series = run_instant_query_as_tenant(
            cluster.running_node(0)?,
            fault.tenant_name(),
            "orders_total[1h]",
        )?;
        assert_eq!(series.len(), 1, "{fault:?}: {series:?}");
        assert_eq!(
            series[0]["metric"].as_object().context("labels")?.len(),
            4,
            "no replica label: {series:?}"
        );

        let samples = series[0]["values"].as_array().context("samples")?;
        let times: Vec<_> = samples
            .iter()
            .map(|sample| (sample[0].as_f64().unwrap() * 1e3) as i64)
            .collect();
        let intervals: Vec<_> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        println!("{fault:?}: distances of samples, ms: {intervals:?}");
        assert!(
            times[times.len() - 1] > end_ms - INTERVAL_MS,
            "{fault:?}: {times:?}"
        );
        assert!(
            intervals
                .iter()
                .all(|interval| *interval <= 3 * INTERVAL_MS),
            "{fault:?}: a gap: {intervals:?}"
        );

        // A Prometheus that resumes after a pause scrapes immediately, and then again on schedule.
        let too_close = intervals
            .iter()
            .filter(|interval| **interval < INTERVAL_MS * 9 / 10)
            .count();
        assert!(
            too_close <= 2 * usize::from(matches!(fault, Fault::Pause)),
            "{fault:?}: duplicates: {intervals:?}"
        );
        let resets = run_instant_query_as_tenant(
            cluster.running_node(0)?,
            fault.tenant_name(),
            "resets(orders_total[1h])",
        )?;
        assert_eq!(resets[0]["value"][1], "0", "{fault:?}: {samples:?}");
    }
    assert_eq!(cluster.logged_panics(), [""; 0]);
    Ok(())
}

#[test]
fn ha_pair_is_reported_while_deduplication_is_off_and_deduplicated_once_it_is_on() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("isobar.yml");
    std::fs::write(&config, "{}")?;
    let flags = [
        &format!("--config.file={}", config.display()),
        "--web.enable-lifecycle",
        "--tenancy.enabled",
    ];
    let mut node = Node::start(&dir.path().join("data"), &flags)?;

    let now = SystemClock::new().now_ms();
    // Each write request also has a series that belongs to no HA pair.
    let write = |node: &Node, name: &str, version| -> Result<()> {
        for (replica, offset) in [("a", -30_000), ("b", -23_000), ("a", -15_000), ("b", -8000)] {
            let labels = [
                ("__name__", name),
                ("job", "shop"),
                ("cluster", "eu"),
                ("__replica__", replica),
            ];
            let plain = [
                ("__name__", "plain"),
                ("job", "shop"),
                ("of", name),
                ("cluster", "eu"),
            ];
            let series = [
                Series::from_labels(&plain).with_float(now + offset, 1.0),
                Series::from_labels(&labels).with_float(now + offset, 1.0),
            ];
            let body = if version == Version::V1 {
                encode_remote_write_v1(&series)
            } else {
                encode_remote_write_v2(&series)
            };
            let response = send_write_request(&mut node.client(), version, Some("team"), &body)?;
            assert_eq!(response.status, 204, "{}", response.text);
            assert_eq!(
                response.written,
                (version == Version::V2).then_some([2, 0, 0])
            );
        }
        Ok(())
    };

    let counts = |node: &Node, selector: &str| -> Result<Vec<Value>> {
        let result =
            run_instant_query_as_tenant(node, "team", &format!("count_over_time({selector}[1h])"))?;
        Ok(result
            .iter()
            .map(|series| series["value"][1].clone())
            .collect())
    };

    write(&node, "before", Version::V1)?;
    assert_eq!(counts(&node, "before")?, ["2", "2"]);
    node.wait_for_log("isobar.ha.enabled is off")?;
    let status = fetch_json_as_tenant(&node, "team", "/api/v1/status/ha")?;
    assert_eq!(
        (
            &status["data"]["enabled"],
            &status["data"]["pairs"][0]["deduplicated"]
        ),
        (&json!(false), &json!(false))
    );
    assert!(
        status["warnings"][0]
            .as_str()
            .context("a warning")?
            .contains("sums double"),
        "{status}"
    );

    let reload = |text: &str| -> Result<(u16, String)> {
        std::fs::write(&config, text)?;
        let (status, body) = node
            .client()
            .fetch_status_and_body("POST", "/-/reload", &[], &[])?;
        Ok((status, String::from_utf8(body)?))
    };
    let (status, error) = reload("isobar: {ha: {enabled: true, replica_label: instance}}")?;
    assert!(
        status == 500 && error.contains("would merge different series"),
        "{status} {error}"
    );

    assert_eq!(reload("isobar: {ha: {enabled: true}}")?.0, 200);
    write(&node, "before", Version::V1)?;
    assert_eq!(
        counts(&node, "before{__replica__=''}")?,
        ["2"],
        "cached series follow the new setting"
    );
    write(&node, "after", Version::V2)?;
    assert_eq!(counts(&node, "after")?, ["2"]);
    assert_eq!(counts(&node, "plain{of='after'}")?, ["4"]);

    let status = fetch_json_as_tenant(&node, "team", "/api/v1/status/ha")?;
    let pairs = status["data"]["pairs"].as_array().context("pairs")?;
    assert_eq!(
        (pairs.len(), &pairs[0]["labels"], &pairs[0]["activeReplica"]),
        (1, &json!({"cluster": "eu"}), &json!("a"))
    );
    assert_eq!(
        fetch_json_as_tenant(&node, "other", "/api/v1/status/ha")?["data"]["pairs"],
        json!([])
    );
    assert!(
        node.http_get("/metrics")?
            .1
            .contains("\nisobar_ha_deduplicated_samples_total 4\n")
    );
    Ok(())
}

//! Measures the cost of replication: the same generated samples are sent to one node, to three
//! nodes with one replica per shard, and to three nodes with three replicas. Also measures query
//! traffic between nodes, how fast a node catches up after an outage, and how fast one node scales
//! out to three.
//!
//! `--only writes` skips the catch-up and the scaling out. The benchmarks [`scale`], [`split`] and
//! [`sender`] share this testbed. `sender --only main` leaves out half of the receivers.

mod plan;
mod scale;
mod sender;
mod split;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use benches::targets::MockTargets;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

/// The number of initial scrapes that are kept out of the main measurement, because they include
/// the cost of creating the series.
const CREATION_STEPS: usize = 10;
/// The maximum wait for a cluster to become fully replicated.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The queries whose traffic between nodes is reported.
const QUERIES: &[&str] = &[
    "sum by (job) (rate(http_requests_total[5m]))",
    "histogram_quantile(0.95, sum by (le) (rate(http_request_duration_seconds_bucket[5m])))",
    "topk(5, http_requests_total)",
    "quantile(0.9, http_requests_total)",
    "absent_over_time(http_requests_total[5m])",
];

/// Parses the command line. Returns the binaries, the common options, and the value of `--only`,
/// The Isobar binary and the scratch directory that one measurement starts its nodes with.
struct Testbed<'a> {
    isobar: &'a str,
    dir: PathBuf,
    config_file: PathBuf,
    shards: u32,
    extra_flags: &'a [&'a str],
}

impl Testbed<'_> {
    /// Starts node `index` of a cluster that bootstraps with `bootstrap_expect` nodes. Every other
    /// node joins through node 0.
    fn start_node(
        &self,
        index: usize,
        bootstrap_expect: usize,
        replication_factor: usize,
    ) -> Result<Server> {
        let mut args = vec![
            format!("--config.file={}", self.config_file.display()),
            "--web.enable-lifecycle".to_owned(),
            format!("--cluster.shards={}", self.shards),
            format!(
                "--storage.tsdb.path={}",
                self.dir.join(format!("node-{index}")).display()
            ),
            "--web.enable-admin-api".to_owned(),
            "--log.level=warn".to_owned(),
            "--cluster.name=bench".to_owned(),
            format!("--node.name=node-{index}"),
            format!("--web.listen-address=127.0.0.1:{}", 19_290 + index),
            format!("--cluster.listen-address=127.0.0.1:{}", 19_390 + index),
            format!("--cluster.bootstrap-expect={bootstrap_expect}"),
            format!("--cluster.replication-factor={replication_factor}"),
        ];
        if index > 0 {
            args.push("--cluster.join=127.0.0.1:19390".to_owned());
        }
        args.extend(self.extra_flags.iter().map(|flag| (*flag).to_owned()));

        // A node of a multi-node cluster only becomes ready once the other nodes are up.
        let ready_path = if bootstrap_expect > 1 {
            "/-/healthy"
        } else {
            "/-/ready"
        };
        let log = self.dir.join(format!("node-{index}.log"));
        Server::start(
            self.isobar,
            &args,
            &format!("127.0.0.1:{}", 19_290 + index),
            ready_path,
            &log,
        )
    }

    /// Starts a cluster and waits until it is fully replicated.
    fn start_cluster(&self, nodes: usize, replication_factor: usize) -> Result<Vec<Server>> {
        let servers = (0..nodes)
            .map(|index| self.start_node(index, nodes, replication_factor))
            .collect::<Result<Vec<_>>>()?;
        wait_until_shards_are_replicated(&servers, replication_factor)?;
        Ok(servers)
    }
}

/// Waits until all nodes are reachable and each shard has a leader and `replication_factor`
/// up-to-date replicas. Returns the wait in seconds.
fn wait_until_shards_are_replicated(servers: &[Server], replication_factor: usize) -> Result<f64> {
    let started = Instant::now();
    loop {
        let status = Client::new(&servers[0].address)
            .get("/api/v1/cluster/status")
            .unwrap_or_default();
        let status: Value = serde_json::from_slice(&status).unwrap_or_default();
        let data = &status["data"];

        let len = |value: &Value| value.as_array().map_or(0, Vec::len);
        let is_replicated = |shard: &Value| {
            len(&shard["replicas"]) == replication_factor
                && shard["replicas"]
                    .as_array()
                    .is_some_and(|replicas| replicas.iter().all(|r| r["lag"] == 0))
        };
        let is_healthy = data["shardsWithoutLeader"] == 0
            && data["underReplicatedShards"] == 0
            && data["members"].as_array().is_some_and(|members| {
                members.len() == servers.len()
                    && members.iter().all(|member| member["answers"] == true)
            })
            && data["shards"]
                .as_array()
                .is_some_and(|shards| !shards.is_empty() && shards.iter().all(is_replicated));

        if is_healthy {
            return Ok(started.elapsed().as_secs_f64());
        }
        ensure!(
            started.elapsed() < REPLICATION_TIMEOUT,
            "the cluster is not fully replicated within {REPLICATION_TIMEOUT:?}: {status}"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

fn total_cpu_seconds(servers: &[Server]) -> Result<f64> {
    servers.iter().map(Server::cpu_seconds).sum()
}

fn total_system_cpu_seconds(servers: &[Server]) -> Result<f64> {
    servers.iter().map(Server::system_cpu_seconds).sum()
}

fn total_context_switches(servers: &[Server]) -> Result<u64> {
    servers.iter().map(Server::context_switches).sum()
}

fn wait_until_all_idle(servers: &[Server]) -> Result<()> {
    servers
        .iter()
        .try_for_each(|server| server.wait_until_idle(1.0))
}

/// Returns the sum of all series of a metric over `servers`.
fn sum_metric_across_nodes(servers: &[Server], name: &str) -> Result<f64> {
    let mut sum = 0.0;
    for server in servers {
        let text = String::from_utf8(Client::new(&server.address).get("/metrics")?)?;
        let is_metric_line = |line: &&str| {
            line.strip_prefix(name)
                .is_some_and(|rest| rest.starts_with([' ', '{']))
        };
        for line in text.lines().filter(is_metric_line) {
            sum += line.rsplit(' ').next().context("a value")?.parse::<f64>()?;
        }
    }
    Ok(sum)
}

/// Writes the samples of all scrapes (`steps`) to the first node and returns the cost in CPU time
/// and fsyncs, summed over all nodes and excluding series creation.
fn measure_write_cost(
    servers: &[Server],
    steps: &[Vec<Request>],
    connections: usize,
) -> Result<Value> {
    let path = "/api/v1/write";
    send_write_requests(&servers[0].address, path, &steps[..CREATION_STEPS], 4)?;
    wait_until_all_idle(servers)?;

    let cpu = total_cpu_seconds(servers)?;
    let system = total_system_cpu_seconds(servers)?;
    let switches = total_context_switches(servers)?;
    let proposed = sum_metric_across_nodes(servers, "isobar_replication_proposals_total")?;
    let fsyncs = sum_metric_across_nodes(servers, "isobar_log_flushes_total")?;
    let frames = sum_metric_across_nodes(servers, "isobar_peer_frames_total")?;

    let sent = send_write_requests(
        &servers[0].address,
        path,
        &steps[CREATION_STEPS..],
        connections,
    )?;
    let cpu_while_sending = total_cpu_seconds(servers)? - cpu;
    wait_until_all_idle(servers)?;
    let total_cpu = total_cpu_seconds(servers)? - cpu;

    let million_samples = sent.samples as f64 / 1e6;
    let entries =
        sum_metric_across_nodes(servers, "isobar_replication_proposals_total")? - proposed;
    let switches = total_context_switches(servers)?.saturating_sub(switches) as f64;
    Ok(
        json!({"nodes": servers.len(), "samples": sent.samples, "samples_per_s": sent.samples as f64 / sent.seconds,
        "cpu_s_per_million": total_cpu / million_samples, "system_s_per_million": (total_system_cpu_seconds(servers)? - system) / million_samples,
        "samples_per_entry": sent.samples as f64 / entries, "switches_per_entry": switches / entries,
        "fsyncs_per_entry": (sum_metric_across_nodes(servers, "isobar_log_flushes_total")? - fsyncs) / entries,
        "frames_per_entry": (sum_metric_across_nodes(servers, "isobar_peer_frames_total")? - frames) / entries,
        "cpu_s_per_million_while_sending": cpu_while_sending / million_samples,
        "p50_ms": sent.latency_quantile(0.5), "p99_ms": sent.latency_quantile(0.99), "max_ms": sent.latency_quantile(1.0), "retries": sent.retries}),
    )
}

/// Measures the traffic that each query causes between three nodes that hold a third of the series
/// each.
fn measure_query_traffic(servers: &[Server], shape: &WorkloadShape) -> Result<Value> {
    let end = (shape.start_ms + (shape.steps as i64 - 1) * shape.interval_ms) as f64 / 1e3;
    let start = end - 20.0 * shape.interval_ms as f64 / 1e3;

    let mut results = Vec::new();
    for expression in QUERIES {
        let path = format!(
            "/api/v1/query_range?query={}&start={start}&end={end}&step=15&stats=all",
            percent_encode(expression)
        );
        let response = Client::new(&servers[0].address)
            .get(&path)
            .with_context(|| (*expression).to_owned())?;
        let response: Value = serde_json::from_slice(&response)?;
        let stats = response["data"]["stats"]["isobar"].clone();
        results.push(json!({"expression": expression, "stats": stats}));
    }
    Ok(Value::Array(results))
}

/// Stops the last node, writes samples to the others, then restarts the node and measures how fast
/// it catches up.
fn measure_restarted_node_catch_up(testbed: &Testbed<'_>, steps: &[Vec<Request>]) -> Result<Value> {
    let mut servers = testbed.start_cluster(3, 3)?;
    send_write_requests(
        &servers[0].address,
        "/api/v1/write",
        &steps[..CREATION_STEPS],
        4,
    )?;
    servers.pop().context("three nodes")?.stop()?;

    let before = sum_metric_across_nodes(&servers, "isobar_replication_proposed_bytes_total")?;
    let sent = send_write_requests(
        &servers[0].address,
        "/api/v1/write",
        &steps[CREATION_STEPS..],
        4,
    )?;
    let bytes =
        sum_metric_across_nodes(&servers, "isobar_replication_proposed_bytes_total")? - before;

    servers.push(testbed.start_node(2, 3, 3)?);
    let seconds = wait_until_shards_are_replicated(&servers, 3)?;
    let fetched = sum_metric_across_nodes(&servers, "isobar_replication_fetched_bytes_total")?;
    Ok(
        json!({"samples": sent.samples, "entry_bytes": bytes, "fetched_bytes": fetched, "seconds": seconds,
        "mb_per_s": bytes / seconds / 1e6, "samples_per_s": sent.samples as f64 / seconds}),
    )
}

/// Writes all steps to one node, then measures scaling out to three nodes with three replicas. With
/// `by_state_transfer` the first node is restarted in between, which truncates its log, so that the
/// new nodes have to fetch its stored state.
fn measure_scale_out(
    testbed: &Testbed<'_>,
    steps: &[Vec<Request>],
    by_state_transfer: bool,
) -> Result<Value> {
    let mut servers = testbed.start_cluster(1, 1)?;
    let sent = send_write_requests(&servers[0].address, "/api/v1/write", steps, 4)?;
    if by_state_transfer {
        servers.pop().context("one node")?.stop()?;
        servers.push(testbed.start_node(0, 1, 1)?);
        wait_until_shards_are_replicated(&servers, 1)?;
    }

    for index in [1, 2] {
        servers.push(testbed.start_node(index, 1, 1)?);
    }
    wait_until_shards_are_replicated(&servers, 1)?;

    let settings = Command::new(testbed.isobar)
        .args(["cluster", "settings", "replication-factor=3"])
        .arg(format!("--server=http://{}", servers[0].address))
        .output()?;
    ensure!(
        settings.status.success(),
        "{}",
        String::from_utf8_lossy(&settings.stderr)
    );

    let seconds = wait_until_shards_are_replicated(&servers, 3)?;
    let fetched = sum_metric_across_nodes(&servers, "isobar_replication_fetched_bytes_total")?;
    let received = sum_metric_across_nodes(&servers, "isobar_peer_received_bytes_total")?;
    Ok(
        json!({"samples": sent.samples, "fetched_bytes": fetched, "received_bytes": received, "seconds": seconds,
        "mb_per_s": received / seconds / 1e6, "samples_per_s": 2.0 * sent.samples as f64 / seconds}),
    )
}

fn run_cluster_benchmarks(
    isobar: &str,
    shape: &WorkloadShape,
    steps: &[Vec<Request>],
    only_writes: bool,
) -> Result<Value> {
    let dir = scratch_dir("cluster")?;
    let new_testbed = |name: &str| -> Result<Testbed<'_>> {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir)?;
        Ok(Testbed {
            isobar,
            dir,
            config_file: "/dev/null".into(),
            shards: 8,
            extra_flags: &[],
        })
    };

    let mut write_results = Vec::new();
    let mut query_results = Value::Null;
    // Vary the number of connections, because the number of concurrent requests limits how many
    // samples one log entry can hold.
    for (nodes, replicas, connections) in [(1, 1, 4), (3, 1, 4), (3, 3, 4), (3, 3, 10), (3, 3, 25)]
    {
        let servers = new_testbed(&format!("write-{nodes}-{replicas}-{connections}"))?
            .start_cluster(nodes, replicas)?;
        let mut cost = measure_write_cost(&servers, steps, connections)?;
        (cost["copies"], cost["connections"]) = (replicas.into(), connections.into());
        write_results.push(cost);
        if (nodes, replicas) == (3, 1) {
            query_results = measure_query_traffic(&servers, shape)?;
        }
    }

    if only_writes {
        remove_dir(&dir)?;
        return Ok(json!({"writes": write_results, "queries": query_results}));
    }

    let catch_up = measure_restarted_node_catch_up(&new_testbed("catch-up")?, steps)?;
    let scale_out = measure_scale_out(&new_testbed("grow")?, steps, false)?;
    let scale_out_by_state = measure_scale_out(&new_testbed("grow-by-state")?, steps, true)?;
    remove_dir(&dir)?;
    Ok(
        json!({"writes": write_results, "queries": query_results, "catch_up": catch_up, "grow": scale_out,
        "grow_by_state": scale_out_by_state}),
    )
}

fn remove_dir(dir: &Path) -> Result<()> {
    std::fs::remove_dir_all(dir).with_context(|| format!("removing {}", dir.display()))
}

fn format_cell(value: &Value) -> String {
    match value.as_f64() {
        Some(v) if v >= 100.0 => format!("{v:.0}"),
        Some(v) => format!("{v:.2}"),
        None => "-".to_owned(),
    }
}

fn print_benchmark_tables(result: &Value) {
    let print_table = |title: &str, list: &Value, columns: &[(&str, &str)]| {
        println!(
            "| {title} | {} |",
            columns
                .iter()
                .map(|(name, _)| *name)
                .collect::<Vec<_>>()
                .join(" | ")
        );
        println!("|---|{}", "---:|".repeat(columns.len()));

        for (i, row) in list.as_array().into_iter().flatten().enumerate() {
            let row_title = match row["expression"].as_str() {
                Some(expression) => format!("`{expression}`"),
                None if row["nodes"].is_u64() => format!(
                    "{} nodes, {} copies, {} connections",
                    row["nodes"], row["copies"], row["connections"]
                ),
                None => [
                    "by the log, a node that was away",
                    "one node grows to three",
                    "the same, by its state",
                ][i]
                    .to_owned(),
            };
            let cells: Vec<String> = columns
                .iter()
                .map(|(_, pointer)| row.pointer(pointer).map_or("-".to_owned(), format_cell))
                .collect();
            println!("| {row_title} | {} |", cells.join(" | "));
        }
        println!();
    };

    print_table(
        "writes",
        &result["writes"],
        &[
            ("CPU s per million samples, all nodes", "/cpu_s_per_million"),
            ("of it in the kernel", "/system_s_per_million"),
            ("samples an entry", "/samples_per_entry"),
            ("context switches an entry", "/switches_per_entry"),
            ("fsyncs an entry", "/fsyncs_per_entry"),
            ("frames an entry", "/frames_per_entry"),
            ("samples/s", "/samples_per_s"),
            ("p50 ms", "/p50_ms"),
            ("p99 ms", "/p99_ms"),
            ("max ms", "/max_ms"),
        ],
    );

    print_table(
        "query, three nodes, one copy: bytes between nodes",
        &result["queries"],
        &[
            ("fragments", "/stats/fragmentBytes"),
            ("partials", "/stats/partialBytes"),
            ("of them moved series", "/stats/movedBytes"),
            ("series moved", "/stats/movedSeries"),
        ],
    );

    if result["catch_up"].is_null() {
        return;
    }
    print_table(
        "catching up",
        &json!([result["catch_up"], result["grow"], result["grow_by_state"]]),
        &[
            ("s", "/seconds"),
            ("MB/s", "/mb_per_s"),
            ("samples/s", "/samples_per_s"),
            ("state fetched, bytes", "/fetched_bytes"),
        ],
    );
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a standalone binary"
)]
pub(crate) fn run_sender(options: &Options) -> Result<()> {
    let isobar: String = options.get("isobar")?;
    let peers = sender::Peers {
        prometheus: options.get("prometheus")?,
        victoria: options.get("victoria")?,
    };
    let setups = match options.is_only("main")? {
        true => sender::MAIN_SETUPS,
        false => sender::ALL_SETUPS,
    };
    let mock = MockTargets::start()?;
    let run = |_| sender::run_sender_benchmarks(&isobar, &peers, &mock, setups);
    options.write_results((0..options.runs).map(run).collect::<Result<Vec<_>>>()?)
}

pub(crate) fn run_scale(options: &Options) -> Result<()> {
    repeat(options, scale::run_scale_benchmarks)
}

pub(crate) fn run_split(options: &Options) -> Result<()> {
    repeat(options, split::run_split_benchmarks)
}

fn check_steps(shape: &WorkloadShape) -> Result<()> {
    let least = 2 * CREATION_STEPS;
    ensure!(shape.steps >= least, "--steps must be at least {least}");
    Ok(())
}

fn repeat(options: &Options, run: fn(&str, &WorkloadShape) -> Result<Value>) -> Result<()> {
    let (isobar, shape): (String, _) = (options.get("isobar")?, &options.shape);
    check_steps(shape)?;
    let runs = Result::<Vec<_>>::from_iter((0..options.runs).map(|_| run(&isobar, shape)))?;
    let shape = json!({"series": shape.series, "steps": shape.steps});
    options.write_results(json!({"shape": shape, "runs": runs}))
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (isobar, only_writes): (String, _) = (options.get("isobar")?, options.is_only("writes")?);
    check_steps(&options.shape)?;
    eprintln!(
        "generating {} series × {} steps",
        options.shape.series, options.shape.steps
    );
    let mut generator = Generator::new(&options.shape);
    let mut steps = Vec::new();
    while let Some(step) = generator.next_scrape_requests() {
        steps.push(step);
    }

    let mut results = Vec::new();
    for run in 0..options.runs {
        eprintln!("run {} of {}", run + 1, options.runs);
        let result = run_cluster_benchmarks(&isobar, &options.shape, &steps, only_writes)?;
        println!("\n## Run {}\n", run + 1);
        print_benchmark_tables(&result);
        results.push(result);
    }

    let shape = json!({"series": options.shape.series, "steps": options.shape.steps, "interval_ms": options.shape.interval_ms,
        "batch": options.shape.batch_size, "seed": options.shape.seed, "connections": 4});
    options.write_results(json!({"shape": shape, "runs": results}))
}

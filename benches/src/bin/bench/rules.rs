//! Measures the cost of rules and alerts: Isobar and Prometheus evaluate the same rules over the
//! same series, one server after the other.
//!
//! Each server receives some minutes of samples and loads the rules. After two warm-up intervals,
//! four evaluation intervals are measured. Then one rule fires ten thousand alerts, which are sent
//! to a receiver (Isobar) or an Alertmanager (Prometheus). Prints Markdown tables.
//! `--only evaluation` leaves out the alerts.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use benches::generate::{Generator, Request, SERIES_PER_TARGET, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::Client;
use testkit::mock_http::{BackgroundServer, http_response};

use crate::options::{Options, scratch_dir};

/// The rule evaluation interval in seconds.
const INTERVAL_S: u64 = 15;
const MEASURED_INTERVALS: u64 = 4;
const WARMUP_INTERVALS: u64 = 2;
const RULES_PER_TARGET: usize = 10;
const TARGETS_PER_GROUP: usize = 5;

/// The names and expressions of each target's recording rules. `{}` is replaced by the target's
/// matcher.
const RECORDING_RULES: [(&str, &str); 6] = [
    (
        "instance:requests:rate5m",
        "sum by (instance) (rate(http_requests_total{}[5m]))",
    ),
    (
        "instance_status:requests:rate5m",
        "sum by (instance, status) (rate(http_requests_total{}[5m]))",
    ),
    (
        "instance:cpu:busy",
        "1 - avg by (instance) (rate(node_cpu_seconds_total{idle}[5m])) / 15",
    ),
    (
        "instance:latency:p99",
        "histogram_quantile(0.99, sum by (instance, le) (rate(http_request_duration_seconds_bucket{}[5m])))",
    ),
    (
        "instance:memory:sum",
        "sum by (instance) (container_memory_bytes{})",
    ),
    (
        "instance:errors:ratio",
        "sum by (instance) (rate(http_requests_total{errors}[5m])) / sum by (instance) (rate(http_requests_total{}[5m]))",
    ),
];

const ALERTING_RULES: [(&str, &str); 4] = [
    ("Errors", "instance:errors:ratio{} > 0.99"),
    ("Slow", "instance:latency:p99{} > 30"),
    ("Busy", "instance:cpu:busy{} > 2"),
    ("Memory", "container_memory_bytes{} > 1e15"),
];

/// Returns a rule file with ten rules for each of the first `targets` targets.
fn generate_rule_file(targets: usize) -> String {
    let mut text = String::from("groups:\n");
    for target in 0..targets {
        let instance = format!(
            "10.{}.{}.{}:8080",
            target / 65536,
            target / 256 % 256,
            target % 256
        );
        let for_target = |expr: &str| {
            let matchers = |extra: &str| format!("{{instance=\"{instance}\"{extra}}}");
            expr.replace("{}", &matchers(""))
                .replace("{idle}", &matchers(",mode=\"idle\""))
                .replace("{errors}", &matchers(",status=\"500\""))
        };

        // Writing into a String cannot fail.
        if target % TARGETS_PER_GROUP == 0 {
            let _ = write!(
                text,
                "- name: targets-{target}\n  interval: {INTERVAL_S}s\n  rules:\n"
            );
        }
        for (name, expr) in RECORDING_RULES {
            let _ = write!(
                text,
                "  - record: {name}\n    expr: '{}'\n",
                for_target(expr)
            );
        }
        for (name, expr) in ALERTING_RULES {
            let _ = write!(
                text,
                "  - alert: {name}\n    expr: '{}'\n    for: 5m\n",
                for_target(expr)
            );
            let _ = write!(
                text,
                "    labels: {{severity: page}}\n    annotations: {{summary: '{{{{ $labels.instance }}}} has {{{{ $value }}}}'}}\n"
            );
        }
    }
    text
}

/// A rule file with a single rule that fires for ten containers of each target.
const MANY_ALERTS_RULE_FILE: &str = "groups:
- name: many
  interval: 15s
  rules:
  - alert: Many
    expr: container_memory_bytes{container=~\"c[0-9]\"} > -1
    annotations: {summary: '{{ $labels.container }} of {{ $labels.instance }} has {{ $value }}'}
";

/// The body size in bytes and the number of alerts of each notification that the mock receiver got.
type Notifications = Arc<Mutex<Vec<(usize, usize)>>>;

/// Starts a mock receiver that accepts every notification. Returns its address and the list that it
/// records them in.
fn start_mock_receiver() -> Result<(String, Notifications)> {
    let notifications = Notifications::default();
    let recorded = Arc::clone(&notifications);
    let server = BackgroundServer::start(move |request| {
        let alerts = String::from_utf8_lossy(&request.body)
            .matches("\"startsAt\"")
            .count();
        recorded
            .lock()
            .map_err(|_| anyhow::anyhow!("a receiver panicked"))?
            .push((request.body.len(), alerts));
        Ok(http_response(200, &[], "ok"))
    })?;
    Ok((server.address, notifications))
}

/// The kind (`isobar` or `prometheus`), directory and alert receiver address of one server under
/// test.
struct ServerSetup<'a> {
    kind: &'a str,
    dir: &'a Path,
    receiver: &'a str,
}

impl ServerSetup<'_> {
    /// Writes the configuration files with `rules` as the rule file. They take effect at the next
    /// start or reload.
    fn write_config(&self, rules: &str) -> Result<()> {
        std::fs::write(self.dir.join("rules.yml"), rules)?;

        let alerting = match self.kind {
            "isobar" => "isobar: {alertmanager_file: alertmanager.yml}".to_owned(),
            _ => format!(
                "alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{}']}}]}}]}}",
                self.receiver
            ),
        };
        let config = format!("rule_files: [rules.yml]\nscrape_configs: []\n{alerting}\n");
        std::fs::write(self.dir.join("config.yml"), config)?;

        let alertmanager_config = format!(
            "route: {{receiver: a, group_by: [alertname], group_wait: 5s}}\n\
             receivers: [{{name: a, webhook_configs: [{{url: 'http://{}/'}}]}}]\n",
            self.receiver
        );
        Ok(std::fs::write(
            self.dir.join("alertmanager.yml"),
            alertmanager_config,
        )?)
    }

    fn start_server(&self, binary: &str) -> Result<Server> {
        let (address, extra_flag) = match self.kind {
            "isobar" => ("127.0.0.1:19193", "--cluster.listen-address=127.0.0.1:0"),
            _ => ("127.0.0.1:19194", "--web.enable-remote-write-receiver"),
        };
        let args = [
            format!("--config.file={}", self.dir.join("config.yml").display()),
            format!("--storage.tsdb.path={}", self.dir.join("data").display()),
            format!("--web.listen-address={address}"),
            "--web.enable-lifecycle".to_owned(),
            "--log.level=warn".to_owned(),
            extra_flag.to_owned(),
        ];
        Server::start(
            binary,
            &args,
            address,
            "/-/ready",
            &self.dir.join("server.log"),
        )
    }
}

fn reload_config(server: &Server) -> Result<()> {
    let (status, body) =
        Client::new(&server.address).fetch_status_and_body("POST", "/-/reload", &[], &[])?;
    ensure!(
        status == 200,
        "the rules were not loaded: {}",
        String::from_utf8_lossy(&body)
    );
    Ok(())
}

/// Writes a current sample to every series, because rules ignore samples older than five minutes.
fn write_current_sample_to_every_series(server: &Server, shape: &WorkloadShape) -> Result<()> {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)?
        .as_millis() as i64;
    // Start ten seconds in the past, because the generator spreads the targets' timestamps over ten
    // seconds.
    let mut generator = Generator::new(&WorkloadShape {
        steps: 1,
        start_ms: now - 10_000,
        ..shape.clone()
    });
    let steps: Vec<Vec<Request>> = generator.next_scrape_requests().into_iter().collect();
    send_write_requests(&server.address, "/api/v1/write", &steps, 4).map(|_| ())
}

/// Returns the sum of all series of a counter in the server's `/metrics`.
fn read_counter(server: &Server, name: &str) -> Result<f64> {
    let text = Client::new(&server.address).get("/metrics")?;
    let text = String::from_utf8_lossy(&text).into_owned();
    let strip_name = |line: &str| {
        line.strip_prefix(name)
            .filter(|rest| rest.starts_with(['{', ' ']))
            .map(str::to_owned)
    };
    let values = text.lines().filter_map(strip_name);
    let value = |rest: String| {
        rest.rsplit(' ')
            .next()
            .unwrap_or("0")
            .parse::<f64>()
            .context("a number")
    };
    values.map(value).sum()
}

fn sleep_for_evaluation_intervals(intervals: u64) {
    std::thread::sleep(Duration::from_secs(intervals * INTERVAL_S));
}

#[allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "a benchmark needs the system clock"
)]
fn measure_rule_evaluation(
    kind: &str,
    binary: &str,
    (rule_count, has_alerts): (usize, bool),
    steps: &[Vec<Request>],
    shape: &WorkloadShape,
) -> Result<Value> {
    let dir = scratch_dir("rules")?;
    let (receiver, notifications) = start_mock_receiver()?;
    let setup = ServerSetup {
        kind,
        dir: &dir,
        receiver: &receiver,
    };
    setup.write_config("groups: []\n")?;

    let server = setup.start_server(binary)?;
    send_write_requests(&server.address, "/api/v1/write", steps, 4)?;
    server.wait_until_idle(3.0)?;

    write_current_sample_to_every_series(&server, shape)?;
    setup.write_config(&generate_rule_file(rule_count / RULES_PER_TARGET))?;
    reload_config(&server)?;
    sleep_for_evaluation_intervals(WARMUP_INTERVALS);

    let names = [
        "prometheus_rule_evaluations_total",
        "prometheus_rule_evaluation_failures_total",
    ];
    let missed = "prometheus_rule_group_iterations_missed_total";
    let before = [
        read_counter(&server, names[0])?,
        read_counter(&server, names[1])?,
        read_counter(&server, missed)?,
    ];
    let started = Instant::now();
    let cpu = server.cpu_seconds()?;
    let system = server.system_cpu_seconds()?;
    sleep_for_evaluation_intervals(MEASURED_INTERVALS);
    let seconds = started.elapsed().as_secs_f64();
    let cpu = server.cpu_seconds()? - cpu;
    let system = server.system_cpu_seconds()? - system;
    let after = [
        read_counter(&server, names[0])?,
        read_counter(&server, names[1])?,
        read_counter(&server, missed)?,
    ];

    let evaluations = after[0] - before[0];
    ensure!(
        evaluations > 0.9 * (rule_count as u64 * MEASURED_INTERVALS) as f64,
        "{kind}: only {evaluations} evaluations in {seconds:.0} s"
    );
    ensure!(
        after[1] == before[1],
        "{kind}: {} evaluations failed",
        after[1] - before[1]
    );
    let rules_rss = server.memory_bytes("VmRSS")?;
    eprintln!("{kind}: {evaluations} evaluations in {seconds:.0} s took {cpu:.2} s of CPU");
    let mut outcome = json!({
        "server": kind, "rules": rule_count, "evaluations": evaluations, "missed": after[2] - before[2],
        "cores": cpu / seconds, "system": system / seconds, "us_per_rule": cpu / evaluations * 1e6, "rules_rss": rules_rss,
    });
    if has_alerts {
        for (key, value) in measure_many_alerts(&setup, &server, &notifications, shape)? {
            outcome[key] = value.into();
        }
    }

    server.stop()?;
    std::fs::remove_dir_all(&dir)?;
    Ok(outcome)
}

fn measure_many_alerts(
    setup: &ServerSetup<'_>,
    server: &Server,
    notifications: &Notifications,
    shape: &WorkloadShape,
) -> Result<[(&'static str, f64); 7]> {
    let ServerSetup { kind, dir, .. } = setup;
    setup.write_config("groups: []\n")?;
    reload_config(server)?;
    sleep_for_evaluation_intervals(WARMUP_INTERVALS + 1);
    server.wait_until_idle(2.0)?;
    let idle_rss = server.memory_bytes("VmRSS")?;

    let read_notifications = || {
        notifications
            .lock()
            .map(|got| got.clone())
            .map_err(|_| anyhow::anyhow!("a receiver panicked"))
    };
    let previous_count = read_notifications()?.len();
    write_current_sample_to_every_series(server, shape)?;
    setup.write_config(MANY_ALERTS_RULE_FILE)?;
    reload_config(server)?;

    let started = Instant::now();
    while read_notifications()?.len() == previous_count {
        if started.elapsed() > Duration::from_secs(120) {
            bail!(
                "{kind}: no notification arrived within two minutes; its output is in {}",
                dir.display()
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let first_notification_s = started.elapsed().as_secs_f64();

    sleep_for_evaluation_intervals(1);
    let started = Instant::now();
    let cpu_before = server.cpu_seconds()?;
    sleep_for_evaluation_intervals(MEASURED_INTERVALS);
    let alert_cores = (server.cpu_seconds()? - cpu_before) / started.elapsed().as_secs_f64();

    let received = read_notifications()?.split_off(previous_count);
    let alerts: usize = received.iter().map(|(_, alerts)| alerts).sum();
    let expected = shape.series / SERIES_PER_TARGET * 10;
    ensure!(
        alerts >= expected,
        "{kind}: the receiver got {alerts} alerts, not {expected}"
    );

    let bytes: usize = received.iter().map(|(bytes, _)| bytes).sum();
    Ok([
        ("alerts", expected as f64),
        ("alert_cores", alert_cores),
        ("alert_rss", server.memory_bytes("VmRSS")? as f64),
        ("idle_rss", idle_rss as f64),
        ("requests", received.len() as f64),
        ("bytes", bytes as f64),
        ("first_told_s", first_notification_s),
    ])
}

fn print_rule_benchmark_table(results: &[Value]) {
    let names: Vec<&str> = results
        .iter()
        .map(|result| result["server"].as_str().unwrap_or("?"))
        .collect();
    println!(
        "| rules | {} |\n|---|{}",
        names.join(" | "),
        "---:|".repeat(names.len())
    );

    let mib_per_byte = 1.0 / f64::from(1 << 20);
    for (title, key, scale) in [
        ("CPU, % of a core", "cores", 100.0),
        ("of it in the kernel", "system", 100.0),
        ("CPU an evaluation, µs", "us_per_rule", 1.0),
        ("slots missed", "missed", 1.0),
        ("resident memory, MiB", "rules_rss", mib_per_byte),
        ("10,000 alerts: CPU, % of a core", "alert_cores", 100.0),
        ("resident memory before, MiB", "idle_rss", mib_per_byte),
        ("with them, MiB", "alert_rss", mib_per_byte),
        ("requests to those who are told", "requests", 1.0),
        ("their bytes, MiB", "bytes", mib_per_byte),
        ("first told after, s", "first_told_s", 1.0),
    ] {
        if results[0].get(key).is_none() {
            continue;
        }
        let cell =
            |result: &Value| format!("{:.1}", result[key].as_f64().unwrap_or(f64::NAN) * scale);
        println!(
            "| {title} | {} |",
            results.iter().map(cell).collect::<Vec<_>>().join(" | ")
        );
    }
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a standalone binary"
)]
pub(crate) fn run(options: &Options) -> Result<()> {
    let servers = options.servers(&["isobar", "prometheus"])?;
    let (rule_count, has_alerts) = (options.get("rules")?, !options.is_only("evaluation")?);
    let targets = options.shape.series / SERIES_PER_TARGET;
    ensure!(
        (RULES_PER_TARGET..=targets * RULES_PER_TARGET).contains(&rule_count),
        "--rules: {RULES_PER_TARGET} to {}",
        targets * RULES_PER_TARGET
    );

    let mut generator = Generator::new(&options.shape);
    let mut steps = Vec::new();
    while let Some(step) = generator.next_scrape_requests() {
        steps.push(step);
    }

    let mut runs = Vec::new();
    for run in 0..options.runs {
        let mut results = Vec::new();
        for (kind, binary) in &servers {
            eprintln!("run {} of {}: {kind}", run + 1, options.runs);
            results.push(measure_rule_evaluation(
                kind,
                binary,
                (rule_count, has_alerts),
                &steps,
                &options.shape,
            )?);
        }
        println!("\n## Run {}\n", run + 1);
        print_rule_benchmark_table(&results);
        runs.push(results);
    }

    options.write_results(runs)
}

//! The cost of rules and alerts: Isobar and Prometheus evaluate the same rules over the same series, one
//! after the other.
//!
//! For each server: send some minutes of samples, load the rules, let them run for two intervals, measure
//! four. Then one rule fires ten thousand alerts, which are sent to a receiver (Isobar) or an Alertmanager
//! (Prometheus). Prints Markdown tables.
//!
//! Usage: `rules --isobar BIN [--prometheus BIN] [--rules N] [--series N] [--steps N] [--out FILE]`

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use benches::generate::{Generator, Request, SERIES_PER_TARGET, Shape};
use benches::http::Client;
use benches::options::Options;
use benches::process::Server;
use benches::send::send;
use serde_json::{Value, json};

/// Between two evaluations, s.
const INTERVAL: u64 = 15;
/// Intervals that are measured, and those before.
const MEASURED: u64 = 4;
const WARM: u64 = 2;
/// Rules of a target, and targets of a group.
const OF_TARGET: usize = 10;
const TARGETS: usize = 5;

/// `{}` is the matcher of a target.
const RECORDING: [(&str, &str); 6] = [
    ("instance:requests:rate5m", "sum by (instance) (rate(http_requests_total{}[5m]))"),
    ("instance_status:requests:rate5m", "sum by (instance, status) (rate(http_requests_total{}[5m]))"),
    ("instance:cpu:busy", "1 - avg by (instance) (rate(node_cpu_seconds_total{idle}[5m])) / 15"),
    (
        "instance:latency:p99",
        "histogram_quantile(0.99, sum by (instance, le) (rate(http_request_duration_seconds_bucket{}[5m])))",
    ),
    ("instance:memory:sum", "sum by (instance) (container_memory_bytes{})"),
    (
        "instance:errors:ratio",
        "sum by (instance) (rate(http_requests_total{errors}[5m])) / sum by (instance) (rate(http_requests_total{}[5m]))",
    ),
];

const ALERTING: [(&str, &str); 4] = [
    ("Errors", "instance:errors:ratio{} > 0.99"),
    ("Slow", "instance:latency:p99{} > 30"),
    ("Busy", "instance:cpu:busy{} > 2"),
    ("Memory", "container_memory_bytes{} > 1e15"),
];

/// The rules of so many targets, ten each.
fn rules(targets: usize) -> String {
    let mut text = String::from("groups:\n");
    for target in 0..targets {
        let instance = format!("10.{}.{}.{}:8080", target / 65536, target / 256 % 256, target % 256);
        let of = |expr: &str| {
            let with = |more: &str| format!("{{instance=\"{instance}\"{more}}}");
            expr.replace("{}", &with(""))
                .replace("{idle}", &with(",mode=\"idle\""))
                .replace("{errors}", &with(",status=\"500\""))
        };
        // Writing into a String cannot fail.
        if target % TARGETS == 0 {
            let _ = write!(text, "- name: targets-{target}\n  interval: {INTERVAL}s\n  rules:\n");
        }
        for (name, expr) in RECORDING {
            let _ = write!(text, "  - record: {name}\n    expr: '{}'\n", of(expr));
        }
        for (name, expr) in ALERTING {
            let _ = write!(text, "  - alert: {name}\n    expr: '{}'\n    for: 5m\n", of(expr));
            let _ = write!(
                text,
                "    labels: {{severity: page}}\n    annotations: {{summary: '{{{{ $labels.instance }}}} has {{{{ $value }}}}'}}\n"
            );
        }
    }
    text
}

/// One rule with an alert for each of ten containers of each target.
const MANY: &str = "groups:
- name: many
  interval: 15s
  rules:
  - alert: Many
    expr: container_memory_bytes{container=~\"c[0-9]\"} > -1
    annotations: {summary: '{{ $labels.container }} of {{ $labels.instance }} has {{ $value }}'}
";

/// What a receiver got: bytes, and how many alerts.
type Got = Arc<Mutex<Vec<(usize, usize)>>>;

/// Takes notifications and answers 200; gives its address.
fn receiver() -> Result<(String, Got)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (address, got) = (listener.local_addr()?.to_string(), Got::default());
    let taken = Arc::clone(&got);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let taken = Arc::clone(&taken);
            std::thread::spawn(move || take(stream, &taken));
        }
    });
    Ok((address, got))
}

fn take(mut stream: TcpStream, got: &Got) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let (mut line, mut length) = (String::new(), 0);
        loop {
            line.clear();
            if reader.read_line(&mut line)? == 0 {
                return Ok(());
            }
            if line.trim().is_empty() {
                break;
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        let alerts = String::from_utf8_lossy(&body).matches("\"startsAt\"").count();
        got.lock().map_err(|_| anyhow::anyhow!("a receiver panicked"))?.push((length, alerts));
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")?;
    }
}

/// A server's folder with its files.
struct Place<'a> {
    kind: &'a str,
    folder: &'a Path,
    receiver: &'a str,
}

impl Place<'_> {
    /// Makes `rules` those that the next load finds.
    fn write(&self, rules: &str) -> Result<()> {
        std::fs::write(self.folder.join("rules.yml"), rules)?;
        let told = match self.kind {
            "isobar" => "isobar: {alertmanager_file: alertmanager.yml}".to_owned(),
            _ => format!(
                "alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{}']}}]}}]}}",
                self.receiver
            ),
        };
        let config = format!("rule_files: [rules.yml]\nscrape_configs: []\n{told}\n");
        std::fs::write(self.folder.join("config.yml"), config)?;
        let text = format!(
            "route: {{receiver: a, group_by: [alertname], group_wait: 5s}}\n\
             receivers: [{{name: a, webhook_configs: [{{url: 'http://{}/'}}]}}]\n",
            self.receiver
        );
        Ok(std::fs::write(self.folder.join("alertmanager.yml"), text)?)
    }

    fn start(&self, program: &str) -> Result<Server> {
        let (address, own) = match self.kind {
            "isobar" => ("127.0.0.1:19193", "--cluster.listen-address=127.0.0.1:0"),
            _ => ("127.0.0.1:19194", "--web.enable-remote-write-receiver"),
        };
        let args = [
            format!("--config.file={}", self.folder.join("config.yml").display()),
            format!("--storage.tsdb.path={}", self.folder.join("data").display()),
            format!("--web.listen-address={address}"),
            "--web.enable-lifecycle".to_owned(),
            "--log.level=warn".to_owned(),
            own.to_owned(),
        ];
        Server::start(program, &args, address, "/-/ready", &self.folder.join("server.log"))
    }
}

fn reload(server: &Server) -> Result<()> {
    let (status, answer) = Client::new(&server.address).request("POST", "/-/reload", &[], &[])?;
    ensure!(status == 200, "the rules were not loaded: {}", String::from_utf8_lossy(&answer));
    Ok(())
}

/// Gives every series a sample of now: what is older than five minutes counts for nothing.
#[allow(clippy::disallowed_methods, reason = "a measuring program needs the machine's clock")]
fn refresh(server: &Server, shape: &Shape) -> Result<()> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as i64;
    // Targets are scraped within ten seconds of each other.
    let mut generator = Generator::new(&Shape { steps: 1, start_ms: now - 10_000, ..shape.clone() });
    let steps: Vec<Vec<Request>> = generator.next_step().into_iter().collect();
    send(&server.address, "/api/v1/write", &steps, 4).map(|_| ())
}

/// The sum of all series of a counter.
fn counter(server: &Server, name: &str) -> Result<f64> {
    let text = Client::new(&server.address).get("/metrics")?;
    let text = String::from_utf8_lossy(&text).into_owned();
    let of =
        |line: &str| line.strip_prefix(name).filter(|rest| rest.starts_with(['{', ' '])).map(str::to_owned);
    let values = text.lines().filter_map(of);
    let value = |rest: String| rest.rsplit(' ').next().unwrap_or("0").parse::<f64>().context("a number");
    values.map(value).sum()
}

#[allow(clippy::disallowed_methods, reason = "a measuring program waits for time to pass")]
fn wait(intervals: u64) {
    std::thread::sleep(Duration::from_secs(intervals * INTERVAL));
}

#[allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "a measuring program needs the machine's clock"
)]
fn measure(kind: &str, program: &str, count: usize, steps: &[Vec<Request>], shape: &Shape) -> Result<Value> {
    let folder = std::env::temp_dir().join(format!("isobar-rules-{}-{kind}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let (receiver, got) = receiver()?;
    let place = Place { kind, folder: &folder, receiver: &receiver };
    place.write("groups: []\n")?;
    let server = place.start(program)?;
    send(&server.address, "/api/v1/write", steps, 4)?;
    server.settle(3.0)?;

    refresh(&server, shape)?;
    place.write(&rules(count / OF_TARGET))?;
    reload(&server)?;
    wait(WARM);
    let names = ["prometheus_rule_evaluations_total", "prometheus_rule_evaluation_failures_total"];
    let missed = "prometheus_rule_group_iterations_missed_total";
    let before = [counter(&server, names[0])?, counter(&server, names[1])?, counter(&server, missed)?];
    let (begun, cpu, system) = (Instant::now(), server.cpu_seconds()?, server.system_seconds()?);
    wait(MEASURED);
    let seconds = begun.elapsed().as_secs_f64();
    let (cpu, system) = (server.cpu_seconds()? - cpu, server.system_seconds()? - system);
    let after = [counter(&server, names[0])?, counter(&server, names[1])?, counter(&server, missed)?];
    let evaluations = after[0] - before[0];
    ensure!(
        evaluations > 0.9 * (count as u64 * MEASURED) as f64,
        "{kind}: only {evaluations} evaluations in {seconds:.0} s"
    );
    ensure!(after[1] == before[1], "{kind}: {} evaluations failed", after[1] - before[1]);
    let rules_rss = server.memory("VmRSS")?;
    eprintln!("{kind}: {evaluations} evaluations in {seconds:.0} s took {cpu:.2} s of CPU");

    place.write("groups: []\n")?;
    reload(&server)?;
    wait(WARM + 1);
    server.settle(2.0)?;
    let idle_rss = server.memory("VmRSS")?;
    let told = || got.lock().map(|got| got.clone()).map_err(|_| anyhow::anyhow!("a receiver panicked"));
    let old = told()?.len();
    refresh(&server, shape)?;
    place.write(MANY)?;
    reload(&server)?;
    let begun = Instant::now();
    while told()?.len() == old {
        if begun.elapsed() > Duration::from_secs(120) {
            bail!("{kind}: nobody was told within two minutes; its output is in {}", folder.display());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let first_told = begun.elapsed().as_secs_f64();
    wait(1);
    let (begun, many) = (Instant::now(), server.cpu_seconds()?);
    wait(MEASURED);
    let many = (server.cpu_seconds()? - many) / begun.elapsed().as_secs_f64();
    let told = told()?.split_off(old);
    let alerts: usize = told.iter().map(|(_, alerts)| alerts).sum();
    let expected = shape.series / SERIES_PER_TARGET * 10;
    ensure!(alerts >= expected, "{kind}: people were told of {alerts} alerts, not {expected}");
    let outcome = json!({
        "server": kind, "rules": count, "evaluations": evaluations, "missed": after[2] - before[2],
        "cores": cpu / seconds, "system": system / seconds, "us_per_rule": cpu / evaluations * 1e6, "rules_rss": rules_rss,
        "alerts": expected, "alert_cores": many, "alert_rss": server.memory("VmRSS")?, "idle_rss": idle_rss,
        "requests": told.len(), "bytes": told.iter().map(|(bytes, _)| bytes).sum::<usize>(), "first_told_s": first_told,
    });
    server.stop()?;
    std::fs::remove_dir_all(&folder)?;
    Ok(outcome)
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn report(results: &[Value]) {
    let names: Vec<&str> = results.iter().map(|result| result["server"].as_str().unwrap_or("?")).collect();
    println!("| rules | {} |\n|---|{}", names.join(" | "), "---:|".repeat(names.len()));
    let mebi = 1.0 / f64::from(1 << 20);
    for (title, key, by) in [
        ("CPU, % of a core", "cores", 100.0),
        ("of it in the kernel", "system", 100.0),
        ("CPU an evaluation, µs", "us_per_rule", 1.0),
        ("slots missed", "missed", 1.0),
        ("resident memory, MiB", "rules_rss", mebi),
        ("10,000 alerts: CPU, % of a core", "alert_cores", 100.0),
        ("resident memory before, MiB", "idle_rss", mebi),
        ("with them, MiB", "alert_rss", mebi),
        ("requests to those who are told", "requests", 1.0),
        ("their bytes, MiB", "bytes", mebi),
        ("first told after, s", "first_told_s", 1.0),
    ] {
        let cell = |result: &Value| format!("{:.1}", result[key].as_f64().unwrap_or(f64::NAN) * by);
        println!("| {title} | {} |", results.iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
}

#[allow(clippy::print_stdout, clippy::print_stderr, reason = "a program of its own")]
fn main() -> Result<()> {
    let (mut programs, mut count) = (Vec::new(), 10_000);
    let options = Options::read(24, "benchmark-rules.json", |flag, value| {
        match flag {
            "--isobar" | "--prometheus" => programs.push((flag[2..].to_owned(), value.to_owned())),
            "--rules" => count = value.parse().unwrap_or(0),
            _ => return false,
        }
        true
    })?;
    ensure!(!programs.is_empty(), "name at least one server, for example --isobar target/release/isobar");
    let targets = options.shape.series / SERIES_PER_TARGET;
    ensure!(
        (OF_TARGET..=targets * OF_TARGET).contains(&count),
        "--rules: {OF_TARGET} to {}",
        targets * OF_TARGET
    );
    let mut generator = Generator::new(&options.shape);
    let mut steps = Vec::new();
    while let Some(step) = generator.next_step() {
        steps.push(step);
    }
    let mut all = Vec::new();
    for run in 0..options.runs {
        let mut results = Vec::new();
        for (kind, program) in &programs {
            eprintln!("run {} of {}: {kind}", run + 1, options.runs);
            results.push(measure(kind, program, count, &steps, &options.shape)?);
        }
        println!("\n## Run {}\n", run + 1);
        report(&results);
        all.push(results);
    }
    Ok(std::fs::write(&options.out, serde_json::to_string_pretty(&all)?)?)
}

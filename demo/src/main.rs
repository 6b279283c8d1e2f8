//! Four small services to monitor: `teleprompter` (8000), `task-worker` (8001), `edge-gateway`
//! (8002), and two instances of `pay` (8004, 8005).
//!
//! Each serves `/metrics` in text format 0.0.4 with counters, gauges and classic histograms. Their
//! load is a function of time and a fixed seed: slow waves, noise, and at the gateway a burst of
//! errors in every fifth minute. After half a minute, the second instance of `pay` gets a version
//! that fails most requests of one endpoint. Port 8006 serves a simulated [`kubernetes`] cluster.
//! Used by `make demo` and by tests; nothing here is part of the product.
//!
//! Usage: `example-services [PORT...]` starts one instance for each port, or else all. Port 0 picks
//! a free port. The addresses are printed, one per line. `example-services --history=SECONDS` prints
//! a remote write request with the samples of that time up to now. Give both commands the same
//! `--start=UNIX_TIME` as their first argument, so that the cluster continues its history.

mod history;
mod kubernetes;

#[cfg(test)]
use workspace_hack as _;

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const BUCKETS: [f64; 9] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5];

/// A classic Prometheus histogram with the bucket bounds in [`BUCKETS`].
#[derive(Default)]
struct Histogram {
    buckets: [u64; BUCKETS.len()],
    count: u64,
    sum: f64,
}

impl Histogram {
    fn observe(&mut self, value: f64) {
        for (bucket, bound) in self.buckets.iter_mut().zip(BUCKETS) {
            *bucket += u64::from(value <= bound);
        }
        self.count += 1;
        self.sum += value;
    }

    fn write_exposition(&self, out: &mut String, name: &str, labels: &str) {
        let comma = if labels.is_empty() { "" } else { "," };
        for (count, bound) in self.buckets.iter().zip(BUCKETS) {
            let _ = writeln!(
                out,
                "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {count}"
            );
        }
        let _ = writeln!(
            out,
            "{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {}",
            self.count
        );
        let _ = writeln!(out, "{name}_sum{{{labels}}} {}", self.sum);
        let _ = writeln!(out, "{name}_count{{{labels}}} {}", self.count);
    }
}

/// Xorshift is enough: the demo needs repeatable noise, not good randomness.
#[derive(Default)]
struct Noise(u64);

impl Noise {
    fn new(seed: usize) -> Self {
        Self(0x9e37_79b9_7f4a_7c15 ^ (seed as u64 + 1))
    }

    /// Returns a number in 0..1.
    fn next_fraction(&mut self) -> f64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }
}

/// The simulated state of one service: requests per endpoint, and gauges.
#[derive(Default)]
struct State {
    simulated_until: f64,
    noise: Noise,
    requests: Vec<[u64; 2]>,
    latency: Vec<Histogram>,
    cache_hits: u64,
    cache_misses: u64,
    queue: f64,
    in_flight: f64,
}

/// The parameters of an example service.
struct Service {
    job: &'static str,
    port: u16,
    endpoints: [&'static str; 3],
    requests_per_second: f64,
    base_latency: f64,
    /// The time at which the service's error rate rises, in seconds since the process started.
    errors_rise_at: f64,
    /// The time at which it gets the bad version.
    deployed_at: f64,
}

const PAY: Service = Service {
    job: "pay",
    port: 8004,
    endpoints: ["/charge", "/refund", "/balance"],
    requests_per_second: 20.0,
    base_latency: 0.04,
    errors_rise_at: f64::INFINITY,
    deployed_at: f64::INFINITY,
};

const SERVICES: [Service; 5] = [
    Service {
        job: "teleprompter",
        port: 8000,
        endpoints: ["/scroll", "/cue", "/health"],
        requests_per_second: 40.0,
        base_latency: 0.02,
        errors_rise_at: f64::INFINITY,
        deployed_at: f64::INFINITY,
    },
    Service {
        job: "task-worker",
        port: 8001,
        endpoints: ["render", "encode", "notify"],
        requests_per_second: 12.0,
        base_latency: 0.2,
        errors_rise_at: f64::INFINITY,
        deployed_at: f64::INFINITY,
    },
    Service {
        job: "edge-gateway",
        port: 8002,
        endpoints: ["/api/login", "/api/items", "/static"],
        requests_per_second: 90.0,
        base_latency: 0.008,
        errors_rise_at: -1_500.0,
        deployed_at: f64::INFINITY,
    },
    PAY,
    Service {
        port: 8005,
        deployed_at: 30.0,
        ..PAY
    },
];

impl State {
    fn new(number: usize) -> Self {
        Self {
            noise: Noise::new(number),
            requests: vec![[0; 2]; 3],
            latency: (0..3).map(|_| Histogram::default()).collect(),
            queue: 20.0,
            ..Self::default()
        }
    }

    /// Simulates the service's traffic up to `now` seconds, in steps of a tenth of a second.
    fn simulate_until(&mut self, service: &Service, now: f64) {
        while self.simulated_until + 0.1 <= now {
            self.simulated_until += 0.1;
            let wave =
                1.0 + 0.3 * (self.simulated_until / 400.0 + service.requests_per_second).sin();
            let error_ratio = match self.simulated_until.rem_euclid(300.0) {
                _ if self.simulated_until < service.errors_rise_at => 0.0002,
                60.0..120.0 => 0.2,
                _ => 0.02,
            };

            self.in_flight *= 0.99;
            let mut pending_requests = service.requests_per_second * wave / 10.0;
            while pending_requests > 0.0 && self.noise.next_fraction() < pending_requests {
                pending_requests -= 1.0;
                let endpoint = (self.noise.next_fraction() * 3.0) as usize % 3;
                let is_broken = endpoint == 0 && self.simulated_until >= service.deployed_at;
                let is_error =
                    self.noise.next_fraction() < if is_broken { 0.9 } else { error_ratio };
                self.requests[endpoint][usize::from(is_error)] += 1;
                let seconds =
                    service.base_latency * wave * (0.3 - (1.0 - self.noise.next_fraction()).ln());
                self.latency[endpoint].observe(seconds);
                self.in_flight += seconds / 10.0;
                if self.noise.next_fraction() < 0.85 {
                    self.cache_hits += 1
                } else {
                    self.cache_misses += 1
                }
            }

            self.queue =
                (self.queue + (self.noise.next_fraction() - 0.48) * 4.0 * wave).clamp(0.0, 500.0);
        }
    }

    fn render_metrics(&self, service: &Service) -> String {
        let mut out = String::with_capacity(8 << 10);
        let version = match self.simulated_until >= service.deployed_at {
            true => "1.5.0",
            false => "1.4.2",
        };
        let _ = writeln!(
            out,
            "# TYPE app_build_info gauge\napp_build_info{{version=\"{version}\"}} 1"
        );

        out.push_str("# HELP http_requests_total Requests by endpoint and status.\n# TYPE http_requests_total counter\n");
        for (endpoint, [ok, errors]) in service.endpoints.iter().zip(&self.requests) {
            let _ = writeln!(
                out,
                "http_requests_total{{endpoint=\"{endpoint}\",status=\"200\"}} {ok}"
            );
            let _ = writeln!(
                out,
                "http_requests_total{{endpoint=\"{endpoint}\",status=\"500\"}} {errors}"
            );
        }

        out.push_str("# HELP http_request_duration_seconds Time to answer.\n# TYPE http_request_duration_seconds histogram\n");
        for (endpoint, histogram) in service.endpoints.iter().zip(&self.latency) {
            histogram.write_exposition(
                &mut out,
                "http_request_duration_seconds",
                &format!("endpoint=\"{endpoint}\""),
            );
        }

        out.push_str("# HELP http_requests_in_flight Concurrent requests, averaged over ten seconds.\n# TYPE http_requests_in_flight gauge\n");
        let _ = writeln!(out, "http_requests_in_flight {}", self.in_flight);

        let ratio = self.cache_hits as f64 / (self.cache_hits + self.cache_misses).max(1) as f64;
        let _ = writeln!(
            out,
            "# HELP rabbitmq_queue_size Messages waiting.\n# TYPE rabbitmq_queue_size gauge"
        );
        let _ = writeln!(
            out,
            "rabbitmq_queue_size{{queue=\"{}\"}} {}",
            service.job,
            self.queue.round()
        );

        let _ = writeln!(
            out,
            "# HELP cache_hit_ratio Share of look-ups that hit.\n# TYPE cache_hit_ratio gauge"
        );
        let _ = writeln!(out, "cache_hit_ratio {ratio}");
        let _ = writeln!(
            out,
            "# HELP cache_hits_total Look-ups that hit.\n# TYPE cache_hits_total counter"
        );
        let _ = writeln!(out, "cache_hits_total {}", self.cache_hits);
        let _ = writeln!(
            out,
            "# HELP cache_misses_total Look-ups that missed.\n# TYPE cache_misses_total counter"
        );
        let _ = writeln!(out, "cache_misses_total {}", self.cache_misses);

        out
    }
}

fn serve_metrics_request(stream: &TcpStream, body: &str) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut lines = BufReader::new(stream).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    for line in lines {
        if line?.is_empty() {
            break;
        }
    }

    let (status, body) = if request.starts_with("GET /metrics") {
        ("200 OK", body)
    } else {
        ("404 Not Found", "see /metrics\n")
    };

    let mut stream = stream;
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

/// Prints the address of a new target, and serves the result of `render` there.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program of its own"
)]
fn start_target(
    job: &'static str,
    port: u16,
    mut render: impl FnMut() -> String + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let listener = TcpListener::bind(("127.0.0.1", port))?;
    println!("{job} {}", listener.local_addr()?);
    Ok(std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            if let Err(error) = serve_metrics_request(&stream, &render()) {
                eprintln!("{job}: a request failed: {error}");
            }
        }
    }))
}

fn unix_seconds() -> u64 {
    (std::time::UNIX_EPOCH.elapsed()).map_or(0, |time| time.as_secs())
}

#[allow(clippy::disallowed_methods, reason = "a program of its own")]
fn main() -> std::io::Result<()> {
    let mut arguments = std::env::args().skip(1).peekable();
    let mut take_option = |prefix: &str| {
        (arguments.next_if(|argument| argument.starts_with(prefix)))
            .map(|argument| argument[prefix.len()..].parse::<u64>())
            .transpose()
            .map_err(std::io::Error::other)
    };
    let demo_start = take_option("--start=")?.unwrap_or_else(unix_seconds);
    if let Some(seconds) = take_option("--history=")? {
        let request = history::build_demo_history_write_request(demo_start, seconds)?;
        return std::io::stdout().write_all(&request);
    }

    let mut ports: Vec<u16> = (arguments.map(|port| port.parse()))
        .collect::<Result<_, _>>()
        .map_err(std::io::Error::other)?;
    if ports.is_empty() {
        ports.extend(SERVICES.iter().map(|service| service.port));
        ports.push(kubernetes::PORT);
    }

    let started = Instant::now();
    let mut threads = Vec::new();
    for (number, (service, &port)) in SERVICES.iter().zip(&ports).enumerate() {
        let mut state = State::new(number);
        threads.push(start_target(service.job, port, move || {
            state.simulate_until(service, started.elapsed().as_secs_f64());
            state.render_metrics(service)
        })?);
    }
    if let Some(&port) = ports.get(SERVICES.len()) {
        let mut cluster = kubernetes::Cluster::new(demo_start);
        threads.push(start_target(kubernetes::JOB, port, move || {
            cluster.simulate_until(unix_seconds() as i64 - demo_start as i64);
            cluster.render_metrics()
        })?);
    }

    for thread in threads {
        let _ = thread.join();
    }
    Ok(())
}

//! Replays generated requests over several keep-alive connections and measures their latency.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use testkit::http::Client;

use crate::generate::Request;

/// The throughput and latency statistics of a sequence of write requests.
#[derive(Clone, Debug, Default)]
pub struct SendStats {
    /// The number of acknowledged samples.
    pub samples: u64,
    /// The wall-clock time that sending the requests took, in seconds.
    pub seconds: f64,
    /// The latency of every request in ms, ascending.
    pub latencies_ms: Vec<f64>,
    /// The number of requests that were retried after a 429 or 5xx response.
    pub retries: u64,
}

impl SendStats {
    /// Adds the counts, duration and latencies of `other` to these statistics.
    pub fn merge(&mut self, other: Self) {
        self.samples += other.samples;
        self.seconds += other.seconds;
        self.retries += other.retries;
        self.latencies_ms.extend(other.latencies_ms);
        self.latencies_ms.sort_by(f64::total_cmp);
    }

    /// Returns the `quantile` (0 to 1) of the latencies in ms.
    pub fn latency_quantile(&self, quantile: f64) -> f64 {
        let last = self.latencies_ms.len().saturating_sub(1);
        self.latencies_ms
            .get((last as f64 * quantile) as usize)
            .copied()
            .unwrap_or(0.0)
    }
}

/// Sends `steps`, each the write requests of one scrape, to `path` at `address`. Requests at the
/// same position in their steps use the same connection, so that the samples of each series arrive
/// in order.
pub fn send_write_requests(
    address: &str,
    path: &str,
    steps: &[Vec<Request>],
    connections: usize,
) -> Result<SendStats> {
    send_write_requests_paced(address, path, steps, connections, Duration::ZERO)
}

/// Like `send_write_requests`, but schedules one request every `pace`, rotating over the
/// connections. An overdue request is sent immediately.
#[allow(
    clippy::disallowed_methods,
    reason = "a benchmark needs the system clock"
)]
pub fn send_write_requests_paced(
    address: &str,
    path: &str,
    steps: &[Vec<Request>],
    connections: usize,
    pace: Duration,
) -> Result<SendStats> {
    let started = Instant::now();
    let (sender, receiver) = mpsc::channel();

    std::thread::scope(|scope| {
        for connection in 0..connections {
            let sender = sender.clone();
            scope.spawn(move || {
                let requests = steps
                    .iter()
                    .flat_map(|step| step.iter().skip(connection).step_by(connections));
                let scheduled_times = (connection as u32..)
                    .step_by(connections)
                    .map(|turn| started + pace * turn);
                let requests = requests.zip(scheduled_times).map(|(request, due)| {
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    request
                });
                // Sending the result cannot fail, because the channel's receiver outlives this
                // thread.
                let _ = sender.send(send_writes_on_one_connection(address, path, requests));
            });
        }
    });
    drop(sender);

    let mut total = SendStats::default();
    for part in receiver {
        total.merge(part?);
    }
    total.seconds = started.elapsed().as_secs_f64();
    Ok(total)
}

#[allow(
    clippy::disallowed_methods,
    reason = "a benchmark needs the system clock"
)]
fn send_writes_on_one_connection<'a>(
    address: &str,
    path: &str,
    requests: impl Iterator<Item = &'a Request>,
) -> Result<SendStats> {
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
    ];
    let mut client = Client::new(address);
    let mut stats = SendStats::default();

    for request in requests {
        let mut retries = 0;
        loop {
            let started = Instant::now();
            let (status, body) =
                client.fetch_status_and_body("POST", path, &headers, &request.body)?;
            stats
                .latencies_ms
                .push(started.elapsed().as_secs_f64() * 1e3);
            match status {
                200..300 => break,
                429 | 500.. if retries < 100 => {
                    retries += 1;
                    stats.retries += 1;
                    std::thread::sleep(Duration::from_millis(100));
                }
                _ => bail!(
                    "{path}: {status} {}",
                    String::from_utf8_lossy(&body[..body.len().min(300)])
                ),
            }
        }
        stats.samples += request.samples;
    }
    Ok(stats)
}

//! Overload faults: ten times the writes or queries, slow or idle clients, and storms of new
//! connections. The regular load continues meanwhile; excess requests are rejected immediately with
//! `Retry-After`; no node exits or grows without bound.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::http::{Client, percent_encode};

use super::{RESUME_TIMEOUT, fetch_node_metric_value, wait_for_load_progress};
use crate::limits::process_memory_bytes;
use crate::oracle::encode_remote_write_v1_request;
use crate::scenario::Scenario;

/// The number of concurrent clients in an overload test, across all nodes.
const CLIENTS: usize = 30;
const MIN_STORM_DURATION: Duration = Duration::from_secs(2);
/// The time within which an overloaded node must reject a request: writes wait for at most 10 s,
/// and the node may be busy.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum memory that each node may use under overload.
const MAX_MEMORY_BYTES: u64 = 1 << 30;
/// The number of idle connections, across all nodes.
const IDLE_CONNECTIONS: usize = 10_000;
/// The limit on concurrent connections to a node (`--web.max-connections`).
const MAX_CONNECTIONS: u64 = 512;
/// The number of connections per node for each kind of incomplete request.
const SLOW_CONNECTIONS: usize = 200;
/// The number of connections per node whose responses are not read.
const UNREAD_CONNECTIONS: usize = 5;
/// The number of series in each request of the write overload test.
const SERIES: u64 = 500;

/// The numbers of successful and rejected requests in an overload test.
#[derive(Debug, Default)]
struct StormCounts {
    succeeded: AtomicU64,
    rejected: AtomicU64,
}

/// Calls `request` repeatedly from many threads, with the thread number and the call number, while
/// the regular load must make progress. `request` returns the response status and whether it has
/// `Retry-After`.
fn run_concurrent_clients(
    s: &Scenario,
    request: impl Fn(&mut Client, u64, u64) -> Result<(u16, bool)> + Sync,
) -> Result<StormCounts> {
    let counts = StormCounts::default();
    let should_stop = AtomicBool::new(false);
    let bound = s.cluster.timeout_for_latency_limit(REJECTION_TIMEOUT);
    let addresses: Vec<String> = (0..s.cluster.len())
        .map(|node| Ok(s.cluster.running_node(node)?.address.clone()))
        .collect::<Result<_>>()?;

    let outcome = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|thread| {
                let counts = &counts;
                let should_stop = &should_stop;
                let request = &request;
                let address = &addresses[thread % addresses.len()];
                scope.spawn(move || -> Result<()> {
                    let clock = SystemClock::new();
                    let mut connection = Client::new(address).with_read_timeout(REJECTION_TIMEOUT * 2);
                    for call in 0.. {
                        if should_stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let sent_at = clock.monotonic_time();
                        // The node may close a connection to make room for others. That counts as
                        // neither a success nor a rejection.
                        let Ok((status, has_retry_after)) = request(&mut connection, thread as u64, call)
                        else {
                            continue;
                        };

                        let elapsed = clock.monotonic_time() - sent_at;
                        match status {
                            200..300 => counts.succeeded.fetch_add(1, Ordering::Relaxed),
                            503 if has_retry_after => counts.rejected.fetch_add(1, Ordering::Relaxed),
                            _ => anyhow::bail!(
                                "I25: unexpected status {status}, with Retry-After: {has_retry_after}"
                            ),
                        };
                        ensure!(
                            status < 300 || elapsed < bound,
                            "I11: a request was rejected after {elapsed:?}"
                        );
                    }
                    Ok(())
                })
            })
            .collect();

        let started = s.clock.monotonic_time();
        let mut outcome = Ok(());
        while outcome.is_ok() && s.clock.monotonic_time() - started < MIN_STORM_DURATION {
            outcome = s.load.wait_for_progress(
                &s.load.progress_snapshot(),
                1,
                1,
                s.cluster.timeout_for_latency_limit(RESUME_TIMEOUT),
            );
        }

        should_stop.store(true, Ordering::Relaxed);
        let client_results = clients.into_iter().map(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err(anyhow::anyhow!("a client panicked")))
        });
        outcome.and(client_results.collect::<Result<()>>())
    });
    outcome?;
    Ok(counts)
}

/// Checks that all nodes are running within the memory bound, and that the load makes progress.
fn check_nodes_survived(s: &mut Scenario) -> Result<()> {
    for node in 0..s.cluster.len() {
        ensure!(s.cluster.is_running(node)?, "I25: node {node} has exited");
        let memory = process_memory_bytes(s.cluster.running_node(node)?.pid())?;
        ensure!(
            memory < MAX_MEMORY_BYTES,
            "I25: node {node} has {memory} bytes of memory"
        );
    }
    wait_for_load_progress(s)
}

/// Writes more than ten times the samples of the regular load. Returns the number of stored or
/// rejected requests.
pub(super) fn run_write_storm(s: &mut Scenario) -> Result<u64> {
    let before = s.load.progress_snapshot();
    // Use timestamps that are in the past even for nodes whose clocks are an hour behind, because
    // samples far in the future are rejected permanently.
    let start_ms = s.clock.now_ms() - 3 * 3_600_000;

    let counts = run_concurrent_clients(s, |client, thread, call| {
        let series = (0..SERIES).map(|n| {
            let labels = vec![
                ("__name__", "storm".to_owned()),
                ("instance", format!("storm-{}", n % 20)),
                ("job", "storm".to_owned()),
                ("n", format!("{thread}-{n}")),
            ];
            (
                labels,
                (0..4)
                    .map(|index| {
                        (
                            start_ms + (call * 4 + index) as i64 * 100,
                            (call + n) as f64,
                        )
                    })
                    .collect(),
            )
        });
        let headers = [
            ("Content-Type", "application/x-protobuf"),
            ("Content-Encoding", "snappy"),
        ];
        let response = client.send_request(
            "POST",
            "/api/v1/write",
            &headers,
            &encode_remote_write_v1_request(series),
        )?;
        Ok((response.status, response.header("retry-after").is_some()))
    })?;

    let succeeded = counts.succeeded.into_inner();
    let rejected = counts.rejected.into_inner();
    let regular_samples = s.load.writes_acked_since(&before) * 14;
    let storm_samples = succeeded * SERIES * 4;
    ensure!(
        storm_samples > regular_samples * 10 || rejected > 0,
        "{storm_samples} samples in a storm, {regular_samples} in the regular load, none rejected"
    );

    check_nodes_survived(s)?;
    Ok(succeeded + rejected)
}

/// Sends expensive queries from thirty clients. Returns the number of successful or rejected
/// queries.
pub(super) fn run_query_storm(s: &mut Scenario) -> Result<u64> {
    let end = s.clock.now_ms() / 1000;
    let query = percent_encode("sum by (n) (rate(oracle[5m])) / count(oracle)");
    let path = format!(
        "/api/v1/query_range?nocache=1&query={query}&start={}&end={end}&step=3",
        end - 9_000
    );

    let reads_before = s.load.progress_snapshot().reads;
    let counts = run_concurrent_clients(s, |client, _, _| {
        let response = client.send_request("GET", &path, &[], &[])?;
        Ok((response.status, response.header("retry-after").is_some()))
    })?;

    let succeeded = counts.succeeded.into_inner();
    let rejected = counts.rejected.into_inner();
    let regular_reads = s.load.progress_snapshot().reads - reads_before;
    ensure!(
        succeeded + rejected > regular_reads,
        "{succeeded} queries succeeded, {rejected} rejected, {regular_reads} in the regular load"
    );
    check_nodes_survived(s)?;
    Ok(succeeded + rejected)
}

/// Opens `count` connections to each node, and sends `text` over each.
fn open_tcp_connections_to_all_nodes(
    s: &Scenario,
    count: usize,
    text: &str,
) -> Result<Vec<TcpStream>> {
    let mut streams = Vec::new();
    for node in 0..s.cluster.len() {
        let address = &s.cluster.running_node(node)?.address;
        for _ in 0..count {
            let mut stream = TcpStream::connect(address)?;
            stream.set_write_timeout(Some(Duration::from_secs(5)))?;
            // The node may already have closed the connection to make room for others.
            let _ = stream.write_all(text.as_bytes());
            streams.push(stream);
        }
    }
    Ok(streams)
}

/// Opens connections that send half the headers or half a body, or do not read their responses, and
/// sends an occasional byte over each.
pub(super) fn run_slow_clients(s: &mut Scenario) -> Result<u64> {
    let mut slow = open_tcp_connections_to_all_nodes(
        s,
        SLOW_CONNECTIONS,
        "GET /api/v1/query?query=up HTTP/1.1\r\nHost: ",
    )?;
    slow.extend(open_tcp_connections_to_all_nodes(
        s,
        SLOW_CONNECTIONS,
        "POST /api/v1/write HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\n",
    )?);
    // Open only a few connections that never read, because each costs as much as a reading client
    // until the socket buffers are full.
    slow.extend(open_tcp_connections_to_all_nodes(
        s,
        UNREAD_CONNECTIONS,
        &"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(200),
    )?);

    for _ in 0..3 {
        for stream in &mut slow {
            stream.set_nonblocking(true)?;
            // The write fails on connections that are full or closed.
            let _ = stream.write(b"x");
        }
        wait_for_load_progress(s)?;
    }

    let count = slow.len() as u64;
    drop(slow);
    check_nodes_survived(s)?;
    Ok(count)
}

/// Opens ten thousand idle connections. Other clients must still be served.
pub(super) fn run_idle_clients(s: &mut Scenario) -> Result<u64> {
    let idle = open_tcp_connections_to_all_nodes(s, IDLE_CONNECTIONS / s.cluster.len(), "")?;
    wait_for_load_progress(s)?;

    for node in 0..s.cluster.len() {
        let connections = fetch_node_metric_value(s, node, "isobar_http_connections")?;
        ensure!(
            connections <= MAX_CONNECTIONS,
            "node {node} has {connections} connections"
        );
    }

    let count = idle.len() as u64;
    drop(idle);
    check_nodes_survived(s)?;
    Ok(count)
}

/// Runs clients that repeatedly connect, send a request and disconnect. Every third request does
/// not wait for the response.
pub(super) fn run_reconnect_storm(s: &mut Scenario) -> Result<u64> {
    let addresses: Vec<String> = (0..s.cluster.len())
        .map(|node| Ok(s.cluster.running_node(node)?.address.clone()))
        .collect::<Result<_>>()?;

    let counts = run_concurrent_clients(s, |_, thread, call| {
        let mut stream = TcpStream::connect(&addresses[thread as usize % addresses.len()])?;
        stream.set_read_timeout(Some(REJECTION_TIMEOUT))?;
        stream.write_all(b"GET /api/v1/labels HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
        if call % 3 == 0 {
            stream.shutdown(Shutdown::Both)?;
            anyhow::bail!("the client does not wait for the response");
        }

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let status = response.split(' ').nth(1).unwrap_or("0").parse()?;
        Ok((
            status,
            response.to_ascii_lowercase().contains("retry-after:"),
        ))
    })?;

    let succeeded = counts.succeeded.into_inner();
    let rejected = counts.rejected.into_inner();
    ensure!(
        succeeded > 0,
        "no client of the storm succeeded, {rejected} were rejected"
    );
    check_nodes_survived(s)?;
    Ok(succeeded + rejected)
}

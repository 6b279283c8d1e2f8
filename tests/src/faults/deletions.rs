//! Fault scenario: one request deletes tens of thousands of stale series of one target. Concurrent
//! writes to the same shard are barely delayed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testkit::http::{Client, percent_encode};

use super::oversized::run_count_query;
use super::wait_for_load_progress;
use crate::oracle::encode_remote_write_v1_request;
use crate::scenario::{
    RECOVERY_TIMEOUT, Scenario, all_test_cluster_shard_ids, find_instance_label_routed_to_shard,
};

/// The number of series that are deleted.
const SERIES: usize = 60_000;
const SERIES_PER_REQUEST: usize = 5_000;
/// The longest time that a write to the shard may take during the deletion. Unoptimised binaries on
/// busy machines take ten times the guaranteed 200 ms.
const MAX_WRITE_LATENCY: Duration = Duration::from_secs(2);
/// The interval between the writes that measure the latency.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The bit pattern of the NaN that Prometheus uses as a staleness marker.
const STALE_NAN: u64 = 0x7ff0_0000_0000_0002;

/// Writes many series and deletes them with one request. Returns the number of deleted series.
pub(super) fn delete_many_series(s: &mut Scenario) -> Result<u64> {
    let now = s.clock.now_ms();
    let run = now.to_string();
    // Give the series the same target labels as the writes that measure the latency, so that both
    // go to the same shard.
    let shard = all_test_cluster_shard_ids()[0];
    let instance = find_instance_label_routed_to_shard(shard)?;
    let address = s.cluster.addresses[0].clone();
    let mut client = Client::new(&address).with_read_timeout(RECOVERY_TIMEOUT);

    for first in (0..SERIES).step_by(SERIES_PER_REQUEST) {
        let series = (first..first + SERIES_PER_REQUEST).map(|n| {
            let labels = vec![
                ("__name__", "doomed".to_owned()),
                ("instance", instance.clone()),
                ("job", "oracle".to_owned()),
                ("n", n.to_string()),
                ("run", run.clone()),
            ];
            (
                labels,
                vec![
                    (now - 60_000, 1.0),
                    (now - 30_000, f64::from_bits(STALE_NAN)),
                ],
            )
        });

        let body = encode_remote_write_v1_request(series);
        let headers = [
            ("Content-Type", "application/x-protobuf"),
            ("Content-Encoding", "snappy"),
        ];
        let timeout = s.cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
        let deadline = s.clock.monotonic_time() + timeout;
        while !client
            .fetch_status_and_body("POST", "/api/v1/write", &headers, &body)
            .is_ok_and(|(status, _)| status < 300)
        {
            ensure!(
                s.clock.monotonic_time() < deadline,
                "series to delete are not stored within {timeout:?}"
            );
        }
    }

    let selector = format!("doomed{{run=\"{run}\"}}");
    let query_time_seconds = (now - 45_000) as f64 / 1_000.0;
    let count_query = format!("count({selector} @ {query_time_seconds})");
    let found = run_count_query(s, 0, &count_query)?;
    ensure!(
        found == SERIES,
        "{found} of {SERIES} series exist before the deletion"
    );

    let mut probe = s.new_probe_writer(Some(shard))?;
    let mut max_latency = Duration::ZERO;
    let deleted = std::thread::scope(|scope| -> Result<_> {
        let deleting = scope.spawn(|| {
            let path = format!(
                "/api/v1/admin/tsdb/delete_series?match[]={}",
                percent_encode(&selector)
            );
            client.fetch_status_and_body("POST", &path, &[], &[])
        });
        let mut remaining_probes = 3;
        // Send a few more writes after the deletion has returned, in case it has left background
        // work.
        while remaining_probes > 0 {
            remaining_probes -= u32::from(deleting.is_finished());
            let started = s.clock.monotonic_time();
            let reply = probe.retry_or_send_next_write(&address)?;
            ensure!(reply.status < 300, "a write during the deletion: {reply:?}");
            max_latency = max_latency.max(s.clock.monotonic_time() - started);
            s.load.run_for(PROBE_INTERVAL);
        }
        deleting
            .join()
            .map_err(|_| anyhow::anyhow!("the thread that deletes panicked"))?
    });

    let (status, text) = deleted.context("deleting many series")?;
    ensure!(
        status == 204,
        "deleting many series: {status} {}",
        String::from_utf8_lossy(&text)
    );
    ensure!(
        max_latency < s.cluster.timeout_for_latency_limit(MAX_WRITE_LATENCY),
        "I11: a write took {max_latency:?} while {SERIES} series were deleted"
    );

    for node in 0..s.cluster.len() {
        let remaining = run_count_query(s, node, &count_query)?;
        ensure!(
            remaining == 0,
            "node {node} shows {remaining} deleted series"
        );
    }
    wait_for_load_progress(s)?;
    Ok(SERIES as u64)
}

//! F16: tens of thousands of series of one target, all ended, are deleted with one request. Concurrent writes
//! to the same shard are barely delayed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};

use super::giants::count;
use super::resumes;
use crate::oracle::write_body;
use crate::scenario::{HEAL, Scenario, all_shards, instance_in};

/// Series that are deleted.
const SERIES: usize = 60_000;
/// Those of one request.
const REQUEST: usize = 5_000;
/// Longest time that a write to the shard may take meanwhile. Programs that are not optimised, on busy machines, take ten times as
/// long as what is promised (200 ms).
const LONGEST: Duration = Duration::from_secs(2);
/// Between two such writes.
const PACE: Duration = Duration::from_millis(10);
/// The NaN that ends a series.
const STALE_NAN: u64 = 0x7ff0_0000_0000_0002;

/// Gives how many series were there and are gone.
pub(super) fn many(s: &mut Scenario) -> Result<u64> {
    let now = s.clock.now_ms();
    let run = now.to_string();
    // Of the target that the writer beside has, too.
    let shard = all_shards()[0];
    let instance = instance_in(shard)?;
    let address = s.cluster.addresses[0].clone();
    let mut client = Client::new(&address).with_patience(HEAL);
    for first in (0..SERIES).step_by(REQUEST) {
        let series = (first..first + REQUEST).map(|n| {
            let labels = vec![
                ("__name__", "doomed".to_owned()),
                ("instance", instance.clone()),
                ("job", "oracle".to_owned()),
                ("n", n.to_string()),
                ("run", run.clone()),
            ];
            (labels, vec![(now - 60_000, 1.0), (now - 30_000, f64::from_bits(STALE_NAN))])
        });
        let body = write_body(series);
        let headers = [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy")];
        let deadline = s.clock.monotonic() + HEAL;
        while !client.request("POST", "/api/v1/write", &headers, &body).is_ok_and(|(status, _)| status < 300)
        {
            ensure!(s.clock.monotonic() < deadline, "series to delete are not stored within {HEAL:?}");
        }
    }
    let selector = format!("doomed{{run=\"{run}\"}}");
    let before = (now - 45_000) as f64 / 1_000.0;
    let there = format!("count({selector} @ {before})");
    let found = count(s, 0, &there)?;
    ensure!(found == SERIES, "{found} of {SERIES} series are there before they are deleted");

    let mut probe = s.probe(Some(shard))?;
    let mut longest = Duration::ZERO;
    let deleted = std::thread::scope(|scope| -> Result<_> {
        let deleting = scope.spawn(|| {
            let path = format!("/api/v1/admin/tsdb/delete_series?match[]={}", encoded(&selector));
            client.request("POST", &path, &[], &[])
        });
        let mut more = 3;
        // Some come after it: what it left to do is done by then, or not.
        while more > 0 {
            more -= u32::from(deleting.is_finished());
            let begun = s.clock.monotonic();
            let reply = probe.send_or_retry(&address)?;
            ensure!(reply.status < 300, "a write beside a deletion: {reply:?}");
            longest = longest.max(s.clock.monotonic() - begun);
            s.load.run_for(PACE);
        }
        deleting.join().map_err(|_| anyhow::anyhow!("the thread that deletes panicked"))?
    });
    let (status, text) = deleted.context("deleting many series")?;
    ensure!(status == 204, "deleting many series: {status} {}", String::from_utf8_lossy(&text));
    ensure!(
        longest < s.cluster.bound(LONGEST),
        "I11: a write took {longest:?} while {SERIES} series were deleted"
    );
    for at in 0..s.cluster.len() {
        let left = count(s, at, &there)?;
        ensure!(left == 0, "node {at} shows {left} deleted series");
    }
    resumes(s)?;
    Ok(SERIES as u64)
}

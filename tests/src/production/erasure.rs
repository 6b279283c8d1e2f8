//! The erasure of a series while a node is down, beside all workloads.

use anyhow::{Result, ensure};
use testkit::eventually;

use super::client::{Api, Request};
use super::wait::now_ms;
use super::workloads::history::DAY_MS;
use super::{NODES, Production};
use crate::remote_write::Series;

/// The age of the sealed day that has a sample. No workload writes it.
const AGE_DAYS: i64 = 6;

pub(super) fn erase_series(production: &mut Production) -> Result<()> {
    let victim = production.random.below(NODES);
    let operator = Api::for_node(&production.cluster, (victim + 1) % NODES);
    let api = operator.with_tenant("support");
    let series = Series::from_labels(&[("__name__", "tickets"), ("user", "secret")])
        .with_float((production.start_day - AGE_DAYS) * DAY_MS, 1.0)
        .with_float(now_ms(), 2.0);
    api.write_series(&[series])?;
    let count = || api.query_value("count_over_time(tickets[8d])", now_ms());
    ensure!(count()? == Some(2.0), "I1 lost write: {:?}", count());

    production.cluster.kill_node(victim)?;
    let (path, form) = (
        "/api/v1/admin/tsdb/delete_series",
        "application/x-www-form-urlencoded",
    );
    api.send_expecting_success(&Request::post(path, form, b"match[]=tickets".to_vec()))?;
    let read_status = || operator.send_expecting_success(&Request::get("/api/v1/cluster/erasure"));
    let status = read_status()?;
    ensure!(
        status.contains(r#""state":"running""#),
        "a node is down: {status}"
    );

    production.cluster.restart_stopped_nodes()?;
    eventually("the erasure is complete", || {
        let status = read_status()?;
        ensure!(status.contains(r#""state":"complete""#), "{status}");
        Ok(())
    })?;
    ensure!(count()?.is_none(), "erased samples are returned");
    Ok(())
}

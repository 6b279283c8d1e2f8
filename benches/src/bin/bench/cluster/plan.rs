//! Computes the resources for a billion series from the measurements of the largest cluster.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use serde_json::Value;

const SERIES: f64 = 1e9;
const SAMPLES_PER_SECOND: f64 = SERIES / 15.0;
const REPLICAS: f64 = 3.0;
/// The most that splits reach.
const SHARDS: f64 = 256.0;
/// Two replicas on each node keep it below the 10 million series that one node was measured with.
const NODES: f64 = SHARDS * REPLICAS / 2.0;
/// The planning values of `docs/operate/sizing.md`, in bytes.
const SERIES_BYTES: f64 = 1800.0;
const CACHE_ENTRY_BYTES: f64 = 100.0;
const SAMPLE_BYTES: f64 = 1.5;
const GIB: f64 = (1u64 << 30) as f64;

/// Returns a table with a column for each way to connect senders to routers.
pub(crate) fn plan_for_a_billion_series(measured: &Value) -> Result<String> {
    let figure = |pointer: &str| {
        let value = measured.pointer(pointer).and_then(Value::as_f64);
        value.with_context(|| format!("{pointer} was not measured"))
    };
    // Each has the number of series that a router caches, and the measurement that applies.
    let routings = [
        (SERIES / NODES, "writes"),
        (SERIES, "writes"),
        (0.0, "uncached"),
    ];
    let node_samples = SAMPLES_PER_SECOND / NODES;
    let mut rows = [
        "series cache, GiB",
        "memory for series and cache, GiB",
        "cores for writes",
        "MB per second to other nodes",
    ]
    .map(|name| format!("| {name} |"));
    for (cached_series, measurement) in routings {
        let cache = cached_series * CACHE_ENTRY_BYTES;
        let cells = [
            cache / GIB,
            (SERIES * REPLICAS / NODES * SERIES_BYTES + cache) / GIB,
            node_samples * figure(&format!("/{measurement}/cpu_s_per_million"))? / 1e6,
            node_samples * figure(&format!("/{measurement}/peer_bytes_per_sample"))? / 1e6,
        ];
        for (row, cell) in rows.iter_mut().zip(cells) {
            write!(row, " {cell:.1} |")?;
        }
    }

    // The cost of a sample depends on how many of them a request has for each shard.
    let request = figure("/writes/samples_per_request")? / figure("/shards")? * SHARDS;
    let disk = node_samples * REPLICAS * 86_400.0 * SAMPLE_BYTES / 1e9;
    Ok(format!(
        "A billion series at 15 s: {NODES} nodes, {SHARDS} shards, {request:.0} samples per request, {disk:.0} GB per node and day.\n\n\
         | per node | each sender to one node | load balancer | load balancer, smallest cache |\n|---|---:|---:|---:|\n{}",
        rows.join("\n")
    ))
}

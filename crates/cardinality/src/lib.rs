//! Cluster-wide cardinality: the [`Limiter`] enforces the series and rate limits of tenants, the
//! [`UsageMeter`] measures what each uses, and the [`Explorer`] counts series by their labels.
//!
//! Label limits (`ingest`), limits on rules and alerts, and HTTP are handled elsewhere.
//!
//! Before a shard's leader plans a batch with new or reactivated series
//! (`replication/src/shard/admission.rs`), it reserves capacity in the usage ledger, a table
//! on the node that tracks the tenant (`limits.rs`), and removes the samples of the series
//! that do not fit. The batch's origin (rule, scrape or external write) decides whether a series
//! counts against the tenant's limits or against separately reserved capacity
//! (`limits/reserves.rs`). A shard's Raft log holds no information about limits; the origins of its
//! series are saved in the coordination store (`limits/origins.rs`).
//!
//! The explorer counts the series of each shard on one of its replicas, and merges the label values
//! of all shards as sets.

mod explorer;
mod limits;
mod usage_meter;

use std::sync::{Arc, Weak};
use std::time::Duration;

pub use explorer::Explorer;
pub use limits::Limiter;
use model::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use usage_meter::UsageMeter;

/// The retry delay suggested to clients for transient failures.
const RETRY_AFTER: Duration = Duration::from_secs(1);

fn upgrade_weak_ref_unless_node_is_stopping<T>(component: &Weak<T>) -> Result<Arc<T>, Failure> {
    component
        .upgrade()
        .ok_or_else(|| Failure::unavailable("the node is stopping", RETRY_AFTER))
}

/// Encodes a message for another node as JSON.
fn encode_json_message(message: &impl Serialize) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(message).map_err(|error| Failure::internal(error.to_string()))
}

fn decode_json_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|error| Failure::internal(format!("invalid message from another node: {error}")))
}

async fn run_on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::unavailable(error.to_string(), RETRY_AFTER))
}

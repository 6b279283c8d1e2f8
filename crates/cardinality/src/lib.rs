//! Cluster-wide cardinality: the [`Limiter`] enforces the series and rate limits of tenants, and
//! the [`Explorer`] counts series by their labels.
//!
//! Label limits (`ingest`), limits on rules and alerts, and HTTP are handled elsewhere.
//!
//! Before a shard's leader plans a batch with new or returning series
//! (`replication/src/shard/admission.rs`), it reserves capacity in a ledger on the meta group's
//! leader (`limits.rs`) and removes the samples of the series that do not fit. The batch's origin
//! selects the tenant's limits or a reserve (`limits/reserves.rs`). Nothing about limits is in a
//! shard's log; the origins of its series are saved in the coordination store
//! (`limits/origins.rs`).
//!
//! The explorer has one replica of each shard count its series, and merges label values as sets.

mod explorer;
mod limits;

use std::sync::{Arc, Weak};
use std::time::Duration;

pub use explorer::Explorer;
pub use limits::Limiter;
use model::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The retry delay suggested to clients for transient failures.
const RETRY_AFTER: Duration = Duration::from_secs(1);

fn upgrade_if_running<T>(component: &Weak<T>) -> Result<Arc<T>, Failure> {
    component.upgrade().ok_or_else(|| Failure::unavailable("the node is stopping", RETRY_AFTER))
}

/// Encodes a message for another node as JSON.
fn encode(message: &impl Serialize) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(message).map_err(|error| Failure::internal(error.to_string()))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|error| Failure::internal(format!("invalid message from another node: {error}")))
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::unavailable(error.to_string(), RETRY_AFTER))
}

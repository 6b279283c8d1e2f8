//! Cardinality across a cluster: the [`Limiter`] enforces the series and rate limits of tenants, and the [`Explorer`] counts
//! series by their labels.
//!
//! Not here: label limits (`ingest`), limits of rules and alerts, HTTP.

mod explorer;
mod limits;

use std::sync::{Arc, Weak};
use std::time::Duration;

pub use explorer::Explorer;
pub use limits::Limiter;
use model::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The retry hint of failures that pass.
const RETRY: Duration = Duration::from_secs(1);

fn running<T>(part: &Weak<T>) -> Result<Arc<T>, Failure> {
    part.upgrade().ok_or_else(|| Failure::unavailable("the node is stopping", RETRY))
}

/// Messages between nodes are JSON.
fn encode(message: &impl Serialize) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(message).map_err(|error| Failure::internal(error.to_string()))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|error| Failure::internal(format!("invalid message from another node: {error}")))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::unavailable(error.to_string(), RETRY))
}

//! Copies of a job's last list of targets on the nodes that do not have the job, such as storage
//! nodes. They serve scrapers that all start with empty directories during a discovery outage.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use model::wire::{Wire, decode_with_version_byte};
use model::{Failure, Labels, NodeId};

use crate::peer_request::{PeerRequest, VERSION};
use crate::sharding::CoordinationStore;
use crate::shared::Shared;
use crate::state_file::{self, run_blocking};

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// The job's fingerprint, and each target's discovery source and labels before relabelling.
pub(crate) type SavedList = (u64, Vec<(Option<usize>, Labels)>);
/// A list, after the time at which it was current.
pub(crate) type ListCopy = (i64, SavedList);

fn copy_path(shared: &Shared, job: u64) -> Result<PathBuf, Failure> {
    let dir = shared.options.state_dir.as_ref();
    dir.map(|dir| dir.join(format!("peer-targets-{job:016x}")))
        .ok_or_else(|| Failure::invalid("this node keeps no lists of targets"))
}

/// Replaces or deletes this node's copy.
pub(crate) async fn keep_copy(
    shared: &Shared,
    job: u64,
    copy: Option<ListCopy>,
) -> Result<(), Failure> {
    let path = copy_path(shared, job)?;
    let lock = std::sync::Arc::clone(&shared.list_copy_lock)
        .lock_owned()
        .await;
    let write = move || {
        let _lock = lock;
        state_file::replace_value(&path, copy)
    };
    run_blocking(write)
        .await
        .map_err(|error| Failure::internal(error.to_string()))
}

pub(crate) async fn read_copy(shared: &Shared, job: u64) -> Result<Option<ListCopy>, Failure> {
    let path = copy_path(shared, job)?;
    run_blocking(move || state_file::read_value(&path))
        .await
        .map_err(|error| Failure::internal(error.to_string()))
}

/// Returns `None` after logging a failure.
async fn send_request<T: Wire>(
    store: &dyn CoordinationStore,
    node: NodeId,
    request: Vec<u8>,
) -> Option<T> {
    let error = match tokio::time::timeout(RPC_TIMEOUT, store.send_request(node, request)).await {
        Ok(Ok(response)) => match decode_with_version_byte(VERSION, &response) {
            Some(response) => return Some(response),
            None => "the response has an unsupported version".to_owned(),
        },
        Ok(Err(error)) => error.to_string(),
        Err(timeout) => timeout.to_string(),
    };
    tracing::info!(%node, %error, "failed to exchange a copy of a list of targets");
    None
}

/// Replaces or deletes the copies on `nodes`. Returns those that did it.
pub(crate) async fn send_copy(
    store: &dyn CoordinationStore,
    nodes: Vec<NodeId>,
    job: u64,
    copy: Option<ListCopy>,
) -> Vec<NodeId> {
    let request = PeerRequest::KeepCopy.encode_with_payload(&(job, copy));
    let mut keepers = Vec::new();
    // One at a time, because a list can have many megabytes.
    for node in nodes {
        if send_request::<u64>(store, node, request.clone()).await == Some(job) {
            keepers.push(node);
        }
    }
    keepers
}

/// Returns the newest copy that a reachable node has for this configuration of `job`.
pub(crate) async fn fetch_newest_copy(
    shared: &Shared,
    job: u64,
    fingerprint: u64,
) -> Option<SavedList> {
    let store = &**shared.coordination_store.get()?;
    let requests = store.reachable_nodes().into_iter().map(|node| {
        send_request::<Option<ListCopy>>(
            store,
            node,
            PeerRequest::ReadCopy.encode_with_payload(&job),
        )
    });
    let copies = join_all(requests).await.into_iter().flatten().flatten();
    copies
        .filter(|(_, list)| list.0 == fingerprint)
        .max_by_key(|(at, _)| *at)
        .map(|(_, list)| list)
}

//! Reads and writes the cluster's [`RetentionState`] in the meta state.

use model::Failure;
use storage::{MetaTable, MetaWrite, StorageError};

use super::retention_state::RetentionState;
use crate::context::Context;
use crate::raft::command::Command;

pub(super) const KEY: &[u8] = b"retention";

/// The record in this node's meta state, with its bytes.
pub(crate) fn stored(context: &Context) -> Option<(Vec<u8>, RetentionState)> {
    let bytes = context.store.meta().get(KEY).ok()??;
    let state = RetentionState::decode(&bytes)?;
    Some((bytes, state))
}

/// Replaces the record if it is still `old`, and returns whether it was.
pub(super) async fn replace(
    context: &Context,
    old: Option<Vec<u8>>,
    new: &RetentionState,
) -> Result<bool, Failure> {
    context.command(&Command { expect: vec![(KEY.to_vec(), old)], writes: vec![put(new)] }).await
}

/// The write that suspends the size limit of a restored cluster, whose nodes may hold more than those it was set for.
pub(crate) fn suspend_size_limit(meta: &MetaTable) -> Result<Option<MetaWrite>, StorageError> {
    let state = meta.get(KEY)?.and_then(|bytes| RetentionState::decode(&bytes));
    Ok(state.map(|mut state| {
        state.suspend_limit();
        put(&state)
    }))
}

fn put(state: &RetentionState) -> MetaWrite {
    MetaWrite::Put { key: KEY.to_vec(), value: state.encode() }
}

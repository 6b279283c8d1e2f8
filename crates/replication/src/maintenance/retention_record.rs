//! Reads and writes the cluster's [`RetentionState`] in the meta state.

use model::Failure;
use model::watermark::Watermark;
use storage::{MetaTable, MetaWrite, StorageError};

use super::retention_holds;
use super::retention_state::RetentionState;
use crate::context::Context;
use crate::coordination::data_key;
use crate::raft::command::Command;

pub(super) const KEY: &[u8] = b"retention";

/// The record in this node's meta state, with its bytes.
pub(crate) fn stored(context: &Context) -> Option<(Vec<u8>, RetentionState)> {
    let bytes = context.store.meta().get(KEY).ok()??;
    let mut state = RetentionState::decode(&bytes)?;
    let rules = state.rules.tables().flat_map(|table| &table.0);
    // A watermark that cannot be read lets nothing expire.
    let read = |key: &str| {
        let bytes = context.store.meta().get(&data_key(key.as_bytes())).ok()??;
        Some((key.to_owned(), Watermark::decode(&bytes)?))
    };
    state.watermarks =
        rules.flat_map(|(selector, _)| retention_holds::keys(selector)).filter_map(read).collect();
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

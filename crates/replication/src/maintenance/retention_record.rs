//! Reads and writes the cluster's [`RetentionState`] in the meta state.

use model::Failure;
use model::watermark::Watermark;
use storage::{MetaTable, MetaWrite, StorageError};

use super::retention_state::RetentionState;
use super::retention_watermarks;
use crate::context::Context;
use crate::coordination::prefixed_coordination_store_key;
use crate::raft::command::Command;

pub(crate) const RETENTION_KEY: &[u8] = b"retention";

/// Loads the retention record from the local meta state. Returns its bytes and the decoded state.
pub(crate) fn load_retention_record(context: &Context) -> Option<(Vec<u8>, RetentionState)> {
    let bytes = context.store.meta_table().get(RETENTION_KEY).ok()??;
    let mut state = RetentionState::decode(&bytes)?;
    let rules = state
        .rules
        .current_and_replaced_retention_rules()
        .flat_map(|table| &table.0);
    // Reads the time up to which a stream aggregation has processed its input. An unreadable one is
    // omitted, so that its retention rule expires no input samples early.
    let read = |key: &str| {
        let bytes = context
            .store
            .meta_table()
            .get(&prefixed_coordination_store_key(key.as_bytes()))
            .ok()??;
        Some((key.to_owned(), Watermark::decode(&bytes)?))
    };
    state.watermarks = rules
        .flat_map(|(selector, _)| {
            retention_watermarks::keys_of_aggregations_that_delay_retention(selector)
        })
        .filter_map(read)
        .collect();
    Some((bytes, state))
}

/// Replaces the retention record if it still equals `old`. Returns whether it was replaced.
pub(super) async fn compare_and_swap_retention_record(
    context: &Context,
    old: Option<Vec<u8>>,
    new: &RetentionState,
) -> Result<bool, Failure> {
    context
        .commit_meta_command(&Command {
            conditions: vec![(RETENTION_KEY.to_vec(), old)],
            writes: vec![build_retention_record_write(new)],
        })
        .await
}

/// Returns the meta write that suspends the size limit of a restored cluster, whose nodes may hold
/// more data than the nodes for which the limit was set.
pub(crate) fn build_write_suspending_size_based_retention(
    meta: &MetaTable,
) -> Result<Option<MetaWrite>, StorageError> {
    let state = meta
        .get(RETENTION_KEY)?
        .and_then(|bytes| RetentionState::decode(&bytes));
    Ok(state.map(|mut state| {
        state.suspend_retention_size_limit();
        build_retention_record_write(&state)
    }))
}

fn build_retention_record_write(state: &RetentionState) -> MetaWrite {
    MetaWrite::Put {
        key: RETENTION_KEY.to_vec(),
        value: state.encode(),
    }
}

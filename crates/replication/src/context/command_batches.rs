//! Limits the log entries that periodic records cost the meta group.
//!
//! Every node stores every entry, and each evaluation of a rule group changes a record twice. Beyond
//! a rate, the leader therefore collects such commands and proposes them as one. It decides each
//! against its own table, on condition that the table is unchanged when the entry is applied. The
//! entry is an ordinary command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::Failure;
use parking_lot::Mutex;
use storage::{MetaTable, MetaWrite, StorageError, Store};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::raft::command::{Command, key_of_write};
use crate::raft::group::{Group, LeaderError};
use crate::raft::types::Applied;

/// The mean time between two batches.
const INTERVAL: Duration = Duration::from_millis(50);
/// How far batches may get ahead of that rate, so that a quiet cluster never waits.
const BURST: Duration = Duration::from_millis(200);
/// The size of the commands in a batch, unless one alone is larger.
const MAX_BYTES: usize = 1 << 20;

type Responder = oneshot::Sender<Result<bool, LeaderError>>;

#[derive(Default)]
struct Batch {
    commands: Vec<(Command, Responder)>,
    bytes: usize,
}

/// A batch, or `None` once it takes no more commands.
type OpenBatch = Arc<Mutex<Option<Batch>>>;

/// The batches of the meta group's leader.
#[derive(Default)]
pub(super) struct CommandBatches {
    newest: OpenBatch,
    /// When the next batch would be due without the burst.
    next_due: Option<Instant>,
}

impl CommandBatches {
    /// Adds a command of `bytes` to a batch. The result is whether its conditions held.
    pub(super) fn submit(
        &mut self,
        (command, bytes): (Command, usize),
        (meta, term): (Arc<Group>, u64),
        store: &Arc<Store>,
        runtime: &tokio::runtime::Handle,
    ) -> oneshot::Receiver<Result<bool, LeaderError>> {
        let (responder, result) = oneshot::channel();
        if let Some(batch) = &mut *self.newest.lock()
            && batch.bytes + bytes <= MAX_BYTES
        {
            batch.commands.push((command, responder));
            batch.bytes += bytes;
            return result;
        }

        let now = Instant::now();
        let due = self.next_due.map_or(now, |due| due.max(now));
        self.next_due = Some(due + INTERVAL);
        let commands = vec![(command, responder)];
        self.newest = Arc::new(Mutex::new(Some(Batch { commands, bytes })));
        let (open, store) = (Arc::clone(&self.newest), Arc::clone(store));
        runtime.spawn(async move {
            if due > now + BURST {
                tokio::time::sleep_until(due - BURST).await;
            }
            let batch = open.lock().take().unwrap_or_default();
            commit_batch(&meta, term, store.meta_table(), batch).await;
        });
        result
    }
}

async fn commit_batch(meta: &Group, term: u64, table: &MetaTable, batch: Batch) {
    let (commands, mut responders): (Vec<_>, Vec<_>) = batch.commands.into_iter().unzip();
    let commit = async {
        if let [command] = &commands[..] {
            return Ok(vec![propose(meta, term, command.encode()).await?]);
        }
        // An attempt fails only if another entry has changed one of the keys meanwhile.
        loop {
            let (merged, results) =
                merge(table, &commands).map_err(|it| LeaderError::Failed(it.into()))?;
            if propose(meta, term, merged.encode()).await? {
                return Ok(results);
            }
        }
    };
    let outcome: Result<Vec<bool>, LeaderError> = tokio::select! {
        biased;
        _ = join_all(responders.iter_mut().map(Responder::closed)) => return,
        outcome = commit => outcome,
    };
    for (index, responder) in responders.into_iter().enumerate() {
        // Sending fails only if the caller has timed out.
        let _ = responder.send(outcome.as_ref().map(|it| it[index]).map_err(Clone::clone));
    }
}

/// Proposes an encoded command as the leader of `term`. Returns whether its conditions held.
pub(super) async fn propose(
    meta: &Group,
    term: u64,
    command: Vec<u8>,
) -> Result<bool, LeaderError> {
    match meta.propose_entry(command.into(), term).await? {
        Applied::Meta(held) => Ok(held),
        other => {
            let message = format!("applying a meta command returned {other:?}");
            Err(LeaderError::Failed(Failure::internal(message)))
        }
    }
}

/// Returns a command with the effect that `commands` have on `table` in their order, and whether the
/// conditions of each hold. It requires the values on which that depends.
fn merge(table: &MetaTable, commands: &[Command]) -> Result<(Command, Vec<bool>), StorageError> {
    let mut read = BTreeMap::new();
    let mut written = BTreeMap::<&[u8], &MetaWrite>::new();
    let mut results = Vec::new();
    for command in commands {
        let mut holds = true;
        for (key, expected) in &command.conditions {
            holds &= match written.get(key.as_slice()) {
                Some(MetaWrite::Put { value, .. }) => expected.as_ref() == Some(value),
                Some(MetaWrite::Delete { .. }) => expected.is_none(),
                None => read.entry(key.clone()).or_insert(table.get(key)?) == expected,
            };
        }
        if holds {
            written.extend(
                command
                    .writes
                    .iter()
                    .map(|write| (key_of_write(write), write)),
            );
        }
        results.push(holds);
    }
    let merged = Command {
        conditions: read.into_iter().collect(),
        writes: written.into_values().cloned().collect(),
    };
    Ok((merged, results))
}

#[cfg(test)]
mod tests {
    use model::LogIndex;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use storage::StoreConfig;
    use storage::kv::MemoryKv;

    use super::*;
    use crate::raft::command::apply_meta_group_command;

    fn commands() -> impl Strategy<Value = Vec<Command>> {
        let pair = || (vec(0..3_u8, 1), proptest::option::of(vec(0..2_u8, 1)));
        let write = pair().prop_map(|(key, value)| match value {
            Some(value) => MetaWrite::Put { key, value },
            None => MetaWrite::Delete { key },
        });
        let command = (vec(pair(), 0..3), vec(write, 0..3));
        vec(
            command.prop_map(|(conditions, writes)| Command { conditions, writes }),
            0..6,
        )
    }

    fn apply(store: &Store, commands: &[Command]) -> Vec<bool> {
        let table = store.meta_table();
        let apply = |command: &Command| {
            let index = LogIndex(table.applied_index_and_raft_state().0.0 + 1);
            apply_meta_group_command(table, index, &command.encode(), b"").unwrap()
        };
        commands.iter().map(apply).collect()
    }

    proptest! {
        #[test]
        fn a_merged_command_has_the_effect_of_its_parts_or_none(
            before in commands(), batch in commands(), meanwhile in commands()
        ) {
            let [merging, serial] = [(); 2].map(|()| {
                let (kv, config) = (Arc::new(MemoryKv::new()), StoreConfig::default());
                let store = Store::open_on_key_value_backend(kv, config, &mut Default::default()).unwrap();
                apply(&store, &before);
                store
            });
            let (merged, results) = merge(merging.meta_table(), &batch).unwrap();
            let has_changed = apply(&merging, &meanwhile).contains(&true);
            apply(&serial, &meanwhile);

            if apply(&merging, &[merged]) == [true] {
                prop_assert_eq!(apply(&serial, &batch), results);
            } else {
                prop_assert!(has_changed);
            }
            let contents = |store: &Store| store.meta_table().scan_by_prefix(b"").unwrap();
            prop_assert_eq!(contents(&merging), contents(&serial));
        }
    }
}

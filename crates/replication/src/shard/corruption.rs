//! Tracks this node's corrupt replicas, and why they have not been removed from their Raft groups
//! for rebuilding yet. `membership::repair` removes them.

use std::collections::{BTreeMap, BTreeSet};

use model::ShardId;
use parking_lot::Mutex;

/// A local replica with corrupt data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CorruptReplica {
    pub(crate) shard: ShardId,
    /// A description of the corruption that was found in the replica.
    pub(crate) reason: String,
    /// The reason why the replica cannot be repaired yet; empty until a repair has been considered.
    repair_blocker: String,
    /// Whether only day files are corrupt. These can be repaired without rebuilding the replica.
    only_day_files: bool,
}

/// The corruption that has been detected on this node.
#[derive(Debug, Default)]
pub(crate) struct CorruptReplicas {
    /// The corrupt replicas, by replica id.
    replicas: Mutex<BTreeMap<u64, CorruptReplica>>,
    /// The corruption of a database file that all replicas share, and the reason why it cannot be
    /// repaired yet.
    shared_file: Mutex<Option<(String, String)>>,
    /// The shards whose local replica was found to differ from the other replicas since this
    /// process started.
    diverged_shards: Mutex<BTreeSet<ShardId>>,
}

impl CorruptReplicas {
    /// Records a corrupt replica. If it is recorded already, the first reason is kept.
    pub(crate) fn record_corruption(&self, replica: u64, shard: ShardId, reason: &str) {
        self.insert_corrupt_replica(replica, shard, reason, false);
    }

    /// Records that a replica has a corrupt day file. With `reason` set to `None`, records that it
    /// has no corrupt day file any more.
    pub(crate) fn set_day_file_corruption(
        &self,
        replica: u64,
        shard: ShardId,
        reason: Option<&str>,
    ) {
        match reason {
            Some(reason) => self.insert_corrupt_replica(replica, shard, reason, true),
            None => self
                .replicas
                .lock()
                .retain(|id, corrupt| *id != replica || !corrupt.only_day_files),
        }
    }

    fn insert_corrupt_replica(
        &self,
        replica: u64,
        shard: ShardId,
        reason: &str,
        only_day_files: bool,
    ) {
        let mut replicas = self.replicas.lock();
        let corrupt = replicas.entry(replica).or_insert_with(|| {
            tracing::error!(shard = shard.0, replica, %reason, "a local shard replica is corrupt");
            CorruptReplica {
                shard,
                reason: reason.to_owned(),
                repair_blocker: String::new(),
                only_day_files,
            }
        });
        corrupt.only_day_files &= only_day_files;
    }

    /// Records why the corruption described by `reason` cannot be repaired yet. It affects
    /// `replica`, or with `None`, a file that all replicas share.
    pub(crate) fn set_repair_blocker(&self, replica: Option<u64>, reason: &str, blocker: String) {
        let mut replicas = self.replicas.lock();
        let mut file = self.shared_file.lock();
        let current_blocker = match replica {
            Some(replica) => replicas
                .get_mut(&replica)
                .map(|corrupt| &mut corrupt.repair_blocker),
            None => Some(
                &mut file
                    .get_or_insert_with(|| (reason.to_owned(), String::new()))
                    .1,
            ),
        };
        if let Some(current_blocker) =
            current_blocker.filter(|current_blocker| **current_blocker != blocker)
        {
            tracing::warn!(%reason, error = %blocker, "corrupt data cannot be repaired yet");
            *current_blocker = blocker;
        }
    }

    /// Drops the corruption records of the replicas for whose id `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(u64) -> bool) {
        self.replicas.lock().retain(|replica, _| keep(*replica));
    }

    /// Returns what is corrupt in the local replica of `shard`, if anything is.
    pub(crate) fn corruption_of(&self, shard: ShardId) -> Option<String> {
        let replicas = self.replicas.lock();
        let replica = replicas.values().find(|replica| replica.shard == shard)?;
        Some(replica.reason.clone())
    }

    pub(crate) fn list_corrupt_replicas(&self) -> Vec<(u64, CorruptReplica)> {
        self.replicas
            .lock()
            .iter()
            .map(|(replica, corrupt)| (*replica, corrupt.clone()))
            .collect()
    }

    /// Records that the local replica of a shard differed from the others. Returns whether this is
    /// the first time.
    pub(crate) fn record_replica_divergence(&self, shard: ShardId) -> bool {
        self.diverged_shards.lock().insert(shard)
    }

    /// Returns a status message for the operator about each corruption.
    pub(crate) fn corruption_status_messages(&self) -> Vec<String> {
        let describe = |subject: String, reason: &str, blocker: &str| {
            let blocker = if blocker.is_empty() {
                "it is about to be rebuilt from other nodes"
            } else {
                blocker
            };
            format!("{subject} is corrupt ({reason}): {blocker}")
        };

        let file = self.shared_file.lock();
        let file = file
            .iter()
            .map(|(reason, blocker)| describe("the database of this node".into(), reason, blocker));
        let replicas = self.replicas.lock();
        let replicas = replicas.values().map(|corrupt| {
            describe(
                format!("the local replica of shard {}", corrupt.shard),
                &corrupt.reason,
                &corrupt.repair_blocker,
            )
        });
        file.chain(replicas).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_names_the_first_corruption_and_its_repair_blocker() {
        let corrupt = CorruptReplicas::default();
        corrupt.record_corruption(7, ShardId(3), "a page");
        corrupt.record_corruption(7, ShardId(3), "another page");
        assert_eq!(
            corrupt.corruption_status_messages(),
            [
                "the local replica of shard 3 is corrupt (a page): it is about to be rebuilt from other nodes"
            ]
        );

        corrupt.set_repair_blocker(Some(7), "a page", "it is the only one".into());
        corrupt.set_repair_blocker(None, "a file", "others are away".into());
        assert!(
            corrupt.corruption_status_messages()[0]
                .ends_with("is corrupt (a file): others are away")
        );
        assert!(corrupt.corruption_status_messages()[1].ends_with("(a page): it is the only one"));

        corrupt.retain(|replica| replica != 7);
        assert_eq!(
            (
                corrupt.list_corrupt_replicas().len(),
                corrupt.corruption_status_messages().len()
            ),
            (0, 1)
        );
        assert!(
            corrupt.record_replica_divergence(ShardId(3))
                && !corrupt.record_replica_divergence(ShardId(3))
        );
    }
}

//! This node's corrupt replicas: the corruption, and why they are not withdrawn yet. `membership::heal` withdraws them.

use std::collections::{BTreeMap, BTreeSet};

use model::ShardId;
use parking_lot::Mutex;

/// A copy that is damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CorruptReplica {
    pub(crate) shard: ShardId,
    /// What is wrong with it.
    pub(crate) reason: String,
    /// What it waits for; empty while nobody has looked.
    waits: String,
    /// Whether only day files are corrupt. That can end without a rebuild.
    only_files: bool,
}

/// Those that are known, by replica.
#[derive(Debug, Default)]
pub(crate) struct CorruptReplicas {
    copies: Mutex<BTreeMap<u64, CorruptReplica>>,
    /// What is wrong with a file that all copies share, and what that waits for.
    file: Mutex<Option<(String, String)>>,
    /// Shards whose copy was found to differ from others in this life of the process.
    differed: Mutex<BTreeSet<ShardId>>,
}

impl CorruptReplicas {
    /// Takes note of a damaged copy; of what is wrong with it the first stays.
    pub(crate) fn note(&self, replica: u64, shard: ShardId, reason: &str) {
        self.insert(replica, shard, reason, false);
    }

    /// Records that a replica has a corrupt day file, or with `None`, that it has none any more.
    pub(crate) fn note_file(&self, replica: u64, shard: ShardId, reason: Option<&str>) {
        match reason {
            Some(reason) => self.insert(replica, shard, reason, true),
            None => self.copies.lock().retain(|id, corrupt| *id != replica || !corrupt.only_files),
        }
    }

    fn insert(&self, replica: u64, shard: ShardId, reason: &str, only_files: bool) {
        let mut replicas = self.copies.lock();
        let corrupt = replicas.entry(replica).or_insert_with(|| {
            tracing::error!(shard = shard.0, replica, %reason, "a local shard replica is corrupt");
            CorruptReplica { shard, reason: reason.to_owned(), waits: String::new(), only_files }
        });
        corrupt.only_files &= only_files;
    }

    /// Takes note of what a copy, or (`None`) a file that all share and that is damaged for that reason, waits for.
    pub(crate) fn wait(&self, replica: Option<u64>, reason: &str, why: String) {
        let mut copies = self.copies.lock();
        let mut file = self.file.lock();
        let waits = match replica {
            Some(replica) => copies.get_mut(&replica).map(|damaged| &mut damaged.waits),
            None => Some(&mut file.get_or_insert_with(|| (reason.to_owned(), String::new())).1),
        };
        if let Some(waits) = waits.filter(|waits| **waits != why) {
            tracing::warn!(%reason, %why, "corrupt data cannot be repaired yet");
            *waits = why;
        }
    }

    /// Forgets those that `keep` says no to.
    pub(crate) fn retain(&self, keep: impl Fn(u64) -> bool) {
        self.copies.lock().retain(|replica, _| keep(*replica));
    }

    pub(crate) fn all(&self) -> Vec<(u64, CorruptReplica)> {
        self.copies.lock().iter().map(|(replica, damaged)| (*replica, damaged.clone())).collect()
    }

    /// Takes note that the copy of a shard differed from others; whether that is the first time.
    pub(crate) fn note_differed(&self, shard: ShardId) -> bool {
        self.differed.lock().insert(shard)
    }

    /// What an operator is told.
    pub(crate) fn told(&self) -> Vec<String> {
        let tell = |what: String, reason: &str, waits: &str| {
            let waits = if waits.is_empty() { "it is about to be rebuilt from other nodes" } else { waits };
            format!("{what} is corrupt ({reason}): {waits}")
        };
        let file = self.file.lock();
        let file = file.iter().map(|(reason, waits)| tell("the database of this node".into(), reason, waits));
        let copies = self.copies.lock();
        let copies = copies.values().map(|damaged| {
            tell(format!("the local replica of shard {}", damaged.shard), &damaged.reason, &damaged.waits)
        });
        file.chain(copies).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_names_the_first_damage_and_what_it_waits_for() {
        let damages = CorruptReplicas::default();
        damages.note(7, ShardId(3), "a page");
        damages.note(7, ShardId(3), "another page");
        assert_eq!(
            damages.told(),
            ["the local replica of shard 3 is corrupt (a page): it is about to be rebuilt from other nodes"]
        );
        damages.wait(Some(7), "a page", "it is the only one".into());
        damages.wait(None, "a file", "others are away".into());
        assert!(damages.told()[0].ends_with("is corrupt (a file): others are away"));
        assert!(damages.told()[1].ends_with("(a page): it is the only one"));
        damages.retain(|replica| replica != 7);
        assert_eq!((damages.all().len(), damages.told().len()), (0, 1));
        assert!(damages.note_differed(ShardId(3)) && !damages.note_differed(ShardId(3)));
    }
}

//! Turns data copied from a snapshot or backup into the data directory of a new cluster's node.
//!
//! A restore can be split into parts, one per node, which do not communicate. Each derives the same
//! meta group state from the backup, with all parts as members, which learn each other's names and
//! addresses when they start.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use model::seam::SystemClock;
use model::{LogIndex, NodeId, ReplicaId, ShardId};
use prometheus_client::registry::Registry;
use storage::log::{DiskFiles, GroupId, LogConfig, LogId, Vote, Wal};
use storage::{IncomingState, Store, Subject};

use super::recover_offline::build_raft_state_with_voters;
use crate::ReplicationError;
use crate::data_dir::MembershipState;
use crate::maintenance::retention_record::build_write_suspending_size_based_retention;
use crate::meta::Cluster;
use crate::meta::members::{Member, NodeFacts};
use crate::meta::restored::RestoredCluster;
use crate::meta::settings::RestoreMode;
use crate::raft::target::Target;

/// The WAL segment size of a new data directory, in bytes. Its WAL is almost empty; the node that
/// starts on it creates larger segments.
const SEGMENT_BYTES: u64 = 1 << 20;
const MAX_PARTS: u32 = 1000;

/// Where a node that is being restored from a snapshot or backup gets a shard's data.
pub(super) enum ShardLocation {
    /// The shard's state is already in the local database, stored under this replica id.
    Local(ReplicaId),
    /// The shard's state was fetched from another node and must still be installed.
    Fetched(Box<IncomingState>),
}

/// One of the data directories over which a restore spreads the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorePart {
    index: u32,
    count: u32,
}

impl RestorePart {
    /// Identifies data directory `number` of the `count` directories over which a restore spreads
    /// the shards. Numbers start at 1.
    pub fn new(number: u32, count: u32) -> Result<Self, String> {
        if !(1..=count).contains(&number) || count > MAX_PARTS {
            return Err(format!(
                "expected K/N with 1 <= K <= N <= {MAX_PARTS}, such as 2/6"
            ));
        }
        Ok(Self {
            index: number - 1,
            count,
        })
    }

    /// Returns the number of this data directory, from 1.
    pub fn number(self) -> u32 {
        self.index + 1
    }

    /// Returns the number of data directories over which the restore is spread.
    pub fn restore_directory_count(self) -> u32 {
        self.count
    }

    /// Returns whether this data directory of a multi-node restore holds the Raft group `subject`.
    pub fn holds_raft_group(self, subject: Subject) -> bool {
        match subject {
            Subject::Meta => true,
            Subject::Shard(shard) => self.restore_directory_index_of_shard(shard) == self.index,
        }
    }

    fn restore_directory_index_of_shard(self, shard: ShardId) -> u32 {
        shard.0 % self.count
    }
}

/// The default is a restore into a single directory.
impl Default for RestorePart {
    fn default() -> Self {
        Self { index: 0, count: 1 }
    }
}

impl FromStr for RestorePart {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text
            .split_once('/')
            .and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()));
        let (number, count) = numbers.unwrap_or_default();
        Self::new(number, count)
    }
}

/// The description of a node whose data directory is created from a snapshot or backup.
pub(super) struct NewNode<'a> {
    pub(super) original: &'a Cluster,
    /// The id of the new cluster.
    pub(super) id: u64,
    /// The name of the file that lists the node's cold objects.
    pub(super) cold_object_list: &'static str,
    /// The template for each member's record, which applies until that member's first start.
    pub(super) member: Member,
    pub(super) part: RestorePart,
    pub(super) mode: RestoreMode,
    /// The shards that are restored on this node, each with the location of its data.
    pub(super) shards: BTreeMap<ShardId, ShardLocation>,
}

impl NewNode<'_> {
    /// Converts the `store` in `dir` into this node's database, closes it and creates the WAL.
    /// Returns the contents of the NODE file.
    pub(super) fn create_data_dir(
        self,
        dir: &Path,
        store: Arc<Store>,
    ) -> Result<(NodeId, MembershipState), ReplicationError> {
        let cluster = self.plan_restored_cluster();
        let (node, member) = &cluster.members[self.part.index as usize];

        let voters = cluster
            .members
            .iter()
            .map(|(node, member)| (ReplicaId(member.meta_replica), *node));
        let (start, mark) =
            build_raft_state_with_voters(&Target::Meta(Arc::clone(&store)), voters)?;
        let mut writes = cluster.restored_cluster_metadata_writes(self.original);
        writes.extend(build_write_suspending_size_based_retention(
            store.meta_table(),
        )?);
        store
            .meta_table()
            .apply_writes(LogIndex(start.index), &writes, &mark)?;
        let mut logs = vec![(ReplicaId(member.meta_replica), start)];

        let mut shards = Vec::new();
        for (id, location) in self.shards {
            let (replica, _) = cluster.replicas[&id];
            if let ShardLocation::Fetched(incoming) = location {
                store.install_snapshot(Subject::Shard(id), replica, &incoming)?;
            }
            let shard = store.get_or_open_shard(id, replica)?;
            let (start, mark) = build_raft_state_with_voters(
                &Target::Shard(Arc::clone(&shard)),
                [(replica, *node)],
            )?;
            shard.advance_applied_raft_state(LogIndex(start.index), &mark);
            logs.push((replica, start));
            shards.push(shard);
        }
        store.flush(&shards)?;
        super::cold::write_object_list(&dir.join(self.cold_object_list), &shards)?;
        drop((shards, store));

        create_wal(dir, &logs)?;
        Ok((
            *node,
            MembershipState::Member {
                cluster_id: cluster.id,
                meta_replica: member.meta_replica,
            },
        ))
    }

    fn plan_restored_cluster(&self) -> RestoredCluster {
        let (id, count) = (self.id, u64::from(self.part.count));
        let first_replica = self.original.next_replica;
        let member = |index: u64| {
            let mut member = Member {
                meta_replica: first_replica + index,
                facts: NodeFacts::default(),
                ..self.member.clone()
            };
            if count > 1 {
                member.name = format!("restored-part-{}", index + 1);
                member.zone.clear();
                member.address.clear();
            }
            (NodeId(hash_to_nonzero_id(&[id, index])), member)
        };
        let members: Vec<_> = (0..count).map(member).collect();

        let mut next_replica = first_replica + count;
        let mut replicas = BTreeMap::new();
        for shard in self.original.map.all_shards() {
            let replica = match self.shards.get(&shard) {
                Some(ShardLocation::Local(replica)) => *replica,
                _ => ReplicaId(next_replica),
            };
            next_replica += 1;
            replicas.insert(
                shard,
                (
                    replica,
                    members[self.part.restore_directory_index_of_shard(shard) as usize].0,
                ),
            );
        }
        RestoredCluster {
            id,
            members,
            replicas,
            next_replica,
            mode: self.mode,
        }
    }
}

pub(super) fn hash_to_nonzero_id(inputs: &[u64]) -> u64 {
    let mut hasher = DefaultHasher::new();
    inputs.iter().for_each(|input| hasher.write_u64(*input));
    hasher.finish().max(1)
}

/// Creates a WAL with an empty Raft log for each replica in `logs`, which continues after the log
/// id given for that replica.
fn create_wal(dir: &Path, logs: &[(ReplicaId, LogId)]) -> Result<(), ReplicationError> {
    let files = DiskFiles::new(&dir.join("log")).map_err(ReplicationError::io(
        dir.display().to_string(),
        "create WAL",
    ))?;
    let config = LogConfig {
        segment_bytes: SEGMENT_BYTES,
        ..LogConfig::default()
    };
    let wal = Wal::open(
        Arc::new(files),
        config,
        Arc::new(SystemClock::new()),
        &mut Registry::default(),
    )?;
    for (replica, start) in logs {
        let vote = Vote {
            term: start.term,
            voted_for: replica.0,
            committed: false,
        };
        // The callbacks ignore the results, because closing the WAL reports a failure of these
        // writes.
        wal.save_vote(GroupId(replica.0), vote, Box::new(|_| {}))?;
        wal.purge(GroupId(replica.0), *start, Box::new(|_| {}))?;
    }
    Ok(wal.close()?)
}

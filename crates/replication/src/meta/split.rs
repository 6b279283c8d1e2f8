//! The record of the shard split in progress, and the commands that advance it. See `crate::split`.

use std::collections::BTreeMap;

use model::{NodeId, ReplicaId, ShardId};
use storage::{ChildShard, MetaWrite};
use topology::ShardMap;
use topology::encoding::encode_shard_map;

use super::commands::no_new_replicas_precondition;
use super::{
    Cluster, MAP, NEXT_REPLICA, PlacedReplica, SETTINGS, SPLIT, encode_replica_placement,
    replica_placement_storage_key,
};
use crate::codec::{Reader, Writer};
use crate::coordination::{prefixed_coordination_store_key, series_origins_key};
use crate::raft::command::Command;

/// A split of one shard into two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Split {
    pub(crate) parent: ShardId,
    pub(crate) children: [ChildShard; 2],
    /// The first replica of each child on each of the parent's nodes. Empty until the split is
    /// committed, and fixed from then on, so that all nodes build the same Raft state.
    pub(crate) voters: BTreeMap<NodeId, [ReplicaId; 2]>,
}

fn put(key: &[u8], value: Vec<u8>) -> MetaWrite {
    let key = key.to_vec();
    MetaWrite::Put { key, value }
}

/// Returns the key in the meta table of the record that the children of `shard` inherit.
pub(crate) fn inherited_record_key(shard: ShardId) -> Vec<u8> {
    prefixed_coordination_store_key(&series_origins_key(shard))
}

impl Split {
    /// Returns `None` if `parent` cannot be split.
    pub(crate) fn plan(map: &ShardMap, parent: ShardId) -> Option<Self> {
        let (next, [low, high]) = map.split(parent)?;
        let child = |id| next.keys_of_shard(id).map(|keys| ChildShard { id, keys });
        Some(Self {
            parent,
            children: [child(low)?, child(high)?],
            voters: BTreeMap::new(),
        })
    }

    pub(crate) fn is_committed(&self) -> bool {
        !self.voters.is_empty()
    }

    pub(crate) fn has_child(&self, shard: ShardId) -> bool {
        self.children.iter().any(|child| child.id == shard)
    }

    /// Returns the replicas that `node` builds from its replica of the parent. It builds none once
    /// they have been replaced, as after the loss of its disk.
    pub(crate) fn replicas_to_build(
        &self,
        cluster: &Cluster,
        node: NodeId,
    ) -> Option<[ReplicaId; 2]> {
        let exist = |ids: &[ReplicaId; 2]| ids.iter().all(|id| !cluster.is_replica_removed(*id));
        self.voters.get(&node).copied().filter(exist)
    }

    fn encode(&self) -> Vec<u8> {
        let children = (self.children.iter()).flat_map(|it| [it.id.0.into(), it.keys.0, it.keys.1]);
        let voters = (self.voters.iter()).flat_map(|(node, [low, high])| [node.0, low.0, high.0]);
        let mut out = Writer(Vec::new());
        out.write_u64(self.parent.0.into());
        (children.chain(voters)).for_each(|number| out.write_u64(number));
        out.0
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let read_shard = |input: &mut Reader<'_>| input.read_u64()?.try_into().ok().map(ShardId);
        let read_child = |input: &mut Reader<'_>| {
            let (id, keys) = (read_shard(input)?, (input.read_u64()?, input.read_u64()?));
            Some(ChildShard { id, keys })
        };
        let mut input = Reader(bytes);
        let mut split = Self {
            parent: read_shard(&mut input)?,
            children: [read_child(&mut input)?, read_child(&mut input)?],
            voters: BTreeMap::new(),
        };
        while input.expect_end().is_none() {
            let node = NodeId(input.read_u64()?);
            let replicas = [input.read_u64()?, input.read_u64()?].map(ReplicaId);
            split.voters.insert(node, replicas);
        }
        Some(split)
    }

    fn is_unchanged(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        (SPLIT.to_vec(), Some(self.encode()))
    }

    /// Builds the command after which the parent's replicas prepare the split.
    pub(crate) fn begin(&self, cluster: &Cluster) -> Command {
        Command {
            conditions: vec![
                (SPLIT.to_vec(), None),
                (MAP.to_vec(), Some(encode_shard_map(&cluster.map))),
            ],
            writes: vec![put(SPLIT, self.encode())],
        }
    }

    /// Builds the command that abandons a split that is not committed.
    pub(crate) fn cancel(&self) -> Command {
        debug_assert!(!self.is_committed(), "a committed split must complete");
        let key = SPLIT.to_vec();
        Command {
            conditions: vec![self.is_unchanged()],
            writes: vec![MetaWrite::Delete { key }],
        }
    }

    /// Builds the command that replaces the parent by its children in the map, and places their
    /// replicas on its nodes. `inherited` is the parent's record at [`inherited_record_key`].
    pub(crate) fn commit(&self, cluster: &Cluster, inherited: Option<&[u8]>) -> Option<Command> {
        let (map, _) = cluster.map.split(self.parent)?;
        let mut conditions = vec![
            self.is_unchanged(),
            no_new_replicas_precondition(cluster),
            (SETTINGS.to_vec(), Some(cluster.settings.encode())),
        ];
        let mut writes = vec![put(MAP, encode_shard_map(&map))];
        let (mut committed, mut next_replica) = (self.clone(), cluster.next_replica);
        for (replica, placed) in cluster.replicas.get(&self.parent)? {
            let key = replica_placement_storage_key(self.parent, *replica);
            conditions.push((key, Some(encode_replica_placement(*placed))));

            let replicas = [next_replica, next_replica + 1].map(ReplicaId);
            next_replica += 2;
            committed.voters.insert(placed.node, replicas);
            // An initial replica would start an empty group.
            let placed = PlacedReplica {
                node: placed.node,
                is_initial: false,
                leaving: false,
            };
            for (child, replica) in self.children.iter().zip(replicas) {
                let key = replica_placement_storage_key(child.id, replica);
                writes.push(put(&key, encode_replica_placement(placed)));
            }
        }
        for child in self.children {
            writes.extend(inherited.map(|it| put(&inherited_record_key(child.id), it.to_vec())));
        }
        writes.push(put(NEXT_REPLICA, next_replica.to_le_bytes().to_vec()));
        writes.push(put(SPLIT, committed.encode()));
        Some(Command { conditions, writes })
    }

    /// Builds the command that removes the parent's replicas, whose nodes then delete its data.
    pub(crate) fn finish(&self, cluster: &Cluster) -> Command {
        let replicas = cluster.replicas.get(&self.parent).into_iter().flatten();
        let keys = replicas.map(|(id, _)| replica_placement_storage_key(self.parent, *id));
        let keys = keys.chain([SPLIT.to_vec(), inherited_record_key(self.parent)]);
        let mut writes = Vec::from_iter(keys.map(|key| MetaWrite::Delete { key }));
        // Skipping an id fails every command that was built to place a replica of the parent.
        let next_replica = cluster.next_replica + 1;
        writes.push(put(NEXT_REPLICA, next_replica.to_le_bytes().to_vec()));
        Command {
            conditions: vec![self.is_unchanged(), no_new_replicas_precondition(cluster)],
            writes,
        }
    }
}

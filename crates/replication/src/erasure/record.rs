//! The record `erasure/CLUSTER` in the coordination store. It has no selector, because backups
//! include it. A restored cluster has another id, and so inherits the records of others.

use std::collections::BTreeSet;

use model::Failure;
use storage::MetaWrite;

use crate::codec::{Reader, Writer};
use crate::context::Context;
use crate::coordination::prefixed_coordination_store_key;
use crate::data_dir::random_nonzero_id;
use crate::raft::command::Command;

const VERSION: u8 = 1;

/// The progress of the latest erasure. Times are in ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasureRecord {
    /// A random number that tells it from earlier ones.
    pub id: u64,
    /// The time of the deletion.
    pub requested_ms: i64,
    /// When all nodes had made their pass.
    pub erased_from_nodes_ms: Option<i64>,
    /// The nonces of the cold objects that no replica used after that, and that still exist.
    pub unused_objects: Option<BTreeSet<u64>>,
    /// When only copies were left that an operator keeps.
    pub completed_ms: Option<i64>,
}

impl ErasureRecord {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            id: random_nonzero_id(),
            requested_ms: context.clock.now_ms(),
            erased_from_nodes_ms: None,
            unused_objects: None,
            completed_ms: None,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![VERSION]);
        out.write_u64(self.id);
        for time in [
            Some(self.requested_ms),
            self.erased_from_nodes_ms,
            self.completed_ms,
        ] {
            out.write_u64(time.unwrap_or(i64::MIN).cast_unsigned());
        }
        out.write_u8(self.unused_objects.is_some().into());
        (self.unused_objects.iter().flatten()).for_each(|nonce| out.write_u64(*nonce));
        out.0
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        input.read_u8().filter(|version| *version == VERSION)?;
        let id = input.read_u64()?;
        let mut read_time =
            || Some(Some(input.read_u64()?.cast_signed()).filter(|it| *it != i64::MIN));
        let (requested_ms, erased_from_nodes_ms, completed_ms) =
            (read_time()??, read_time()?, read_time()?);
        let has_objects = input.read_u8()? != 0;
        let nonces = input
            .0
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(u64::from_le_bytes);
        Some(Self {
            id,
            requested_ms,
            erased_from_nodes_ms,
            unused_objects: has_objects.then(|| nonces.collect()),
            completed_ms,
        })
    }
}

fn key(context: &Context) -> Result<Vec<u8>, Failure> {
    let key = format!("erasure/{:016x}", context.cluster_state()?.id);
    Ok(prefixed_coordination_store_key(key.as_bytes()))
}

pub(super) fn read(context: &Context) -> Result<Option<ErasureRecord>, Failure> {
    let invalid = || Failure::internal("the record of the erasure is invalid");
    let stored = context.store.meta_table().get(&key(context)?)?;
    (stored.map(|bytes| ErasureRecord::decode(&bytes).ok_or_else(invalid))).transpose()
}

/// Returns the time of the latest deletion in the clusters from which this one was restored.
pub(super) fn latest_inherited_deletion(context: &Context) -> Result<Option<i64>, Failure> {
    let prefix = prefixed_coordination_store_key(b"erasure/");
    let pairs = context.store.meta_table().scan_by_prefix(&prefix)?;
    let records = pairs.iter().filter_map(|(_, it)| ErasureRecord::decode(it));
    Ok(records.map(|it| it.requested_ms).max())
}

async fn commit(
    context: &Context,
    conditions: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    record: Option<&ErasureRecord>,
) -> Result<bool, Failure> {
    let key = key(context)?;
    let writes = Vec::from_iter(record.map(|it| MetaWrite::Put {
        key,
        value: it.encode(),
    }));
    context
        .commit_meta_command(&Command { conditions, writes })
        .await
}

pub(super) async fn replace(
    context: &Context,
    old: Option<&ErasureRecord>,
    new: Option<&ErasureRecord>,
) -> Result<bool, Failure> {
    commit(
        context,
        vec![(key(context)?, old.map(ErasureRecord::encode))],
        new,
    )
    .await
}

/// Begins an erasure of everything that has been deleted so far.
pub(crate) async fn begin(context: &Context) -> Result<(), Failure> {
    commit(context, Vec::new(), Some(&ErasureRecord::new(context)))
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_of_a_record_is_decoded() {
        let mut record = ErasureRecord {
            id: 7,
            requested_ms: 0,
            erased_from_nodes_ms: None,
            unused_objects: None,
            completed_ms: None,
        };
        let changes: [fn(&mut ErasureRecord); 5] = [
            |_| {},
            |it| it.erased_from_nodes_ms = Some(1),
            |it| it.unused_objects = Some([3, u64::MAX].into()),
            |it| it.unused_objects = Some([].into()),
            |it| it.completed_ms = Some(2),
        ];
        for change in changes {
            change(&mut record);
            assert_eq!(
                ErasureRecord::decode(&record.encode()),
                Some(record.clone())
            );
        }
        assert_eq!(ErasureRecord::decode(&record.encode()[..20]), None);
    }
}

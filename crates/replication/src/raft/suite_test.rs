//! Runs openraft's storage test suite against our log.
//!
//! The suite moves whole snapshots between state machines, so it uses a small in-memory one. The
//! real state machines belong to storage and have their own tests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use model::seam::fake::ManualClock;
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::alias::SnapshotOf;
use openraft::{EntryPayload, OptionalSend, StorageError};
use prometheus_client::registry::Registry;
use storage::log::{FaultyFiles, GroupId, LogConfig, Wal};

use super::encoding::AppliedMark;
use crate::raft::log_store::GroupLog;
use crate::raft::types::{Applied, RaftLogId, SnapshotMeta, StoredMembership, Types};

#[derive(Clone, Default)]
struct MemoryMachine {
    mark: AppliedMark,
    snapshot: Option<AppliedMark>,
}

impl RaftSnapshotBuilder<Types> for MemoryMachine {
    type SnapshotData = BTreeMap<u64, u64>;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, Self::SnapshotData>, io::Error> {
        Ok(empty_snapshot_at_applied_index(&self.mark))
    }
}

fn empty_snapshot_at_applied_index(mark: &AppliedMark) -> SnapshotOf<Types, BTreeMap<u64, u64>> {
    let meta = SnapshotMeta {
        last_log_id: mark.last,
        last_membership: mark.membership.clone(),
    };
    Snapshot {
        meta,
        snapshot: BTreeMap::new(),
    }
}

impl RaftStateMachine<Types> for MemoryMachine {
    type SnapshotData = BTreeMap<u64, u64>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        Ok((self.mark.last, self.mark.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            self.mark.last = Some(entry.log_id());
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.mark.membership =
                    StoredMembership::new(Some(entry.log_id()), membership.clone());
            }
            if let Some(responder) = responder {
                responder.send(Applied::Nothing);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.snapshot = Some(self.mark.clone());
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        _data: Self::SnapshotData,
    ) -> Result<(), io::Error> {
        self.mark = AppliedMark {
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.snapshot = Some(self.mark.clone());
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<Types, Self::SnapshotData>>, io::Error> {
        Ok(self.snapshot.as_ref().map(empty_snapshot_at_applied_index))
    }
}

struct TestStoreBuilder;

impl StoreBuilder<Types, GroupLog, MemoryMachine, ()> for TestStoreBuilder {
    async fn build(&self) -> Result<((), GroupLog, MemoryMachine), StorageError<Types>> {
        let files = Arc::new(FaultyFiles::new());
        let config = LogConfig {
            segment_bytes: 64 << 10,
            cache_bytes: 256,
            ..LogConfig::default()
        };
        let log = Wal::open(
            files,
            config,
            Arc::new(ManualClock::default()),
            &mut Registry::default(),
        );
        Ok((
            (),
            GroupLog::new(log.expect("opens"), GroupId(7)),
            MemoryMachine::default(),
        ))
    }
}

#[test]
fn openraft_storage_suite_passes_on_the_wal() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(Suite::test_all(TestStoreBuilder)).unwrap();
}

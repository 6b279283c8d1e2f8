//! Finds out when deleted samples have left all of a cluster's files, and reports what is left.
//!
//! Each storage node erases its own files; see `replication::erasure`. The first of them then moves
//! the [`ErasureRecord`] through these steps:
//!
//! 1. Two surveys in a row find that all nodes are done, and that no replica has moved. A transfer
//!    could otherwise carry samples from a node that has not responded yet to one that has.
//! 2. The cold objects that no replica uses now may have the samples. Later ones cannot.
//! 3. The erasure is complete once the collector has deleted those that no operator keeps.
//!
//! It deletes nothing itself.

mod status;
mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;

use cold_storage::ColdStorage;
use model::Failure;
use replication::{ErasureRecord, Replication};

use self::survey::NodeState;

/// The erasure as one node sees it.
pub struct Erasure {
    replication: Arc<Replication>,
    cold: Arc<ColdStorage>,
}

/// The cold objects that may have deleted samples.
#[derive(Debug)]
struct Remains {
    nonces: BTreeSet<u64>,
    /// The number that the collector is going to delete by itself.
    collectable: usize,
    /// The number that each snapshot keeps.
    pinned: Vec<(String, usize)>,
}

impl Erasure {
    /// Makes this node respond to surveys.
    pub fn new(replication: Arc<Replication>, cold: Arc<ColdStorage>) -> Self {
        survey::respond_to_surveys(&replication);
        Self { replication, cold }
    }

    /// Records the progress of erasures whenever this is the first storage node, forever.
    pub async fn run(&self) -> ! {
        loop {
            tokio::time::sleep(self.replication.maintenance_interval() / 2).await;
            if let Err(error) = self.advance().await {
                tracing::debug!(%error, "an erasure waits");
            }
        }
    }

    async fn advance(&self) -> Result<(), Failure> {
        let replication = &self.replication;
        let Some(old) = replication
            .erasure_record()?
            .filter(|it| it.completed_ms.is_none())
        else {
            return Ok(());
        };
        if replication.storage_members()?.first().map(|it| it.0) != Some(replication.node_id()) {
            return Ok(());
        }

        let mut new = old.clone();
        let now = || Some(replication.cluster_wall_clock().now_ms());
        let nodes = survey::query_storage_nodes(replication, &old).await?;
        if old.erased_from_nodes_ms.is_none() {
            let second = survey::query_storage_nodes(replication, &old).await?;
            if survey::have_all_nodes_erased(&nodes, &second) {
                new.erased_from_nodes_ms = now();
            }
        } else {
            // This replica has the first step, and so all entries of the catalog from before it.
            let remains = self.find_remains(&old, &nodes)?;
            new.completed_ms = now().filter(|_| remains.collectable == 0);
            new.unused_objects = Some(remains.nonces);
        }

        if new != old
            && replication
                .replace_erasure_record(Some(&old), Some(&new))
                .await?
            && new.completed_ms.is_some()
        {
            tracing::info!("the erasure of deleted samples is complete");
        }
        Ok(())
    }

    /// An object that only an unreachable node uses counts as unused until that node responds.
    fn find_remains(
        &self,
        record: &ErasureRecord,
        nodes: &[NodeState],
    ) -> Result<Remains, Failure> {
        let used = survey::used_objects(nodes);
        let mut objects = self.cold.list_objects()?;
        objects.retain(|it| {
            !used.contains(&it.nonce)
                && (record.unused_objects.as_ref()).is_none_or(|all| all.contains(&it.nonce))
        });
        let nonces = objects.iter().map(|it| it.nonce).collect();

        // Adopted objects are deleted only with an operator's permission.
        let owner = self.replication.cold_storage_owner()?;
        objects.retain(|it| it.owner == owner);
        let pins = self.replication.pinned_cold_objects()?;
        let is_pinned = |hash| pins.iter().any(|(_, hashes)| hashes.contains(&hash));
        let count_in = |hashes: &BTreeSet<u128>| {
            objects
                .iter()
                .filter(|it| hashes.contains(&it.file.hash))
                .count()
        };
        let pinned = pins
            .iter()
            .map(|(name, hashes)| (name.clone(), count_in(hashes)));
        Ok(Remains {
            nonces,
            collectable: objects.iter().filter(|it| !is_pinned(it.file.hash)).count(),
            pinned: pinned.filter(|(_, count)| *count > 0).collect(),
        })
    }
}

//! Finds out when deleted samples have left all of a cluster's files, and reports what is left.
//!
//! A deletion requests a round of erasure; see `progress`. Any storage node begins it, and each
//! erases its own files; see `replication::erasure`. The first of them then takes these steps:
//!
//! 1. Two surveys in a row find that all nodes are done, and that no replica has moved. A transfer
//!    could otherwise carry samples from a node that has not responded yet to one that has.
//! 2. The cold objects that no replica uses now may have the samples. Later ones cannot.
//! 3. The round is complete once the collector has deleted those that no operator keeps.
//!
//! It deletes nothing itself.

mod progress;
mod status;
mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;

use cold_storage::ColdStorage;
use model::Failure;
use replication::{ErasureRequest, Replication};

use self::progress::{Progress, UnusedObjects};
use self::survey::NodeState;

/// The erasure as one node sees it.
pub struct Erasure {
    replication: Arc<Replication>,
    cold: Arc<ColdStorage>,
}

/// A key of the coordination store, and its value or `None` for its absence.
type Record = (Vec<u8>, Option<Vec<u8>>);

/// What this node's replica of the meta group has, which may lag.
struct Stored {
    request: Option<ErasureRequest>,
    progress: Progress,
    request_record: Record,
    progress_record: Record,
}

/// The name of a snapshot, and the nonces of the unused objects that are kept for it.
type Pin = (String, BTreeSet<u64>);

impl Erasure {
    /// Makes this node respond to surveys.
    pub fn new(replication: Arc<Replication>, cold: Arc<ColdStorage>) -> Self {
        survey::respond_to_surveys(&replication);
        Self { replication, cold }
    }

    /// Begins erasures and records their progress, forever.
    pub async fn run(&self) -> ! {
        loop {
            tokio::time::sleep(self.replication.maintenance_interval() / 2).await;
            if let Err(error) = self.advance().await {
                tracing::debug!(%error, "an erasure waits");
            }
        }
    }

    fn read(&self) -> Result<Stored, Failure> {
        let (keys, store) = (
            self.replication.erasure_keys()?,
            self.replication.coordinator(),
        );
        let (request, progress) = (store.get(&keys.request)?, store.get(&keys.progress)?);
        let decoded = progress.as_deref().map(serde_json::from_slice).transpose();
        let invalid =
            |error| Failure::internal(format!("the progress of the erasure is invalid: {error}"));
        Ok(Stored {
            request: request.as_deref().map(ErasureRequest::decode).transpose()?,
            progress: decoded.map_err(invalid)?.unwrap_or_default(),
            request_record: (keys.request, request),
            progress_record: (keys.progress, progress),
        })
    }

    async fn advance(&self) -> Result<(), Failure> {
        let replication = &self.replication;
        let members = replication.storage_members()?;
        let Some(position) = members.iter().position(|it| it.0 == replication.node_id()) else {
            return Ok(());
        };
        let stored = self.read()?;
        if let Some(time_ms) = self.find_unrequested_deletion(&stored)? {
            return replication.request_erasure(time_ms).await;
        }

        let mut progress = stored.progress.clone();
        if position == 0 && progress.has_incomplete_round() {
            self.survey_progress(&mut progress).await?;
        }
        if let Some(request) = stored.request {
            progress.begin_round(request);
        }
        if progress == stored.progress {
            return Ok(());
        }

        let keys = replication.erasure_keys()?;
        let pass = (progress.round_on_nodes()).map(|it| ErasureRequest {
            id: it.request_id,
            time_ms: it.requested_ms,
        });
        let writes = vec![
            (
                keys.progress,
                Some(serde_json::json!(progress).to_string().into_bytes()),
            ),
            (keys.pass, pass.map(|it| it.encode())),
        ];
        // The request may be older than that of a round unless it is still current.
        let mut expected = vec![stored.progress_record];
        expected.extend(
            (progress.next_number() != stored.progress.next_number())
                .then_some(stored.request_record),
        );
        let number = |progress: &Progress| progress.complete_round().map(|it| it.number);
        if replication
            .coordinator()
            .compare_and_set(expected, writes)
            .await?
            && number(&progress) != number(&stored.progress)
        {
            tracing::info!(
                round = number(&progress),
                "an erasure of deleted samples is complete"
            );
        }
        Ok(())
    }

    /// Returns the time of deletions that no request covers: those that were stored without one,
    /// those of a call that has failed, or of the cluster from whose backup this one was restored.
    fn find_unrequested_deletion(&self, stored: &Stored) -> Result<Option<i64>, Failure> {
        let replication = &self.replication;
        match stored.request {
            Some(request)
                if (stored.progress.round_for(request)).is_none_or(|it| it.erased_ms.is_none()) =>
            {
                return Ok(None);
            }
            Some(_) => {}
            None => {
                let records =
                    (replication.coordinator()).list_entries_with_key_prefix(b"erasure/")?;
                let requests = records
                    .iter()
                    .filter_map(|(_, it)| ErasureRequest::decode(it).ok());
                if let Some(time_ms) = requests.map(|it| it.time_ms).max() {
                    return Ok(Some(time_ms));
                }
            }
        }
        let has_deletions =
            (replication.ready_shard_storage().iter()).any(|it| it.has_unpurged_deletions());
        Ok(has_deletions.then(|| replication.cluster_wall_clock().now_ms()))
    }

    async fn survey_progress(&self, progress: &mut Progress) -> Result<(), Failure> {
        let replication = &self.replication;
        let now = || replication.cluster_wall_clock().now_ms();
        let pass = progress.round_on_nodes().map(|it| it.request_id);
        let query = async || {
            Ok::<_, Failure>(
                survey::query_nodes(replication, replication.storage_members()?, pass, None).await,
            )
        };
        let nodes = query().await?;
        // This replica has recorded that these rounds have left the nodes, so it has all earlier
        // entries of the catalog too. That is not true of the round below yet.
        progress.record_unused_objects(&self.find_unused_objects(&nodes)?.0, now());
        if survey::have_all_nodes_erased(&nodes, &nodes)
            && survey::have_all_nodes_erased(&nodes, &query().await?)
        {
            progress.record_that_nodes_are_done(now());
        }
        Ok(())
    }

    /// An object that only an unreachable node uses counts as unused until that node responds.
    fn find_unused_objects(
        &self,
        nodes: &[NodeState],
    ) -> Result<(UnusedObjects, Vec<Pin>), Failure> {
        let used = survey::used_objects(nodes);
        let mut objects = self.cold.list_objects()?;
        objects.retain(|it| !used.contains(&it.nonce));
        let all = objects.iter().map(|it| it.nonce).collect();

        // Adopted objects are deleted only with an operator's permission.
        let owner = self.replication.cold_storage_owner()?;
        objects.retain(|it| it.owner == owner);
        let mut collectable = BTreeSet::from_iter(objects.iter().map(|it| it.nonce));
        let mut pins = Vec::new();
        for (name, hashes) in self.replication.pinned_cold_objects()? {
            let pinned = objects.iter().filter(|it| hashes.contains(&it.file.hash));
            let nonces = BTreeSet::from_iter(pinned.map(|it| it.nonce));
            collectable = &collectable - &nonces;
            pins.push((name, nonces));
        }
        Ok((UnusedObjects { all, collectable }, pins))
    }
}

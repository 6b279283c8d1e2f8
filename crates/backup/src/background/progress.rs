//! Reports how much of a restore is left, protects its backup from pruning, and records its end.

use std::sync::{Arc, Weak};

use futures::future::join_all;
use model::Failure;
use model::seam::BoxFuture;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::outcomes::delete_outcomes;
use super::{BackgroundRestore, CHECK_INTERVAL, Overrides, REOPEN_INTERVAL, RestoreSource};
use crate::marker::{Activity, Marker, finish_markers};
use crate::staging::run_blocking;

const REQUEST: &str = "restore-progress";

/// What one node has left.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct NodeProgress {
    files: usize,
    bytes: u64,
    problem: Option<String>,
    /// The placement of replicas and the number of installed snapshots, once the node has durably
    /// completed all its replicas.
    completed: Option<(u64, u64)>,
}

struct ProgressResponder(Weak<BackgroundRestore>);

impl Responder for ProgressResponder {
    fn respond(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async {
            let stopping = || Failure::unavailable("it is stopping", CHECK_INTERVAL);
            let restore = self.0.upgrade().ok_or_else(stopping)?;
            let progress = run_blocking(move || restore.measure_own_progress()).await?;
            Ok(serde_json::json!(progress).to_string().into_bytes())
        })
    }
}

pub(super) fn respond_to_peers(restore: &Arc<BackgroundRestore>) {
    let responder = Arc::new(ProgressResponder(Arc::downgrade(restore)));
    (restore.replication.coordinator()).register_peer_request_handler(REQUEST, responder);
}

/// Returns whether two consecutive responses of all nodes prove that none has a pending file. A
/// transfer could carry one from a node that has not responded yet to one that has.
fn is_complete(first: &[(String, NodeProgress)], second: &[(String, NodeProgress)]) -> bool {
    let placement = |(_, node): &(_, NodeProgress)| node.completed.map(|(placement, _)| placement);
    let expected = first.first().and_then(placement);
    expected.is_some() && first == second && first.iter().all(|it| placement(it) == expected)
}

fn describe(backup: &str, nodes: &[(String, NodeProgress)]) -> String {
    let files: usize = nodes.iter().map(|(_, node)| node.files).sum();
    let mib = nodes
        .iter()
        .map(|(_, node)| node.bytes)
        .sum::<u64>()
        .div_ceil(1 << 20);
    let mut text = format!(
        "The backup {backup} is still being restored: the nodes have yet to download {files} day files ({mib} MiB). Queries of those days fail, and backups wait."
    );
    for (name, NodeProgress { problem, .. }) in nodes {
        text.extend(
            problem
                .iter()
                .map(|problem| format!(" Node {name}: {problem}.")),
        );
    }
    text
}

impl BackgroundRestore {
    fn measure_own_progress(&self) -> NodeProgress {
        let replicas = (self.replication).placement_and_installs_if_replicas_are_ready();
        let pending = self.pending_files();
        let downloads = self.downloads.lock();
        let is_complete = pending.is_empty() && !downloads.needs_flush;
        let obstacle = replicas.as_ref().err().filter(|_| is_complete);
        NodeProgress {
            files: pending.len(),
            bytes: pending.iter().map(|it| it.file.whole_id().size).sum(),
            problem: (downloads.problem()).or(obstacle.map(|failure| failure.message.clone())),
            completed: replicas.ok().filter(|_| is_complete),
        }
    }

    async fn query_all_nodes(&self) -> Result<Vec<(String, NodeProgress)>, Failure> {
        let coordinator = self.replication.coordinator();
        let query = async |(node, name)| {
            let response = coordinator
                .send_request_to_node(node, REQUEST, Vec::new())
                .await;
            let decoded = (response.map_err(|failure| failure.message))
                .and_then(|it| serde_json::from_slice(&it).map_err(|error| error.to_string()));
            let unknown = |problem| NodeProgress {
                problem: Some(problem),
                ..NodeProgress::default()
            };
            (name, decoded.unwrap_or_else(unknown))
        };
        let nodes = self.replication.storage_members()?;
        Ok(join_all(Vec::from_iter(nodes.into_iter().map(query))).await)
    }

    pub(super) async fn watch_progress(&self, overrides: &Overrides<'_>) -> ! {
        tokio::join!(
            self.report_progress(overrides),
            self.protect_backup(overrides)
        )
        .0
    }

    async fn report_progress(&self, overrides: &Overrides<'_>) -> ! {
        loop {
            self.pending_files.set(self.pending_files().len() as i64);
            let message = self
                .check_progress(overrides)
                .await
                .unwrap_or_else(|failure| {
                    Some(format!(
                        "A backup is still being restored, and its progress is unknown: {}.",
                        failure.message
                    ))
                });
            self.replication.set_restore_progress(message);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns what the status shows, unless the restore is complete.
    async fn check_progress(&self, overrides: &Overrides<'_>) -> Result<Option<String>, Failure> {
        let Some(RestoreSource { backup, .. }) = self.source(overrides)? else {
            return Ok(None);
        };
        self.replication.publish_restore_source().await?;
        self.flush_when_idle().await?;
        let nodes = self.query_all_nodes().await?;
        if !is_complete(&nodes, &nodes) || !is_complete(&nodes, &self.query_all_nodes().await?) {
            return Ok(Some(describe(&backup, &nodes)));
        }
        delete_outcomes(&self.replication.coordinator()).await?;
        self.replication.complete_restore().await?;
        tracing::info!(backup, "the restore is complete");
        Ok(None)
    }

    /// Keeps a marker in the repository while the cluster may need the backup.
    async fn protect_backup(&self, overrides: &Overrides<'_>) -> ! {
        let (mut marker, mut last_attempt) = (None::<Marker>, None::<Instant>);
        loop {
            match self.source(overrides) {
                Ok(Some(source))
                    if marker.is_none()
                        && last_attempt.is_none_or(|at| at.elapsed() >= REOPEN_INTERVAL) =>
                {
                    let is_first = last_attempt.replace(Instant::now()).is_none();
                    match self.take_over_marker(source).await {
                        Ok(created) => marker = Some(created),
                        Err(failure) if is_first => {
                            tracing::warn!(error = %failure, "the backup is not protected from pruning during this restore")
                        }
                        Err(failure) => {
                            tracing::debug!(error = %failure, "failed to write a marker")
                        }
                    }
                }
                Ok(None) => {
                    if let Some(marker) = marker.take() {
                        marker.finish().await;
                    }
                }
                // The report of the progress has the error.
                Ok(Some(_)) | Err(_) => {}
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn take_over_marker(&self, source: RestoreSource) -> Result<Marker, Failure> {
        let repository = self.open_repository(&source.settings)?;
        let activity = Activity::Restore(source.backup);
        let marker = Marker::create_auto_renewed_marker(&repository, &activity, &[]).await?;
        if let Some(key) = source.marker_key {
            finish_markers(&repository, &key).await;
        }
        Ok(marker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_is_complete_only_if_all_nodes_are_and_no_replica_has_moved() {
        let nodes = |completed: [Option<(u64, u64)>; 2]| {
            completed.map(|completed| {
                let progress = NodeProgress {
                    completed,
                    ..NodeProgress::default()
                };
                (String::new(), progress)
            })
        };
        let done = nodes([Some((1, 5)), Some((1, 6))]);
        assert!(is_complete(&done, &done));
        assert!(!is_complete(&done, &nodes([Some((1, 5)), Some((1, 7))])));
        for unfinished in [[Some((1, 5)), None], [Some((1, 5)), Some((2, 6))]].map(nodes) {
            assert!(!is_complete(&unfinished, &unfinished));
        }
        assert!(!is_complete(&[], &[]));
    }
}

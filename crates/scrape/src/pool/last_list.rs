//! Keeps a job's last complete list of targets on disk and on other nodes, for a restart while
//! discovery is down, and reports how complete the current list is.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use discovery::Discovery;
use tokio::time::Instant;

use super::target_updates::scrape_target_content_hash;
use super::{Origin, Pool, State};
use crate::list_copies::{SavedList, fetch_newest_copy, send_copy};
use crate::sharding::{CoordinationStore, ListGaps};
use crate::state_file::{self, run_blocking};
use crate::target::rebuild_target_from_discovered_labels;

/// The interval between checks of the list. A list must also stay worse for this long before other
/// nodes get its targets, because a reload makes it incomplete for a moment.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long discovery may take without an error before the saved list is used. An ordinary start
/// does not use it, because it would report targets that are gone as down.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum time between two writes of a job's list.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

impl Pool {
    /// Returns what this node's list of the job's targets lacks.
    pub(crate) fn list_gaps(&self) -> ListGaps {
        let state = self.state.lock();
        if state.discovery_fingerprint.is_none() {
            let sources = state
                .discovery_node
                .map_or(self.job_config().discovery.len(), |_| 0);
            return ListGaps { sources, parts: 0 };
        }

        let unreported = state
            .groups
            .iter()
            .filter(|groups| groups.is_none())
            .count();
        let parts = state.missing_parts.iter().map(Vec::len).sum();
        match state.has_all_targets {
            false => ListGaps {
                sources: unreported,
                parts,
            },
            // Nodes that share discovery copy the list from each other, so none has a better one.
            true if self.uses_shared_discovery() => ListGaps::default(),
            true => ListGaps {
                sources: 0,
                parts: parts + unreported,
            },
        }
    }

    /// Publishes the gaps of the list, and saves or restores it, until the job is stopped.
    pub(super) async fn maintain_target_list(self: Arc<Self>) {
        let started = Instant::now();
        let mut changes = self.changes.subscribe();
        let (mut published, mut confirmed_at) = (self.list_gaps(), started);
        let (mut next_restore, mut next_save) = (started, started);

        while !self.stopped.is_cancelled() {
            if Instant::now() >= next_restore && self.needs_saved_list(started.elapsed()) {
                self.restore_target_list().await;
                // The nodes with a copy may be unreachable for now.
                next_restore = Instant::now() + RESTORE_TIMEOUT;
            }
            let gaps = self.list_gaps();
            if gaps <= published || confirmed_at.elapsed() >= 2 * CHECK_INTERVAL {
                (published, confirmed_at) = (gaps, Instant::now());
                self.shared.share.set_list_gaps(self.id, gaps);
            }
            if Instant::now() >= next_save && self.save_target_list().await {
                next_save = Instant::now() + SAVE_INTERVAL;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = self.stopped.cancelled() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
        self.write_list_file(None).await;
    }

    /// Returns `None` if the list is not saved, which a static one need not be.
    fn list_path(&self) -> Option<PathBuf> {
        let dir = self.shared.options.state_dir.as_ref()?;
        let is_static = |source: &Discovery| matches!(source, Discovery::Static(_));
        (!self.job_config().discovery.iter().all(is_static))
            .then(|| dir.join(format!("targets-{:016x}", self.id)))
    }

    fn needs_saved_list(&self, waited: Duration) -> bool {
        let state = self.state.lock();
        !state.has_all_targets
            && state.discovery_fingerprint.is_some()
            // A running peer's list is newer.
            && (state.has_tried_peers || !self.uses_shared_discovery())
            && (waited >= RESTORE_TIMEOUT || state.lacks_known_part() || state.has_discovery_failed_for(Duration::ZERO))
    }

    async fn read_saved_list(&self, fingerprint: u64) -> Option<SavedList> {
        let path = self.list_path()?;
        let own = run_blocking(move || state_file::read_value::<SavedList>(&path)).await.unwrap_or_else(|error| {
            tracing::error!(job = %self.pool_shared.name, %error, "failed to read the saved list of targets");
            None
        });
        match own.filter(|list| list.0 == fingerprint) {
            None => fetch_newest_copy(&self.shared, self.id, fingerprint).await,
            own => own,
        }
    }

    async fn restore_target_list(&self) {
        let job = self.job_config();
        let fingerprint = self.job_config_fingerprint();
        let list = self.read_saved_list(fingerprint).await;

        let mut state = self.state.lock();
        if state.has_all_targets || state.discovery_fingerprint != Some(fingerprint) {
            return;
        }
        let targets = match list {
            Some((_, targets)) => {
                tracing::warn!(job = %job.job_name, targets = targets.len(), "discovery has no complete result; using the saved list of targets");
                targets
            }
            None if state.awaits_source(None) => return,
            // Nobody knows the targets of the missing parts, so this list is the best there is.
            None => Vec::new(),
        };
        for (source, labels) in targets {
            if state.awaits_target(source, &labels)
                && let Some(target) = rebuild_target_from_discovered_labels(&labels, &job)
            {
                let hash = scrape_target_content_hash(&target);
                self.upsert_target(
                    &mut state,
                    target,
                    hash,
                    Origin {
                        source,
                        is_inherited: true,
                    },
                );
            }
        }
        state.has_all_targets = true;
        drop(state);
        self.sync_targets();
    }

    /// A node that receives only its own targets has none, because it would get old. The targets of
    /// a job above `target_limit` must not be scraped after a restart either.
    fn list_to_save(&self, state: &State) -> Option<SavedList> {
        let targets = state
            .discovered
            .values()
            .map(|entry| (entry.origin.source, entry.target.discovered.lock().clone()));
        (state.has_all_targets && self.pool_shared.job_wide_scrape_error().is_none())
            .then(|| (self.job_config_fingerprint(), targets.collect()))
    }

    /// Whether this node has a current list from discovery, and is the one to send it.
    fn sends_list_copies(&self, store: &dyn CoordinationStore) -> bool {
        // If every node discovers, the owner of any bucket has the best list.
        let owner = self.shared.share.owned_buckets().target_owner(self.id, 0);
        self.list_path().is_some()
            && (self.uses_shared_discovery() || owner == Some(store.node_id()))
            && self.has_working_discovery()
            && {
                let state = self.state.lock();
                state.discovery_fingerprint.is_some() && state.has_all_targets
            }
    }

    /// Keeps the copies on the nodes without the job up to date, until the job is stopped.
    pub(super) async fn send_list_copies(self: Arc<Self>, store: Arc<dyn CoordinationStore>) {
        let has_job = |node| {
            self.shared
                .share
                .owned_buckets()
                .may_have_job(node, self.id)
        };
        let peers = || {
            store
                .reachable_nodes()
                .into_iter()
                .filter(|node| *node != store.node_id())
        };
        let mut sent_versions = HashMap::new();
        while !self.stopped.is_cancelled() {
            let mut pause = CHECK_INTERVAL;
            if self.sends_list_copies(&*store) {
                let version = *self.changes.borrow();
                let outdated: Vec<_> = peers()
                    .filter(|node| !has_job(*node) && sent_versions.get(node) != Some(&version))
                    .collect();
                if !outdated.is_empty() {
                    let list = self.list_to_save(&self.state.lock());
                    let copy = list.map(|list| (self.shared.clock.now_ms(), list));
                    let keepers = send_copy(&*store, outdated, self.id, copy).await;
                    sent_versions.extend(keepers.into_iter().map(|node| (node, version)));
                    pause = SAVE_INTERVAL;
                }
            } else {
                // Another node may replace the copies meanwhile.
                sent_versions.clear();
            }
            tokio::select! {
            () = self.stopped.cancelled() => {}
            () = tokio::time::sleep(pause) => {}
            }
        }

        // Nodes that remove the job at the same time need a moment to publish that.
        tokio::time::sleep(CHECK_INTERVAL).await;
        if self.list_path().is_some() && !store.reachable_nodes().into_iter().any(has_job) {
            send_copy(&*store, peers().collect(), self.id, None).await;
        }
    }

    /// Saves the list if it has changed. Returns whether that was attempted.
    pub(crate) async fn save_target_list(&self) -> bool {
        let version = Some(*self.changes.borrow());
        let list = {
            let state = self.state.lock();
            let is_waiting = !state.has_all_targets && state.discovery_node.is_none();
            if is_waiting || state.saved_version == version || self.list_path().is_none() {
                return false;
            }
            self.list_to_save(&state)
        };
        if self.write_list_file(list).await {
            self.state.lock().saved_version = version;
        }
        true
    }

    /// Replaces or deletes the file. Returns whether that succeeded.
    async fn write_list_file(&self, list: Option<SavedList>) -> bool {
        let Some(path) = self.list_path() else {
            return true;
        };
        // A shutdown waits for this task before it saves the list again.
        let written = self
            .shared
            .tasks
            .spawn_blocking(move || state_file::replace_value(&path, list));
        let outcome = written.await.unwrap_or_else(|error| Err(error.into()));
        if let Err(error) = &outcome {
            tracing::warn!(job = %self.pool_shared.name, %error, "failed to save the list of targets");
        }
        outcome.is_ok()
    }
}

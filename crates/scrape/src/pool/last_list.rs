//! Keeps a job's last complete list of targets on disk, for a restart while discovery is down, and
//! reports how complete the current list is.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use discovery::Discovery;
use model::Labels;
use model::wire::Wire;
use tokio::time::Instant;

use super::target_updates::scrape_target_content_hash;
use super::{Origin, Pool};
use crate::sharding::ListGaps;
use crate::state_file::{self, Reader, run_blocking};
use crate::target::rebuild_target_from_discovered_labels;

/// The interval between checks of the list. A list must also stay worse for this long before other
/// nodes get its targets, because a reload makes it incomplete for a moment.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long discovery may take without an error before the saved list is used. An ordinary start
/// does not use it, because it would report targets that are gone as down.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum time between two writes of a job's list.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// The job's fingerprint, and each target's discovery source and labels before relabelling.
type SavedList = (u64, Vec<(Option<usize>, Labels)>);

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
        let parts = state.missing_parts.iter().sum();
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
        let (mut may_restore, mut next_save) = (true, started);

        while !self.stopped.is_cancelled() {
            if may_restore && self.needs_saved_list(started.elapsed()) {
                may_restore = false;
                self.restore_target_list().await;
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
            && (waited >= RESTORE_TIMEOUT || state.has_discovery_failed_for(Duration::ZERO))
    }

    async fn restore_target_list(&self) {
        let Some(path) = self.list_path() else { return };
        let job = self.job_config();
        let read = move || {
            Reader::open(&path)?
                .map(|mut reader| reader.read_record(SavedList::read_from))
                .transpose()
        };
        let targets = match run_blocking(read).await {
            Ok(Some((fingerprint, targets))) if fingerprint == self.job_config_fingerprint() => {
                targets
            }
            Ok(_) => return,
            Err(error) => {
                tracing::error!(job = %job.job_name, %error, "failed to read the saved list of targets");
                return;
            }
        };

        let mut state = self.state.lock();
        if state.has_all_targets || state.discovery_fingerprint.is_none() {
            return;
        }
        tracing::warn!(job = %job.job_name, targets = targets.len(), "discovery has no result; using the saved list of targets");
        for (source, labels) in targets {
            if state.awaits_source(source)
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

    /// Saves the list if it has changed. Returns whether that was attempted.
    pub(crate) async fn save_target_list(&self) -> bool {
        let version = Some(*self.changes.borrow());
        let list = {
            let state = self.state.lock();
            let is_waiting = !state.has_all_targets && state.discovery_node.is_none();
            if is_waiting || state.saved_version == version || self.list_path().is_none() {
                return false;
            }
            let targets = state
                .discovered
                .values()
                .map(|entry| (entry.origin.source, entry.target.discovered.lock().clone()));
            // A node that receives only its own targets deletes its list, which would get old. The
            // targets of a job above `target_limit` must not be scraped after a restart either.
            (state.has_all_targets && self.pool_shared.job_wide_scrape_error().is_none())
                .then(|| (self.job_config_fingerprint(), targets.collect()))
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
        let written = self.shared.tasks.spawn_blocking(move || {
            let Some(list) = list else {
                return state_file::remove(&path);
            };
            let mut record = Vec::new();
            list.write_to(&mut record);
            let temporary = path.with_extension("tmp");
            state_file::write_records(&temporary, [record])?;
            std::fs::rename(temporary, path)
        });
        let outcome = written.await.unwrap_or_else(|error| Err(error.into()));
        if let Err(error) = &outcome {
            tracing::warn!(job = %self.pool_shared.name, %error, "failed to save the list of targets");
        }
        outcome.is_ok()
    }
}

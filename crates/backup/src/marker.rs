//! Markers, by which backups, restores and pruning announce themselves to each other.
//!
//! Everybody writes a marker first and then looks for those of the others, so of two concurrent processes at least one sees the
//! other. That needs no conditional writes, which not every server has, and a process that dies leaves no lock behind.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use model::Failure;
use tokio::task::JoinHandle;

use crate::Repository;
use crate::manifest::BACKUPS;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A process whose marker was not renewed for this long has died.
pub(crate) const EXPIRY: Duration = Duration::from_secs(900);
/// Earlier versions delete no object while any key has this suffix.
const SUFFIX: &str = ".running";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// A backup of the cluster with this id, which earlier versions do not state.
    Backup(Option<String>),
    /// A restore of the backup with this name.
    Restore(String),
    /// The deletion of the objects whose keys are the lines of the marker.
    Prune,
}

impl Activity {
    fn new_key(&self) -> String {
        let description = match self {
            Self::Backup(None) => String::new(),
            Self::Backup(Some(cluster_id)) => format!("backup.{cluster_id}"),
            Self::Restore(name) => format!("restore.{name}"),
            Self::Prune => "prune.objects".to_owned(),
        };
        format!("{BACKUPS}/{:016x}.{description}{SUFFIX}", RandomState::new().hash_one(0))
    }

    fn of_key(key: &str) -> Option<Self> {
        Some(match key.strip_suffix(SUFFIX)?.splitn(3, '.').collect::<Vec<_>>()[..] {
            [_, "backup", cluster_id] => Self::Backup(Some(cluster_id.to_owned())),
            [_, "restore", name] => Self::Restore(name.to_owned()),
            [_, "prune", _] => Self::Prune,
            _ => Self::Backup(None),
        })
    }
}

/// This process's marker. It is renewed until it is released or dropped.
pub(crate) struct Marker {
    repository: Repository,
    key: String,
    content: Vec<u8>,
    renewal: JoinHandle<()>,
}

impl Marker {
    pub(crate) async fn create(
        repository: &Repository,
        activity: &Activity,
        lines: &[String],
    ) -> Result<Self, Failure> {
        let key = activity.new_key();
        let content = (lines.join("\n") + "\n").into_bytes();
        repository.put(&key, content.clone()).await?;

        let renewal = tokio::spawn(renew_periodically(repository.clone(), key.clone(), content.clone()));
        Ok(Self { repository: repository.clone(), key, content, renewal })
    }

    /// Writes the marker again, in case it has expired while the process or the storage was stalled.
    pub(crate) async fn renew(&self) -> Result<(), Failure> {
        self.repository.put(&self.key, self.content.clone()).await
    }

    /// The keys and activities of the other processes.
    pub(crate) async fn others(&self) -> Result<Vec<(String, Activity)>, Failure> {
        running(&self.repository, &self.key).await
    }

    pub(crate) async fn release(self) {
        self.renewal.abort();
        if let Err(failure) = self.repository.delete(&self.key).await {
            tracing::warn!(%failure, "unused objects are kept until this marker expires");
        }
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

async fn renew_periodically(repository: Repository, key: String, content: Vec<u8>) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if let Err(failure) = repository.put(&key, content.clone()).await {
            tracing::warn!(%failure, "failed to renew a marker");
        }
    }
}

/// The markers besides `recent_key`, an object that was just written and so has the storage's time. Deletes the expired ones.
pub(crate) async fn running(
    repository: &Repository,
    recent_key: &str,
) -> Result<Vec<(String, Activity)>, Failure> {
    let mut objects = repository.list(BACKUPS).await?;
    let now_ms = objects.remove(recent_key).map_or(0, |object| object.modified_ms);

    let mut running = Vec::new();
    for (key, object) in objects {
        let Some(activity) = Activity::of_key(&key) else { continue };
        if now_ms - object.modified_ms <= EXPIRY.as_millis() as i64 {
            running.push((key, activity));
        } else if let Err(failure) = repository.delete(&key).await {
            tracing::warn!(%failure, "ignoring an expired marker");
        }
    }
    Ok(running)
}

//! Marker objects, through which concurrent backups, restores and prunes detect each other.
//!
//! Each process writes its marker before it lists the others, so of two concurrent processes at
//! least one sees the other. This needs no conditional writes, which some servers lack, and a
//! process that dies leaves no lock behind.
//!
//! Marker ages are measured with the storage's clock, which can jump. A marker that looks expired
//! therefore first gets an expiry note (a separate object), and counts as running until it has also
//! stayed unchanged for a grace period after the note. A single clock jump cannot shorten both
//! waits.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use bucket::ObjectInfo;
use model::Failure;
use tokio::task::JoinHandle;

use crate::Repository;
use crate::manifest::BACKUPS;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// How long a marker may go without renewal before it looks expired and its process is suspected to
/// have died.
pub(crate) const MARKER_EXPIRY: Duration = Duration::from_secs(900);
/// A backup, restore or prune process is considered dead if its marker object is not renewed for
/// this long after the marker was recorded as expired (by an expiry note).
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(180);
const NOTE_SUFFIX: &str = ".expired";
/// The key of a probe object whose modification time reveals the current time of the storage's
/// clock.
const CLOCK_PROBE: &str = "backups/clock-probe";
/// The key suffix of marker objects. Earlier Isobar versions delete no objects while any key has
/// this suffix.
const MARKER_SUFFIX: &str = ".running";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The process is backing up the cluster with this id. Earlier Isobar versions do not record
    /// the id.
    Backup(Option<String>),
    /// The process is restoring the backup with this name.
    Restore(String),
    /// The process is deleting unused objects, whose keys are listed in its marker, one per line.
    Prune,
}

impl Activity {
    fn new_marker_key(&self) -> String {
        let description = match self {
            Self::Backup(None) => String::new(),
            Self::Backup(Some(cluster_id)) => format!("backup.{cluster_id}"),
            Self::Restore(name) => format!("restore.{name}"),
            Self::Prune => "prune.objects".to_owned(),
        };
        format!(
            "{BACKUPS}/{:016x}.{description}{MARKER_SUFFIX}",
            RandomState::new().hash_one(0)
        )
    }

    fn from_marker_key(key: &str) -> Option<Self> {
        Some(
            match key
                .strip_suffix(MARKER_SUFFIX)?
                .splitn(3, '.')
                .collect::<Vec<_>>()[..]
            {
                [_, "backup", cluster_id] => Self::Backup(Some(cluster_id.to_owned())),
                [_, "restore", name] => Self::Restore(name.to_owned()),
                [_, "prune", _] => Self::Prune,
                _ => Self::Backup(None),
            },
        )
    }
}

/// The marker object that announces this process's backup, restore or prune to other processes. It
/// is renewed until it is released or dropped.
pub(crate) struct Marker {
    repository: Repository,
    key: String,
    content: Vec<u8>,
    renewal: JoinHandle<()>,
}

impl Marker {
    pub(crate) async fn create_auto_renewed_marker(
        repository: &Repository,
        activity: &Activity,
        lines: &[String],
    ) -> Result<Self, Failure> {
        let key = activity.new_marker_key();
        let content = (lines.join("\n") + "\n").into_bytes();
        repository.put_object(&key, content.clone()).await?;

        let renewal = tokio::spawn(renew_marker_periodically(
            repository.clone(),
            key.clone(),
            content.clone(),
        ));
        Ok(Self {
            repository: repository.clone(),
            key,
            content,
            renewal,
        })
    }

    /// Writes the marker again, in case it has expired while the process or the storage was
    /// stalled.
    pub(crate) async fn renew_marker(&self) -> Result<(), Failure> {
        self.repository
            .put_object(&self.key, self.content.clone())
            .await
    }

    /// Lists the marker keys and activities of the other running processes.
    pub(crate) async fn list_markers_of_other_processes(
        &self,
    ) -> Result<Vec<(String, Activity)>, Failure> {
        list_markers_of_running_backup_operations(&self.repository, &self.key).await
    }

    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    pub(crate) async fn delete_marker(self) {
        self.renewal.abort();
        if let Err(failure) = self.repository.delete_object(&self.key).await {
            tracing::warn!(error = %failure, "unused objects are kept until this marker expires");
        }
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

async fn renew_marker_periodically(repository: Repository, key: String, content: Vec<u8>) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if let Err(failure) = repository.put_object(&key, content.clone()).await {
            tracing::warn!(error = %failure, "failed to renew a marker");
        }
    }
}

/// Lists the markers of running processes, and deletes the markers of dead processes. `recent_key`
/// is excluded from the result. It names a recently written object, whose modification time serves
/// as the storage's current time.
pub(crate) async fn list_markers_of_running_backup_operations(
    repository: &Repository,
    recent_key: &str,
) -> Result<Vec<(String, Activity)>, Failure> {
    let mut objects = repository.list_objects(BACKUPS).await?;
    let recent_ms = objects.remove(recent_key).map(|object| object.modified_ms);

    let mut running = Vec::new();
    let mut current_notes = Vec::new();
    for (key, object) in &objects {
        let Some(activity) = Activity::from_marker_key(key) else {
            continue;
        };
        let looks_expired =
            recent_ms.is_some_and(|recent_ms| is_backup_marker_expired_at(object, recent_ms));
        if looks_expired && is_backup_marker_abandoned(repository, key, object, &objects).await? {
            delete_object_or_warn(repository, key).await;
        } else {
            current_notes.push(key_of_backup_marker_expiry_record(key, object));
            running.push((key.clone(), activity));
        }
    }

    for key in objects
        .keys()
        .filter(|key| key.ends_with(NOTE_SUFFIX) && !current_notes.contains(key))
    {
        delete_object_or_warn(repository, key).await;
    }
    Ok(running)
}

/// Returns whether a marker is expired at `time_ms`. Markers from the future expire too. Otherwise
/// they would outlive their process by as much as the clock was set back.
fn is_backup_marker_expired_at(marker: &ObjectInfo, time_ms: i64) -> bool {
    Duration::from_millis(time_ms.abs_diff(marker.modified_ms)) > MARKER_EXPIRY
}

/// Returns the key of the object that records that a marker looks expired (its expiry note). The
/// key includes the marker's modification time, so that a renewal invalidates the note.
fn key_of_backup_marker_expiry_record(key: &str, marker: &ObjectInfo) -> String {
    format!("{key}.{}{NOTE_SUFFIX}", marker.modified_ms)
}

/// Returns whether the marker object of a backup operation has looked expired for the whole grace
/// period. The first call starts that period by writing an object that records the expiry.
async fn is_backup_marker_abandoned(
    repository: &Repository,
    key: &str,
    marker: &ObjectInfo,
    listed: &BTreeMap<String, ObjectInfo>,
) -> Result<bool, Failure> {
    let note_key = key_of_backup_marker_expiry_record(key, marker);
    if let Some(note) = listed
        .get(&note_key)
        .filter(|note| is_backup_marker_expired_at(marker, note.modified_ms))
    {
        // Read the object storage's current time from a newly written probe object. The
        // modification time of an existing object is unreliable, because the storage's clock may
        // have been set back since it was written.
        repository.put_object(CLOCK_PROBE, b"\n".to_vec()).await?;
        let current = repository.list_objects(BACKUPS).await?;
        delete_object_or_warn(repository, CLOCK_PROBE).await;

        let is_renewed = current
            .get(key)
            .is_some_and(|current| current.modified_ms != marker.modified_ms);
        // Another process may have deleted the clock probe object, in which case the current time
        // is unknown.
        let Some(probe) = current.get(CLOCK_PROBE) else {
            return Ok(false);
        };
        if let Ok(waited_ms) = u64::try_from(probe.modified_ms - note.modified_ms) {
            return Ok(!is_renewed && Duration::from_millis(waited_ms) >= GRACE_PERIOD);
        }
    }

    tracing::warn!(
        marker = key,
        "a marker has expired; it is removed unless it is renewed within {GRACE_PERIOD:?}"
    );
    repository.put_object(&note_key, b"\n".to_vec()).await?;
    Ok(false)
}

/// Deletes an obsolete object from the backup repository. A failure is only logged, since the next
/// run finds the object obsolete again.
async fn delete_object_or_warn(repository: &Repository, key: &str) {
    if let Err(failure) = repository.delete_object(key).await {
        tracing::warn!(error = %failure, "ignoring an obsolete object");
    }
}

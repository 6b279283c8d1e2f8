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
//!
//! In a bucket that forbids overwriting and deleting, a process renews its marker by writing another
//! one, and ends by writing a note that it has finished.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bucket::ObjectInfo;
use model::Failure;
use tokio::task::JoinHandle;

use crate::Repository;
use crate::manifest::BACKUPS;
use crate::repository::keys_oldest_first;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// How long a marker may go without renewal before it looks expired and its process is suspected to
/// have died.
pub(crate) const MARKER_EXPIRY: Duration = Duration::from_secs(900);
/// A backup, restore or prune process is considered dead if its marker object is not renewed for
/// this long after the marker was recorded as expired (by an expiry note).
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(180);
const EXPIRED_SUFFIX: &str = ".expired";
const FINISHED_SUFFIX: &str = ".finished";
/// Ends the key of an object whose modification time reveals the time of the storage's clock.
const CLOCK_PROBE_SUFFIX: &str = "clock-probe";
/// The key suffix of marker objects.
const MARKER_SUFFIX: &str = ".running";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The process is backing up the cluster with this id, if the marker names one.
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

/// Returns the key with which the process of the marker `key` began, and how many others it has used
/// before `key`. The key `ID.REST` is followed by `ID_1.REST`, and so on.
fn parse_key(key: &str) -> (String, u32) {
    let parse = || {
        let (id, rest) = key.split_once('.')?;
        let (id, number) = id.rsplit_once('_')?;
        Some((format!("{id}.{rest}"), number.parse().ok()?))
    };
    parse().unwrap_or_else(|| (key.to_owned(), 0))
}

/// Returns the key that identifies the process of the marker `key`.
pub(crate) fn first_key(key: &str) -> String {
    parse_key(key).0
}

fn numbered_key(first_key: &str, number: u32) -> String {
    match number {
        0 => first_key.to_owned(),
        _ => first_key.replacen('.', &format!("_{number}."), 1),
    }
}

struct MarkerWriter {
    repository: Repository,
    first_key: String,
    number: AtomicU32,
    content: Vec<u8>,
}

impl MarkerWriter {
    fn key(&self) -> String {
        numbered_key(&self.first_key, self.number.load(Ordering::SeqCst))
    }

    async fn write(&self) -> Result<(), Failure> {
        let content = self.content.clone();
        self.repository.put_content(&self.key(), content).await
    }

    async fn renew(&self) -> Result<(), Failure> {
        let content = self.content.clone();
        match self.repository.put_object(&self.key(), content).await {
            Err(failure) if self.repository.store.outage().is_none() => {
                tracing::debug!(error = %failure, "failed to overwrite a marker; writing another");
                self.number.fetch_add(1, Ordering::SeqCst);
                self.write().await
            }
            written => written,
        }
    }

    async fn renew_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(failure) = self.renew().await {
                tracing::warn!(error = %failure, "failed to renew a marker");
            }
        }
    }
}

/// Announces this process's backup, restore or prune to other processes. It is renewed until it is
/// finished or dropped.
pub(crate) struct Marker {
    writer: Arc<MarkerWriter>,
    renewal: JoinHandle<()>,
}

impl Marker {
    pub(crate) async fn create_auto_renewed_marker(
        repository: &Repository,
        activity: &Activity,
        lines: &[String],
    ) -> Result<Self, Failure> {
        let writer = Arc::new(MarkerWriter {
            repository: repository.clone(),
            first_key: activity.new_marker_key(),
            number: AtomicU32::new(0),
            content: (lines.join("\n") + "\n").into_bytes(),
        });
        writer.write().await?;
        let renewal = tokio::spawn(Arc::clone(&writer).renew_periodically());
        Ok(Self { writer, renewal })
    }

    /// Writes the marker again, in case it has expired while the process or the storage was
    /// stalled.
    pub(crate) async fn renew(&self) -> Result<(), Failure> {
        self.writer.renew().await
    }

    /// Lists the marker keys and activities of the other running processes.
    pub(crate) async fn list_markers_of_other_processes(
        &self,
    ) -> Result<Vec<(String, Activity)>, Failure> {
        list_markers_of_running_backup_operations(&self.writer.repository, &self.key()).await
    }

    pub(crate) fn key(&self) -> String {
        self.writer.key()
    }

    pub(crate) async fn finish(self) {
        self.renewal.abort();
        finish_markers(&self.writer.repository, &self.key()).await;
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// Deletes the markers of a process up to `latest_key`, or else notes that it has finished.
pub(crate) async fn finish_markers(repository: &Repository, latest_key: &str) {
    let (first_key, latest) = parse_key(latest_key);
    let keys = (0..=latest).map(|number| numbered_key(&first_key, number));
    if delete_in_order(repository, keys.collect()).await {
        return;
    }
    let note = first_key + FINISHED_SUFFIX;
    if let Err(failure) = repository.put_content(&note, b"\n".to_vec()).await {
        tracing::warn!(error = %failure, "unused objects are kept until this marker expires");
    }
}

/// Lists the latest marker of each running process, and deletes what the others have left. The
/// process of `recent_key` is excluded from the result. That key names a recently written object,
/// whose modification time serves as the storage's current time.
pub(crate) async fn list_markers_of_running_backup_operations(
    repository: &Repository,
    recent_key: &str,
) -> Result<Vec<(String, Activity)>, Failure> {
    let mut objects = repository.list_objects(BACKUPS).await?;
    let recent_ms = objects.get(recent_key).map(|object| object.modified_ms);
    let own = first_key(recent_key);
    objects.retain(|key, _| first_key(key) != own);

    let mut markers = Vec::from_iter(objects.keys().filter(|key| key.ends_with(MARKER_SUFFIX)));
    markers.sort_by_cached_key(|key| parse_key(key));
    let (mut running, mut needed) = (Vec::new(), HashSet::new());
    for keys in markers.chunk_by(|a, b| first_key(a) == first_key(b)) {
        let key = keys[keys.len() - 1];
        let marker = &objects[key];
        let looks_expired = recent_ms.is_some_and(|ms| is_backup_marker_expired_at(marker, ms));
        let has_ended = objects.contains_key(&(first_key(key) + FINISHED_SUFFIX))
            || looks_expired
                && is_backup_marker_abandoned(repository, key, marker, &objects).await?;
        if !has_ended {
            needed.extend(keys.iter().copied().cloned());
            needed.insert(key_of_backup_marker_expiry_record(key, marker));
            running.extend(Activity::from_marker_key(key).map(|it| (key.clone(), it)));
        }
    }

    let suffixes = [
        MARKER_SUFFIX,
        EXPIRED_SUFFIX,
        FINISHED_SUFFIX,
        CLOCK_PROBE_SUFFIX,
    ];
    objects.retain(|key, _| suffixes.iter().any(|it| key.ends_with(it)) && !needed.contains(key));
    delete_in_order(repository, keys_oldest_first(objects)).await;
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
    format!("{key}.{}{EXPIRED_SUFFIX}", marker.modified_ms)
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
        let random = RandomState::new().hash_one(0);
        let probe_key = format!("{BACKUPS}/{random:016x}.{CLOCK_PROBE_SUFFIX}");
        repository.put_content(&probe_key, b"\n".to_vec()).await?;
        let current = repository.list_objects(BACKUPS).await?;
        delete_in_order(repository, vec![probe_key.clone()]).await;

        let is_renewed = current.iter().any(|(other, object)| {
            first_key(other) == first_key(key)
                && listed
                    .get(other)
                    .is_none_or(|it| it.modified_ms != object.modified_ms)
        });
        // Another process may have deleted the clock probe object, in which case the current time
        // is unknown.
        let Some(probe) = current.get(&probe_key) else {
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
    repository.put_content(&note_key, b"\n".to_vec()).await?;
    Ok(false)
}

/// Deletes obsolete markers and notes, and returns false at the first failure. That is routine in a
/// locked bucket, and a later run finds them obsolete again.
async fn delete_in_order(repository: &Repository, keys: Vec<String>) -> bool {
    for key in keys {
        if let Err(failure) = repository.delete_object(&key).await {
            tracing::info!(error = %failure, "keeping obsolete markers");
            return false;
        }
    }
    true
}

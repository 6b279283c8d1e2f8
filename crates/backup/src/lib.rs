//! Incremental backups to a directory or to object storage, and restores from them.
//!
//! A backup is a snapshot transfer of each Raft group into a [`Repository`]. Objects are
//! content-addressed, so an existing object is not uploaded again. The manifest is written last,
//! and a backup without one is incomplete.
//!
//! Reading order: `manifest` (the layout), `repository`, `catalog`, `marker`, `upload`,
//! `verify`, `prune`, `download` with `staging` and `claim`, `background`, `repair_cold`.
//!
//! `schedule` makes backups at an interval, and the `bucket` crate stores their objects.
//!
//! Each backup and restore keeps a marker in the repository, and pruning spares the objects that
//! they need. A marker expires only after two separate periods without renewal, so that a single
//! clock jump cannot expire it.

mod background;
mod catalog;
mod claim;
mod download;
mod manifest;
mod marker;
mod prune;
mod repair_cold;
mod repository;
mod restored;
mod schedule;
mod staging;
#[cfg(test)]
mod tests;
mod upload;
mod verify;

use std::fmt;

pub use background::{BackgroundRestore, RestoreSettings};
pub use bucket::Destination;
pub use claim::ClaimPolicy;
pub use download::{RestoreOptions, restore_backup};
pub use prune::Pruned;
pub use repair_cold::ColdRepair;
pub use repository::Repository;
pub use restored::read_start_of_restored_backup;
pub use schedule::{BackupSchedule, BackupScheduler};
pub use upload::{CompleteBackup, create_backup};

/// The maximum number of concurrent requests to the object storage.
const CONCURRENCY: usize = 4;

/// The progress of a backup or restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The backup's name.
    pub name: String,
    /// The number of completed Raft groups, and the total number of groups.
    pub groups: (usize, usize),
    /// The number of transferred day files, and the total number of day files in the completed
    /// groups.
    pub day_files: (usize, usize),
    /// The number of bytes that the backup or restore has transferred.
    pub bytes: u64,
    /// The number of bytes that a backup has read back and found intact.
    pub verified_bytes: u64,
    /// The number of day files and snapshot pieces that a backup found corrupt and uploaded again.
    pub corrupt_objects: u64,
    /// The number of day files that a restore leaves to the nodes.
    pub pending_files: usize,
    /// Descriptions of the data that a restore skipped.
    pub skipped: Vec<String>,
}

/// A callback that receives the progress of a backup or restore after each object in the backup
/// storage is processed.
pub type OnProgress<'a> = dyn FnMut(&BackupProgress) + Send + 'a;

impl fmt::Display for BackupProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (done, groups) = self.groups;
        let (transferred, files) = self.day_files;
        let mib = self.bytes as f64 / f64::from(1 << 20);
        let unchanged = files.saturating_sub(transferred);

        write!(
            f,
            "{done} of {groups} groups, {mib:.1} MiB and {transferred} day files transferred, {unchanged} day files unchanged"
        )?;
        if self.verified_bytes > 0 {
            write!(
                f,
                ", {:.1} MiB verified",
                self.verified_bytes as f64 / f64::from(1 << 20)
            )?;
        }
        if self.corrupt_objects > 0 {
            write!(f, ", {} corrupt objects replaced", self.corrupt_objects)?;
        }
        Ok(())
    }
}

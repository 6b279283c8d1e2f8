//! Incremental backups in a directory or in S3-compatible object storage, and their restore.
//!
//! A backup is a snapshot transfer of each Raft group into a [`Repository`]. Objects are named by their content, so one that
//! exists is not sent again. The manifest is written last: without it, nothing of a backup counts.
//!
//! Reading order: `manifest` (the layout), `store`, `repository`, `catalog`, `marker`, `upload`, `verify`, `prune`, `download`, `s3`.

mod catalog;
mod download;
mod manifest;
mod marker;
mod prune;
mod repository;
mod s3;
mod store;
#[cfg(test)]
mod tests;
mod upload;
mod verify;

use std::fmt;

pub use download::{RestoreOptions, restore};
pub use repository::Repository;
pub use upload::{CompleteBackup, back_up};

/// Requests to the object storage at a time.
const CONCURRENCY: usize = 4;

/// How far a backup or restore is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The backup's name.
    pub name: String,
    /// Raft groups: those that are done, and all.
    pub groups: (usize, usize),
    /// Day files: those that were transferred, and all of the groups that are done.
    pub day_files: (usize, usize),
    /// Bytes transferred.
    pub bytes: u64,
    /// Bytes that a backup has read back and found intact.
    pub verified_bytes: u64,
    /// Day files and pieces that a backup has found corrupt, and replaced.
    pub corrupt_objects: u64,
    /// What a restore has left out, in words.
    pub skipped: Vec<String>,
}

/// Is called after each object.
pub type OnProgress<'a> = dyn FnMut(&BackupProgress) + Send + 'a;

impl fmt::Display for BackupProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ((done, groups), (transferred, files)) = (self.groups, self.day_files);
        let (mib, unchanged) = (self.bytes as f64 / f64::from(1 << 20), files.saturating_sub(transferred));
        write!(
            f,
            "{done} of {groups} groups, {mib:.1} MiB and {transferred} day files transferred, {unchanged} day files unchanged"
        )?;
        if self.verified_bytes > 0 {
            write!(f, ", {:.1} MiB verified", self.verified_bytes as f64 / f64::from(1 << 20))?;
        }
        if self.corrupt_objects > 0 {
            write!(f, ", {} corrupt objects replaced", self.corrupt_objects)?;
        }
        Ok(())
    }
}

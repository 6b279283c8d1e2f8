//! The progress file: the timestamp up to which one particular import has been acknowledged.
//!
//! The file only saves time, since repeating an import is harmless and the verification does not
//! rely on it. It is therefore not synced, and a file that is truncated or belongs to another
//! import is ignored.

use std::fmt;
use std::io::ErrorKind;
use std::path::PathBuf;

use aws_lc_rs::digest::{SHA256, digest};

pub(super) struct Checkpoint {
    path: PathBuf,
    /// The ID of the import: a hash of the source, the selection and the server. They are hashed
    /// because they may include passwords.
    id: String,
}

impl Checkpoint {
    pub(super) fn new(path: Option<PathBuf>, identity: &str) -> Self {
        let hash = digest(&SHA256, identity.as_bytes());
        let id: String = hash.as_ref()[..6]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Self {
            path: path.unwrap_or_else(|| format!("isobar-import-{id}.progress").into()),
            id,
        }
    }

    fn format_checkpoint_error(&self, problem: impl fmt::Display) -> String {
        format!("{self}: {problem}; choose another file with --progress-file")
    }

    pub(super) fn load_imported_until(&self) -> Result<Option<i64>, String> {
        let text = match std::fs::read_to_string(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|error| self.format_checkpoint_error(error))?,
        };
        match text
            .strip_suffix('\n')
            .unwrap_or("")
            .split(' ')
            .collect::<Vec<_>>()[..]
        {
            ["isobar-import", id, timestamp] if id == self.id => timestamp
                .parse()
                .map(Some)
                .map_err(|e| self.format_checkpoint_error(e)),
            _ if text.is_empty() || text.starts_with("isobar-import ") => {
                eprintln!(
                    "starting from the beginning: {self} is incomplete, or of another source, selection or server"
                );
                Ok(None)
            }
            _ => Err(self.format_checkpoint_error("not a progress file")),
        }
    }

    pub(super) fn save_imported_until(&self, timestamp: i64) -> Result<(), String> {
        let line = format!("isobar-import {} {timestamp}\n", self.id);
        durable_file::replace(&self.path, line.as_bytes())
            .map_err(|error| self.format_checkpoint_error(error))
    }

    pub(super) fn remove_progress_file(&self) -> Result<(), String> {
        std::fs::remove_file(&self.path).map_err(|error| format!("removing {self}: {error}"))
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

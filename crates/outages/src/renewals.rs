//! Notes the alerts that a node has renewed at external Alertmanagers, so that it can continue after
//! a restart without a quorum. Its replica of the meta group may be outdated then.

use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

use alert::Alert;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(crate) struct Renewal {
    /// The time at which the alerts expire, in ms.
    pub(crate) valid_until: i64,
    pub(crate) alerts: Vec<Alert>,
}

impl Renewal {
    pub(crate) fn read(file: &Path) -> Option<Self> {
        let decode = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(Error::other);
        match std::fs::read(file).and_then(decode) {
            Ok(renewal) => Some(renewal),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "failed to read the renewed alerts; only an evaluation sends them again");
                None
            }
        }
    }

    /// Writes in the background, because the disk may be what has failed.
    pub(crate) fn write(self, file: PathBuf) {
        tokio::task::spawn_blocking(move || {
            let bytes = serde_json::to_vec(&self).map_err(Error::other);
            if let Err(error) = bytes.and_then(|bytes| std::fs::write(&file, bytes)) {
                tracing::warn!(file = %file.display(), %error, "failed to note the renewed alerts; a restart would end the renewals");
            }
        });
    }

    /// Call this once rules can resolve the alerts again.
    pub(crate) fn delete(file: PathBuf) {
        tokio::task::spawn_blocking(move || {
            if let Err(error) = std::fs::remove_file(&file) {
                tracing::warn!(file = %file.display(), %error, "failed to delete the renewed alerts");
            }
        });
    }
}

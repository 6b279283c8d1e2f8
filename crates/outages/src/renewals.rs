//! Notes until when a node has renewed the firing alerts at external Alertmanagers, so that it can
//! continue after a restart without a quorum. The file has that time in ms.

use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

pub(crate) fn read_valid_until(file: &Path) -> Option<i64> {
    match std::fs::read_to_string(file).and_then(|text| text.parse().map_err(Error::other)) {
        Ok(time) => Some(time),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "failed to read until when alerts were renewed; only an evaluation sends them again");
            None
        }
    }
}

/// Writes in the background, because the disk may be what has failed.
pub(crate) fn write_valid_until(file: PathBuf, time: i64) {
    tokio::task::spawn_blocking(move || {
        if let Err(error) = std::fs::write(&file, time.to_string()) {
            tracing::warn!(file = %file.display(), %error, "failed to note until when alerts were renewed; a restart would end the renewals");
        }
    });
}

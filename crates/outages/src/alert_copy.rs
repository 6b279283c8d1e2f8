//! Keeps a copy of the firing alerts in a file, so that a node which starts without a quorum can
//! renew them in external Alertmanagers. Its replica of the meta group may be outdated then.

use std::collections::BTreeSet;
use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

use alert::Alert;
use model::Labels;

pub(crate) struct AlertCopy {
    file: PathBuf,
    /// The labels of the alerts that this process has last written.
    written: Option<BTreeSet<Labels>>,
    /// The alerts of the previous process, until this one has a quorum.
    pub(crate) inherited: Option<Vec<Alert>>,
}

fn read_alerts(file: &Path) -> Option<Vec<Alert>> {
    let decode = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(Error::other);
    match std::fs::read(file).and_then(decode) {
        Ok(alerts) => Some(alerts),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "failed to read the copy of the firing alerts; using this node's replica");
            None
        }
    }
}

impl AlertCopy {
    pub(crate) fn open(file: PathBuf) -> Self {
        Self {
            inherited: read_alerts(&file),
            written: None,
            file,
        }
    }

    /// Writes `alerts` if they are others than the last time.
    pub(crate) fn update(&mut self, alerts: Vec<Alert>) {
        let labels = BTreeSet::from_iter(alerts.iter().map(|it| it.labels.clone()));
        if self.written.as_ref() == Some(&labels) {
            return;
        }
        self.written = Some(labels);
        let file = self.file.clone();
        // The disk may be what has failed.
        tokio::task::spawn_blocking(move || {
            let bytes = serde_json::to_vec(&alerts).map_err(Error::other);
            if let Err(error) = bytes.and_then(|bytes| std::fs::write(&file, bytes)) {
                tracing::warn!(file = %file.display(), %error, "failed to copy the firing alerts; they may expire if this node restarts without a quorum");
            }
        });
    }
}

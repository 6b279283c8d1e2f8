//! Keeps a copy of the firing alerts in a file, so that a node which starts without a quorum can
//! renew them in external Alertmanagers. Its replica of the meta group may be outdated then.

use std::collections::BTreeSet;
use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use alert::Alert;
use model::Labels;

pub(crate) struct AlertCopy {
    /// Locked during a write, so that a hanging disk blocks only one thread.
    file: Arc<tokio::sync::Mutex<PathBuf>>,
    has_failed: Arc<AtomicBool>,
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
            file: Arc::new(file.into()),
            has_failed: Arc::default(),
        }
    }

    /// Writes `alerts` unless the file has the same ones, or the previous write still runs.
    pub(crate) fn update(&mut self, alerts: Vec<Alert>) {
        let Ok(file) = Arc::clone(&self.file).try_lock_owned() else {
            return;
        };
        let labels = BTreeSet::from_iter(alerts.iter().map(|it| it.labels.clone()));
        if self.written.as_ref() == Some(&labels) && !self.has_failed.load(Ordering::Relaxed) {
            return;
        }
        self.written = Some(labels);
        let has_failed = Arc::clone(&self.has_failed);
        tokio::task::spawn_blocking(move || {
            let bytes = serde_json::to_vec(&alerts).map_err(Error::other);
            let written = bytes.and_then(|bytes| durable_file::replace(&file, &bytes));
            if !has_failed.swap(written.is_err(), Ordering::Relaxed)
                && let Err(error) = written
            {
                tracing::warn!(file = %file.display(), %error, "failed to copy the firing alerts; they may expire if this node restarts without a quorum");
            }
        });
    }
}

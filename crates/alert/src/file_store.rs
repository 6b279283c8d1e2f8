//! The state of a node's built-in alerts. It lives in memory, because they must be sent when disks
//! fail. A copy in a file lets a restarted node resolve its pages instead of forgetting them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use model::seam::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::state::RecordChange;
use crate::state_store::{AlertStateStore, WriteError};

/// The longest time for which a hanging disk delays a notification.
const IO_TIMEOUT: Duration = Duration::from_secs(1);

type Records = BTreeMap<String, String>;

/// A store that needs no lease, and whose writes never fail.
pub(crate) struct FileStateStore {
    records: Arc<Mutex<Records>>,
    /// Locked during I/O, so that a hanging disk blocks only one thread.
    path: Arc<tokio::sync::Mutex<PathBuf>>,
    /// Failed reads and writes of the file.
    pub(crate) failures: Counter,
}

impl FileStateStore {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            records: Arc::default(),
            path: Arc::new(path.into()),
            failures: Counter::default(),
        }
    }

    async fn access_file<T: Send + 'static>(
        &self,
        access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let path = Arc::clone(&self.path);
        // The task outlives the timeout, so that a slow disk still gets the latest state.
        let access = tokio::spawn(async move {
            let path = path.lock_owned().await;
            tokio::task::spawn_blocking(move || access(&path)).await?
        });
        tokio::time::timeout(IO_TIMEOUT, access).await??
    }
}

fn read_records(path: &Path) -> io::Result<Records> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Records::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

fn write_records(path: &Path, records: &Mutex<Records>) -> io::Result<()> {
    let bytes = serde_json::to_vec(&*records.lock())?;
    durable_file::replace(path, &bytes)
}

impl AlertStateStore for FileStateStore {
    fn acquire_lease(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        Box::pin(async {
            let records = self.access_file(read_records).await.unwrap_or_else(|error| {
                self.failures.inc();
                tracing::warn!(%error, "failed to read the state of built-in alerts; those sent before this start are not resolved");
                Records::new()
            });
            self.records.lock().clone_from(&records);
            let as_bytes = |(key, value): (String, String)| (key.into(), value.into());
            records.into_iter().map(as_bytes).collect()
        })
    }

    fn write_alert_state_changes(
        &self,
        changes: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async move {
            if changes.is_empty() {
                return Ok(());
            }
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            for (key, value) in changes {
                match value {
                    Some(value) => self.records.lock().insert(text(&key), text(&value)),
                    None => self.records.lock().remove(&text(&key)),
                };
            }

            let records = Arc::clone(&self.records);
            let write = self.access_file(move |path| write_records(path, &records));
            if let Err(error) = write.await {
                self.failures.inc();
                tracing::warn!(%error, "failed to save the state of built-in alerts; they are sent anyway");
            }
            Ok(())
        })
    }

    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn release_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

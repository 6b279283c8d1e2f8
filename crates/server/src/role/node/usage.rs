//! Reports the disk use and ingestion rate of this node, whether or not anything scrapes its metrics.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ingest::Ingest;
use model::Failure;
use model::seam::BoxFuture;
use parking_lot::Mutex;
use replication::coordination::Responder;
use serde_json::json;
use tokio::time::Instant;

/// The readings span a minute, which the usual scrape intervals divide.
const READINGS: (usize, Duration) = (13, Duration::from_secs(5));

pub(super) struct Usage {
    /// `None` on a node that stores nothing.
    data_dir: Option<PathBuf>,
    samples: Mutex<VecDeque<(Instant, u64)>>,
}

impl Usage {
    pub(super) fn start(data_dir: Option<PathBuf>, ingest: Weak<Ingest>) -> Arc<Self> {
        let usage = Arc::new(Self { data_dir, samples: Mutex::default() });
        let own = Arc::clone(&usage);
        tokio::spawn(async move {
            while let Some(count) = ingest.upgrade().map(|ingest| ingest.stored_samples()) {
                own.samples.lock().push_front((Instant::now(), count));
                own.samples.lock().truncate(READINGS.0);
                tokio::time::sleep(READINGS.1).await;
            }
        });
        usage
    }

    fn samples_per_second(&self) -> Option<f64> {
        let samples = self.samples.lock();
        let (last, first) = samples.front().zip(samples.back()).filter(|_| samples.len() > 1)?;
        Some((last.1 - first.1) as f64 / (last.0 - first.0).as_secs_f64())
    }
}

/// Snapshots are hard links, so each inode counts once.
fn used_bytes(path: &Path, seen: &mut HashSet<u64>) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let size = entry.metadata().and_then(|metadata| match metadata.is_dir() {
            true if entry.file_name() == "lost+found" => Ok(0),
            true => used_bytes(&entry.path(), seen),
            false => Ok(u64::from(seen.insert(metadata.ino())) * metadata.blocks() * 512),
        });
        // Compaction deletes files meanwhile.
        bytes +=
            size.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(0) } else { Err(error) })?;
    }
    Ok(bytes)
}

fn disk(dir: &Path) -> io::Result<serde_json::Value> {
    let system = rustix::fs::statvfs(dir)?;
    let [free, total] = [system.f_bavail, system.f_blocks].map(|blocks| blocks * system.f_frsize);
    Ok(json!({"usedBytes": used_bytes(dir, &mut HashSet::new())?, "freeBytes": free, "totalBytes": total}))
}

impl Responder for Usage {
    fn answer(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let dir = self.data_dir.clone();
            let disk = tokio::task::spawn_blocking(move || dir.as_deref().map(disk).transpose()).await;
            let disk = disk.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
                Failure::internal(format!("failed to measure the data directory: {error}"))
            })?;
            Ok(json!({"disk": disk, "samplesPerSecond": self.samples_per_second()}).to_string().into_bytes())
        })
    }
}

//! Reports the disk use and ingestion rate of this node, whether or not anything scrapes its
//! metrics.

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

/// How many readings of the ingested-samples counter are kept, and the interval between them. They
/// span a minute, which is a multiple of the usual scrape intervals.
const READINGS: (usize, Duration) = (13, Duration::from_secs(5));

pub(super) struct Usage {
    /// The data directory; `None` on a stateless node.
    data_dir: Option<PathBuf>,
    readings: Mutex<VecDeque<(Instant, u64)>>,
}

impl Usage {
    pub(super) fn start_measuring_ingestion_rate(
        data_dir: Option<PathBuf>,
        ingest: Weak<Ingest>,
    ) -> Arc<Self> {
        let usage = Arc::new(Self {
            data_dir,
            readings: Mutex::default(),
        });
        let sampler = Arc::clone(&usage);
        tokio::spawn(async move {
            while let Some(count) = ingest.upgrade().map(|ingest| ingest.stored_sample_count()) {
                sampler.readings.lock().push_front((Instant::now(), count));
                sampler.readings.lock().truncate(READINGS.0);
                tokio::time::sleep(READINGS.1).await;
            }
        });
        usage
    }

    fn samples_per_second(&self) -> Option<f64> {
        let readings = self.readings.lock();
        let (last, first) = readings
            .front()
            .zip(readings.back())
            .filter(|_| readings.len() > 1)?;
        Some((last.1 - first.1) as f64 / (last.0 - first.0).as_secs_f64())
    }
}

/// Returns the disk space used under `path` in bytes. Each inode counts once, because snapshots are
/// hard links.
fn directory_size_bytes(path: &Path, seen: &mut HashSet<u64>) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let size = entry
            .metadata()
            .and_then(|metadata| match metadata.is_dir() {
                true if entry.file_name() == "lost+found" => Ok(0),
                true => directory_size_bytes(&entry.path(), seen),
                false => Ok(u64::from(seen.insert(metadata.ino())) * metadata.blocks() * 512),
            });
        // Compaction may delete files during the scan.
        bytes += size.or_else(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                Ok(0)
            } else {
                Err(error)
            }
        })?;
    }
    Ok(bytes)
}

fn measure_disk_usage_as_json(dir: &Path) -> io::Result<serde_json::Value> {
    let stats = rustix::fs::statvfs(dir)?;
    let [free, total] = [stats.f_bavail, stats.f_blocks].map(|blocks| blocks * stats.f_frsize);
    Ok(
        json!({"usedBytes": directory_size_bytes(dir, &mut HashSet::new())?, "freeBytes": free, "totalBytes": total}),
    )
}

impl Responder for Usage {
    fn respond(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let dir = self.data_dir.clone();
            let disk = tokio::task::spawn_blocking(move || {
                dir.as_deref().map(measure_disk_usage_as_json).transpose()
            })
            .await;
            let disk = disk
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| {
                    Failure::internal(format!("failed to measure the data directory: {error}"))
                })?;
            Ok(
                json!({"disk": disk, "samplesPerSecond": self.samples_per_second()})
                    .to_string()
                    .into_bytes(),
            )
        })
    }
}

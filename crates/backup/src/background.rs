//! Completes a restore while the cluster runs. Each replica downloads its pending day files from the
//! backup (`downloads`) or else from another replica (`peers`). All replicas give up a file, or none
//! does (`outcomes`). Each node watches for the moment when none is left (`progress`).

mod downloads;
mod outcomes;
mod peers;
mod progress;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bucket::LoadDestination;
use cold_storage::ColdStorage;
use futures::future::join_all;
use model::Failure;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::Replication;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{CONCURRENCY, Repository};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a repository stays open before its credentials are read again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(60);

/// How a node reads the backup. The restore records its own, and `isobar.restore` overrides them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSettings {
    /// The location of the backups, as a `file://` or `s3://` URL.
    pub source: Option<String>,
    /// The object storage configuration file.
    pub objstore_config_file: Option<PathBuf>,
    /// Whether the days whose objects are corrupt, missing or archived are given up, unless a replica
    /// has them.
    pub skip_corrupt: bool,
}

/// What a restore leaves for the nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RestoreSource {
    pub(crate) backup: String,
    #[serde(flatten)]
    pub(crate) settings: RestoreSettings,
    /// The marker with which the restore has protected the backup.
    pub(crate) marker_key: Option<String>,
}

/// Returns the section `isobar.restore` of the current configuration.
type Overrides<'a> = dyn Fn() -> Option<RestoreSettings> + Sync + 'a;

/// A storage node's part in a restore in the background.
pub struct BackgroundRestore {
    replication: Arc<Replication>,
    cold_storage: Arc<ColdStorage>,
    load_destination: LoadDestination,
    repository: Mutex<Option<(RestoreSettings, Instant, Repository)>>,
    downloads: Mutex<downloads::Downloads>,
    pending_files: Gauge,
    failures: Counter,
    skipped_files: Counter,
}

impl BackgroundRestore {
    /// Registers the metrics, and responds to the other nodes from now on.
    pub fn new(
        replication: Arc<Replication>,
        cold_storage: Arc<ColdStorage>,
        load_destination: LoadDestination,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let restore = Arc::new(Self {
            replication,
            cold_storage,
            load_destination,
            repository: Mutex::default(),
            downloads: Mutex::default(),
            pending_files: Gauge::default(),
            failures: Counter::default(),
            skipped_files: Counter::default(),
        });
        let registry = registry.sub_registry_with_prefix("isobar_restore");
        let help = "Day files that this node has yet to download from a backup";
        registry.register("pending_files", help, restore.pending_files.clone());
        let help = "Downloads of day files from a backup that failed, and are retried";
        registry.register("download_failures", help, restore.failures.clone());
        let help = "Day files that were given up because the backup has lost them";
        registry.register("skipped_files", help, restore.skipped_files.clone());
        progress::respond_to_peers(&restore);
        peers::respond_to_peers(&restore);
        restore
    }

    /// Downloads pending files whenever the node has some.
    pub async fn run(&self, overrides: impl Fn() -> Option<RestoreSettings> + Sync) -> ! {
        let workers = (0..CONCURRENCY).map(|_| self.download_files(&overrides));
        let workers = join_all(Vec::from_iter(workers));
        tokio::join!(Box::pin(self.watch_progress(&overrides)), workers).0
    }

    /// Returns `None` unless the cluster is being restored.
    fn source(&self, overrides: &Overrides<'_>) -> Result<Option<RestoreSource>, Failure> {
        let Some(recorded) = self.replication.incomplete_restore_source()? else {
            return Ok(None);
        };
        let mut source: RestoreSource = serde_json::from_slice(&recorded).map_err(|error| {
            Failure::internal(format!("the record of the restore is invalid: {error}"))
        })?;
        if let Some(settings) = overrides() {
            let skip_corrupt = settings.skip_corrupt || source.settings.skip_corrupt;
            if settings.source.is_some() || settings.objstore_config_file.is_some() {
                source.settings = settings;
            }
            source.settings.skip_corrupt = skip_corrupt;
        }
        Ok(Some(source))
    }

    fn open_repository(&self, settings: &RestoreSettings) -> Result<Repository, Failure> {
        let mut open = self.repository.lock();
        if let Some((used, since, repository)) = &*open
            && used == settings
            && since.elapsed() < REOPEN_INTERVAL
        {
            return Ok(repository.clone());
        }
        let (url, file) = (
            settings.source.as_deref(),
            settings.objstore_config_file.as_deref(),
        );
        let (destination, _) = (self.load_destination)(url, file).map_err(Failure::invalid)?;
        let repository = Repository::open(&destination)?;
        *open = Some((settings.clone(), Instant::now(), repository.clone()));
        Ok(repository)
    }
}

//! Scheduled backups. The storage node that holds the backup lease makes them, and every node
//! reports the last success.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Destination, LoadDestination};
use model::Failure;
use model::seam::Clock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::{BackupTrigger, Replication};

use crate::BackupProgress;
use crate::repository::Repository;
use crate::upload::create_backup;

const LEASE: &str = "backup";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed backup, unless the backup interval is shorter or the schedule changes.
const RETRY_DELAY: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The schedule and destination of periodic backups, from the `isobar.backup` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSchedule {
    /// The location of the backups, as a `file://` or `s3://` URL.
    pub destination: Option<String>,
    /// The object storage configuration file. It is read for each backup, so that credentials can
    /// be rotated.
    pub objstore_config_file: Option<PathBuf>,
    /// The time from the end of one backup to the start of the next, in ms.
    pub interval_ms: i64,
    /// The number of backups to keep; 0 keeps all.
    pub keep: usize,
    /// The percentage of the stored objects that each backup reads back for verification.
    pub verify_percent: u8,
}

#[derive(Default)]
struct BackupMetrics {
    last_success: Family<[(&'static str, &'static str); 1], Gauge>,
    interval: Gauge,
    failures: Counter,
    uploaded_bytes: Counter,
    verified_bytes: Counter,
    corruptions: Counter,
}

impl BackupMetrics {
    fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let registry = registry.sub_registry_with_prefix("isobar_backup");
        registry.register(
            "last_success_timestamp_seconds",
            "When the cluster's last backup was complete; 0 if there is none",
            metrics.last_success.clone(),
        );
        registry.register(
            "interval_seconds",
            "Interval of scheduled backups; 0 without a schedule",
            metrics.interval.clone(),
        );
        registry.register(
            "failures",
            "Scheduled backups that failed, or failed to delete old backups",
            metrics.failures.clone(),
        );
        registry.register(
            "uploaded_bytes",
            "Bytes uploaded by scheduled backups",
            metrics.uploaded_bytes.clone(),
        );
        registry.register(
            "verified_bytes",
            "Bytes that scheduled backups read back and found intact",
            metrics.verified_bytes.clone(),
        );
        registry.register(
            "corruptions",
            "Corrupt objects that scheduled backups replaced, and corrupt older backups that they found",
            metrics.corruptions.clone(),
        );

        for trigger in [BackupTrigger::Manual, BackupTrigger::Schedule] {
            metrics.set_last_successful_backup_metric(trigger, 0);
        }
        metrics
    }

    fn set_last_successful_backup_metric(&self, trigger: BackupTrigger, ms: i64) {
        self.last_success
            .get_or_create(&[("trigger", trigger.as_str())])
            .set(ms / 1000);
    }
}

/// Makes the scheduled backups while this node holds the backup lease.
pub struct BackupScheduler {
    replication: Arc<Replication>,
    is_storage_node: bool,
    load_destination: LoadDestination,
    clock: Arc<dyn Clock>,
    metrics: BackupMetrics,
}

impl BackupScheduler {
    /// Creates the scheduler and registers its metrics. Only a storage node makes backups.
    /// `load_destination` is called for each backup, so that credentials can be rotated.
    pub fn new(
        replication: Arc<Replication>,
        is_storage_node: bool,
        load_destination: LoadDestination,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        Self {
            replication,
            is_storage_node,
            load_destination,
            clock,
            metrics: BackupMetrics::new(registry),
        }
    }

    /// Lists the complete backups at the destination of `schedule`.
    pub async fn list_backups(&self, schedule: &BackupSchedule) -> Result<Vec<String>, Failure> {
        let (url, file) = (
            schedule.destination.as_deref(),
            schedule.objstore_config_file.as_deref(),
        );
        let (destination, _) = (self.load_destination)(url, file).map_err(Failure::invalid)?;
        Repository::open(&destination)?.list_backups().await
    }

    /// Waits for [`CHECK_INTERVAL`], updates the metrics, and returns the active schedule if this
    /// is a storage node.
    async fn poll_backup_schedule(
        &self,
        active_schedule: &impl Fn() -> Option<BackupSchedule>,
    ) -> Option<BackupSchedule> {
        tokio::time::sleep(CHECK_INTERVAL).await;
        for trigger in [BackupTrigger::Manual, BackupTrigger::Schedule] {
            if let Ok(Some(ms)) = self.replication.last_backup_time(trigger) {
                self.metrics.set_last_successful_backup_metric(trigger, ms);
            }
        }
        let schedule = active_schedule();
        self.metrics.interval.set(
            schedule
                .as_ref()
                .map_or(0, |schedule| schedule.interval_ms / 1000),
        );
        schedule.filter(|_| self.is_storage_node)
    }

    /// Runs scheduled backups forever. Polls `active_schedule` to pick up changes of the backup
    /// schedule.
    pub async fn run_scheduled_backup_loop(
        &self,
        active_schedule: impl Fn() -> Option<BackupSchedule>,
    ) -> ! {
        let coordinator = self.replication.coordinator();
        let mut offer = None;
        loop {
            let Some(schedule) = self.poll_backup_schedule(&active_schedule).await else {
                if offer.take().is_some()
                    && let Err(failure) = coordinator.withdraw_lease_offer(LEASE).await
                {
                    tracing::warn!(error = %failure, "failed to release the backup lease");
                }
                continue;
            };

            let lease = offer.get_or_insert_with(|| coordinator.offer_to_hold_lease(LEASE));
            if lease.borrow().is_none() {
                continue;
            }

            // A running backup is cancelled if the schedule changes or the lease is lost; the next
            // backup resumes it.
            let changed = async {
                while self.poll_backup_schedule(&active_schedule).await.as_ref() == Some(&schedule)
                    && lease.borrow().is_some()
                {}
            };
            tokio::select! {
                () = changed => {}
                never = self.run_backup_schedule(&schedule) => return never,
            }
        }
    }

    async fn run_backup_schedule(&self, schedule: &BackupSchedule) -> ! {
        loop {
            let mut delay = CHECK_INTERVAL;
            if let Err(failure) = Box::pin(self.back_up_if_due(schedule)).await {
                delay = RETRY_DELAY.min(Duration::from_millis(schedule.interval_ms.unsigned_abs()));
                tracing::error!(error = %failure, "the scheduled backup failed; retrying in {delay:?}");
                self.metrics.failures.inc();
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns the completion time of the last scheduled backup to `destination` in ms, or 0 if
    /// there is none.
    async fn last_backup_time(&self, destination: &Destination) -> Result<i64, Failure> {
        let identity = destination.credential_independent_id();
        let last = self
            .replication
            .last_backup_time(BackupTrigger::Schedule)?
            .unwrap_or(0);
        let last = match self.replication.backup_destination()? {
            Some(recorded) if recorded == identity => return Ok(last),
            // The time of the last backup may be recorded without its destination.
            // Trust that time only if the current destination contains backups.
            None if last != 0
                && !Repository::open_or_create(destination)?
                    .list_backups()
                    .await?
                    .is_empty() =>
            {
                last
            }
            _ => 0,
        };
        self.replication
            .record_backup_destination(&identity, last)
            .await?;
        Ok(last)
    }

    async fn back_up_if_due(&self, schedule: &BackupSchedule) -> Result<(), Failure> {
        // The status says that backups wait.
        if self.replication.incomplete_restore_source()?.is_some() {
            return Ok(());
        }
        let (destination, ignored) = (self.load_destination)(
            schedule.destination.as_deref(),
            schedule.objstore_config_file.as_deref(),
        )
        .map_err(Failure::invalid)?;
        let now = self.replication.cluster_wall_clock().now_ms();
        // Use the absolute difference, because a last backup time far in the future was recorded by
        // a wrong clock.
        if self.last_backup_time(&destination).await?.abs_diff(now)
            < schedule.interval_ms.unsigned_abs()
        {
            return Ok(());
        }

        let ignored_keys = (!ignored.is_empty()).then(|| ignored.join(", "));
        tracing::info!(%destination, ignored_keys, "starting a backup");
        let repository = Repository::open_or_create(&destination)?;
        let verify_share = f64::from(schedule.verify_percent) / 100.0;
        let mut on_progress = self.backup_progress_reporter();
        let done = create_backup(
            &*self.replication,
            &repository,
            now,
            verify_share,
            &mut on_progress,
        )
        .await?;
        tracing::info!(
            backup = done.progress.name,
            "backup complete: {}",
            done.progress
        );
        self.replication
            .record_backup(BackupTrigger::Schedule)
            .await?;

        let pruned = (repository.prune_backups(&done.progress.name, schedule.keep)).await;
        for name in pruned.deleted {
            tracing::info!(backup = name, "deleted an old backup");
        }
        if let Some(failure) = pruned.failure {
            tracing::warn!(error = %failure, "failed to delete old backups; the next backup tries again");
            self.metrics.failures.inc();
        }

        for problem in done
            .verify_other_backups(&repository, &mut on_progress)
            .await?
        {
            tracing::error!(error = %problem, "an older backup is corrupt and cannot be repaired");
            self.metrics.corruptions.inc();
        }
        Ok(())
    }

    fn backup_progress_reporter(&self) -> impl FnMut(&BackupProgress) + Send {
        let mut last_logged = self.clock.monotonic_time();
        let mut counted = BackupProgress::default();
        move |progress| {
            self.metrics
                .uploaded_bytes
                .inc_by(progress.bytes - counted.bytes);
            self.metrics
                .verified_bytes
                .inc_by(progress.verified_bytes - counted.verified_bytes);
            self.metrics
                .corruptions
                .inc_by(progress.corrupt_objects - counted.corrupt_objects);
            counted.clone_from(progress);

            if self.clock.monotonic_time() >= last_logged + PROGRESS_INTERVAL {
                last_logged = self.clock.monotonic_time();
                tracing::info!(backup = progress.name, "backup in progress: {progress}");
            }
        }
    }
}

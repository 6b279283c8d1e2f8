//! Scheduled backups. The storage node with the lease makes them, and every node reports the last success.

use std::convert::Infallible;
use std::time::Duration;

use backup::{BackupProgress, Repository};
use config::backup::{BackupSchedule, Destination};
use model::Failure;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::BackupTrigger;

use super::Configuration;

const LEASE: &str = "backup";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between a failure and the next attempt, unless the interval is shorter or the schedule changes.
const RETRY: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct BackupMetrics {
    last_success: Family<[(&'static str, &'static str); 1], Gauge>,
    interval: Gauge,
    failures: Counter,
    uploaded_bytes: Counter,
    verified_bytes: Counter,
    corruptions: Counter,
}

impl BackupMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let (metrics, registry) = (Self::default(), registry.sub_registry_with_prefix("isobar_backup"));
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
            metrics.set_last_success(trigger, 0);
        }
        metrics
    }

    fn set_last_success(&self, trigger: BackupTrigger, ms: i64) {
        self.last_success.get_or_create(&[("trigger", trigger.as_str())]).set(ms / 1000);
    }
}

impl Configuration {
    /// Updates the metrics, and returns the schedule in force, a second later.
    async fn next_schedule(&self) -> Option<BackupSchedule> {
        tokio::time::sleep(CHECK_INTERVAL).await;
        for trigger in [BackupTrigger::Manual, BackupTrigger::Schedule] {
            if let Ok(Some(ms)) = self.replication.last_backup(trigger) {
                self.backups.set_last_success(trigger, ms);
            }
        }
        let schedule = self.current.load().isobar.backup.clone();
        self.backups.interval.set(schedule.as_ref().map_or(0, |schedule| schedule.interval_ms / 1000));
        schedule.filter(|_| self.roles.store)
    }

    pub(super) async fn run_backups(&self) -> Infallible {
        let (coordinator, mut offer) = (self.replication.duties(), None);
        loop {
            let Some(schedule) = self.next_schedule().await else {
                if offer.take().is_some()
                    && let Err(failure) = coordinator.withdraw(LEASE).await
                {
                    tracing::warn!(%failure, "failed to release the backup lease");
                }
                continue;
            };
            let lease = offer.get_or_insert_with(|| coordinator.offer(LEASE));
            if lease.borrow().is_none() {
                continue;
            }
            // A backup that is stopped here is continued by the next one.
            let changed = async {
                while self.next_schedule().await.as_ref() == Some(&schedule) && lease.borrow().is_some() {}
            };
            tokio::select! {
                () = changed => {}
                never = self.follow_schedule(&schedule) => return never,
            }
        }
    }

    async fn follow_schedule(&self, schedule: &BackupSchedule) -> Infallible {
        loop {
            let mut pause = CHECK_INTERVAL;
            if let Err(failure) = Box::pin(self.back_up_if_due(schedule)).await {
                pause = RETRY.min(Duration::from_millis(schedule.interval_ms.unsigned_abs()));
                tracing::error!(%failure, "the scheduled backup failed; retrying in {pause:?}");
                self.backups.failures.inc();
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// When the last scheduled backup to `destination` was complete, ms; 0 if there is none.
    async fn last_backup_to(&self, destination: &Destination) -> Result<i64, Failure> {
        let identity = destination.identity();
        let last = self.replication.last_backup(BackupTrigger::Schedule)?.unwrap_or(0);
        let last = match self.replication.backup_destination()? {
            Some(recorded) if recorded == identity => return Ok(last),
            // After an upgrade.
            None if last != 0 && !Repository::create(destination)?.backups().await?.is_empty() => last,
            _ => 0,
        };
        self.replication.record_backup_destination(&identity, last).await?;
        Ok(last)
    }

    async fn back_up_if_due(&self, schedule: &BackupSchedule) -> Result<(), Failure> {
        let (destination, ignored) =
            Destination::new(schedule.destination.as_deref(), schedule.objstore_config_file.as_deref())
                .map_err(Failure::invalid)?;
        let now = self.replication.agreed_clock().now_ms();
        // A time far in the future came from a wrong clock.
        if self.last_backup_to(&destination).await?.abs_diff(now) < schedule.interval_ms.unsigned_abs() {
            return Ok(());
        }

        let ignored_keys = (!ignored.is_empty()).then(|| ignored.join(", "));
        tracing::info!(%destination, ignored_keys, "starting a backup");
        let repository = Repository::create(&destination)?;
        let verify_share = f64::from(schedule.verify_percent) / 100.0;
        let mut on_progress = self.backup_progress_reporter();
        let done =
            backup::back_up(&*self.replication, &repository, now, verify_share, &mut on_progress).await?;
        tracing::info!(backup = done.progress.name, "backup complete: {}", done.progress);
        self.replication.record_backup(BackupTrigger::Schedule).await?;

        for name in repository.prune(&done.progress.name, schedule.keep).await? {
            tracing::info!(backup = name, "deleted an old backup");
        }

        for problem in done.verify_others(&repository, &mut on_progress).await? {
            tracing::error!(problem, "an older backup is corrupt and cannot be repaired");
            self.backups.corruptions.inc();
        }
        Ok(())
    }

    fn backup_progress_reporter(&self) -> impl FnMut(&BackupProgress) + Send {
        let mut logged = self.clock.monotonic();
        let mut counted = BackupProgress::default();
        move |progress| {
            self.backups.uploaded_bytes.inc_by(progress.bytes - counted.bytes);
            self.backups.verified_bytes.inc_by(progress.verified_bytes - counted.verified_bytes);
            self.backups.corruptions.inc_by(progress.corrupt_objects - counted.corrupt_objects);
            counted.clone_from(progress);

            if self.clock.monotonic() >= logged + PROGRESS_INTERVAL {
                logged = self.clock.monotonic();
                tracing::info!(backup = progress.name, "backup in progress: {progress}");
            }
        }
    }
}

//! Keeps a cluster that was restored from a backup from acting as the production cluster until it
//! is in use.
//!
//! A restored cluster has the rules, receivers and firing alerts of the original, but no current
//! samples: it would resolve real incidents and page about absent series. Its rules run, and `hold`
//! decides which notifications are held back. The coordination store records when each tenant's
//! samples arrived again, under `restored/CLUSTER_ID/TENANT`, and when the backup began, under
//! `restored/CLUSTER_ID`.

mod hold;
mod sink;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::Notifications;
use config::flags::ServeFlags;
use model::seam::{Clock, ClusterView as _};
use model::{Failure, TenantId};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::data_dir::MembershipState;
use replication::{Operator, Replication, RestoreMode};
use ruler::notifier::Alertmanagers;
use ruler::{Outage, OutageCause};

use self::hold::{AlertFacts, NotificationHold, find_last_resumption};
use super::records::ReplicatedRecords;
use super::rules::coordination::PREFIX;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Enforces the restrictions of a restored cluster on one node. In other clusters it restricts
/// nothing.
pub(super) struct RestoreGuard {
    replication: Weak<Replication>,
    clock: Arc<dyn Clock>,
    hold: RwLock<NotificationHold>,
    has_all_rules: AtomicBool,
    rule_records: ReplicatedRecords,
    /// The start of the backup, if this node's own directory was restored from one.
    backup_start: Option<i64>,
    /// The time at which this node first stored current samples of each tenant.
    first_write_times: Mutex<BTreeMap<TenantId, i64>>,
    held_tenants: Family<[(&'static str, String); 1], Gauge>,
    withheld_alerts: Counter,
    drill: Gauge,
}

fn restore_key(replication: &Replication) -> Option<String> {
    match replication.identity().membership {
        MembershipState::Member { cluster_id, .. } => Some(format!("restored/{cluster_id:016x}")),
        _ => None,
    }
}

impl RestoreGuard {
    pub(super) fn new(
        replication: &Arc<Replication>,
        flags: &ServeFlags,
        settings: &api::Settings,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let clock = replication.cluster_wall_clock();
        let hold = NotificationHold::new(
            settings.default_tenant.clone(),
            settings.tenancy_enabled,
            flags.rules_catch_up_timeout.0,
            clock.now_ms(),
        );
        let backup_start = backup::read_start_of_restored_backup(&flags.data_dir).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the name of the backup from which this node was restored");
            None
        });
        let guard = Self {
            rule_records: ReplicatedRecords::new(replication.coordinator(), PREFIX),
            backup_start,
            replication: Arc::downgrade(replication),
            clock,
            hold: RwLock::new(hold),
            has_all_rules: AtomicBool::new(false),
            first_write_times: Mutex::default(),
            held_tenants: Family::default(),
            withheld_alerts: Counter::default(),
            drill: Gauge::default(),
        };

        registry.register(
            "isobar_restore_notifications_held",
            "Tenants with alerting rules whose notifications are held until their samples arrive again",
            guard.held_tenants.clone(),
        );
        registry.register(
            "isobar_restore_withheld_alerts",
            "Alerts that were not sent to external Alertmanagers because this cluster was restored",
            guard.withheld_alerts.clone(),
        );
        registry.register(
            "isobar_restore_drill",
            "Whether this cluster was restored with --drill",
            guard.drill.clone(),
        );
        Arc::new(guard)
    }

    fn restore_mode(&self) -> Option<RestoreMode> {
        self.replication.upgrade()?.restore_mode()
    }

    fn is_restore_drill(&self) -> bool {
        self.restore_mode() == Some(RestoreMode::Drill)
    }

    /// Returns the time from the backup until the samples of `tenant` arrived again.
    pub(super) fn outage_of(&self, tenant: &TenantId) -> Option<Outage> {
        (self.restore_mode() == Some(RestoreMode::Hold)).then(|| {
            let start = self.backup_start.or_else(|| self.read_backup_start());
            let end =
                find_last_resumption(&self.hold.read().resumed_at, &tenant.members().collect());
            Outage::new(OutageCause::Restore, start.unwrap_or(0), end)
        })
    }

    fn read_backup_start(&self) -> Option<i64> {
        let replication = self.replication.upgrade()?;
        let record = replication
            .coordinator()
            .get(restore_key(&replication)?.as_bytes());
        let record = record.inspect_err(
            |error| tracing::error!(%error, "failed to read when the restored backup began"),
        );
        let start = String::from_utf8_lossy(&record.ok()??).parse();
        let start = start.inspect_err(
            |error| tracing::error!(%error, "the recorded start of the restored backup is invalid"),
        );
        start.ok()
    }

    /// Removes remote write, backups and the sharing of definitions from a configuration if this cluster is a restore drill.
    pub(super) fn restrict_config_for_restore_drill(&self, loaded: &mut config::LoadedConfig) {
        if self.is_restore_drill() {
            loaded.remote_write.clear();
            loaded.isobar.backup = None;
            loaded.isobar.definitions = definitions::Config::default();
        }
    }

    /// Makes the built-in Alertmanager and the notifier for external Alertmanagers withhold
    /// notifications after a restore.
    pub(super) fn install_notification_hold(
        self: &Arc<Self>,
        alerting: &alert::Alerting,
        external: &Alertmanagers,
    ) {
        let guard = Arc::clone(self);
        alerting.set_notification_hold_predicate(Arc::new(move |alert, now| {
            guard.should_hold_notification(&AlertFacts {
                labels: &alert.labels,
                owner: alert.owner.as_deref(),
                starts_at: alert.starts_at,
                updated_at: alert.updated_at,
                is_resolved: alert.is_resolved(now),
                is_from_rule: alert.expiry == alert::Expiry::Held,
            })
        }));

        let guard = Arc::clone(self);
        external.set_alert_hold_back_predicate(Arc::new(move |alert| {
            let is_held = guard.should_hold_notification(&AlertFacts {
                labels: &alert.labels,
                owner: alert.owner.as_ref().map(TenantId::as_str),
                starts_at: alert.starts_at,
                updated_at: alert.evaluated_at,
                is_resolved: alert.ends_at <= alert.evaluated_at,
                is_from_rule: true,
            });
            guard.withheld_alerts.inc_by(is_held.into());
            is_held
        }));
    }

    fn should_hold_notification(&self, alert: &AlertFacts<'_>) -> bool {
        match self.restore_mode() {
            None => false,
            Some(RestoreMode::Drill) => true,
            Some(RestoreMode::Hold) => self
                .hold
                .read()
                .should_hold_notification(alert, self.clock.now_ms()),
        }
    }

    /// Sets the rule groups of all tenants, and the global `scrape_interval` in ms. If
    /// `is_complete` is false, groups may be missing, so this node does not release the
    /// notifications held after a restore.
    pub(super) fn set_rules(
        &self,
        groups: &[ruler::Group],
        scrape_interval: i64,
        is_complete: bool,
    ) {
        self.hold.write().set_rules(groups, scrape_interval);
        self.has_all_rules.store(is_complete, Ordering::Relaxed);
    }

    /// Periodically records the tenants whose samples arrive again after a restore from a backup,
    /// and shows a web UI banner during a restore drill or while notifications are held back. Only
    /// a node that `evaluates_rules` has the full list of tenants to wait for, so only such a node
    /// stops holding notifications once the last tenant has resumed.
    pub(super) async fn monitor_restored_cluster(
        &self,
        replication: &Arc<Replication>,
        banners: &Notifications,
        evaluates_rules: bool,
    ) -> ! {
        let mut logged_mode = None;
        loop {
            let mode = self.restore_mode();
            let note = mode.map(RestoreMode::notice);
            if std::mem::replace(&mut logged_mode, mode) != mode {
                tracing::warn!(
                    "{}",
                    note.unwrap_or("notifications are no longer held after the restore")
                );
            }
            banners.replace_banners_of_topic(
                "restore",
                note.into_iter().map(str::to_owned).collect(),
                self.clock.now_ms(),
            );
            self.drill.set(self.is_restore_drill().into());

            if mode != Some(RestoreMode::Hold) {
                self.held_tenants.clear();
            } else if let Err(error) = self
                .update_tenants_with_held_notifications(replication, evaluates_rules)
                .await
            {
                tracing::warn!(%error, "failed to update which tenants' notifications are held; will retry");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn update_tenants_with_held_notifications(
        &self,
        replication: &Arc<Replication>,
        may_end: bool,
    ) -> Result<(), Failure> {
        let Some(key) = restore_key(replication) else {
            return Ok(());
        };
        let prefix = format!("{key}/");
        let coordinator = replication.coordinator();
        let record_time = |key: String, time: i64| {
            let write = (key.clone().into(), Some(time.to_string().into()));
            coordinator.compare_and_set(vec![(key.into(), None)], vec![write])
        };
        if let Some(start) = self.backup_start
            && coordinator.get(key.as_bytes())?.is_none()
        {
            record_time(key, start).await?;
        }
        let now = self.clock.now_ms();

        let parse = |(key, time): (Vec<u8>, Vec<u8>)| {
            let tenant = TenantId::new(std::str::from_utf8(&key[prefix.len()..]).ok()?).ok()?;
            Some((tenant, String::from_utf8(time).ok()?.parse().ok()?))
        };
        let resumed_at: BTreeMap<TenantId, i64> = coordinator
            .list_entries_with_key_prefix(prefix.as_bytes())?
            .into_iter()
            .filter_map(parse)
            .collect();
        let mut unrecorded = self.first_write_times.lock().clone();
        unrecorded.retain(|tenant, _| !resumed_at.contains_key(tenant));
        self.hold.write().resumed_at = resumed_at;
        let has_caught_up =
            |group, after| ruler::has_group_caught_up(&self.rule_records, group, after);
        self.hold.write().update_rules(has_caught_up, now);

        self.held_tenants.clear();
        for tenant in self.hold.read().tenants_awaiting_samples() {
            self.held_tenants
                .get_or_create(&[("tenant", tenant.to_string())])
                .set(1);
        }

        for (tenant, since) in unrecorded {
            if record_time(format!("{prefix}{tenant}"), since).await? {
                tracing::info!(%tenant, "samples arrive again after the restore; the tenant's notifications resume");
            }
        }

        if may_end
            && self.has_all_rules.load(Ordering::Relaxed)
            && self.hold.read().can_release_all_notifications(now)
        {
            let off = vec![(RestoreMode::SETTING.to_owned(), "off".to_owned())];
            Operator(Arc::clone(replication))
                .change_cluster_settings(off)
                .await?;
        }
        Ok(())
    }
}

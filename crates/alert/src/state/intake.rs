//! Ingestion of alerts: enforces the limits of the alert table, and decides which updates must be
//! persisted.

use std::collections::{BTreeSet, HashMap};

use model::Labels;

use super::State;
use crate::alert::{Alert, Expiry};
use crate::config::Config;

/// The maximum number of alerts in the alert table, not counting the reserve for small tenants.
pub(super) const MAX_ALERTS: usize = 100_000;
/// Extra capacity for tenants with few alerts, so that one tenant's alert storm does not lock out
/// the others.
const RESERVE_CAPACITY: usize = 10_000;
/// The maximum number of firing alerts with which a tenant may use the reserve capacity.
pub(super) const SMALL_TENANT_MAX_ALERTS: usize = 1_000;

/// The labels of the alerts that were dropped because of a limit, or ignored.
#[derive(Debug, Default)]
pub struct Overflow {
    /// New alerts that were rejected because the table was full.
    pub table_full: Vec<Labels>,
    /// New alerts beyond their tenant's `max_alerts`.
    pub over_limit: Vec<Labels>,
    /// Resolved alerts that were evicted to make room for new ones.
    pub evicted: Vec<Labels>,
    /// Posted alerts that were ignored because a rule has the same alert.
    pub ignored: Vec<Labels>,
}

/// The numbers of firing alerts by tenant, and by whether they are those of rules. Posted alerts are
/// counted apart, so that no client can take the room that a rule needs to page.
type FiringCounts = HashMap<(String, bool), usize>;

/// The eviction candidates and the per-tenant counts of firing alerts in a full alert table.
struct TableUsage {
    /// The fingerprints of the resolved alerts. The last one is evicted first.
    resolved: Vec<u64>,
    firing_by_tenant: FiringCounts,
}

fn alert_tenant(alert: &Alert) -> &str {
    alert
        .owner
        .as_deref()
        .or_else(|| alert.labels.get("tenant"))
        .unwrap_or_default()
}

impl State {
    /// Inserts new alerts and merges updates of existing ones. Returns the alerts that were
    /// dropped.
    pub fn insert_alerts(&mut self, config: &Config, alerts: Vec<Alert>, now: i64) -> Overflow {
        let mut overflow = Overflow::default();
        let mut usage = None;
        let mut firing_counts = HashMap::new();
        for alert in alerts {
            let mut alert = alert.with_truncated_annotations();
            let name = alert.labels.get("alertname").unwrap_or_default();
            alert.expiry = match alert.expiry {
                Expiry::Held if !crate::WATCHDOG_NAMES.contains(&name) => Expiry::Held,
                _ if alert.ends_at <= now => Expiry::Ended,
                _ => Expiry::Open(alert.ends_at),
            };

            let fingerprint = self.add_owner_label_on_collision(config, &mut alert, now);
            let existing = self.alerts.get(&fingerprint);
            if existing.is_some_and(|existing| is_protected_from(existing, &alert, now)) {
                overflow.ignored.push(alert.labels);
                continue;
            }
            let starts_firing = !alert.is_resolved(now)
                && existing.is_none_or(|existing| existing.is_resolved(now));
            if starts_firing
                && !self.is_within_tenant_alert_limit(config, &alert, &mut firing_counts, now)
            {
                overflow.over_limit.push(alert.labels);
                continue;
            }

            let mut is_recorded = false;
            if let Some(existing) = self.alerts.get(&fingerprint) {
                // A merge would leave the times of a posted alert in that of a rule.
                if existing.belongs_to_rule() == alert.belongs_to_rule() || alert.is_resolved(now) {
                    alert = existing.clone().merge_update(alert);
                    is_recorded = update_alert_expiry(existing, &mut alert, config, now)
                        && existing.owner == alert.owner;
                }
                // An update can move the alert to another tenant, if the stored alert has no owner,
                // and so belongs to the tenant in its `tenant` label.
                if config.tenants.owning_tenant(existing) != config.tenants.owning_tenant(&alert) {
                    self.remove_alert_from_groups(config, &existing.clone());
                }
            } else if self.alerts.len() >= MAX_ALERTS {
                let usage = usage.get_or_insert_with(|| self.compute_alert_table_usage(now));
                if alert.is_resolved(now)
                    || !self.make_room_for_alert(config, usage, &alert, &mut overflow, now)
                {
                    overflow.table_full.push(alert.labels);
                    continue;
                }
            }

            self.add_alert_to_groups(config, fingerprint, &alert, now);
            match is_recorded {
                true => self.alerts.insert_untracked(fingerprint, alert),
                false => self.alerts.insert(fingerprint, alert),
            }
        }
        overflow
    }

    /// Whether the tenant of `alert` may have one more firing alert. `firing_counts` caches the
    /// counts by tenant for one batch.
    fn is_within_tenant_alert_limit(
        &self,
        config: &Config,
        alert: &Alert,
        firing_counts: &mut FiringCounts,
        now: i64,
    ) -> bool {
        let tenant = config.tenants.owning_tenant(alert);
        let limit = config.tenants.max_alerts(tenant);
        if self.alerts.len() < limit {
            return true;
        }

        let is_firing_for_tenant = |other: &&Alert| {
            !other.is_resolved(now)
                && other.belongs_to_rule() == alert.belongs_to_rule()
                && config.tenants.owning_tenant(other) == tenant
        };
        let count = firing_counts
            .entry((tenant.to_owned(), alert.belongs_to_rule()))
            .or_insert_with(|| self.alerts.values().filter(is_firing_for_tenant).count());
        *count += 1;
        *count <= limit
    }

    fn compute_alert_table_usage(&self, now: i64) -> TableUsage {
        let notified = self.fingerprints_notified_as_firing();
        let mut resolved = Vec::new();
        let mut by_tenant = HashMap::<(&str, bool), usize>::new();
        for (fingerprint, alert) in &*self.alerts {
            match alert.is_resolved(now) {
                // Alerts whose resolution has yet to be notified are evicted last.
                true => {
                    resolved.push((notified.contains(fingerprint), alert.ends_at, *fingerprint))
                }
                false => {
                    *by_tenant
                        .entry((alert_tenant(alert), alert.belongs_to_rule()))
                        .or_default() += 1
                }
            }
        }

        resolved.sort_unstable();
        TableUsage {
            resolved: resolved
                .into_iter()
                .rev()
                .map(|(.., fingerprint)| fingerprint)
                .collect(),
            firing_by_tenant: by_tenant
                .into_iter()
                .map(|((tenant, of_rules), count)| ((tenant.to_owned(), of_rules), count))
                .collect(),
        }
    }

    /// Makes room for `alert` in the full alert table, by evicting a resolved alert or else using
    /// the capacity reserved for small tenants. Returns whether there is room.
    fn make_room_for_alert(
        &mut self,
        config: &Config,
        usage: &mut TableUsage,
        alert: &Alert,
        overflow: &mut Overflow,
        now: i64,
    ) -> bool {
        let count = usage
            .firing_by_tenant
            .entry((alert_tenant(alert).to_owned(), alert.belongs_to_rule()))
            .or_default();
        *count += 1;

        // Check again that an alert is resolved before evicting it: it may have started firing
        // since `usage` listed it as resolved.
        let is_resolved = |fingerprint: &u64| {
            self.alerts
                .get(fingerprint)
                .is_some_and(|a| a.is_resolved(now))
        };
        let candidate = std::iter::from_fn(|| usage.resolved.pop()).find(is_resolved);
        let Some(evicted) = candidate.and_then(|fingerprint| self.alerts.remove(&fingerprint))
        else {
            return *count <= SMALL_TENANT_MAX_ALERTS
                && self.alerts.len() < MAX_ALERTS + RESERVE_CAPACITY;
        };

        self.remove_alert_from_groups(config, &evicted);
        overflow.evicted.push(evicted.labels);
        true
    }
}

/// Whether `existing` is the alert of a rule, and `update` a posted one that would change or end it.
/// Once the rule's alert has ended, a posted alert can fire in its place.
fn is_protected_from(existing: &Alert, update: &Alert, now: i64) -> bool {
    existing.belongs_to_rule()
        && !update.belongs_to_rule()
        && (!existing.is_resolved(now) || update.is_resolved(now))
}

fn regions_that_supplied_alert_data(alert: &Alert) -> Option<&BTreeSet<String>> {
    alert.evidence.as_ref().map(|evidence| &evidence.regions)
}

/// Sets the expiry of the alert `new`, an update of `existing`. Returns whether the update need not
/// be persisted, because the stored record of `existing` still suffices for a node that takes over
/// alerting.
fn update_alert_expiry(existing: &Alert, new: &mut Alert, config: &Config, now: i64) -> bool {
    let is_same = (
        &existing.annotations,
        existing.starts_at,
        existing.timeout,
        &existing.generator_url,
    ) == (
        &new.annotations,
        new.starts_at,
        new.timeout,
        &new.generator_url,
    ) && regions_that_supplied_alert_data(new)
        == regions_that_supplied_alert_data(existing)
        && new.ends_at >= existing.ends_at
        && new.validity_ms() / 2 <= existing.validity_ms();

    match (existing.expiry, new.expiry) {
        (Expiry::Ended, Expiry::Ended) => existing.ends_at == new.ends_at,
        (Expiry::Held, Expiry::Held) => is_same,
        (Expiry::Renewed, Expiry::Open(_)) if is_same => {
            new.expiry = Expiry::Renewed;
            true
        }
        (Expiry::Open(recorded), Expiry::Open(_)) if is_same => {
            // A resent alert that is valid for at most `resolve_timeout` need not be persisted,
            // because a node that takes over alerting waits that long before resolving it anyway.
            // An alert with a longer validity is persisted once more, marked `Renewed`, before its
            // stored end time passes.
            let suffices = new.validity_ms() <= config.resolve_timeout
                || recorded - now > new.validity_ms() / 2;
            new.expiry = if suffices {
                existing.expiry
            } else {
                Expiry::Renewed
            };
            suffices
        }
        _ => false,
    }
}

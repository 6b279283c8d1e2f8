//! Intake of alerts: which ones fit into the table, and which ones change their record.

use std::collections::{BTreeSet, HashMap};

use model::Labels;

use super::State;
use crate::alert::{Alert, Expiry};
use crate::config::Config;

/// The most alerts.
pub(super) const MAX_ALERTS: usize = 100_000;
/// Further room that only tenants with few alerts get, so that one tenant's storm does not keep the others' alerts out.
const RESERVE: usize = 10_000;
/// How many alerts are few.
pub(super) const FEW: usize = 1_000;

/// The labels of the alerts that were dropped because the table is full.
#[derive(Debug, Default)]
pub struct Overflow {
    /// New alerts that were not taken.
    pub left_out: Vec<Labels>,
    /// New alerts beyond their tenant's `max_alerts`.
    pub over_limit: Vec<Labels>,
    /// Resolved alerts that gave way.
    pub evicted: Vec<Labels>,
}

/// What a full table holds.
struct Census {
    /// The resolved alerts; the last is the first to give way.
    resolved: Vec<u64>,
    by_tenant: HashMap<String, usize>,
}

fn tenant(alert: &Alert) -> &str {
    alert.owner.as_deref().or_else(|| alert.labels.get("tenant")).unwrap_or_default()
}

impl State {
    /// Takes alerts in: new ones, and news of known ones.
    pub fn take(&mut self, config: &Config, alerts: Vec<Alert>, now: i64) -> Overflow {
        let (mut overflow, mut census) = (Overflow::default(), None);
        let mut firing = HashMap::new();
        for alert in alerts {
            let mut alert = alert.bounded();
            alert.expiry = match alert.expiry {
                Expiry::Held => Expiry::Held,
                _ if alert.ends_at <= now => Expiry::Ended,
                _ => Expiry::Open(alert.ends_at),
            };
            let fingerprint = self.identify(config, &mut alert, now);
            let begins = !alert.is_resolved(now)
                && self.alerts.get(&fingerprint).is_none_or(|known| known.is_resolved(now));
            if begins && !self.is_within_limit(config, &alert, &mut firing, now) {
                overflow.over_limit.push(alert.labels);
                continue;
            }
            let mut is_recorded = false;
            if let Some(known) = self.alerts.get(&fingerprint) {
                alert = known.clone().merged(alert);
                is_recorded = renew(known, &mut alert, config, now) && known.owner == alert.owner;
                // An earlier version routed it by its label.
                if config.tenants.owner(known) != config.tenants.owner(&alert) {
                    self.remove_from_groups(config, &known.clone());
                }
            } else if self.alerts.len() >= MAX_ALERTS {
                let census = census.get_or_insert_with(|| self.census(now));
                if alert.is_resolved(now) || !self.make_room(config, census, &alert, &mut overflow, now) {
                    overflow.left_out.push(alert.labels);
                    continue;
                }
            }
            self.place(config, fingerprint, &alert, now);
            match is_recorded {
                true => self.alerts.insert_unrecorded(fingerprint, alert),
                false => self.alerts.insert(fingerprint, alert),
            }
        }
        overflow
    }

    /// Whether the tenant of `alert` may have one more. `firing` keeps the counts, by tenant, for one batch.
    fn is_within_limit(
        &self,
        config: &Config,
        alert: &Alert,
        firing: &mut HashMap<String, usize>,
        now: i64,
    ) -> bool {
        let tenant = config.tenants.owner(alert);
        let limit = config.tenants.max_alerts(tenant);
        if self.alerts.len() < limit {
            return true;
        }
        let is_own = |other: &&Alert| !other.is_resolved(now) && config.tenants.owner(other) == tenant;
        let count =
            firing.entry(tenant.to_owned()).or_insert_with(|| self.alerts.values().filter(is_own).count());
        *count += 1;
        *count <= limit
    }

    fn census(&self, now: i64) -> Census {
        let notified = self.notified_as_firing();
        let (mut resolved, mut by_tenant) = (Vec::new(), HashMap::<&str, usize>::new());
        for (fingerprint, alert) in &*self.alerts {
            match alert.is_resolved(now) {
                // Those whose end a receiver still has to learn stay longest.
                true => resolved.push((notified.contains(fingerprint), alert.ends_at, *fingerprint)),
                false => *by_tenant.entry(tenant(alert)).or_default() += 1,
            }
        }
        resolved.sort_unstable();
        Census {
            resolved: resolved.into_iter().rev().map(|(.., fingerprint)| fingerprint).collect(),
            by_tenant: by_tenant.into_iter().map(|(tenant, count)| (tenant.to_owned(), count)).collect(),
        }
    }

    /// Whether the full table takes `alert`, if need be in the place of a resolved one.
    fn make_room(
        &mut self,
        config: &Config,
        census: &mut Census,
        alert: &Alert,
        overflow: &mut Overflow,
        now: i64,
    ) -> bool {
        let count = census.by_tenant.entry(tenant(alert).to_owned()).or_default();
        *count += 1;
        // One may have begun to fire again since the census.
        let is_resolved =
            |fingerprint: &u64| self.alerts.get(fingerprint).is_some_and(|a| a.is_resolved(now));
        let found = std::iter::from_fn(|| census.resolved.pop()).find(is_resolved);
        let Some(old) = found.and_then(|fingerprint| self.alerts.remove(&fingerprint)) else {
            return *count <= FEW && self.alerts.len() < MAX_ALERTS + RESERVE;
        };
        self.remove_from_groups(config, &old);
        overflow.evicted.push(old.labels);
        true
    }
}

fn regions(alert: &Alert) -> Option<&BTreeSet<String>> {
    alert.evidence.as_ref().map(|evidence| &evidence.regions)
}

/// Sets the expiry of `new`, which follows `known`. Returns whether the record of `known` serves the next lease holder as well.
fn renew(known: &Alert, new: &mut Alert, config: &Config, now: i64) -> bool {
    let is_same = (&known.annotations, known.starts_at, known.timeout, &known.generator_url)
        == (&new.annotations, new.starts_at, new.timeout, &new.generator_url)
        && regions(new) == regions(known)
        && new.ends_at >= known.ends_at
        && new.validity() / 2 <= known.validity();
    match (known.expiry, new.expiry) {
        (Expiry::Ended, Expiry::Ended) => known.ends_at == new.ends_at,
        (Expiry::Held, Expiry::Held) => is_same,
        (Expiry::Renewed, Expiry::Open(_)) if is_same => {
            new.expiry = Expiry::Renewed;
            true
        }
        (Expiry::Open(recorded), Expiry::Open(_)) if is_same => {
            // A new holder waits for `resolve_timeout` anyway. A sender that needs longer is noted once, in time.
            let suffices = new.validity() <= config.resolve_timeout || recorded - now > new.validity() / 2;
            new.expiry = if suffices { known.expiry } else { Expiry::Renewed };
            suffices
        }
        _ => false,
    }
}

//! Decides which notifications of a restored cluster are held back. Times are in ms.
//!
//! All wait until their tenant's samples arrive. Alerts that begin after that have passed the holds
//! of the rules, and are notified at once. Older ones may be out of date, so they also wait until
//! an evaluation has confirmed them, or their rule groups have caught up.

use std::collections::{BTreeMap, BTreeSet};

use model::{Labels, TenantId};
use ruler::built_in::QUORUM_LOST;
use ruler::{Group, RuleKind, RuleScope};

/// The number of scrape intervals in which other senders are expected to resend their alerts.
const RESEND_SCRAPES: i64 = 3;
/// The name prefix of Isobar's bundled self-monitoring alerts. They need no tenant's samples, and
/// they report held notifications and pending deletions.
const SELF_MONITORING_PREFIX: &str = "Isobar";

/// The properties of an alert that decide whether a restored cluster holds back its notification.
pub(super) struct AlertFacts<'a> {
    pub(super) labels: &'a Labels,
    /// The tenant that owns the alert, if its record names one.
    pub(super) owner: Option<&'a str>,
    pub(super) starts_at: i64,
    pub(super) updated_at: i64,
    pub(super) is_resolved: bool,
    /// Whether the alert is known to come from a rule of this cluster.
    pub(super) is_from_rule: bool,
}

/// The alerting rules of a tenant that have one name.
#[derive(Default)]
struct AlertRules {
    /// The tenants whose samples they read.
    sources: BTreeSet<TenantId>,
    /// The query offsets of their groups, by ID hash.
    groups: BTreeMap<u128, i64>,
    /// The time that an alert needs to fire again, if the backup has it as notified but not as firing.
    time_to_fire: i64,
    /// Whether one of them reads other regions. Its updates do not show whether they are confirmed.
    is_global: bool,
    caught_up_at: Option<i64>,
}

impl AlertRules {
    fn are_resolutions_final(&self, now: i64) -> bool {
        (self.caught_up_at).is_some_and(|at| now - at >= self.time_to_fire)
    }
}

pub(super) struct NotificationHold {
    default_tenant: TenantId,
    has_tenancy: bool,
    catch_up_timeout: i64,
    started_at: i64,
    scrape_interval: i64,
    /// The rules by tenant and alert name.
    rules: BTreeMap<TenantId, BTreeMap<String, AlertRules>>,
    /// The time at which each tenant's samples started to arrive again after the restore.
    pub(super) resumed_at: BTreeMap<TenantId, i64>,
}

/// Returns the time by which the samples of all `tenants` had started to arrive.
pub(super) fn find_last_resumption(
    resumed_at: &BTreeMap<TenantId, i64>,
    tenants: &BTreeSet<TenantId>,
) -> Option<i64> {
    let latest = |latest: i64, tenant| Some(latest.max(*resumed_at.get(tenant)?));
    tenants.iter().try_fold(0, latest)
}

impl NotificationHold {
    pub(super) fn new(
        default_tenant: TenantId,
        has_tenancy: bool,
        catch_up_timeout: i64,
        started_at: i64,
    ) -> Self {
        Self {
            default_tenant,
            has_tenancy,
            catch_up_timeout,
            started_at,
            scrape_interval: 0,
            rules: BTreeMap::new(),
            resumed_at: BTreeMap::new(),
        }
    }

    pub(super) fn set_rules(&mut self, groups: &[Group], scrape_interval: i64) {
        self.scrape_interval = scrape_interval;
        let previous = std::mem::take(&mut self.rules);
        for group in groups {
            for rule in group.rules.iter() {
                if let RuleKind::Alerting { for_duration, .. } = rule.kind
                    && !rule.name.starts_with(SELF_MONITORING_PREFIX)
                {
                    let by_name = self.rules.entry(group.tenant.clone()).or_default();
                    let rules = by_name.entry(rule.name.clone()).or_default();
                    rules.sources.extend(group.queried_tenant().members());
                    rules.groups.insert(group.id_hash(), group.query_offset);
                    rules.is_global |= group.scope != RuleScope::Local;
                    rules.time_to_fire =
                        (rules.time_to_fire).max(for_duration.saturating_add(group.interval));
                    rules.caught_up_at = (previous.get(&group.tenant))
                        .and_then(|by_name| by_name.get(&rule.name)?.caught_up_at);
                }
            }
        }
    }

    /// Records which rules have caught up. `has_caught_up` tells that for a group's ID hash, by an
    /// evaluation after the given time.
    pub(super) fn update_rules(&mut self, has_caught_up: impl Fn(u128, i64) -> bool, now: i64) {
        for rules in self.rules.values_mut().flat_map(BTreeMap::values_mut) {
            if rules.caught_up_at.is_none()
                && let Some(resumed_at) = find_last_resumption(&self.resumed_at, &rules.sources)
            {
                // A target that was unreachable has a fresh `up`, which is right after its next scrape.
                let scraped_at = resumed_at + self.scrape_interval;
                let is_done = |(id, offset): (&u128, &i64)| has_caught_up(*id, scraped_at + offset);
                let is_late = now - resumed_at >= self.catch_up_timeout;
                rules.caught_up_at = (is_late || rules.groups.iter().all(is_done)).then_some(now);
            }
        }
    }

    pub(super) fn should_hold_notification(&self, alert: &AlertFacts<'_>, now: i64) -> bool {
        let name = alert.labels.get("alertname").unwrap_or_default();
        let default = self.default_tenant.as_str();
        let alert_tenant = alert
            .owner
            .or_else(|| alert.labels.get(TenantId::LABEL))
            .filter(|_| self.has_tenancy);
        // Alerts that an administrator posts belong to the anonymous tenant, which may have no
        // samples at all.
        let has_samples =
            |name: &&str| *name != TenantId::ANONYMOUS || self.rules.contains_key(*name);
        let alert_tenant = alert_tenant.filter(has_samples).unwrap_or(default);

        // If no tenant is recorded as the alert's owner, its tenant label may just be a label of a
        // series of the default tenant.
        let find_rules = |tenant| self.rules.get(tenant)?.get(name);
        let rules = find_rules(alert_tenant).or_else(|| find_rules(default));

        // Alerts that external senders post to this cluster do not depend on its samples.
        let is_external = !(alert.is_from_rule || alert.is_resolved && rules.is_some());
        let is_current = self.started_at
            <= if alert.is_resolved {
                alert.starts_at
            } else {
                alert.updated_at
            };
        if name == QUORUM_LOST
            || (is_external || name.starts_with(SELF_MONITORING_PREFIX)) && is_current
        {
            return false;
        }

        let resumed_at = match rules {
            Some(rules) => find_last_resumption(&self.resumed_at, &rules.sources),
            None => self.resumed_at.get(alert_tenant).copied(),
        };
        match (resumed_at, rules) {
            (None, _) => true,
            (Some(at), _) if alert.starts_at >= at => false,
            (Some(at), None) => !self.have_senders_resent(at, now),
            (Some(_), Some(rules)) if alert.is_resolved => !rules.are_resolutions_final(now),
            (Some(at), Some(rules)) => {
                // An update that no evaluation has confirmed keeps an earlier time.
                let is_after = |offset: &i64| alert.updated_at - offset > at + self.scrape_interval;
                let is_confirmed = !rules.is_global && rules.groups.values().all(is_after);
                !is_confirmed && rules.caught_up_at.is_none()
            }
        }
    }

    fn have_senders_resent(&self, resumed_at: i64, now: i64) -> bool {
        now - resumed_at >= RESEND_SCRAPES * self.scrape_interval
    }

    /// Returns the tenants that alerting rules read but that have sent no samples since the restore.
    pub(super) fn tenants_awaiting_samples(&self) -> impl Iterator<Item = &TenantId> {
        let rules = self.rules.values().flat_map(BTreeMap::values);
        BTreeSet::from_iter(rules.flat_map(|rule| &rule.sources))
            .into_iter()
            .filter(|tenant| !self.resumed_at.contains_key(*tenant))
    }

    /// Returns whether the restored cluster is in use and the notifications of no rule need to be
    /// held back any longer.
    pub(super) fn can_release_all_notifications(&self, now: i64) -> bool {
        let mut rules = self.rules.values().flat_map(BTreeMap::values);
        (self.resumed_at.values()).any(|at| self.have_senders_resent(*at, now))
            && rules.all(|rules| rules.are_resolutions_final(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the hold of a node that started at 1000, with a rule that reads the tenants `a` and `b`.
    fn new_hold() -> NotificationHold {
        let text = "groups: [{name: g, source_tenants: [a, b], rules: [{alert: Down, expr: up == 0, for: 90ms}]}]";
        let defaults = ruler::Defaults {
            interval: 10,
            query_offset: 0,
        };
        let groups = ruler::load_rule_groups_from_text("f", text, defaults, &Default::default());
        let mut hold = NotificationHold::new(TenantId::anonymous(), true, 600, 1000);
        hold.set_rules(&groups.unwrap(), 10);
        hold
    }

    fn resume(hold: &mut NotificationHold, tenant: &str) {
        hold.resumed_at.insert(TenantId::new(tenant).unwrap(), 2000);
    }

    fn old_alert(labels: &Labels) -> AlertFacts<'_> {
        AlertFacts {
            labels,
            owner: None,
            starts_at: 0,
            updated_at: 1500,
            is_resolved: false,
            is_from_rule: true,
        }
    }

    #[test]
    fn rule_alerts_are_held_until_their_tenant_resumes_but_posted_alerts_are_not() {
        let mut hold = new_hold();
        let labels = Labels::empty().with_label("alertname", "Down");
        let new = AlertFacts {
            starts_at: 2001,
            ..old_alert(&labels)
        };
        let posted = AlertFacts {
            is_from_rule: false,
            ..new
        };

        resume(&mut hold, "a");
        assert!(hold.should_hold_notification(&new, 9000));
        assert!(!hold.should_hold_notification(&posted, 2001));
        resume(&mut hold, "b");
        assert!(!hold.should_hold_notification(&new, 2001));
    }

    #[test]
    fn rule_across_tenants_waits_for_its_sources_and_not_for_its_owner() {
        let mut hold = new_hold();
        resume(&mut hold, "a");
        hold.update_rules(|_, _| true, 3000);
        let awaited = hold.tenants_awaiting_samples();
        assert!(awaited.map(TenantId::as_str).eq(["b"]));
        assert!(!hold.can_release_all_notifications(9000));

        resume(&mut hold, "b");
        hold.update_rules(|_, _| false, 2000 + hold.catch_up_timeout);
        assert!(hold.can_release_all_notifications(9000));
    }

    #[test]
    fn alerts_from_before_the_restore_wait_until_their_rules_have_caught_up() {
        let mut hold = new_hold();
        let labels = Labels::empty().with_label("alertname", "Down");
        let firing = old_alert(&labels);
        let resolved = AlertFacts {
            is_resolved: true,
            ..firing
        };
        let held = |hold: &NotificationHold, now| {
            [&firing, &resolved].map(|alert| hold.should_hold_notification(alert, now))
        };
        resume(&mut hold, "a");
        resume(&mut hold, "b");

        hold.update_rules(|_, after| after < 2005, 2005);
        assert_eq!(held(&hold, 2599), [true, true]);
        for (updated_at, is_held) in [(2010, true), (2011, false)] {
            let evaluated = AlertFacts {
                updated_at,
                ..firing
            };
            assert_eq!(hold.should_hold_notification(&evaluated, 2050), is_held);
        }

        hold.update_rules(|_, after| after < 2100, 2100);
        assert_eq!(held(&hold, 2199), [false, true]);
        assert!(!hold.can_release_all_notifications(2199));
        assert_eq!(held(&hold, 2200), [false, false]);
        assert!(hold.can_release_all_notifications(2200));
    }

    #[test]
    fn alerts_about_the_restored_cluster_itself_are_not_held() {
        let hold = new_hold();
        let labels = Labels::empty().with_label("alertname", "IsobarDeletionPending");
        let firing = old_alert(&labels);

        assert!(!hold.should_hold_notification(&firing, 1500));
        let resolved = AlertFacts {
            is_resolved: true,
            ..firing
        };
        assert!(
            hold.should_hold_notification(&resolved, 1500),
            "it began in the original cluster, where it may still fire"
        );
    }
}

//! Decides which notifications of a restored cluster are held back. Times are in ms.

use std::collections::{BTreeMap, BTreeSet};

use model::{Labels, TenantId};
use ruler::built_in::QUORUM_LOST;
use ruler::{Group, RecordedWindows, RuleKind};

/// The number of scrape intervals after a tenant's first sample until all its series have the two
/// samples that `rate()` needs.
const WARM_UP_SCRAPES: i64 = 3;
/// The name prefix of Isobar's bundled self-monitoring alerts. They need no tenant's samples, and
/// they report held notifications and pending deletions.
const SELF_MONITORING_PREFIX: &str = "Isobar";

/// The properties of an alert that decide whether a restored cluster holds back its notification.
pub(super) struct AlertFacts<'a> {
    pub(super) labels: &'a Labels,
    /// The tenant that owns the alert; `None` for an alert from an earlier Isobar version.
    pub(super) owner: Option<&'a str>,
    pub(super) starts_at: i64,
    pub(super) updated_at: i64,
    pub(super) is_resolved: bool,
    /// Whether the alert is known to come from a rule of this cluster.
    pub(super) is_from_rule: bool,
}

/// The longest times in ms that the rules of an alert need to resolve or to fire once samples
/// arrive again.
#[derive(Clone, Default)]
struct RuleDelays {
    /// The tenants whose samples the rules read.
    sources: BTreeSet<TenantId>,
    to_resolve: i64,
    to_fire: i64,
    /// Whether the rule can fire falsely because its range windows are not yet filled with samples.
    fires_on_undercount: bool,
}

pub(super) struct NotificationHold {
    default_tenant: TenantId,
    has_tenancy: bool,
    started_at: i64,
    scrape_interval: i64,
    /// How long the alerting rules need to fire or resolve once samples arrive again, by tenant and
    /// alert name.
    rules: BTreeMap<TenantId, BTreeMap<String, RuleDelays>>,
    /// The time at which each tenant's samples started to arrive again after the restore.
    pub(super) resumed_at: BTreeMap<TenantId, i64>,
}

impl NotificationHold {
    pub(super) fn new(default_tenant: TenantId, has_tenancy: bool, started_at: i64) -> Self {
        Self {
            default_tenant,
            has_tenancy,
            started_at,
            scrape_interval: 0,
            rules: BTreeMap::new(),
            resumed_at: BTreeMap::new(),
        }
    }

    pub(super) fn compute_hold_delays_from_alerting_rules(
        &mut self,
        groups: &[Group],
        scrape_interval: i64,
    ) {
        self.scrape_interval = scrape_interval;
        self.rules.clear();

        let windows = RecordedWindows::new(groups);
        for group in groups {
            for rule in group
                .rules
                .iter()
                .filter(|rule| !rule.name.starts_with(SELF_MONITORING_PREFIX))
            {
                let RuleKind::Alerting {
                    for_duration: hold,
                    keep_firing_for: keep_firing,
                    ..
                } = rule.kind
                else {
                    continue;
                };
                let tenant_rules = self.rules.entry(group.tenant.clone()).or_default();
                let longest = tenant_rules.entry(rule.name.clone()).or_default();

                let evaluations = group.query_offset + 2 * group.interval;
                longest.sources.extend(group.queried_tenant().members());
                let warm_up = windows.alert_warm_up_after_gap(group.queried_tenant(), rule);
                let to_resolve = warm_up
                    .false_firing
                    .saturating_add(keep_firing + evaluations);
                let to_fire = warm_up.false_resolution.saturating_add(hold + evaluations);
                longest.to_resolve = longest.to_resolve.max(to_resolve);
                longest.to_fire = longest.to_fire.max(to_fire);
                longest.fires_on_undercount |= warm_up.false_firing > 0;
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
        let find_rule = |tenant| self.rules.get(tenant)?.get(name);
        let delays = find_rule(alert_tenant).or_else(|| find_rule(default));

        // Alerts that external senders post to this cluster do not depend on its samples.
        let is_external = !(alert.is_from_rule || alert.is_resolved && delays.is_some());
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

        let resumed_at = match delays {
            Some(delays) => self.time_when_all_sources_resumed(delays),
            None => self.resumed_at.get(alert_tenant).copied(),
        };
        let Some(resumed_at) = resumed_at else {
            return true;
        };
        let no_delays = RuleDelays::default();
        let delays = delays.unwrap_or(&no_delays);
        if alert.starts_at >= resumed_at && (alert.is_resolved || !delays.fires_on_undercount) {
            return false;
        }

        // After a restore, the alert may have started or ended only because samples were missing.
        // Hold its notification until its rule has had time to correct that.
        now - resumed_at < self.time_until_alert_is_reliable(delays, alert.is_resolved)
    }

    fn time_when_all_sources_resumed(&self, rule: &RuleDelays) -> Option<i64> {
        let mut times = rule
            .sources
            .iter()
            .map(|tenant| self.resumed_at.get(tenant));
        times.try_fold(i64::MIN, |latest, time| Some(latest.max(*time?)))
    }

    fn time_until_alert_is_reliable(&self, delays: &RuleDelays, is_resolved: bool) -> i64 {
        if is_resolved {
            delays
                .to_fire
                .saturating_add(WARM_UP_SCRAPES * self.scrape_interval)
        } else {
            delays.to_resolve.saturating_add(self.scrape_interval)
        }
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
        let has_settled = |resumed_at: &i64, delays: &RuleDelays| {
            now - resumed_at
                >= self
                    .time_until_alert_is_reliable(delays, true)
                    .max(self.time_until_alert_is_reliable(delays, false))
        };
        self.resumed_at
            .values()
            .any(|resumed_at| has_settled(resumed_at, &RuleDelays::default()))
            && self.rules.values().flat_map(BTreeMap::values).all(|rule| {
                self.time_when_all_sources_resumed(rule)
                    .is_some_and(|resumed_at| has_settled(&resumed_at, rule))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_alerts_are_held_until_their_tenant_resumes_but_posted_alerts_are_not() {
        let [shop, bank] = ["shop", "bank"].map(|name| TenantId::new(name).unwrap());
        let mut hold = NotificationHold::new(TenantId::anonymous(), true, 1000);
        hold.scrape_interval = 10;
        hold.rules.insert(
            shop.clone(),
            [(
                "Down".to_owned(),
                RuleDelays {
                    sources: [shop.clone()].into(),
                    to_resolve: 5,
                    to_fire: 100,
                    fires_on_undercount: false,
                },
            )]
            .into(),
        );
        let labels = &Labels::from_pairs([("alertname", "Down"), ("tenant", "shop")]).unwrap();
        let firing = AlertFacts {
            labels,
            owner: None,
            starts_at: 0,
            updated_at: 1500,
            is_resolved: false,
            is_from_rule: true,
        };
        let resolved = AlertFacts {
            is_resolved: true,
            is_from_rule: false,
            ..firing
        };

        hold.resumed_at.insert(bank, 1000);
        assert!(
            hold.should_hold_notification(&firing, 9000)
                && hold.should_hold_notification(&resolved, 9000)
                && !hold.can_release_all_notifications(9000)
        );
        assert!(!hold.should_hold_notification(
            &AlertFacts {
                is_from_rule: false,
                ..firing
            },
            1500
        ));

        hold.resumed_at.insert(shop, 2000);
        assert!(
            !hold.should_hold_notification(
                &AlertFacts {
                    starts_at: 2001,
                    ..firing
                },
                2001
            ),
            "a new incident pages at once"
        );
        assert!(
            hold.should_hold_notification(&firing, 2014)
                && !hold.should_hold_notification(&firing, 2015)
        );
        assert!(
            hold.should_hold_notification(&resolved, 2129)
                && !hold.should_hold_notification(&resolved, 2130)
        );
        assert!(
            !hold.can_release_all_notifications(2129) && hold.can_release_all_notifications(2130)
        );
    }

    #[test]
    fn rule_across_tenants_waits_for_its_sources_and_not_for_its_owner() {
        let text =
            "groups: [{name: g, source_tenants: [a, b], rules: [{alert: Down, expr: up == 0}]}]";
        let defaults = ruler::Defaults {
            interval: 10,
            query_offset: 0,
        };
        let groups = ruler::load_rule_groups_from_text("f", text, defaults, &Default::default());
        let mut hold = NotificationHold::new(TenantId::anonymous(), true, 1000);
        hold.compute_hold_delays_from_alerting_rules(&groups.unwrap(), 10);

        hold.resumed_at.insert(TenantId::new("a").unwrap(), 2000);
        assert!(
            hold.tenants_awaiting_samples()
                .map(TenantId::as_str)
                .eq(["b"])
        );
        assert!(!hold.can_release_all_notifications(9000));
        hold.resumed_at.insert(TenantId::new("b").unwrap(), 2000);
        assert!(hold.can_release_all_notifications(9000));
    }

    #[test]
    fn low_traffic_alert_is_held_after_restore_until_its_range_has_samples() {
        let tenant = TenantId::anonymous();
        let mut hold = NotificationHold::new(tenant.clone(), false, 1000);
        let delays = RuleDelays {
            sources: [tenant.clone()].into(),
            to_resolve: 600,
            to_fire: 600,
            fires_on_undercount: true,
        };
        hold.rules
            .insert(tenant.clone(), [("LowTraffic".to_owned(), delays)].into());
        hold.resumed_at.insert(tenant, 2000);

        let labels = &Labels::from_pairs([("alertname", "LowTraffic")]).unwrap();
        let firing = AlertFacts {
            labels,
            owner: None,
            starts_at: 2100,
            updated_at: 2100,
            is_resolved: false,
            is_from_rule: true,
        };
        assert!(
            hold.should_hold_notification(&firing, 2599)
                && !hold.should_hold_notification(&firing, 2600)
        );
    }

    #[test]
    fn alerts_about_the_restored_cluster_itself_are_not_held() {
        let hold = NotificationHold::new(TenantId::anonymous(), true, 1000);
        let labels = &Labels::from_pairs([("alertname", "IsobarDeletionPending")]).unwrap();
        let firing = AlertFacts {
            labels,
            owner: None,
            starts_at: 0,
            updated_at: 1500,
            is_resolved: false,
            is_from_rule: true,
        };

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

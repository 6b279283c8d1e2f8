//! Decides which notifications of a restored cluster wait. Times are in ms.

use std::collections::BTreeMap;

use model::{Labels, TenantId};
use ruler::{Group, RuleKind};

use crate::role::rules::QUORUM_ALERT;

/// Scrape intervals after a tenant's first sample until all its series have the two samples that a rate needs.
const WARM_UP_SCRAPES: i64 = 3;

/// What the decision needs to know about an alert.
pub(super) struct AlertFacts<'a> {
    pub(super) labels: &'a Labels,
    pub(super) starts_at: i64,
    pub(super) updated_at: i64,
    pub(super) is_resolved: bool,
    /// Whether it is known to come from a rule of this cluster.
    pub(super) is_from_rule: bool,
}

/// The longest times that the rules of an alert take to react to samples.
#[derive(Clone, Copy, Default)]
struct RuleDelays {
    to_resolve: i64,
    to_fire: i64,
}

pub(super) struct NotificationHold {
    default_tenant: TenantId,
    has_tenancy: bool,
    started_at: i64,
    scrape_interval: i64,
    /// By tenant and alert name.
    rules: BTreeMap<TenantId, BTreeMap<String, RuleDelays>>,
    /// When each tenant's samples arrived again.
    pub(super) returned: BTreeMap<TenantId, i64>,
}

impl NotificationHold {
    pub(super) fn new(default_tenant: TenantId, has_tenancy: bool, started_at: i64) -> Self {
        Self {
            default_tenant,
            has_tenancy,
            started_at,
            scrape_interval: 0,
            rules: BTreeMap::new(),
            returned: BTreeMap::new(),
        }
    }

    pub(super) fn set_rules(&mut self, groups: &[Group], scrape_interval: i64) {
        self.scrape_interval = scrape_interval;
        self.rules.clear();
        for group in groups {
            for rule in group.rules.iter() {
                let RuleKind::Alerting { hold, keep_firing, .. } = rule.kind else { continue };
                let of_tenant = self.rules.entry(group.tenant.clone()).or_default();
                let longest = of_tenant.entry(rule.name.clone()).or_default();
                let evaluations = group.query_offset + 2 * group.interval;
                longest.to_resolve = longest.to_resolve.max(keep_firing + evaluations);
                longest.to_fire = longest.to_fire.max(hold + evaluations);
            }
        }
    }

    pub(super) fn holds(&self, alert: &AlertFacts<'_>, now: i64) -> bool {
        let name = alert.labels.get("alertname").unwrap_or_default();
        let default = self.default_tenant.as_str();
        let labeled = alert.labels.get(TenantId::LABEL).filter(|_| self.has_tenancy).unwrap_or(default);
        // An alert from the operator's rules can have the label too, from its series.
        let rule_of = |tenant| Some((tenant, *self.rules.get(tenant)?.get(name)?));
        let (owner, delays) = rule_of(labeled).or_else(|| rule_of(default)).unzip();
        let tenant = owner.unwrap_or(labeled);

        // What other senders post to this cluster does not depend on its samples.
        let is_external = !alert.is_from_rule && !(alert.is_resolved && delays.is_some());
        let is_current =
            self.started_at <= if alert.is_resolved { alert.starts_at } else { alert.updated_at };
        if name == QUORUM_ALERT || is_external && is_current {
            return false;
        }

        let Some(returned) = self.returned.get(tenant) else { return true };
        if alert.starts_at >= *returned {
            return false;
        }
        // The alert began or ended for lack of samples, perhaps. Its rule gets the time to correct that.
        now < returned + self.settling_time(delays.unwrap_or_default(), alert.is_resolved)
    }

    fn settling_time(&self, delays: RuleDelays, is_resolved: bool) -> i64 {
        if is_resolved {
            WARM_UP_SCRAPES * self.scrape_interval + delays.to_fire
        } else {
            self.scrape_interval + delays.to_resolve
        }
    }

    /// The tenants with alerting rules whose samples have not arrived again.
    pub(super) fn waiting_tenants(&self) -> impl Iterator<Item = &TenantId> {
        self.rules.keys().filter(|tenant| !self.returned.contains_key(*tenant))
    }

    /// Whether the cluster is in use and no rule's notification is held any more.
    pub(super) fn is_over(&self, now: i64) -> bool {
        let has_settled = |returned: &i64, delays: &RuleDelays| {
            now >= returned + self.settling_time(*delays, true).max(self.settling_time(*delays, false))
        };
        self.returned.values().any(|returned| has_settled(returned, &RuleDelays::default()))
            && self.rules.iter().all(|(tenant, rules)| {
                self.returned
                    .get(tenant)
                    .is_some_and(|returned| rules.values().all(|rule| has_settled(returned, rule)))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_wait_for_their_own_tenant_and_posted_alerts_do_not() {
        let [shop, bank] = ["shop", "bank"].map(|name| TenantId::new(name).unwrap());
        let mut hold = NotificationHold::new(TenantId::anonymous(), true, 1000);
        hold.scrape_interval = 10;
        hold.rules
            .insert(shop.clone(), [("Down".to_owned(), RuleDelays { to_resolve: 5, to_fire: 100 })].into());
        let labels = &Labels::from_pairs([("alertname", "Down"), ("tenant", "shop")]).unwrap();
        let firing =
            AlertFacts { labels, starts_at: 0, updated_at: 1500, is_resolved: false, is_from_rule: true };
        let resolved = AlertFacts { is_resolved: true, is_from_rule: false, ..firing };

        hold.returned.insert(bank, 1000);
        assert!(hold.holds(&firing, 9000) && hold.holds(&resolved, 9000) && !hold.is_over(9000));
        assert!(!hold.holds(&AlertFacts { is_from_rule: false, ..firing }, 1500));

        hold.returned.insert(shop, 2000);
        assert!(!hold.holds(&AlertFacts { starts_at: 2001, ..firing }, 2001), "a new incident pages at once");
        assert!(hold.holds(&firing, 2014) && !hold.holds(&firing, 2015));
        assert!(hold.holds(&resolved, 2129) && !hold.holds(&resolved, 2130));
        assert!(!hold.is_over(2129) && hold.is_over(2130));
    }
}

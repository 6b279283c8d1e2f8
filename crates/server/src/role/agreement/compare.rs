//! The settings that each node publishes, and their comparison. No I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::TenancyConflict;
use model::NodeId;
use replication::ConfigMismatches;
use serde::{Deserialize, Serialize};

/// The roles that have work to do only where it is configured, with what that work is.
pub(super) const WORK: [(&str, &str); 3] =
    [("scrape", "scrape jobs"), ("rule", "rule groups"), ("alert", "an Alertmanager configuration")];

const TENANCY: &str = "tenancy";
const DEFAULT_TENANT: &str = "default-tenant";

/// What a node publishes. Fields that a version does not know are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeSettings {
    pub(super) tenancy: bool,
    pub(super) default_tenant: String,
    /// Since when it has this default tenant, ms.
    pub(super) default_tenant_since: i64,
    /// Its roles among [`WORK`].
    pub(super) roles: BTreeSet<String>,
    /// The roles among [`WORK`] for which its configuration has work.
    pub(super) work: BTreeSet<String>,
    /// The other settings that must agree. A node publishes only those that its roles use.
    pub(super) values: BTreeMap<String, String>,
}

impl NodeSettings {
    fn can_do(&self, role: &str) -> bool {
        self.roles.contains(role) && self.work.contains(role)
    }
}

/// A member that has published its settings.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Member {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) stores: bool,
    pub(super) is_up: bool,
    pub(super) settings: NodeSettings,
}

/// What a comparison means for one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Verdict {
    /// For the cluster's status.
    pub(super) findings: ConfigMismatches,
    /// For the top of every page.
    pub(super) banners: BTreeSet<String>,
    /// The requests that this node must reject.
    pub(super) conflict: TenancyConflict,
    /// The roles with work that no node does.
    pub(super) unassigned: Vec<&'static str>,
    /// Whether this node may hold the alerting lease.
    pub(super) may_alert: bool,
}

/// Compares `members`, of which `me` is one. Unless the list `is_complete`, a node that has published nothing may do any work.
///
/// Nodes that are down count for what protects data and notifications: they come back with the same settings. Drift is about the
/// nodes that are up.
pub(super) fn compare(me: &Member, members: &[Member], is_complete: bool) -> Verdict {
    let up = || members.iter().filter(|member| member.is_up);
    let with_tenancy = members.iter().find(|member| member.settings.tenancy);
    let default_tenant = default_tenant(members).unwrap_or(&me.settings.default_tenant);
    let mut verdict = Verdict::default();

    let switch = |on: bool| if on { "enabled" } else { "disabled" };
    let mut common =
        BTreeMap::from([(TENANCY, switch(with_tenancy.is_some())), (DEFAULT_TENANT, default_tenant)]);
    for key in up().flat_map(|member| member.settings.values.keys()).collect::<BTreeSet<_>>() {
        let values =
            up().filter_map(|member| Some((member.settings.values.get(key)?.as_str(), &member.name)));
        common.extend(most_common(values).map(|value| (key.as_str(), value)));
    }
    let mut drifting: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for Member { node, name, settings, .. } in up() {
        let own = [(TENANCY, switch(settings.tenancy)), (DEFAULT_TENANT, &settings.default_tenant)];
        let values = settings.values.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        for (key, value) in own.into_iter().chain(values).filter(|(key, value)| common[key] != *value) {
            let drift = (key.to_owned(), value.to_owned(), common[key].to_owned());
            verdict.findings.drift.entry(*node).or_default().push(drift);
            drifting.entry(key).or_default().push(name);
        }
    }
    for (key, names) in drifting {
        verdict
            .banners
            .insert(format!("Configuration drift: {key} differs on {}. See the Cluster page.", list(names)));
    }

    for (role, work) in WORK.into_iter().filter(|_| is_complete) {
        let names = |wanted: &dyn Fn(&Member) -> bool| {
            members.iter().filter(|m| wanted(m)).map(|m| &*m.name).collect::<Vec<_>>()
        };
        let (able, configured) =
            (names(&|m| m.settings.can_do(role)), names(&|m| m.is_up && m.settings.work.contains(role)));
        let detail = if up().any(|member| member.settings.can_do(role)) {
            continue;
        } else if !able.is_empty() {
            format!("down: {}", list(able))
        } else if !configured.is_empty() {
            format!("configured on {}", list(configured))
        } else {
            continue;
        };
        let note = format!(
            "No running node has both the role {role} (--role) and {work}, so that work is not done ({detail})."
        );
        verdict.banners.insert(note.clone());
        verdict.findings.notes.push(note);
        verdict.unassigned.push(role);
    }
    // Without any configuration a node still keeps alerts and silences.
    let has_alerting = members.iter().any(|member| member.settings.can_do("alert"));
    verdict.may_alert = me.settings.can_do("alert") || me.settings.roles.contains("alert") && !has_alerting;

    let own = &me.settings;
    verdict.conflict = TenancyConflict {
        named: with_tenancy.filter(|_| !own.tenancy).map(|other| {
            format!(
                "tenancy is enabled in this cluster (on node {}) but not on node {}: restart it with --tenancy.enabled",
                other.name, me.name
            )
        }),
        default: (own.default_tenant != default_tenant).then(|| {
            format!(
                "the cluster's default tenant is {default_tenant:?} but that of node {} is {:?}: set the same \
                 isobar.tenancy.default on all nodes",
                me.name, own.default_tenant
            )
        }),
    };
    verdict
}

/// That of most nodes that store, so that any number of stateless ones cannot change it; of as many, the one set first.
fn default_tenant(members: &[Member]) -> Option<&str> {
    let storing = members.iter().filter(|member| member.stores).map(|member| &member.settings);
    most_common(storing.map(|settings| (settings.default_tenant.as_str(), settings.default_tenant_since)))
}

/// The most frequent value; of several, the one with the lowest rank.
fn most_common<'v, R: Ord + Copy>(values: impl Iterator<Item = (&'v str, R)>) -> Option<&'v str> {
    let mut counts: BTreeMap<&str, (usize, Reverse<R>)> = BTreeMap::new();
    for (value, rank) in values {
        let (count, lowest) = counts.entry(value).or_insert((0, Reverse(rank)));
        (*count, *lowest) = (*count + 1, Reverse(rank).max(*lowest));
    }
    counts.into_iter().max_by_key(|(_, order)| *order).map(|(value, _)| value)
}

/// Names of nodes, the first few of many.
fn list(mut names: Vec<&str>) -> String {
    const SHOWN: usize = 5;
    names.sort_unstable();
    match names.len() {
        1 => format!("node {}", names[0]),
        ..=SHOWN => format!("nodes {}", names.join(", ")),
        all => format!("nodes {} and {} more", names[..SHOWN].join(", "), all - SHOWN),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare(me: &Member, members: &[Member]) -> Verdict {
        super::compare(me, members, true)
    }

    /// Nodes `a`, `b`, … with all roles and no work.
    fn members(count: u8) -> Vec<Member> {
        let member = |n: u8| Member {
            node: NodeId(n.into()),
            name: char::from(b'a' + n).to_string(),
            stores: true,
            is_up: true,
            settings: NodeSettings {
                default_tenant: "anonymous".into(),
                roles: WORK.map(|(role, _)| role.to_owned()).into(),
                ..NodeSettings::default()
            },
        };
        (0..count).map(member).collect()
    }

    fn each<T>(members: &[Member], of: impl Fn(Verdict) -> T) -> Vec<T> {
        members.iter().map(|me| of(compare(me, members))).collect()
    }

    #[test]
    fn the_node_that_differs_from_most_has_drift_while_it_is_up() {
        let mut all = members(4);
        assert_eq!(compare(&all[0], &all), Verdict { may_alert: true, ..Verdict::default() });
        for (member, value) in all.iter_mut().zip(["x", "y", "y"]) {
            member.settings.values.insert("external-labels".into(), value.into());
        }
        let verdict = compare(&all[3], &all);
        let drift = ("external-labels".to_owned(), "x".to_owned(), "y".to_owned());
        assert_eq!(verdict.findings.drift, BTreeMap::from([(NodeId(0), vec![drift])]));
        assert!(
            verdict
                .banners
                .iter()
                .eq(["Configuration drift: external-labels differs on node a. See the Cluster page."])
        );
        all[0].is_up = false;
        assert!(compare(&all[3], &all).findings.drift.is_empty());
    }

    #[test]
    fn one_node_with_tenancy_has_the_others_reject_tenants_even_while_it_is_down() {
        let mut all = members(3);
        (all[0].settings.tenancy, all[0].is_up) = (true, false);
        assert_eq!(each(&all, |v| v.conflict.named.is_some()), [false, true, true]);
        assert_eq!(each(&all, |v| v.conflict.default.is_some()), [false; 3]);
    }

    #[test]
    fn the_default_tenant_is_that_of_most_storage_nodes_and_then_the_older_one() {
        let mut all = members(5);
        for member in &mut all[1..] {
            (member.settings.default_tenant, member.settings.default_tenant_since) = ("house".into(), 5);
            member.stores = member.name == "b";
        }
        assert_eq!(each(&all, |v| v.conflict.default.is_some()), [false, true, true, true, true]);
        all[2].stores = true;
        assert_eq!(each(&all, |v| v.conflict.default.is_some()), [true, false, false, false, false]);
    }

    #[test]
    fn only_nodes_with_the_configuration_may_hold_the_alerting_lease() {
        let mut all = members(3);
        all[1].settings.work.insert("alert".into());
        assert_eq!(each(&all, |v| v.may_alert), [false, true, false]);
        all[1].is_up = false;
        assert_eq!(each(&all, |v| v.may_alert), [false, true, false]);
        assert_eq!(compare(&all[0], &all).unassigned, ["alert"]);
    }

    #[test]
    fn work_needs_a_node_with_both_the_role_and_the_configuration() {
        for (role, _) in WORK {
            let mut all = members(2);
            all[0].settings.work.insert(role.into());
            assert!(compare(&all[1], &all).unassigned.is_empty());
            all[0].settings.roles.remove(role);
            assert!(super::compare(&all[1], &all, false).unassigned.is_empty());
            let verdict = compare(&all[1], &all);
            assert_eq!(
                (verdict.unassigned, verdict.findings.notes.len(), verdict.banners.len()),
                (vec![role], 1, 1)
            );
        }
    }
}

//! The settings that each node publishes, and their comparison. No I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::TenancyConflict;
use model::NodeId;
use replication::ConfigMismatches;
use serde::{Deserialize, Serialize};

use crate::regions;

/// The node roles that are idle unless the configuration gives them work, each with a description
/// of that work, such as "scrape jobs".
pub(super) const WORK_ROLES: [(&str, &str); 3] = [
    ("scrape", "scrape jobs"),
    ("rule", "rule groups"),
    ("alert", "an Alertmanager configuration"),
];

const TENANCY: &str = "tenancy";
const DEFAULT_TENANT: &str = "default-tenant";

/// The settings that a node publishes. Unknown fields, from other versions, are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeSettings {
    pub(super) tenancy: bool,
    pub(super) default_tenant: String,
    /// The time since which the node has had this default tenant, in ms.
    pub(super) default_tenant_since: i64,
    /// Whether the node's HTTP clients need credentials; `None` until it has said so.
    pub(super) requires_credentials: Option<bool>,
    /// Whether a flag admits clients without credentials, whatever the other nodes require.
    pub(super) is_open_on_purpose: bool,
    /// The node's roles, limited to `scrape`, `rule` and `alert` ([`WORK_ROLES`]).
    pub(super) roles: BTreeSet<String>,
    /// The roles among [`WORK_ROLES`] for which the node has something configured, such as scrape
    /// jobs for `scrape`.
    pub(super) work: BTreeSet<String>,
    /// On a storage node: the work that it knows of only from stateless nodes. Those are removed
    /// soon after they fail, and their work must still be missed then.
    pub(super) remembered_work: BTreeSet<String>,
    /// The node's other settings that must be equal on all nodes, by name. A node publishes only
    /// the settings that its roles use.
    pub(super) values: BTreeMap<String, String>,
    pub(super) operator_objects: OperatorObjects,
    /// The digests of the settings that other regions must share, by name.
    pub(super) shared_with_regions: BTreeMap<String, String>,
    /// The regions that the node lists, each with the digests that it last reported.
    pub(super) region_reports: Vec<(String, String)>,
}

/// Whether a node has the Prometheus Operator objects that its configuration selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum OperatorObjects {
    /// It has them, or selects none.
    #[default]
    Known,
    /// It lacks them, and waits for the API server or relies on other nodes.
    Awaited,
    /// It lacks them, and so have all nodes of one of its roles for too long.
    Missing,
}

impl NodeSettings {
    pub(super) fn remember_work_of_stateless_nodes(&mut self, members: &[Member]) {
        for (role, _) in WORK_ROLES {
            // A node publishes its values once it has loaded its configuration.
            let stateless = members.iter().filter(|it| !it.is_storage_node);
            let has_work = (stateless.map(|member| &member.settings))
                .filter(|it| it.roles.contains(role) && !it.values.is_empty())
                .map(|it| it.work.contains(role))
                .max();
            if self.work.contains(role) || has_work == Some(false) {
                self.remembered_work.remove(role);
            } else if has_work == Some(true) {
                self.remembered_work.insert(role.to_owned());
            }
        }
    }

    fn is_role_enabled_and_configured(&self, role: &str) -> bool {
        self.roles.contains(role) && self.work.contains(role)
    }
}

/// A member that has published its settings.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Member {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) is_storage_node: bool,
    pub(super) is_up: bool,
    pub(super) settings: NodeSettings,
}

/// The result of comparing the nodes' settings to detect configuration drift, as seen by one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ComparisonResult {
    /// The mismatches to report in the cluster status.
    pub(super) findings: ConfigMismatches,
    /// The banners to show at the top of the web UI.
    pub(super) banners: BTreeSet<String>,
    /// The requests that this node must reject because its tenancy settings differ from the
    /// cluster's.
    pub(super) conflict: TenancyConflict,
    /// Whether at least half of the storage nodes require credentials.
    pub(super) requires_credentials: bool,
    /// The roles that have configured work but no running node to do it.
    pub(super) unassigned: Vec<&'static str>,
    /// Whether a role is unassigned because none of its nodes has the Prometheus Operator objects.
    pub(super) lacks_operator_objects: bool,
    /// Whether no running node of one of this node's roles has the objects.
    pub(super) awaits_operator_objects: bool,
    /// Whether this node cannot leave the work of its objects to others, however old they are.
    pub(super) is_last_resort: bool,
    /// Whether this node may hold the alerting lease.
    pub(super) may_alert: bool,
    /// The settings that this cluster reports to other regions.
    pub(super) report_to_regions: String,
}

/// Compares the settings of the cluster's `members`, which include `me`. Unless the list
/// `is_complete`, no role (such as `scrape`) is reported as lacking a node, because a node that has
/// not published its settings may be performing it.
///
/// Nodes that are down still count for the checks that protect data and notifications, because they
/// return with the same settings. Drift is reported only for nodes that are up.
pub(super) fn compare_node_settings_for_drift(
    me: &Member,
    members: &[Member],
    is_complete: bool,
) -> ComparisonResult {
    let up = || members.iter().filter(|member| member.is_up);
    let with_tenancy = members.iter().find(|member| member.settings.tenancy);
    let default_tenant = cluster_default_tenant(members).unwrap_or(&me.settings.default_tenant);
    let mut verdict = ComparisonResult::default();

    let enabled_text = |on: bool| if on { "enabled" } else { "disabled" };
    let mut common = BTreeMap::from([
        (TENANCY, enabled_text(with_tenancy.is_some())),
        (DEFAULT_TENANT, default_tenant),
    ]);
    for key in up()
        .flat_map(|member| member.settings.values.keys())
        .collect::<BTreeSet<_>>()
    {
        let values = up()
            .filter_map(|member| Some((member.settings.values.get(key)?.as_str(), &member.name)));
        common.extend(most_common_value(values).map(|value| (key.as_str(), value)));
    }

    let mut drifting: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for Member {
        node,
        name,
        settings,
        ..
    } in up()
    {
        let tenancy_values = [
            (TENANCY, enabled_text(settings.tenancy)),
            (DEFAULT_TENANT, &settings.default_tenant),
        ];
        let values = settings
            .values
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        for (key, value) in tenancy_values
            .into_iter()
            .chain(values)
            .filter(|(key, value)| common[key] != *value)
        {
            let drift = (key.to_owned(), value.to_owned(), common[key].to_owned());
            verdict.findings.drift.entry(*node).or_default().push(drift);
            drifting.entry(key).or_default().push(name);
        }
    }

    for (key, names) in drifting {
        verdict.banners.insert(format!(
            "Configuration drift: {key} differs on {}. See the Cluster page.",
            format_node_names(names)
        ));
    }

    for (role, work) in WORK_ROLES.into_iter().filter(|_| is_complete) {
        let names = |wanted: &dyn Fn(&Member) -> bool| {
            members
                .iter()
                .filter(|m| wanted(m))
                .map(|m| &*m.name)
                .collect::<Vec<_>>()
        };
        let capable = names(&|m| m.settings.is_role_enabled_and_configured(role));
        let configured = names(&|m| m.is_up && m.settings.work.contains(role));
        let detail = if up().any(|member| member.settings.is_role_enabled_and_configured(role)) {
            continue;
        } else if !capable.is_empty() {
            format!("down: {}", format_node_names(capable))
        } else if !configured.is_empty() {
            format!("configured on {}", format_node_names(configured))
        } else if (members.iter()).any(|it| it.is_up && it.settings.remembered_work.contains(role))
        {
            "configured on stateless nodes that have left".to_owned()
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

    // If no node has an Alertmanager configuration, any node with the `alert` role may hold the
    // lease, so that alerts and silences are still kept.
    let has_alerting = members
        .iter()
        .any(|member| member.settings.is_role_enabled_and_configured("alert"));
    verdict.may_alert = me.settings.is_role_enabled_and_configured("alert")
        || me.settings.roles.contains("alert") && !has_alerting;

    check_operator_objects(me, members, &mut verdict);
    check_regions(members, &mut verdict);
    check_credentials(members, &mut verdict);

    let local = &me.settings;
    verdict.conflict = TenancyConflict {
        named: with_tenancy.filter(|_| !local.tenancy).map(|other| {
            format!(
                "tenancy is enabled in this cluster (on node {}) but not on node {}: restart it with --tenancy.enabled",
                other.name, me.name
            )
        }),
        default: (local.default_tenant != default_tenant).then(|| {
            format!(
                "the cluster's default tenant is {default_tenant:?} but that of node {} is {:?}: set the same \
                 isobar.tenancy.default on all nodes",
                me.name, local.default_tenant
            )
        }),
    };
    verdict
}

/// Reports the roles in which no running node has the Prometheus Operator objects. A node without
/// them would send alerts to the wrong receivers, so it takes the lease only as the last resort.
fn check_operator_objects(me: &Member, members: &[Member], verdict: &mut ComparisonResult) {
    let states_of = |role: &str| {
        let nodes = members
            .iter()
            .filter(|it| it.is_up && it.settings.roles.contains(role));
        BTreeSet::from_iter(nodes.map(|it| it.settings.operator_objects))
    };
    let is_awaited = |role: &str| !states_of(role).contains(&OperatorObjects::Known);
    let roles = Vec::from_iter(
        (WORK_ROLES.into_iter().map(|it| it.0))
            .filter(|it| is_awaited(it) && states_of(it).contains(&OperatorObjects::Missing)),
    );
    let own_roles = &me.settings.roles;
    verdict.awaits_operator_objects = own_roles.iter().any(|it| is_awaited(it));
    // A node without these roles needs the routes only for built-in alerts.
    verdict.is_last_resort = own_roles.is_empty() || roles.iter().any(|it| own_roles.contains(*it));
    verdict.may_alert &=
        me.settings.operator_objects == OperatorObjects::Known || roles.contains(&"alert");
    if roles.is_empty() {
        return;
    }

    let note = format!(
        "No running node with the role {} has the Prometheus Operator objects, so their jobs, rules or routes are missing or outdated. \
         The log has the errors.",
        roles.join(" or ")
    );
    verdict.banners.insert(note.clone());
    verdict.findings.notes.push(note);
    verdict.lacks_operator_objects = true;
    for role in roles {
        if !verdict.unassigned.contains(&role) {
            verdict.unassigned.push(role);
        }
    }
}

/// Reports the nodes that require no credentials in a cluster that does. Every node reaches all
/// data, so such a node serves only local clients. The first node that gets passwords does not
/// decide that for the others.
fn check_credentials(members: &[Member], verdict: &mut ComparisonResult) {
    let storage = members.iter().filter(|it| it.is_storage_node);
    let (with, without): (Vec<bool>, Vec<bool>) =
        (storage.filter_map(|it| it.settings.requires_credentials)).partition(|it| *it);
    verdict.requires_credentials = !with.is_empty() && with.len() >= without.len();

    let is_open = |it: &&Member| {
        it.is_up
            && it.settings.requires_credentials == Some(false)
            && !it.settings.is_open_on_purpose
    };
    let open = Vec::from_iter(members.iter().filter(is_open));
    if open.is_empty() || !verdict.requires_credentials {
        return;
    }
    for member in &open {
        let drift = ["credentials", "not required", "required"].map(str::to_owned);
        let findings = verdict.findings.drift.entry(member.node).or_default();
        findings.push(drift.into());
    }
    verdict.banners.insert(format!(
        "Configuration drift: the storage nodes require credentials, so only local clients can use {} until that is configured there too.",
        format_node_names(open.iter().map(|it| &*it.name).collect())
    ));
}

/// Reports the regions whose shared settings differ from this cluster's, as drift of the nodes that
/// have the settings.
fn check_regions(members: &[Member], verdict: &mut ComparisonResult) {
    let up = || members.iter().filter(|member| member.is_up);
    let common = [
        regions::GLOBAL_RULES,
        regions::DEFINITION_HOMES,
        regions::ALERTMANAGER_FILE,
    ]
    .into_iter()
    .filter_map(|key| {
        let values =
            up().filter_map(|it| Some((&**it.settings.shared_with_regions.get(key)?, &it.name)));
        Some((key, most_common_value(values)?))
    });
    let own = regions::encode_report(&common.collect());

    let reports = BTreeSet::from_iter(up().flat_map(|it| &it.settings.region_reports));
    for (region, report) in reports {
        for [key, own, other] in regions::find_differences(&own, report) {
            verdict.banners.insert(format!(
                "Configuration drift: {key} differs in region {region}."
            ));
            let drift = (
                key.to_owned(),
                own.to_owned(),
                format!("of region {region} {other}"),
            );
            for member in up().filter(|it| it.settings.shared_with_regions.contains_key(key)) {
                verdict
                    .findings
                    .drift
                    .entry(member.node)
                    .or_default()
                    .push(drift.clone());
            }
        }
    }
    verdict.report_to_regions = own;
}

/// Returns the most common default tenant among the storage nodes, so that no number of stateless
/// nodes can change it. On a tie, the one that was set first wins.
fn cluster_default_tenant(members: &[Member]) -> Option<&str> {
    let storage_settings = members
        .iter()
        .filter(|member| member.is_storage_node)
        .map(|member| &member.settings);
    most_common_value(storage_settings.map(|settings| {
        (
            settings.default_tenant.as_str(),
            settings.default_tenant_since,
        )
    }))
}

/// Returns the most frequent value. On a tie, the value with the lowest rank wins.
fn most_common_value<'v, R: Ord + Copy>(
    values: impl Iterator<Item = (&'v str, R)>,
) -> Option<&'v str> {
    let mut counts: BTreeMap<&str, (usize, Reverse<R>)> = BTreeMap::new();
    for (value, rank) in values {
        let (count, lowest) = counts.entry(value).or_insert((0, Reverse(rank)));
        (*count, *lowest) = (*count + 1, Reverse(rank).max(*lowest));
    }
    counts
        .into_iter()
        .max_by_key(|(_, order)| *order)
        .map(|(value, _)| value)
}

/// Formats node names for a message, abbreviating a long list.
fn format_node_names(mut names: Vec<&str>) -> String {
    const SHOWN: usize = 5;
    names.sort_unstable();
    match names.len() {
        1 => format!("node {}", names[0]),
        ..=SHOWN => format!("nodes {}", names.join(", ")),
        count => format!(
            "nodes {} and {} more",
            names[..SHOWN].join(", "),
            count - SHOWN
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare_settings_with_all_members(me: &Member, members: &[Member]) -> ComparisonResult {
        compare_node_settings_for_drift(me, members, true)
    }

    /// Returns nodes named `a`, `b`, … with all roles and no configured work.
    fn test_cluster_members(count: u8) -> Vec<Member> {
        let member = |n: u8| Member {
            node: NodeId(n.into()),
            name: char::from(b'a' + n).to_string(),
            is_storage_node: true,
            is_up: true,
            settings: NodeSettings {
                default_tenant: "anonymous".into(),
                roles: WORK_ROLES.map(|(role, _)| role.to_owned()).into(),
                ..NodeSettings::default()
            },
        };
        (0..count).map(member).collect()
    }

    fn extract_drift_result_for_each_node<T>(
        members: &[Member],
        extract: impl Fn(ComparisonResult) -> T,
    ) -> Vec<T> {
        members
            .iter()
            .map(|me| extract(compare_settings_with_all_members(me, members)))
            .collect()
    }

    #[test]
    fn a_node_without_operator_objects_alerts_only_if_none_has_them() {
        use OperatorObjects::{Awaited, Known, Missing};
        for (states, may_alert, is_reported) in [
            ([Known, Missing], [true, false], false),
            ([Awaited, Awaited], [false, false], false),
            ([Missing, Awaited], [true, true], true),
        ] {
            let mut members = test_cluster_members(3);
            members[2].is_up = false;
            for (member, state) in members.iter_mut().zip(states) {
                member.settings.operator_objects = state;
            }
            let verdicts = extract_drift_result_for_each_node(&members, |verdict| verdict);
            assert_eq!([verdicts[0].may_alert, verdicts[1].may_alert], may_alert);
            assert_eq!(verdicts[0].lacks_operator_objects, is_reported);
            assert_eq!(verdicts[1].is_last_resort, is_reported);
            assert_eq!(verdicts[1].awaits_operator_objects, states[0] != Known);
            assert_eq!(verdicts[0].unassigned.len(), 3 * usize::from(is_reported));
        }
    }

    #[test]
    fn credentials_are_required_once_half_of_the_storage_nodes_say_so() {
        let (on, off) = (Some(true), Some(false));
        for (values, is_required, reported) in [
            ([off, off, off, on], false, 0),
            ([on, off, off, off], false, 0),
            ([on, on, off, off], true, 2),
            ([on, None, None, off], true, 1),
            ([on, on, on, on], true, 0),
        ] {
            let mut members = test_cluster_members(4);
            members[3].is_storage_node = false;
            for (member, value) in members.iter_mut().zip(values) {
                member.settings.requires_credentials = value;
            }
            let verdict = compare_settings_with_all_members(&members[3], &members);
            let found = (verdict.requires_credentials, verdict.findings.drift.len());
            assert_eq!(found, (is_required, reported), "{values:?}");

            members
                .iter_mut()
                .for_each(|it| it.settings.is_open_on_purpose = true);
            let verdict = compare_settings_with_all_members(&members[3], &members);
            assert!(verdict.banners.is_empty(), "{values:?}");
        }
    }

    #[test]
    fn config_drift_of_a_node_is_reported_only_while_it_is_up() {
        let mut members = test_cluster_members(4);
        assert_eq!(
            compare_settings_with_all_members(&members[0], &members),
            ComparisonResult {
                may_alert: true,
                ..ComparisonResult::default()
            }
        );

        for (member, value) in members.iter_mut().zip(["x", "y", "y"]) {
            member
                .settings
                .values
                .insert("external-labels".into(), value.into());
        }
        let verdict = compare_settings_with_all_members(&members[3], &members);
        let drift = ("external-labels".to_owned(), "x".to_owned(), "y".to_owned());
        assert_eq!(
            verdict.findings.drift,
            BTreeMap::from([(NodeId(0), vec![drift])])
        );
        assert!(
            verdict.banners.iter().eq([
                "Configuration drift: external-labels differs on node a. See the Cluster page."
            ])
        );

        members[0].is_up = false;
        assert!(
            compare_settings_with_all_members(&members[3], &members)
                .findings
                .drift
                .is_empty()
        );
    }

    #[test]
    fn nodes_without_tenancy_reject_tenants_even_if_the_node_with_tenancy_is_down() {
        let mut members = test_cluster_members(3);
        (members[0].settings.tenancy, members[0].is_up) = (true, false);
        assert_eq!(
            extract_drift_result_for_each_node(&members, |v| v.conflict.named.is_some()),
            [false, true, true]
        );
        assert_eq!(
            extract_drift_result_for_each_node(&members, |v| v.conflict.default.is_some()),
            [false; 3]
        );
    }

    #[test]
    fn most_common_default_tenant_of_storage_nodes_wins_and_ties_go_to_the_older() {
        let mut members = test_cluster_members(5);
        for member in &mut members[1..] {
            (
                member.settings.default_tenant,
                member.settings.default_tenant_since,
            ) = ("house".into(), 5);
            member.is_storage_node = member.name == "b";
        }
        assert_eq!(
            extract_drift_result_for_each_node(&members, |v| v.conflict.default.is_some()),
            [false, true, true, true, true]
        );

        members[2].is_storage_node = true;
        assert_eq!(
            extract_drift_result_for_each_node(&members, |v| v.conflict.default.is_some()),
            [true, false, false, false, false]
        );
    }

    #[test]
    fn only_nodes_with_the_configuration_may_hold_the_alerting_lease() {
        let mut members = test_cluster_members(3);
        members[1].settings.work.insert("alert".into());
        assert_eq!(
            extract_drift_result_for_each_node(&members, |v| v.may_alert),
            [false, true, false]
        );

        members[1].is_up = false;
        assert_eq!(
            extract_drift_result_for_each_node(&members, |v| v.may_alert),
            [false, true, false]
        );
        assert_eq!(
            compare_settings_with_all_members(&members[0], &members).unassigned,
            ["alert"]
        );
    }

    #[test]
    fn work_of_removed_scrapers_is_missed_until_one_runs_without_jobs() {
        let mut members = test_cluster_members(2);
        members[1].is_storage_node = false;
        members[1].settings.values.insert("ha".into(), "off".into());
        for work in [vec!["scrape"], vec![]] {
            members[1].settings.work = work.iter().map(|it| it.to_string()).collect();
            for seen in [members.clone(), members[..1].to_vec()] {
                members[0].settings.remember_work_of_stateless_nodes(&seen);
            }
            let verdict = compare_settings_with_all_members(&members[0], &members[..1]);
            assert_eq!(verdict.unassigned, work);
        }
    }

    #[test]
    fn node_role_is_reported_unassigned_unless_one_node_has_both_role_and_config() {
        for (role, _) in WORK_ROLES {
            let mut members = test_cluster_members(2);
            members[0].settings.work.insert(role.into());
            assert!(
                compare_settings_with_all_members(&members[1], &members)
                    .unassigned
                    .is_empty()
            );

            members[0].settings.roles.remove(role);
            assert!(
                compare_node_settings_for_drift(&members[1], &members, false)
                    .unassigned
                    .is_empty()
            );
            let verdict = compare_settings_with_all_members(&members[1], &members);
            assert_eq!(
                (
                    verdict.unassigned,
                    verdict.findings.notes.len(),
                    verdict.banners.len()
                ),
                (vec![role], 1, 1)
            );
        }
    }
}

//! Checks that the built-in alerts reach the same receivers as the shipped pages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use alert::Route;
use model::LabelsBuilder;
use model::relabel::apply_relabel_rules;
use ruler::{Group, Rule};

use crate::LoadedConfig;

/// The start of the names of all built-in and shipped alerts.
const PREFIX: &str = "Isobar";
/// A shipped rule that shows the severity of pages, which the operator may have edited.
const SHIPPED_PAGE: &str = "IsobarShardWithoutLeader";

type Receivers = BTreeSet<String>;

/// The built-in alerts that reach other receivers than the shipped pages.
#[derive(Debug, PartialEq, Eq)]
pub struct PagingMismatch {
    built_in: BTreeMap<Receivers, BTreeSet<&'static str>>,
    shipped: Receivers,
}

impl PagingMismatch {
    /// The warning without the names of the receivers, which tenants may not see.
    pub const BANNER: &str = "Built-in alerts reach other receivers than the shipped pages, so an outage may page nobody. Run isobar check config for details.";
}

impl fmt::Display for PagingMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let destinations = self.built_in.iter().map(|(receivers, names)| {
            let names = Vec::from_iter(names.iter().copied()).join(", ");
            format!("{:?} ({names})", Vec::from_iter(receivers))
        });
        write!(
            f,
            "built-in alerts reach the receivers {}, but shipped pages reach {:?}: \
             route severity=~\"page|critical\" to the pager before other routes, or set isobar.built_in_alerts.severity",
            Vec::from_iter(destinations).join(" and "),
            Vec::from_iter(&self.shipped)
        )
    }
}

/// Yields the name and the `role` label of every built-in alert.
fn built_in_alerts() -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    ruler::built_in::NAMES.into_iter().flat_map(|name| {
        let roles: &[_] = match name {
            "IsobarNoNodeForRole" => &[Some("scrape"), Some("rule"), Some("alert")],
            _ => &[None],
        };
        roles.iter().map(move |role| (name, *role))
    })
}

fn labels_of(rule: &Rule) -> impl Iterator<Item = (&str, &str)> {
    rule.labels
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
}

fn receivers_of(routes: &[&Route]) -> Receivers {
    routes.iter().map(|route| route.receiver.clone()).collect()
}

impl LoadedConfig {
    /// Compares the receivers that `root` gives to each built-in alert and to the shipped pages.
    pub fn find_paging_mismatch(&self, root: &Route, groups: &[Group]) -> Option<PagingMismatch> {
        let shipped = self.receivers_of_most_shipped_pages(root, groups);
        let has_shipped_rules = shipped.is_some();
        let shipped = shipped.unwrap_or_else(|| {
            receivers_of(&self.routes_of_alert(root, SHIPPED_PAGE, [("severity", "page")]))
        });
        let is_routed = |receivers: &Receivers| receivers.iter().any(|name| *name != root.receiver);

        let severity = ("severity", self.isobar.built_in_alerts.severity.as_str());
        let routed = Vec::from_iter(built_in_alerts().map(|(name, role)| {
            let labels = role
                .map(|role| ("role", role))
                .into_iter()
                .chain([severity]);
            (name, self.routes_of_alert(root, name, labels))
        }));
        let some_agree = routed
            .iter()
            .any(|(_, routes)| receivers_of(routes) == shipped);

        let mut built_in = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, routes) in routed {
            let receivers = receivers_of(&routes);
            // A route that names an alert, also as in `Isobar(A|B)`, is a deliberate exception.
            let is_named = |route: &&Route| route.key.contains(name.trim_start_matches(PREFIX));
            let is_exception = some_agree && routes.iter().any(is_named);
            // Without the shipped rules, their severity matters only if it alone has a route.
            let matters = has_shipped_rules || is_routed(&shipped) && !is_routed(&receivers);
            if receivers != shipped && matters && !is_exception {
                built_in.entry(receivers).or_default().insert(name);
            }
        }
        (!built_in.is_empty()).then_some(PagingMismatch { built_in, shipped })
    }

    /// Returns `None` if the shipped rules are not loaded. Single pages may have routes of their own.
    fn receivers_of_most_shipped_pages(&self, root: &Route, groups: &[Group]) -> Option<Receivers> {
        let rules = || groups.iter().flat_map(|group| group.rules.iter());
        let severity_of = |rule| labels_of(rule).find(|(name, _)| *name == "severity");
        let paging = severity_of(rules().find(|rule| rule.name == SHIPPED_PAGE)?);

        let mut counts = BTreeMap::<_, usize>::new();
        for rule in
            rules().filter(|rule| rule.name.starts_with(PREFIX) && severity_of(*rule) == paging)
        {
            // Most of them keep the job of the nodes' metrics, which built-in alerts lack.
            let labels = [("job", "isobar")].into_iter().chain(labels_of(rule));
            let routes = self.routes_of_alert(root, &rule.name, labels);
            *counts.entry(receivers_of(&routes)).or_default() += 1;
        }
        let most = counts.into_iter().max_by_key(|(_, count)| *count);
        most.map(|(receivers, _)| receivers)
    }

    fn routes_of_alert<'r, 'l>(
        &self,
        root: &'r Route,
        name: &str,
        own: impl IntoIterator<Item = (&'l str, &'l str)>,
    ) -> Vec<&'r Route> {
        let mut labels = LabelsBuilder::new();
        for (name, value) in &self.global.external_labels {
            labels.set(name, value);
        }
        for (name, value) in own {
            labels.set(name, value);
        }
        labels.set("alertname", name);
        let is_kept = apply_relabel_rules(&self.alerting.relabel, &mut labels);
        let sent = labels.build().ok().filter(|_| is_kept);
        sent.iter()
            .flat_map(|labels| root.matching_routes(labels))
            .collect()
    }
}

//! `isobar.built_in_alerts`: the settings of the alerts that nodes send from their own memory,
//! and the check that they reach the pager.

use std::collections::BTreeSet;
use std::fmt;

use alert::Route;
use model::LabelsBuilder;
use model::relabel::apply_relabel_rules;
use ruler::Group;

use crate::LoadedConfig;
use crate::section::Section;

/// The alerts that represent the built-in and the shipped pages. Comparing all of them would report
/// every route that deliberately singles one out.
const BUILT_IN_PAGE: &str = "IsobarQuorumLost";
const SHIPPED_PAGE: &str = "IsobarShardWithoutLeader";

/// The validated `isobar.built_in_alerts` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltInAlerts {
    /// The value of the alerts' `severity` label.
    pub severity: String,
    /// How long a fault lasts before its alert fires, in milliseconds.
    pub for_duration: i64,
}

impl Default for BuiltInAlerts {
    fn default() -> Self {
        Self {
            severity: "critical".to_owned(),
            for_duration: 60_000,
        }
    }
}

pub(crate) fn read_built_in_alerts(block: &mut Section<'_>) -> BuiltInAlerts {
    let defaults = BuiltInAlerts::default();
    let Some(mut section) = block.subsection("built_in_alerts") else {
        return defaults;
    };
    let settings = BuiltInAlerts {
        severity: section.read_text_or("severity", &defaults.severity),
        for_duration: section.read_exact_duration_or("for", defaults.for_duration),
    };
    if settings.severity.trim().is_empty() {
        section.report_validation_error("severity", "severity must not be empty");
    }

    let effective = section.into_effective_config();
    block.record_effective_value("built_in_alerts", effective);
    settings
}

/// The receivers of built-in alerts and of shipped pages, where they differ.
#[derive(Debug, PartialEq, Eq)]
pub struct PagingMismatch {
    built_in: BTreeSet<String>,
    shipped: BTreeSet<String>,
}

impl PagingMismatch {
    /// The warning without the names of the receivers, which tenants may not see.
    pub const BANNER: &str = "Built-in alerts such as IsobarQuorumLost reach other receivers than the shipped pages, so an outage may page nobody. Run isobar check config for details.";
}

impl fmt::Display for PagingMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [built_in, shipped] = [&self.built_in, &self.shipped].map(Vec::from_iter);
        write!(
            f,
            "built-in alerts such as {BUILT_IN_PAGE} reach the receivers {built_in:?}, but shipped pages reach {shipped:?}: \
             route severity=~\"page|critical\" to the pager, or set isobar.built_in_alerts.severity"
        )
    }
}

impl LoadedConfig {
    /// Compares the receivers that `route` gives to built-in alerts and to the shipped pages.
    pub fn find_paging_mismatch(&self, route: &Route, groups: &[Group]) -> Option<PagingMismatch> {
        let mut rules = groups.iter().flat_map(|group| group.rules.iter());
        let rule = rules.find(|rule| rule.name == SHIPPED_PAGE);
        // The operator may have edited the labels of the shipped rules.
        let labels: Vec<_> = match rule {
            Some(rule) => rule
                .labels
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str()))
                .collect(),
            None => vec![("severity", "page")],
        };
        let shipped = self.receivers_of_alert(route, SHIPPED_PAGE, &labels);
        let severity = self.isobar.built_in_alerts.severity.as_str();
        let built_in = self.receivers_of_alert(route, BUILT_IN_PAGE, &[("severity", severity)]);

        // Without the shipped rules, their severity matters only if it alone has a route.
        let is_routed =
            |receivers: &BTreeSet<String>| receivers.iter().any(|name| *name != route.receiver);
        let matters = rule.is_some() || is_routed(&shipped) && !is_routed(&built_in);
        (matters && built_in != shipped).then_some(PagingMismatch { built_in, shipped })
    }

    fn receivers_of_alert(
        &self,
        route: &Route,
        name: &str,
        own: &[(&str, &str)],
    ) -> BTreeSet<String> {
        let mut labels = LabelsBuilder::new();
        for (name, value) in &self.global.external_labels {
            labels.set(name, value);
        }
        for (name, value) in own.iter().chain(&[("alertname", name)]) {
            labels.set(name, value);
        }
        let is_kept = apply_relabel_rules(&self.alerting.relabel, &mut labels);
        let sent = labels.build().ok().filter(|_| is_kept);
        let routes = sent.iter().flat_map(|labels| route.matching_routes(labels));
        routes.map(|route| route.receiver.clone()).collect()
    }
}

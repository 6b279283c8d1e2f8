//! Skips the services and pods whose targets a job would drop, before those targets are built.
//!
//! A monitor selects its objects by relabelling. Each cluster-wide monitor would otherwise hold a
//! target for every pod of the cluster.

use model::LabelsBuilder;
use model::relabel::{Action, Rule, apply_relabel_rules};

use super::Role;
use super::objects::Metadata;
use crate::meta_labels::sanitize_label_name;

/// The relabelling rules of a job that depend only on the labels of a service or pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObjectFilter {
    /// The start of the names of the meta labels that the rules read.
    prefix: &'static str,
    rules: Vec<Rule>,
}

impl ObjectFilter {
    /// Returns the filter for a job that applies `rules` to the targets of `role`.
    pub fn from_relabel_rules(role: Role, rules: &[Rule]) -> Self {
        let prefix = match role {
            Role::Pod => "__meta_kubernetes_pod_label",
            Role::Endpoints | Role::EndpointSlice => "__meta_kubernetes_service_label",
            Role::Node | Role::Service | Role::Ingress => return Self::default(),
        };
        let selects = |rule: &Rule| matches!(rule.config().action, Action::Keep | Action::Drop);
        let keeps_meta_labels = |rule: &&Rule| {
            let config = rule.config();
            selects(rule)
                || config.action == Action::Replace && config.target_label.starts_with("__tmp")
        };
        let reads_only_labels =
            |rule: &Rule| (rule.config().source_labels.iter()).all(|name| name.starts_with(prefix));
        let leading = rules.iter().take_while(keeps_meta_labels);
        let rules = leading.filter(|rule| selects(rule) && reads_only_labels(rule));
        Self {
            prefix,
            rules: rules.cloned().collect(),
        }
    }

    /// Whether the job may keep targets of `object`, which is `None` for endpoints without a service.
    pub(super) fn keeps(&self, object: Option<&Metadata>) -> bool {
        if self.rules.is_empty() {
            return true;
        }
        let mut labels = LabelsBuilder::new();
        for (name, value) in object.iter().flat_map(|object| &object.labels.0) {
            let (prefix, name) = (self.prefix, sanitize_label_name(name));
            labels.set(&format!("{prefix}_{name}"), value);
            labels.set(&format!("{prefix}present_{name}"), "true");
        }
        apply_relabel_rules(&self.rules, &mut labels)
    }
}

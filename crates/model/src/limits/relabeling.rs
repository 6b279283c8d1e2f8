//! A tenant's relabelling of the series that it sends by remote write or OTLP.

use crate::relabel::{Rule, apply_relabel_rules};
use crate::seam::HaConfig;
use crate::{LabelError, Labels, LabelsBuilder, TenantId};

/// The label through which rules can read the tenant's name, as in Mimir. It is never stored.
const TENANT_META_LABEL: &str = "__meta_tenant_id";

/// A tenant's `metric_relabel_configs` and `drop_labels`.
#[derive(Clone, Debug, PartialEq)]
pub struct Relabeling {
    rules: Vec<Rule>,
    dropped_labels: Vec<String>,
    /// The tenant's HA replica labels, if HA pairs are deduplicated.
    replica_labels: Vec<String>,
    content_hash: u64,
}

impl Eq for Relabeling {}

impl Relabeling {
    /// Returns the relabelling that applies `rules` and then removes `dropped_labels`, or `None` if
    /// both are empty.
    pub fn new(rules: Vec<Rule>, dropped_labels: Vec<String>) -> Option<Self> {
        if rules.is_empty() && dropped_labels.is_empty() {
            return None;
        }

        // Nodes of different versions compare the hash, so the text has no type or field names.
        let configs = rules.iter().map(Rule::config).map(|config| {
            (
                &config.source_labels,
                &config.separator,
                &config.regex,
                config.modulus,
                &config.target_label,
                &config.replacement,
                config.action.as_str(),
            )
        });
        let text = format!("{:?}", (Vec::from_iter(configs), &dropped_labels));
        Some(Self {
            content_hash: Labels::empty().with_label("rules", &text).hash128() as u64,
            rules,
            dropped_labels,
            replica_labels: Vec::new(),
        })
    }

    /// Returns this relabelling for a tenant whose HA pairs are deduplicated with `ha`.
    pub fn with_ha_deduplication(mut self, ha: &HaConfig) -> Self {
        self.replica_labels = ha.replica_labels().map(str::to_owned).collect();
        let names = Labels::empty().with_label("replica", &self.replica_labels.join("\n"));
        self.content_hash ^= names.hash128() as u64;
        self
    }

    /// Returns the rules of `metric_relabel_configs`.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Returns the label names of `drop_labels`.
    pub fn dropped_labels(&self) -> &[String] {
        &self.dropped_labels
    }

    /// Returns a hash of the settings. Caches of relabelled series include it in their keys, so
    /// that a change of the settings takes effect at once.
    pub fn content_hash(&self) -> u64 {
        self.content_hash
    }

    /// Returns the new labels of a series of `tenant`, or `None` if the series is dropped.
    ///
    /// If the series `may_have_ha_replica`, the rules neither see nor change its replica label. A
    /// forwarded copy then matches the stored series, and its replicas stay apart.
    pub fn relabel_series(
        &self,
        tenant: &TenantId,
        labels: &Labels,
        may_have_ha_replica: bool,
    ) -> Result<Option<Labels>, LabelError> {
        let replica_labels = labels.filter_labels_by_name(|name| {
            may_have_ha_replica && self.replica_labels.iter().any(|replica| replica == name)
        });
        let mut builder = LabelsBuilder::from_labels(labels);
        for (name, _) in replica_labels.iter() {
            builder.remove(name);
        }

        builder.set(TENANT_META_LABEL, tenant.as_str());
        if !apply_relabel_rules(&self.rules, &mut builder) {
            return Ok(None);
        }

        builder.remove(TENANT_META_LABEL);
        for name in &self.dropped_labels {
            builder.remove(name);
        }
        let relabelled = Some(builder.build()?).filter(|labels| !labels.is_empty());
        Ok(relabelled.map(|labels| {
            let restore = |labels: Labels, (name, value)| labels.with_label(name, value);
            replica_labels.iter().fold(labels, restore)
        }))
    }
}

//! Decides which labels of blocks and series identify a replica or a tenant.

use std::collections::BTreeSet;

use formats::tsdb::Meta;

/// The name of an HA replica label that scrape targets also use for their own purposes, for example
/// for the replicas of a database.
pub(super) const AMBIGUOUS_LABEL: &str = "replica";
/// The replica label names used in the guides of Thanos, Mimir and the Prometheus Operator.
pub(super) const REPLICA_LABELS: [&str; 6] = [
    AMBIGUOUS_LABEL,
    "prometheus_replica",
    "__replica__",
    "receive_replica",
    "rule_replica",
    "thanos_ruler_replica",
];
const MIMIR_TENANT_LABEL: &str = "__org_id__";

#[derive(Debug)]
pub(super) struct LabelPolicy {
    /// The values of `--replica-label`, which replace [`REPLICA_LABELS`].
    pub(super) replica_labels: Vec<String>,
    /// The replica labels that the server removes from live writes.
    pub(super) server_replica_labels: Vec<String>,
    pub(super) tenant_label: String,
    /// The value of `--source.tenant`. If it is set, only the blocks of this tenant are imported.
    pub(super) tenant: Option<String>,
    /// Whether the server has multi-tenancy enabled. `None` in a dry run.
    pub(super) server_has_tenants: Option<bool>,
}

impl LabelPolicy {
    /// Returns a string that differs between label policies. Progress files store its hash, so the
    /// field names in it must not change.
    pub(super) fn progress_file_identity(&self) -> String {
        let Self {
            replica_labels,
            server_replica_labels,
            tenant_label,
            tenant,
            server_has_tenants,
        } = self;
        format!(
            "LabelPolicy {{ replica_labels: {replica_labels:?}, server_replica_labels: {server_replica_labels:?}, \
             tenant_label: {tenant_label:?}, tenant: {tenant:?}, server_has_tenants: {server_has_tenants:?} }}"
        )
    }

    /// Returns the replica labels configured by the user or on the server.
    pub(super) fn configured_replica_labels(&self) -> Vec<String> {
        [&self.replica_labels[..], &self.server_replica_labels].concat()
    }

    pub(super) fn is_block_replica_label(&self, name: &str) -> bool {
        self.configured_replica_labels()
            .iter()
            .any(|label| label == name)
            || self.replica_labels.is_empty() && REPLICA_LABELS.contains(&name)
    }

    /// Whether the external label `name` of a block is added to the imported series.
    pub(super) fn is_external_label_imported(&self, name: &str) -> bool {
        // Mimir's __org_id__, __compactor_shard_id__ and the like describe the block, not its
        // series.
        !(self.is_block_replica_label(name)
            || name.starts_with("__")
            || self.tenant.is_some() && name == self.tenant_label)
    }

    /// Whether a block comes from Thanos Receive, which stores the external labels of its senders
    /// inside the series.
    pub(super) fn is_from_thanos_receive(&self, meta: &Meta) -> bool {
        meta.labels.contains_key(&self.tenant_label) || meta.labels.contains_key("receive_replica")
    }

    /// Whether a block's replica label certainly identifies Thanos Receive instances, which each
    /// hold a part of the same writes, rather than Prometheus servers that scrape independently. A
    /// tenant label does not prove this, because a Thanos sidecar's blocks can have one too.
    pub(super) fn has_thanos_receive_replica_label(meta: &Meta) -> bool {
        meta.labels.contains_key("receive_replica") || meta.labels.contains_key("receive")
    }

    /// Returns the names of the replica labels inside the series of a block.
    pub(super) fn series_replica_labels(&self, meta: &Meta) -> Vec<String> {
        let mut names = self.configured_replica_labels();
        if self.replica_labels.is_empty() && meta.labels.keys().any(|name| !name.starts_with("__"))
        {
            names.extend(
                REPLICA_LABELS
                    .into_iter()
                    .filter(|name| *name != AMBIGUOUS_LABEL)
                    .map(str::to_owned),
            );
        }

        // Omitting `replica` from --replica-label is the only way to declare that it is a target's
        // label and not an HA replica label.
        if !self.replica_labels.is_empty()
            && !self
                .replica_labels
                .iter()
                .any(|name| name == AMBIGUOUS_LABEL)
            && !self.is_from_thanos_receive(meta)
        {
            names.retain(|name| name != AMBIGUOUS_LABEL);
        }

        // A Thanos sidecar puts its replica label in the block's external labels, so a label of the
        // same name inside a series belongs to the target.
        names.retain(|name| self.is_from_thanos_receive(meta) || !meta.labels.contains_key(name));
        names
    }

    /// Whether the user has to state if [`AMBIGUOUS_LABEL`] (`replica`) inside the series of a
    /// block is an HA replica label or a target's label.
    pub(super) fn is_replica_label_ambiguous(&self, meta: &Meta) -> bool {
        self.replica_labels.is_empty() && self.is_from_thanos_receive(meta)
    }

    /// Returns the tenant of a block, or an empty string if it has none.
    pub(super) fn tenant_of_block<'a>(&self, meta: &'a Meta) -> &'a str {
        meta.labels
            .get(&self.tenant_label)
            .or_else(|| meta.labels.get(MIMIR_TENANT_LABEL))
            .map_or("", String::as_str)
    }

    pub(super) fn is_tenant_selected(&self, meta: &Meta) -> bool {
        self.tenant
            .as_ref()
            .is_none_or(|tenant| tenant == self.tenant_of_block(meta))
    }

    /// Fails if the blocks belong to several tenants whose series would be mixed. On a server
    /// without multi-tenancy, the tenant label of Thanos Receive keeps them apart.
    pub(super) fn check_tenants_not_mixed(&self, blocks: &[&Meta]) -> Result<(), String> {
        let mimir_tenants: BTreeSet<_> = blocks
            .iter()
            .filter_map(|meta| meta.labels.get(MIMIR_TENANT_LABEL))
            .collect();
        let receive_tenants: BTreeSet<_> = blocks
            .iter()
            .map(|meta| meta.labels.get(&self.tenant_label))
            .collect();
        if mimir_tenants.len() > 1
            || self.server_has_tenants == Some(true) && receive_tenants.len() > 1
        {
            let tenants: BTreeSet<&str> = blocks
                .iter()
                .map(|meta| self.tenant_of_block(meta))
                .collect();
            return Err(format!(
                "blocks of several tenants, {tenants:?}: import each on its own with --source.tenant=NAME"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_policy_progress_file_identity_is_stable() {
        let policy = LabelPolicy {
            replica_labels: vec!["a".to_owned()],
            server_replica_labels: vec!["b".to_owned()],
            tenant_label: "c".to_owned(),
            tenant: Some("d".to_owned()),
            server_has_tenants: Some(true),
        };
        let expected = "LabelPolicy { replica_labels: [\"a\"], server_replica_labels: [\"b\"], tenant_label: \"c\", \
            tenant: Some(\"d\"), server_has_tenants: Some(true) }";
        assert_eq!(policy.progress_file_identity(), expected);
    }
}

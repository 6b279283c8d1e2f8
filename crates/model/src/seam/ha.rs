//! HA pairs: Prometheus servers that scrape the same targets and differ only in a replica label.

use std::sync::Arc;

use crate::{Labels, ShardId, TenantId};

/// The labels that identify an HA pair in Mimir and in the Prometheus Operator.
const CLUSTER_LABELS: [&str; 2] = ["cluster", "prometheus"];
/// The labels that identify an HA replica in Mimir and in the Prometheus Operator.
const REPLICA_LABELS: [&str; 2] = ["__replica__", "prometheus_replica"];

/// The `isobar.ha` block of the configuration, which controls the deduplication of HA pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HaConfig {
    /// Whether the samples of HA pairs are deduplicated.
    pub enabled: bool,
    /// The label that identifies an HA pair, instead of the default labels.
    pub cluster_label: Option<String>,
    /// The label that identifies an HA replica, instead of the default labels.
    pub replica_label: Option<String>,
}

impl HaConfig {
    /// Returns the labels that identify an HA pair.
    pub fn cluster_labels(&self) -> impl Iterator<Item = &str> {
        configured_or_default_ha_label_names(self.cluster_label.as_deref(), &CLUSTER_LABELS)
    }

    /// Returns the labels that identify an HA replica. The first one that a series has is used.
    pub fn replica_labels(&self) -> impl Iterator<Item = &str> {
        configured_or_default_ha_label_names(self.replica_label.as_deref(), &REPLICA_LABELS)
    }

    /// Returns the replica that sent a series, if the series has a replica label.
    pub fn ha_replica_of_series(&self, labels: &Labels) -> Option<HaReplica> {
        let name = self
            .replica_labels()
            .find_map(|name| labels.get(name))?
            .to_owned();
        let pair = labels
            .filter_labels_by_name(|name| self.cluster_labels().any(|cluster| cluster == name));
        Some(HaReplica { pair, name })
    }

    /// Returns `labels` without the replica labels, as they are stored.
    pub fn without_replica_labels(&self, labels: &Labels) -> Labels {
        labels.filter_labels_by_name(|name| self.replica_labels().all(|replica| replica != name))
    }
}

fn configured_or_default_ha_label_names<'a>(
    configured: Option<&'a str>,
    defaults: &'a [&'a str],
) -> impl Iterator<Item = &'a str> {
    configured.into_iter().chain(
        defaults
            .iter()
            .copied()
            .filter(move |_| configured.is_none()),
    )
}

/// One Prometheus server of an HA pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaReplica {
    /// The cluster labels of the server's series; may be empty.
    pub pair: Labels,
    /// The value of the server's replica label.
    pub name: String,
}

impl HaReplica {
    /// Whether these HA replicas have different names, which means that a relay combined the series
    /// of several servers. Their cluster labels are not compared: those may differ for one server,
    /// because a target's own cluster label replaces the external one.
    pub fn are_from_multiple_servers<'a>(
        replicas: impl IntoIterator<Item = &'a Option<Arc<Self>>>,
    ) -> bool {
        let mut replicas = replicas.into_iter().flatten();
        let Some(first) = replicas.next() else {
            return false;
        };
        replicas.any(|other| !Arc::ptr_eq(first, other) && other.name != first.name)
    }
}

/// The state of an HA pair on one shard's leader, or a pair that a node detected while
/// deduplication is disabled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaPairStatus {
    /// The tenant of the HA pair.
    pub tenant: TenantId,
    /// The cluster labels that identify the HA pair.
    pub pair: Labels,
    /// The shard that reports the HA pair; `None` if the pair is not deduplicated.
    pub shard: Option<ShardId>,
    /// The active HA replica, whose samples are stored.
    pub active: Option<String>,
    /// Each replica's name and the time of its last write in ms.
    pub replicas: Vec<(String, i64)>,
    /// The last change of the active replica.
    pub last_failover: Option<HaFailover>,
}

/// A change of an HA pair's active replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaFailover {
    /// The time of the failover in ms.
    pub at_ms: i64,
    /// The previously active replica; `None` if the leader has not seen the replica that was active
    /// before its election.
    pub from: Option<String>,
    /// The HA replica that is active after the failover.
    pub to: String,
}

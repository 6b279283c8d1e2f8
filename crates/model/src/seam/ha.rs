//! HA pairs: Prometheus servers that scrape the same targets and differ only in a replica label.

use std::sync::Arc;

use crate::{Labels, ShardId, TenantId};

/// The labels that name a pair in Mimir and in the Prometheus Operator.
const CLUSTER_LABELS: [&str; 2] = ["cluster", "prometheus"];
/// The labels that name a replica there.
const REPLICA_LABELS: [&str; 2] = ["__replica__", "prometheus_replica"];

/// The block `isobar.ha`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HaConfig {
    /// Whether pairs are deduplicated.
    pub enabled: bool,
    /// Replaces the default labels that name a pair.
    pub cluster_label: Option<String>,
    /// Replaces the default labels that name a replica.
    pub replica_label: Option<String>,
}

impl HaConfig {
    /// The labels that name a pair.
    pub fn cluster_labels(&self) -> impl Iterator<Item = &str> {
        names(self.cluster_label.as_deref(), &CLUSTER_LABELS)
    }

    /// The labels that name a replica; the first one that a series has counts.
    pub fn replica_labels(&self) -> impl Iterator<Item = &str> {
        names(self.replica_label.as_deref(), &REPLICA_LABELS)
    }

    /// The replica that sent a series, if it has a replica label.
    pub fn replica_of(&self, labels: &Labels) -> Option<HaReplica> {
        let name = self.replica_labels().find_map(|name| labels.get(name))?.to_owned();
        let pair = labels.filtered(|name| self.cluster_labels().any(|cluster| cluster == name));
        Some(HaReplica { pair, name })
    }

    /// `labels` as they are stored.
    pub fn without_replica(&self, labels: &Labels) -> Labels {
        labels.filtered(|name| self.replica_labels().all(|replica| replica != name))
    }
}

fn names<'a>(configured: Option<&'a str>, defaults: &'a [&'a str]) -> impl Iterator<Item = &'a str> {
    configured.into_iter().chain(defaults.iter().copied().filter(move |_| configured.is_none()))
}

/// One server of a pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaReplica {
    /// The cluster labels of its series, which may be none.
    pub pair: Labels,
    /// The value of its replica label.
    pub name: String,
}

impl HaReplica {
    /// Whether series with these replicas cannot all come from one server, so that a relay has combined them. Their pairs may
    /// differ in any case, because a target's own cluster label replaces the external one.
    pub fn are_several<'a>(replicas: impl IntoIterator<Item = &'a Option<Arc<Self>>>) -> bool {
        let mut replicas = replicas.into_iter().flatten();
        let Some(first) = replicas.next() else { return false };
        replicas.any(|other| !Arc::ptr_eq(first, other) && other.name != first.name)
    }
}

/// What one shard's leader knows about a pair, or what a node noticed while deduplication is off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaPairStatus {
    /// Whose pair.
    pub tenant: TenantId,
    /// Its cluster labels.
    pub pair: Labels,
    /// `None` if the pair is not deduplicated.
    pub shard: Option<ShardId>,
    /// The replica whose samples are stored.
    pub active: Option<String>,
    /// Each replica's name, and when it last wrote, ms.
    pub replicas: Vec<(String, i64)>,
    /// The last change of the active replica.
    pub last_failover: Option<HaFailover>,
}

/// A change of a pair's active replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaFailover {
    /// When, ms.
    pub at_ms: i64,
    /// `None` if the leader has not seen the replica that was active before its election.
    pub from: Option<String>,
    /// The new active replica.
    pub to: String,
}

//! Tracks the replicas of HA pairs that write while deduplication is off, to warn about them and to
//! list them.

use std::collections::BTreeMap;

use model::seam::{HaPairStatus, HaReplica};
use model::{Labels, TenantId};
use parking_lot::Mutex;

/// The maximum number of tracked HA replicas. Further ones would add nothing to the warning that
/// deduplication is off.
const MAX_REPLICAS: usize = 1000;

/// The time in ms at which each HA replica last created a series, keyed by tenant, HA pair and
/// replica name.
#[derive(Debug, Default)]
pub(crate) struct UnmergedReplicas(Mutex<BTreeMap<(TenantId, Labels, String), i64>>);

impl UnmergedReplicas {
    pub(crate) fn record_ha_replica_seen(
        &self,
        tenant: &TenantId,
        replica: HaReplica,
        now_ms: i64,
    ) {
        let mut seen = self.0.lock();
        let key = (tenant.clone(), replica.pair, replica.name);
        if let Some(last_ms) = seen.get_mut(&key) {
            *last_ms = now_ms;
        } else if seen.len() < MAX_REPLICAS {
            tracing::warn!(
                %tenant, pair = ?key.1, replica = key.2,
                "series have the replica label of an HA pair, but isobar.ha.enabled is off: if two replicas write, sums double"
            );
            seen.insert(key, now_ms);
        }
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns one status entry for each HA replica that has written while deduplication is off.
    pub(crate) fn list_ha_replica_statuses(&self) -> Vec<HaPairStatus> {
        let seen = self.0.lock();
        seen.iter()
            .map(|((tenant, pair, name), last_ms)| HaPairStatus {
                tenant: tenant.clone(),
                pair: pair.clone(),
                shard: None,
                active: None,
                replicas: vec![(name.clone(), *last_ms)],
                last_failover: None,
            })
            .collect()
    }
}

//! `/api/v1/status/ha`: the HA pairs that write to the cluster, merged from the state of all shard
//! leaders.

use std::collections::BTreeMap;

use axum::extract::{Request, State};
use axum::response::Response;
use model::Failure;
use model::seam::HaPairStatus;
use model::time::format_rfc3339;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::http::body::success_with_warnings;
use crate::params::visible_tenants;
use crate::state::SharedState;

type PairLabels = BTreeMap<String, String>;
/// The time of a failover, the former active replica and the new one.
type Failover = (i64, Option<String>, String);

/// The wire format of a [`HaPairStatus`] between nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct HaPairView {
    tenant: String,
    pair: PairLabels,
    shard: Option<u32>,
    active: Option<String>,
    replicas: Vec<(String, i64)>,
    last_failover: Option<Failover>,
}

/// Encodes the status of a node's HA pairs as JSON, to be sent to another node.
pub fn encode_ha_pair_statuses_as_json(pairs: Vec<HaPairStatus>) -> Result<Vec<u8>, Failure> {
    let view = |status: HaPairStatus| HaPairView {
        tenant: status.tenant.to_string(),
        pair: status
            .pair
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        shard: status.shard.map(|shard| shard.0),
        active: status.active,
        replicas: status.replicas,
        last_failover: status
            .last_failover
            .map(|failover| (failover.at_ms, failover.from, failover.to)),
    };
    serde_json::to_vec(&pairs.into_iter().map(view).collect::<Vec<_>>())
        .map_err(|error| Failure::internal(error.to_string()))
}

#[derive(Debug, Default)]
struct MergedPair {
    /// For each shard, the time at which the HA pair last wrote to it, and the pair's active
    /// replica there. The latest report wins, because former shard leaders report older times.
    shards: BTreeMap<u32, (i64, Option<String>)>,
    replicas: BTreeMap<String, i64>,
    last_failover: Option<Failover>,
}

impl MergedPair {
    fn merge_shard_report(&mut self, view: HaPairView) {
        let last_seen = view
            .replicas
            .iter()
            .map(|(_, last_seen)| *last_seen)
            .max()
            .unwrap_or(i64::MIN);
        if let Some(shard) = view
            .shard
            .filter(|shard| self.shards.get(shard).is_none_or(|old| old.0 < last_seen))
        {
            self.shards.insert(shard, (last_seen, view.active));
        }
        for (name, last_seen) in view.replicas {
            let last = self.replicas.entry(name).or_insert(last_seen);
            *last = last_seen.max(*last);
        }
        self.last_failover = self.last_failover.take().max(view.last_failover);
    }

    fn to_json(&self, (tenant, labels, deduplicated): &(String, PairLabels, bool)) -> Value {
        let active_shard_count = |name: &str| {
            self.shards
                .values()
                .filter(|(_, active)| active.as_deref() == Some(name))
                .count()
        };
        let candidates = self
            .replicas
            .iter()
            .filter(|(name, _)| active_shard_count(name) > 0);
        let active = candidates
            .max_by_key(|(name, seen)| (active_shard_count(name), **seen))
            .map(|(name, _)| name);
        let replicas = self.replicas.iter().map(|(name, seen)| {
            json!({"name": name, "lastSeen": format_rfc3339(*seen), "activeShards": active_shard_count(name)})
        });
        let failover = self.last_failover.as_ref();
        json!({
            "tenant": tenant, "labels": labels, "deduplicated": deduplicated, "activeReplica": active,
            "shards": self.shards.len(), "replicas": replicas.collect::<Value>(),
            "lastFailover": failover.map(|(time_ms, from, to)| json!({"time": format_rfc3339(*time_ms), "from": from, "to": to})),
        })
    }
}

pub(crate) async fn list_ha_pairs(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let tenants = visible_tenants(&request.into_parts().0, &state)?;
    let is_visible = |view: &HaPairView| {
        tenants
            .as_ref()
            .is_none_or(|tenants| tenants.iter().any(|tenant| tenant.as_str() == view.tenant))
    };
    let (enabled, nodes) = match &state.ha {
        Some(peers) => (
            peers.ha_config(&state.settings.default_tenant).enabled,
            peers.collect_ha_pairs_from_nodes().await,
        ),
        None => (false, Vec::new()),
    };

    let mut pairs = BTreeMap::<_, MergedPair>::new();
    let mut warnings = Vec::new();
    for (node, exported) in nodes {
        let decode = |bytes: Vec<u8>| {
            serde_json::from_slice::<Vec<HaPairView>>(&bytes).map_err(|e| e.to_string())
        };
        match exported
            .map_err(|failure| failure.to_string())
            .and_then(decode)
        {
            Ok(views) => {
                for view in views.into_iter().filter(is_visible) {
                    let key = (view.tenant.clone(), view.pair.clone(), view.shard.is_some());
                    pairs.entry(key).or_default().merge_shard_report(view);
                }
            }
            Err(reason) => {
                warnings.push(format!("the HA pairs of node {node} are missing: {reason}"))
            }
        }
    }

    if pairs
        .iter()
        .any(|((_, _, deduplicated), pair)| !deduplicated && pair.replicas.len() > 1)
    {
        warnings.push("several replicas of a pair are stored side by side, so sums double: set isobar.ha.enabled on every node".into());
    }
    let pairs: Value = pairs.iter().map(|(key, pair)| pair.to_json(key)).collect();
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&json!({"enabled": enabled, "pairs": pairs}).to_string())
    }))
}

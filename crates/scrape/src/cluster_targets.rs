//! Merges the scrape targets that all nodes report, and serves the other nodes' requests for this
//! node's targets.
//!
//! The result names each node that does not respond. Its targets are still listed if this node also
//! discovers them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use futures::future::join_all;
use model::seam::{ClusterTargets, TargetMetadata, TargetStatus, TargetsView as _};
use model::wire::{Wire, decode_with_version_byte, encode_with_version_byte};
use model::{Failure, Labels, MetricMetadata, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use crate::Manager;
use crate::coverage::local_coverage;
use crate::list_copies::{keep_copy, read_copy};
use crate::peer_request::{PeerRequest, VERSION};
use crate::pool::target_updates::{TargetsRequest, TargetsResponse};
use crate::sharding::CoordinationStore;

/// The timeout of a request for another node's targets.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// A job's name, its number of dropped targets, and the dropped targets that were retained.
type DroppedTargets = (String, u64, Vec<TargetStatus>);

/// The targets and jobs that one node reports.
#[derive(Debug, Default)]
struct NodeTargets {
    active: Vec<TargetStatus>,
    /// The configuration fingerprint of each of the node's jobs, by job name.
    pools: BTreeMap<String, u64>,
}

impl Wire for NodeTargets {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.active.write_to(out);
        self.pools.write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            active: Wire::read_from(input)?,
            pools: Wire::read_from(input)?,
        })
    }
}

/// Returns a hash that identifies a target across nodes.
fn scrape_target_identity_hash(target: &TargetStatus) -> u64 {
    let mut bytes = target.labels.as_bytes().to_vec();
    target.scrape_pool.write_to(&mut bytes);
    target.scrape_url.write_to(&mut bytes);
    xxh3_64(&bytes)
}

impl Manager {
    /// Handles a request that another node sent with [`CoordinationStore::send_request`], and
    /// returns the encoded response.
    pub async fn handle_peer_request(&self, request: &[u8]) -> Result<Vec<u8>, Failure> {
        let is_request = |kind: PeerRequest| request == kind.encode();
        if is_request(PeerRequest::Loads) {
            Ok(encode_with_version_byte(
                VERSION,
                &self.scrape_load_per_sharding_bucket(),
            ))
        } else if is_request(PeerRequest::Targets) {
            Ok(encode_with_version_byte(VERSION, &self.local_targets()))
        } else if is_request(PeerRequest::Metadata) {
            let metadata = self.target_metadata().into_iter();
            let metadata = metadata.map(|(labels, families)| {
                (
                    labels,
                    families
                        .iter()
                        .map(|item| (**item).clone())
                        .collect::<Vec<_>>(),
                )
            });
            Ok(encode_with_version_byte(
                VERSION,
                &metadata.collect::<Vec<_>>(),
            ))
        } else if is_request(PeerRequest::Coverage) {
            Ok(encode_with_version_byte(
                VERSION,
                &local_coverage(&self.pools),
            ))
        } else if let Some((kind, targets_request)) =
            [PeerRequest::Discovered, PeerRequest::LastList]
                .into_iter()
                .find_map(|kind| Some((kind, kind.decode_payload::<TargetsRequest>(request)?)))
        {
            let pool = self
                .scrape_pools_by_job()
                .into_values()
                .find(|pool| pool.id() == targets_request.job);
            let response = match pool {
                Some(pool) => pool.handle_targets_request(kind, &targets_request).await,
                None => TargetsResponse::Unavailable,
            };
            Ok(encode_with_version_byte(VERSION, &response))
        } else if let Some(listed_keys) = PeerRequest::Unlisted.decode_payload::<Vec<u64>>(request)
        {
            Ok(encode_with_version_byte(
                VERSION,
                &self.unreported_targets_of_other_nodes(&listed_keys.into_iter().collect()),
            ))
        } else if let Some((job, copy)) = PeerRequest::KeepCopy.decode_payload(request) {
            keep_copy(&self.shared, job, copy).await?;
            Ok(encode_with_version_byte(VERSION, &job))
        } else if let Some(job) = PeerRequest::ReadCopy.decode_payload(request) {
            Ok(encode_with_version_byte(
                VERSION,
                &read_copy(&self.shared, job).await?,
            ))
        } else if is_request(PeerRequest::Dropped) {
            let dropped_by_job = self.scrape_pools_by_job().into_iter().map(|(name, pool)| {
                let (dropped, count) = pool.dropped_targets();
                (name, count as u64, dropped)
            });
            Ok(encode_with_version_byte(
                VERSION,
                &dropped_by_job.collect::<Vec<DroppedTargets>>(),
            ))
        } else {
            Err(Failure::invalid("unsupported request about scrape targets"))
        }
    }

    fn local_targets(&self) -> NodeTargets {
        let pools = self.scrape_pools_by_job();
        NodeTargets {
            active: pools
                .values()
                .flat_map(|pool| pool.owned_targets())
                .collect(),
            pools: pools
                .into_iter()
                .map(|(name, pool)| (name, pool.job_config_fingerprint()))
                .collect(),
        }
    }

    /// Returns the targets that this node discovers for other nodes and that are not in `listed`,
    /// each with its owner.
    fn unreported_targets_of_other_nodes(
        &self,
        listed: &HashSet<u64>,
    ) -> Vec<(Option<NodeId>, TargetStatus)> {
        let pools = self.scrape_pools_by_job();
        let remote_targets = pools
            .values()
            .flat_map(|pool| pool.targets_of_other_nodes());
        remote_targets
            .filter(|(_, target)| !listed.contains(&scrape_target_identity_hash(target)))
            .collect()
    }

    /// Sends `request` to the nodes that run discovery for this node's jobs. Nodes that do not
    /// respond are skipped; `query_other_nodes` produces the warnings about them.
    async fn query_discovery_nodes<T: Wire>(&self, request: &[u8]) -> Vec<(NodeId, T)> {
        let Some(store) = self.coordination_store() else {
            return Vec::new();
        };
        let discovery_nodes: BTreeSet<NodeId> = self
            .scrape_pools_by_job()
            .values()
            .filter_map(|pool| pool.discovery_node())
            .collect();
        let requests = discovery_nodes.into_iter().map(|node| async move {
            let response =
                tokio::time::timeout(RPC_TIMEOUT, store.send_request(node, request.to_vec())).await;
            Some((
                node,
                decode_with_version_byte(VERSION, &response.ok()?.ok()?)?,
            ))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns the targets that relabelling drops, and their count per job, for all jobs of this
    /// node.
    pub(crate) async fn cluster_dropped_targets(
        &self,
    ) -> (Vec<TargetStatus>, BTreeMap<String, usize>) {
        let (mut targets, mut counts) = self.dropped_targets();
        let pools = self.scrape_pools_by_job();
        for (node, response) in self
            .query_discovery_nodes::<Vec<DroppedTargets>>(&PeerRequest::Dropped.encode())
            .await
        {
            for (name, count, dropped) in response {
                if pools
                    .get(&name)
                    .is_some_and(|pool| pool.discovery_node() == Some(node))
                {
                    counts.insert(name, count as usize);
                    targets.extend(dropped);
                }
            }
        }
        targets.sort_by(|a, b| a.scrape_pool.cmp(&b.scrape_pool));
        (targets, counts)
    }

    /// Sends `request` to all other nodes. Returns the responses by node, and a warning for each
    /// node that did not respond.
    async fn query_other_nodes<T: Wire>(
        &self,
        store: &dyn CoordinationStore,
        request: PeerRequest,
    ) -> (Vec<(NodeId, T)>, Vec<String>) {
        let local_node = store.node_id();
        let peers = store.reachable_nodes();
        let others = store
            .member_names()
            .into_iter()
            .filter(|(node, _)| *node != local_node);
        let requests = others.map(|(node, name)| {
            let peers = &peers;
            async move {
                if !peers.contains(&node) {
                    return Err(format!(
                        "node {name} is unreachable: the targets that only it scrapes are missing"
                    ));
                }

                let timeout_error = |_| {
                    Err(Failure::unavailable(
                        format!("no response within {RPC_TIMEOUT:?}"),
                        RPC_TIMEOUT,
                    ))
                };
                let result =
                    tokio::time::timeout(RPC_TIMEOUT, store.send_request(node, request.encode()))
                        .await;
                let response = result
                    .unwrap_or_else(timeout_error)
                    .map(|bytes| decode_with_version_byte(VERSION, &bytes));
                match response {
                    Ok(Some(response)) => Ok((node, response)),
                    Ok(None) => Err(format!(
                        "the targets of node {name} are missing: it runs another version"
                    )),
                    Err(error) => Err(format!("the targets of node {name} are missing: {error}")),
                }
            }
        });

        let mut responses = Vec::new();
        let mut warnings = Vec::new();
        for result in join_all(requests.collect::<Vec<_>>()).await {
            match result {
                Ok(response) => responses.push(response),
                Err(warning) => warnings.push(warning),
            }
        }
        (responses, warnings)
    }

    /// Returns the merged targets of all nodes.
    pub(crate) async fn cluster_targets(&self) -> ClusterTargets {
        let local = self.local_targets();
        let names = self
            .coordination_store()
            .map(|store| store.member_names())
            .unwrap_or_default();
        let Some(store) = self.coordination_store().filter(|_| names.len() > 1) else {
            let active = local.active.into_iter().map(|target| TargetStatus {
                node_reason: String::new(),
                ..target
            });
            return ClusterTargets {
                active: active.collect(),
                pools: local.pools.into_keys().collect(),
                notes: Vec::new(),
            };
        };

        let names: BTreeMap<NodeId, String> = names.into_iter().collect();
        let name = |node: NodeId| {
            names
                .get(&node)
                .cloned()
                .unwrap_or_else(|| node.to_string())
        };
        let (mut reports, mut warnings) = self
            .query_other_nodes::<NodeTargets>(&**store, PeerRequest::Targets)
            .await;

        for (node, report) in &reports {
            let differs = |(job, hash): &(&String, &u64)| {
                local.pools.get(*job).is_some_and(|local| local != *hash)
            };
            let jobs: Vec<&str> = report
                .pools
                .iter()
                .filter(differs)
                .map(|(job, _)| job.as_str())
                .collect();
            if !jobs.is_empty() {
                let node_name = name(*node);
                let jobs = jobs.join(", ");
                warnings.push(format!(
                    "the configuration of node {node_name} differs for these jobs: {jobs}"
                ));
            }
        }

        let responding_nodes: HashSet<NodeId> = reports
            .iter()
            .map(|(node, _)| *node)
            .chain([store.node_id()])
            .collect();
        reports.push((store.node_id(), local));
        let mut pools = BTreeSet::new();
        let mut active = Vec::new();
        for (node, report) in reports {
            pools.extend(report.pools.into_keys());
            active.extend(report.active.into_iter().map(|target| TargetStatus {
                node: name(node),
                ..target
            }));
        }

        // Add the targets that are discovered but that no node has reported.
        let mut listed: HashSet<u64> = active.iter().map(scrape_target_identity_hash).collect();
        let request =
            PeerRequest::Unlisted.encode_with_payload(&listed.iter().copied().collect::<Vec<_>>());
        let unlisted = self
            .query_discovery_nodes::<Vec<(Option<NodeId>, TargetStatus)>>(&request)
            .await
            .into_iter()
            .flat_map(|(_, report)| report);

        for (owner, mut target) in self
            .unreported_targets_of_other_nodes(&listed)
            .into_iter()
            .chain(unlisted.collect::<Vec<_>>())
        {
            if !listed.insert(scrape_target_identity_hash(&target)) {
                continue;
            }
            let node_name = owner.map_or_else(
                || "no node".to_owned(),
                |owner| format!("node {}", name(owner)),
            );
            target.node = owner.map(name).unwrap_or_default();
            target.last_error = match owner {
                Some(owner) if responding_nodes.contains(&owner) => {
                    format!(
                        "{node_name} is assigned this target but does not discover it: its files or its network differ"
                    )
                }
                _ => {
                    format!(
                        "{node_name} was last known to scrape it: another node takes over within seconds"
                    )
                }
            };
            active.push(target);
        }

        active.sort_by(|a, b| {
            (&a.scrape_pool, &a.scrape_url, &a.labels, &a.node).cmp(&(
                &b.scrape_pool,
                &b.scrape_url,
                &b.labels,
                &b.node,
            ))
        });
        ClusterTargets {
            active,
            pools: pools.into_iter().collect(),
            notes: warnings,
        }
    }

    /// Returns the metadata of the targets of all nodes, and a warning for each node that did not
    /// respond.
    pub(crate) async fn cluster_metadata(&self) -> (TargetMetadata, Vec<String>) {
        let mut metadata = self.target_metadata();
        let Some(store) = self.coordination_store() else {
            return (metadata, Vec::new());
        };
        type NodeMetadata = Vec<(Labels, Vec<MetricMetadata>)>;
        let (responses, warnings) = self
            .query_other_nodes::<NodeMetadata>(&**store, PeerRequest::Metadata)
            .await;
        let others = responses.into_iter().flat_map(|(_, response)| response);
        metadata.extend(others.map(|(labels, families)| {
            (
                labels,
                families.into_iter().map(std::sync::Arc::new).collect(),
            )
        }));
        metadata.sort_by(|a, b| a.0.cmp(&b.0));
        (metadata, warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_scrape_targets_of_a_node_round_trip() {
        let labels = |value: &str| Labels::from_pairs([("instance", value), ("job", "j")]).unwrap();
        let target = TargetStatus {
            discovered_labels: labels("a"),
            labels: labels("b"),
            scrape_pool: "j".into(),
            scrape_url: "http://a/metrics".into(),
            global_url: "http://b/metrics".into(),
            last_error: "e".into(),
            last_warning: "w".into(),
            last_scrape_ms: -5,
            last_scrape_duration: 0.5,
            health: "down",
            interval_ms: 1,
            timeout_ms: 2,
            node: String::new(),
            node_reason: "y".into(),
        };
        let targets = NodeTargets {
            active: vec![target],
            pools: [("j".into(), 7)].into(),
        };

        let bytes = encode_with_version_byte(VERSION, &targets);
        let decoded: NodeTargets = decode_with_version_byte(VERSION, &bytes).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{targets:?}"));
        assert!(
            (0..bytes.len()).all(|cut| decode_with_version_byte::<NodeTargets>(
                VERSION,
                &bytes[..cut]
            )
            .is_none())
        );
        assert!(decode_with_version_byte::<NodeTargets>(VERSION + 1, &bytes).is_none());
    }
}

//! Keeps members that write a data format below 7 apart from this node, whose files they cannot
//! read. They run an earlier version, or are held back by `--storage.format`.
//!
//! A node whose own directory is below 7 exits while such a member runs, so that it can still go
//! back to its previous program. Any other node rejects the member, and keeps running. It sends
//! that member no Raft messages either, because it would otherwise lead a follower that it rejects.
//!
//! A node announces its format in each hello. Its member record has it too, but is stale after all
//! nodes were stopped for an upgrade, and only a running meta group can update it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::future::join_all;
use model::seam::Clock;
use model::{Failure, NodeId};
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use rpc::PeerError;
use storage::legacy::{open_store_unchanged, open_wal_unchanged};
use storage::log::DiskFiles;

use crate::config::{DATA_FORMAT, Peering};
use crate::data_dir::node_file::read_node_file;
use crate::data_dir::{Identity, MembershipState, data_dir_rejected_error, secret};
use crate::error::RETRY_AFTER;
use crate::membership::{read_latest_cluster_state_and_voters, resolve_join_entry};
use crate::messages::{Hello, Phase, Request, Response};
use crate::meta::Cluster;
use crate::meta::members::{Candidate, FORMAT_KEY, Member, build_node_config_for_member_record};
use crate::peer_calls::PeerCalls;
use crate::{ReplicationConfig, ReplicationError};

#[cfg(test)]
mod tests;

/// The number in the NODE file of a directory in data format 1 or 2.
pub(crate) const OLDEST_FORMAT: u32 = 2;
/// A member that is silent for this long counts as stopped. Members that start at the same time are
/// silent too, and so wait this long for each other.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

fn is_current(node_config: &BTreeMap<String, String>) -> bool {
    node_config.get(FORMAT_KEY).and_then(|it| it.parse().ok()) >= Some(DATA_FORMAT)
}

fn rejection_of(name: &str) -> String {
    format!(
        "node {name} is rejected, because it writes a data format below {DATA_FORMAT}; upgrade it, and start it without --storage.format"
    )
}

/// Decides which nodes are rejected for their format.
#[derive(Debug, Default)]
pub(crate) struct MemberFormats {
    /// The name of each node, and whether it has announced the current format in its last hello.
    announced: RwLock<BTreeMap<NodeId, (String, bool)>>,
    /// The cluster state of this node, whose records count until a member has sent a hello.
    pub(crate) cluster: Arc<ArcSwapOption<Cluster>>,
}

impl MemberFormats {
    /// Records the format that `peer` announces, and fails if it is too low.
    pub(crate) fn record(&self, peer: &Candidate) -> Result<(), Failure> {
        let is_current = is_current(&peer.node_config);
        let previous = (self.announced.write()).insert(peer.node, (peer.name.clone(), is_current));
        if !is_current && previous.is_none_or(|(_, was_current)| was_current) {
            let reason = rejection_of(&peer.name);
            tracing::error!(%reason, address = %peer.address, "rejecting a node");
        }
        admit_if(is_current, &peer.name)
    }

    /// Fails if `node` writes a lower format, as far as its hello or else its record says.
    pub(crate) fn admit(&self, node: NodeId) -> Result<(), Failure> {
        if let Some((name, is_current)) = self.announced.read().get(&node) {
            return admit_if(*is_current, name);
        }
        let cluster = self.cluster.load();
        let member = cluster.as_ref().and_then(|it| it.members.get(&node));
        member.map_or(Ok(()), |it| admit_if(is_current(&it.node_config), &it.name))
    }

    /// Returns a status message for each member that is rejected.
    pub(crate) fn rejections(&self, cluster: &Cluster) -> Vec<String> {
        let announced = self.announced.read();
        let members = cluster.members.keys().filter_map(|it| announced.get(it));
        let rejected = members.filter(|(_, is_current)| !is_current);
        rejected.map(|(name, _)| rejection_of(name)).collect()
    }
}

fn admit_if(is_current: bool, name: &str) -> Result<(), Failure> {
    match is_current {
        true => Ok(()),
        false => Err(Failure::unavailable(rejection_of(name), RETRY_AFTER)),
    }
}

/// Fails if `dir` is below the current format. Opening it would upgrade it, and only a node that
/// starts can check its members first.
pub(crate) fn reject_older_dir(dir: &Path) -> Result<(), ReplicationError> {
    match read_node_file(dir)? {
        Some((_, _, format @ ..DATA_FORMAT)) => Err(data_dir_rejected_error(
            dir,
            format!(
                "it has data format {format}, and nothing was changed. Use the program that wrote it. Or first start a node of this \
                 version on it, which upgrades it to format {DATA_FORMAT} even if it is corrupt"
            ),
        )),
        _ => Ok(()),
    }
}

/// Fails, without changing the data directory, if that is below the current format and a member that
/// is below it too may be running.
pub(crate) async fn check_members_before_upgrade(
    config: &ReplicationConfig,
    peering: &Peering,
    clock: &Arc<dyn Clock>,
) -> Result<(), ReplicationError> {
    let dir = &config.data_dir;
    // Opening the directory reports an unreadable NODE file.
    let Ok(Some((identity, _, format @ ..DATA_FORMAT))) = read_node_file(dir) else {
        return Ok(());
    };
    let (cluster_id, mut members) = match &identity.membership {
        MembershipState::Empty => return Ok(()),
        MembershipState::Bootstrapping(it) => (it.cluster_id, it.founders.clone()),
        MembershipState::Member {
            cluster_id,
            meta_replica,
        } => {
            let members = read_members(dir, *meta_replica, clock).unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to read the members; checking the data format of only the nodes of --cluster.join");
                BTreeMap::new()
            });
            (*cluster_id, members)
        }
    };
    members.remove(&identity.node);

    let obstacles = find_obstacles(config, peering, (&identity, cluster_id), &members).await?;
    if !obstacles.is_empty() {
        return Err(data_dir_rejected_error(
            dir,
            format!(
                "it has data format {format}, and is upgraded to {DATA_FORMAT} only while no member with a lower format runs, but {}. \
                 Nothing was changed. Either stop all nodes, and then start them with this version. Or go back to the previous \
                 program, and first restart all nodes, one by one, with release d66c025c and without --storage.format",
                Vec::from_iter(obstacles).join(", and ")
            ),
        ));
    }
    tracing::info!(
        from = format,
        to = DATA_FORMAT,
        "upgrading the data format of the data directory"
    );
    Ok(())
}

fn read_members(
    dir: &Path,
    meta_replica: u64,
    clock: &Arc<dyn Clock>,
) -> Result<BTreeMap<NodeId, Member>, ReplicationError> {
    let store = open_store_unchanged(&dir.join("db"))?;
    let log_dir = dir.join("log");
    // `DiskFiles` would create a missing directory.
    let files = (log_dir.metadata().and_then(|_| DiskFiles::new(&log_dir)))
        .map_err(ReplicationError::io(log_dir.display().to_string(), "open"))?;
    let log = open_wal_unchanged(files, Arc::clone(clock))?;
    let (cluster, _) = read_latest_cluster_state_and_voters(&store, &log, meta_replica)?;
    Ok(cluster.map(|it| it.members).unwrap_or_default())
}

/// Sends a hello to `members`, to the nodes of `--cluster.join`, and to all that they know. Returns
/// a clause for each node that prevents the upgrade.
async fn find_obstacles(
    config: &ReplicationConfig,
    peering: &Peering,
    (identity, cluster_id): (&Identity, u64),
    members: &BTreeMap<NodeId, Member>,
) -> Result<BTreeSet<String>, ReplicationError> {
    let mut addresses = BTreeSet::from_iter(members.values().map(|it| it.address.clone()));
    for entry in &config.join {
        // A name without addresses has no running node.
        addresses.extend(resolve_join_entry(entry).await.unwrap_or_default());
    }
    let mut done = BTreeSet::from([peering.advertise.clone(), String::new()]);
    let peers = connect(config, peering, (identity, cluster_id))?;
    let request = Request::Hello(Hello {
        from: Candidate {
            node: identity.node,
            name: config.node_name.clone(),
            zone: config.zone.clone(),
            address: peering.advertise.clone(),
            node_config: build_node_config_for_member_record(config, config.settings.clone()),
        },
        phase: Phase::Member { cluster_id },
        expected_nodes: config.bootstrap_expect as u64,
        view: Vec::new(),
        known_addresses: Vec::new(),
    });

    let mut obstacles = BTreeSet::new();
    while obstacles.is_empty() && !addresses.is_subset(&done) {
        let round = Vec::from_iter(addresses.difference(&done).cloned());
        let responses = join_all(round.iter().map(|address| {
            peers.send_meta_request_to_address(address, request.encode().into(), HELLO_TIMEOUT)
        }));
        for (address, response) in round.iter().zip(responses.await) {
            match response.map(|bytes| Response::decode(&bytes)) {
                Ok(Some(Response::Hello(hello))) if hello.phase != Phase::Empty => {
                    if !is_current(&hello.from.node_config) {
                        obstacles.insert(format!("node {} is such a member", hello.from.name));
                    }
                    addresses.extend(hello.known_addresses);
                }
                Err(error @ PeerError::Rejected { .. })
                    if members.values().any(|it| it.address == *address) =>
                {
                    obstacles.insert(format!("the format of a member is unknown ({error})"));
                }
                Ok(_) | Err(_) => {}
            }
        }
        done.extend(round);
    }
    Ok(obstacles)
}

fn connect(
    config: &ReplicationConfig,
    peering: &Peering,
    (identity, cluster_id): (&Identity, u64),
) -> Result<Arc<dyn PeerCalls>, ReplicationError> {
    let security = secret::load_peer_security(
        &peering.secret,
        peering.tls.as_ref(),
        &config.data_dir,
        &identity.cluster_name,
    )?;
    let identity = rpc::Identity {
        cluster_name: identity.cluster_name.clone(),
        cluster_id,
        node: identity.node,
    };
    let runtime = tokio::runtime::Handle::current();
    Ok(rpc::Peers::new(
        Arc::new(ArcSwap::from_pointee(identity)),
        security,
        rpc::PeersConfig {
            connect_timeout: HELLO_TIMEOUT,
            ..rpc::PeersConfig::default()
        },
        rpc::Runtimes {
            raft: runtime.clone(),
            data: runtime,
        },
        rpc::Metrics::new(&mut Registry::default()),
    ))
}

//! State shared by all parts of a node: its identity, storage, peers and view of the cluster.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use model::seam::Clock;
use model::{Failure, NodeId, ReplicaId, ShardId};
use parking_lot::{Mutex, RwLock};
use rpc::{AdmissionKind, Identity as PeerIdentity, PeerError};
use storage::log::Wal;
use storage::{Store, Subject};
use tokio::sync::watch;
use topology::ShardMap;

use crate::ReplicationError;
use crate::config::ReplicationConfig;
use crate::coordination::keys::concerns_only_periodic_records;
use crate::data_dir::{DataDir, random_nonzero_id};
use crate::disk_guard::DiskGuard;
use crate::error::RETRY_AFTER;
use crate::health::Health;
use crate::legacy::MemberFormats;
use crate::memory::NodeMemory;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::meta::members::{
    Candidate, Member, NodeFacts, build_node_config_for_member_record,
    retention_rules_fingerprint_setting,
};
use crate::metrics::Metrics;
use crate::peer_calls::PeerCalls;
use crate::raft::command::Command;
use crate::raft::group::{Group, GroupContext, LeaderError};
use crate::raft::last_contact::LastContact;
use crate::timeouts::Timeouts;
use command_batches::CommandBatches;
use transfers::SnapshotTransfers;

mod command_batches;
pub(crate) mod format;
mod quorum;
pub(crate) mod transfers;

/// The delay between attempts to reach the leader of the meta group.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout of a request that the peer must commit before it responds.
pub(crate) const COMMIT_RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The components from which a [`Context`] is built.
pub(crate) struct ContextSetup {
    pub(crate) config: ReplicationConfig,
    pub(crate) data_dir: DataDir,
    pub(crate) store: Arc<Store>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) raft: GroupContext,
    pub(crate) identity: rpc::LocalIdentity,
    /// The address at which peers reach this node.
    pub(crate) address: String,
}

/// The result of comparing the nodes' configurations. It is shown in the cluster status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigMismatches {
    /// The settings in which each node differs, as (key, node's value, cluster's value).
    pub drift: BTreeMap<NodeId, Vec<(String, String, String)>>,
    /// Additional messages for operators about configuration differences between the nodes, one
    /// sentence each.
    pub notes: Vec<String>,
}

/// The state shared by all parts of a node.
pub(crate) struct Context {
    pub(crate) node: NodeId,
    /// Distinguishes this run of the process from other runs on the same data directory.
    pub(crate) incarnation: u64,
    /// This node's id, name, zone and address. Its current settings are in `published_settings`.
    pub(crate) local_node: Candidate,
    /// The identity that this node presents to its peers.
    pub(crate) identity: rpc::LocalIdentity,
    pub(crate) config: ReplicationConfig,
    pub(crate) data_dir: DataDir,
    pub(crate) store: Arc<Store>,
    pub(crate) log: Arc<Wal>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) disk_guard: Arc<DiskGuard>,
    pub(crate) memory: NodeMemory,
    /// The resources with which Raft groups are started.
    pub(crate) raft: GroupContext,
    /// The local Raft groups that accept messages from peers, by replica id.
    pub(crate) groups: RwLock<HashMap<u64, Arc<Group>>>,
    pub(crate) last_contact: LastContact,
    /// The meta group, once this node has a replica of it.
    pub(crate) meta: ArcSwapOption<Group>,
    command_batches: Mutex<CommandBatches>,
    /// The cluster state according to the local meta replica; `None` until this node belongs to a
    /// cluster.
    pub(crate) cluster: Arc<ArcSwapOption<Cluster>>,
    pub(crate) shard_map: Arc<ArcSwap<ShardMap>>,
    /// The entries that this node publishes in its member record: the cluster settings that its
    /// flags request, its role and its capabilities.
    pub(crate) published_settings: Mutex<BTreeMap<String, String>>,
    pub(crate) member_formats: Arc<MemberFormats>,
    /// The retention rules in this node's configuration.
    pub(crate) retention_rules: Mutex<storage::SelectorTable>,
    /// The warnings of the last retention check.
    pub(crate) retention_warnings: Mutex<Vec<String>>,
    pub(crate) cold: crate::node::cold::ColdState,
    pub(crate) erasure: Mutex<Option<crate::erasure::pass::Report>>,
    pub(crate) config_mismatches: Mutex<ConfigMismatches>,
    /// Messages that other components add to the cluster status, by topic.
    pub(crate) notes: Mutex<BTreeMap<&'static str, String>>,
    /// Why this node is not in a cluster yet, or no longer is.
    pub(crate) waiting_reason: Mutex<String>,
    /// The error that keeps this node out of its cluster, if any.
    pub(crate) membership_failure: Mutex<Option<String>>,
    pub(crate) stopping: AtomicBool,
    /// The progress of incoming snapshots.
    pub(crate) snapshot_transfers: SnapshotTransfers,
    /// Set to the reason for a restart once the process must restart, because data that it needs is
    /// corrupt and can be fetched from other nodes.
    pub(crate) restart_reason: watch::Sender<Option<String>>,
}

impl Context {
    /// Creates the context of a node on which no group runs yet.
    pub(crate) fn new(setup: ContextSetup) -> Result<Arc<Self>, ReplicationError> {
        let ContextSetup {
            mut config,
            data_dir,
            store,
            clock,
            raft,
            identity,
            address,
        } = setup;

        // Scale the wait for a leader, because elections slow down in proportion to the round-trip
        // time.
        let default_heartbeat =
            Timeouts::from_round_trip(ReplicationConfig::default().round_trip).heartbeat;
        let slowdown = raft
            .timeouts
            .heartbeat
            .div_duration_f64(default_heartbeat)
            .max(1.0);
        config.leader_wait = config.leader_wait.mul_f64(slowdown);

        let node = data_dir.identity().node;
        let mut published_settings =
            build_node_config_for_member_record(&config, config.settings.clone());
        published_settings.extend(retention_rules_fingerprint_setting(&config.retention_rules));
        published_settings.extend(crate::node::cold::published_entry(config.uses_cold_storage));

        let name = match &config.node_name {
            name if name.is_empty() => format!("{:016x}", node.0),
            name => name.clone(),
        };
        let local_node = Candidate {
            node,
            name,
            zone: config.zone.clone(),
            address,
            node_config: published_settings.clone(),
        };
        if !local_node.has_valid_fields() {
            let reason = "the node's name, zone or advertised address is longer than 255 bytes or holds control characters";
            return Err(ReplicationError::Meta(reason.to_owned()));
        }

        let placeholder_map = ShardMap::new_placeholder(config.shards);

        Ok(Arc::new(Self {
            node,
            incarnation: random_nonzero_id(),
            local_node,
            identity,
            log: Arc::clone(&raft.log),
            metrics: Arc::clone(&raft.metrics),
            peers: Arc::clone(&raft.peers),
            cluster: Arc::clone(&raft.member_formats.cluster),
            member_formats: Arc::clone(&raft.member_formats),
            disk_guard: DiskGuard::new(&config, Arc::clone(&raft.metrics)),
            memory: NodeMemory::new(config.memory_limits),
            retention_warnings: Mutex::default(),
            cold: crate::node::cold::ColdState::new(config.uses_cold_storage),
            erasure: Mutex::default(),
            retention_rules: Mutex::new(config.retention_rules.clone()),
            config,
            data_dir,
            store,
            clock,
            raft,
            groups: RwLock::default(),
            last_contact: LastContact::default(),
            meta: ArcSwapOption::empty(),
            command_batches: Mutex::default(),
            shard_map: Arc::new(ArcSwap::from_pointee(placeholder_map)),
            published_settings: Mutex::new(published_settings),
            config_mismatches: Mutex::default(),
            notes: Mutex::default(),
            waiting_reason: Mutex::new("starting".to_owned()),
            membership_failure: Mutex::default(),
            stopping: AtomicBool::new(false),
            snapshot_transfers: SnapshotTransfers::default(),
            restart_reason: watch::channel(None).0,
        }))
    }

    pub(crate) fn health(&self) -> &Health {
        &self.raft.health
    }

    /// Returns how long a request waits for a leader and its commit.
    pub(crate) fn leader_wait(&self) -> Duration {
        self.config.leader_wait + self.health().disk_allowance()
    }

    /// Returns the fatal error of the WAL or the database, if any. Nothing can be stored then until
    /// the process restarts.
    pub(crate) fn fatal_storage_error(&self) -> Option<String> {
        self.log
            .fatal_error()
            .map(|error| error.to_string())
            .or_else(|| self.store.fatal_error())
    }

    /// Replaces `error` with the fatal storage error if there is one. That error is retryable,
    /// because another node, or this one after a restart, may serve the request.
    pub(crate) fn replace_with_fatal_storage_error(&self, error: Failure) -> Failure {
        self.fatal_storage_error()
            .map_or(error, |reason| Failure::unavailable(reason, RETRY_AFTER))
    }

    /// Returns whether a replica is the leader, or has caught up with a leader that contacted it
    /// recently. The contact is checked because a learner never detects by itself that it has lost
    /// its leader.
    pub(crate) fn is_caught_up(&self, group: &Group) -> bool {
        let has_recent_contact = || {
            self.last_contact
                .leader_contact_time_and_commit_index(group.id.0)
                .is_some_and(|(at, _)| at.elapsed() < self.raft.timeouts.leaderless_after)
        };
        group.is_caught_up() && (group.leader_term().is_some() || has_recent_contact())
    }

    /// Returns the meta group. Fails until this node has a replica of it.
    pub(crate) fn meta_group(&self) -> Result<Arc<Group>, Failure> {
        let not_a_member =
            || Failure::unavailable("this node does not belong to a cluster yet", RETRY_AFTER);
        self.meta.load_full().ok_or_else(not_a_member)
    }

    /// Proposes a meta command as the meta group's leader. Returns whether the command's
    /// preconditions held, so that it was applied.
    pub(crate) async fn propose_meta_command_as_leader(
        &self,
        command: Vec<u8>,
    ) -> Result<bool, LeaderError> {
        let meta = self.meta_group().map_err(LeaderError::Failed)?;
        if meta.participation.is_bypassed() {
            return Err(LeaderError::NotLeader(None));
        }
        let proposed = meta
            .participation
            .unless_bypassed(self.propose_meta_command(&meta, command));
        proposed.await.unwrap_or(Err(LeaderError::NotLeader(None)))
    }

    async fn propose_meta_command(
        &self,
        meta: &Arc<Group>,
        command: Vec<u8>,
    ) -> Result<bool, LeaderError> {
        let term = meta.wait_for_leadership(self.leader_wait()).await?;
        let Some(periodic) = Command::decode(&command).filter(concerns_only_periodic_records)
        else {
            return command_batches::propose(meta, term, command).await;
        };
        let result = self.command_batches.lock().submit(
            (periodic, command.len()),
            (Arc::clone(meta), term),
            &self.store,
            &self.raft.data_runtime,
        );
        (result.await).unwrap_or_else(|_| Err(LeaderError::Failed(meta.group_stopped_error())))
    }

    /// Returns the settings in which `node`, which publishes `settings`, differs from the cluster,
    /// as (key, node's value, cluster's value).
    pub(crate) fn settings_differing_from_cluster(
        &self,
        cluster: &Cluster,
        node: NodeId,
        settings: &BTreeMap<String, String>,
    ) -> Vec<(String, String, String)> {
        let mut drift = cluster.settings.find_settings_drift(settings);
        drift.extend(
            self.config_mismatches
                .lock()
                .drift
                .get(&node)
                .into_iter()
                .flatten()
                .cloned(),
        );
        drift
    }

    /// Returns this node's id, name, zone, address and current settings, as sent in hello and join
    /// requests.
    pub(crate) fn local_node_join_info(&self) -> Candidate {
        Candidate {
            node_config: self.published_settings.lock().clone(),
            ..self.local_node.clone()
        }
    }

    /// Returns the runtime facts that this node publishes in its member record: the age of its data
    /// directory, its incarnation and the expiry of its certificate.
    pub(crate) fn local_node_runtime_info(&self) -> NodeFacts {
        NodeFacts {
            age: self.data_dir.logical_age_and_was_copied().age,
            incarnation: self.incarnation,
            certificate_until: self.peers.certificate_expiry().unwrap_or(0),
        }
    }

    /// Sends a request to a member and waits for the response.
    pub(crate) async fn send_request(
        &self,
        node: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, Failure> {
        let response = self
            .peers
            .send_meta_request(node, request.encode().into(), timeout)
            .await?;
        Response::decode(&response).ok_or_else(|| {
            Failure::internal(format!(
                "failed to decode the response of node {}",
                self.node_name(node)
            ))
        })
    }

    /// Sends a request to the node at `address`, which need not be a member.
    pub(crate) async fn send_request_to_address(
        &self,
        address: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, PeerError> {
        let response = self
            .peers
            .send_meta_request_to_address(address, request.encode().into(), timeout)
            .await?;
        let decode_error =
            || Failure::internal(format!("failed to decode the response of {address}"));
        Response::decode(&response).ok_or_else(|| PeerError::Failed(decode_error()))
    }

    /// Commits a meta command, forwarding it to the meta group's leader if necessary. Returns
    /// whether its conditions held. After an error the command may still be committed. Times out
    /// even if this node is the leader and no quorum responds.
    pub(crate) async fn commit_meta_command(&self, command: &Command) -> Result<bool, Failure> {
        // This crate's own tests invent keys.
        if cfg!(all(debug_assertions, not(test))) {
            let unlisted = crate::meta::record_kinds::find_unlisted_key(&command.writes);
            assert_eq!(unlisted, None, "add this kind to meta/record_kinds.txt");
        }
        let bytes = command.encode();
        let deadline = tokio::time::Instant::now() + self.config.leader_wait + self.leader_wait();

        loop {
            let proposed = tokio::time::timeout_at(
                deadline,
                self.propose_meta_command_as_leader(bytes.clone()),
            )
            .await;
            let no_quorum =
                || Failure::unavailable("no quorum of the meta group is reachable", RETRY_AFTER);
            let proposed = match proposed.unwrap_or_else(|_| Err(LeaderError::Failed(no_quorum())))
            {
                Err(LeaderError::NotLeader(None)) => {
                    Err(LeaderError::NotLeader(self.reported_meta_leader().await))
                }
                proposed => proposed,
            };
            let failure = match proposed {
                Ok(held) => return Ok(held),
                Err(LeaderError::NotLeader(Some(node))) if node != self.node => {
                    let request = Request::Command(bytes.clone());
                    let response = tokio::select! {
                        biased;
                        response = self.send_request(node, &request, COMMIT_RPC_TIMEOUT + self.health().disk_allowance()) => response,
                        () = self.wait_until_meta_leader_is_replaced(node) => continue,
                    };
                    match response {
                        Ok(Response::CommandResult(held)) => return Ok(held),
                        Ok(Response::Rejected(reason)) => {
                            return Err(Failure::unavailable(reason, RETRY_AFTER));
                        }
                        Ok(_) => Failure::unavailable(
                            "the meta group currently has no leader",
                            RETRY_AFTER,
                        ),
                        Err(failure) => failure,
                    }
                }
                Err(error) => error.into(),
            };

            if tokio::time::Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the node that reports that it leads the meta group, if the local replica is bypassed.
    async fn reported_meta_leader(&self) -> Option<NodeId> {
        let cluster = self.cluster.load_full()?;
        self.meta
            .load_full()
            .filter(|meta| meta.participation.is_bypassed())?;
        for node in self.reachable_members() {
            let timeout = self.raft.timeouts.rpc_timeout;
            if let Ok(response) = self.send_request(node, &Request::Status, timeout).await
                && let Some((status, member)) =
                    response.node_status().zip(cluster.members.get(&node))
                && status
                    .replicas
                    .get(&member.meta_replica)
                    .is_some_and(|it| it.is_leader)
            {
                return Some(node);
            }
        }
        None
    }

    /// Waits until `leader` is unreachable and has a successor. A request to a machine without power
    /// would take far longer to fail.
    async fn wait_until_meta_leader_is_replaced(&self, leader: NodeId) {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            let current = self.meta.load().as_ref().and_then(|it| it.known_leader());
            if current.is_some_and(|(_, node)| node != leader) && !self.is_reachable(leader) {
                return;
            }
        }
    }

    /// Sets or clears the note on `topic` in this node's status. Returns whether it changed.
    pub(crate) fn set_note(&self, topic: &'static str, note: Option<&str>) -> bool {
        let mut notes = self.notes.lock();
        let previous = match note {
            Some(note) => notes.insert(topic, note.to_owned()),
            None => notes.remove(topic),
        };
        previous.as_deref() != note
    }

    /// Returns the cluster state. Fails while this node belongs to no cluster.
    pub(crate) fn cluster_state(&self) -> Result<Arc<Cluster>, Failure> {
        let not_a_member = || {
            let reason = self.waiting_reason.lock();
            Failure::unavailable(
                format!("this node does not belong to a cluster yet: {reason}"),
                RETRY_AFTER,
            )
        };
        self.cluster.load_full().ok_or_else(not_a_member)
    }

    /// Returns the name of a node, or its hexadecimal id if it is not a member.
    pub(crate) fn node_name(&self, node: NodeId) -> String {
        let cluster = self.cluster.load();
        let member = cluster
            .as_ref()
            .and_then(|cluster| cluster.members.get(&node));
        member.map_or_else(|| format!("{:016x}", node.0), |member| member.name.clone())
    }

    /// Waits up to a second for the cluster state to differ from `previous`.
    pub(crate) async fn wait_for_cluster_change(&self, previous: &Cluster) {
        for _ in 0..20 {
            if self.cluster.load().as_deref() != Some(previous) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns whether this node is the leader of any Raft group.
    pub(crate) fn leads_any_group(&self) -> bool {
        self.groups
            .read()
            .values()
            .any(|group| group.leader_term().is_some())
    }

    /// Returns the shards whose local replica is running, whether or not it is ready.
    pub(crate) fn running_shards(&self) -> Vec<(ShardId, Arc<Group>)> {
        let cluster = self.cluster.load();
        let local_replicas = cluster
            .as_ref()
            .map(|cluster| cluster.replicas_on(self.node))
            .unwrap_or_default();
        let groups = self.groups.read();
        local_replicas
            .into_iter()
            .filter_map(|(shard, replica, _)| Some((shard, Arc::clone(groups.get(&replica.0)?))))
            .collect()
    }

    /// Returns the nodes that have a replica of the shard.
    pub(crate) fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let cluster = self.cluster.load();
        let replicas = cluster
            .as_ref()
            .and_then(|cluster| cluster.replicas.get(&shard));
        replicas
            .map(|replicas| replicas.values().map(|placed| placed.node).collect())
            .unwrap_or_default()
    }

    /// Returns whether any replica of the shard is marked as leaving, that is, is being moved off
    /// its node.
    fn has_leaving_replica(&self, shard: ShardId) -> bool {
        let cluster = self.cluster.load();
        let replicas = cluster
            .as_ref()
            .and_then(|cluster| cluster.replicas.get(&shard));
        replicas.is_some_and(|replicas| replicas.values().any(|placed| placed.leaving))
    }

    /// Returns whether a replica was permanently removed, so that it must neither start nor keep
    /// running.
    pub(crate) fn is_replica_removed(&self, replica: ReplicaId) -> bool {
        self.cluster
            .load()
            .as_ref()
            .is_some_and(|cluster| cluster.is_replica_removed(replica))
    }

    /// Returns the group of the shard's local replica, whether or not it is ready. Returns `None`
    /// while the group is stopped or bypassed, or the WAL has failed, because it may then name a stale
    /// leader forever.
    pub(crate) fn local_raft_group_of_shard(&self, shard: ShardId) -> Option<Arc<Group>> {
        if self.log.fatal_error().is_some() {
            return None;
        }
        let cluster = self.cluster.load();
        let replicas = cluster.as_ref()?.replicas.get(&shard)?;
        let (replica, _) = replicas
            .iter()
            .find(|(_, placed)| placed.node == self.node)?;
        self.groups
            .read()
            .get(&replica.0)
            .filter(|group| !group.is_out_of_touch())
            .cloned()
    }

    /// Returns the Raft group of the newest local replica of a shard or of the meta state.
    pub(crate) fn raft_group_for_shard_or_meta(
        &self,
        subject: Subject,
    ) -> Result<Arc<Group>, Failure> {
        let groups = self.groups.read();
        let found = groups
            .values()
            .filter(|group| group.state_machine().raft_group_id_for_snapshot_transfer() == subject)
            .max_by_key(|group| group.id);
        let missing =
            || Failure::unavailable(format!("{subject:?} is not on this node"), RETRY_AFTER);
        found.map(Arc::clone).ok_or_else(missing)
    }

    /// Fails if calls from the node `from` must be rejected. Raft messages from an unknown node are
    /// accepted: it may be new, and may even lead the group from which this node would learn of it.
    pub(crate) fn check_peer_admission(
        &self,
        from: NodeId,
        kind: AdmissionKind,
    ) -> Result<(), Failure> {
        self.member_formats.admit(from)?;
        let cluster = self.cluster.load();
        let Some(cluster) = (cluster.as_ref()).filter(|it| !it.members.contains_key(&from)) else {
            return Ok(());
        };

        if let Some(name) = cluster.removed.get(&from) {
            let reason = format!("node {name} ({from}) was removed from the cluster or replaced");
            return Err(Failure::unavailable(reason, RETRY_AFTER));
        }
        match kind {
            AdmissionKind::Raft => Ok(()),
            AdmissionKind::Data => {
                let reason = format!("node {from} is not a known member of the cluster");
                Err(Failure::unavailable(reason, RETRY_AFTER))
            }
        }
    }

    pub(crate) fn raft_group_for_replica(&self, replica: u64) -> Result<Arc<Group>, Failure> {
        let group = self.groups.read().get(&replica).cloned();
        group.ok_or_else(|| {
            Failure::unavailable(
                format!("replica {replica} is not on this node"),
                RETRY_AFTER,
            )
        })
    }

    /// Sets the cluster id in this node's peer identity, so that peers of other clusters are
    /// rejected from now on.
    pub(crate) fn set_cluster_id(&self, cluster_id: u64) {
        let identity = self.data_dir.identity();
        let peer_identity = PeerIdentity {
            cluster_name: identity.cluster_name,
            cluster_id,
            node: identity.node,
        };
        if **self.identity.load() != peer_identity {
            self.identity.store(Arc::new(peer_identity));
        }
    }

    /// Registers the names and addresses of the other members with the RPC client.
    pub(crate) fn register_peers(&self, members: &BTreeMap<NodeId, Member>) {
        for (node, member) in members.iter().filter(|(node, _)| **node != self.node) {
            self.peers.set_peer_name(*node, &member.name);
            self.peers.set_peer_address(*node, &member.address);
        }
    }
}

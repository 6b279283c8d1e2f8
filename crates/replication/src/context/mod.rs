//! State shared by all parts of a node: its identity, storage, peers and view of the cluster.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use model::seam::Clock;
use model::{Epoch, Failure, NodeId, ReplicaId, ShardId};
use parking_lot::{Mutex, RwLock};
use rpc::{AdmissionKind, Identity as PeerIdentity, PeerError};
use storage::log::Wal;
use storage::{Store, Subject};
use tokio::sync::watch;
use topology::ShardMap;

use crate::ReplicationError;
use crate::config::ReplicationConfig;
use crate::data_dir::{DataDir, random};
use crate::disk_guard::DiskGuard;
use crate::error::RETRY;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::meta::members::{Candidate, Member, NodeFacts, rules_entry, said};
use crate::metrics::Metrics;
use crate::peer_calls::PeerCalls;
use crate::raft::command::Command;
use crate::raft::group::{Group, GroupContext, LeadError};
use crate::raft::last_contact::LastContact;
use crate::raft::types::Applied;
use crate::timeouts::Timeouts;
use transfers::SnapshotTransfers;

mod format;
mod quorum;
pub(crate) mod transfers;

/// Between two looks for the leader of the meta group.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// How long another node may take for what has to be committed first.
pub(crate) const COMMITTED_ANSWER: Duration = Duration::from_secs(10);

/// What a node is put together from.
pub(crate) struct Setup {
    pub(crate) config: ReplicationConfig,
    pub(crate) folder: DataDir,
    pub(crate) store: Arc<Store>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) raft: GroupContext,
    pub(crate) identity: rpc::LocalIdentity,
    /// Where others reach it.
    pub(crate) address: String,
}

/// What the comparison of the nodes' configurations has found; it is shown with the cluster's status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigMismatches {
    /// The settings in which each node differs: key, its value, the cluster's.
    pub drift: BTreeMap<NodeId, Vec<(String, String, String)>>,
    /// What else an operator should know, a sentence each.
    pub notes: Vec<String>,
}

/// What all parts of a node share.
pub(crate) struct Context {
    pub(crate) node: NodeId,
    /// Tells this run of the process from others on the same folder.
    pub(crate) life: u64,
    /// This node as it introduces itself; what its flags say of settings is in `own`.
    pub(crate) me: Candidate,
    /// Who it is to its peers.
    pub(crate) identity: rpc::LocalIdentity,
    pub(crate) config: ReplicationConfig,
    pub(crate) folder: DataDir,
    pub(crate) store: Arc<Store>,
    pub(crate) log: Arc<Wal>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) guard: Arc<DiskGuard>,
    /// What Raft groups are started with.
    pub(crate) raft: GroupContext,
    /// Groups that take messages from peers, by replica id.
    pub(crate) groups: RwLock<HashMap<u64, Arc<Group>>>,
    pub(crate) last_contact: LastContact,
    /// The meta group, once this node has a replica of it.
    pub(crate) meta: ArcSwapOption<Group>,
    /// The cluster as the meta state here says; `None` before this node belongs to one.
    pub(crate) cluster: ArcSwapOption<Cluster>,
    pub(crate) map: Arc<ArcSwap<ShardMap>>,
    /// What this node's own flags say of the settings that must agree.
    pub(crate) own: Mutex<BTreeMap<String, String>>,
    /// The retention rules of its configuration.
    pub(crate) retention_rules: Mutex<storage::SelectorTable>,
    /// The warnings of the last retention check.
    pub(crate) retention_warnings: Mutex<Vec<String>>,
    pub(crate) findings: Mutex<ConfigMismatches>,
    /// Notes of other components for the status, by topic.
    pub(crate) notes: Mutex<BTreeMap<&'static str, String>>,
    /// Why this node belongs to no cluster yet, or may not any more.
    pub(crate) waits_for: Mutex<String>,
    /// Why it cannot belong to its cluster, if it cannot.
    pub(crate) membership_failure: Mutex<Option<String>>,
    pub(crate) stopping: AtomicBool,
    /// State that comes from other nodes.
    pub(crate) fetching: SnapshotTransfers,
    /// Why the process is to start again, once it is: what it needs is damaged, and others have it.
    pub(crate) starts_again: watch::Sender<Option<String>>,
}

impl Context {
    /// That of a node on which nothing runs yet.
    pub(crate) fn new(setup: Setup) -> Result<Arc<Self>, ReplicationError> {
        let Setup { mut config, folder, store, clock, raft, identity, address } = setup;
        // Elections take as much longer as messages do.
        let usual = Timeouts::of(ReplicationConfig::default().round_trip).heartbeat;
        let slower = raft.times.heartbeat.div_duration_f64(usual).max(1.0);
        config.leader_wait = config.leader_wait.mul_f64(slower);
        let node = folder.identity().node;
        let mut own = said(&config, config.settings.clone());
        own.extend(rules_entry(&config.retention_rules));
        #[cfg(test)]
        let own = if config.is_older { config.settings.clone() } else { own };
        let name = match &config.node_name {
            name if name.is_empty() => format!("{:016x}", node.0),
            name => name.clone(),
        };
        let me = Candidate { node, name, zone: config.zone.clone(), address, own: own.clone() };
        if !me.is_plain() {
            let reason = "the node's name, zone or advertised address is longer than 255 bytes or holds control characters";
            return Err(ReplicationError::Meta(reason.to_owned()));
        }
        let unknown = ShardMap::new(
            Epoch(0),
            topology::shard_map::SCHEME,
            ShardMap::initial(config.shards).versions().to_vec(),
        );
        let unknown = unknown.map_err(|error| ReplicationError::Meta(error.to_string()))?;
        Ok(Arc::new(Self {
            node,
            life: random(),
            me,
            identity,
            log: Arc::clone(&raft.log),
            metrics: Arc::clone(&raft.metrics),
            peers: Arc::clone(&raft.peers),
            guard: DiskGuard::new(&config, Arc::clone(&raft.metrics)),
            retention_warnings: Mutex::default(),
            retention_rules: Mutex::new(config.retention_rules.clone()),
            config,
            folder,
            store,
            clock,
            raft,
            groups: RwLock::default(),
            last_contact: LastContact::default(),
            meta: ArcSwapOption::empty(),
            cluster: ArcSwapOption::empty(),
            map: Arc::new(ArcSwap::from_pointee(unknown)),
            own: Mutex::new(own),
            findings: Mutex::default(),
            notes: Mutex::default(),
            waits_for: Mutex::new("starting".to_owned()),
            membership_failure: Mutex::default(),
            stopping: AtomicBool::new(false),
            fetching: SnapshotTransfers::default(),
            starts_again: watch::channel(None).0,
        }))
    }

    /// Why nothing can be stored here until the process is started again: the log or the database has failed for good.
    pub(crate) fn failure(&self) -> Option<String> {
        self.log.failure().map(|error| error.to_string()).or_else(|| self.store.failure())
    }

    /// What callers are told of an error: where nothing can be stored here any more, that; another node, or this one after a
    /// start, may do what was asked.
    pub(crate) fn explain(&self, error: Failure) -> Failure {
        self.failure().map_or(error, |reason| Failure::unavailable(reason, RETRY))
    }

    /// Whether a replica leads, or has caught up with a leader that it hears: one that has no vote never notices by itself
    /// that nobody leads it any more.
    pub(crate) fn is_caught_up(&self, group: &Group) -> bool {
        let heard = || {
            self.last_contact
                .last(group.id.0)
                .is_some_and(|(at, _)| at.elapsed() < self.raft.times.leaderless)
        };
        group.caught_up() && (group.leading().is_some() || heard())
    }

    /// The meta group.
    pub(crate) fn meta_group(&self) -> Result<Arc<Group>, Failure> {
        let waits = || Failure::unavailable("this node does not belong to a cluster yet", RETRY);
        self.meta.load_full().ok_or_else(waits)
    }

    /// Proposes a meta command as the meta group's leader; whether its conditions held.
    pub(crate) async fn lead_command(&self, command: Vec<u8>) -> Result<bool, LeadError> {
        let meta = self.meta_group().map_err(LeadError::Failed)?;
        let term = meta.wait_leading(self.config.leader_wait).await?;
        match meta.propose(command.into(), term).await? {
            Applied::Meta(held) => Ok(held),
            other => {
                let what = format!("applying a meta command returned {other:?}");
                Err(LeadError::Failed(Failure::internal(what)))
            }
        }
    }

    /// The settings in which `node`, whose flags say `own`, differs from the cluster: key, its value, the cluster's.
    pub(crate) fn drift(
        &self,
        cluster: &Cluster,
        node: NodeId,
        own: &BTreeMap<String, String>,
    ) -> Vec<(String, String, String)> {
        let mut drift = cluster.settings.drift(own);
        drift.extend(self.findings.lock().drift.get(&node).into_iter().flatten().cloned());
        drift
    }

    /// This node as it introduces itself.
    pub(crate) fn candidate(&self) -> Candidate {
        Candidate { own: self.own.lock().clone(), ..self.me.clone() }
    }

    /// What this node tells of itself besides.
    pub(crate) fn facts(&self) -> NodeFacts {
        NodeFacts {
            age: self.folder.past().age,
            life: self.life,
            certificate_until: self.peers.certificate_until().unwrap_or(0),
        }
    }

    /// Asks a member.
    pub(crate) async fn request(
        &self,
        node: NodeId,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, Failure> {
        let answer = self.peers.meta(node, request.encode().into(), limit).await?;
        Response::decode(&answer).ok_or_else(|| {
            Failure::internal(format!("failed to decode the response of node {}", self.name_of(node)))
        })
    }

    /// Asks whoever is at `address`.
    pub(crate) async fn request_at(
        &self,
        address: &str,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, PeerError> {
        let answer = self.peers.meta_at(address, request.encode().into(), limit).await?;
        let garbled = || Failure::internal(format!("failed to decode the response of {address}"));
        Response::decode(&answer).ok_or_else(|| PeerError::Failed(garbled()))
    }

    /// Carries a meta command out, wherever its leader is; whether its conditions held. After a failure it may still be
    /// carried out. Fails in time, also where this node leads and no majority answers.
    pub(crate) async fn command(&self, command: &Command) -> Result<bool, Failure> {
        let bytes = command.encode();
        let deadline = tokio::time::Instant::now() + self.config.leader_wait * 2;
        loop {
            let led = tokio::time::timeout_at(deadline, self.lead_command(bytes.clone())).await;
            let silent = || Failure::unavailable("no quorum of the meta group is reachable", RETRY);
            let failure = match led.unwrap_or_else(|_| Err(LeadError::Failed(silent()))) {
                Ok(held) => return Ok(held),
                Err(LeadError::NotLeader(Some(node))) if node != self.node => {
                    match self.request(node, &Request::Command(bytes.clone()), COMMITTED_ANSWER).await {
                        Ok(Response::Held(held)) => return Ok(held),
                        Ok(Response::Refused(reason)) => return Err(Failure::unavailable(reason, RETRY)),
                        Ok(_) => Failure::unavailable("the meta group currently has no leader", RETRY),
                        Err(failure) => failure,
                    }
                }
                Err(error) => error.into(),
            };
            if tokio::time::Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The cluster's state, or that there is none yet.
    pub(crate) fn cluster(&self) -> Result<Arc<Cluster>, Failure> {
        let none = || {
            let waits = self.waits_for.lock();
            Failure::unavailable(format!("this node does not belong to a cluster yet: {waits}"), RETRY)
        };
        self.cluster.load_full().ok_or_else(none)
    }

    /// What people call a node: its name, or the id of one that is no member.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let cluster = self.cluster.load();
        let member = cluster.as_ref().and_then(|cluster| cluster.members.get(&node));
        member.map_or_else(|| format!("{:016x}", node.0), |member| member.name.clone())
    }

    /// Waits a moment for the state to be another one than `known`.
    pub(crate) async fn meta_changed(&self, known: &Cluster) {
        for _ in 0..20 {
            if self.cluster.load().as_deref() != Some(known) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Whether this node leads any group.
    pub(crate) fn leads(&self) -> bool {
        self.groups.read().values().any(|group| group.leading().is_some())
    }

    /// The shards whose replica here runs, ready or not.
    pub(crate) fn running_shards(&self) -> Vec<(ShardId, Arc<Group>)> {
        let cluster = self.cluster.load();
        let here = cluster.as_ref().map(|cluster| cluster.replicas_on(self.node)).unwrap_or_default();
        let groups = self.groups.read();
        here.into_iter()
            .filter_map(|(shard, replica, _)| Some((shard, Arc::clone(groups.get(&replica.0)?))))
            .collect()
    }

    /// The nodes that have a replica of the shard.
    pub(crate) fn nodes_of(&self, shard: ShardId) -> Vec<NodeId> {
        let cluster = self.cluster.load();
        let replicas = cluster.as_ref().and_then(|cluster| cluster.replicas.get(&shard));
        replicas.map(|replicas| replicas.values().map(|placed| placed.node).collect()).unwrap_or_default()
    }

    /// Whether copies of the shard leave their nodes just now.
    fn moves(&self, shard: ShardId) -> bool {
        let cluster = self.cluster.load();
        let replicas = cluster.as_ref().and_then(|cluster| cluster.replicas.get(&shard));
        replicas.is_some_and(|replicas| replicas.values().any(|placed| placed.leaving))
    }

    /// Whether a replica of this node was taken away for good: it neither starts nor stays.
    pub(crate) fn is_gone(&self, replica: ReplicaId) -> bool {
        self.cluster.load().as_ref().is_some_and(|cluster| cluster.is_gone(replica))
    }

    /// The group of this node's replica of the shard, ready or not; `None` once that has stopped or the log has failed, since
    /// then it hears nothing any more and would name for ever whom it knew.
    pub(crate) fn replica_here(&self, shard: ShardId) -> Option<Arc<Group>> {
        if self.log.failure().is_some() {
            return None;
        }
        let cluster = self.cluster.load();
        let replicas = cluster.as_ref()?.replicas.get(&shard)?;
        let (replica, _) = replicas.iter().find(|(_, placed)| placed.node == self.node)?;
        self.groups.read().get(&replica.0).filter(|group| !group.has_ended()).cloned()
    }

    /// The group here of what is asked for.
    pub(crate) fn group_of(&self, subject: Subject) -> Result<Arc<Group>, Failure> {
        let groups = self.groups.read();
        let found = groups.values().find(|group| group.target().subject() == subject);
        let missing = || Failure::unavailable(format!("{subject:?} is not on this node"), RETRY);
        found.map(Arc::clone).ok_or_else(missing)
    }

    /// Whether calls of the node `from` are answered. One that this node has not heard of may be new, and even lead the group
    /// from which this node would hear of it: its Raft messages count.
    pub(crate) fn admits(&self, from: NodeId, entry: AdmissionKind) -> Result<(), Failure> {
        let cluster = self.cluster.load();
        let Some(cluster) = cluster.as_ref().filter(|cluster| !cluster.members.contains_key(&from)) else {
            return Ok(());
        };
        if let Some(name) = cluster.removed.get(&from) {
            let reason = format!("node {name} ({from}) was removed from the cluster or replaced");
            return Err(Failure::unavailable(reason, RETRY));
        }
        match entry {
            AdmissionKind::Raft => Ok(()),
            AdmissionKind::Data => {
                let reason = format!("node {from} is not a known member of the cluster");
                Err(Failure::unavailable(reason, RETRY))
            }
        }
    }

    pub(crate) fn group(&self, replica: u64) -> Result<Arc<Group>, Failure> {
        let group = self.groups.read().get(&replica).cloned();
        group.ok_or_else(|| Failure::unavailable(format!("replica {replica} is not on this node"), RETRY))
    }

    /// From now on peers of other clusters are refused.
    pub(crate) fn know_cluster(&self, cluster_id: u64) {
        let identity = self.folder.identity();
        let known = PeerIdentity { cluster_name: identity.cluster_name, cluster_id, node: identity.node };
        if **self.identity.load() != known {
            self.identity.store(Arc::new(known));
        }
    }

    /// Takes note of what the members are called, and where they are.
    pub(crate) fn introduce(&self, members: &BTreeMap<NodeId, Member>) {
        for (node, member) in members.iter().filter(|(node, _)| **node != self.node) {
            self.peers.set_name(*node, &member.name);
            self.peers.set_address(*node, &member.address);
        }
    }
}

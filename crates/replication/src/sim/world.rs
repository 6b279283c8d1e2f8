//! One simulated run: nodes bootstrap a cluster, clients write and read during faults, all faults
//! are healed, and the invariants are checked.

mod leadership;
mod operator;
mod past_bugs;
mod placement;
mod recovery;
mod replica_start;
mod scripted;
mod splits;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use model::{NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
#[cfg(feature = "seeded_bugs")]
use storage::log::SeededBug;
use topology::ShardMap;

use super::client::{History, Keys, VisibleSamples, read_all_samples, read_keys};
use super::entropy::Rng;
use super::faults::{self, FaultAction, FaultKind, ScheduledAction, inject_simulated_fault};
use super::invariants::InvariantChecker;
use super::lease::AcknowledgedCounts;
use super::net::Net;
use super::node::{
    Backup, ClockDrift, LARGE_DISK, ShutdownKind, SimNode, build_simulated_node_config,
};
use crate::messages::Request;
use crate::meta::Cluster;
use crate::node::moves;
use crate::shard::ShardState;
use crate::shard::leader::route_request_to_shard_leader;

/// The duration of one tick in milliseconds.
pub(crate) const TICK_MS: u64 = 5;
/// How long to wait for a condition that must hold in the absence of faults, in milliseconds.
const WAIT_TIMEOUT_MS: u64 = 40_000;

/// The parameters of a simulation run, derived from its seed.
#[derive(Clone, Debug)]
pub(crate) struct RunOptions {
    pub(crate) seed: u64,
    /// The number of nodes. The first `bootstrap_expect` of them bootstrap the cluster.
    nodes: usize,
    bootstrap_expect: usize,
    shards: u32,
    /// Whether the nodes are spread over three zones.
    has_zones: bool,
    /// The disk sizes, in bytes, of the first nodes of the run. The remaining nodes have disks of
    /// `LARGE_DISK` bytes.
    disk_sizes: Vec<u64>,
    clients: usize,
    /// The number of series in each write.
    series_per_write: usize,
    /// The duration of the fault injection phase in milliseconds.
    faults_ms: u64,
    /// The minimum and maximum time between two faults in milliseconds.
    fault_interval_ms: (u64, u64),
    /// Whether faults are also injected during cluster bootstrap.
    faults_during_bootstrap: bool,
    /// Whether the nodes compete for a lease whose holder increments a shared counter.
    uses_lease: bool,
    fault_kinds: Vec<FaultKind>,
}

impl RunOptions {
    /// Returns the options for three nodes without faults.
    pub(crate) fn with_three_nodes() -> Self {
        let base = Self::from_seed(0);
        Self {
            nodes: 3,
            bootstrap_expect: 3,
            shards: 1,
            faults_during_bootstrap: false,
            uses_lease: false,
            fault_kinds: Vec::new(),
            ..base
        }
    }

    /// Returns the options for three nodes without faults and a fourth node that joins later.
    pub(crate) fn with_joining_node() -> Self {
        Self {
            nodes: 4,
            ..Self::with_three_nodes()
        }
    }

    /// Returns the options for a single node without faults.
    pub(crate) fn with_single_node() -> Self {
        Self {
            nodes: 1,
            bootstrap_expect: 1,
            ..Self::with_three_nodes()
        }
    }

    /// Returns the options for five nodes without faults, each of which has only some of the eight
    /// shards.
    pub(crate) fn with_five_nodes_and_eight_shards() -> Self {
        Self {
            nodes: 5,
            bootstrap_expect: 5,
            shards: 8,
            ..Self::with_three_nodes()
        }
    }

    /// Returns the options for `nodes` nodes in three zones, without faults.
    pub(crate) fn in_three_zones(nodes: usize, shards: u32) -> Self {
        Self {
            nodes,
            bootstrap_expect: nodes,
            shards,
            has_zones: true,
            ..Self::with_three_nodes()
        }
    }

    pub(crate) fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x00b7_10a5);
        let (nodes, bootstrap_expect) = rng
            .choose_random(&[(3, 3), (3, 3), (3, 3), (4, 3), (5, 5), (1, 1)])
            .unwrap_or((3, 3));
        let has_zones = seed % 10 == 9;
        let (nodes, bootstrap_expect) = if has_zones {
            (9, 9)
        } else {
            (nodes, bootstrap_expect)
        };

        // Choose only a few fault kinds per run, so that faults of those kinds overlap more often
        // than they would with all kinds enabled.
        let count = rng.random_between(2, 7);
        let mut kinds: Vec<FaultKind> = (0..count)
            .filter_map(|_| rng.choose_random(&FaultKind::ALL))
            .collect();
        kinds.sort_unstable();
        kinds.dedup();
        if nodes == 1 {
            kinds.retain(|kind| {
                !matches!(
                    kind,
                    FaultKind::Isolate
                        | FaultKind::DropInbound
                        | FaultKind::DropOutbound
                        | FaultKind::PartitionPair
                        | FaultKind::ResetConnections
                        | FaultKind::TransferLeadership
                        | FaultKind::PowerCutVoter
                        | FaultKind::StaleDisk
                )
            });
        }

        if nodes > 3 {
            // Inject replica moves and drains only with more than three nodes, because they need a
            // node without a replica.
            kinds.extend(
                [FaultKind::MoveReplica, FaultKind::Drain]
                    .into_iter()
                    .filter(|_| rng.percent_chance(50)),
            );
        } else {
            kinds.retain(|kind| !matches!(kind, FaultKind::MoveReplica | FaultKind::Drain));
        }

        if seed % 4 == 2 {
            kinds.push(FaultKind::Split);
        }

        let min_interval = rng.random_between(50, 800);
        Self {
            seed,
            nodes,
            bootstrap_expect,
            shards: rng.random_between(1, 2) as u32 + if has_zones { 3 } else { 0 },
            clients: rng.random_between(1, 4) as usize,
            series_per_write: rng.random_between(1, 8) as usize,
            faults_ms: rng.random_between(6_000, 14_000),
            fault_interval_ms: (min_interval, min_interval + rng.random_between(100, 2000)),
            faults_during_bootstrap: rng.percent_chance(30),
            uses_lease: rng.percent_chance(50),
            fault_kinds: kinds,
            has_zones,
            disk_sizes: (0..nodes)
                .filter(|_| has_zones)
                .filter_map(|_| rng.choose_random(&[1 << 10, 8 << 10, LARGE_DISK]))
                .collect(),
        }
    }
}

/// The result of a simulated client's write or read.
enum ClientResponse {
    Write(u64, bool),
    Read {
        keys: Keys,
        began: u64,
        samples: Option<VisibleSamples>,
    },
}

/// A client's call that is in flight on a node.
#[derive(Clone, Copy, Debug)]
struct InFlightCall {
    node_index: usize,
    incarnation: u64,
    /// The id of the write that this call sends, or `None` if the call is a read.
    write: Option<u64>,
}

/// The whole state of one simulated run: nodes, network, clients and checkers.
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) net: Arc<Net>,
    pub(crate) nodes: Vec<SimNode>,
    options: RunOptions,
    rng: Rng,
    scheduled_actions: Vec<ScheduledAction>,
    /// The graceful shutdowns in progress: the time of the exit, the node index and the downtime in
    /// milliseconds.
    pub(crate) pending_stops: Vec<(u64, usize, u64)>,
    responses: Arc<Mutex<Vec<(u64, ClientResponse)>>>,
    calls_in_flight: BTreeMap<u64, InFlightCall>,
    last_call_id: u64,
    history: History,
    checker: InvariantChecker,
    zone_checker: placement::ZoneChecker,
    /// The counter values that the lease holders have acknowledged, if the run uses the lease.
    acknowledged_counts: AcknowledgedCounts,
    event_counts: BTreeMap<&'static str, u64>,
    /// The index of the node whose disk was backed up, and the backup, which is `None` once it has
    /// been restored.
    backup: Option<(usize, Option<Backup>)>,
    is_bootstrapped: bool,
    /// Whether the per-tick Raft and zone checks are skipped because a scenario violates them on
    /// purpose.
    skip_tick_checks: bool,
}

pub(super) type CheckResult = Result<(), String>;

impl World {
    pub(crate) fn new(options: RunOptions, dir: &Path) -> Self {
        let mut rng = Rng::new(options.seed);
        let net = Net::new(options.nodes, Rng::new(rng.next_u64()));

        let node = |index: usize| {
            let mut config = build_simulated_node_config(
                &dir.join(format!("n{index}")),
                index,
                options.bootstrap_expect,
                options.shards,
            );
            seed_bug(&mut config);
            if options.has_zones {
                config.zone = format!("zone-{}", index % 3);
            }
            SimNode::new(
                index,
                config,
                Rng::new(options.seed.wrapping_mul(31).wrapping_add(index as u64)),
            )
        };
        let mut nodes: Vec<SimNode> = (0..options.nodes).map(node).collect();
        nodes
            .iter()
            .zip(&options.disk_sizes)
            .for_each(|(node, bytes)| node.set_disk_size(*bytes));

        let counts = AcknowledgedCounts::default();
        if options.uses_lease {
            nodes
                .iter_mut()
                .for_each(|node| node.acknowledged_counts = Some(Arc::clone(&counts)));
        }

        Self {
            now: 0,
            net,
            nodes,
            options,
            rng,
            scheduled_actions: Vec::new(),
            pending_stops: Vec::new(),
            responses: Arc::default(),
            calls_in_flight: BTreeMap::new(),
            last_call_id: 0,
            history: History::default(),
            checker: InvariantChecker::default(),
            zone_checker: placement::ZoneChecker::default(),
            acknowledged_counts: counts,
            event_counts: BTreeMap::new(),
            backup: None,
            is_bootstrapped: false,
            skip_tick_checks: false,
        }
    }

    /// Runs the simulation from cluster bootstrap through the fault phase to the final checks.
    /// Returns how often each kind of event occurred.
    pub(crate) fn run_simulation(&mut self) -> Result<BTreeMap<&'static str, u64>, String> {
        self.bootstrap_cluster()?;
        self.run_fault_phase()?;
        self.heal_all_faults()?;
        self.await_convergence_and_verify_samples()?;
        self.ensure_no_corruption_reported()?;

        // Cut the power of all nodes at once: acknowledged writes must be durable on every disk
        // that confirmed them.
        for node in &mut self.nodes {
            node.kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
        }
        for node_index in 0..self.nodes.len() {
            self.start_node(node_index)?;
        }
        self.await_convergence_and_verify_samples()?;

        let mut event_counts = std::mem::take(&mut self.event_counts);
        event_counts.extend(self.net.network_event_counts());
        event_counts.insert("writes acknowledged", self.history.acked);
        event_counts.insert("writes with an unknown outcome", self.history.unknown);
        event_counts.insert("reads checked", self.history.reads);
        event_counts.insert(
            "batches without space",
            self.nodes.iter().map(SimNode::rejected_batch_count).sum(),
        );
        event_counts.insert(
            "terms with a leader",
            self.checker.terms_with_leader() as u64,
        );
        event_counts.insert(
            "lease handovers",
            self.acknowledged_counts.lock().lease_handover_count(),
        );
        event_counts.insert("simulated ms", self.now);
        let splits = self.cluster_state_on(0).map.epoch().0 - 1;
        event_counts.insert("completed splits", splits);
        let compared = self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components)
            .map(|parts| parts.context.metrics.compared_replicas.get());
        event_counts.insert("replicas compared", compared.sum());

        let stale_disks: u64 = self
            .nodes
            .iter()
            .map(SimNode::stale_disk_detection_count)
            .sum();
        event_counts.insert("stale disks detected", stale_disks);
        if stale_disks > 0 && !matches!(self.backup, Some((_, None))) {
            return Err(
                "I1: a node detected a stale disk although no backup was restored".to_owned(),
            );
        }

        if self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components)
            .any(|parts| parts.context.metrics.differing_replicas.get() != 0)
        {
            return Err("I7: identical replicas were reported as diverged".to_owned());
        }
        self.ensure_no_corruption_reported()?;
        Ok(event_counts)
    }

    /// Cuts the power of a node for `downtime_ms`. The first call backs up the disk of
    /// `node_index`; the second one restores that backup to the same node. Returns whether the
    /// backup was restored.
    pub(crate) fn back_up_or_restore_disk(&mut self, node_index: usize, downtime_ms: u64) -> bool {
        match self.backup.take() {
            None => {
                faults::crash_node(self, node_index, ShutdownKind::PowerCut, downtime_ms);
                // Back up the disk only if the node has run before; otherwise it has no data to
                // lose.
                self.backup = (self.nodes[node_index].start_count > 0)
                    .then(|| (node_index, Some(self.nodes[node_index].back_up_disk())));
                false
            }
            Some((node_index, Some(backup))) => {
                faults::crash_node(self, node_index, ShutdownKind::PowerCut, downtime_ms);
                self.nodes[node_index].restore_disk(backup);
                self.backup = Some((node_index, None));
                true
            }
            restored => {
                self.backup = restored;
                false
            }
        }
    }

    pub(super) fn bootstrap_cluster(&mut self) -> CheckResult {
        for node_index in 0..self.options.bootstrap_expect {
            let delay = self.rng.random_between(0, 300);
            self.simulate_with_client_traffic(delay)?;
            self.start_node(node_index)?;
        }

        if self.options.faults_during_bootstrap {
            let until = self.now + 4000;
            while self.now < until {
                self.run_until_next_fault(until)?;
            }
            self.heal_all_faults()?;
        }

        let members = 0..self.options.bootstrap_expect;
        self.wait_until("cluster bootstrap completed", |world| {
            members
                .clone()
                .all(|node_index| world.is_node_ready(node_index))
        })?;
        let ids: Vec<_> = members
            .filter_map(|node_index| {
                Some(
                    self.nodes[node_index]
                        .running_node_components()?
                        .context
                        .identity
                        .load()
                        .cluster_id,
                )
            })
            .collect();
        if ids.iter().any(|id| *id != ids[0]) {
            return Err(format!(
                "bootstrap: two clusters were bootstrapped: {ids:x?}"
            ));
        }

        self.is_bootstrapped = true;
        Ok(())
    }

    fn run_fault_phase(&mut self) -> CheckResult {
        let until = self.now + self.options.faults_ms;
        let mut joining_nodes =
            (self.options.bootstrap_expect..self.options.nodes).collect::<Vec<_>>();
        let joins_at = self.now + self.rng.random_below(self.options.faults_ms / 2);

        while self.now < until {
            if self.now >= joins_at
                && let Some(node_index) = joining_nodes.pop()
            {
                self.start_node(node_index)?;
            }
            self.run_until_next_fault(until)?;
        }

        for node_index in joining_nodes {
            self.start_node(node_index)?;
        }
        Ok(())
    }

    /// Runs for a random interval, then injects one fault.
    fn run_until_next_fault(&mut self, until: u64) -> CheckResult {
        let (min_interval, max_interval) = self.options.fault_interval_ms;
        let delay = self
            .rng
            .random_between(min_interval, max_interval)
            .min(until.saturating_sub(self.now).max(TICK_MS));
        self.simulate_with_client_traffic(delay)?;

        let mut rng = Rng::new(self.rng.next_u64());
        if let Some(kind) = rng.choose_random(&self.options.fault_kinds) {
            let line = format!("{} fault {}", self.now, kind.name());
            tracing::info!(target: "sim", "{line}");
            self.net.append_to_event_trace(&line);
            inject_simulated_fault(self, kind, &mut rng);
        }
        Ok(())
    }

    pub(crate) fn count_fault(&mut self, kind: FaultKind) {
        *self.event_counts.entry(kind.name()).or_default() += 1;
    }

    pub(crate) fn schedule_fault_action(&mut self, delay_ms: u64, action: FaultAction) {
        self.scheduled_actions.push(ScheduledAction {
            due_at: self.now + delay_ms,
            action,
        });
    }

    fn run_due_fault_actions(&mut self) -> CheckResult {
        let now = self.now;
        let due: Vec<(u64, usize, u64)> = self
            .pending_stops
            .iter()
            .filter(|(at, ..)| *at <= now)
            .copied()
            .collect();
        self.pending_stops.retain(|(at, ..)| *at > now);
        for (_, node_index, downtime_ms) in due {
            if self.nodes[node_index].incarnation.is_some() {
                self.nodes[node_index].kill_or_cut_power(&self.net, ShutdownKind::Kill);
                self.schedule_fault_action(downtime_ms, FaultAction::Start(node_index));
            }
        }

        let (due, rest) = std::mem::take(&mut self.scheduled_actions)
            .into_iter()
            .partition(|scheduled: &ScheduledAction| scheduled.due_at <= now);
        self.scheduled_actions = rest;
        let due: Vec<ScheduledAction> = due;
        due.into_iter()
            .try_for_each(|scheduled| self.run_fault_action(scheduled.action))
    }

    fn run_fault_action(&mut self, action: FaultAction) -> CheckResult {
        match action {
            FaultAction::CutPower(node_index, downtime_ms) => {
                faults::crash_node(self, node_index, ShutdownKind::PowerCut, downtime_ms)
            }
            FaultAction::Start(node_index) => return self.start_node(node_index),
            FaultAction::Unfreeze(node_index) => {
                self.nodes[node_index].frozen = false;
                self.net.set_node_frozen(node_index, false);
            }
            FaultAction::HealPartition(links) => links
                .iter()
                .for_each(|(from, to)| self.net.set_link_partitioned(*from, *to, false)),
            FaultAction::RestoreNetworkSpeed => self.net.set_extra_packet_delay(None),
            FaultAction::FreeDiskSpace(node_index) => self.nodes[node_index].set_disk_full(false),
            FaultAction::HealDisk(node_index) => {
                self.nodes[node_index].heal_disk();
                if self.nodes[node_index].has_wal_failed() {
                    *self.event_counts.entry("failed WALs").or_default() += 1;
                    self.nodes[node_index].kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
                    self.schedule_fault_action(500, FaultAction::Start(node_index));
                }
            }
            FaultAction::ResetClockRates(node_index) => {
                self.nodes[node_index].clock_drift = ClockDrift::default()
            }
        }
        Ok(())
    }

    pub(super) fn start_node(&mut self, node_index: usize) -> CheckResult {
        if self.nodes[node_index].incarnation.is_some() {
            return Ok(());
        }

        // Only node 0 changes its address, and only after bootstrap: nodes could not find each
        // other if all of them moved.
        let change_address = self.is_bootstrapped
            && node_index == 0
            && self.nodes.len() > 1
            && self.rng.percent_chance(30);
        *self
            .event_counts
            .entry("starts at a new address")
            .or_default() += u64::from(change_address);
        *self
            .event_counts
            .entry("starts on a full disk")
            .or_default() += u64::from(self.nodes[node_index].is_disk_full());

        let net = Arc::clone(&self.net);
        let now = self.now;
        self.nodes[node_index]
            .start(&net, now, change_address)
            .map_err(|error| format!("node {node_index} failed to start: {error}"))
    }

    /// Ends all faults and restarts every stopped node that has run before.
    fn heal_all_faults(&mut self) -> CheckResult {
        self.scheduled_actions.clear();
        self.pending_stops.clear();
        self.net.heal_faults();

        for node_index in 0..self.nodes.len() {
            self.net.set_node_frozen(node_index, false);
            let node = &mut self.nodes[node_index];
            node.frozen = false;
            node.heal_disk();
            node.clock_drift = ClockDrift::default();
            node.set_disk_full(false);

            if node.has_wal_failed() {
                *self.event_counts.entry("failed WALs").or_default() += 1;
                node.kill_or_cut_power(&self.net, ShutdownKind::PowerCut);
            }
            if self.nodes[node_index].start_count > 0 {
                self.start_node(node_index)?;
            }
        }

        self.net
            .append_to_event_trace(&format!("{} healed", self.now));
        Ok(())
    }

    fn is_node_ready(&self, node_index: usize) -> bool {
        self.nodes[node_index]
            .startup_progress()
            .is_some_and(|progress| progress.is_ready())
    }

    /// Returns the keys of the shards with which the cluster was bootstrapped.
    fn initial_key_ranges(&self) -> Vec<Keys> {
        let map = ShardMap::new_with_equal_key_ranges(self.options.shards);
        let shards = map.all_shards().into_iter();
        shards.filter_map(|it| map.keys_of_shard(it)).collect()
    }

    /// Waits for the cluster to converge without faults, and verifies it: all nodes are ready, all
    /// pending and new writes are acknowledged, all replicas are equal, and every node returns
    /// every sample exactly once.
    pub(super) fn await_convergence_and_verify_samples(&mut self) -> CheckResult {
        let count = self.nodes.len();
        self.wait_until("all nodes are ready", |world| {
            (0..count).all(|node_index| world.is_node_ready(node_index))
        })?;

        self.wait_until("the splits are complete", |world| {
            world.are_splits_settled()
        })?;

        for keys in self.initial_key_ranges() {
            for client in 0..self.options.clients {
                self.send_write(keys, client, None);
            }
        }
        self.wait_until("every write is acknowledged", |world| {
            world.history.unacknowledged.is_empty()
        })?;
        self.wait_until("the replicas are equal", World::are_replicas_equal)?;

        if self.options.uses_lease {
            let before = self.acknowledged_counts.lock().len();
            self.wait_until("a lease holder increments the counter", |world| {
                world.acknowledged_counts.lock().len() > before
            })?;
        }

        for node_index in 0..count {
            for keys in self.initial_key_ranges() {
                let before = self.history.reads;
                let read = |world: &mut Self| {
                    if world.calls_in_flight.is_empty() {
                        world.send_read(keys, Some(node_index));
                    }
                };
                self.wait_until_with_hook(
                    "a read succeeds",
                    |world| world.history.reads > before,
                    read,
                )?;
            }
        }

        for node in &self.nodes {
            let Some(parts) = node.running_node_components() else {
                continue;
            };
            for (shard, handle) in parts.local.ready_shards() {
                if self.is_leaving_or_removed(ReplicaId(handle.group.id.0)) {
                    continue;
                }

                let samples = read_all_samples(handle.shard.series_reader().as_ref())
                    .map_err(|error| format!("a replica cannot be read: {error}"))?;
                let keys = match handle.shard.placement_key_range() {
                    Some((_, first, last)) => (first, last),
                    None => self.initial_key_ranges()[shard.0 as usize - 1],
                };
                let sent = self.history.sent_sample_count(keys);
                let time_and_count = (self.now, samples.len());
                self.history.verify_read_against_history(keys, self.now, self.now, &samples).map_err(
                    |violation| {
                        format!(
                            "{violation}: replica of shard {shard} on node {} at {time_and_count:?}",
                            node.index
                        )
                    },
                )?;
                if samples.len() != sent {
                    return Err(format!(
                        "I1 lost: {} of {sent} samples of shard {shard} on node {}",
                        samples.len(),
                        node.index
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether the meta state of any node lists the replica as leaving or removed.
    fn is_leaving_or_removed(&self, replica: ReplicaId) -> bool {
        let is_leaving = |cluster: &Cluster| {
            let placed = cluster
                .replicas
                .values()
                .find_map(|replicas| replicas.get(&replica));
            placed.is_some_and(|placed| placed.leaving) || cluster.is_replica_removed(replica)
        };
        (self.cluster_states().iter()).any(|cluster| is_leaving(cluster))
    }

    /// Whether every shard has replicas, and all of them are ready with the same applied index and
    /// state hash.
    fn are_replicas_equal(&mut self) -> bool {
        let mut by_shard: BTreeMap<ShardId, Vec<(u64, u64)>> = BTreeMap::new();
        for parts in self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components)
        {
            for (shard, state) in &*parts.local.shards.read() {
                let ShardState::Ready(handle) = state else {
                    return false;
                };
                let (index, hash) = handle.shard.state_hash();
                by_shard.entry(*shard).or_default().push((index.0, hash));
            }
        }
        (self.cluster_states().iter()).all(|it| it.map.all_shards().iter().eq(by_shard.keys()))
            && by_shard
                .values()
                .all(|states| states.iter().all(|state| *state == states[0]))
    }

    /// Sends a new batch of the simulated client `client`, or resends the unacknowledged write
    /// `retry_id`.
    fn send_write(&mut self, keys: Keys, client: usize, retry_id: Option<u64>) {
        let width = self.options.series_per_write;
        let write =
            retry_id.unwrap_or_else(|| self.history.record_write_start(keys, client, width));
        let Some(pending) = self.history.unacknowledged.get_mut(&write) else {
            return;
        };
        pending.is_in_flight = true;
        let pending = pending.clone();

        let is_sent = self.start_client_call(None, Some(write), move |parts| async move {
            ClientResponse::Write(write, pending.send(&parts.local).await)
        });
        if !is_sent {
            self.history.record_unknown_write_outcome(write);
        }
    }

    fn send_read(&mut self, keys: Keys, node_index: Option<usize>) {
        let began = self.now;
        self.start_client_call(node_index, None, move |parts| async move {
            let samples = read_keys(&parts.local, keys).await.ok();
            ClientResponse::Read {
                keys,
                began,
                samples,
            }
        });
    }

    /// Starts a client's call on the given node, or on a random one. Returns false if that node is
    /// down.
    fn start_client_call<F>(
        &mut self,
        node_index: Option<usize>,
        write: Option<u64>,
        work: impl FnOnce(Arc<crate::node::NodeParts>) -> F,
    ) -> bool
    where
        F: Future<Output = ClientResponse> + Send + 'static,
    {
        let node_index =
            node_index.unwrap_or_else(|| self.rng.random_below(self.nodes.len() as u64) as usize);
        let node = &self.nodes[node_index];
        let Some(parts) = node.running_node_components() else {
            return false;
        };

        self.last_call_id += 1;
        let call_id = self.last_call_id;
        let responses = Arc::clone(&self.responses);
        let work = work(Arc::clone(parts));
        node.spawn_on_runtime(async move {
            let response = work.await;
            responses.lock().push((call_id, response));
        });
        self.calls_in_flight.insert(
            call_id,
            InFlightCall {
                node_index,
                incarnation: node.start_count,
                write,
            },
        );
        true
    }

    /// Processes the responses to clients, and drops the calls whose node has stopped or restarted.
    fn record_client_responses(&mut self) -> CheckResult {
        let responses = std::mem::take(&mut *self.responses.lock());
        for (call_id, response) in responses {
            self.calls_in_flight.remove(&call_id);
            match response {
                ClientResponse::Write(write, true) => {
                    self.net
                        .append_to_event_trace(&format!("{} acknowledged {write}", self.now));
                    self.history.record_write_acknowledgement(write, self.now);
                }
                ClientResponse::Write(write, false) => {
                    self.history.record_unknown_write_outcome(write)
                }
                ClientResponse::Read {
                    keys,
                    began,
                    samples: Some(samples),
                } => {
                    self.net.append_to_event_trace(&format!(
                        "{} read {keys:x?}: {}",
                        self.now,
                        samples.len()
                    ));
                    self.history
                        .verify_read_against_history(keys, began, self.now, &samples)?;
                }
                ClientResponse::Read { samples: None, .. } => {}
            }
        }

        let lost_calls: Vec<(u64, Option<u64>)> = self
            .calls_in_flight
            .iter()
            .filter(|(_, call)| {
                let node = &self.nodes[call.node_index];
                node.incarnation.is_none() || node.start_count != call.incarnation
            })
            .map(|(id, call)| (*id, call.write))
            .collect();
        for (call_id, write) in lost_calls {
            self.calls_in_flight.remove(&call_id);
            if let Some(write) = write {
                self.history.record_unknown_write_outcome(write);
            }
        }
        Ok(())
    }

    /// Lets each client randomly resend a write with an unknown outcome, send a new write, or read.
    /// Reads have their own concurrency limit, so that writes that wait for an election do not
    /// block them.
    fn issue_client_requests(&mut self) {
        for client in 0..self.options.clients {
            if !self.rng.percent_chance(8) {
                continue;
            }

            let writes = self
                .calls_in_flight
                .values()
                .filter(|call| call.write.is_some())
                .count();
            let max_in_flight = self.options.clients * 3;
            let position = self.rng.random_below(self.options.shards.into());
            let keys = self.initial_key_ranges()[position as usize];
            let retryable: Vec<u64> = self
                .history
                .unacknowledged
                .iter()
                .filter(|(_, write)| !write.is_in_flight)
                .map(|(id, _)| *id)
                .collect();

            match self.rng.random_below(10) {
                4..=5 if self.calls_in_flight.len() - writes <= max_in_flight => {
                    self.send_read(keys, None)
                }
                _ if writes > max_in_flight => {}
                0..=2 if !retryable.is_empty() => {
                    self.send_write(keys, client, retryable.first().copied())
                }
                3 => self.send_write(keys, client, self.rng.clone().choose_random(&retryable)),
                _ if self.history.unacknowledged.len() < 40 => self.send_write(keys, client, None),
                _ => {}
            }
        }
    }

    /// Advances the network and all nodes by one tick, then checks the invariants.
    fn tick_and_check_invariants(&mut self) -> CheckResult {
        self.now += TICK_MS;
        self.net.deliver_due_packets(self.now);
        if let Some(vote) = self.net.take_captured_vote() {
            let mut rng = Rng::new(self.rng.next_u64());
            faults::cut_power_of_voter(self, vote, &mut rng);
        }

        for node in &mut self.nodes {
            node.advance_simulated_time(self.now, TICK_MS);
        }
        self.record_client_responses()?;

        self.acknowledged_counts.lock().check_lease_invariant()?;
        for node in &self.nodes {
            if let Some(parts) = node
                .running_node_components()
                .filter(|_| !self.skip_tick_checks)
            {
                self.checker
                    .check_node_invariants(node.index, node.start_count, parts)?;
                if let Some(cluster) = parts
                    .context
                    .cluster
                    .load()
                    .as_ref()
                    .filter(|_| self.options.has_zones)
                {
                    self.zone_checker.check_zone_spread(cluster)?;
                }
            }
        }
        self.net
            .take_invariant_violations()
            .into_iter()
            .next()
            .map_or(Ok(()), Err)
    }

    pub(super) fn simulate_with_client_traffic(&mut self, ms: u64) -> CheckResult {
        let until = self.now + ms;
        while self.now < until {
            self.tick_and_check_invariants()?;
            self.run_due_fault_actions()?;
            if self.nodes.iter().any(|node| node.start_count > 0) {
                self.issue_client_requests();
            }
        }
        Ok(())
    }

    pub(super) fn wait_until(
        &mut self,
        description: &str,
        condition: impl Fn(&mut Self) -> bool,
    ) -> CheckResult {
        self.wait_until_with_hook(description, condition, |_| {})
    }

    /// Runs until `condition` holds, resending unacknowledged writes and calling `on_tick` after
    /// each tick.
    fn wait_until_with_hook(
        &mut self,
        description: &str,
        condition: impl Fn(&mut Self) -> bool,
        mut on_tick: impl FnMut(&mut Self),
    ) -> CheckResult {
        let until = self.now + WAIT_TIMEOUT_MS;
        while !condition(self) {
            if self.now >= until {
                let progress: Vec<_> = self.nodes.iter().map(SimNode::startup_progress).collect();
                let unacknowledged = &self.history.unacknowledged;
                return Err(format!(
                    "not within {WAIT_TIMEOUT_MS} ms without faults: {description}; {progress:?}; {unacknowledged:?}"
                ));
            }

            self.tick_and_check_invariants()?;
            on_tick(self);
            let retryable = self
                .history
                .unacknowledged
                .iter()
                .find(|(_, write)| !write.is_in_flight);
            if let Some((write, keys)) = retryable.map(|(id, write)| (*id, write.keys)) {
                self.send_write(keys, 0, Some(write));
            }
        }
        Ok(())
    }

    /// Returns the index of a random node that leads any group.
    pub(crate) fn random_raft_leader_node(&mut self) -> Option<usize> {
        let leads = |node: &&SimNode| {
            node.running_node_components().is_some_and(|parts| {
                parts
                    .context
                    .groups
                    .read()
                    .values()
                    .any(|group| group.leader_term().is_some())
            })
        };
        let leaders: Vec<usize> = self
            .nodes
            .iter()
            .filter(leads)
            .map(|node| node.index)
            .collect();
        self.rng.choose_random(&leaders)
    }

    /// Requests, through the node `via`, that the leadership of a random shard be transferred to
    /// the node `to`.
    pub(crate) fn request_leadership_transfer(&mut self, via: usize, to: usize) {
        let Some(to) = self.nodes[to].node_id() else {
            return;
        };
        let Some(parts) = self.nodes[via].running_node_components().cloned() else {
            return;
        };
        let shards = parts.context.shard_map.load().all_shards();
        let shard = shards[self.rng.random_below(shards.len() as u64) as usize];
        self.nodes[via].spawn_on_runtime(async move {
            // Ignore the result, because a leadership transfer may fail for many legitimate reasons
            // during faults.
            let _ = route_request_to_shard_leader(
                &parts.local,
                shard,
                &Request::TransferLeader {
                    shard,
                    to: NodeId(to.0),
                },
            )
            .await;
        });
    }

    /// Requests, through the node `via`, that a random replica move to a node in the same zone that
    /// has no replica of the shard. The cluster rejects impossible moves.
    pub(crate) fn request_replica_move(&mut self, via: usize, rng: &mut Rng) {
        let Some(parts) = self.nodes[via].running_node_components().cloned() else {
            return;
        };
        let Some(cluster) = parts.context.cluster.load_full() else {
            return;
        };
        let shards = cluster.map.all_shards();
        let shard = shards[rng.random_below(shards.len() as u64) as usize];
        let replica_nodes: Vec<NodeId> = cluster
            .non_leaving_replicas(shard)
            .map(|(_, placed)| placed.node)
            .collect();
        let Some(from) = rng.choose_random(&replica_nodes) else {
            return;
        };

        let same_zone = cluster
            .members
            .iter()
            .filter(|(_, member)| member.zone == cluster.members[&from].zone);
        let candidates: Vec<NodeId> = same_zone
            .map(|(node, _)| *node)
            .filter(|node| !replica_nodes.contains(node))
            .collect();
        let Some(to) = rng.choose_random(&candidates) else {
            return;
        };

        self.nodes[via].spawn_on_runtime(async move {
            let _ =
                moves::move_replica(&parts.local, shard, &from.to_string(), &to.to_string()).await;
        });
    }

    /// Requests, through the node `via`, that a node be drained, or undrained if it is drained
    /// already.
    pub(crate) fn toggle_node_drain(&mut self, via: usize, node_index: usize) {
        let (Some(parts), Some(node)) = (
            self.nodes[via].running_node_components().cloned(),
            self.nodes[node_index].node_id(),
        ) else {
            return;
        };
        let drained = parts
            .context
            .cluster
            .load()
            .as_ref()
            .is_some_and(|cluster| cluster.drained.contains(&node));
        self.nodes[via].spawn_on_runtime(async move {
            let _ = moves::set_node_drained(&parts.local, &node.to_string(), !drained, true).await;
        });
    }

    /// Flushes a node's shards and purges all durable entries from its Raft logs, even if another
    /// replica still needs them.
    pub(crate) fn flush_and_purge_raft_logs(&mut self, node_index: usize) {
        let Some(parts) = self.nodes[node_index].running_node_components().cloned() else {
            return;
        };
        self.nodes[node_index].spawn_on_runtime(async move {
            // The flush fails on a full disk, in which case the purge is skipped.
            if parts.local.flush_all_shards().is_err() {
                return;
            }

            let mut groups: Vec<_> = parts.context.groups.read().values().cloned().collect();
            groups.sort_by_key(|group| group.id);
            for group in groups {
                // Ignore purge errors: the group may stop meanwhile, or have nothing to purge.
                let _ = group.purge_log_to_durable_index(true).await;
            }
        });
    }
}

#[cfg(feature = "seeded_bugs")]
fn seed_bug(config: &mut crate::ReplicationConfig) {
    let named = testkit::simulation::read_env_var("ISOBAR_SEEDED_BUG");
    config.log.seeded_bug = named.as_deref().and_then(SeededBug::from_name);
}

#[cfg(not(feature = "seeded_bugs"))]
fn seed_bug(_config: &mut crate::ReplicationConfig) {}

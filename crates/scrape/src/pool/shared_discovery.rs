//! Selects the node that runs discovery for a job, so that only one node queries a costly service.
//!
//! All nodes agree on an order: first the node that assigns targets, then the others that have the
//! job. The first one whose discovery works runs it, and every other node requests from it the
//! targets that it may scrape. The second node receives all targets, so no target is lost if the
//! first fails. A node that reaches none of them keeps its targets and runs discovery itself. While
//! that has no result, it copies the whole list from any peer, so in an outage every node has it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use discovery::Source;
use model::wire::decode_with_version_byte;
use model::{Code, Failure, NodeId};
use tokio::time::Instant;
use topology::buckets::BUCKETS;

use super::target_updates::{
    self, RemovedTarget, SOURCE_FAILURE_TIMEOUT, TargetChanges, TargetsRequest, TargetsResponse,
    checksum_of_scrape_target_hashes, node_local_target_hash,
};
use super::{Origin, Pool, State};
use crate::peer_request::{PeerRequest, VERSION};
use crate::sharding::CoordinationStore;
use crate::target::rebuild_target_from_discovered_labels;

/// How long to wait for peers that are unreachable or not ready before running discovery locally.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time a long-poll request waits for a change.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a request, in addition to its long-poll time.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which this node polls peers whose service discovery has not found the targets
/// yet.
const NOT_READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which this node polls peers that cannot run service discovery for the job.
const UNAVAILABLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long the shared discovery loop waits after a change before acting on it, because changes
/// arrive in bursts.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);

/// The node that runs discovery for a job, from this node's point of view.
enum DiscoveryNode {
    /// The given peer runs discovery, and this node has received the targets from it.
    Peer(NodeId),
    /// This node must run service discovery itself, since no node before it in the order of
    /// preference can.
    Local,
    /// It is undecided which node runs service discovery: the order of preference among the nodes
    /// is not settled, or a preferred node may be ready soon.
    Pending,
}

impl Pool {
    /// Keeps the targets up to date, from local discovery or from a peer, until the job is stopped.
    pub(super) async fn run_shared_discovery(self: Arc<Self>, store: Arc<dyn CoordinationStore>) {
        let mut store_changes = store.subscribe_changes();
        let mut reloads = self.reloads.subscribe();
        let mut owned_buckets = self.shared.share.subscribe_owned_buckets();
        let mut pending_since: Option<Instant> = None;
        let mut has_copied_list = false;

        loop {
            store_changes.borrow_and_update();
            owned_buckets.borrow_and_update();
            reloads.borrow_and_update();
            if !self.uses_shared_discovery() {
                // Each node runs its own discovery for this job.
                tokio::select! {
                    () = self.stopped.cancelled() => return,
                    changed = reloads.changed() => if changed.is_err() { return },
                }
                continue;
            }

            let discovery_node = match self.select_discovery_node(&*store).await {
                DiscoveryNode::Pending
                    if pending_since.get_or_insert_with(Instant::now).elapsed()
                        >= FALLBACK_TIMEOUT =>
                {
                    DiscoveryNode::Local
                }
                selected => selected,
            };
            // This is not part of the wait below, which frequent changes would keep interrupting.
            if matches!(discovery_node, DiscoveryNode::Local) && !self.stopped.is_cancelled() {
                self.start_local_discovery().await;
                has_copied_list |= self.copy_list_from_peers(&*store).await;
                if self.has_working_discovery() && std::mem::take(&mut has_copied_list) {
                    // A source that recovers sends nothing if its result is the same as before.
                    self.sync_targets();
                }
            }

            let wait = async {
                match discovery_node {
                    DiscoveryNode::Peer(node) => {
                        pending_since = None;
                        // Long-poll for a change of the targets. The response is ignored: the next
                        // iteration requests the changes.
                        let _ = self
                            .request_targets(
                                &*store,
                                node,
                                PeerRequest::Discovered,
                                &self.build_targets_request(&*store, node, LONG_POLL_TIMEOUT),
                            )
                            .await;
                    }
                    DiscoveryNode::Pending => tokio::time::sleep(NOT_READY_POLL_INTERVAL).await,
                    DiscoveryNode::Local => tokio::time::sleep(UNAVAILABLE_POLL_INTERVAL).await,
                }
            };

            tokio::select! {
                () = self.stopped.cancelled() => return,
                () = wait => {}
                changed = store_changes.changed() => if changed.is_err() { return },
                changed = owned_buckets.changed() => if changed.is_err() { return },
                changed = reloads.changed() => if changed.is_err() { return },
            }
            tokio::time::sleep(DEBOUNCE_DELAY).await;
        }
    }

    /// Returns the nodes that have the job, in order of preference for running discovery, or `None`
    /// while the order is not settled.
    fn discovery_nodes_by_preference(&self, store: &dyn CoordinationStore) -> Option<Vec<NodeId>> {
        let assigner = store.target_assigner_node()?;
        let local_node = store.node_id();
        let owned_buckets = self.shared.share.owned_buckets();
        let peers = store.reachable_nodes();
        if !peers.contains(&assigner) {
            return None;
        }
        let others = peers.into_iter().filter(|node| *node != local_node);
        let mut order: Vec<NodeId> = others
            .filter(|node| owned_buckets.may_have_job(*node, self.id))
            .chain([local_node])
            .collect();
        order.sort_by_key(|node| (*node != assigner, *node));
        Some(order)
    }

    /// Queries the nodes that are preferred over this one for running discovery, until one of them
    /// supplies the targets.
    async fn select_discovery_node(&self, store: &dyn CoordinationStore) -> DiscoveryNode {
        let Some(order) = self.discovery_nodes_by_preference(store) else {
            return DiscoveryNode::Pending;
        };
        let mut is_settled = true;
        for node in order
            .into_iter()
            .take_while(|node| *node != store.node_id())
        {
            match self
                .sync_targets_from_peer(store, node, PeerRequest::Discovered)
                .await
            {
                Some(true) => {
                    self.delegate_discovery_to_node(node);
                    return DiscoveryNode::Peer(node);
                }
                Some(false) => {}
                None => is_settled = false,
            }
        }
        if is_settled {
            DiscoveryNode::Local
        } else {
            DiscoveryNode::Pending
        }
    }

    pub(super) fn has_working_discovery(&self) -> bool {
        let state = self.state.lock();
        !state.needs_earlier_list() && !state.has_discovery_failed_for(SOURCE_FAILURE_TIMEOUT)
    }

    /// While this node's discovery has no current result, copies the list of a peer whose discovery
    /// works. A node without any list also accepts a peer's last one. Returns whether it copied one.
    async fn copy_list_from_peers(&self, store: &dyn CoordinationStore) -> bool {
        let Some(order) = self.discovery_nodes_by_preference(store) else {
            return false;
        };
        for kind in [PeerRequest::Discovered, PeerRequest::LastList] {
            for node in order.iter().filter(|node| **node != store.node_id()) {
                if self.has_working_discovery()
                    || kind == PeerRequest::LastList && self.state.lock().has_all_targets
                {
                    return false;
                }
                if self.sync_targets_from_peer(store, *node, kind).await == Some(true) {
                    return true;
                }
            }
        }
        self.state.lock().has_tried_peers = true;
        false
    }

    /// Builds the request for the targets that this node needs from `node`.
    fn build_targets_request(
        &self,
        store: &dyn CoordinationStore,
        node: NodeId,
        max_wait: Duration,
    ) -> TargetsRequest {
        let order = self
            .discovery_nodes_by_preference(store)
            .unwrap_or_default();
        let is_next =
            order.iter().skip_while(|other| **other != node).nth(1) == Some(&store.node_id());
        let state = self.state.lock();
        let owned_buckets = self.shared.share.owned_buckets();
        let local_buckets = || {
            let is_local = |bucket: &u16| {
                owned_buckets.target_owner(self.id, *bucket) == Some(store.node_id())
            };
            (0..BUCKETS as u16).filter(is_local).collect()
        };

        TargetsRequest {
            job: self.id,
            fingerprint: self.job_config_fingerprint(),
            buckets: (!is_next && state.discovery_fingerprint.is_none()).then(local_buckets),
            checksum: checksum_of_scrape_target_hashes(
                state.received.keys().copied(),
                &self.pool_shared.job_wide_scrape_error().unwrap_or_default(),
            ),
            known_hashes: None,
            max_wait_ms: max_wait.as_millis() as u64,
        }
    }

    /// Updates this node's scrape targets from the peer `node`. Returns `Some(true)` on success,
    /// `Some(false)` if the peer cannot supply them, and `None` if it may be able to soon.
    async fn sync_targets_from_peer(
        &self,
        store: &dyn CoordinationStore,
        node: NodeId,
        kind: PeerRequest,
    ) -> Option<bool> {
        {
            let mut state = self.state.lock();
            if state.discovery_fingerprint.is_some() {
                let discovered = state
                    .discovered
                    .iter()
                    .map(|(key, discovered)| (discovered.hash, Some(*key)));
                state.received = discovered
                    .chain(state.removed.iter().map(|removed| (removed.hash, None)))
                    .collect();
            }
        }

        let mut request = self.build_targets_request(store, node, Duration::ZERO);
        loop {
            let response = match self.request_targets(store, node, kind, &request).await {
                Ok(response) => response,
                // The peer rejects the request, so repeating it would not help.
                Err(error) if error.code == Code::Invalid => return Some(false),
                Err(_) => return None,
            };

            match response {
                TargetsResponse::Unavailable => return Some(false),
                TargetsResponse::NotReady => return None,
                TargetsResponse::Unchanged => {
                    let mut state = self.state.lock();
                    let has_all = request.buckets.is_none();
                    if std::mem::replace(&mut state.has_all_targets, has_all) != has_all {
                        self.changes.send_modify(|count| *count += 1);
                    }
                    return Some(true);
                }
                TargetsResponse::ChecksumMismatch => {
                    request.known_hashes =
                        Some(self.state.lock().received.keys().copied().collect())
                }
                TargetsResponse::Changes(changes) => {
                    self.apply_target_changes(changes, request.buckets.is_none());
                    return Some(true);
                }
            }
        }
    }

    async fn request_targets(
        &self,
        store: &dyn CoordinationStore,
        node: NodeId,
        kind: PeerRequest,
        request: &TargetsRequest,
    ) -> Result<TargetsResponse, Failure> {
        let timeout_error = || {
            Failure::unavailable(
                "the node that discovers the targets does not respond",
                NOT_READY_POLL_INTERVAL,
            )
        };
        let timeout = RPC_TIMEOUT + Duration::from_millis(request.max_wait_ms);
        let response = tokio::time::timeout(
            timeout,
            store.send_request(node, kind.encode_with_payload(request)),
        )
        .await;
        decode_with_version_byte(VERSION, &response.map_err(|_| timeout_error())??)
            .ok_or_else(|| Failure::invalid("the response has an unsupported version"))
    }

    /// Responds to a peer's request: immediately if its targets differ, otherwise after a change or
    /// the long-poll timeout.
    pub(crate) async fn handle_targets_request(
        &self,
        kind: PeerRequest,
        request: &TargetsRequest,
    ) -> TargetsResponse {
        let deadline =
            Instant::now() + Duration::from_millis(request.max_wait_ms).min(LONG_POLL_TIMEOUT);
        let mut changes = self.changes.subscribe();

        loop {
            changes.borrow_and_update();
            let response = self.build_targets_response(kind, request);
            if !matches!(response, TargetsResponse::Unchanged) {
                return response;
            }

            tokio::select! {
                _ = changes.changed() => {}
                () = self.stopped.cancelled() => return TargetsResponse::Unavailable,
                () = self.shared.shutdown.cancelled() => return TargetsResponse::Unavailable,
                () = tokio::time::sleep_until(deadline) => return response,
            }
        }
    }

    /// Starts discovery on this node, unless it is already running with the current configuration.
    async fn start_local_discovery(self: &Arc<Self>) {
        let job = self.job_config();
        if self.state.lock().discovery_fingerprint == Some(self.job_config_fingerprint()) {
            return;
        }

        tracing::info!(job = %job.job_name, "this node discovers the targets of the job");
        // Creating the service discovery providers reads files, so it runs on a blocking thread.
        let context = self.shared.discovery.for_config(&job.job_name);
        let runtime = tokio::runtime::Handle::current();
        let sources = tokio::task::spawn_blocking(move || {
            let _entered = runtime.enter();
            job.discovery
                .iter()
                .map(|discovery| Source::new(discovery, &context))
                .collect()
        });

        // The blocking task fails only when the process is exiting.
        if let Ok(sources) = sources.await
            && !self.stopped.is_cancelled()
        {
            self.start_discovery(sources, Vec::new());
        }
    }

    /// Stops local discovery, and records that `discovery_node` runs it instead.
    fn delegate_discovery_to_node(&self, discovery_node: NodeId) {
        let mut state = self.state.lock();
        if state.discovery_fingerprint.take().is_some() {
            tracing::info!(job = %self.pool_shared.name, finder = %discovery_node, "another node discovers the targets of the job");
            state.stop_discovery.cancel();
            state.groups.clear();
            state.source_health.clear();
            self.shared
                .metrics
                .remove_discovery_gauges(&self.job_label());
            (state.dropped, state.dropped_count) = (Vec::new(), 0);
        }
        if state.discovery_node.replace(discovery_node).is_none() {
            self.changes.send_modify(|count| *count += 1);
        }
        state
            .discovered
            .values_mut()
            .for_each(|entry| entry.origin = Origin::PEER);
    }

    /// Applies scrape target changes from a peer. `has_all_targets` is true if they cover all of
    /// the job's targets, not only some hash buckets.
    fn apply_target_changes(&self, changes: TargetChanges, has_all_targets: bool) {
        let TargetChanges {
            forced_error,
            obsolete_hashes,
            node_local,
            added,
            removed,
        } = changes;
        let job = self.job_config();
        let now = self.shared.clock.monotonic_time();
        let mut guard = self.state.lock();
        let state: &mut State = &mut guard;
        if self.stopped.is_cancelled() {
            return;
        }

        // First hand over the scrape targets that other nodes own by now, so that removing them
        // here does not mark their series stale.
        self.reconcile_scrape_target_ownership(state);
        self.pool_shared
            .job_wide_scrape_error
            .store((!forced_error.is_empty()).then(|| Arc::new(forced_error)));

        for discovered in node_local {
            let hash = node_local_target_hash(&discovered);
            let target = rebuild_target_from_discovered_labels(&discovered, &job);
            state
                .received
                .insert(hash, target.as_ref().map(|target| target.key));
            if let Some(target) = target {
                self.upsert_target(state, target, hash, Origin::PEER);
            }
        }
        for target in added {
            let hash = target_updates::scrape_target_content_hash(&target);
            state.received.insert(hash, Some(target.key));
            self.upsert_target(state, target, hash, Origin::PEER);
        }

        // Start new targets before removing old ones, so that the series of a changed target are
        // not marked stale.
        self.reconcile_scrape_target_ownership(state);
        let obsolete: HashMap<u64, Option<u64>> = obsolete_hashes
            .into_iter()
            .filter_map(|hash| state.received.remove_entry(&hash))
            .collect();
        state
            .removed
            .retain(|target| !obsolete.contains_key(&target.hash));
        let is_obsolete = |key: &u64, hash: u64| obsolete.get(&hash) == Some(&Some(*key));
        let ended_keys: Vec<u64> = state
            .discovered
            .iter()
            .filter(|(key, entry)| is_obsolete(key, entry.hash))
            .map(|(key, _)| *key)
            .collect();
        self.retain_targets(state, |key, entry| !is_obsolete(key, entry.hash));

        for target in removed {
            let Some(bucket) = self.scrape_sharding_bucket_of_target(&target) else {
                continue;
            };
            let removed_target = RemovedTarget::new(&target, bucket, now);
            state.received.insert(removed_target.hash, None);
            state.removed.push(removed_target);
            if !ended_keys.contains(&target.key) {
                self.schedule_target_staleness_markers(&target, Some(bucket));
            }
        }

        state.has_all_targets = has_all_targets;
        self.update_target_gauge(state);
        self.shared
            .metrics
            .syncs
            .get_or_create(&self.job_label())
            .inc();
        drop(guard);
        self.changes.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests;

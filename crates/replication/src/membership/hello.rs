//! The hello exchange, in which nodes learn each other's address and membership state.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use rpc::PeerError;

use super::RPC_TIMEOUT;
use crate::data_dir::MembershipState;
use crate::membership::Membership;
use crate::messages::{Hello, Phase, Request, Response};

/// How many times a stateless node ignores a peer's report that it was removed from the cluster,
/// before it accepts one.
const IGNORED_REMOVAL_REPORTS: u32 = 5;
/// The maximum number of node addresses that are remembered while looking for a cluster.
pub(super) const MAX_KNOWN_ADDRESSES: usize = 64;

/// Returns the addresses that an entry of `--cluster.join` stands for.
pub(crate) async fn resolve_join_entry(entry: &str) -> std::io::Result<Vec<String>> {
    Ok(match entry.strip_prefix("dns+") {
        Some(name) => Vec::from_iter(
            tokio::net::lookup_host(name)
                .await?
                .map(|it| it.to_string()),
        ),
        None => vec![entry.to_owned()],
    })
}

impl Membership {
    /// Resolves the addresses of `--cluster.join`. A name that does not resolve is logged once,
    /// since lookups repeat several times a second.
    async fn resolve_join_addresses(&self) -> BTreeSet<String> {
        let mut addresses = BTreeSet::new();
        for entry in &self.context.config.join {
            let name = entry.strip_prefix("dns+").unwrap_or(entry);
            match resolve_join_entry(entry).await {
                Ok(found) => {
                    self.unresolved_names.lock().remove(name);
                    addresses.extend(found);
                }
                Err(error) => {
                    if self.unresolved_names.lock().insert(name.to_owned()) {
                        tracing::warn!(%name, %error, "failed to resolve a name in --cluster.join; retrying");
                    }
                }
            }
        }
        addresses
    }

    pub(super) fn build_membership_hello(&self) -> Hello {
        let phase = match self.context.data_dir.identity().membership {
            MembershipState::Empty => Phase::Empty,
            MembershipState::Bootstrapping(agreement) => Phase::Bootstrapping {
                cluster_id: agreement.cluster_id,
            },
            MembershipState::Member { cluster_id, .. } => Phase::Member { cluster_id },
        };

        let bootstrap = self.bootstrap.lock();
        let mut addresses = bootstrap.peer_addresses();
        for node in self.context.peers.peer_ids() {
            addresses.extend(
                self.context
                    .peers
                    .peer_address(node)
                    .map(|address| address.to_string()),
            );
        }

        Hello {
            from: self.context.local_node_join_info(),
            phase,
            expected_nodes: self.context.config.bootstrap_expect as u64,
            view: bootstrap.nodes_without_cluster().into_iter().collect(),
            known_addresses: addresses.into_iter().take(MAX_KNOWN_ADDRESSES).collect(),
        }
    }

    /// Sends a hello to every known address and processes the responses. Returns the reasons of the
    /// peers that rejected this node, and the errors of failed requests, with those for nodes of
    /// other clusters first.
    pub(crate) async fn exchange_hellos(&self) -> (Vec<String>, Vec<String>) {
        let listed = self.resolve_join_addresses().await;
        let mut addresses = listed.clone();
        addresses.extend(self.known_addresses.lock().iter().cloned());
        addresses.extend(self.bootstrap.lock().peer_addresses());
        for node in self.context.peers.peer_ids() {
            addresses.extend(
                self.context
                    .peers
                    .peer_address(node)
                    .map(|address| address.to_string()),
            );
        }
        addresses.remove(&self.context.local_node.address);

        let hello = Request::Hello(self.build_membership_hello());
        let requests = addresses.iter().map(|address| async {
            let request = (self.context).send_request_to_address(address, &hello, RPC_TIMEOUT);
            let response = request.await?;
            if let Response::Hello(hello) = &response {
                let recorded = self.context.member_formats.record(&hello.from);
                recorded.map_err(PeerError::Failed)?;
            }
            Ok::<_, PeerError>(response)
        });
        let responses = Vec::from_iter(addresses.iter().zip(join_all(requests).await));
        if !self.context.config.expects_all_nodes {
            let failed = (responses.iter()).filter(|(address, it)| {
                listed.contains(*address) && !matches!(it, Ok(Response::Hello(_)))
            });
            let mut unanswered = Vec::from_iter(failed.map(|(address, _)| (*address).clone()));
            unanswered.extend(self.unresolved_names.lock().iter().cloned());
            self.bootstrap.lock().unanswered = unanswered;
        }

        let mut rejections = Vec::new();
        let mut errors = Vec::new();
        for (address, response) in responses {
            match response {
                Ok(Response::Hello(hello)) => self.handle_hello_response(hello, address),
                Ok(Response::Rejected(reason)) => rejections.push(reason),
                Ok(Response::Removed(reason)) => self.handle_removal_report(reason),
                Ok(other) => {
                    tracing::warn!(%address, ?other, "unexpected response to a hello message")
                }
                Err(error @ PeerError::Rejected { .. }) => {
                    self.log_rejection_of_member_once(address, &error);
                    errors.insert(0, error.to_string());
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        (rejections, errors)
    }

    /// A node that is still joining reports rejections as the reason why it waits. A member does not
    /// wait, so an address of another cluster in `--cluster.join` would go unnoticed.
    fn log_rejection_of_member_once(&self, address: &str, error: &PeerError) {
        let membership = self.context.data_dir.identity().membership;
        if matches!(membership, MembershipState::Member { .. })
            && self.rejecting_addresses.lock().insert(address.to_owned())
        {
            tracing::warn!(
                %address,
                %error,
                "another node rejects this node, which stays in the cluster of its data directory; only a node with an \
                 empty data directory joins the cluster of --cluster.join"
            );
        }
    }

    /// Handles a member's report that this node was removed. A stateless node waits for several
    /// reports: its removal is not recorded anywhere, so the member may just not have seen it join
    /// yet.
    fn handle_removal_report(&self, reason: String) {
        let earlier_reports = self.removal_reports.fetch_add(1, Ordering::Relaxed);
        if self.context.config.is_storage_node || earlier_reports >= IGNORED_REMOVAL_REPORTS {
            self.mark_node_removed_from_cluster(reason);
        }
    }

    /// Records the node addresses and the membership state from the handshake (`Hello`) with which
    /// the node at `address` responded.
    pub(super) fn handle_hello_response(&self, hello: Hello, address: &str) {
        if hello.from.node == self.context.node {
            return;
        }

        let mut known = self.known_addresses.lock();
        for other in hello.known_addresses.iter().chain([&hello.from.address]) {
            if known.len() < MAX_KNOWN_ADDRESSES && *other != self.context.local_node.address {
                known.insert(other.clone());
            }
        }
        drop(known);

        self.record_peer_address(&hello);
        tracing::trace!(%address, name = %hello.from.name, "discovered a node");
        self.bootstrap
            .lock()
            .record_peer_hello_response(hello, self.context.clock.monotonic_time());
    }

    /// Records the address that a member announces. It applies immediately, because the meta group
    /// may have no quorum without it.
    pub(super) fn record_peer_address(&self, hello: &Hello) {
        // Ignore this node's own hello, which it can receive through a load balancer listed in
        // `--cluster.join`.
        if hello.from.node == self.context.node {
            return;
        }

        let Some(cluster) = self.context.cluster.load_full() else {
            // This node joined the cluster but stopped before it received the cluster state, so it
            // knows no peers. Remember the sender as a peer from which it can fetch that state.
            if let MembershipState::Member { cluster_id, .. } =
                self.context.data_dir.identity().membership
                && hello.phase == (Phase::Member { cluster_id })
            {
                self.context
                    .peers
                    .set_peer_name(hello.from.node, &hello.from.name);
                self.context
                    .peers
                    .set_peer_address(hello.from.node, &hello.from.address);
            }
            return;
        };

        let is_same_cluster = hello.phase
            == Phase::Member {
                cluster_id: cluster.id,
            };
        if let Some(member) = cluster
            .members
            .get(&hello.from.node)
            .filter(|_| is_same_cluster)
        {
            let mut moved = self.moved_members.lock();
            moved.insert(
                hello.from.node,
                (member.address.clone(), hello.from.address.clone()),
            );
            self.context
                .peers
                .set_peer_address(hello.from.node, &hello.from.address);
        }
    }
}

//! openraft's network layer, implemented over the connections between nodes of the `rpc` crate.
//!
//! All Raft groups share a node's connections to a peer, one per class of traffic (lane); each
//! message carries the replica's id. Large entries use the data lane. Everything else uses the
//! control lane and never waits behind them. That includes small entries, because Raft's runtime
//! serves the control lane and they then need no other thread. A periodic heartbeat may wait a few
//! milliseconds to share a frame with those of other groups; a heartbeat for a read is sent
//! immediately.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use model::NodeId;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{AnyError, OptionalSend};
use rpc::{Lane, PeerError};
use tokio::time::Instant;

use super::commit_announcement::CommitAnnouncements;
use super::lazy_replication::LazyReplication;
use super::participation::Participation;
use crate::health::Health;
use crate::legacy::MemberFormats;
use crate::peer_calls::PeerCalls;
use crate::raft::full_disks::FullDisks;
use crate::raft::purge::ForcedPurges;
use crate::raft::state_machine::VirtualSnapshot;
use crate::raft::types::{Peer, RaftLogId, RaftVote, Types};
use crate::raft::wire::{self, Message, RaftResponse};
use crate::timeouts::{Timeouts, VOTE_TIMEOUT};

/// The minimum assumed throughput to a peer's disk, in bytes per second. Append timeouts grow with
/// the size at this rate, so that entries still get across a slow link. Heartbeats distinguish a
/// slow link from a dead peer.
const MIN_BYTES_PER_SECOND: f64 = 100_000.0;
/// The timeout for a peer to fetch a snapshot. The next attempt resumes the transfer.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The maximum size in bytes of the entries of an `AppendEntries` request that is sent over the
/// peer connection for small control messages rather than the one for large log entries.
const MAX_CONTROL_LANE_BYTES: usize = 32 << 10;
/// The maximum time by which a periodic heartbeat may be early.
const HEARTBEAT_TOLERANCE: Duration = Duration::from_millis(5);

/// The result of one `AppendEntries` request in a replication stream.
type AppendOutcome = Result<AppendResult<Types>, RPCError<Types>>;

/// Creates the connections from one replica to the other members of its group.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) full_disks: Arc<FullDisks>,
    pub(crate) forced_purges: Arc<ForcedPurges>,
    pub(crate) lazy_replication: Arc<LazyReplication>,
    pub(crate) commit_announcements: Arc<CommitAnnouncements>,
    pub(crate) participation: Arc<Participation>,
    pub(crate) health: Arc<Health>,
    pub(crate) member_formats: Arc<MemberFormats>,
    pub(crate) timeouts: Timeouts,
    /// The id of the local replica, which sends the Raft messages.
    pub(crate) from: u64,
}

/// The connection to one remote replica.
pub(crate) struct Connection {
    network: Network,
    to: u64,
    node: NodeId,
    last_heartbeat: Option<Instant>,
    /// Whether this connection has carried entries. openraft uses another one for heartbeats, so
    /// its empty appends announce commits.
    is_for_entries: bool,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Connection {
        Connection {
            network: self.clone(),
            to: target,
            node: NodeId(node.node),
            last_heartbeat: None,
            is_for_entries: false,
        }
    }
}

impl Connection {
    async fn send_request(
        &self,
        message: Message,
        lane: Lane,
        may_batch: bool,
        timeout: Duration,
        action: RPCTypes,
    ) -> Result<RaftResponse, RPCError<Types>> {
        if self.network.participation.is_bypassed() {
            return Err(self.unreachable_error(&"this node is stalled"));
        }
        let admission = self.network.member_formats.admit(self.node);
        admission.map_err(|failure| self.unreachable_error(&failure))?;
        let peers = &self.network.peers;
        let response = peers
            .send_raft_message(
                self.node,
                lane,
                self.to,
                message.encode(),
                may_batch,
                timeout,
            )
            .await;
        let response = response.map_err(|error| match error {
            PeerError::Timeout { .. } => RPCError::Timeout(Timeout {
                action,
                id: self.network.from,
                target: self.to,
                timeout,
            }),
            error => self.unreachable_error(&error),
        })?;
        RaftResponse::decode(response).map_err(|error| self.unreachable_error(&error))
    }

    fn unreachable_error(&self, error: &dyn std::fmt::Display) -> RPCError<Types> {
        RPCError::Unreachable(Unreachable::new(&AnyError::error(format!(
            "replica {}: {error}",
            self.to
        ))))
    }

    fn unexpected_response_error(&self) -> RPCError<Types> {
        self.unreachable_error(&"unexpected response type")
    }

    /// Records that a heartbeat is being sent. Returns whether it is a periodic heartbeat, judging
    /// by the time since the previous one.
    fn record_heartbeat_and_check_if_periodic(&mut self) -> bool {
        let now = Instant::now();
        let previous = self.last_heartbeat.replace(now);
        previous.is_some_and(|previous| {
            now.duration_since(previous) + HEARTBEAT_TOLERANCE >= self.network.timeouts.heartbeat
        })
    }

    /// Returns the timeout for `bytes` of entries to reach the peer's disk.
    fn append_timeout(&self, bytes: usize) -> Duration {
        self.network.timeouts.append_timeout
            + self.network.health.disk_allowance()
            + Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = VirtualSnapshot;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let lazy_replication = Arc::clone(&self.network.lazy_replication);
        let to = self.to;
        // Delay the next append to a lazily replicated follower. The request that is pulled after
        // the delay holds all entries that arrived meanwhile. Heartbeats use separate streams.
        let paced = futures::stream::unfold(
            (input, lazy_replication, false),
            move |(mut input, lazy_replication, had_entries)| async move {
                if had_entries {
                    lazy_replication.wait_for_follower_append_delay(to).await;
                }
                let request = input.next().await?;
                let has_entries = !request.entries.is_empty();
                Some((request, (input, lazy_replication, has_entries)))
            },
        );
        let requests = Arc::clone(&self.network.commit_announcements)
            .drop_superseded_announcements(Box::pin(paced));
        stream_append_sequential(self, requests, option)
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> AppendOutcome {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let has_entries = !request.entries.is_empty();
        if has_entries
            && self.network.forced_purges.blocks_sending_entries_after(
                request.prev_log_id.as_ref().map_or(0, RaftLogId::index),
            )
        {
            return Err(self.unreachable_error(
                &"it lacks entries that are being purged from the Raft log: sending a snapshot",
            ));
        }

        let first_index = request
            .prev_log_id
            .as_ref()
            .map_or(0, |previous| previous.index() + 1);
        let entries = request.entries.len();
        let bytes = request
            .entries
            .iter()
            .map(wire::estimate_entry_size)
            .sum::<usize>();
        if !has_entries {
            // This heartbeat may begin a linearizable read, which must not wait for a delayed
            // follower.
            self.network.lazy_replication.cancel_follower_append_delay();
        }

        self.is_for_entries |= has_entries;
        let (lane, may_batch, timeout) = match bytes {
            0 if !self.is_for_entries => (
                Lane::Control,
                self.record_heartbeat_and_check_if_periodic(),
                self.network.timeouts.heartbeat_timeout,
            ),
            0..=MAX_CONTROL_LANE_BYTES => (Lane::Control, false, self.append_timeout(bytes)),
            _ => (Lane::Data, false, self.append_timeout(bytes)),
        };
        let response = self
            .send_request(
                Message::Append(request),
                lane,
                may_batch,
                timeout,
                RPCTypes::AppendEntries,
            )
            .await?;

        match response {
            RaftResponse::Append(response) => {
                let result = response
                    .into_result(previous, last)
                    .ok_or_else(|| self.unexpected_response_error())?;
                if has_entries {
                    self.network.full_disks.clear_full_disk_report(self.to);
                    self.network.lazy_replication.record_follower_append(
                        self.to,
                        first_index,
                        entries,
                        bytes,
                    );
                }
                Ok(result)
            }
            RaftResponse::NoSpace => {
                self.network.full_disks.record_full_disk_report(self.to);
                Err(self.unreachable_error(&"its disk is full, its WAL accepts no entries"))
            }
            _ => Err(self.unexpected_response_error()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = Message::Vote {
            is_transfer: request.leadership_transfer_from.is_some(),
            request,
        };
        match self
            .send_request(message, Lane::Control, false, VOTE_TIMEOUT, RPCTypes::Vote)
            .await?
        {
            RaftResponse::Vote(response) => Ok(response),
            _ => Err(self.unexpected_response_error()),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if !self.network.participation.may_campaign() {
            return Err(self.unreachable_error(&"the previous election still waits for disks"));
        }
        let message = Message::PreVote(request);
        match self
            .send_request(
                message,
                Lane::Control,
                false,
                option.soft_ttl(),
                RPCTypes::Vote,
            )
            .await?
        {
            RaftResponse::Vote(response) => Ok(response),
            _ => Err(self.unexpected_response_error()),
        }
    }

    /// Requests that the peer fetch a snapshot from this node. The peer responds once it has the
    /// snapshot.
    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: SnapshotOf<Types, VirtualSnapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let message = Message::Snapshot {
            vote,
            meta: snapshot.meta,
        };
        let mut transfer = self
            .network
            .forced_purges
            .catching_up
            .track_snapshot_transfer(self.to);
        let response = tokio::select! {
            response = self.send_request(message, Lane::Data, false, SNAPSHOT_TIMEOUT, RPCTypes::InstallSnapshot) => response?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        match response {
            RaftResponse::Snapshot(response) => {
                transfer.is_installed = true;
                Ok(response)
            }
            _ => Err(self.unexpected_response_error().into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let message = Message::Transfer(request);
        match self
            .send_request(
                message,
                Lane::Control,
                false,
                option.soft_ttl(),
                RPCTypes::TransferLeader,
            )
            .await?
        {
            RaftResponse::Transfer(response) => Ok(response),
            _ => Err(self.unexpected_response_error()),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::raft::encoding::new_log_id;
    use crate::raft::types::RaftEntry;

    /// Builds an append of `entries` blank entries after index `prev`, with the commit index
    /// `committed`.
    pub(crate) fn new_append_entries_request(
        prev: u64,
        entries: u64,
        committed: u64,
    ) -> AppendEntriesRequest<Types> {
        let entries = (1..=entries)
            .map(|n| RaftEntry::new(new_log_id(1, prev + n), EntryPayload::Blank))
            .collect();
        let vote = RaftVote::new_committed(1, 1);
        let prev_log_id = Some(new_log_id(1, prev));
        let leader_commit = Some(new_log_id(1, committed));
        AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit,
        }
    }
}

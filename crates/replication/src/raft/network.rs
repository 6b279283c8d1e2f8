//! openraft's network, over the peer connections of `rpc`.
//!
//! All groups share a node's connections; each message carries the replica's id. Large entries use the data lane. Everything
//! else uses the control lane and never waits behind them. That includes small entries, because Raft's runtime serves the
//! control lane and they then need no other thread. A periodic heartbeat may wait a few milliseconds to share a frame with
//! those of other groups; a heartbeat for a read is sent immediately.
//!
//! After each commit, openraft sends every follower an empty append to announce it. Under load the next entries announce it
//! just as well, so such an append waits briefly for them and is then dropped.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use model::NodeId;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{AnyError, OptionalSend};
use rpc::{Lane, PeerError};
use tokio::time::Instant;

use super::lazy_replication::LazyReplication;
use crate::peer_calls::PeerCalls;
use crate::raft::full_disks::FullDisks;
use crate::raft::machine::VirtualSnapshot;
use crate::raft::purge::ForcedPurges;
use crate::raft::types::{Peer, RaftLogId, RaftVote, Types};
use crate::raft::wire::{self, Message, RaftResponse};
use crate::timeouts::Timeouts;

/// Bytes a second that the way to a peer carries at least, with its disk: entries have as much longer to get there. A slow
/// way must not look like a dead peer, and never get an entry across; heartbeats tell those apart.
const SLOWEST: f64 = 100_000.0;
/// How long a peer may take to fetch a group's state. The next attempt continues where it was.
const SNAPSHOT_LIMIT: Duration = Duration::from_secs(86_400);
/// Bytes of entries up to which an append takes the control lane.
const SMALL: usize = 32 << 10;
/// Heartbeats that are due by the clock come at most so much early.
const EARLY: Duration = Duration::from_millis(5);

/// What an append gave.
type Appended = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// How long an append that only tells what is committed waits for entries to go with.
const COMMIT_WAIT: Duration = Duration::from_millis(20);

/// Makes connections of one group.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) full_disks: Arc<FullDisks>,
    pub(crate) cuts: Arc<ForcedPurges>,
    pub(crate) thrift: Arc<LazyReplication>,
    pub(crate) times: Timeouts,
    /// The replica here.
    pub(crate) from: u64,
}

/// The way to one replica.
pub(crate) struct Connection {
    network: Network,
    to: u64,
    node: NodeId,
    heartbeat: Option<Instant>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Connection {
        Connection { network: self.clone(), to: target, node: NodeId(node.node), heartbeat: None }
    }
}

impl Connection {
    async fn ask(
        &self,
        message: Message,
        lane: Lane,
        patient: bool,
        limit: Duration,
        action: RPCTypes,
    ) -> Result<RaftResponse, RPCError<Types>> {
        let peers = &self.network.peers;
        let answer = peers.raft(self.node, lane, self.to, message.encode(), patient, limit).await;
        let answer = answer.map_err(|error| match error {
            PeerError::Timeout { .. } => {
                RPCError::Timeout(Timeout { action, id: self.network.from, target: self.to, timeout: limit })
            }
            error => self.unreachable(&error),
        })?;
        RaftResponse::decode(answer).map_err(|error| self.unreachable(&error))
    }

    fn unreachable(&self, error: &dyn std::fmt::Display) -> RPCError<Types> {
        RPCError::Unreachable(Unreachable::new(&AnyError::error(format!("replica {}: {error}", self.to))))
    }

    fn unexpected(&self) -> RPCError<Types> {
        self.unreachable(&"unexpected response type")
    }

    /// Whether a heartbeat now is one that the clock asked for.
    fn by_clock(&mut self) -> bool {
        let now = Instant::now();
        let before = self.heartbeat.replace(now);
        before.is_some_and(|before| now.duration_since(before) + EARLY >= self.network.times.heartbeat)
    }

    /// How long `bytes` of entries may take to be on the peer's disk.
    fn append_limit(&self, bytes: usize) -> Duration {
        self.network.times.append + Duration::from_secs_f64(bytes as f64 / SLOWEST)
    }
}

/// Appends of `input` one after the other, without those that the next one makes needless: an append without entries says
/// nothing that the one after it does not say. One after which the input ends (a heartbeat, a probe) does not wait.
fn without_needless<S>(input: S) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static
where
    S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
{
    let next = |mut input: Fuse<S>| async move {
        let mut request = input.next().await?;
        let until = Instant::now() + COMMIT_WAIT;
        while request.entries.is_empty() {
            match tokio::time::timeout_at(until, input.next()).await {
                Ok(Some(next)) => request = next,
                Ok(None) | Err(_) => break,
            }
        }
        Some((request, input))
    };
    // Fused: a request that the end of the input let go is followed by one more look at it.
    Box::pin(futures::stream::unfold(input.fuse(), next))
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = VirtualSnapshot;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let (thrift, to) = (Arc::clone(&self.network.thrift), self.to);
        // What is asked for after the pause holds all that came meanwhile. Heartbeats have streams of their own.
        let paced = futures::stream::unfold(
            (input, thrift, false),
            move |(mut input, thrift, had_entries)| async move {
                if had_entries {
                    thrift.pause(to).await;
                }
                let request = input.next().await?;
                let has_entries = !request.entries.is_empty();
                Some((request, (input, thrift, has_entries)))
            },
        );
        stream_append_sequential(self, without_needless(Box::pin(paced)), option)
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let (at_beginning, has_entries) = (request.prev_log_id.is_none(), !request.entries.is_empty());
        if has_entries && self.network.cuts.forbid(request.prev_log_id.as_ref().map_or(0, RaftLogId::index)) {
            return Err(self.unreachable(
                &"it lacks entries that are being purged from the Raft log: sending a snapshot",
            ));
        }
        let first = request.prev_log_id.as_ref().map_or(0, |previous| previous.index() + 1);
        let (entries, bytes) = (request.entries.len(), request.entries.iter().map(wire::size).sum::<usize>());
        if !has_entries {
            // A linearizable read begins with heartbeats.
            self.network.thrift.hurry();
        }
        let (lane, patient, limit) = match bytes {
            0 if !has_entries => (Lane::Control, self.by_clock(), option.soft_ttl()),
            0..=SMALL => (Lane::Control, false, self.append_limit(bytes)),
            _ => (Lane::Data, false, self.append_limit(bytes)),
        };
        let answer =
            self.ask(Message::Append(request), lane, patient, limit, RPCTypes::AppendEntries).await?;
        match answer {
            // Nothing comes before the beginning, so nothing can differ there.
            RaftResponse::Append(AppendEntriesResponse::Conflict) if at_beginning => Err(self.unexpected()),
            RaftResponse::Append(answer) => {
                if has_entries {
                    self.network.full_disks.clear(self.to);
                    self.network.thrift.answered(self.to, first, entries, bytes);
                }
                Ok(answer)
            }
            RaftResponse::NoSpace => {
                self.network.full_disks.note(self.to);
                Err(self.unreachable(&"its disk is full, its WAL accepts no entries"))
            }
            _ => Err(self.unexpected()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = Message::Vote(request);
        match self.ask(message, Lane::Control, false, option.soft_ttl(), RPCTypes::Vote).await? {
            RaftResponse::Vote(answer) => Ok(answer),
            _ => Err(self.unexpected()),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = Message::PreVote(request);
        match self.ask(message, Lane::Control, false, option.soft_ttl(), RPCTypes::Vote).await? {
            RaftResponse::Vote(answer) => Ok(answer),
            _ => Err(self.unexpected()),
        }
    }

    /// The peer fetches the state itself, from this node, and answers when it has it.
    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: SnapshotOf<Types, VirtualSnapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let message = Message::Snapshot { vote, meta: snapshot.meta };
        let mut transfer = self.network.cuts.catching_up.begin_snapshot(self.to);
        let answer = tokio::select! {
            answer = self.ask(message, Lane::Data, false, SNAPSHOT_LIMIT, RPCTypes::InstallSnapshot) => answer?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        match answer {
            RaftResponse::Snapshot(answer) => {
                transfer.is_installed = true;
                Ok(answer)
            }
            _ => Err(self.unexpected().into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let message = Message::Transfer(request);
        match self.ask(message, Lane::Control, false, option.soft_ttl(), RPCTypes::TransferLeader).await? {
            RaftResponse::Transfer(answer) => Ok(answer),
            _ => Err(self.unexpected()),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::channel::mpsc::{UnboundedReceiver, unbounded};
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::raft::encoding::log_id;
    use crate::raft::types::{RaftEntry, RaftLogId};

    /// An append after entry `prev` with so many entries, which says that entries up to `committed` are.
    pub(crate) fn append(prev: u64, entries: u64, committed: u64) -> AppendEntriesRequest<Types> {
        let entries =
            (1..=entries).map(|n| RaftEntry::new(log_id(1, prev + n), EntryPayload::Blank)).collect();
        let vote = RaftVote::new_committed(1, 1);
        let (prev_log_id, leader_commit) = (Some(log_id(1, prev)), Some(log_id(1, committed)));
        AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }
    }

    /// What `request` says: previous index, entries, committed.
    fn said(request: &AppendEntriesRequest<Types>) -> (u64, usize, u64) {
        let index = |id: &Option<RaftLogId>| id.as_ref().map_or(0, RaftLogId::index);
        (index(&request.prev_log_id), request.entries.len(), index(&request.leader_commit))
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_committed_is_told_with_entries_or_soon() {
        let (sender, input): (_, UnboundedReceiver<_>) = unbounded();
        // As openraft's, it may not be asked again once it has ended.
        let input = futures::stream::unfold(input, |mut input| async { Some((input.next().await?, input)) });
        let mut output = without_needless(Box::pin(input));
        let begun = Instant::now();
        let send = |request| sender.unbounded_send(request).unwrap();
        // Entries go at once, also with others behind them.
        send(append(4, 2, 4));
        send(append(6, 1, 4));
        assert_eq!(output.next().await.map(|r| said(&r)), Some((4, 2, 4)));
        assert_eq!(output.next().await.map(|r| said(&r)), Some((6, 1, 4)));
        // What only tells a commit is left out when more follows.
        send(append(7, 0, 6));
        send(append(7, 0, 7));
        send(append(7, 3, 7));
        assert_eq!(output.next().await.map(|r| said(&r)), Some((7, 3, 7)));
        assert_eq!(begun.elapsed(), Duration::ZERO);
        // When nothing follows it goes after a while.
        send(append(10, 0, 10));
        assert_eq!(output.next().await.map(|r| said(&r)), Some((10, 0, 10)));
        assert_eq!(begun.elapsed(), COMMIT_WAIT);
        // At the end of the input nothing waits.
        send(append(10, 0, 11));
        drop(sender);
        assert_eq!(output.next().await.map(|r| said(&r)), Some((10, 0, 11)));
        assert!(output.next().await.is_none());
        assert_eq!(begun.elapsed(), COMMIT_WAIT);
    }
}

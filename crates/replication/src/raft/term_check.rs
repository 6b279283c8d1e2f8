//! Confirms the leadership of many groups for linearizable reads with one call to each peer.
//!
//! The leader's node notes each group's read index, and then sends each peer a list of replicas and
//! terms. The peer confirms those whose vote in its WAL has that term. A later leader needs the
//! stored votes of a quorum, so none can have committed anything before a quorum confirmed. This
//! holds because the request leaves after the read began, and because the peer reads the WAL rather
//! than openraft's metrics, which lag behind it. No Raft core takes part.
//!
//! A read that is not confirmed in this way takes openraft's probe instead
//! ([`Group::read_index`]).
//!
//! | message | content |
//! |---|---|
//! | request | [`REQUEST_TAG`], then a replica id and a term for each group, as varints |
//! | response | one byte for each group: 1 if its term is confirmed, otherwise 0 |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::varint::{push_varint, read_varint};
use model::{Failure, LogIndex, NodeId};
use openraft::rt::WatchReceiver as _;
use parking_lot::Mutex;
use rpc::Lane;
use storage::log::{GroupId, Wal};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::metrics::Metrics;
use crate::peer_calls::PeerCalls;
use crate::raft::group::{Group, GroupContext};
use crate::raft::types::RaftLogId;

/// The first byte of a request. Other Raft messages begin with their version.
pub(crate) const REQUEST_TAG: u8 = 0xb8;
/// How long reads wait for the previous round of calls to end before they start their own.
const MAX_ROUND_WAIT: Duration = Duration::from_millis(5);

/// A leader's term and read index, and the other voters of its group with their nodes.
struct ReadPosition {
    term: u64,
    index: LogIndex,
    voters: Vec<(u64, NodeId)>,
}

/// A read that waits for a quorum of its group to confirm the leader's term.
struct WaitingRead {
    term: u64,
    /// The other voters of the group and their nodes.
    voters: Vec<(u64, NodeId)>,
    missing_confirmations: usize,
    /// Dropped if the term is not confirmed.
    confirmed: Option<oneshot::Sender<()>>,
}

/// Collects the reads of all groups that this node leads, and has their terms confirmed.
pub(crate) struct TermChecks {
    peers: Arc<dyn PeerCalls>,
    runtime: Handle,
    metrics: Arc<Metrics>,
    timeout: Duration,
    /// The reads for the next round of calls; `None` while no task is sending rounds.
    waiting: Mutex<Option<Vec<WaitingRead>>>,
}

impl TermChecks {
    pub(crate) fn new(context: &GroupContext) -> Arc<Self> {
        Arc::new(Self {
            peers: Arc::clone(&context.peers),
            runtime: context.control_runtime.clone(),
            metrics: Arc::clone(&context.metrics),
            timeout: context.timeouts.heartbeat_timeout,
            waiting: Mutex::default(),
        })
    }

    /// Returns the read index of `group` once a quorum has confirmed that this replica leads it.
    /// Returns `None` if the group must be probed instead.
    pub(crate) async fn confirm_read_index(self: &Arc<Self>, group: &Group) -> Option<LogIndex> {
        let ReadPosition {
            term,
            index,
            voters,
        } = group.read_position()?;
        // The leader counts towards the quorum.
        let missing_confirmations = voters.len().div_ceil(2);
        if missing_confirmations == 0 {
            return None;
        }

        // The read may take place on a follower, which must then receive and commit the entry.
        group.lazy_replication.cancel_follower_append_delay();
        group.commit_announcements.announce_without_delay(index);

        let (confirmed, confirmation) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            let is_first = waiting.is_none();
            waiting.get_or_insert_default().push(WaitingRead {
                term,
                voters,
                missing_confirmations,
                confirmed: Some(confirmed),
            });
            is_first
        };
        if is_first {
            self.runtime
                .spawn(Arc::clone(self).send_rounds_while_reads_wait());
        }
        confirmation.await.ok()?;
        self.metrics.reads.inc();
        Some(index)
    }

    async fn send_rounds_while_reads_wait(self: Arc<Self>) {
        loop {
            let reads = {
                let mut waiting = self.waiting.lock();
                let Some(reads) = waiting.take().filter(|reads| !reads.is_empty()) else {
                    return;
                };
                *waiting = Some(Vec::new());
                reads
            };
            let round = self.runtime.spawn(Arc::clone(&self).confirm_terms(reads));
            // A group without a quorum must not delay later reads of other groups. The round
            // continues after the timeout.
            let _ = tokio::time::timeout(MAX_ROUND_WAIT, round).await;
        }
    }

    /// Calls the nodes of the voters of `reads`, until all are confirmed or all calls have ended.
    async fn confirm_terms(self: Arc<Self>, mut reads: Vec<WaitingRead>) {
        self.metrics.read_probes.inc();
        let mut requests: BTreeMap<NodeId, (Vec<u8>, Vec<usize>)> = BTreeMap::new();
        for (position, read) in reads.iter().enumerate() {
            for (replica, node) in &read.voters {
                let (request, positions) = requests
                    .entry(*node)
                    .or_insert_with(|| (vec![REQUEST_TAG], Vec::new()));
                push_varint(request, *replica);
                push_varint(request, read.term);
                positions.push(position);
            }
        }

        let mut calls: FuturesUnordered<_> = requests
            .into_iter()
            .map(|(node, (request, positions))| self.call_peer(node, request, positions))
            .collect();
        while let Some(confirmed) = calls.next().await {
            for position in confirmed {
                let read = &mut reads[position];
                read.missing_confirmations = read.missing_confirmations.saturating_sub(1);
                if let Some(reader) = read.confirmed.take_if(|_| read.missing_confirmations == 0) {
                    // Sending fails if the read was cancelled, which is harmless.
                    let _ = reader.send(());
                }
            }
            if reads.iter().all(|read| read.confirmed.is_none()) {
                return;
            }
        }
    }

    /// Sends `request`, which lists the reads at `positions`. Returns those that `node` confirms.
    async fn call_peer(&self, node: NodeId, request: Vec<u8>, positions: Vec<usize>) -> Vec<usize> {
        let call = self.peers.send_raft_message(
            node,
            Lane::Control,
            0,
            request.into(),
            false,
            self.timeout,
        );
        match call.await {
            Ok(response) if response.len() == positions.len() => {
                let results = positions.into_iter().zip(response);
                results
                    .filter_map(|(position, result)| (result == 1).then_some(position))
                    .collect()
            }
            // The probe that follows reports the error if the other voters are no quorum.
            Ok(_) | Err(_) => Vec::new(),
        }
    }
}

impl Group {
    /// On the leader, returns the position from which a read can be served once it is confirmed.
    ///
    /// Returns `None` during a membership change, and while an entry is not applied yet. Only the
    /// Raft core knows whether that entry is committed, and so may have been read on a follower.
    fn read_position(&self) -> Option<ReadPosition> {
        let term = self.leader_term()?;
        let stored = self.log.group_state(self.id).ok()?;
        let last = stored.last?;
        let applied = self.applied.borrow().as_ref().map(RaftLogId::index)?;
        if stored.vote?.term != term || last.term != term || last.index != applied {
            return None;
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        // The membership in the metrics is the current one only if they include the last entry.
        if metrics.last_log_index != Some(applied) {
            return None;
        }
        let [voters] = membership.get_joint_config().as_slice() else {
            return None;
        };
        if !voters.contains(&self.id.0) {
            return None;
        }
        let others = voters.iter().filter(|id| **id != self.id.0);
        let others = others.map(|id| Some((*id, NodeId(membership.get_node(id)?.node))));
        Some(ReadPosition {
            term,
            index: LogIndex(applied),
            voters: others.collect::<Option<_>>()?,
        })
    }
}

/// Returns the response to a peer's `request`. Only a replica that `is_running` confirms a term.
pub(crate) fn respond_to_term_check(
    log: &Wal,
    request: &[u8],
    is_running: impl Fn(u64) -> bool,
) -> Result<Vec<u8>, Failure> {
    let read_number = |rest: &mut &[u8]| {
        let (number, length) =
            read_varint(rest).map_err(|_| Failure::invalid("failed to decode a term check"))?;
        *rest = &rest[length..];
        Ok::<_, Failure>(number)
    };

    let mut rest = request.get(1..).unwrap_or_default();
    let mut response = Vec::new();
    while !rest.is_empty() {
        let replica = read_number(&mut rest)?;
        let term = read_number(&mut rest)?;
        let vote = log
            .group_state(GroupId(replica))
            .ok()
            .and_then(|state| state.vote);
        let has_term = vote.is_some_and(|vote| vote.term == term);
        #[cfg(feature = "seeded_bugs")]
        let has_term =
            has_term || log.seeded_bug() == Some(storage::log::SeededBug::ConfirmsOldTerm);
        response.push(u8::from(has_term && is_running(replica)));
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use model::seam::fake::ManualClock;
    use prometheus_client::registry::Registry;
    use storage::log::{FaultyFiles, LogConfig, Vote};

    use super::*;

    #[test]
    fn only_the_term_of_a_running_replicas_stored_vote_is_confirmed() {
        let config = LogConfig {
            segment_bytes: 64 << 10,
            ..LogConfig::default()
        };
        let (files, clock) = (
            Arc::new(FaultyFiles::new()),
            Arc::new(ManualClock::default()),
        );
        let log = Wal::open(files, config, clock, &mut Registry::default()).unwrap();
        for replica in [1, 2] {
            let vote = Vote {
                term: 5,
                voted_for: 9,
                committed: false,
            };
            log.save_vote_blocking(GroupId(replica), vote).unwrap();
        }
        let respond = |request: &[u8]| respond_to_term_check(&log, request, |replica| replica != 2);

        let request = [REQUEST_TAG, 1, 5, 1, 4, 1, 6, 2, 5, 3, 5];
        assert_eq!(respond(&request).unwrap(), [1, 0, 0, 0, 0]);
        assert!(respond(&request[..4]).is_err());
        assert!(respond(&[REQUEST_TAG, 1, 0x80]).is_err());
    }
}

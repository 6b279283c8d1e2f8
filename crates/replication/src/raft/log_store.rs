//! openraft's log storage for one group, over the WAL that all groups share.
//!
//! Votes are acknowledged after their fsync. The WAL's flusher calls an append's callback after
//! `fdatasync`. Nothing is buffered here.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use storage::log::{FlushCallback, GroupId, LogEntry, LogError, LogId, Vote, Wal};

use super::encoding::{self, decode_membership, encode_membership, raft_term_of_log_id};
use super::participation::Participation;
use crate::raft::types::{Membership, Proposal, RaftEntry, RaftLogId, RaftVote, Types};

/// The tags that identify the payload type of a Raft entry in the WAL.
const BLANK: u8 = 0;
const DATA: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// The maximum total size, in bytes, of the entries that are read from the WAL in one batch.
const READ_BATCH_BYTES: usize = 1 << 20;

/// The Raft log of one group.
#[derive(Clone, Debug)]
pub(crate) struct GroupLog {
    log: Arc<Wal>,
    group: GroupId,
    pub(super) participation: Arc<Participation>,
    /// The term and the candidate of the last vote whose fsync was awaited.
    durable_vote: Option<(u64, u64)>,
}

impl GroupLog {
    pub(crate) fn new(log: Arc<Wal>, group: GroupId) -> Self {
        Self {
            log,
            group,
            participation: Arc::default(),
            durable_vote: None,
        }
    }

    fn read_entries(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        // The log may begin after the start of the requested range, so clamp the range to the first
        // entry.
        let first = self.log.group_state(self.group).map_err(to_io_error)?.first;
        let entries = self
            .log
            .read_entries(self.group, from.max(first), to, max_bytes)
            .map_err(to_io_error)?;
        entries.into_iter().map(from_wal_entry).collect()
    }

    /// Returns the payloads of all entries from index `from` on, whether they are committed or not.
    pub(crate) fn read_payloads(
        &self,
        mut from: u64,
    ) -> io::Result<Vec<EntryPayload<Proposal, Membership>>> {
        let mut payloads = Vec::new();
        loop {
            let entries = self.read_entries(from, u64::MAX, READ_BATCH_BYTES)?;
            let Some(last) = entries.last() else {
                return Ok(payloads);
            };
            from = last.log_id().index() + 1;
            payloads.extend(entries.into_iter().map(|entry| entry.payload));
        }
    }
}

pub(crate) fn to_wal_log_id(id: &RaftLogId) -> LogId {
    LogId {
        term: raft_term_of_log_id(id),
        index: id.index(),
    }
}

pub(crate) fn to_raft_log_id(id: LogId) -> RaftLogId {
    encoding::new_log_id(id.term, id.index)
}

fn to_io_error(error: LogError) -> io::Error {
    io::Error::other(error)
}

pub(crate) fn to_wal_entry(entry: RaftEntry) -> LogEntry {
    let id = to_wal_log_id(&entry.log_id());
    let (tag, bytes) = match entry.payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(Proposal(bytes)) => (DATA, bytes),
        EntryPayload::Membership(membership) => (MEMBERSHIP, encode_membership(&membership).into()),
    };
    LogEntry { id, tag, bytes }
}

pub(crate) fn from_wal_entry(entry: LogEntry) -> io::Result<RaftEntry> {
    let payload = match entry.tag {
        BLANK => EntryPayload::Blank,
        DATA => EntryPayload::Normal(Proposal(entry.bytes)),
        MEMBERSHIP => {
            let membership = decode_membership(&entry.bytes).ok_or_else(|| {
                io::Error::other(format!(
                    "failed to decode the membership in log entry {}",
                    entry.id.index
                ))
            })?;
            EntryPayload::Membership(membership)
        }
        tag => {
            return Err(io::Error::other(format!(
                "log entry {} has kind {tag}, which this version does not support: upgrade this node",
                entry.id.index
            )));
        }
    };
    Ok(RaftEntry::new(to_raft_log_id(entry.id), payload))
}

fn to_half_open_index_range(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&index) => index.saturating_add(1),
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

/// Returns a WAL flush callback and a future that completes when the callback is called.
pub(crate) fn new_flush_callback() -> (FlushCallback, impl Future<Output = io::Result<()>>) {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let callback: FlushCallback = Box::new(move |result| {
        // Sending the flush result fails if the Raft group has stopped, which is harmless.
        let _ = sender.send(result);
    });
    let wait = async move {
        receiver
            .await
            .unwrap_or(Err(LogError::Closed))
            .map_err(to_io_error)
    };
    (callback, wait)
}

impl RaftLogReader<Types> for GroupLog {
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = to_half_open_index_range(&range);
        let start = (self.clone(), from, Vec::new().into_iter(), false);
        futures::stream::unfold(
            start,
            move |(log, mut next_index, mut buffered, failed)| async move {
                if failed {
                    return None;
                }
                if let Some(entry) = buffered.next() {
                    return Some((Ok(entry), (log, next_index, buffered, false)));
                }
                if next_index >= to {
                    return None;
                }

                match log.read_entries(next_index, to, READ_BATCH_BYTES) {
                    Ok(entries) => {
                        next_index = entries.last()?.log_id().index() + 1;
                        buffered = entries.into_iter();
                        let entry = buffered.next()?;
                        Some((Ok(entry), (log, next_index, buffered, false)))
                    }
                    Err(error) => Some((Err(error), (log, next_index, buffered, true))),
                }
            },
        )
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<RaftEntry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = to_half_open_index_range(&range);
        self.read_entries(from, to, usize::MAX)
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        let vote = self.log.group_state(self.group).map_err(to_io_error)?.vote;
        Ok(vote.map(|vote| {
            if vote.committed {
                RaftVote::new_committed(vote.term, vote.voted_for)
            } else {
                RaftVote::new(vote.term, vote.voted_for)
            }
        }))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        self.read_entries(start, end, READ_BATCH_BYTES)
    }
}

impl RaftLogStorage<Types> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.log.group_state(self.group).map_err(to_io_error)?;
        Ok(LogState {
            last_purged_log_id: state.purged.map(to_raft_log_id),
            last_log_id: state.last.map(to_raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        let leader = vote.leader_id();
        let vote = Vote {
            term: leader.term,
            voted_for: leader.voted_for,
            committed: vote.is_committed(),
        };
        debug_assert!(
            self.durable_vote.is_none_or(|(term, _)| term <= vote.term),
            "{:?}: the term falls from {:?} to {vote:?}",
            self.group,
            self.durable_vote
        );
        let (callback, wait) = new_flush_callback();
        self.log
            .save_vote(self.group, vote, callback)
            .map_err(to_io_error)?;
        // That the candidate has won is no promise, and precedes its first entry in the WAL. The Raft
        // core does nothing else while it waits, so the new leader would seem dead.
        let promise = Some((leader.term, leader.voted_for));
        if self.durable_vote != promise {
            let started = tokio::time::Instant::now();
            wait.await?;
            self.durable_vote = promise;
            self.participation.record_stored_vote(started.elapsed());
        }
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        let Some(committed) = committed else {
            return Ok(());
        };
        self.log
            .save_commit_index(self.group, to_wal_log_id(&committed))
            .map_err(to_io_error)
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        Ok(self
            .log
            .group_state(self.group)
            .map_err(to_io_error)?
            .committed
            .map(to_raft_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(to_wal_entry).collect();
        let on_flush: FlushCallback =
            Box::new(move |result| callback.io_completed(result.map_err(to_io_error)));
        self.log
            .enqueue_entries(self.group, entries, on_flush)
            .map_err(to_io_error)?;
        let log = Arc::clone(&self.log);
        tokio::spawn(async move {
            // Yield to the other groups first, so that their entries share the fsync, whether or
            // not this node leads them.
            tokio::task::yield_now().await;
            log.start_flushing_queued_records();
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |last| last.index() + 1);
        debug_assert!(
            !self.log.group_state(self.group).is_ok_and(|state| {
                [state.committed, state.last]
                    .iter()
                    .all(|id| id.is_some_and(|it| it.index >= from))
            }),
            "{:?}: the committed entry {from} is truncated",
            self.group
        );
        let (callback, wait) = new_flush_callback();
        self.log
            .truncate(self.group, from, callback)
            .map_err(to_io_error)?;
        wait.await
    }

    async fn purge(&mut self, upto: RaftLogId) -> Result<(), io::Error> {
        // Later WAL records follow the purge record on disk, so there is no need to wait until it
        // is flushed.
        self.log
            .purge(self.group, to_wal_log_id(&upto), Box::new(|_| {}))
            .map_err(to_io_error)
    }
}

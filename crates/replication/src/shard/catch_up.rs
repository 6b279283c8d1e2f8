//! Snapshot transfer to a member that cannot catch up from the log, because it is new or was unreachable for too long.
//!
//! openraft offers the member a snapshot that holds only a position. The member fetches the state from the offering node in
//! pieces, collects them in a directory, and passes that directory to openraft as the snapshot. Installation purges the log
//! up to the state's position and then replaces the state. A crash in between is repaired at the next start, before the
//! group runs ([`finish`]).

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use model::{Failure, NodeId, ReplicaId};
use openraft::raft::SnapshotResponse;
use openraft::storage::Snapshot;
use storage::log::GroupId;
use storage::{IncomingState, StorageError, Subject};

use crate::ReplicationError;
use crate::codec::{Reader, Writer};
use crate::context::Context;
use crate::error::RETRY;
use crate::messages::{Request, Response};
use crate::raft::group::Group;
use crate::raft::install::{FetchedSnapshot, mark_of, place_of};
use crate::raft::machine::VirtualSnapshot;
use crate::raft::target::Target;
use crate::raft::types::{RaftVote, SnapshotMeta, Types};
use crate::shard::LocalShards;

const VERSION: u8 = 1;
/// How long the next piece may take.
pub(crate) const PIECE: Duration = Duration::from_secs(30);
/// How long a node may take to say how large its shards are.
const LOADS: Duration = Duration::from_secs(2);

/// Before a group starts: ends an installation that the last stop cut short. Blocks.
pub(crate) fn finish(
    context: &Context,
    subject: Subject,
    replica: ReplicaId,
) -> Result<(), ReplicationError> {
    let dir = context.folder.incoming_dir(replica.0);
    if !dir.try_exists().map_err(ReplicationError::io(dir.display().to_string(), "check existence"))? {
        return Ok(());
    }
    let incoming = IncomingState::open(&dir, subject)?;
    let new = place_of(&incoming)?;
    // The log is given up first: as long as it is not, the old state is whole, and the pieces wait for another offer.
    let begun = incoming.is_complete() && context.log.state(GroupId(replica.0))?.purged == new;
    if !begun || new.is_none() {
        return Ok(());
    }
    tracing::info!(replica = replica.0, "completing the installation of fetched state");
    let (store, log) = (Arc::clone(&context.store), Arc::clone(&context.log));
    FetchedSnapshot { store, log, subject, replica, incoming }.install()
}

/// The group's state as peers ask for it; with the pieces that the asker has.
pub(crate) fn ask_for(subject: Subject, known: &[u128]) -> Bytes {
    let mut out = Writer(vec![VERSION]);
    out.number(subject.number());
    for hash in known {
        out.0.extend_from_slice(&hash.to_le_bytes());
    }
    out.0.into()
}

fn asked_for(bytes: &[u8]) -> Option<(Subject, HashSet<u128>)> {
    let mut input = Reader(bytes);
    if input.byte()? != VERSION {
        return None;
    }
    let subject = Subject::from_number(input.number()?)?;
    let (hashes, rest) = input.0.as_chunks::<16>();
    rest.is_empty().then(|| (subject, hashes.iter().map(|hash| u128::from_le_bytes(*hash)).collect()))
}

/// What gives the pieces of the state that `what` names, for a peer; it blocks.
pub(crate) fn pieces(local: &LocalShards, what: &[u8]) -> Result<rpc::SnapshotParts, Failure> {
    let (subject, known) =
        asked_for(what).ok_or_else(|| Failure::invalid("failed to decode a state request"))?;
    let group = local.context.group_of(subject)?;
    if let Some(reason) = local.quarantine.reason(group.id.0) {
        return Err(Failure::unavailable(reason, RETRY));
    }
    Ok(Box::new(move |give| {
        let exported = match group.target() {
            Target::Shard(shard) => shard.export(&known, give),
            Target::Meta(store) => store.meta().export(&known, give),
        };
        exported.map_err(|error| {
            tracing::error!(group = %group.name, %error, "failed to send state to another node");
            Failure::from(error)
        })
    }))
}

/// Fetches the state of `group` from the node `from`, which offered it as the leader of `vote`, and installs it. One at a
/// time; who offers again meanwhile waits for it.
pub(crate) async fn receive(
    local: &Arc<LocalShards>,
    group: &Arc<Group>,
    from: NodeId,
    vote: RaftVote,
) -> Result<SnapshotResponse<Types>, Failure> {
    let _one = group.catching_up().lock().await;
    if !local.context.groups.read().get(&group.id.0).is_some_and(|now| Arc::ptr_eq(now, group)) {
        // It was started anew meanwhile, and with it the folder has another user.
        return Err(Failure::unavailable(format!("{} is starting", group.name), RETRY));
    }
    let subject = group.target().subject();
    let replica = ReplicaId(group.id.0);
    let incoming =
        fetch(&local.context, subject, &group.name, &local.context.folder.incoming_dir(replica.0), from)
            .await?;
    let mark = mark_of(&incoming)?.unwrap_or_default();
    let meta = SnapshotMeta { last_log_id: mark.last, last_membership: mark.membership };
    let (store, log) = (Arc::clone(&local.context.store), Arc::clone(&local.context.log));
    let fetched = FetchedSnapshot { store, log, subject, replica, incoming };
    let snapshot = Snapshot { meta, snapshot: VirtualSnapshot(Some(fetched)) };
    let installed = group.raft().install_full_snapshot(vote, snapshot).await;
    let response = installed.map_err(|error| Failure::internal(format!("{}: {error}", group.name)))?;
    local.context.metrics.installed_snapshots.inc();
    local.note_change();
    Ok(response)
}

/// Fetches the state of `subject`, the group called `name`, from the node `from` into `dir`, where pieces of an earlier
/// attempt are used again; complete when it returns. Of a replica here only while `catching_up` of its group is held.
pub(crate) async fn fetch(
    context: &Context,
    subject: Subject,
    name: &str,
    dir: &Path,
    from: NodeId,
) -> Result<IncomingState, Failure> {
    tracing::info!(group = %name, from = context.name_of(from), "fetching state from another node");
    let Subject::Shard(shard) = subject else { return fetch_all(context, subject, name, dir, from).await };
    // Who does not say how much it is sends it all the same.
    let total = match context.request(from, &Request::Loads, LOADS).await {
        Ok(Response::Loads(loads)) => {
            loads.iter().find(|(of, ..)| *of == shard).map_or(0, |(_, bytes, _)| *bytes)
        }
        _ => 0,
    };
    context.fetching.begin(shard, total, context.clock.monotonic());
    let fetched = fetch_all(context, subject, name, dir, from).await;
    context.fetching.end(shard);
    fetched
}

async fn fetch_all(
    context: &Context,
    subject: Subject,
    name: &str,
    dir: &Path,
    from: NodeId,
) -> Result<IncomingState, Failure> {
    let started = context.clock.monotonic();
    let (dir, store) = (dir.to_path_buf(), Arc::clone(&context.store));
    let pool = &context.raft.pool;
    let opened = pool.run_blocking(move || {
        let mut incoming = IncomingState::open(&dir, subject)?;
        incoming.restart()?;
        if let Subject::Shard(shard) = subject {
            store.stage_day_files(shard, &mut incoming);
        }
        Ok::<_, StorageError>(incoming)
    });
    let mut incoming = opened.await??;
    let (mut count, mut bytes) = (0_u64, 0_u64);
    let mut parts = context.peers.snapshot(from, ask_for(subject, &incoming.known()), PIECE).await?;
    while !incoming.is_complete() {
        let next = tokio::time::timeout(PIECE, parts.next()).await;
        let late =
            |_| Failure::unavailable(format!("{name}: no state chunk arrived within {PIECE:?}"), RETRY);
        let Some(piece) = next.map_err(late)?.transpose()? else {
            let reason = format!("{name}: the state ended before its last chunk");
            return Err(Failure::unavailable(reason, RETRY));
        };
        context.guard.check()?;
        count += 1;
        bytes += piece.len() as u64;
        context.metrics.fetched_bytes.inc_by(piece.len() as u64);
        if let Subject::Shard(shard) = subject {
            context.fetching.add(shard, piece.len() as u64, context.clock.monotonic());
        }
        let taken = pool.run_blocking(move || {
            incoming.take(&piece)?;
            Ok::<_, StorageError>(incoming)
        });
        incoming = taken.await??;
    }
    // The meta state here may not say so yet.
    if incoming.has_day_files() {
        context.folder.upgrade_format()?;
    }
    let seconds = context.clock.monotonic().saturating_sub(started).as_secs_f64();
    tracing::info!(group = %name, pieces = count, bytes, seconds, "state fetched");
    Ok(incoming)
}

#[cfg(test)]
mod tests {
    use model::ShardId;

    use super::*;

    #[test]
    fn requests_come_back() {
        for subject in [Subject::Meta, Subject::Shard(ShardId(0)), Subject::Shard(ShardId(7))] {
            let bytes = ask_for(subject, &[1, u128::MAX]);
            assert_eq!(asked_for(&bytes), Some((subject, HashSet::from([1, u128::MAX]))));
            assert_eq!(asked_for(&bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(asked_for(&[]), None);
    }
}

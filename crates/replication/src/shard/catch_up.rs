//! Snapshot transfer to a member that cannot catch up from the log, because it is new or was
//! unreachable for too long.
//!
//! openraft offers the member a snapshot that holds only a log position. The member fetches the
//! state from the offering node in pieces, collects them in a directory, and passes that directory
//! to openraft as the snapshot. Installation purges the log up to the state's position and then
//! replaces the state. A crash in between is repaired at the next start, before the group runs
//! ([`finish_interrupted_snapshot_install`]).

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
use crate::error::RETRY_AFTER;
use crate::messages::{Request, Response};
use crate::raft::group::Group;
use crate::raft::install::{FetchedSnapshot, snapshot_applied_state, snapshot_log_id};
use crate::raft::state_machine::VirtualSnapshot;
use crate::raft::target::Target;
use crate::raft::types::{RaftLogId, RaftVote, SnapshotMeta, Types};
use crate::shard::LocalShards;

const VERSION: u8 = 1;
/// How long to wait for the next piece of a Raft snapshot that is streamed from another node.
pub(crate) const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may take to report the sizes of its shards.
const LOADS_TIMEOUT: Duration = Duration::from_secs(2);

/// Completes a snapshot installation that the last shutdown interrupted. Must run before the group
/// starts. Blocks.
pub(crate) fn finish_interrupted_snapshot_install(
    context: &Context,
    subject: Subject,
    replica: ReplicaId,
) -> Result<(), ReplicationError> {
    let dir = context.data_dir.incoming_snapshot_dir(replica.0);
    if !dir.try_exists().map_err(ReplicationError::io(
        dir.display().to_string(),
        "check existence",
    ))? {
        return Ok(());
    }

    let incoming = IncomingState::open(&dir, subject)?;
    let snapshot_log_id = snapshot_log_id(&incoming)?;
    // Installing a snapshot purges the Raft log first. Until then the replica's old state is
    // intact, and the downloaded snapshot data is kept for the next transfer.
    let has_begun = incoming.is_complete()
        && context.log.group_state(GroupId(replica.0))?.purged == snapshot_log_id;
    if !has_begun || snapshot_log_id.is_none() {
        return Ok(());
    }

    tracing::info!(
        replica = replica.0,
        "completing the installation of fetched state"
    );
    let store = Arc::clone(&context.store);
    let log = Arc::clone(&context.log);
    FetchedSnapshot {
        store,
        log,
        subject,
        replica,
        incoming,
    }
    .install_snapshot()
}

/// Encodes a request for the snapshot of a Raft group. It lists the hashes of the snapshot pieces
/// that the requester has already downloaded.
pub(crate) fn encode_snapshot_request(subject: Subject, known_pieces: &[u128]) -> Bytes {
    let mut out = Writer(vec![VERSION]);
    out.write_u64(subject.raft_group_number());
    for hash in known_pieces {
        out.0.extend_from_slice(&hash.to_le_bytes());
    }
    out.0.into()
}

fn decode_snapshot_request(bytes: &[u8]) -> Option<(Subject, HashSet<u128>)> {
    let mut input = Reader(bytes);
    if input.read_u8()? != VERSION {
        return None;
    }
    let subject = Subject::from_raft_group_number(input.read_u64()?)?;
    let (hashes, rest) = input.0.as_chunks::<16>();
    rest.is_empty().then(|| {
        (
            subject,
            hashes
                .iter()
                .map(|hash| u128::from_le_bytes(*hash))
                .collect(),
        )
    })
}

/// Decodes a peer's snapshot request and returns a blocking function that produces the snapshot's
/// pieces.
pub(crate) fn serve_raft_snapshot_request(
    local: &LocalShards,
    request: &[u8],
) -> Result<rpc::SnapshotParts, Failure> {
    let (subject, known_pieces) = decode_snapshot_request(request)
        .ok_or_else(|| Failure::invalid("failed to decode a state request"))?;
    let group = local.context.raft_group_for_shard_or_meta(subject)?;
    if let Some(reason) = local.quarantine.quarantine_reason(group.id.0) {
        return Err(Failure::unavailable(reason, RETRY_AFTER));
    }

    Ok(Box::new(move |send_piece| {
        let exported = match group.state_machine() {
            Target::Shard(shard) => shard.export_snapshot(&known_pieces, send_piece),
            Target::Meta(store) => store
                .meta_table()
                .export_snapshot(&known_pieces, send_piece),
        };
        exported.map_err(|error| {
            tracing::error!(group = %group.name, %error, "failed to send state to another node");
            Failure::from(error)
        })
    }))
}

/// Fetches the snapshot of `group` from the node `from`, which offered it as the leader of `vote`,
/// and installs it. It may be newer than the `offered` position. A group runs one transfer at a time;
/// further offers wait for it.
pub(crate) async fn fetch_and_install_snapshot(
    local: &Arc<LocalShards>,
    group: &Arc<Group>,
    from: NodeId,
    vote: RaftVote,
    offered: Option<RaftLogId>,
) -> Result<SnapshotResponse<Types>, Failure> {
    let _transfer_guard = group.catch_up_lock().lock().await;
    if !local
        .context
        .groups
        .read()
        .get(&group.id.0)
        .is_some_and(|current| Arc::ptr_eq(current, group))
    {
        // The Raft group was restarted meanwhile, and its new instance owns the directory into
        // which snapshots are downloaded.
        return Err(Failure::unavailable(
            format!("{} is starting", group.name),
            RETRY_AFTER,
        ));
    }

    let subject = group.state_machine().raft_group_id_for_snapshot_transfer();
    let replica = ReplicaId(group.id.0);
    let incoming = fetch_raft_snapshot_from_peer(
        &local.context,
        subject,
        &group.name,
        &local.context.data_dir.incoming_snapshot_dir(replica.0),
        from,
    )
    .await?;

    let mark = snapshot_applied_state(&incoming)?.unwrap_or_default();
    // The leader takes success to mean that this replica has every entry up to its offer.
    if mark.last < offered {
        let reason = format!(
            "{}: the fetched state is older than the offered one",
            group.name
        );
        tracing::error!(fetched = ?mark.last, ?offered, "{reason}");
        return Err(Failure::unavailable(reason, RETRY_AFTER));
    }
    let meta = SnapshotMeta {
        last_log_id: mark.last,
        last_membership: mark.membership,
    };
    let store = Arc::clone(&local.context.store);
    let log = Arc::clone(&local.context.log);
    let fetched = FetchedSnapshot {
        store,
        log,
        subject,
        replica,
        incoming,
    };
    let snapshot = Snapshot {
        meta,
        snapshot: VirtualSnapshot(Some(fetched)),
    };
    let installed = group.raft().install_full_snapshot(vote, snapshot).await;
    let response =
        installed.map_err(|error| Failure::internal(format!("{}: {error}", group.name)))?;

    local.context.metrics.installed_snapshots.inc();
    local.notify_group_state_change();
    Ok(response)
}

/// Fetches the complete snapshot of the Raft group `subject`, called `name` in messages, from the
/// node `from` into `dir`. Reuses the data that an earlier attempt downloaded. For a local replica,
/// the caller must hold the `catch_up_lock` of its group.
pub(crate) async fn fetch_raft_snapshot_from_peer(
    context: &Context,
    subject: Subject,
    name: &str,
    dir: &Path,
    from: NodeId,
) -> Result<IncomingState, Failure> {
    tracing::info!(group = %name, from = context.node_name(from), "fetching state from another node");
    let Subject::Shard(shard) = subject else {
        return download_raft_snapshot(context, subject, name, dir, from).await;
    };

    // The shard's size is only used for progress reports, so the transfer proceeds even if it is
    // unknown.
    let total_bytes = match context
        .send_request(from, &Request::Loads, LOADS_TIMEOUT)
        .await
    {
        Ok(Response::Loads(loads)) => loads
            .iter()
            .find(|(id, ..)| *id == shard)
            .map_or(0, |(_, bytes, _)| *bytes),
        _ => 0,
    };

    context.snapshot_transfers.record_transfer_start(
        shard,
        total_bytes,
        context.clock.monotonic_time(),
    );
    let fetched = download_raft_snapshot(context, subject, name, dir, from).await;
    context.snapshot_transfers.record_transfer_end(shard);
    fetched
}

async fn download_raft_snapshot(
    context: &Context,
    subject: Subject,
    name: &str,
    dir: &Path,
    from: NodeId,
) -> Result<IncomingState, Failure> {
    let started = context.clock.monotonic_time();
    let dir = dir.to_path_buf();
    let store = Arc::clone(&context.store);
    let pool = &context.raft.pool;
    let opened = pool.run_blocking(move || {
        let mut incoming = IncomingState::open(&dir, subject)?;
        incoming.restart_snapshot_transfer()?;
        if let Subject::Shard(shard) = subject {
            store.link_local_day_files_into_snapshot(shard, &mut incoming);
        }
        Ok::<_, StorageError>(incoming)
    });
    let mut incoming = opened.await??;

    let mut piece_count = 0_u64;
    let mut bytes = 0_u64;
    let mut known_hashes = incoming.hashes_of_received_snapshot_data();
    known_hashes.push(storage::transfer::ACCEPTS_SKELETONS);
    let mut parts = context
        .peers
        .fetch_snapshot(
            from,
            encode_snapshot_request(subject, &known_hashes),
            PIECE_TIMEOUT,
        )
        .await?;
    while !incoming.is_complete() {
        let next = tokio::time::timeout(PIECE_TIMEOUT, parts.next()).await;
        let timed_out = |_| {
            Failure::unavailable(
                format!("{name}: no state chunk arrived within {PIECE_TIMEOUT:?}"),
                RETRY_AFTER,
            )
        };
        let Some(piece) = next.map_err(timed_out)?.transpose()? else {
            let reason = format!("{name}: the state ended before its last chunk");
            return Err(Failure::unavailable(reason, RETRY_AFTER));
        };

        context.disk_guard.check_writable()?;
        piece_count += 1;
        bytes += piece.len() as u64;
        context.metrics.fetched_bytes.inc_by(piece.len() as u64);
        if let Subject::Shard(shard) = subject {
            context.snapshot_transfers.record_progress(
                shard,
                piece.len() as u64,
                context.clock.monotonic_time(),
            );
        }

        let staged = pool.run_blocking(move || {
            incoming.receive_snapshot_piece(&piece)?;
            Ok::<_, StorageError>(incoming)
        });
        incoming = staged.await??;
    }

    let seconds = context
        .clock
        .monotonic_time()
        .saturating_sub(started)
        .as_secs_f64();
    tracing::info!(group = %name, pieces = piece_count, bytes, seconds, "state fetched");
    Ok(incoming)
}

#[cfg(test)]
mod tests {
    use model::ShardId;

    use super::*;

    #[test]
    fn snapshot_requests_round_trip() {
        for subject in [
            Subject::Meta,
            Subject::Shard(ShardId(0)),
            Subject::Shard(ShardId(7)),
        ] {
            let bytes = encode_snapshot_request(subject, &[1, u128::MAX]);
            assert_eq!(
                decode_snapshot_request(&bytes),
                Some((subject, HashSet::from([1, u128::MAX])))
            );
            assert_eq!(decode_snapshot_request(&bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(decode_snapshot_request(&[]), None);
    }
}

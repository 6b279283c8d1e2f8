//! Fetches a single day file from any replica that has it intact, to replace a corrupt one. Needs
//! no leader and no quorum.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use model::{Failure, NodeId, ShardId};
use storage::{CorruptDayFile, IncomingState, Shard, Subject};

use crate::codec::{Reader, Writer};
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::raft::target::Target;
use crate::shard::catch_up::PIECE_TIMEOUT;

/// The first byte of a request for one day file. Requests for a whole snapshot begin with 1.
const FILE_REQUEST: u8 = 2;

/// A request to a peer for one day file of a shard, identified by its day and hash.
pub(crate) struct FileRequest {
    shard: ShardId,
    day: i64,
    hash: u128,
}

impl FileRequest {
    fn encode(&self) -> Bytes {
        let mut out = Writer(vec![FILE_REQUEST]);
        out.write_u64(u64::from(self.shard.0));
        out.write_u64(self.day.cast_unsigned());
        out.0.extend_from_slice(&self.hash.to_le_bytes());
        out.0.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes.strip_prefix(&[FILE_REQUEST])?);
        Some(Self {
            shard: ShardId(input.read_u64()?.try_into().ok()?),
            day: input.read_u64()?.cast_signed(),
            hash: u128::from_le_bytes(input.0.try_into().ok()?),
        })
    }

    /// Returns a function that streams the day file, in pieces, to the peer that sent this request.
    pub(crate) fn serve_day_file(self, context: &Context) -> Result<rpc::SnapshotParts, Failure> {
        let Target::Shard(shard) = context
            .raft_group_for_shard_or_meta(Subject::Shard(self.shard))?
            .state_machine()
            .clone()
        else {
            return Err(Failure::internal("the meta group has no day files"));
        };
        Ok(Box::new(move |send_piece| {
            Ok(shard.export_day_file(self.day, self.hash, send_piece)?)
        }))
    }
}

/// Replaces a corrupt file of `shard`, trying each of the `sources`. Fails with the last error.
pub(crate) async fn repair_day_file_from_peers(
    context: &Context,
    shard: &Arc<Shard>,
    file: &CorruptDayFile,
    sources: &[NodeId],
) -> Result<(), Failure> {
    let mut last_failure = Failure::unavailable("no other replica is reachable", RETRY_AFTER);
    for source in sources {
        match fetch_day_file(context, shard.id(), file, *source).await {
            Ok(incoming) => {
                let shard = Arc::clone(shard);
                let file = file.clone();
                let install = move || {
                    shard
                        .repair_day_file(&file, &incoming)
                        .and_then(|()| incoming.remove_staging_dir())
                };
                return Ok(context.raft.pool.run_blocking(install).await??);
            }
            Err(failure) => last_failure = failure,
        }
    }
    Err(last_failure)
}

async fn fetch_day_file(
    context: &Context,
    shard: ShardId,
    file: &CorruptDayFile,
    source: NodeId,
) -> Result<IncomingState, Failure> {
    context.disk_guard.check_disk_space_for(file.id.size)?;
    let pool = &context.raft.pool;
    let dir = context.data_dir.shard_repair_dir(shard);
    let mut incoming = pool
        .run_blocking(move || IncomingState::open(&dir, Subject::Shard(shard)))
        .await??;

    // Always fetch the day file from the peer, because a copy that is already in the repair
    // directory may be a link to the corrupt local file.
    let request = FileRequest {
        shard,
        day: file.day,
        hash: file.id.hash,
    };
    let mut pieces = context
        .peers
        .fetch_snapshot(source, request.encode(), PIECE_TIMEOUT)
        .await?;
    let incomplete = || Failure::unavailable("the transfer of a day file ended early", RETRY_AFTER);
    while let Some(piece) = tokio::time::timeout(PIECE_TIMEOUT, pieces.next())
        .await
        .map_err(|_| incomplete())?
    {
        let piece = piece?;
        context.metrics.fetched_bytes.inc_by(piece.len() as u64);
        incoming = pool
            .run_blocking(move || incoming.receive_snapshot_piece(&piece).map(|_| incoming))
            .await??;
    }

    if incoming.has_complete_day_file(file.id) {
        Ok(incoming)
    } else {
        Err(incomplete())
    }
}

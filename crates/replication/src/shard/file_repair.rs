//! Fetches a single day file from any replica that has it intact, to replace a corrupt one. Needs no leader and no quorum.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use model::{Failure, NodeId, ShardId};
use storage::{CorruptDayFile, IncomingState, Shard, Subject};

use crate::codec::{Reader, Writer};
use crate::context::Context;
use crate::error::RETRY;
use crate::raft::target::Target;
use crate::shard::catch_up::PIECE;

/// The first byte of a request for one file. Requests for a whole state begin with 1.
const FILE_REQUEST: u8 = 2;

/// A request for one day file.
pub(crate) struct FileRequest {
    shard: ShardId,
    day: i64,
    hash: u128,
}

impl FileRequest {
    fn encode(&self) -> Bytes {
        let mut out = Writer(vec![FILE_REQUEST]);
        out.number(u64::from(self.shard.0));
        out.number(self.day.cast_unsigned());
        out.0.extend_from_slice(&self.hash.to_le_bytes());
        out.0.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes.strip_prefix(&[FILE_REQUEST])?);
        Some(Self {
            shard: ShardId(input.number()?.try_into().ok()?),
            day: input.number()?.cast_signed(),
            hash: u128::from_le_bytes(input.0.try_into().ok()?),
        })
    }

    /// The pieces of the file, for the peer that sent this request.
    pub(crate) fn serve(self, context: &Context) -> Result<rpc::SnapshotParts, Failure> {
        let Target::Shard(shard) = context.group_of(Subject::Shard(self.shard))?.target().clone() else {
            return Err(Failure::internal("the meta group has no day files"));
        };
        Ok(Box::new(move |give| Ok(shard.export_day_file(self.day, self.hash, give)?)))
    }
}

/// Replaces a corrupt file of `shard`, trying each of the `sources`. Fails with the last error.
pub(crate) async fn repair(
    context: &Context,
    shard: &Arc<Shard>,
    file: &CorruptDayFile,
    sources: &[NodeId],
) -> Result<(), Failure> {
    let mut last_failure = Failure::unavailable("no other replica is reachable", RETRY);
    for source in sources {
        match fetch(context, shard.id(), file, *source).await {
            Ok(incoming) => {
                let shard = Arc::clone(shard);
                let file = file.clone();
                let install =
                    move || shard.repair_day_file(&file, &incoming).and_then(|()| incoming.remove());
                return Ok(context.raft.pool.run_blocking(install).await??);
            }
            Err(failure) => last_failure = failure,
        }
    }
    Err(last_failure)
}

async fn fetch(
    context: &Context,
    shard: ShardId,
    file: &CorruptDayFile,
    source: NodeId,
) -> Result<IncomingState, Failure> {
    context.guard.expect_room(file.id.size)?;
    let pool = &context.raft.pool;
    let dir = context.folder.repair_dir(shard);
    let mut incoming = pool.run_blocking(move || IncomingState::open(&dir, Subject::Shard(shard))).await??;

    // A file that is staged already may be a link to the corrupt one, so it is always fetched.
    let request = FileRequest { shard, day: file.day, hash: file.id.hash };
    let mut pieces = context.peers.snapshot(source, request.encode(), PIECE).await?;
    let incomplete = || Failure::unavailable("the transfer of a day file ended early", RETRY);
    while let Some(piece) = tokio::time::timeout(PIECE, pieces.next()).await.map_err(|_| incomplete())? {
        let piece = piece?;
        context.metrics.fetched_bytes.inc_by(piece.len() as u64);
        incoming = pool.run_blocking(move || incoming.take(&piece).map(|_| incoming)).await??;
    }

    if incoming.has_file(file.id) { Ok(incoming) } else { Err(incomplete()) }
}

//! Gets a pending file from another replica, when the backup does not have it. That replica may have
//! rewritten the file, or moved it to cold storage.

use std::sync::{Arc, Weak};

use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Failure, NodeId, ShardId};
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};
use storage::cold::PART_BYTES;
use storage::{DayFileHandle, FileId, FileVersion, Shard};

use super::downloads::PendingFile;
use super::outcomes::KeyRange;
use super::{BackgroundRestore, CHECK_INTERVAL};
use crate::staging::{Staging, run_blocking};

const REQUEST: &str = "restore-file";

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    shard: u32,
    keys: KeyRange,
    day: i64,
    /// The part to send. Without one, the response is a [`Response`].
    part: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    /// The hash, size, sequence and former shard of a [`FileVersion`].
    Has(u128, u64, u64, Option<u32>),
    /// The node has no replica with the file, and none that may still get it from the backup.
    Lacks { placement: u64 },
}

/// What the nodes have of a pending file.
pub(super) enum Survey {
    Found(NodeId, FileVersion),
    AllLack,
    /// Why it is unknown whether a replica has it, or will.
    Unknown(String),
}

struct FileResponder(Weak<BackgroundRestore>);

impl Responder for FileResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let restore = self
                .0
                .upgrade()
                .ok_or_else(|| unavailable("it is stopping"))?;
            let request = serde_json::from_slice(&request).map_err(invalid_message)?;
            run_blocking(move || restore.respond_to_file_request(&request)).await?
        })
    }
}

pub(super) fn respond_to_peers(restore: &Arc<BackgroundRestore>) {
    let responder = Arc::new(FileResponder(Arc::downgrade(restore)));
    (restore.replication.coordinator()).register_peer_request_handler(REQUEST, responder);
}

fn unavailable(reason: &str) -> Failure {
    Failure::unavailable(reason, CHECK_INTERVAL)
}

fn invalid_message(error: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("a message about a day file is invalid: {error}"))
}

fn file_of_day(shard: &Shard, day: i64) -> Option<DayFileHandle> {
    (shard.day_file_handles().into_iter()).find(|file| file.day() == day)
}

impl BackgroundRestore {
    fn respond_to_file_request(&self, request: &Request) -> Result<Vec<u8>, Failure> {
        let (shards, day) = (self.replication.ready_shard_storage(), request.day);
        let replica = shards.iter().find(|it| it.id().0 == request.shard);
        let response = match (replica.and_then(|it| file_of_day(it, day)), request.part) {
            (Some(file), Some(part)) => {
                let bytes = file.read_or_download_part(part);
                return bytes.map_err(|error| unavailable(&error.to_string()));
            }
            (None, Some(_)) => return Err(unavailable("it no longer has the file")),
            (Some(file), None) => {
                let FileVersion {
                    id,
                    sequence,
                    inherited,
                } = file.version();
                Response::Has(id.hash, id.size, sequence, inherited.map(|it| it.0))
            }
            (None, None) => Response::Lacks {
                placement: self.confirm_lack(request)?,
            },
        };
        serde_json::to_vec(&response).map_err(invalid_message)
    }

    /// Returns the placement of replicas, unless one on this node has the file or may get it. During a
    /// split, that may be a replica of the parent or of a child.
    fn confirm_lack(&self, request: &Request) -> Result<u64, Failure> {
        let ready = || (self.replication).placement_and_installs_if_replicas_are_ready();
        let before = ready()?;
        for shard in self.replication.ready_shard_storage() {
            if KeyRange::of(&shard, &self.replication)
                .is_ok_and(|keys| !keys.overlaps(request.keys))
            {
                continue;
            }
            // In this order, a file that is being installed cannot slip through.
            let mut pending = shard.pending_day_files().into_iter();
            let may_arrive = pending.any(|(file, _)| {
                file.day() == request.day && !self.downloads.lock().is_missing(file.whole_id())
            });
            if may_arrive || file_of_day(&shard, request.day).is_some() {
                return Err(unavailable("it may still get the file"));
            }
        }
        match ready()? == before {
            true => Ok(before.0),
            false => Err(unavailable("its replicas are moving")),
        }
    }

    async fn send_file_request(
        &self,
        node: NodeId,
        pending: &PendingFile,
        part: Option<u64>,
    ) -> Result<Vec<u8>, Failure> {
        let request = Request {
            shard: pending.shard.id().0,
            keys: KeyRange::of(&pending.shard, &self.replication)?,
            day: pending.file.day(),
            part,
        };
        let request = serde_json::to_vec(&request).map_err(invalid_message)?;
        let coordinator = self.replication.coordinator();
        coordinator
            .send_request_to_node(node, REQUEST, request)
            .await
    }

    pub(super) async fn survey_nodes(&self, pending: &PendingFile) -> Result<Survey, Failure> {
        let query = async |(node, name): (NodeId, String)| {
            let response = self.send_file_request(node, pending, None).await;
            let response = response
                .and_then(|it| serde_json::from_slice::<Response>(&it).map_err(invalid_message));
            (
                node,
                response.map_err(|failure| format!("node {name}: {}", failure.message)),
            )
        };
        let nodes = self.replication.storage_members()?;
        let (mut survey, mut placements) = (Survey::AllLack, Vec::new());
        for (node, response) in join_all(Vec::from_iter(nodes.into_iter().map(query))).await {
            match response {
                Ok(Response::Has(hash, size, sequence, inherited)) => {
                    let (id, inherited) = (FileId { hash, size }, inherited.map(ShardId));
                    return Ok(Survey::Found(
                        node,
                        FileVersion {
                            id,
                            sequence,
                            inherited,
                        },
                    ));
                }
                Ok(Response::Lacks { placement }) => placements.push(placement),
                Err(reason) => survey = Survey::Unknown(reason),
            }
        }
        placements.dedup();
        Ok(match placements.len() {
            0 | 1 => survey,
            _ => Survey::Unknown("replicas are moving".to_owned()),
        })
    }

    /// Stages the file `id` of `node`, and verifies it.
    pub(super) async fn stage_from_peer(
        &self,
        (node, id): (NodeId, FileId),
        pending: &PendingFile,
        staging: &Staging,
    ) -> Result<(), Failure> {
        let mut offset = 0;
        for part in 0..id.size.div_ceil(PART_BYTES) {
            let bytes = self.send_file_request(node, pending, Some(part)).await?;
            let (staging, start) = (Arc::clone(staging), offset);
            offset += bytes.len() as u64;
            run_blocking(move || staging.lock().receive_day_file_bytes(id, start, &bytes))
                .await??;
        }
        match staging.lock().has_complete_day_file(id) {
            true => Ok(()),
            false => Err(unavailable(
                "another replica has changed the file while sending it",
            )),
        }
    }
}

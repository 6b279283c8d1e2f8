//! The gRPC server side: passes the calls of an authenticated peer to a [`PeerService`] and returns
//! its responses.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use model::seam::{BoxFuture, QueryBudget, SelectRequest, SeriesData, SeriesSource};
use model::{Code, Failure, Labels, ShardId};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::codec::{batch, report, series, status};
use crate::identity::Identity;
use crate::rate_limit::RateLimiter;
use crate::remote::{decode_replica_freshness_requirement, select_request_from_rpc_selector};
use crate::service::{AdmissionKind, PeerService, ReadRejection};
use crate::wire;
use crate::wire::peer_server::Peer;

/// The maximum number of concurrent calls per stream. At the limit, no further frames are read.
const MAX_CONCURRENT_CALLS: usize = 1024;
/// The approximate maximum size of a response frame, in bytes.
const FRAME_BYTES: usize = 1 << 20;
/// The approximate size of one part of a streamed response, in bytes.
const PART_BYTES: usize = 128 << 10;
/// The number of parts of a streamed response that are buffered ahead of a slow reader.
const PARTS_AHEAD: usize = 2;

/// Serves the gRPC calls of one connection.
pub(crate) struct GrpcHandler {
    pub(crate) service: Arc<dyn PeerService>,
    /// The authenticated identity of the peer.
    pub(crate) peer: Identity,
    pub(crate) snapshot_rate_limiter: Arc<RateLimiter>,
}

type PartStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for GrpcHandler {
    type ExchangeStream = ReceiverStream<Result<wire::ResponseFrame, Status>>;
    type SelectStream = PartStream<wire::SeriesPart>;
    type SnapshotStream = PartStream<wire::SnapshotPart>;
    type FragmentStream = PartStream<wire::FragmentPart>;

    async fn exchange(
        &self,
        request: Request<Streaming<wire::CallFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (sender, responses) = mpsc::channel(1);
        let service = Arc::clone(&self.service);
        let peer = self.peer.clone();
        tokio::runtime::Handle::current().spawn(serve_multiplexed_peer_rpcs(
            service,
            peer,
            request.into_inner(),
            sender,
        ));
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn select(
        &self,
        request: Request<wire::SelectRequest>,
    ) -> Result<Response<Self::SelectStream>, Status> {
        self.check_peer_is_member()?;
        let request = request.into_inner();
        let select = parse_selector(request.selector, &*self.service)?;
        let source = self.open_shard_replica_for_reading(request.replica).await?;

        let (sender, parts) = mpsc::channel(PARTS_AHEAD);
        // When the response stream is dropped, the running select stops at its next cancellation
        // check.
        let guard = CancelOnDrop(Arc::clone(&select.budget));
        tokio::task::spawn_blocking(move || {
            if let Err(failure) = stream_selected_series_to_peer(source.as_ref(), &select, &sender)
            {
                // Sending the error status fails if the reading peer has disconnected, which is
                // harmless.
                let _ = sender.blocking_send(Err(status::to_grpc_status(&failure)));
            }
        });

        let guarded = ReceiverStream::new(parts).map(move |part| {
            let _ = &guard;
            part
        });
        Ok(Response::new(Box::pin(guarded)))
    }

    async fn look(
        &self,
        request: Request<wire::LookupRequest>,
    ) -> Result<Response<wire::LookupResponse>, Status> {
        self.check_peer_is_member()?;
        let wire::LookupRequest {
            replica,
            selector: selected,
            kind,
            name,
            limit,
        } = request.into_inner();
        let kind = wire::LookupKind::try_from(kind).unwrap_or(wire::LookupKind::Unknown);
        let select = parse_selector(selected, &*self.service)?;
        let source = self.open_shard_replica_for_reading(replica).await?;

        let guard = CancelOnDrop(Arc::clone(&select.budget));
        let result = tokio::task::spawn_blocking(move || {
            execute_label_or_metadata_lookup(source.as_ref(), &select, kind, &name, limit)
        })
        .await;
        drop(guard);
        match result {
            Ok(Ok(response)) => Ok(Response::new(response)),
            Ok(Err(failure)) => Err(status::to_grpc_status(&failure)),
            Err(error) => Err(internal_error_status(format!(
                "reading labels ended early: {error}"
            ))),
        }
    }

    async fn fragment(
        &self,
        request: Request<wire::FragmentRequest>,
    ) -> Result<Response<Self::FragmentStream>, Status> {
        self.check_peer_is_member()?;
        let partial = self
            .service
            .evaluate_query_fragment(self.peer.node, request.into_inner().fragment)
            .await;
        let mut rest = Bytes::from(partial.map_err(|failure| status::to_grpc_status(&failure))?);
        // Send the fragment's result in parts, because raw series can exceed the gRPC message size
        // limit.
        let part = move || {
            let bytes = rest.split_to(rest.len().min(PART_BYTES));
            (!bytes.is_empty()).then_some(Ok(wire::FragmentPart { bytes }))
        };
        Ok(Response::new(Box::pin(futures::stream::iter(
            std::iter::from_fn(part),
        ))))
    }

    async fn meta(
        &self,
        request: Request<wire::MetaRequest>,
    ) -> Result<Response<wire::MetaResponse>, Status> {
        let result = self
            .service
            .handle_meta_request(&self.peer, request.into_inner().body)
            .await;
        let body = result
            .map_err(|failure| status::to_grpc_status(&failure))?
            .into();
        Ok(Response::new(wire::MetaResponse { body }))
    }

    async fn snapshot(
        &self,
        request: Request<wire::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.check_peer_is_member()?;
        let what = request.into_inner().descriptor;
        let parts = self.service.open_snapshot(self.peer.node, what).await;
        let parts = parts.map_err(|failure| status::to_grpc_status(&failure))?;

        let (sender, receiver) = mpsc::channel(PARTS_AHEAD);
        tokio::task::spawn_blocking(move || {
            let mut number = 0;
            let mut send_part = |bytes: Vec<u8>| {
                let part = wire::SnapshotPart {
                    number,
                    bytes: bytes.into(),
                };
                number += 1;
                sender.blocking_send(Ok(part)).is_ok()
            };
            if let Err(failure) = parts(&mut send_part) {
                // Sending the error status fails if the peer that fetches the snapshot has
                // disconnected, which is harmless.
                let _ = sender.blocking_send(Err(status::to_grpc_status(&failure)));
            }
        });

        let rate_limiter = Arc::clone(&self.snapshot_rate_limiter);
        let throttled = ReceiverStream::new(receiver).then(move |part| {
            let rate_limiter = Arc::clone(&rate_limiter);
            async move {
                if let Ok(part) = &part {
                    rate_limiter.wait_to_send(part.bytes.len()).await;
                }
                part
            }
        });
        Ok(Response::new(Box::pin(throttled)))
    }
}

impl GrpcHandler {
    fn check_peer_is_member(&self) -> Result<(), Status> {
        self.service
            .authorize_peer_call(self.peer.node, AdmissionKind::Data)
            .map_err(|failure| status::to_grpc_status(&failure))
    }

    async fn open_shard_replica_for_reading(
        &self,
        replica: Option<wire::Replica>,
    ) -> Result<Arc<dyn SeriesSource>, Status> {
        let replica =
            replica.ok_or_else(|| invalid_argument_status("the request names no replica"))?;
        let source = self
            .service
            .wait_for_replica(
                ShardId(replica.shard),
                decode_replica_freshness_requirement(&replica),
            )
            .await;
        source.map_err(|failure| status::to_grpc_status(&failure))
    }
}

struct CancelOnDrop(Arc<QueryBudget>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

fn invalid_argument_status(message: &str) -> Status {
    status::to_grpc_status(&Failure::invalid(message))
}

fn internal_error_status(message: impl Into<String>) -> Status {
    status::to_grpc_status(&Failure::internal(message))
}

fn parse_selector(
    selector: Option<wire::Selector>,
    service: &dyn PeerService,
) -> Result<SelectRequest, Status> {
    let selector =
        selector.ok_or_else(|| invalid_argument_status("the request has no selector"))?;
    select_request_from_rpc_selector(selector, service)
        .map_err(|failure| status::to_grpc_status(&failure))
}

fn stream_selected_series_to_peer(
    source: &dyn SeriesSource,
    select: &SelectRequest,
    parts: &mpsc::Sender<Result<wire::SeriesPart, Status>>,
) -> Result<(), Failure> {
    let disconnected = || Failure::new(Code::Cancelled, "the reader of a select disconnected");
    let mut series = source.select(select)?;
    let mut data = SeriesData::default();
    let mut part = Vec::with_capacity(PART_BYTES + PART_BYTES / 4);

    while series.next_series(&mut data)? {
        let mut from = Some(0);
        while let Some(start) = from {
            from = series::encode_series_record(&data, start, &mut part);
            if part.len() >= PART_BYTES {
                let full =
                    std::mem::replace(&mut part, Vec::with_capacity(PART_BYTES + PART_BYTES / 4));
                parts
                    .blocking_send(Ok(wire::SeriesPart {
                        series: full.into(),
                    }))
                    .map_err(|_| disconnected())?;
            }
        }
    }

    if !part.is_empty() {
        parts
            .blocking_send(Ok(wire::SeriesPart {
                series: part.into(),
            }))
            .map_err(|_| disconnected())?;
    }
    Ok(())
}

fn execute_label_or_metadata_lookup(
    source: &dyn SeriesSource,
    select: &SelectRequest,
    kind: wire::LookupKind,
    name: &str,
    limit: u64,
) -> Result<wire::LookupResponse, Failure> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut response = wire::LookupResponse::default();

    match kind {
        wire::LookupKind::LabelNames => response.texts = source.label_names(select, limit)?,
        wire::LookupKind::LabelValues => {
            response.texts = source.label_values(select, name, limit)?
        }
        wire::LookupKind::Series => {
            let series = source.series(select, limit)?;
            response.label_sets = series
                .iter()
                .map(|labels| Bytes::copy_from_slice(labels.as_bytes()))
                .collect();
        }
        wire::LookupKind::Metadata => {
            let family = (!name.is_empty()).then_some(name);
            let metadata = source.metadata(&select.tenant, family)?.into_iter();
            response.metadata = metadata
                .map(|entry| wire::Metadata {
                    family: entry.family,
                    kind: entry.kind as u32,
                    help: entry.help,
                    unit: entry.unit,
                })
                .collect();
        }
        wire::LookupKind::Exemplars => {
            let bytes = |labels: &Labels| Bytes::copy_from_slice(labels.as_bytes());
            let exemplars =
                source
                    .exemplars(select)?
                    .into_iter()
                    .map(|series| wire::SeriesExemplars {
                        labels: bytes(&series.labels),
                        exemplars: series
                            .exemplars
                            .iter()
                            .map(|e| wire::Exemplar {
                                labels: bytes(&e.labels),
                                value: e.value,
                                timestamp: e.timestamp,
                            })
                            .collect(),
                    });
            response.exemplars = exemplars.collect();
        }
        wire::LookupKind::Unknown => {
            return Err(Failure::new(Code::Unimplemented, "unsupported lookup type"));
        }
    }
    Ok(response)
}

/// Executes the calls of one stream concurrently, and sends each response as soon as it is ready.
async fn serve_multiplexed_peer_rpcs(
    service: Arc<dyn PeerService>,
    peer: Identity,
    mut calls: Streaming<wire::CallFrame>,
    responses: mpsc::Sender<Result<wire::ResponseFrame, Status>>,
) {
    let mut running: FuturesUnordered<BoxFuture<'_, wire::CallResponse>> = FuturesUnordered::new();
    let mut outbox: Vec<wire::CallResponse> = Vec::new();

    loop {
        tokio::select! {
            biased;
            Some(response) = running.next(), if !running.is_empty() => {
                outbox.push(response);
                while let Some(Some(response)) = running.next().now_or_never() {
                    outbox.push(response);
                }
            }
            permit = responses.reserve(), if !outbox.is_empty() => match permit {
                Ok(permit) => permit.send(Ok(drain_rpc_responses_into_frame(&mut outbox))),
                // The caller has disconnected. Returning cancels its running calls.
                Err(_) => return,
            },
            frame = calls.message(), if running.len() < MAX_CONCURRENT_CALLS => match frame {
                Ok(Some(frame)) => {
                    for call in frame.calls {
                        running.push(dispatch_peer_rpc(service.as_ref(), &peer, call));
                    }
                }
                Ok(None) => return,
                Err(status) => {
                    tracing::debug!(peer = service.node_name(peer.node), %status, "a peer's call stream ended");
                    return;
                }
            },
        }
    }
}

fn drain_rpc_responses_into_frame(outbox: &mut Vec<wire::CallResponse>) -> wire::ResponseFrame {
    let mut bytes = 0;
    let fitting = outbox.iter().take_while(|response| {
        let is_first = bytes == 0;
        bytes += response.body.len() + 64;
        is_first || bytes <= FRAME_BYTES
    });
    let count = fitting.count();
    wire::ResponseFrame {
        responses: outbox.drain(..count).collect(),
    }
}

fn dispatch_peer_rpc<'a>(
    service: &'a dyn PeerService,
    peer: &'a Identity,
    call: wire::Call,
) -> BoxFuture<'a, wire::CallResponse> {
    let wire::Call {
        id,
        kind,
        group,
        body,
        limit_ms,
        origin,
    } = call;
    let timeout = Duration::from_millis(limit_ms.into());
    Box::pin(async move {
        let work = async {
            let kind = wire::Kind::try_from(kind);
            service.authorize_peer_call(
                peer.node,
                if kind == Ok(wire::Kind::Raft) {
                    AdmissionKind::Raft
                } else {
                    AdmissionKind::Data
                },
            )?;
            match kind {
                Ok(wire::Kind::Raft) => service
                    .handle_raft_message(peer.node, group, body)
                    .await
                    .map(Bytes::from),
                Ok(wire::Kind::Write) => {
                    handle_shard_write_rpc(service, peer, group, &body, origin, timeout).await
                }
                Ok(wire::Kind::ReadIndex) => handle_raft_read_index_rpc(service, body).await,
                Ok(wire::Kind::Unknown) | Err(_) => {
                    Err(Failure::new(Code::Unimplemented, "unsupported call type"))
                }
            }
        };

        // Enforce the caller's timeout, after which it no longer waits for the response.
        let timed_out = || Err(Failure::new(Code::Timeout, "call deadline exceeded"));
        let result = tokio::time::timeout(timeout, work)
            .await
            .unwrap_or_else(|_| timed_out());
        match result {
            Ok(body) => wire::CallResponse {
                id,
                body,
                failure: None,
            },
            Err(failure) => wire::CallResponse {
                id,
                body: Bytes::new(),
                failure: Some(status::failure_to_proto(&failure)),
            },
        }
    })
}

async fn handle_shard_write_rpc(
    service: &dyn PeerService,
    peer: &Identity,
    shard: u64,
    body: &[u8],
    origin: u32,
    timeout: Duration,
) -> Result<Bytes, Failure> {
    let shard = u32::try_from(shard).map_err(|_| Failure::invalid("there is no such shard"))?;
    let mut batch =
        batch::decode_shard_batch(body).map_err(|error| Failure::invalid(error.to_string()))?;
    batch.origin = batch::decode_write_origin(origin);
    let written = service
        .write_batch(peer.node, ShardId(shard), batch, timeout)
        .await;
    Ok(report::encode_shard_write_response(&written).into())
}

async fn handle_raft_read_index_rpc(
    service: &dyn PeerService,
    body: Bytes,
) -> Result<Bytes, Failure> {
    let request = wire::ReadIndexRequest::decode(body)
        .map_err(|error| Failure::invalid(format!("read index request: {error}")))?;
    let indexes = service
        .raft_read_indexes(request.shards.into_iter().map(ShardId).collect())
        .await;
    let indexes = indexes.into_iter().map(|index| match index {
        Ok(index) => wire::ReadIndex {
            index: index.0,
            ..Default::default()
        },
        Err(ReadRejection::NotLeader(leader)) => wire::ReadIndex {
            not_leader: true,
            leader: leader.map_or(0, |node| node.0),
            ..Default::default()
        },
        Err(ReadRejection::Failed(failure)) => wire::ReadIndex {
            failure: Some(status::failure_to_proto(&failure)),
            ..Default::default()
        },
    });
    Ok(wire::ReadIndexResponse {
        indexes: indexes.collect(),
    }
    .encode_to_vec()
    .into())
}

//! Remote replicas of a shard as a source of series.
//!
//! Requests are hedged: one replica is queried first, and if it fails or is slow to respond, the
//! next one is queried too. The first to respond serves the whole call. Async tasks make the RPCs
//! while the query's thread waits. A select prefetches a few response messages, whose bytes count
//! towards the query's memory until they are decoded. Cancelling the query or dropping the iterator
//! stops the remote work.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use model::seam::{
    Projection, QueryBudget, QueryLimits, SelectRequest, SeriesData, SeriesExemplars, SeriesIter,
    SeriesSource,
};
use model::{
    Code, Exemplar, Failure, Labels, LogIndex, MatchOp, Matcher, MetricKind, MetricMetadata,
    NodeId, ShardId, TenantId, TimeRange,
};
use tokio::sync::{mpsc, oneshot};

use crate::codec::batch::decode_labels;
use crate::codec::{Malformed, series};
use crate::error::PeerError;
use crate::peers::{Peers, status_to_peer_error};
use crate::service::ReadRequirement;
use crate::wire;

/// The number of streamed response messages that a select on a remote replica reads ahead of its
/// consumer.
const PARTS_AHEAD: usize = 2;
/// How often a waiting call checks whether its query was stopped.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait for a replica's response before querying another replica as well.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// A series source that reads a shard from its replicas on other nodes.
#[derive(Clone, Debug)]
pub struct RemoteReplica {
    peers: Arc<Peers>,
    nodes: Arc<[NodeId]>,
    shard: ShardId,
    requirement: ReadRequirement,
    /// The maximum wait for the start of a streamed response, and between two of its messages.
    idle_timeout: Duration,
}

impl RemoteReplica {
    /// Creates a reader for the replicas of `shard` on `nodes` (at least one, in order of
    /// preference). A replica is read once it meets `requirement`.
    ///
    /// Nothing is sent before the first call, and a call fails if nothing is received for
    /// `idle_timeout`. The methods block, so they must not be called from async tasks.
    pub fn new(
        peers: Arc<Peers>,
        nodes: &[NodeId],
        shard: ShardId,
        requirement: ReadRequirement,
        idle_timeout: Duration,
    ) -> Self {
        Self {
            peers,
            nodes: nodes.into(),
            shard,
            requirement,
            idle_timeout,
        }
    }

    /// Sends a request to the nodes in order, adding the next node after a failure or after
    /// [`HEDGE_DELAY`]. Returns the first successful response and its node.
    async fn send_hedged_request<T, F>(
        &self,
        send_request: impl Fn(NodeId) -> F,
    ) -> Result<(NodeId, T), Failure>
    where
        F: Future<Output = Result<T, PeerError>>,
    {
        let start_request = |node| send_request(node).map(move |response| (node, response));
        let mut remaining = self.nodes.iter().copied();
        let mut in_flight = FuturesUnordered::new();
        let mut failure = Failure::unavailable(
            format!("shard {} has no replica", self.shard),
            CANCEL_POLL_INTERVAL,
        );

        loop {
            if in_flight.is_empty() {
                let Some(node) = remaining.next() else {
                    return Err(failure);
                };
                in_flight.push(start_request(node));
            }
            tokio::select! {
                Some((node, response)) = in_flight.next() => match response {
                    Ok(response) => return Ok((node, response)),
                    Err(error) => failure = error.into(),
                },
                () = tokio::time::sleep(HEDGE_DELAY), if remaining.len() > 0 => if let Some(node) = remaining.next() {
                    in_flight.push(start_request(node));
                },
            }
        }
    }

    fn malformed_response_failure(&self, what: Malformed) -> Failure {
        let nodes = self
            .nodes
            .iter()
            .map(|node| self.peers.describe_peer(*node))
            .collect::<Vec<_>>()
            .join(" or ");
        PeerError::Malformed { peer: nodes, what }.into()
    }

    fn to_wire_replica(&self) -> wire::Replica {
        let (applied, max_staleness_ms) = match self.requirement {
            ReadRequirement::Applied(LogIndex(index)) => (index, 0),
            ReadRequirement::MaxStaleness(age) => {
                (0, u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1))
            }
        };
        wire::Replica {
            shard: self.shard.0,
            applied,
            max_staleness_ms,
        }
    }

    /// Sends a lookup request and blocks this thread until the response arrives or the query is
    /// stopped.
    fn send_lookup_request_blocking(
        &self,
        selector: wire::Selector,
        budget: &Arc<QueryBudget>,
        kind: wire::LookupKind,
        name: &str,
        limit: usize,
    ) -> Result<wire::LookupResponse, Failure> {
        let request = wire::LookupRequest {
            replica: Some(self.to_wire_replica()),
            selector: Some(selector),
            kind: kind.into(),
            name: name.to_owned(),
            limit: limit as u64,
        };

        let (mut sender, receiver) = oneshot::channel();
        let this = self.clone();
        let task_budget = Arc::clone(budget);
        self.peers.data_runtime().spawn(async move {
            let response = tokio::select! {
                response = this.send_hedged_request(|node| this.peers.send_lookup_rpc(node, request.clone(), this.idle_timeout)) => response.map(|(_, response)| response),
                failure = wait_for_cancellation(&task_budget) => Err(failure),
                () = sender.closed() => return,
            };
            // A send error is ignored, because the caller may have stopped waiting for the
            // response.
            let _ = sender.send(response);
        });

        let response = receiver
            .blocking_recv()
            .unwrap_or_else(|_| Err(Failure::internal("a task of the peer transport ended")))?;

        let text_bytes: usize = response.texts.iter().map(|text| text.len() + 24).sum();
        let label_set_bytes: usize = response.label_sets.iter().map(|set| set.len() + 24).sum();
        let series_bytes = |series: &wire::SeriesExemplars| {
            series.labels.len()
                + series
                    .exemplars
                    .iter()
                    .map(|e| e.labels.len() + 40)
                    .sum::<usize>()
        };
        let exemplar_bytes: usize = response.exemplars.iter().map(series_bytes).sum();
        budget.count_received_bytes((text_bytes + label_set_bytes + exemplar_bytes) as u64);
        Ok(response)
    }
}

/// Waits until the query's budget check fails, for example on cancellation, and returns that
/// failure.
async fn wait_for_cancellation(budget: &QueryBudget) -> Failure {
    loop {
        if let Err(failure) = budget.check_cancellation_and_limits() {
            return failure;
        }
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
}

impl SeriesSource for RemoteReplica {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        request.budget.check_cancellation_and_limits()?;
        let call = wire::SelectRequest {
            replica: Some(self.to_wire_replica()),
            selector: Some(select_request_to_rpc_selector(request)),
        };
        let (sender, parts) = mpsc::channel(PARTS_AHEAD);
        let budget = Arc::clone(&request.budget);
        self.peers
            .data_runtime()
            .spawn(prefetch_remote_select_responses(
                self.clone(),
                call,
                Arc::clone(&budget),
                sender,
            ));
        Ok(Box::new(RemoteSeries {
            replica: self,
            budget,
            parts,
            part: Bytes::new(),
            is_finished: false,
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let response = self.send_lookup_request_blocking(
            select_request_to_rpc_selector(request),
            &request.budget,
            wire::LookupKind::Series,
            "",
            limit,
        )?;
        let sets = response.label_sets.iter().map(|set| decode_labels(set));
        sets.collect::<Result<_, _>>()
            .map_err(|error| self.malformed_response_failure(error))
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        Ok(self
            .send_lookup_request_blocking(
                select_request_to_rpc_selector(request),
                &request.budget,
                wire::LookupKind::LabelNames,
                "",
                limit,
            )?
            .texts)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        Ok(self
            .send_lookup_request_blocking(
                select_request_to_rpc_selector(request),
                &request.budget,
                wire::LookupKind::LabelValues,
                name,
                limit,
            )?
            .texts)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let response = self.send_lookup_request_blocking(
            select_request_to_rpc_selector(request),
            &request.budget,
            wire::LookupKind::Exemplars,
            "",
            0,
        )?;
        let decode_exemplar = |e: wire::Exemplar| -> Result<Exemplar, Malformed> {
            Ok(Exemplar {
                labels: decode_labels(&e.labels)?,
                value: e.value,
                timestamp: e.timestamp,
            })
        };
        let decode_series = |series: wire::SeriesExemplars| -> Result<SeriesExemplars, Malformed> {
            let exemplars = series
                .exemplars
                .into_iter()
                .map(decode_exemplar)
                .collect::<Result<_, _>>()?;
            Ok(SeriesExemplars {
                labels: decode_labels(&series.labels)?,
                exemplars,
            })
        };
        let decoded = response
            .exemplars
            .into_iter()
            .map(decode_series)
            .collect::<Result<_, _>>();
        decoded.map_err(|error| self.malformed_response_failure(error))
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        let selector = wire::Selector {
            tenant: tenant.as_str().to_owned(),
            after: i64::MIN,
            until: i64::MAX,
            ..Default::default()
        };
        let budget = QueryBudget::unlimited();
        let response = self.send_lookup_request_blocking(
            selector,
            &budget,
            wire::LookupKind::Metadata,
            family.unwrap_or_default(),
            0,
        )?;

        let metadata = response.metadata.into_iter().map(|entry| MetricMetadata {
            family: entry.family,
            kind: MetricKind::from_number(entry.kind.into()),
            help: entry.help,
            unit: entry.unit,
        });
        Ok(metadata.collect())
    }
}

/// Forwards the streamed response messages of a select on a remote replica to the `parts` channel
/// until the stream ends or fails, or the receiver is dropped.
async fn prefetch_remote_select_responses(
    replica: RemoteReplica,
    call: wire::SelectRequest,
    budget: Arc<QueryBudget>,
    parts: mpsc::Sender<Result<Bytes, Failure>>,
) {
    let read = async {
        // For request hedging, a replica has responded once it has sent its first message or ended
        // the stream.
        let start_select = |node| {
            let peers = &replica.peers;
            let call = call.clone();
            async move {
                let mut stream = peers
                    .start_series_select_rpc(node, call, replica.idle_timeout)
                    .await?;
                let peer = peers.describe_peer(node);
                let timed_out = || PeerError::Timeout {
                    peer: peer.clone(),
                    after: replica.idle_timeout,
                };
                let part = tokio::time::timeout(replica.idle_timeout, stream.message())
                    .await
                    .map_err(|_| timed_out())?;
                Ok((
                    part.map_err(|status| status_to_peer_error(&status, peer.clone()))?,
                    stream,
                ))
            }
        };

        let (node, (mut next, mut stream)) = replica.send_hedged_request(start_select).await?;
        let peer = replica.peers.describe_peer(node);
        while let Some(part) = next {
            let len = part.series.len() as u64;
            budget.count_received_bytes(len);
            if let Err(failure) = budget.charge_memory(len) {
                budget.release_memory(len);
                return Err(failure);
            }
            if parts.send(Ok(part.series)).await.is_err() {
                budget.release_memory(len);
                return Ok(());
            }

            let timed_out = || PeerError::Timeout {
                peer: peer.clone(),
                after: replica.idle_timeout,
            };
            let part = tokio::time::timeout(replica.idle_timeout, stream.message())
                .await
                .map_err(|_| timed_out())?;
            next = part.map_err(|status| status_to_peer_error(&status, peer.clone()))?;
        }
        Ok(())
    };

    let result: Result<(), Failure> = tokio::select! {
        result = read => result,
        failure = wait_for_cancellation(&budget) => Err(failure),
        () = parts.closed() => return,
    };
    if let Err(failure) = result {
        // A send error is ignored, because the series iterator may have been dropped.
        let _ = parts.send(Err(failure)).await;
    }
}

/// An iterator that decodes the series of a remote select as its parts arrive.
struct RemoteSeries<'a> {
    replica: &'a RemoteReplica,
    budget: Arc<QueryBudget>,
    parts: mpsc::Receiver<Result<Bytes, Failure>>,
    part: Bytes,
    is_finished: bool,
}

impl SeriesIter for RemoteSeries<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let mut is_continuation = false;
        out.clear();
        loop {
            if !self.part.is_empty() {
                let mut remaining: &[u8] = &self.part;
                let is_complete =
                    series::decode_series_records(&mut remaining, is_continuation, out);
                let used = self.part.len() - remaining.len();
                let _ = self.part.split_to(used);
                self.budget.release_memory(used as u64);
                if is_complete.map_err(|error| self.replica.malformed_response_failure(error))? {
                    return Ok(true);
                }
                is_continuation = true;
            }

            if self.is_finished {
                return Ok(false);
            }
            self.budget.check_cancellation_and_limits()?;
            match self.parts.blocking_recv() {
                Some(Ok(part)) => self.part = part,
                Some(Err(failure)) => {
                    self.is_finished = true;
                    return Err(failure);
                }
                None => {
                    self.is_finished = true;
                    if is_continuation {
                        let error = Malformed("a select ended in the middle of a series");
                        return Err(self.replica.malformed_response_failure(error));
                    }
                    return Ok(false);
                }
            }
        }
    }
}

impl Drop for RemoteSeries<'_> {
    fn drop(&mut self) {
        self.parts.close();
        let mut unread_bytes = self.part.len() as u64;
        while let Ok(Ok(part)) = self.parts.try_recv() {
            unread_bytes += part.len() as u64;
        }
        self.budget.release_memory(unread_bytes);
    }
}

fn select_request_to_rpc_selector(request: &SelectRequest) -> wire::Selector {
    let matchers = request.matchers.iter().map(|matcher| wire::Matcher {
        name: matcher.name().to_owned(),
        op: match matcher.match_op() {
            MatchOp::Equal => 0,
            MatchOp::NotEqual => 1,
            MatchOp::Regex => 2,
            MatchOp::NotRegex => 3,
        },
        value: matcher.value().to_owned(),
    });

    wire::Selector {
        tenant: request.tenant.as_str().to_owned(),
        matchers: matchers.collect(),
        after: request.range.after,
        until: request.range.until,
        memory_limit: request.budget.limits().memory_bytes,
        is_rule: request.budget.limits().is_rule,
    }
}

/// Converts a wire selector to a select request, with a budget from `service`.
pub(crate) fn select_request_from_rpc_selector(
    selector: wire::Selector,
    service: &dyn crate::PeerService,
) -> Result<SelectRequest, Failure> {
    let tenant = TenantId::new(&selector.tenant).map_err(Failure::invalid)?;
    let mut matchers = Vec::with_capacity(selector.matchers.len());
    for wire::Matcher { name, op, value } in selector.matchers {
        let op = match op {
            0 => MatchOp::Equal,
            1 => MatchOp::NotEqual,
            2 => MatchOp::Regex,
            3 => MatchOp::NotRegex,
            _ => {
                return Err(Failure::new(
                    Code::Unimplemented,
                    format!("unsupported matcher type {op}"),
                ));
            }
        };
        let matcher =
            Matcher::new(name, op, value).map_err(|error| Failure::invalid(error.to_string()))?;
        matchers.push(matcher);
    }

    let limits = QueryLimits {
        is_rule: selector.is_rule,
        ..QueryLimits::from_memory_limit(selector.memory_limit)
    };
    Ok(SelectRequest {
        budget: service.query_budget_for_peer_read(&tenant, limits),
        tenant,
        matchers,
        range: TimeRange {
            after: selector.after,
            until: selector.until,
        },
    })
}

/// Decodes the read requirement from a request for a replica.
pub(crate) fn decode_replica_freshness_requirement(replica: &wire::Replica) -> ReadRequirement {
    match replica.max_staleness_ms {
        0 => ReadRequirement::Applied(LogIndex(replica.applied)),
        age => ReadRequirement::MaxStaleness(Duration::from_millis(age)),
    }
}

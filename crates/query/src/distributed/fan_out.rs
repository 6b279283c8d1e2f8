//! Distributed queries: sends fragments to the nodes that hold the series, merges their results,
//! and evaluates the rest locally. The local shards are treated like any other node's.
//!
//! If a node cannot respond (no leader, a different shard map), its shards are reassigned and
//! retried within the deadline. Shards that are still missing cause an error that names them, never
//! a partial result. Pushdown planning is in `engine::distribute`, the transport behind
//! `ShardReader`, and single-node queries in `frontend.rs`.

mod region_join;
mod regions;
mod rounds;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::distribute::{Fragment, Part, Partial, Pushdown};
use engine::{EvalContext, EvalResult, StepCounts};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::seam::{QueryBudget, ReadLevel, SelectRequest, ShardReader};
use model::{Backoff, Epoch, Failure, Matcher, NodeId, ShardId, StepGrid, TenantId, TimeRange};
use parking_lot::Mutex;
use promql::ast::Expr;
use tokio::time::Instant;

pub(crate) use self::regions::is_cross_region_reader;
use self::rounds::Rounds;
use super::lookup::{Lookup, LookupRequest, LookupResponse};
use super::snapshot;
use super::union::ShardUnion;
use crate::error::QueryError;
use crate::federation::foreign::Store;
use crate::federation::missing_regions::{MissingRegions, Warnings};
use crate::federation::region_label::RegionLabelledSource;
use crate::memory::Account;
use crate::metrics::Metrics;
use crate::scheduler::pool::{Permit, PermitPool};
use crate::stats::NetworkStats;

/// A node (`None` = the local one) and the shards that it serves.
pub(crate) type NodeShards = (Option<NodeId>, Vec<ShardId>);

/// The frontend state and limits that one distributed query uses.
pub(crate) struct FanOut<'f> {
    pub(crate) reader: &'f dyn ShardReader,
    /// Concurrency permits for evaluating the part of the query that reads this node's shards.
    pub(crate) fragment_pool: &'f PermitPool,
    /// Permits for merging the partial results and evaluating the rest of the query on this node.
    pub(crate) root_pool: &'f PermitPool,
    pub(crate) metrics: &'f Metrics,
    pub(crate) tenant: &'f TenantId,
    /// The version of the shard map by which the shards were chosen.
    pub(crate) epoch: Epoch,
    pub(crate) level: ReadLevel,
    pub(crate) deadline: Instant,
    pub(crate) budget: &'f Arc<QueryBudget>,
    pub(crate) account: &'f Account,
    /// The name and value of the region label, if one is added to each series on read.
    pub(crate) label: Option<(String, String)>,
    /// Collects the regions that are left out of the result; `None` unless a partial response is
    /// allowed.
    pub(crate) missing_regions: Option<&'f MissingRegions>,
    /// Collects the warnings that regions return with their responses.
    pub(crate) warnings: Option<&'f Warnings>,
    /// The remote metrics store that `reader` queries, if it reads from another server.
    pub(crate) store: Option<&'f Arc<Store>>,
    /// The query time that is left for each region that has responded: its timeout minus the
    /// duration of its requests so far.
    pub(crate) time_left: Mutex<BTreeMap<String, Duration>>,
}

/// Whether all shards in `groups` are served by the local node.
pub(crate) fn are_all_shards_local(groups: &[NodeShards]) -> bool {
    groups.iter().all(|(node, _)| node.is_none())
}

/// Whether a local `read` failed because one of `shards` has since moved to another node, so that
/// they must be located again.
pub(crate) fn failed_due_to_shard_move<T>(
    reader: &dyn ShardReader,
    shards: &[ShardId],
    read: &Result<T, QueryError>,
) -> bool {
    matches!(read, Err(QueryError::Unavailable { .. }))
        && !are_all_shards_local(&reader.group_shards_by_node(shards))
}

/// Whether a `read` that was planned with the shard map of `epoch` has failed, and a shard has been
/// split since, so that it must be planned again.
pub(crate) fn failed_due_to_shard_split<T>(
    reader: &dyn ShardReader,
    epoch: Epoch,
    read: &Result<T, QueryError>,
) -> bool {
    matches!(read, Err(QueryError::Unavailable { .. })) && reader.shard_map_epoch() != epoch
}

fn region_may_duplicate_other_regions_series(
    reader: &dyn ShardReader,
    (_, shards): &NodeShards,
) -> bool {
    shards
        .iter()
        .any(|shard| reader.may_share_series_with_other_shards(*shard))
}

/// Returns the name of the region that `shards` stand for in a query across regions, or `None` for
/// ordinary shards.
pub(crate) fn region_name_of_shards(
    reader: &dyn ShardReader,
    shards: &[ShardId],
) -> Option<String> {
    reader.region_of_shard(*shards.first()?)
}

/// Chooses how much of a query is pushed down to the nodes or regions in `groups` on the first
/// attempt.
pub(crate) fn choose_initial_query_pushdown(
    reader: &dyn ShardReader,
    groups: &[NodeShards],
    overlapping: bool,
) -> Pushdown {
    // Evaluating joins remotely needs an extra round trip, so do it only in queries across regions,
    // where the traffic that it saves is expensive.
    let is_region = |group: &NodeShards| {
        region_name_of_shards(reader, &group.1).is_some()
            && !region_may_duplicate_other_regions_series(reader, group)
    };
    match (overlapping, groups.iter().all(is_region)) {
        (true, _) => Pushdown::Nothing,
        (false, true) => Pushdown::Joins,
        (false, false) => Pushdown::Everything,
    }
}

/// The request that a fan-out sends to each node or region.
#[derive(Clone)]
pub(crate) enum FanOutRequest {
    Parts {
        parts: Arc<[Part]>,
        context: EvalContext,
    },
    Lookup {
        request: LookupRequest,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
    },
}

/// The response of one node or region.
pub(crate) enum FanOutResponse {
    /// The encoded response of a remote node or region, and the ID of the first shard that it
    /// covers, which identifies the sender.
    Encoded(Vec<u8>, ShardId),
    /// The partial result that the local node computed.
    Partial(Partial),
    Lookup(LookupResponse),
}

/// The outcome of a request to one node or region.
enum RequestOutcome {
    Responded {
        response: FanOutResponse,
        /// The number of bytes that were fetched from a third-party store to evaluate the request.
        store_bytes: u64,
    },
    /// The nodes that serve `shards` must be looked up again, and the request retried.
    Retry {
        shards: Vec<ShardId>,
        reason: String,
    },
    /// The region is left out of a partial response.
    Omitted,
}

/// The result of a distributed query, and its network statistics.
pub(crate) struct FanOutResult {
    pub(crate) result: EvalResult,
    pub(crate) network: NetworkStats,
}

impl FanOut<'_> {
    /// Evaluates `expr` over the shards of `groups`. With `overlapping`, a series may have samples
    /// in several shards. Returns `None` if the shard map has changed, in which case the caller
    /// must choose the shards again.
    pub(crate) async fn evaluate_query(
        &self,
        expr: &Expr,
        grid: StepGrid,
        context: &EvalContext,
        groups: Vec<NodeShards>,
        overlapping: bool,
        permit: Permit,
    ) -> Result<Option<FanOutResult>, QueryError> {
        let mut pushdown = choose_initial_query_pushdown(self.reader, &groups, overlapping);
        let network = NetworkStats {
            nodes: groups.len() as u64,
            ..NetworkStats::default()
        };
        let groups = if overlapping {
            split_into_one_request_per_shard(&groups)
        } else {
            groups
        };
        let regions = region_join::RegionMerger::new(self, &groups, expr, grid);
        let (replicated, groups) = groups
            .into_iter()
            .partition(|group| region_may_duplicate_other_regions_series(self.reader, group));

        let mut rounds = Rounds {
            fan_out: self,
            expr,
            grid,
            context,
            groups,
            replicated_groups: replicated,
            regions,
            permit: keep_permit_for_fan_out(self.reader, permit),
            network,
            global_metrics: Default::default(),
        };

        let counts = self.budget.read_counts();
        loop {
            self.budget.restore_read_counts(counts);
            match (rounds.run_query_with_pushdown(pushdown).await?, pushdown) {
                (None, _) => return Ok(None),
                (Some(Ok(result)), _) => {
                    return Ok(Some(FanOutResult {
                        result,
                        network: rounds.network,
                    }));
                }
                (Some(Err(error)), _)
                    if rounds
                        .global_metrics
                        .add_metric_names_from_region_error(&error) => {}
                (Some(Err(_)), Pushdown::Joins) => pushdown = Pushdown::Everything,
                // The distributed evaluation failed. Fetch the raw series and evaluate them
                // locally, so that the reported error is the one that a single evaluation over all
                // series would give.
                (Some(Err(_)), Pushdown::Everything) => pushdown = Pushdown::Nothing,
                (Some(Err(error)), Pushdown::Nothing) => return Err(QueryError::Execution(error)),
            }
            rounds.network.was_reevaluated = true;
        }
    }

    /// Runs a label or metadata lookup on all nodes or regions in `groups` and merges the results.
    /// Returns `None` if the shard map has changed.
    pub(crate) async fn fan_out_label_or_metadata_lookup(
        &self,
        lookup_request: LookupRequest,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        groups: Vec<NodeShards>,
    ) -> Result<Option<LookupResponse>, QueryError> {
        let mut merged = lookup_request.empty_response();
        let request = FanOutRequest::Lookup {
            request: lookup_request,
            selectors,
            range,
            limit,
        };
        let mut network = NetworkStats::default();
        let Some(responses) = self
            .await_with_stall_tracking(self.fan_out_and_collect_responses(
                &request,
                groups,
                &mut network,
            ))
            .await?
        else {
            return Ok(None);
        };

        for response in responses {
            let decoded = match response {
                FanOutResponse::Encoded(bytes, _) => LookupResponse::decode(&bytes)?,
                FanOutResponse::Lookup(response) => response,
                FanOutResponse::Partial(_) => continue,
            };
            merged = merged.merge(decoded, limit);
        }
        Ok(Some(merged))
    }

    /// Sends `request` concurrently to all nodes or regions in `groups`, with retries, and collects
    /// the responses. Returns `None` if the shard map has changed.
    pub(crate) async fn fan_out_and_collect_responses(
        &self,
        request: &FanOutRequest,
        groups: Vec<NodeShards>,
        network: &mut NetworkStats,
    ) -> Result<Option<Vec<FanOutResponse>>, QueryError> {
        let retry_deadline = self
            .deadline
            .min(Instant::now() + self.reader.retry_timeout());
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

        // How the samples of regions that replicate each other are merged depends on the range.
        if groups
            .iter()
            .any(|group| region_may_duplicate_other_regions_series(self.reader, group))
        {
            self.budget.read_versions().record(None);
        }

        // A region that this query has already omitted is not waited for again.
        let omitted_regions = self
            .missing_regions
            .map(MissingRegions::missing_region_names)
            .unwrap_or_default();
        let is_included = |group: &NodeShards| {
            region_name_of_shards(self.reader, &group.1)
                .is_none_or(|name| !omitted_regions.contains(&name))
        };
        let mut pending: FuturesUnordered<_> = groups
            .into_iter()
            .filter(is_included)
            .map(|group| self.send_request_to_node(request, group, Duration::ZERO))
            .collect();

        let mut responses = Vec::new();
        let started = Instant::now();
        while let Some((sent, outcome)) = pending.next().await {
            network.fragments += u64::from(sent > 0);
            network.fragment_bytes += sent;
            match outcome? {
                RequestOutcome::Responded {
                    response,
                    store_bytes,
                } => {
                    if let FanOutResponse::Encoded(bytes, shard) = &response {
                        network.partial_bytes += bytes.len() as u64;
                        if let Some(region) = self.reader.region_of_shard(*shard) {
                            let cost = network.regions.entry(region).or_default();
                            cost.fragment_bytes += sent;
                            cost.partial_bytes += if store_bytes > 0 {
                                store_bytes
                            } else {
                                bytes.len() as u64
                            };
                            cost.waited += started.elapsed();
                        }
                        self.budget.charge_memory(bytes.len() as u64)?;
                    }
                    responses.push(response);
                }
                RequestOutcome::Omitted => {}
                RequestOutcome::Retry { .. } if self.reader.shard_map_epoch() != self.epoch => {
                    return Ok(None);
                }
                RequestOutcome::Retry { shards, reason }
                    if Instant::now() + backoff.delay() >= retry_deadline =>
                {
                    let missing = snapshot::shards_unavailable_error(self.reader, &shards, &reason);
                    match self.missing_regions.filter(|missing_regions| {
                        self.reader.may_omit_shards(
                            &shards,
                            missing_regions.is_partial_response_requested(),
                        )
                    }) {
                        Some(missing_regions) => missing_regions.record_missing_region(
                            region_name_of_shards(self.reader, &shards).unwrap_or_default(),
                            missing.to_string(),
                        ),
                        None => return Err(missing),
                    }
                }
                RequestOutcome::Retry { shards, .. } => {
                    self.metrics.snapshot_retries.inc();
                    network.retries += 1;
                    // Look up the nodes again only for the shards of the failed request. Regrouping
                    // all shards could merge requests that must stay separate, because their shards
                    // overlap.
                    let groups = self.reader.group_shards_by_node(&shards);
                    pending.extend(
                        groups.into_iter().map(|group| {
                            self.send_request_to_node(request, group, backoff.delay())
                        }),
                    );
                    backoff.advance();
                }
            }
        }

        Ok(Some(responses))
    }

    /// Sends `request` to one node or region after `delay`. Returns the number of bytes sent (0 for
    /// the local node) and the outcome.
    async fn send_request_to_node(
        &self,
        request: &FanOutRequest,
        (node, shards): NodeShards,
        delay: Duration,
    ) -> (u64, Result<RequestOutcome, QueryError>) {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let Some(node) = node else {
            return (
                0,
                self.execute_request_on_local_shards(request, &shards).await,
            );
        };

        let started = Instant::now();
        let deadline = self.response_deadline(&shards);
        let time_left = deadline.saturating_duration_since(started);
        let bytes = match self.encode_request(request, &shards, time_left) {
            Ok(bytes) => bytes,
            Err(failure) => return (0, Err(failure.into())),
        };

        let sent = bytes.len() as u64;
        let outcome =
            match tokio::time::timeout_at(deadline, self.reader.run_remote_fragment(node, bytes))
                .await
            {
                Ok(Ok(mut bytes)) => {
                    let store_bytes = self.extract_region_timeout_and_warnings(
                        &shards,
                        &mut bytes,
                        started.elapsed(),
                    );
                    let response = FanOutResponse::Encoded(
                        bytes,
                        shards.first().copied().unwrap_or(ShardId(0)),
                    );
                    Ok(RequestOutcome::Responded {
                        response,
                        store_bytes,
                    })
                }
                Ok(Err(failure)) if snapshot::is_shard_read_failure_retryable(&failure) => {
                    let reason = match region_name_of_shards(self.reader, &shards) {
                        Some(_) => failure.message,
                        None => format!("node {node}: {}", failure.message),
                    };
                    Ok(RequestOutcome::Retry { shards, reason })
                }
                Ok(Err(failure)) => self.handle_request_failure(&shards, failure),
                Err(_) => self.handle_request_timeout(shards),
            };
        (sent, outcome)
    }

    /// Encodes `request` for a node that serves `shards` and has `deadline` to respond.
    pub(crate) fn encode_request(
        &self,
        request: &FanOutRequest,
        shards: &[ShardId],
        deadline: Duration,
    ) -> Result<Vec<u8>, Failure> {
        let tenant = self.tenant.clone();
        let shards = shards.to_vec();
        let epoch = self.epoch;
        match request {
            FanOutRequest::Parts { parts, context } => Ok(Fragment {
                tenant,
                shards,
                epoch,
                read_level: self.level,
                deadline,
                memory_bytes: self.budget.limits().memory_bytes,
                is_rule: self.budget.limits().is_rule,
                counts_series: self.budget.limits().counts_series(),
                reports_versions: self.budget.records_versions(),
                lookback_ms: context.lookback_ms,
                features: context.features,
                step_count_grid: context.step_counts.as_deref().map(StepCounts::step_grid),
                parts: parts.to_vec(),
                extra_label: self.label.clone(),
            }
            .encode()),
            FanOutRequest::Lookup {
                request: lookup_request,
                selectors,
                range,
                limit,
            } => Lookup {
                request: lookup_request.clone(),
                tenant,
                shards,
                epoch,
                read_level: self.level,
                deadline,
                selectors: selectors.clone(),
                range: *range,
                limit: *limit,
                label: self.label.clone(),
            }
            .encode(),
        }
    }

    async fn execute_request_on_local_shards(
        &self,
        request: &FanOutRequest,
        shards: &[ShardId],
    ) -> Result<RequestOutcome, QueryError> {
        let permit = self
            .fragment_pool
            .acquire_permit(self.tenant, self.deadline)
            .await?;
        let snapshots = match snapshot::take_shard_read_snapshots_without_retry(
            self.reader,
            shards,
            self.level,
            self.deadline,
        )
        .await
        {
            Ok(snapshots) => snapshots,
            Err(failure) if snapshot::is_shard_read_failure_retryable(&failure) => {
                return Ok(RequestOutcome::Retry {
                    shards: shards.to_vec(),
                    reason: failure.message,
                });
            }
            Err(failure) => return Err(failure.into()),
        };

        let source = RegionLabelledSource::new(
            Box::new(
                ShardUnion::new(snapshots, false, self.tenant).record_versions_in(self.budget),
            ),
            self.label.clone(),
        );
        let order = shards.first().map_or(0, |shard| shard.0);
        let request = request.clone();
        let tenant = self.tenant.clone();
        let budget = Arc::clone(self.budget);
        let store = self.store.cloned();

        let work = move || match request {
            FanOutRequest::Parts { parts, context } => Ok(FanOutResponse::Partial(
                source.evaluate_pushed_down_subexpressions(
                    &parts,
                    &context,
                    order,
                    store.as_deref(),
                )?,
            )),
            FanOutRequest::Lookup {
                request: lookup_request,
                selectors,
                range,
                limit,
            } => {
                let select_request = |matchers| SelectRequest {
                    tenant: tenant.clone(),
                    matchers,
                    range,
                    budget: Arc::clone(&budget),
                };
                let requests: Vec<SelectRequest> =
                    selectors.into_iter().map(select_request).collect();
                Ok(FanOutResponse::Lookup(
                    lookup_request.look_up_labels_or_metadata(&source, &requests, limit)?,
                ))
            }
        };

        let result = self
            .fragment_pool
            .run_on_compute_thread(permit, self.deadline, self.budget, work)
            .await;
        if failed_due_to_shard_move(self.reader, shards, &result) {
            return Ok(RequestOutcome::Retry {
                shards: shards.to_vec(),
                reason: "a shard has left this node".into(),
            });
        }
        result.map(|response| RequestOutcome::Responded {
            response,
            store_bytes: 0,
        })
    }
}

/// Releases a query's concurrency permit if it may have to wait for a region or for cold storage, so
/// that it does not keep other queries from running.
pub(crate) fn keep_permit_for_fan_out(reader: &dyn ShardReader, permit: Permit) -> Option<Permit> {
    (!is_cross_region_reader(reader) && !reader.may_wait_for_cold_storage()).then_some(permit)
}

/// Splits the shard list of each node in `groups` into one entry per shard.
fn split_into_one_request_per_shard(groups: &[NodeShards]) -> Vec<NodeShards> {
    groups
        .iter()
        .flat_map(|(node, shards)| shards.iter().map(|shard| (*node, vec![*shard])))
        .collect()
}

/// Merges the nodes' `responses` for the subexpressions `parts` into one partial result, and adds
/// their per-step sample counts to `context`.
pub(crate) fn merge_partial_query_results(
    parts: &[Part],
    responses: Vec<FanOutResponse>,
    context: &EvalContext,
    budget: &Arc<QueryBudget>,
) -> Result<Partial, QueryError> {
    let mut merged = Partial::new_without_series(parts, budget);
    for response in responses {
        let partial = match response {
            FanOutResponse::Encoded(bytes, shard) => {
                let partial = Partial::decode(&bytes, parts, budget);
                budget.release_memory(bytes.len() as u64);
                let mut partial = partial?;
                partial.set_series_merge_priority(shard.0);
                if let Some(counts) = &context.step_counts {
                    for (step, (all, new)) in partial.samples_per_step().iter().enumerate() {
                        counts.add_samples(step, *all, *new);
                    }
                }
                partial
            }
            FanOutResponse::Partial(partial) => partial,
            FanOutResponse::Lookup(_) => continue,
        };
        merged.merge(partial).map_err(Failure::from)?;
    }
    Ok(merged)
}

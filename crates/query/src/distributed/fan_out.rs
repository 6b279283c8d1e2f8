//! Distributed queries: sends fragments to the nodes that hold the series, merges their results, and evaluates the rest
//! locally. The local shards are treated like any other node's.
//!
//! If a node cannot respond (no leader, a different shard map), its shards are reassigned and retried within
//! the deadline. Shards that are still missing cause an error that names them, never a partial result. Not
//! here: pushdown planning (`engine::distribute`), the transport (`ShardReader::fragment`), and single-node
//! queries (`frontend.rs`).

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
use model::{Epoch, Failure, Matcher, NodeId, ShardId, StepGrid, TenantId, TimeRange};
use parking_lot::Mutex;
use promql::ast::Expr;
use tokio::time::Instant;

pub(crate) use self::regions::has_regions;
use self::rounds::Rounds;
use super::lookup::{Lookup, LookupRequest, LookupResponse};
use super::snapshot;
use super::union::Union;
use crate::error::QueryError;
use crate::federation::foreign::Store;
use crate::federation::missing_regions::{MissingRegions, Warnings};
use crate::federation::region_label::RegionLabelledSource;
use crate::memory::Account;
use crate::metrics::Metrics;
use crate::scheduler::pool::{Permit, PermitPool};
use crate::stats::NetworkStats;

/// A node (`None` = this one) and the shards that it answers for.
pub(crate) type Group = (Option<NodeId>, Vec<ShardId>);

/// What a query over several nodes needs of the frontend.
pub(crate) struct FanOut<'f> {
    pub(crate) reader: &'f dyn ShardReader,
    /// Places for the part of this node.
    pub(crate) leaves: &'f PermitPool,
    /// Places for the root.
    pub(crate) roots: &'f PermitPool,
    pub(crate) metrics: &'f Metrics,
    pub(crate) tenant: &'f TenantId,
    /// The version of the shard map by which the shards were chosen.
    pub(crate) epoch: Epoch,
    pub(crate) level: ReadLevel,
    pub(crate) deadline: Instant,
    pub(crate) budget: &'f Arc<QueryBudget>,
    pub(crate) account: &'f Account,
    /// A label that each series gets when it is read, and its value.
    pub(crate) label: Option<(String, String)>,
    /// Collects the missing regions, where a partial response is allowed.
    pub(crate) lacks: Option<&'f MissingRegions>,
    /// Collects the warnings of regions.
    pub(crate) warnings: Option<&'f Warnings>,
    /// What `reader` reads, if that is another server.
    pub(crate) store: Option<&'f Arc<Store>>,
    /// What remains of the timeouts of the regions that have responded.
    pub(crate) time_left: Mutex<BTreeMap<String, Duration>>,
}

/// Whether all shards are answered on this node.
pub(crate) fn is_here(groups: &[Group]) -> bool {
    groups.iter().all(|(node, _)| node.is_none())
}

/// Whether reading `shards` on this node failed because one of them has left it meanwhile: they must be located again.
pub(crate) fn has_left<T>(
    reader: &dyn ShardReader,
    shards: &[ShardId],
    read: &Result<T, QueryError>,
) -> bool {
    matches!(read, Err(QueryError::Unavailable { .. })) && !is_here(&reader.placement(shards))
}

fn has_copies(reader: &dyn ShardReader, (_, shards): &Group) -> bool {
    shards.iter().any(|shard| reader.has_copies(*shard))
}

/// The region that a group stands for, if any.
pub(crate) fn region_of(reader: &dyn ShardReader, shards: &[ShardId]) -> Option<String> {
    reader.region(*shards.first()?)
}

/// How much is pushed to `groups` at the first attempt.
pub(crate) fn push_for(reader: &dyn ShardReader, groups: &[Group], overlapping: bool) -> Pushdown {
    // Between regions bytes are dear enough for a round trip more.
    let is_region = |group: &Group| region_of(reader, &group.1).is_some() && !has_copies(reader, group);
    match (overlapping, groups.iter().all(is_region)) {
        (true, _) => Pushdown::Nothing,
        (false, true) => Pushdown::Joins,
        (false, false) => Pushdown::Everything,
    }
}

/// What is asked of each place.
#[derive(Clone)]
pub(crate) enum FanOutRequest {
    Parts { parts: Arc<[Part]>, context: EvalContext },
    Lookup { ask: LookupRequest, selectors: Vec<Vec<Matcher>>, range: TimeRange, limit: usize },
}

/// What one place gave.
pub(crate) enum FanOutResponse {
    /// Another node, in bytes; and the first of its shards.
    Bytes(Vec<u8>, ShardId),
    /// This one.
    Partial(Partial),
    Response(LookupResponse),
}

/// What became of asking one place.
enum Outcome {
    Given {
        response: FanOutResponse,
        /// What was read from another store to evaluate it here.
        store_bytes: u64,
    },
    /// To be asked again, by a fresh placement.
    Again { shards: Vec<ShardId>, why: String },
    /// A region that the response lacks.
    Omitted,
}

/// What a query over several nodes gave, and what went between them.
pub(crate) struct FanOutResult {
    pub(crate) answer: EvalResult,
    pub(crate) between: NetworkStats,
}

impl FanOut<'_> {
    /// Evaluates `expr` over the shards of `groups`. With `overlapping`, a series may have samples in several shards.
    /// Nothing when the shard map changed meanwhile: the shards are to be chosen again.
    pub(crate) async fn evaluate(
        &self,
        expr: &Expr,
        grid: StepGrid,
        context: &EvalContext,
        groups: Vec<Group>,
        overlapping: bool,
        place: Permit,
    ) -> Result<Option<FanOutResult>, QueryError> {
        let mut push = push_for(self.reader, &groups, overlapping);
        let between = NetworkStats { nodes: groups.len() as u64, ..NetworkStats::default() };
        let groups = if overlapping { each_alone(&groups) } else { groups };
        let regions = region_join::RegionJoin::new(self, &groups, expr, grid);
        let (copies, groups) = groups.into_iter().partition(|group| has_copies(self.reader, group));
        let mut rounds = Rounds {
            fan: self,
            expr,
            grid,
            context,
            groups,
            copies,
            regions,
            // Waiting for a region must not keep other queries from running.
            place: Some(place).filter(|_| !has_regions(self.reader)),
            between,
            global: Default::default(),
        };
        loop {
            match (rounds.attempt(push).await?, push) {
                (None, _) => return Ok(None),
                (Some(Ok(answer)), _) => return Ok(Some(FanOutResult { answer, between: rounds.between })),
                (Some(Err(error)), _) if rounds.global.learn(&error) => {}
                (Some(Err(_)), Pushdown::Joins) => push = Pushdown::Everything,
                // The error that counts is that of an evaluation over all series.
                (Some(Err(_)), Pushdown::Everything) => push = Pushdown::Nothing,
                (Some(Err(error)), Pushdown::Nothing) => return Err(QueryError::Execution(error)),
            }
            rounds.between.again = true;
        }
    }

    /// Asks about labels or metadata. Nothing when the shard map changed meanwhile.
    pub(crate) async fn lookup(
        &self,
        ask: LookupRequest,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        limit: usize,
        groups: Vec<Group>,
    ) -> Result<Option<LookupResponse>, QueryError> {
        let mut merged = ask.nothing();
        let question = FanOutRequest::Lookup { ask, selectors, range, limit };
        let mut between = NetworkStats::default();
        let Some(all) = self.wait_for(self.gather(&question, groups, &mut between)).await? else {
            return Ok(None);
        };
        for given in all {
            let one = match given {
                FanOutResponse::Bytes(bytes, _) => LookupResponse::decode(&bytes)?,
                FanOutResponse::Response(response) => response,
                FanOutResponse::Partial(_) => continue,
            };
            merged = merged.join(one, limit);
        }
        Ok(Some(merged))
    }

    /// What each of the groups gives, all asked at once.
    pub(crate) async fn gather(
        &self,
        question: &FanOutRequest,
        groups: Vec<Group>,
        between: &mut NetworkStats,
    ) -> Result<Option<Vec<FanOutResponse>>, QueryError> {
        let patience = self.deadline.min(Instant::now() + self.reader.patience());
        let mut pause = Duration::from_millis(20);
        // A region that this answer lacks is not waited for a second time.
        let lacking = self.lacks.map(MissingRegions::regions).unwrap_or_default();
        let is_there =
            |group: &Group| region_of(self.reader, &group.1).is_none_or(|name| !lacking.contains(&name));
        let mut asked: FuturesUnordered<_> = groups
            .into_iter()
            .filter(is_there)
            .map(|group| self.ask(question, group, Duration::ZERO))
            .collect();
        let (mut all, began) = (Vec::new(), Instant::now());
        while let Some((sent, outcome)) = asked.next().await {
            between.fragments += u64::from(sent > 0);
            between.fragment_bytes += sent;
            match outcome? {
                Outcome::Given { response: given, store_bytes } => {
                    if let FanOutResponse::Bytes(bytes, shard) = &given {
                        between.partial_bytes += bytes.len() as u64;
                        if let Some(region) = self.reader.region(*shard) {
                            let cost = between.regions.entry(region).or_default();
                            cost.fragment_bytes += sent;
                            cost.partial_bytes +=
                                if store_bytes > 0 { store_bytes } else { bytes.len() as u64 };
                            cost.waited += began.elapsed();
                        }
                        self.budget.charge(bytes.len() as u64)?;
                    }
                    all.push(given);
                }
                Outcome::Omitted => {}
                Outcome::Again { .. } if self.reader.epoch() != self.epoch => return Ok(None),
                Outcome::Again { shards, why } if Instant::now() + pause >= patience => {
                    let missing = snapshot::missing(self.reader, &shards, &why);
                    match self.lacks.filter(|lacks| self.reader.may_lack(&shards, lacks.asked())) {
                        Some(lacks) => lacks
                            .note(region_of(self.reader, &shards).unwrap_or_default(), missing.to_string()),
                        None => return Err(missing),
                    }
                }
                Outcome::Again { shards, .. } => {
                    self.metrics.snapshot_retries.inc();
                    between.retries += 1;
                    // A fragment for each of several versions of the map stays one for each shard.
                    let groups = self.reader.placement(&shards);
                    asked.extend(groups.into_iter().map(|group| self.ask(question, group, pause)));
                    pause = (pause * 2).min(Duration::from_millis(500));
                }
            }
        }
        Ok(Some(all))
    }

    /// Asks one group after `pause`; also the bytes sent to another node.
    async fn ask(
        &self,
        question: &FanOutRequest,
        (node, shards): Group,
        pause: Duration,
    ) -> (u64, Result<Outcome, QueryError>) {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        let Some(node) = node else { return (0, self.ask_here(question, &shards).await) };
        let began = Instant::now();
        let deadline = self.response_deadline(&shards);
        let left = deadline.saturating_duration_since(began);
        let bytes = match self.bytes(question, &shards, left) {
            Ok(bytes) => bytes,
            Err(failure) => return (0, Err(failure.into())),
        };
        let sent = bytes.len() as u64;
        let outcome = match tokio::time::timeout_at(deadline, self.reader.fragment(node, bytes)).await {
            Ok(Ok(mut bytes)) => {
                let store_bytes = self.take_report(&shards, &mut bytes, began.elapsed());
                let response = FanOutResponse::Bytes(bytes, shards.first().copied().unwrap_or(ShardId(0)));
                Ok(Outcome::Given { response, store_bytes })
            }
            Ok(Err(failure)) if snapshot::is_passing(&failure) => {
                let why = match region_of(self.reader, &shards) {
                    Some(_) => failure.message,
                    None => format!("node {node}: {}", failure.message),
                };
                Ok(Outcome::Again { shards, why })
            }
            Ok(Err(failure)) => self.failed(&shards, failure),
            Err(_) => self.timed_out(shards),
        };
        (sent, outcome)
    }

    fn bytes(
        &self,
        question: &FanOutRequest,
        shards: &[ShardId],
        deadline: Duration,
    ) -> Result<Vec<u8>, Failure> {
        let (tenant, shards, epoch) = (self.tenant.clone(), shards.to_vec(), self.epoch);
        match question {
            FanOutRequest::Parts { parts, context } => Ok(Fragment {
                tenant,
                shards,
                epoch,
                read_level: self.level,
                deadline,
                memory_bytes: self.budget.limits().memory_bytes,
                is_rule: self.budget.limits().is_rule,
                lookback_ms: context.lookback_ms,
                features: context.features,
                steps: context.steps.as_deref().map(StepCounts::grid),
                parts: parts.to_vec(),
                label: self.label.clone(),
            }
            .encode()),
            FanOutRequest::Lookup { ask, selectors, range, limit } => Lookup {
                ask: ask.clone(),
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

    async fn ask_here(&self, question: &FanOutRequest, shards: &[ShardId]) -> Result<Outcome, QueryError> {
        let place = self.leaves.place(self.tenant, self.deadline).await?;
        let taken = match snapshot::once(self.reader, shards, self.level, self.deadline).await {
            Ok(taken) => taken,
            Err(failure) if snapshot::is_passing(&failure) => {
                return Ok(Outcome::Again { shards: shards.to_vec(), why: failure.message });
            }
            Err(failure) => return Err(failure.into()),
        };
        let source = RegionLabelledSource::new(Box::new(Union::new(taken, false)), self.label.clone());
        let order = shards.first().map_or(0, |shard| shard.0);
        let (question, tenant, budget) = (question.clone(), self.tenant.clone(), Arc::clone(self.budget));
        let store = self.store.cloned();
        let work = move || match question {
            FanOutRequest::Parts { parts, context } => {
                Ok(FanOutResponse::Partial(source.run(&parts, &context, order, store.as_deref())?))
            }
            FanOutRequest::Lookup { ask, selectors, range, limit } => {
                let request = |matchers| SelectRequest {
                    tenant: tenant.clone(),
                    matchers,
                    range,
                    budget: Arc::clone(&budget),
                };
                let requests: Vec<SelectRequest> = selectors.into_iter().map(request).collect();
                Ok(FanOutResponse::Response(ask.of(&source, &requests, limit)?))
            }
        };
        let given = self.leaves.run(place, self.deadline, self.budget, work).await;
        if has_left(self.reader, shards, &given) {
            return Ok(Outcome::Again { shards: shards.to_vec(), why: "a shard has left this node".into() });
        }
        given.map(|response| Outcome::Given { response, store_bytes: 0 })
    }
}

/// Every shard as a place of its own, in ascending order.
fn each_alone(groups: &[Group]) -> Vec<Group> {
    groups.iter().flat_map(|(node, shards)| shards.iter().map(|shard| (*node, vec![*shard]))).collect()
}

/// What all places gave for `parts`, as one; their samples by step are added to those of `context`.
pub(crate) fn joined(
    parts: &[Part],
    given: Vec<FanOutResponse>,
    context: &EvalContext,
    budget: &Arc<QueryBudget>,
) -> Result<Partial, QueryError> {
    let mut all = Partial::nothing(parts, budget);
    for given in given {
        let partial = match given {
            FanOutResponse::Bytes(bytes, shard) => {
                let partial = Partial::decode(&bytes, parts, budget);
                budget.release(bytes.len() as u64);
                let mut partial = partial?;
                partial.rank(shard.0);
                if let Some(counts) = &context.steps {
                    for (step, (all, new)) in partial.steps().iter().enumerate() {
                        counts.add(step, *all, *new);
                    }
                }
                partial
            }
            FanOutResponse::Partial(partial) => partial,
            FanOutResponse::Response(_) => continue,
        };
        all.absorb(partial).map_err(Failure::from)?;
    }
    Ok(all)
}

//! Tracks which queries hold memory, and decides which of them are preempted when memory is short.
//! It has no side effects, and takes the time as an argument.
//!
//! A query may take memory from
//! 1. any ad-hoc query, if it belongs to a rule;
//! 2. a tenant that holds more than the query's own tenant would afterwards;
//! 3. evaluations of its own tenant that are younger or wait for a slow region, and responses that
//!    a client has been reading for too long.
//!
//! Only an older rule, or a rule of a tenant that holds less, takes memory from a rule. The oldest
//! query of a tenant within its share therefore completes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use model::TenantId;
use tokio::time::Instant;

use super::account::PreemptionSignal;

/// After this time, a response that is still being sent may be aborted to free memory for queries
/// of its own tenant.
pub(super) const SLOW_RESPONSE: Duration = Duration::from_secs(60);
/// How long other queries wait for a preempted query to free its memory.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a query that was preempted for lack of memory delays its restart until 25 % more memory
/// than it had used is available, so that it is not preempted again. The wait is bounded, because
/// the query may have been almost done and may not need that margin.
const MARGIN_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The query was preempted when it held `reached` bytes, and restarts when that much memory is
    /// available.
    Waiting {
        reached: u64,
        since: Instant,
    },
    Running,
    /// The query is running again after being preempted for lack of memory. A tenant has only one
    /// restarted query at a time, because several would preempt each other again.
    Restarted,
    /// The evaluation has ended, and the query's result is being sent to the client.
    Delivering {
        since: Instant,
    },
    /// The query has been preempted and is stopping. Its memory is already granted to other
    /// queries.
    Preempted {
        since: Instant,
    },
}

/// The ledger entry of one attempt of a query: the memory that it holds, and its phase.
#[derive(Debug)]
pub(super) struct Holder {
    pub(super) tenant: TenantId,
    pub(super) is_rule: bool,
    /// The query's arrival number, which is lower for older queries and is kept when a preempted
    /// query restarts.
    pub(super) arrival: u64,
    pub(super) bytes: u64,
    pub(super) phase: Phase,
    pub(super) signal: Arc<PreemptionSignal>,
}

impl Holder {
    pub(super) fn is_sending_result(&self) -> bool {
        matches!(self.phase, Phase::Delivering { .. })
    }

    /// Returns the group among which memory is shared fairly: the rule queries or the ad-hoc
    /// queries of one tenant.
    fn memory_fair_share_key(&self) -> (bool, &TenantId) {
        (self.is_rule, &self.tenant)
    }
}

type Entry<'l> = (u64, &'l Holder);

fn sum_query_memory_bytes<'l>(entries: impl IntoIterator<Item = &'l Entry<'l>>) -> u64 {
    entries.into_iter().map(|(_, holder)| holder.bytes).sum()
}

fn memory_by_tenant_and_query_kind<'l>(
    entries: &[Entry<'l>],
) -> HashMap<(bool, &'l TenantId), u64> {
    let mut held = HashMap::new();
    for (_, holder) in entries {
        *held.entry(holder.memory_fair_share_key()).or_default() += holder.bytes;
    }
    held
}

/// Returns the portion of `capacity` that large queries may hold. The rest is kept for small ones,
/// so that dashboards and a large query do not displace each other.
pub(super) fn memory_capacity_for_large_queries(capacity: u64) -> u64 {
    capacity - capacity / 8
}

#[derive(Debug)]
pub(super) struct Ledger {
    budget: u64,
    /// The bytes that queries may hold now: the whole budget, or less while the rest of the process
    /// needs the memory.
    pub(super) capacity: u64,
    pub(super) holders: BTreeMap<u64, Holder>,
}

impl Ledger {
    pub(super) fn new(budget: u64) -> Self {
        Self {
            budget,
            capacity: budget,
            holders: BTreeMap::new(),
        }
    }

    /// Returns the bytes held by all queries, including memory that is about to be freed.
    pub(super) fn total_query_memory_bytes(&self) -> u64 {
        self.holders.values().map(|holder| holder.bytes).sum()
    }

    fn is_large_query(&self, bytes: u64) -> bool {
        bytes > self.capacity / 32
    }

    /// Returns the queries that hold memory and have not been preempted.
    fn unpreempted_queries(&self) -> impl Iterator<Item = Entry<'_>> {
        let entries = self.holders.iter().map(|(id, holder)| (*id, holder));
        entries.filter(|(_, holder)| {
            holder.bytes > 0 && !matches!(holder.phase, Phase::Preempted { .. })
        })
    }

    /// Selects the queries to preempt so that query `id` can hold `bytes`. Returns `None` if query
    /// `id` has to be preempted itself.
    pub(super) fn select_queries_to_preempt(
        &self,
        id: u64,
        bytes: u64,
        now: Instant,
    ) -> Option<Vec<u64>> {
        let requester = self.holders.get(&id)?;
        let mut others: Vec<Entry<'_>> = self
            .unpreempted_queries()
            .filter(|(other, _)| *other != id)
            .collect();
        let mut victims = Vec::new();

        while !self.query_fits_in_memory_capacity(requester, bytes, &others) {
            let held = memory_by_tenant_and_query_kind(&others);
            let requester_share =
                held.get(&requester.memory_fair_share_key()).unwrap_or(&0) + bytes;
            let may_take = |other: &Holder| match other.phase {
                _ if requester.is_rule != other.is_rule => requester.is_rule,
                // A finished rule query is not preempted, because its result is being stored.
                Phase::Delivering { .. } if other.is_rule => false,
                _ if other.tenant != requester.tenant => {
                    held[&other.memory_fair_share_key()] > requester_share
                }
                Phase::Delivering { since } => now - since >= SLOW_RESPONSE,
                _ => other.arrival > requester.arrival,
            };
            let index = self.next_query_to_preempt(&others, may_take)?;
            victims.push(others.swap_remove(index).0);
        }
        Some(victims)
    }

    fn query_fits_in_memory_capacity(
        &self,
        requester: &Holder,
        bytes: u64,
        others: &[Entry<'_>],
    ) -> bool {
        let total = bytes + sum_query_memory_bytes(others);
        if requester.is_rule {
            // If only rule queries hold memory, they may use the whole memory budget. The current
            // capacity can be too low, because it may not yet reflect memory that ad-hoc queries
            // have just freed.
            let has_only_rules = others.iter().all(|(_, other)| other.is_rule);
            return total
                <= if has_only_rules {
                    self.budget
                } else {
                    self.capacity
                };
        }
        let large = bytes
            + sum_query_memory_bytes(
                others
                    .iter()
                    .filter(|(_, other)| self.is_large_query(other.bytes)),
            );
        total <= self.capacity
            && (!self.is_large_query(bytes)
                || large <= memory_capacity_for_large_queries(self.capacity))
    }

    /// Returns the index in `entries` of the next query to preempt. A running evaluation is
    /// preempted before a response, which cannot be restarted.
    fn next_query_to_preempt(
        &self,
        entries: &[Entry<'_>],
        is_eligible: impl Fn(&Holder) -> bool,
    ) -> Option<usize> {
        let held = memory_by_tenant_and_query_kind(entries);
        (0..entries.len())
            .filter(|index| is_eligible(entries[*index].1))
            .max_by_key(|index| {
                let holder = entries[*index].1;
                (
                    !holder.is_rule,
                    held[&holder.memory_fair_share_key()],
                    self.is_large_query(holder.bytes),
                    !holder.is_sending_result(),
                    holder.arrival,
                )
            })
    }

    /// Selects the ad-hoc queries to preempt because the memory available to queries has shrunk.
    pub(super) fn select_queries_over_memory_capacity(&self) -> Vec<u64> {
        let mut holders = self.unpreempted_queries().collect::<Vec<_>>();
        let mut victims = Vec::new();
        while self.capacity < self.budget
            && sum_query_memory_bytes(&holders) > self.capacity
            && let Some(index) = self.next_query_to_preempt(&holders, |holder| !holder.is_rule)
        {
            victims.push(holders.swap_remove(index).0);
        }
        victims
    }

    /// Returns the deadline for preempted queries to free their memory. Returns `None` if no
    /// preempted query holds memory, or if `extra_bytes` more already fit in the memory capacity.
    pub(super) fn memory_release_deadline(&self, extra_bytes: u64) -> Option<Instant> {
        let deadlines = self
            .holders
            .values()
            .filter_map(|holder| match holder.phase {
                Phase::Preempted { since } if holder.bytes > 0 => Some(since + STOP_TIMEOUT),
                _ => None,
            });
        deadlines
            .max()
            .filter(|_| self.total_query_memory_bytes() + extra_bytes > self.capacity)
    }

    /// Whether the preempted query `id` can get the memory that it needs to restart, and no other
    /// query of its tenant has precedence. Small queries go first, then old ones.
    pub(super) fn may_restart_preempted_query(&self, id: u64, now: Instant) -> bool {
        let Some(
            requester @ Holder {
                phase: Phase::Waiting { reached, .. },
                ..
            },
        ) = self.holders.get(&id)
        else {
            return false;
        };
        let group = || {
            self.holders.iter().filter(|(_, other)| {
                other.memory_fair_share_key() == requester.memory_fair_share_key()
            })
        };
        let order = |reached: u64, holder: &Holder| (self.is_large_query(reached), holder.arrival);
        let is_ahead = |other: &Holder| matches!(other.phase, Phase::Waiting { reached: theirs, .. } if order(theirs, other) < order(*reached, requester));

        group().all(|(_, other)| other.phase != Phase::Restarted)
            && self.has_memory_to_restart_query(id, now)
            && !group()
                .any(|(id, other)| is_ahead(other) && self.has_memory_to_restart_query(*id, now))
    }

    fn has_memory_to_restart_query(&self, id: u64, now: Instant) -> bool {
        let Some(Phase::Waiting { reached, since }) =
            self.holders.get(&id).map(|holder| holder.phase)
        else {
            return false;
        };
        let wanted = if now - since < MARGIN_WAIT {
            reached + reached / 4
        } else {
            reached
        };
        // Require no more memory than large queries may currently hold. That limit can be too low,
        // because it may not yet reflect the memory that this query has just freed.
        let bytes = wanted.min(memory_capacity_for_large_queries(self.capacity));
        self.memory_release_deadline(bytes).is_none()
            && self.select_queries_to_preempt(id, bytes, now).is_some()
    }
}

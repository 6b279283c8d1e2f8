//! Tracks which queries hold memory, and decides which of them yield. It has no side effects, and
//! takes the time as an argument.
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

use super::account::YieldSignal;

/// After this time, a response that is still being sent may be aborted for queries of its own
/// tenant.
pub(super) const SLOW_RESPONSE: Duration = Duration::from_secs(60);
/// How long a query that yields may take to free its memory before it is no longer waited for.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a query waits for a margin above the memory that it had reached, so that it does not
/// restart only to yield again. The wait is bounded, because the query may have been almost done.
const MARGIN_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The query yielded at `reached` bytes, and restarts when it can get them.
    Waiting {
        reached: u64,
        since: Instant,
    },
    Running,
    /// The query is running again. Only one per tenant does at a time, or they would displace each
    /// other again.
    Restarted,
    /// The result of the query is being sent.
    Delivering {
        since: Instant,
    },
    /// The query is stopping, and its memory is promised to others.
    Yielding {
        since: Instant,
    },
}

/// One attempt of a query.
#[derive(Debug)]
pub(super) struct Holder {
    pub(super) tenant: TenantId,
    pub(super) is_rule: bool,
    /// The arrival order, which is lower for older queries and survives a restart.
    pub(super) arrival: u64,
    pub(super) bytes: u64,
    pub(super) phase: Phase,
    pub(super) signal: Arc<YieldSignal>,
}

impl Holder {
    pub(super) fn is_delivering(&self) -> bool {
        matches!(self.phase, Phase::Delivering { .. })
    }

    /// Returns the key of the group with which this query shares a fair portion of the memory.
    fn fairness_group(&self) -> (bool, &TenantId) {
        (self.is_rule, &self.tenant)
    }
}

type Entry<'l> = (u64, &'l Holder);

fn total_bytes<'l>(entries: impl IntoIterator<Item = &'l Entry<'l>>) -> u64 {
    entries.into_iter().map(|(_, holder)| holder.bytes).sum()
}

fn bytes_by_group<'l>(entries: &[Entry<'l>]) -> HashMap<(bool, &'l TenantId), u64> {
    let mut held = HashMap::new();
    for (_, holder) in entries {
        *held.entry(holder.fairness_group()).or_default() += holder.bytes;
    }
    held
}

/// Returns the portion of `capacity` that large queries may hold. The rest is kept for small ones,
/// so that dashboards and a large query do not displace each other.
pub(super) fn large_query_capacity(capacity: u64) -> u64 {
    capacity - capacity / 8
}

#[derive(Debug)]
pub(super) struct Ledger {
    budget: u64,
    /// The budget, or less while the rest of the process needs the memory.
    pub(super) capacity: u64,
    pub(super) holders: BTreeMap<u64, Holder>,
}

impl Ledger {
    pub(super) fn new(budget: u64) -> Self {
        Self { budget, capacity: budget, holders: BTreeMap::new() }
    }

    /// Returns the bytes held by all queries, including memory that is about to be freed.
    pub(super) fn held_bytes(&self) -> u64 {
        self.holders.values().map(|holder| holder.bytes).sum()
    }

    fn is_large(&self, bytes: u64) -> bool {
        bytes > self.capacity / 32
    }

    /// Returns the queries that hold memory and are not yielding.
    fn active_holders(&self) -> impl Iterator<Item = Entry<'_>> {
        let entries = self.holders.iter().map(|(id, holder)| (*id, holder));
        entries.filter(|(_, holder)| holder.bytes > 0 && !matches!(holder.phase, Phase::Yielding { .. }))
    }

    /// Selects the queries that have to yield so that `id` can hold `bytes`. Returns `None` if `id`
    /// has to yield itself.
    pub(super) fn select_victims(&self, id: u64, bytes: u64, now: Instant) -> Option<Vec<u64>> {
        let requester = self.holders.get(&id)?;
        let mut others: Vec<Entry<'_>> = self.active_holders().filter(|(other, _)| *other != id).collect();
        let mut victims = Vec::new();

        while !self.fits_in_capacity(requester, bytes, &others) {
            let held = bytes_by_group(&others);
            let requester_share = held.get(&requester.fairness_group()).unwrap_or(&0) + bytes;
            let may_take = |other: &Holder| match other.phase {
                _ if requester.is_rule != other.is_rule => requester.is_rule,
                // The rule's result is being stored.
                Phase::Delivering { .. } if other.is_rule => false,
                _ if other.tenant != requester.tenant => held[&other.fairness_group()] > requester_share,
                Phase::Delivering { since } => now - since >= SLOW_RESPONSE,
                _ => other.arrival > requester.arrival,
            };
            let index = self.first_to_yield(&others, may_take)?;
            victims.push(others.swap_remove(index).0);
        }
        Some(victims)
    }

    fn fits_in_capacity(&self, requester: &Holder, bytes: u64, others: &[Entry<'_>]) -> bool {
        let total = bytes + total_bytes(others);
        if requester.is_rule {
            // Memory that ad-hoc queries have just freed may still lower the capacity.
            let has_only_rules = others.iter().all(|(_, other)| other.is_rule);
            return total <= if has_only_rules { self.budget } else { self.capacity };
        }
        let large = bytes + total_bytes(others.iter().filter(|(_, other)| self.is_large(other.bytes)));
        total <= self.capacity && (!self.is_large(bytes) || large <= large_query_capacity(self.capacity))
    }

    /// Returns the index in `entries` of the next query to yield. An evaluation yields before a
    /// response, which cannot be restarted.
    fn first_to_yield(&self, entries: &[Entry<'_>], is_eligible: impl Fn(&Holder) -> bool) -> Option<usize> {
        let held = bytes_by_group(entries);
        (0..entries.len()).filter(|index| is_eligible(entries[*index].1)).max_by_key(|index| {
            let holder = entries[*index].1;
            (
                !holder.is_rule,
                held[&holder.fairness_group()],
                self.is_large(holder.bytes),
                !holder.is_delivering(),
                holder.arrival,
            )
        })
    }

    /// Selects the ad-hoc queries that have to yield because the capacity has shrunk.
    pub(super) fn select_victims_over_capacity(&self) -> Vec<u64> {
        let mut holders = self.active_holders().collect::<Vec<_>>();
        let mut victims = Vec::new();
        while self.capacity < self.budget
            && total_bytes(&holders) > self.capacity
            && let Some(index) = self.first_to_yield(&holders, |holder| !holder.is_rule)
        {
            victims.push(holders.swap_remove(index).0);
        }
        victims
    }

    /// Returns the deadline for yielding queries to free their memory, if `extra_bytes` fit only
    /// after they have.
    pub(super) fn yield_deadline(&self, extra_bytes: u64) -> Option<Instant> {
        let deadlines = self.holders.values().filter_map(|holder| match holder.phase {
            Phase::Yielding { since } if holder.bytes > 0 => Some(since + STOP_TIMEOUT),
            _ => None,
        });
        deadlines.max().filter(|_| self.held_bytes() + extra_bytes > self.capacity)
    }

    /// Whether the waiting query `id` can get its memory, and no other query of its tenant has
    /// precedence. Small queries go first, then old ones.
    pub(super) fn may_restart(&self, id: u64, now: Instant) -> bool {
        let Some(requester @ Holder { phase: Phase::Waiting { reached, .. }, .. }) = self.holders.get(&id)
        else {
            return false;
        };
        let group =
            || self.holders.iter().filter(|(_, other)| other.fairness_group() == requester.fairness_group());
        let order = |reached: u64, holder: &Holder| (self.is_large(reached), holder.arrival);
        let is_ahead = |other: &Holder| matches!(other.phase, Phase::Waiting { reached: theirs, .. } if order(theirs, other) < order(*reached, requester));

        group().all(|(_, other)| other.phase != Phase::Restarted)
            && self.has_room_to_restart(id, now)
            && !group().any(|(id, other)| is_ahead(other) && self.has_room_to_restart(*id, now))
    }

    fn has_room_to_restart(&self, id: u64, now: Instant) -> bool {
        let Some(Phase::Waiting { reached, since }) = self.holders.get(&id).map(|holder| holder.phase) else {
            return false;
        };
        let wanted = if now - since < MARGIN_WAIT { reached + reached / 4 } else { reached };
        // Memory that the query has just freed may still lower the capacity.
        let bytes = wanted.min(large_query_capacity(self.capacity));
        self.yield_deadline(bytes).is_none() && self.select_victims(id, bytes, now).is_some()
    }
}

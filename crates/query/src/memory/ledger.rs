//! Which queries hold memory, and which of them yield to another. It only decides; the time is an argument.
//!
//! A query may take memory from
//! 1. any ad-hoc query, if it is a rule's;
//! 2. a tenant that holds more than its own would then;
//! 3. evaluations of its own tenant that are younger or wait for a slow region, and responses that a client has been reading for too long.
//!
//! Nothing but an older or a poorer rule takes memory from a rule. The oldest query of a tenant within its share therefore ends.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use model::TenantId;
use tokio::time::Instant;

use super::account::YieldSignal;

/// After so long, a response no longer keeps the queries of its own tenant waiting.
pub(super) const SLOW_RESPONSE: Duration = Duration::from_secs(60);
/// How long a query that yields may take to free its memory before it is no longer waited for.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// For so long a query waits for more than it had reached, so that it does not restart only to yield again. No longer, because
/// it may have been almost done.
const MARGIN_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// It has yielded at so many bytes, and restarts when it can get them.
    Waiting {
        reached: u64,
        since: Instant,
    },
    Running,
    /// It runs again. Only one of a tenant does at a time, or they would displace each other once more.
    Restarted,
    /// Its result is being sent.
    Delivering {
        since: Instant,
    },
    /// It is stopping, and its memory is promised to others.
    Yielding {
        since: Instant,
    },
}

/// One attempt of a query.
#[derive(Debug)]
pub(super) struct Holder {
    pub(super) tenant: TenantId,
    pub(super) is_rule: bool,
    /// Lower for older queries; a restart keeps it.
    pub(super) arrival: u64,
    pub(super) bytes: u64,
    pub(super) phase: Phase,
    pub(super) signal: Arc<YieldSignal>,
}

impl Holder {
    pub(super) fn is_delivering(&self) -> bool {
        matches!(self.phase, Phase::Delivering { .. })
    }

    /// Memory is shared fairly between these.
    fn group(&self) -> (bool, &TenantId) {
        (self.is_rule, &self.tenant)
    }
}

type Entry<'l> = (u64, &'l Holder);

fn sum<'l>(entries: impl IntoIterator<Item = &'l Entry<'l>>) -> u64 {
    entries.into_iter().map(|(_, holder)| holder.bytes).sum()
}

fn by_group<'l>(entries: &[Entry<'l>]) -> HashMap<(bool, &'l TenantId), u64> {
    let mut held = HashMap::new();
    for (_, holder) in entries {
        *held.entry(holder.group()).or_default() += holder.bytes;
    }
    held
}

/// What large queries may hold of `capacity`. The rest is kept for small ones, so that dashboards and a large query do not
/// displace each other.
pub(super) fn for_large_queries(capacity: u64) -> u64 {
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

    /// Includes what is about to be freed.
    pub(super) fn total(&self) -> u64 {
        self.holders.values().map(|holder| holder.bytes).sum()
    }

    fn is_large(&self, bytes: u64) -> bool {
        bytes > self.capacity / 32
    }

    /// Those that hold memory and have not been stopped.
    fn keeping(&self) -> impl Iterator<Item = Entry<'_>> {
        let all = self.holders.iter().map(|(id, holder)| (*id, holder));
        all.filter(|(_, holder)| holder.bytes > 0 && !matches!(holder.phase, Phase::Yielding { .. }))
    }

    /// The queries that have to yield so that `id` can hold `bytes`; `None` if it has to yield itself.
    pub(super) fn victims(&self, id: u64, bytes: u64, now: Instant) -> Option<Vec<u64>> {
        let own = self.holders.get(&id)?;
        let mut others: Vec<Entry<'_>> = self.keeping().filter(|(other, _)| *other != id).collect();
        let mut victims = Vec::new();
        while !self.fits(own, bytes, &others) {
            let held = by_group(&others);
            let own_share = held.get(&own.group()).unwrap_or(&0) + bytes;
            let may_take = |other: &Holder| match other.phase {
                _ if own.is_rule != other.is_rule => own.is_rule,
                // Its result is being stored.
                Phase::Delivering { .. } if other.is_rule => false,
                _ if other.tenant != own.tenant => held[&other.group()] > own_share,
                Phase::Delivering { since } => now - since >= SLOW_RESPONSE,
                _ => other.arrival > own.arrival,
            };
            let at = self.first_to_yield(&others, may_take)?;
            victims.push(others.swap_remove(at).0);
        }
        Some(victims)
    }

    fn fits(&self, own: &Holder, bytes: u64, others: &[Entry<'_>]) -> bool {
        let total = bytes + sum(others);
        if own.is_rule {
            // Memory that ad-hoc queries have just freed may still lower the capacity.
            let has_only_rules = others.iter().all(|(_, other)| other.is_rule);
            return total <= if has_only_rules { self.budget } else { self.capacity };
        }
        let large = bytes + sum(others.iter().filter(|(_, other)| self.is_large(other.bytes)));
        total <= self.capacity && (!self.is_large(bytes) || large <= for_large_queries(self.capacity))
    }

    /// A position in `entries`. An evaluation comes before a response, which cannot be restarted.
    fn first_to_yield(&self, entries: &[Entry<'_>], is_eligible: impl Fn(&Holder) -> bool) -> Option<usize> {
        let held = by_group(entries);
        (0..entries.len()).filter(|at| is_eligible(entries[*at].1)).max_by_key(|at| {
            let one = entries[*at].1;
            (!one.is_rule, held[&one.group()], self.is_large(one.bytes), !one.is_delivering(), one.arrival)
        })
    }

    /// The ad-hoc queries that have to yield because the capacity has shrunk.
    pub(super) fn excess(&self) -> Vec<u64> {
        let (mut all, mut victims) = (self.keeping().collect::<Vec<_>>(), Vec::new());
        while self.capacity < self.budget
            && sum(&all) > self.capacity
            && let Some(at) = self.first_to_yield(&all, |holder| !holder.is_rule)
        {
            victims.push(all.swap_remove(at).0);
        }
        victims
    }

    /// If `more` bytes fit only once stopping queries have freed theirs: until when these are waited for.
    pub(super) fn awaited_until(&self, more: u64) -> Option<Instant> {
        let stopped = self.holders.values().filter_map(|holder| match holder.phase {
            Phase::Yielding { since } if holder.bytes > 0 => Some(since + STOP_TIMEOUT),
            _ => None,
        });
        stopped.max().filter(|_| self.total() + more > self.capacity)
    }

    /// Whether the waiting query `id` can get what it needs, and no other of its tenant comes first: small ones, then old ones.
    pub(super) fn may_restart(&self, id: u64, now: Instant) -> bool {
        let Some(own @ Holder { phase: Phase::Waiting { reached, .. }, .. }) = self.holders.get(&id) else {
            return false;
        };
        let group = || self.holders.iter().filter(|(_, other)| other.group() == own.group());
        let order = |reached: u64, holder: &Holder| (self.is_large(reached), holder.arrival);
        let is_ahead = |other: &Holder| matches!(other.phase, Phase::Waiting { reached: theirs, .. } if order(theirs, other) < order(*reached, own));
        group().all(|(_, other)| other.phase != Phase::Restarted)
            && self.has_room_to_restart(id, now)
            && !group().any(|(id, other)| is_ahead(other) && self.has_room_to_restart(*id, now))
    }

    fn has_room_to_restart(&self, id: u64, now: Instant) -> bool {
        let Some(Phase::Waiting { reached, since }) = self.holders.get(&id).map(|holder| holder.phase) else {
            return false;
        };
        let wanted = if now - since < MARGIN_WAIT { reached + reached / 4 } else { reached };
        // Memory that it has just freed may still lower the capacity.
        let bytes = wanted.min(for_large_queries(self.capacity));
        self.awaited_until(bytes).is_none() && self.victims(id, bytes, now).is_some()
    }
}

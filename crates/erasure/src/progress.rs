//! The rounds of erasure that a cluster has begun. A round covers all deletions before it.
//!
//! The nodes work on one round at a time, and later deletions wait for the next. Several rounds can
//! wait for cold storage. So each deletion is erased in a bounded time, however many follow it.

use std::collections::BTreeSet;

use replication::ErasureRequest;
use serde::{Deserialize, Serialize};

/// Times are in ms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Round {
    pub(crate) number: u64,
    pub(crate) request_id: u64,
    pub(crate) requested_ms: i64,
    /// When all nodes had made their pass.
    pub(crate) erased_ms: Option<i64>,
    /// The nonces of the cold objects that no replica used after that, that still exist, and that no
    /// earlier round has.
    objects: Option<BTreeSet<u64>>,
    /// When only copies were left that an operator keeps.
    pub(crate) completed_ms: Option<i64>,
}

/// The cold objects that no replica uses, by their nonces.
#[derive(Debug, Default)]
pub(crate) struct UnusedObjects {
    pub(crate) all: BTreeSet<u64>,
    /// Those that the collector deletes without an operator.
    pub(crate) collectable: BTreeSet<u64>,
}

/// Oldest first. Only the first can be complete, and only the last can be on the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    rounds: Vec<Round>,
}

impl Progress {
    pub(crate) fn round_on_nodes(&self) -> Option<&Round> {
        self.rounds.last().filter(|it| it.erased_ms.is_none())
    }

    pub(crate) fn complete_round(&self) -> Option<&Round> {
        self.rounds.first().filter(|it| it.completed_ms.is_some())
    }

    pub(crate) fn has_incomplete_round(&self) -> bool {
        self.rounds.iter().any(|it| it.completed_ms.is_none())
    }

    /// Returns the round for `request`, once it has begun.
    pub(crate) fn round_for(&self, request: ErasureRequest) -> Option<&Round> {
        self.rounds.last().filter(|it| it.request_id == request.id)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.rounds.last().map_or(1, |it| it.number + 1)
    }

    /// Begins a round for `request`, unless it has one or the nodes are busy.
    pub(crate) fn begin_round(&mut self, request: ErasureRequest) {
        if self.round_on_nodes().is_none() && self.round_for(request).is_none() {
            self.rounds.push(Round {
                number: self.next_number(),
                request_id: request.id,
                requested_ms: request.time_ms,
                erased_ms: None,
                objects: None,
                completed_ms: None,
            });
        }
    }

    pub(crate) fn record_that_nodes_are_done(&mut self, now_ms: i64) {
        if let Some(round) = self.rounds.last_mut() {
            round.erased_ms.get_or_insert(now_ms);
        }
    }

    /// Returns whether an unused object may have samples that a round has erased from the nodes.
    pub(crate) fn may_have_erased_samples(&self, nonce: u64) -> bool {
        let mut erased = self.rounds.iter().filter(|it| it.erased_ms.is_some());
        erased.any(|it| it.objects.as_ref().is_none_or(|all| all.contains(&nonce)))
    }

    /// Follows the collector. A round that has nothing of its own to wait for ends with the one
    /// before it, and so replaces that.
    pub(crate) fn record_unused_objects(&mut self, unused: &UnusedObjects, now_ms: i64) {
        let mut unassigned = unused.all.clone();
        for mut round in std::mem::take(&mut self.rounds) {
            if round.erased_ms.is_some() {
                let is_own =
                    |nonce: &u64| (round.objects.as_ref()).is_none_or(|all| all.contains(nonce));
                let mut objects = BTreeSet::from_iter(unassigned.extract_if(.., is_own));
                if objects.is_disjoint(&unused.collectable) {
                    let before = self.rounds.pop();
                    if before.as_ref().is_none_or(|it| it.completed_ms.is_some()) {
                        round.completed_ms.get_or_insert(now_ms);
                    }
                    objects.extend(before.and_then(|it| it.objects).into_iter().flatten());
                }
                round.objects = Some(objects);
            }
            self.rounds.push(round);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reference is the set of objects that were unused when each round left the nodes.
    #[test]
    fn a_round_is_complete_exactly_when_its_objects_are_gone_however_many_follow() {
        for seed in 0..200 {
            let mut random = testkit::Random::new(seed);
            let (mut progress, mut unused) = (Progress::default(), UnusedObjects::default());
            let mut reference: Vec<BTreeSet<u64>> = Vec::new();
            for step in 1..60 {
                progress.begin_round(ErasureRequest {
                    id: step,
                    time_ms: 0,
                });
                if random.chance_one_in(2) {
                    unused.all.insert(step);
                    unused
                        .collectable
                        .extend(random.chance_one_in(2).then_some(step));
                }
                if random.chance_one_in(4) && !unused.collectable.is_empty() {
                    let position = random.below(unused.collectable.len());
                    let collected = *unused.collectable.iter().nth(position).unwrap();
                    unused.all.remove(&collected);
                    unused.collectable.remove(&collected);
                }
                if random.chance_one_in(2) {
                    progress.record_that_nodes_are_done(0);
                    reference.push(unused.all.clone());
                }
                progress.record_unused_objects(&unused, 0);

                let complete = reference
                    .iter()
                    .take_while(|it| it.is_disjoint(&unused.collectable));
                let found = progress.complete_round().map_or(0, |it| it.number);
                assert_eq!(found, complete.count() as u64, "seed {seed}, step {step}");
                for nonce in &unused.all {
                    let expected = reference.iter().any(|it| it.contains(nonce));
                    assert_eq!(progress.may_have_erased_samples(*nonce), expected);
                }
                assert!(progress.rounds.len() <= unused.collectable.len() + 2);
            }
        }
    }
}

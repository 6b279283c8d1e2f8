//! The table of owners: which node scrapes the targets of which bucket, and since when. It is the same on all nodes.
//!
//! Jobs are known by their names. One that not all nodes have is scraped by those that have it: in the buckets of others by
//! the one of them that the bucket prefers.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;
use topology::buckets::{BUCKETS, assign, preferred};

use crate::wire::{decode, encode};

/// Version of the table's bytes.
const VERSION: u8 = 1;

/// Between a decision and the moment from which it holds, ms: so long a former owner has to hear of it, and the new one to
/// put up its fence.
pub(crate) const LEAD_MS: i64 = 500;

/// Since when a bucket has its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OwnedSince {
    /// Counts owners.
    pub(crate) epoch: u64,
    /// Its first moment, ms.
    pub(crate) from: i64,
}

/// Which jobs each node has that takes part.
pub(crate) type Jobs = BTreeMap<NodeId, BTreeSet<u64>>;

/// Who has a job; `None` when all nodes do.
type Holders<'a> = Option<&'a Vec<NodeId>>;

/// Who scrapes what.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AssignmentTable {
    /// Who takes part, ascending.
    nodes: Vec<NodeId>,
    /// By bucket; empty before the first assignment.
    owners: Vec<NodeId>,
    /// By bucket. Where some nodes lack a job it also moves when only the owner of that job does.
    since: Vec<OwnedSince>,
    /// Who has a job, where not all do.
    partial: BTreeMap<u64, Vec<NodeId>>,
}

impl AssignmentTable {
    /// Who scrapes the targets of `job` in `bucket`; `None` before the first assignment.
    pub(crate) fn owner(&self, job: u64, bucket: u16) -> Option<NodeId> {
        self.owner_among(self.partial.get(&job), bucket)
    }

    fn owner_among(&self, holders: Holders<'_>, bucket: u16) -> Option<NodeId> {
        let owner = *self.owners.get(usize::from(bucket))?;
        match holders {
            Some(holders) if !holders.contains(&owner) => preferred(bucket, holders),
            _ => Some(owner),
        }
    }

    /// Since when `bucket` is as it is.
    pub(crate) fn since(&self, bucket: u16) -> Option<OwnedSince> {
        self.since.get(usize::from(bucket)).copied()
    }

    /// Who has `job`, where not all nodes do that take part.
    pub(crate) fn holders(&self, job: u64) -> Option<&[NodeId]> {
        self.partial.get(&job).map(Vec::as_slice)
    }

    /// The buckets in which `node` may have targets.
    pub(super) fn buckets_of(&self, node: NodeId) -> Vec<u16> {
        let sets: BTreeSet<&Vec<NodeId>> = self.partial.values().collect();
        let has = |bucket: &u16| {
            let of_some = |holders: &&Vec<NodeId>| self.owner_among(Some(*holders), *bucket) == Some(node);
            self.owner_among(None, *bucket) == Some(node) || sets.iter().any(of_some)
        };
        (0..self.owners.len() as u16).filter(has).collect()
    }

    /// The table that follows when `jobs` says who takes part, and `loads` what each bucket costs; `None` when that is this
    /// one, or nobody takes part.
    pub(super) fn next(&self, jobs: &Jobs, loads: &[u64], now_ms: i64) -> Option<Self> {
        let nodes: Vec<NodeId> = jobs.keys().copied().collect();
        if nodes.is_empty() {
            return None;
        }
        let all: BTreeSet<u64> = jobs.values().flatten().copied().collect();
        let holders =
            |job: &u64| nodes.iter().copied().filter(|node| jobs[node].contains(job)).collect::<Vec<_>>();
        let partial = all.iter().map(|job| (*job, holders(job))).filter(|(_, has)| has.len() < nodes.len());
        let partial: BTreeMap<u64, Vec<NodeId>> = partial.collect();
        let owners = assign(&self.owners, &nodes, loads);
        if (&nodes, &owners, &partial) == (&self.nodes, &self.owners, &self.partial) {
            return None;
        }
        // The clock is in it so that epochs go on growing where the table was lost.
        let newest = self.since.iter().map(|since| since.epoch).max().unwrap_or(0);
        let epoch = (newest + 1).max(now_ms.unsigned_abs());
        // The first owners take nothing from anybody.
        let from = if self.owners.is_empty() { now_ms } else { now_ms + LEAD_MS };
        let since = vec![OwnedSince { epoch, from }; BUCKETS];
        let mut next = Self { nodes, owners, since, partial };
        let jobs: BTreeSet<&u64> = self.partial.keys().chain(next.partial.keys()).collect();
        let cases = jobs.into_iter().map(|job| (self.partial.get(job), next.partial.get(job)));
        let cases: BTreeSet<(Holders<'_>, Holders<'_>)> = cases.chain([(None, None)]).collect();
        let stays = |bucket: u16| {
            let same = |(old, new): &(Holders<'_>, Holders<'_>)| {
                self.owner_among(*old, bucket) == next.owner_among(*new, bucket)
            };
            cases.iter().all(same)
        };
        let kept: Vec<(usize, OwnedSince)> = (0..)
            .zip(&self.since)
            .filter(|(at, _)| stays(*at as u16))
            .map(|(at, since)| (at, *since))
            .collect();
        for (bucket, since) in kept {
            next.since[bucket] = since;
        }
        Some(next)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let times: Vec<OwnedSince> =
            self.since.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
        let rows = self.owners.iter().zip(&self.since).map(|(owner, since)| {
            let node = self.nodes.binary_search(owner).unwrap_or(0) as u16;
            (node, times.binary_search(since).unwrap_or(0) as u16)
        });
        let rows: Vec<(u16, u16)> = rows.collect();
        let times: Vec<(u64, i64)> = times.iter().map(|since| (since.epoch, since.from)).collect();
        encode(VERSION, &((self.nodes.clone(), times), rows, self.partial.clone()))
    }

    /// Reads it back; `None` when it is damaged or of another version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        type Bytes = ((Vec<NodeId>, Vec<(u64, i64)>), Vec<(u16, u16)>, BTreeMap<u64, Vec<NodeId>>);
        let ((nodes, times), rows, partial): Bytes = decode(VERSION, bytes)?;
        let mut table = Self { nodes, partial, ..Self::default() };
        for (node, time) in rows {
            let (epoch, from) = *times.get(usize::from(time))?;
            table.owners.push(*table.nodes.get(usize::from(node))?);
            table.since.push(OwnedSince { epoch, from });
        }
        (table.owners.len() == BUCKETS).then_some(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(0xaaaa_1234);
    const B: NodeId = NodeId(0xbbbb_5678);
    const C: NodeId = NodeId(0xcccc_9abc);

    fn jobs(has: &[(NodeId, &[u64])]) -> Jobs {
        has.iter().map(|(node, jobs)| (*node, jobs.iter().copied().collect())).collect()
    }

    fn count(table: &AssignmentTable, job: u64, node: NodeId) -> usize {
        (0..BUCKETS as u16).filter(|bucket| table.owner(job, *bucket) == Some(node)).count()
    }

    #[test]
    fn only_what_moves_gets_another_epoch() {
        let first = AssignmentTable::default().next(&jobs(&[(A, &[1]), (B, &[1])]), &[], 1000).unwrap();
        assert_eq!(first.since(5), Some(OwnedSince { epoch: 1000, from: 1000 }));
        assert_eq!(first.next(&jobs(&[(A, &[1]), (B, &[1])]), &[], 2000), None);
        // A clock that is behind changes nothing about the order of epochs.
        let second = first.next(&jobs(&[(A, &[1]), (B, &[1]), (C, &[1])]), &[], 500).unwrap();
        for bucket in 0..BUCKETS as u16 {
            let moved = first.owner(1, bucket) != second.owner(1, bucket);
            assert!(!moved || second.owner(1, bucket) == Some(C), "only the new node takes something");
            let since = if moved {
                OwnedSince { epoch: 1001, from: 500 + LEAD_MS }
            } else {
                first.since(bucket).unwrap()
            };
            assert_eq!(second.since(bucket), Some(since));
        }
        assert!((1200..1500).contains(&count(&second, 1, C)));
        assert_eq!(AssignmentTable::decode(&second.encode()), Some(second.clone()));
        assert_eq!(second.next(&Jobs::new(), &[], 3000), None, "without anybody it stays");
        let bytes = second.encode();
        assert!((0..bytes.len()).all(|cut| AssignmentTable::decode(&bytes[..cut]).is_none()));
    }

    #[test]
    fn who_has_a_job_scrapes_it() {
        let table = AssignmentTable::default()
            .next(&jobs(&[(A, &[1, 2]), (B, &[1]), (C, &[1, 2, 3])]), &[], 0)
            .unwrap();
        assert_eq!((count(&table, 2, B), count(&table, 3, C)), (0, BUCKETS));
        assert!(count(&table, 2, A) > 1500 && count(&table, 2, C) > 1500);
        assert_eq!(table.holders(2), Some(&[A, C][..]));
        assert_eq!((table.holders(1), table.buckets_of(C).len()), (None, BUCKETS));
        // B gets job 2, too: its buckets move, the others do not.
        let next = table.next(&jobs(&[(A, &[1, 2]), (B, &[1, 2]), (C, &[1, 2, 3])]), &[], 9).unwrap();
        for bucket in 0..BUCKETS as u16 {
            let is_new = next.since(bucket) != table.since(bucket);
            assert_eq!(is_new, next.owner(2, bucket) == Some(B));
            assert_eq!(next.owner(1, bucket), table.owner(1, bucket));
        }
        assert_eq!(AssignmentTable::decode(&next.encode()), Some(next));
    }
}

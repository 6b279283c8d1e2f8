//! The assignment table: which node scrapes the targets of each bucket, and since when. It is the
//! same on all nodes.
//!
//! Jobs are identified by name. If a bucket's owner does not have a job or its list of targets, the
//! job's targets in that bucket go to the bucket's preferred node among those that do.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;
use model::wire::{decode_with_version_byte, encode_with_version_byte};
use topology::buckets::{
    BUCKETS, assign_target_buckets_to_nodes, preferred_scraper_for_target_bucket,
};

/// The encoding version of the table that assigns scrape targets to nodes.
const VERSION: u8 = 1;

/// The delay in milliseconds before scrape targets move to another node. It gives the former owner
/// time to receive the new assignment table, and the new owner time to write the fence that makes
/// shards reject the former owner's scrapes.
pub(crate) const HANDOVER_DELAY_MS: i64 = 500;

/// The epoch and time at which a bucket of scrape targets was assigned to its current node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OwnedSince {
    /// The fencing epoch of a bucket of scrape targets: a number that increases with each change of
    /// owner, so that shards can reject a former owner's scrapes.
    pub(crate) epoch: u64,
    /// The time at which the ownership begins, in milliseconds.
    pub(crate) from: i64,
}

/// The job IDs of each participating node.
pub(crate) type JobsByNode = BTreeMap<NodeId, BTreeSet<u64>>;

/// The nodes on which a scrape job is configured; `None` if it is configured on all nodes.
type JobNodes<'a> = Option<&'a Vec<NodeId>>;

/// The assignment of scrape targets, grouped into buckets, to the nodes that scrape them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AssignmentTable {
    /// The nodes that share the scraping, in ascending order.
    nodes: Vec<NodeId>,
    /// The node that scrapes each bucket of targets; empty before the first assignment.
    owners: Vec<NodeId>,
    /// The fencing epoch and time at which each bucket of scrape targets was assigned to its node.
    /// Both also advance if only one job's targets in the bucket move, which happens for a job that
    /// is not configured on all nodes.
    since: Vec<OwnedSince>,
    /// For each scrape job that is not configured on all nodes, the nodes on which it is.
    partial_jobs: BTreeMap<u64, Vec<NodeId>>,
}

impl AssignmentTable {
    /// Returns the node that scrapes the targets of `job` that hash to `bucket`, or `None` if no
    /// targets have been assigned yet.
    pub(crate) fn target_owner(&self, job: u64, bucket: u16) -> Option<NodeId> {
        self.owner_among_job_nodes(self.partial_jobs.get(&job), bucket)
    }

    fn owner_among_job_nodes(&self, job_nodes: JobNodes<'_>, bucket: u16) -> Option<NodeId> {
        let owner = *self.owners.get(usize::from(bucket))?;
        match job_nodes {
            Some(job_nodes) if !job_nodes.contains(&owner) => {
                preferred_scraper_for_target_bucket(bucket, job_nodes)
            }
            _ => Some(owner),
        }
    }

    /// Returns the epoch and time at which the scrape targets in `bucket` were assigned to their
    /// current node.
    pub(crate) fn bucket_ownership_start(&self, bucket: u16) -> Option<OwnedSince> {
        self.since.get(usize::from(bucket)).copied()
    }

    /// Returns the nodes that have `job`, or `None` if all participating nodes do.
    pub(crate) fn nodes_with_job(&self, job: u64) -> Option<&[NodeId]> {
        self.partial_jobs.get(&job).map(Vec::as_slice)
    }

    /// Returns the buckets of scrape targets that `node` owns for at least one job.
    pub(super) fn buckets_owned_by(&self, node: NodeId) -> Vec<u16> {
        let node_sets: BTreeSet<&Vec<NodeId>> = self.partial_jobs.values().collect();
        let is_owned = |bucket: &u16| {
            let owns_among = |job_nodes: &&Vec<NodeId>| {
                self.owner_among_job_nodes(Some(*job_nodes), *bucket) == Some(node)
            };
            self.owner_among_job_nodes(None, *bucket) == Some(node)
                || node_sets.iter().any(owns_among)
        };
        (0..self.owners.len() as u16).filter(is_owned).collect()
    }

    /// Computes the next assignment of scrape targets from the participating nodes (the keys of
    /// `jobs`) and the load of each target bucket. Returns `None` if nothing changes or no node
    /// participates.
    pub(super) fn reassign_scrape_target_buckets(
        &self,
        jobs: &JobsByNode,
        loads: &[u64],
        now_ms: i64,
    ) -> Option<Self> {
        let nodes: Vec<NodeId> = jobs.keys().copied().collect();
        if nodes.is_empty() {
            return None;
        }

        let all_jobs: BTreeSet<u64> = jobs.values().flatten().copied().collect();
        let nodes_with_job = |job: &u64| {
            nodes
                .iter()
                .copied()
                .filter(|node| jobs[node].contains(job))
                .collect::<Vec<_>>()
        };
        let partial_jobs = all_jobs
            .iter()
            .map(|job| (*job, nodes_with_job(job)))
            .filter(|(_, job_nodes)| job_nodes.len() < nodes.len());
        let partial_jobs: BTreeMap<u64, Vec<NodeId>> = partial_jobs.collect();
        let owners = assign_target_buckets_to_nodes(&self.owners, &nodes, loads);
        if (&nodes, &owners, &partial_jobs) == (&self.nodes, &self.owners, &self.partial_jobs) {
            return None;
        }

        // The fencing epoch is at least the current time in ms, so that epochs keep increasing even
        // if the assignment table was lost.
        let newest = self
            .since
            .iter()
            .map(|since| since.epoch)
            .max()
            .unwrap_or(0);
        let epoch = (newest + 1).max(now_ms.unsigned_abs());
        // The first assignment of scrape targets needs no handover delay, since no node has scraped
        // them before.
        let from = if self.owners.is_empty() {
            now_ms
        } else {
            now_ms + HANDOVER_DELAY_MS
        };
        let since = vec![OwnedSince { epoch, from }; BUCKETS];
        let mut next = Self {
            nodes,
            owners,
            since,
            partial_jobs,
        };

        let jobs: BTreeSet<&u64> = self
            .partial_jobs
            .keys()
            .chain(next.partial_jobs.keys())
            .collect();
        let cases = jobs
            .into_iter()
            .map(|job| (self.partial_jobs.get(job), next.partial_jobs.get(job)));
        let cases: BTreeSet<(JobNodes<'_>, JobNodes<'_>)> = cases.chain([(None, None)]).collect();
        let keeps_owner = |bucket: u16| {
            let same = |(old, new): &(JobNodes<'_>, JobNodes<'_>)| {
                self.owner_among_job_nodes(*old, bucket) == next.owner_among_job_nodes(*new, bucket)
            };
            cases.iter().all(same)
        };

        let kept: Vec<(usize, OwnedSince)> = (0..)
            .zip(&self.since)
            .filter(|(bucket, _)| keeps_owner(*bucket as u16))
            .map(|(bucket, since)| (bucket, *since))
            .collect();
        for (bucket, since) in kept {
            next.since[bucket] = since;
        }
        Some(next)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let times: Vec<OwnedSince> = self
            .since
            .iter()
            .copied()
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        let rows = self.owners.iter().zip(&self.since).map(|(owner, since)| {
            let node = self.nodes.binary_search(owner).unwrap_or(0) as u16;
            (node, times.binary_search(since).unwrap_or(0) as u16)
        });
        let rows: Vec<(u16, u16)> = rows.collect();
        let times: Vec<(u64, i64)> = times
            .iter()
            .map(|since| (since.epoch, since.from))
            .collect();
        encode_with_version_byte(
            VERSION,
            &((self.nodes.clone(), times), rows, self.partial_jobs.clone()),
        )
    }

    /// Decodes the table that assigns scrape targets to nodes. Returns `None` if it is corrupt or
    /// has another encoding version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        type EncodedTable = (
            (Vec<NodeId>, Vec<(u64, i64)>),
            Vec<(u16, u16)>,
            BTreeMap<u64, Vec<NodeId>>,
        );
        let ((nodes, times), rows, partial_jobs): EncodedTable =
            decode_with_version_byte(VERSION, bytes)?;
        let mut table = Self {
            nodes,
            partial_jobs,
            ..Self::default()
        };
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

    fn build_scrape_jobs_by_node(entries: &[(NodeId, &[u64])]) -> JobsByNode {
        entries
            .iter()
            .map(|(node, jobs)| (*node, jobs.iter().copied().collect()))
            .collect()
    }

    fn count_target_buckets_owned_by_node(
        table: &AssignmentTable,
        job: u64,
        node: NodeId,
    ) -> usize {
        (0..BUCKETS as u16)
            .filter(|bucket| table.target_owner(job, *bucket) == Some(node))
            .count()
    }

    #[test]
    fn only_reassigned_scrape_target_buckets_get_a_new_fencing_epoch() {
        let first = AssignmentTable::default()
            .reassign_scrape_target_buckets(
                &build_scrape_jobs_by_node(&[(A, &[1]), (B, &[1])]),
                &[],
                1000,
            )
            .unwrap();
        assert_eq!(
            first.bucket_ownership_start(5),
            Some(OwnedSince {
                epoch: 1000,
                from: 1000
            })
        );
        assert_eq!(
            first.reassign_scrape_target_buckets(
                &build_scrape_jobs_by_node(&[(A, &[1]), (B, &[1])]),
                &[],
                2000
            ),
            None
        );

        // The fencing epochs of reassigned buckets increase even if the clock has gone back.
        let second = first
            .reassign_scrape_target_buckets(
                &build_scrape_jobs_by_node(&[(A, &[1]), (B, &[1]), (C, &[1])]),
                &[],
                500,
            )
            .unwrap();
        for bucket in 0..BUCKETS as u16 {
            let moved = first.target_owner(1, bucket) != second.target_owner(1, bucket);
            assert!(
                !moved || second.target_owner(1, bucket) == Some(C),
                "buckets move only to the new node"
            );
            let since = if moved {
                OwnedSince {
                    epoch: 1001,
                    from: 500 + HANDOVER_DELAY_MS,
                }
            } else {
                first.bucket_ownership_start(bucket).unwrap()
            };
            assert_eq!(second.bucket_ownership_start(bucket), Some(since));
        }
        assert!((1200..1500).contains(&count_target_buckets_owned_by_node(&second, 1, C)));

        assert_eq!(
            AssignmentTable::decode(&second.encode()),
            Some(second.clone())
        );
        assert_eq!(
            second.reassign_scrape_target_buckets(&JobsByNode::new(), &[], 3000),
            None,
            "the table is kept if no node participates"
        );
        let bytes = second.encode();
        assert!((0..bytes.len()).all(|cut| AssignmentTable::decode(&bytes[..cut]).is_none()));
    }

    #[test]
    fn scrape_job_is_assigned_only_to_nodes_configured_with_it() {
        let table = AssignmentTable::default()
            .reassign_scrape_target_buckets(
                &build_scrape_jobs_by_node(&[(A, &[1, 2]), (B, &[1]), (C, &[1, 2, 3])]),
                &[],
                0,
            )
            .unwrap();
        assert_eq!(
            (
                count_target_buckets_owned_by_node(&table, 2, B),
                count_target_buckets_owned_by_node(&table, 3, C)
            ),
            (0, BUCKETS)
        );
        assert!(
            count_target_buckets_owned_by_node(&table, 2, A) > 1500
                && count_target_buckets_owned_by_node(&table, 2, C) > 1500
        );
        assert_eq!(table.nodes_with_job(2), Some(&[A, C][..]));
        assert_eq!(
            (table.nodes_with_job(1), table.buckets_owned_by(C).len()),
            (None, BUCKETS)
        );

        // Scrape job 2 is added to node B. Only the target buckets in which that job moves to B get
        // a new fencing epoch.
        let next = table
            .reassign_scrape_target_buckets(
                &build_scrape_jobs_by_node(&[(A, &[1, 2]), (B, &[1, 2]), (C, &[1, 2, 3])]),
                &[],
                9,
            )
            .unwrap();
        for bucket in 0..BUCKETS as u16 {
            let is_new =
                next.bucket_ownership_start(bucket) != table.bucket_ownership_start(bucket);
            assert_eq!(is_new, next.target_owner(2, bucket) == Some(B));
            assert_eq!(next.target_owner(1, bucket), table.target_owner(1, bucket));
        }
        assert_eq!(AssignmentTable::decode(&next.encode()), Some(next));
    }
}

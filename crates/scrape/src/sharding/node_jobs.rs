//! The records in which each node publishes its jobs, and how complete its list of each job's
//! targets is. A job's targets go only to the nodes with the most complete list.

use std::collections::BTreeMap;

use model::wire::{Wire, decode_with_version_byte, encode_with_version_byte};
use model::{Failure, NodeId};

use super::table::JobsByNode;
use super::{CoordinationStore, RETRY_DELAY};

/// The prefix of the key that lists a node's jobs. The node ID follows it.
const JOBS_PREFIX: &str = "jobs/";
/// The prefix of the key with a node's [`GapsByJob`], without the complete lists.
const GAPS_PREFIX: &str = "gaps/";
const VERSION: u8 = 1;

/// What a node's list of a job's targets lacks. A lesser value is a better list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListGaps {
    /// The number of discovery sources whose targets are unknown.
    pub(crate) sources: usize,
    /// The number of missing files and failed DNS names, and of sources with only a saved list.
    pub(crate) parts: usize,
}

impl Wire for ListGaps {
    fn write_to(&self, out: &mut Vec<u8>) {
        (self.sources, self.parts).write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        Wire::read_from(input).map(|(sources, parts)| Self { sources, parts })
    }
}

/// The IDs of a node's jobs, with the gaps in their lists.
pub(crate) type GapsByJob = BTreeMap<u64, ListGaps>;

pub(super) async fn publish_jobs(
    store: &dyn CoordinationStore,
    mut jobs: GapsByJob,
) -> Result<(), Failure> {
    let ids: Vec<u64> = jobs.keys().copied().collect();
    jobs.retain(|_, gaps| *gaps != ListGaps::default());
    // The gaps come first, so that a new job never seems to have a list.
    for (prefix, value) in [
        (GAPS_PREFIX, encode_with_version_byte(VERSION, &jobs)),
        (JOBS_PREFIX, encode_with_version_byte(VERSION, &ids)),
    ] {
        let key = format!("{prefix}{:016x}", store.node_id().0);
        let records = store.records();
        let stored = records.get(&key)?;
        if stored.as_ref() != Some(&value)
            && !records
                .compare_and_set(key.clone(), stored, Some(value))
                .await?
        {
            return Err(Failure::unavailable(
                format!("{key} was changed concurrently"),
                RETRY_DELAY,
            ));
        }
    }
    Ok(())
}

fn read_by_node<T: Wire>(
    store: &dyn CoordinationStore,
    prefix: &str,
) -> Result<BTreeMap<NodeId, T>, Failure> {
    let records = store.records().list_prefix(prefix)?.into_iter();
    let decoded = records.filter_map(|(key, value)| {
        let node = u64::from_str_radix(key.strip_prefix(prefix)?, 16).ok()?;
        Some((NodeId(node), decode_with_version_byte(VERSION, &value)?))
    });
    Ok(decoded.collect())
}

/// Reads the jobs in the configuration of each node.
pub(super) fn read_configured_jobs(store: &dyn CoordinationStore) -> Result<JobsByNode, Failure> {
    let jobs = read_by_node::<Vec<u64>>(store, JOBS_PREFIX)?.into_iter();
    Ok(jobs
        .map(|(node, jobs)| (node, jobs.into_iter().collect()))
        .collect())
}

/// Reads the jobs whose targets each reachable node may get. Omits the nodes that may get none.
pub(super) fn read_assignable_jobs(store: &dyn CoordinationStore) -> Result<JobsByNode, Failure> {
    let peers = store.reachable_nodes();
    let mut jobs = read_configured_jobs(store)?;
    jobs.retain(|node, _| peers.contains(node));
    Ok(keep_best_lists(jobs, &read_by_node(store, GAPS_PREFIX)?))
}

/// Keeps each job only on the nodes that have the most complete list of its targets.
fn keep_best_lists(mut jobs: JobsByNode, gaps: &BTreeMap<NodeId, GapsByJob>) -> JobsByNode {
    let gaps_of = |node: &NodeId, job: &u64| {
        let listed = gaps.get(node).and_then(|gaps| gaps.get(job));
        listed.copied().unwrap_or_default()
    };
    let mut best = GapsByJob::new();
    for (node, jobs) in &jobs {
        for job in jobs {
            let gaps = gaps_of(node, job);
            let best = best.entry(*job).or_insert(gaps);
            *best = gaps.min(*best);
        }
    }
    jobs.retain(|node, jobs| {
        jobs.retain(|job| gaps_of(node, job) == best[job]);
        !jobs.is_empty()
    });
    jobs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_go_to_the_nodes_with_the_best_list() {
        let no_list = ListGaps {
            sources: 1,
            parts: 0,
        };
        let no_files = ListGaps {
            sources: 0,
            parts: 2,
        };
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let jobs = [a, b, c].map(|node| (node, [1, 2].into()));
        let gaps = [
            (a, [(2, no_files)].into()),
            (b, [(1, no_files), (2, no_files)].into()),
            (c, [(1, no_list), (2, no_list)].into()),
        ];
        let expected = [(a, [1, 2].into()), (b, [2].into())];
        assert_eq!(keep_best_lists(jobs.into(), &gaps.into()), expected.into());
    }
}

//! Compares the stored contents of completed days between replicas. State hashes cover the applied
//! entries, not the data that a disk has kept.
//!
//! Each node reads its days on schedule (`maintenance::scrub`) and remembers a digest of each, with
//! the range of log entries for which it is valid. The shard's leader compares digests that are
//! valid at a common entry. If a quorum of at least three voters agrees, a replica that differs
//! rereads the day and, if it still differs, is withdrawn and rebuilt. Otherwise the correct
//! content is unknown, which is only reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::time::format_rfc3339;
use model::{Failure, LogIndex, NodeId, ShardId};
use parking_lot::Mutex;
use storage::{Digest, Shard};

use crate::context::Context;
use crate::messages::{Request, Response, Verdict};
use crate::shard::{LocalShards, ShardState, state_comparison};

/// How long a node may take to respond to a request about digests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of days, over all shards, in one comparison.
const MAX_DAYS_PER_COMPARISON: usize = 1000;
/// The number of samples that one step of a digest computation reads.
const SAMPLES_PER_STEP: u64 = 100_000;
/// For I/O throttling, hashing this many stored samples counts as reading one byte. Hashing a day's
/// samples thus takes less time than the verification of its checksums that precedes it.
const SAMPLES_PER_BYTE: u64 = 2;
const DAY_MS: i64 = 86_400_000;

/// The digests (content hashes) of each completed day of samples in this node's replicas.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    by_day: Mutex<BTreeMap<(ShardId, i64), Digest>>,
    /// The shards and days for which all replicas were found to have the same digest of the stored
    /// samples.
    agreed: Mutex<BTreeSet<(ShardId, i64)>>,
}

impl Digests {
    pub(crate) fn set_day_digest(&self, shard: ShardId, day: i64, digest: Option<Digest>) {
        self.agreed.lock().remove(&(shard, day));
        let mut by_day = self.by_day.lock();
        match digest {
            Some(digest) => by_day.insert((shard, day), digest),
            None => by_day.remove(&(shard, day)),
        };
    }

    /// Returns the digest of a day, or `None` if there is none or the day has changed since it was
    /// computed.
    pub(crate) fn get(&self, shard: &Shard, day: i64) -> Option<Digest> {
        let digest = *self.by_day.lock().get(&(shard.id(), day))?;
        shard.revalidate_day_digest(day, digest)
    }

    /// Whether there is at least one day for which all replicas were found to have the same digest.
    #[cfg(test)]
    pub(crate) fn has_day_digest_confirmed_by_all_replicas(&self) -> bool {
        !self.agreed.lock().is_empty()
    }

    /// Returns the days of a shard that have a digest which not all replicas have confirmed yet.
    fn days_with_unconfirmed_digest(&self, shard: ShardId) -> Vec<i64> {
        let agreed = self.agreed.lock();
        let by_day = self.by_day.lock();
        let days = by_day
            .range((shard, i64::MIN)..=(shard, i64::MAX))
            .map(|((_, day), _)| *day);
        days.filter(|day| !agreed.contains(&(shard, *day)))
            .collect()
    }
}

/// Formats a day number as `YYYY-MM-DD`.
pub(crate) fn format_day(day: i64) -> String {
    format_rfc3339(day.saturating_mul(DAY_MS))
        .chars()
        .take(10)
        .collect()
}

/// Computes the digest of a day in a local replica. `throttle` waits for the time that reading the
/// given number of bytes may take. Returns `None` if the day changed meanwhile.
pub(crate) async fn compute_day_digest<F: Future<Output = ()>>(
    context: &Context,
    shard: &Arc<Shard>,
    day: i64,
    throttle: impl Fn(u64) -> F,
) -> Result<Option<Digest>, Failure> {
    let pool = &context.raft.pool;
    let task_shard = Arc::clone(shard);
    let mut digest_state = pool
        .run_blocking(move || task_shard.begin_hashing_samples_of_day(day))
        .await??;

    loop {
        let task_shard = Arc::clone(shard);
        let read = move || {
            let read =
                task_shard.hash_next_metrics_into_day_digest(&mut digest_state, SAMPLES_PER_STEP);
            (digest_state, read)
        };
        let (updated_state, read) = pool.run_blocking(read).await?;
        digest_state = updated_state;

        match read? {
            0 => return Ok(shard.finish_day_digest(&digest_state)),
            samples => throttle(samples / SAMPLES_PER_BYTE).await,
        }
    }
}

/// Responds with the digests of the requested local replicas and days, omitting those without a
/// valid digest.
pub(crate) fn build_day_digests_response(
    local: &LocalShards,
    requested: &[(u64, i64)],
) -> Response {
    let ready = local.ready_shards();
    let found = requested.iter().filter_map(|(replica, day)| {
        let (_, handle) = ready
            .iter()
            .find(|(_, handle)| handle.group.id.0 == *replica)?;
        Some((*replica, *day, local.digests.get(&handle.shard, *day)?))
    });
    Response::Digests(found.collect())
}

/// Returns each replica's hash of a day's samples if the hashes are comparable, meaning that the
/// log index ranges for which they are valid overlap. Otherwise returns `None`.
fn replica_hashes_at_common_log_index(
    digests: &BTreeMap<u64, Digest>,
) -> Option<BTreeMap<u64, u64>> {
    let from = digests.values().map(|digest| digest.from).max()?;
    let until = digests.values().map(|digest| digest.until).min()?;
    (from <= until).then(|| {
        digests
            .iter()
            .map(|(replica, digest)| (*replica, digest.hash))
            .collect()
    })
}

/// Compares the day digests between the replicas of each shard that this node leads.
pub(crate) async fn compare_day_digests_across_replicas(local: &Arc<LocalShards>) {
    let context = &local.context;
    let mut requests: BTreeMap<NodeId, Vec<(u64, i64)>> = BTreeMap::new();
    let mut comparisons = Vec::new();
    for (shard, handle) in local.ready_shards() {
        if handle.group.leader_term().is_none() {
            continue;
        }

        let members = state_comparison::other_raft_group_members(&handle.group);
        for day in local.digests.days_with_unconfirmed_digest(shard) {
            let Some(local_digest) = local
                .digests
                .get(&handle.shard, day)
                .filter(|_| comparisons.len() < MAX_DAYS_PER_COMPARISON)
            else {
                continue;
            };
            for (replica, node) in &members {
                requests.entry(*node).or_default().push((*replica, day));
            }
            comparisons.push((
                shard,
                day,
                local_digest,
                Arc::clone(&handle.group),
                members.clone(),
            ));
        }
    }

    let responses = requests.into_iter().map(|(node, days)| async move {
        match context
            .send_request(node, &Request::Digests(days), REQUEST_TIMEOUT)
            .await
        {
            Ok(Response::Digests(digests)) => digests,
            // A node that does not respond, or whose version lacks this request, is queried again
            // in the next comparison.
            _ => Vec::new(),
        }
    });
    let reported_digests: BTreeMap<(u64, i64), Digest> = join_all(responses.collect::<Vec<_>>())
        .await
        .into_iter()
        .flatten()
        .map(|(replica, day, digest)| ((replica, day), digest))
        .collect();

    for (shard, day, local_digest, group, members) in comparisons {
        let remote_digests = members
            .keys()
            .filter_map(|id| Some((*id, *reported_digests.get(&(*id, day))?)));
        let digests: BTreeMap<u64, Digest> =
            remote_digests.chain([(group.id.0, local_digest)]).collect();
        let Some(hashes) = replica_hashes_at_common_log_index(&digests) else {
            continue;
        };

        match state_comparison::find_quorum_state_hash(
            &state_comparison::voters_unless_joint_consensus(&group),
            &hashes,
        ) {
            Verdict::Identical if digests.len() > members.len() => {
                local.digests.agreed.lock().insert((shard, day));
            }
            Verdict::Identical => {}
            Verdict::Undecided => {
                tracing::error!(
                    shard = shard.0,
                    day = format_day(day),
                    ?hashes,
                    "replicas hold different samples, and no quorum agrees on which are correct"
                );
            }
            Verdict::Majority { hash, healthy } => {
                for replica in hashes.keys().filter(|replica| !healthy.contains(replica)) {
                    let node = members.get(replica).copied().unwrap_or(context.node);
                    tracing::error!(
                        shard = shard.0,
                        day = format_day(day),
                        node = context.node_name(node),
                        "a replica's samples differ from the quorum's"
                    );
                    notify_digest_mismatch(local, node, *replica, day, hash, digests[replica].from)
                        .await;
                }
            }
        }
    }
}

async fn notify_digest_mismatch(
    local: &Arc<LocalShards>,
    node: NodeId,
    replica: u64,
    day: i64,
    hash: u64,
    from: LogIndex,
) {
    if node == local.context.node {
        return recheck_day_after_digest_mismatch(local, replica, day, hash, from);
    }

    let request = Request::DayMismatch {
        replica,
        day,
        hash,
        from: from.0,
    };
    // A node that misses this notification gets another one after the next comparison.
    if let Err(failure) = local
        .context
        .send_request(node, &request, REQUEST_TIMEOUT)
        .await
    {
        tracing::info!(error = %failure, "failed to notify a node that its replica differs");
    }
}

/// Handles a report that a quorum of replicas has the digest `hash` for a day's samples, and that
/// the local replica has had a different one since the log index `from`. Rereads the day and
/// withdraws the replica if it still differs. A day that has changed since is compared again later.
pub(crate) fn recheck_day_after_digest_mismatch(
    local: &Arc<LocalShards>,
    replica: u64,
    day: i64,
    hash: u64,
    from: LogIndex,
) {
    let ready = local
        .ready_shards()
        .into_iter()
        .find(|(_, handle)| handle.group.id.0 == replica);
    let Some((shard, handle)) = ready else { return };

    let local = Arc::clone(local);
    local.context.raft.data_runtime.clone().spawn(async move {
        let recomputed = compute_day_digest(&local.context, &handle.shard, day, |_| std::future::ready(())).await;
        match recomputed {
            Ok(Some(digest)) if digest.hash != hash && digest.from == from => {}
            Ok(digest) => return local.digests.set_day_digest(shard, day, digest),
            // Failing to read the day's samples means corruption. The read has already recorded it,
            // so it is only logged here.
            Err(failure) => return tracing::warn!(shard = shard.0, error = %failure, "failed to read a day that differs"),
        }

        let reason = format!("its samples of {} differ from the quorum's", format_day(day));
        if !local.corrupt.record_replica_divergence(shard) {
            tracing::error!(shard = shard.0, %reason, "a rebuilt replica differs again; keeping it. Please report this bug");
            return;
        }

        handle.shard.set_read_rejection_reason(Some(format!("the local replica of shard {shard} has diverged: {reason}")));
        local.set_shard_state(shard, ShardState::Failed(reason.clone()));
        local.corrupt.record_corruption(replica, shard, &reason);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replica_digests_valid_at_a_common_log_index_are_compared() {
        let digest = |hash, from, until| Digest {
            hash,
            from: LogIndex(from),
            until: LogIndex(until),
        };
        let hashes_of = |digests: &[Digest]| {
            replica_hashes_at_common_log_index(&(1..).zip(digests.iter().copied()).collect())
        };
        assert_eq!(
            hashes_of(&[digest(7, 1, 9), digest(8, 9, 20)]),
            Some(BTreeMap::from([(1, 7), (2, 8)]))
        );
        assert_eq!(
            hashes_of(&[digest(7, 1, 9), digest(8, 10, 20)]),
            None,
            "the day changed in between"
        );
        assert_eq!(hashes_of(&[]), None);
        assert_eq!(format_day(20_000), "2024-10-04");
    }
}

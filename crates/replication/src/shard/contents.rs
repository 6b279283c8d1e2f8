//! Compares the stored contents of completed days between replicas. State hashes cover the applied entries,
//! not the data that a disk has kept.
//!
//! Each node reads its days on schedule (`maintenance::scrub`) and remembers a digest of each, with the range of log entries
//! for which it is valid. The shard's leader compares digests that are valid at a common entry. If a quorum of at least
//! three voters agrees, a replica that differs rereads the day and, if it still differs, is withdrawn and rebuilt. Otherwise
//! the correct content is unknown, which is only reported.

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
use crate::shard::{LocalShards, ShardState, compare};

/// How long a node may take to look its digests up.
const ANSWER: Duration = Duration::from_secs(4);
/// Days that are compared in one go.
const MOST: usize = 1000;
/// Samples that are read in one step.
const STEP: u64 = 100_000;
/// Samples that count as one byte for the pace, so that a digest takes less time than the checksums before it.
const SAMPLES_PER_BYTE: u64 = 2;
const DAY_MS: i64 = 86_400_000;

/// What this node's copies hold of ended days.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    known: Mutex<BTreeMap<(ShardId, i64), Digest>>,
    /// Those that all replicas were found to agree on.
    agreed: Mutex<BTreeSet<(ShardId, i64)>>,
}

impl Digests {
    pub(crate) fn set(&self, shard: ShardId, day: i64, digest: Option<Digest>) {
        self.agreed.lock().remove(&(shard, day));
        let mut known = self.known.lock();
        match digest {
            Some(digest) => known.insert((shard, day), digest),
            None => known.remove(&(shard, day)),
        };
    }

    /// The digest of a day as it stands now.
    pub(crate) fn get(&self, shard: &Shard, day: i64) -> Option<Digest> {
        let known = *self.known.lock().get(&(shard.id(), day))?;
        shard.still(day, known)
    }

    /// Whether all replicas were found to agree on any day.
    #[cfg(test)]
    pub(crate) fn any_agreed(&self) -> bool {
        !self.agreed.lock().is_empty()
    }

    /// The days of a shard that were read and not found to be the same everywhere yet.
    fn open(&self, shard: ShardId) -> Vec<i64> {
        let agreed = self.agreed.lock();
        let known = self.known.lock();
        let days = known.range((shard, i64::MIN)..=(shard, i64::MAX)).map(|((_, day), _)| *day);
        days.filter(|day| !agreed.contains(&(shard, *day))).collect()
    }
}

/// The date of a day, for people.
pub(crate) fn date(day: i64) -> String {
    format_rfc3339(day.saturating_mul(DAY_MS)).chars().take(10).collect()
}

/// Reads a day of a shard here for its digest; `pace` waits for as long as so many bytes may take. `None` where it changed meanwhile.
pub(crate) async fn digest<F: Future<Output = ()>>(
    context: &Context,
    shard: &Arc<Shard>,
    day: i64,
    pace: impl Fn(u64) -> F,
) -> Result<Option<Digest>, Failure> {
    let pool = &context.raft.pool;
    let reading = Arc::clone(shard);
    let mut digesting = pool.run_blocking(move || reading.begin_digest(day)).await??;
    loop {
        let reading = Arc::clone(shard);
        let read = move || {
            let read = reading.read_digest(&mut digesting, STEP);
            (digesting, read)
        };
        let (back, read) = pool.run_blocking(read).await?;
        digesting = back;
        match read? {
            0 => return Ok(shard.end_digest(&digesting)),
            samples => pace(samples / SAMPLES_PER_BYTE).await,
        }
    }
}

/// Gives what replicas here hold of days, as far as that is known.
pub(crate) fn answer(local: &LocalShards, asked: &[(u64, i64)]) -> Response {
    let ready = local.ready_shards();
    let found = asked.iter().filter_map(|(replica, day)| {
        let (_, handle) = ready.iter().find(|(_, handle)| handle.group.id.0 == *replica)?;
        Some((*replica, *day, local.digests.get(&handle.shard, *day)?))
    });
    Response::Digests(found.collect())
}

/// The hashes of replicas that were so at a common entry; `None` where there is none.
fn comparable(digests: &BTreeMap<u64, Digest>) -> Option<BTreeMap<u64, u64>> {
    let from = digests.values().map(|digest| digest.from).max()?;
    let until = digests.values().map(|digest| digest.until).min()?;
    (from <= until).then(|| digests.iter().map(|(replica, digest)| (*replica, digest.hash)).collect())
}

/// Compares the days of the shards led here.
pub(crate) async fn compare(local: &Arc<LocalShards>) {
    let context = &local.context;
    let mut asked: BTreeMap<NodeId, Vec<(u64, i64)>> = BTreeMap::new();
    let mut open = Vec::new();
    for (shard, handle) in local.ready_shards() {
        if handle.group.leading().is_none() {
            continue;
        }
        let members = compare::others(&handle.group);
        for day in local.digests.open(shard) {
            let Some(own) = local.digests.get(&handle.shard, day).filter(|_| open.len() < MOST) else {
                continue;
            };
            for (replica, node) in &members {
                asked.entry(*node).or_default().push((*replica, day));
            }
            open.push((shard, day, own, Arc::clone(&handle.group), members.clone()));
        }
    }
    let answers = asked.into_iter().map(|(node, days)| async move {
        match context.request(node, &Request::Digests(days), ANSWER).await {
            Ok(Response::Digests(digests)) => digests,
            // Who does not say it now, or is of a version that cannot, is asked again.
            _ => Vec::new(),
        }
    });
    let told: BTreeMap<(u64, i64), Digest> = join_all(answers.collect::<Vec<_>>())
        .await
        .into_iter()
        .flatten()
        .map(|(replica, day, digest)| ((replica, day), digest))
        .collect();
    for (shard, day, own, group, members) in open {
        let of_others = members.keys().filter_map(|id| Some((*id, *told.get(&(*id, day))?)));
        let digests: BTreeMap<u64, Digest> = of_others.chain([(group.id.0, own)]).collect();
        let Some(hashes) = comparable(&digests) else { continue };
        match compare::judge(&compare::voters(&group), &hashes) {
            Verdict::Alike if digests.len() > members.len() => {
                local.digests.agreed.lock().insert((shard, day));
            }
            Verdict::Alike => {}
            Verdict::Undecided => {
                tracing::error!(
                    shard = shard.0,
                    day = date(day),
                    ?hashes,
                    "replicas hold different samples, and no quorum agrees on which are correct"
                );
            }
            Verdict::Majority { hash, healthy } => {
                for replica in hashes.keys().filter(|replica| !healthy.contains(replica)) {
                    let node = members.get(replica).copied().unwrap_or(context.node);
                    tracing::error!(
                        shard = shard.0,
                        day = date(day),
                        node = context.name_of(node),
                        "a replica's samples differ from the quorum's"
                    );
                    tell(local, node, *replica, day, hash, digests[replica].from).await;
                }
            }
        }
    }
}

async fn tell(local: &Arc<LocalShards>, node: NodeId, replica: u64, day: i64, hash: u64, from: LogIndex) {
    if node == local.context.node {
        return hear(local, replica, day, hash, from);
    }
    let request = Request::Differs { replica, day, hash, from: from.0 };
    // Who does not hear it now is told the next time.
    if let Err(failure) = local.context.request(node, &request, ANSWER).await {
        tracing::info!(%failure, "failed to notify a node that its replica differs");
    }
}

/// A majority has samples of a day with that `hash`, and a replica here others since the entry `from`: it looks again, and steps out if
/// that is so. What has changed since is compared anew.
pub(crate) fn hear(local: &Arc<LocalShards>, replica: u64, day: i64, hash: u64, from: LogIndex) {
    let ready = local.ready_shards().into_iter().find(|(_, handle)| handle.group.id.0 == replica);
    let Some((shard, handle)) = ready else { return };
    let local = Arc::clone(local);
    local.context.raft.data.clone().spawn(async move {
        let again = digest(&local.context, &handle.shard, day, |_| std::future::ready(())).await;
        match again {
            Ok(Some(digest)) if digest.hash != hash && digest.from == from => {}
            Ok(digest) => return local.digests.set(shard, day, digest),
            // What cannot be read is damage that was noted as it was met.
            Err(failure) => return tracing::warn!(shard = shard.0, %failure, "failed to read a day that differs"),
        }
        let reason = format!("its samples of {} differ from the quorum's", date(day));
        if !local.damages.note_differed(shard) {
            tracing::error!(shard = shard.0, %reason, "a rebuilt replica differs again; keeping it. Please report this bug");
            return;
        }
        handle.shard.withhold(Some(format!("the local replica of shard {shard} has diverged: {reason}")));
        local.set(shard, ShardState::Failed(reason.clone()));
        local.damages.note(replica, shard, &reason);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_so_at_a_common_entry_is_compared() {
        let digest = |hash, from, until| Digest { hash, from: LogIndex(from), until: LogIndex(until) };
        let of = |digests: &[Digest]| comparable(&(1..).zip(digests.iter().copied()).collect());
        assert_eq!(of(&[digest(7, 1, 9), digest(8, 9, 20)]), Some(BTreeMap::from([(1, 7), (2, 8)])));
        assert_eq!(of(&[digest(7, 1, 9), digest(8, 10, 20)]), None, "the day changed in between");
        assert_eq!(of(&[]), None);
        assert_eq!(date(20_000), "2024-10-04");
    }
}

//! Writes a scrape so that only the shards with its samples can hold it up.
//!
//! Other shards may get the scrape's mark, to end series that have vanished, or metadata. If such a shard is unavailable, its
//! part is deferred to a later scrape of the target. Sending it in the background would let newer scrapes overtake the mark.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join, join_all};
use model::seam::{ShardReport, WriteBatch};
use model::{Failure, ShardId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::part::Part;
use crate::report::WriteOutcome;
use crate::targets::Deferred;
use crate::{Ingest, Rules};

/// How long a scrape waits for a shard that gets none of its samples. Longer than an election.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long scrapes then skip that shard, so that they catch up.
const BACKOFF: Duration = Duration::from_secs(10);

/// The shards that scrapes skip, and until when.
#[derive(Debug, Default)]
pub(crate) struct SkippedShards(Mutex<BTreeMap<ShardId, Instant>>);

impl SkippedShards {
    fn contains(&self, shard: ShardId) -> bool {
        self.0.lock().get(&shard).is_some_and(|until| Instant::now() < *until)
    }

    fn insert(&self, shard: ShardId, failure: &Failure) {
        if !self.contains(shard) {
            self.0.lock().insert(shard, Instant::now() + BACKOFF);
            tracing::warn!(%shard, %failure, "deferring the staleness markers and metadata of scrapes for an unavailable shard");
        }
    }
}

impl Ingest {
    /// Commits the parts of a scrape of `target`, or defers those without samples.
    pub(crate) async fn send_scrape(
        &self,
        batch: &WriteBatch,
        target: u64,
        rules: &Rules,
        parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        let written: Vec<ShardId> =
            parts.iter().filter(|part| !part.origins.is_empty()).map(|part| part.shard).collect();
        self.targets.lock().begin(&batch.tenant, target, &written);

        // No scrape follows the end of a target, so it waits for every shard that was available until then.
        let (optional, required): (Vec<Part>, Vec<Part>) = parts.into_iter().partition(|part| {
            part.origins.is_empty()
                && (!written.is_empty() || self.targets.lock().is_deferred(&batch.tenant, target, part.shard))
        });

        let attempts: Vec<_> = optional.iter().map(|part| self.try_send(batch, rules, part)).collect();
        let (stored, attempts) =
            join(self.send_all(batch, rules, required, outcome), join_all(attempts)).await;
        stored?;

        let mut deferred = Deferred::default();
        for (part, attempt) in optional.iter().zip(attempts) {
            match attempt {
                Some(Ok(committed)) => {
                    committed.iter().for_each(|(part, report)| outcome.add(batch, part, report));
                    continue;
                }
                Some(Err(failure)) => self.skipped.insert(part.shard, &failure),
                None => {}
            }
            self.metrics.deferred.inc();
            deferred.shards.push(part.shard);
            deferred.metadata.extend_from_slice(&part.batch.metadata);
        }

        self.targets.lock().committed(&batch.tenant, target, written, deferred);
        Ok(())
    }

    /// `None` if the shard is being skipped.
    async fn try_send(
        &self,
        batch: &WriteBatch,
        rules: &Rules,
        part: &Part,
    ) -> Option<Result<Vec<(Part, ShardReport)>, Failure>> {
        if self.skipped.contains(part.shard) && !batch.series.is_empty() {
            return None;
        }

        let sent = timeout(TIMEOUT, self.send(batch, rules, vec![part.clone()], Instant::now())).await;
        Some(sent.unwrap_or_else(|_| {
            Err(Failure::unavailable(format!("no response within {TIMEOUT:?}"), BACKOFF))
        }))
    }
}

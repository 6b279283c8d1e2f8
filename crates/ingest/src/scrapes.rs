//! Writes a scrape so that only the shards that receive its samples can delay it.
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
use crate::{Ingest, Settings};

/// How long a scrape waits for a shard that gets none of its samples. It exceeds the duration of an
/// election.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long scrapes skip a shard after it failed, so that they can catch up.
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
            tracing::warn!(%shard, error = %failure, "deferring the staleness markers and metadata of scrapes for an unavailable shard");
        }
    }
}

impl Ingest {
    /// Commits the parts of a scrape of `target`, or defers those without samples.
    pub(crate) async fn send_scrape(
        &self,
        batch: &WriteBatch,
        target: u64,
        settings: &Settings,
        parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        let written: Vec<ShardId> =
            parts.iter().filter(|part| !part.origins.is_empty()).map(|part| part.shard).collect();
        self.targets.lock().begin_scrape(&batch.tenant, target, &written);

        // A target's final scrape has no successor to defer to, so it waits for every shard that
        // was available until then.
        let (optional, required): (Vec<Part>, Vec<Part>) = parts.into_iter().partition(|part| {
            part.origins.is_empty()
                && (!written.is_empty() || self.targets.lock().is_deferred(&batch.tenant, target, part.shard))
        });

        let attempts: Vec<_> =
            optional.iter().map(|part| self.send_optional_part(batch, settings, part)).collect();
        let (stored, attempts) =
            join(self.send_all_parts(batch, settings, required, outcome), join_all(attempts)).await;
        stored?;

        let mut deferred = Deferred::default();
        for (part, attempt) in optional.iter().zip(attempts) {
            match attempt {
                Some(Ok(committed)) => {
                    committed.iter().for_each(|(part, report)| outcome.add_report(batch, part, report));
                    continue;
                }
                Some(Err(failure)) => self.skipped_shards.insert(part.shard, &failure),
                None => {}
            }
            self.metrics.deferred.inc();
            deferred.shards.push(part.shard);
            deferred.metadata.extend_from_slice(&part.batch.metadata);
        }

        self.targets.lock().commit_scrape(&batch.tenant, target, written, deferred);
        Ok(())
    }

    /// Sends a part without samples under a short timeout. Returns `None` if its shard is being
    /// skipped.
    async fn send_optional_part(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        part: &Part,
    ) -> Option<Result<Vec<(Part, ShardReport)>, Failure>> {
        if self.skipped_shards.contains(part.shard) && !batch.series.is_empty() {
            return None;
        }

        let sent =
            timeout(TIMEOUT, self.send_to_shard(batch, settings, vec![part.clone()], Instant::now())).await;
        Some(sent.unwrap_or_else(|_| {
            Err(Failure::unavailable(format!("no response within {TIMEOUT:?}"), BACKOFF))
        }))
    }
}

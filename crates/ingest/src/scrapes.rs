//! Writes a scrape so that only the shards that receive its samples can delay it.
//!
//! Other shards may get only metadata, or the scrape mark: a notice that the target was scraped,
//! which makes them mark its vanished series stale. If such a shard is unavailable, its part is
//! deferred to a later scrape of the target. Sending it in the background would let newer scrapes
//! overtake the notice.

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

/// How long a scrape waits for a shard that gets none of its samples. This is longer than a leader
/// election takes.
const OPTIONAL_SHARD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long scrapes that have no samples for a shard skip it after it failed, so that they can
/// catch up.
const SHARD_SKIP_DURATION: Duration = Duration::from_secs(10);

/// The unavailable shards, each with the time until which a scrape skips it if the scrape has no
/// samples for that shard.
#[derive(Debug, Default)]
pub(crate) struct SkippedShards(Mutex<BTreeMap<ShardId, Instant>>);

impl SkippedShards {
    fn is_shard_skipped(&self, shard: ShardId) -> bool {
        self.0
            .lock()
            .get(&shard)
            .is_some_and(|until| Instant::now() < *until)
    }

    fn skip_shard_after_failure(&self, shard: ShardId, failure: &Failure) {
        if !self.is_shard_skipped(shard) {
            self.0
                .lock()
                .insert(shard, Instant::now() + SHARD_SKIP_DURATION);
            tracing::warn!(%shard, error = %failure, "deferring the staleness markers and metadata of scrapes for an unavailable shard");
        }
    }
}

impl Ingest {
    /// Commits a scrape of `target` to its shards. If a shard that would get only metadata or
    /// staleness updates is unavailable, these are deferred to a later scrape.
    pub(crate) async fn send_scrape(
        &self,
        batch: &WriteBatch,
        target: u64,
        settings: &Settings,
        parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        let written: Vec<ShardId> = parts
            .iter()
            .filter(|part| !part.origins.is_empty())
            .map(|part| part.shard)
            .collect();
        self.targets
            .lock()
            .record_shards_of_pending_scrape(&batch.tenant, target, &written);

        // A target's final scrape cannot defer its staleness markers to a later scrape, so it waits
        // for every shard that was available until then.
        let (optional, required): (Vec<Part>, Vec<Part>) = parts.into_iter().partition(|part| {
            part.origins.is_empty()
                && (!written.is_empty()
                    || self.targets.lock().has_shard_missed_last_scrape(
                        &batch.tenant,
                        target,
                        part.shard,
                    ))
        });

        let attempts: Vec<_> = optional
            .iter()
            .map(|part| self.send_sampleless_scrape_to_shard(batch, settings, part))
            .collect();
        let (stored, attempts) = join(
            self.send_to_all_shards(batch, settings, required, outcome),
            join_all(attempts),
        )
        .await;
        stored?;

        let mut deferred = Deferred::default();
        for (part, attempt) in optional.iter().zip(attempts) {
            match attempt {
                Some(Ok(committed)) => {
                    committed.iter().for_each(|(part, report)| {
                        outcome.merge_shard_write_report(batch, part, report)
                    });
                    continue;
                }
                Some(Err(failure)) => self
                    .skipped_shards
                    .skip_shard_after_failure(part.shard, &failure),
                None => {}
            }
            self.metrics.deferred.inc();
            deferred.shards.push(part.shard);
            deferred.metadata.extend_from_slice(&part.batch.metadata);
        }

        self.targets.lock().record_shards_of_committed_scrape(
            &batch.tenant,
            target,
            written,
            deferred,
        );
        Ok(())
    }

    /// Sends, with a short timeout, the part of a scrape for a shard that gets none of its samples:
    /// metadata, or the notice that makes it mark vanished series stale. Returns `None` if the
    /// shard is being skipped after a failure.
    async fn send_sampleless_scrape_to_shard(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        part: &Part,
    ) -> Option<Result<Vec<(Part, ShardReport)>, Failure>> {
        if self.skipped_shards.is_shard_skipped(part.shard) && !batch.series.is_empty() {
            return None;
        }

        let sent = timeout(
            OPTIONAL_SHARD_TIMEOUT,
            self.send_to_shard(batch, settings, vec![part.clone()], Instant::now()),
        )
        .await;
        Some(sent.unwrap_or_else(|_| {
            Err(Failure::unavailable(
                format!("no response within {OPTIONAL_SHARD_TIMEOUT:?}"),
                SHARD_SKIP_DURATION,
            ))
        }))
    }
}

//! The limit on samples per second: one token bucket per tenant, in the ledger.

use std::sync::Arc;
use std::time::Duration;

use model::Failure;
use model::seam::{BoxFuture, SampleSink, WriteBatch, WriteReport};
use serde::{Deserialize, Serialize};

use super::{Limiter, Request};
use crate::running;

/// The default burst, in seconds of the rate.
const BURST_SECONDS: u64 = 10;
/// The time constant of the reported rate, s.
const SMOOTHING: f64 = 60.0;

/// Samples that are to be written, with their limit.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SampleClaim {
    samples: f64,
    per_second: f64,
    burst: f64,
}

#[derive(Debug, Default)]
pub(super) struct TokenBucket {
    at: Duration,
    spent: f64,
    rate: f64,
}

impl TokenBucket {
    /// Takes the tokens, or returns after how many seconds there are enough. A request above the burst needs a full
    /// bucket, and later ones wait for the rest: it could otherwise never be retried with success.
    pub(super) fn take(&mut self, claim: SampleClaim, now: Duration) -> Option<u64> {
        self.spent = (self.spent - now.saturating_sub(self.at).as_secs_f64() * claim.per_second).max(0.0);
        (self.rate, self.at) = (self.rate(now), now);
        let lacking = self.spent + claim.samples.min(claim.burst) - claim.burst;
        if lacking > 0.0 {
            return Some((lacking / claim.per_second).ceil() as u64);
        }
        self.spent += claim.samples;
        self.rate += claim.samples / SMOOTHING;
        None
    }

    /// Accepted samples per second.
    pub(super) fn rate(&self, now: Duration) -> f64 {
        self.rate * (-now.saturating_sub(self.at).as_secs_f64() / SMOOTHING).exp()
    }
}

impl Limiter {
    /// `sink` behind `max_samples_per_second`. Backfills are exempt.
    pub fn rate_limited(self: &Arc<Self>, sink: Arc<dyn SampleSink>) -> Arc<dyn SampleSink> {
        Arc::new(RateLimitedSink(Arc::clone(self), sink))
    }

    async fn admit_samples(&self, batch: &WriteBatch) -> Result<(), Failure> {
        let (table, tenant) = (self.limits.load_full(), batch.tenant.as_str());
        let (rate, burst) = (table.of(tenant).max_samples_per_second, table.of(tenant).max_samples_burst);
        let samples = batch.samples.len() + batch.histograms.len();
        if rate == 0 || samples == 0 || batch.backfill {
            return Ok(());
        }
        let burst = if burst == 0 { rate.saturating_mul(BURST_SECONDS) } else { burst };
        let claim = SampleClaim { samples: samples as f64, per_second: rate as f64, burst: burst as f64 };
        let wait = match self.request(Request::Samples(tenant.to_owned(), claim)).await {
            Ok(wait) => wait.first().copied(),
            Err(error) => {
                self.note_fallback(&error);
                let nodes = running(&self.replication)?.members().len().max(1) as f64;
                let share = SampleClaim { samples: claim.samples * nodes, ..claim };
                self.local_buckets
                    .lock()
                    .entry(batch.tenant.clone())
                    .or_default()
                    .take(share, self.clock.monotonic())
            }
        };
        let Some(seconds) = wait else { return Ok(()) };
        self.count_rejected(tenant, "max_samples_per_second", samples);
        let message = format!(
            "tenant {tenant} has reached max_samples_per_second of {rate} with max_samples_burst of {burst}"
        );
        // Not longer: the limit may be raised meanwhile.
        Err(Failure::unavailable(message, Duration::from_secs(seconds.min(BURST_SECONDS))))
    }
}

struct RateLimitedSink(Arc<Limiter>, Arc<dyn SampleSink>);

impl SampleSink for RateLimitedSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(async move {
            self.0.admit_samples(&batch).await?;
            self.1.write(batch).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_above_the_burst_is_accepted_in_time_and_paid_for() {
        let mut bucket = TokenBucket::default();
        let mut take = |samples, second| {
            bucket.take(SampleClaim { samples, per_second: 10.0, burst: 100.0 }, Duration::from_secs(second))
        };
        assert_eq!([take(60.0, 0), take(60.0, 0), take(60.0, 2)], [None, Some(2), None]);
        assert_eq!([take(300.0, 2), take(300.0, 12), take(10.0, 12)], [Some(10), None, Some(21)]);
    }
}

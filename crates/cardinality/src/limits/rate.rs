//! Enforces the limit on samples per second, with one token bucket per tenant in the cluster-wide
//! usage ledger.

use std::sync::Arc;
use std::time::Duration;

use model::Failure;
use model::seam::{BoxFuture, SampleSink, WriteBatch, WriteReport};
use serde::{Deserialize, Serialize};

use super::{Limiter, Request};
use crate::upgrade_weak_ref_unless_node_is_stopping;

/// The default burst size, as the number of seconds' worth of samples at the rate limit.
const BURST_SECONDS: u64 = 10;
/// The time constant for smoothing the reported rate, in seconds.
const SMOOTHING_SECONDS: f64 = 60.0;

/// A number of samples to write, with the rate limit and burst size that apply to them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SampleClaim {
    samples: f64,
    per_second: f64,
    burst: f64,
}

#[derive(Debug, Default)]
pub(super) struct TokenBucket {
    updated_at: Duration,
    spent: f64,
    rate: f64,
}

impl TokenBucket {
    /// Takes one token per sample of `claim` and returns `None`, or returns the number of seconds
    /// until enough tokens are available. A request larger than the burst size is accepted when the
    /// bucket is full, since it could otherwise never succeed; later requests then wait until the
    /// excess is refilled.
    pub(super) fn take_tokens(&mut self, claim: SampleClaim, now: Duration) -> Option<u64> {
        self.spent = (self.spent
            - now.saturating_sub(self.updated_at).as_secs_f64() * claim.per_second)
            .max(0.0);
        (self.rate, self.updated_at) = (self.smoothed_rate(now), now);

        let deficit = self.spent + claim.samples.min(claim.burst) - claim.burst;
        if deficit > 0.0 {
            return Some((deficit / claim.per_second).ceil() as u64);
        }

        self.spent += claim.samples;
        self.rate += claim.samples / SMOOTHING_SECONDS;
        None
    }

    /// Returns the smoothed rate of accepted samples per second.
    pub(super) fn smoothed_rate(&self, now: Duration) -> f64 {
        self.rate * (-now.saturating_sub(self.updated_at).as_secs_f64() / SMOOTHING_SECONDS).exp()
    }
}

impl Limiter {
    /// Wraps `sink` to enforce `max_samples_per_second`. Backfills are exempt.
    pub fn with_rate_limit(self: &Arc<Self>, sink: Arc<dyn SampleSink>) -> Arc<dyn SampleSink> {
        Arc::new(RateLimitedSink(Arc::clone(self), sink))
    }

    async fn check_sample_rate_limit(&self, batch: &WriteBatch) -> Result<(), Failure> {
        let table = self.limits.load_full();
        let tenant = batch.tenant.as_str();
        let rate = table.for_tenant(tenant).max_samples_per_second;
        let burst = table.for_tenant(tenant).max_samples_burst;
        let samples = batch.samples.len() + batch.histograms.len();
        if rate == 0 || samples == 0 || batch.backfill {
            return Ok(());
        }

        let burst = if burst == 0 {
            rate.saturating_mul(BURST_SECONDS)
        } else {
            burst
        };
        let claim = SampleClaim {
            samples: samples as f64,
            per_second: rate as f64,
            burst: burst as f64,
        };
        let wait = match self
            .send_request_to_ledger_of_tenant(tenant, Request::Samples(tenant.to_owned(), claim))
            .await
        {
            Ok(wait) => wait.first().copied(),
            Err(error) => {
                self.record_fallback_to_local_limits(&error);
                let nodes = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?
                    .member_names()
                    .len()
                    .max(1) as f64;
                let share = SampleClaim {
                    samples: claim.samples * nodes,
                    ..claim
                };
                self.local_buckets
                    .lock()
                    .entry(batch.tenant.clone())
                    .or_default()
                    .take_tokens(share, self.clock.monotonic_time())
            }
        };

        let Some(seconds) = wait else { return Ok(()) };
        self.record_rejections(tenant, "max_samples_per_second", samples);
        let message = format!(
            "tenant {tenant} has reached max_samples_per_second of {rate} with max_samples_burst of {burst}"
        );
        // Cap the retry delay, since the rate limit may be raised in the meantime.
        Err(Failure::unavailable(
            message,
            Duration::from_secs(seconds.min(BURST_SECONDS)),
        ))
    }
}

struct RateLimitedSink(Arc<Limiter>, Arc<dyn SampleSink>);

impl SampleSink for RateLimitedSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(async move {
            self.0.check_sample_rate_limit(&batch).await?;
            self.1.write(batch).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_above_the_rate_limit_burst_is_eventually_accepted_and_delays_later_writes() {
        let mut bucket = TokenBucket::default();
        let mut take = |samples, second| {
            bucket.take_tokens(
                SampleClaim {
                    samples,
                    per_second: 10.0,
                    burst: 100.0,
                },
                Duration::from_secs(second),
            )
        };
        assert_eq!(
            [take(60.0, 0), take(60.0, 0), take(60.0, 2)],
            [None, Some(2), None]
        );
        assert_eq!(
            [take(300.0, 2), take(300.0, 12), take(10.0, 12)],
            [Some(10), None, Some(21)]
        );
    }
}

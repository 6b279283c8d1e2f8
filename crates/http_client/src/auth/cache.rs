//! Caches every kind of credentials that Isobar obtains, and renews them before they expire or
//! when a service rejects them.

use std::any::Any;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use model::seam::Clock;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::api::ApiError;
use crate::retry::{Cause, Failure};

/// How long before their expiry credentials are renewed. Short-lived credentials are renewed after
/// half of their lifetime instead.
const RENEW_BEFORE: Duration = Duration::from_secs(300);
/// The safety margin before their expiry in which credentials are no longer used, because a request
/// takes time and clocks differ.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
const MAX_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// The timeout of a renewal and the interval between attempts, while the cached credentials are
/// still valid.
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between two fetches, so that callers that retry quickly, or whose credentials
/// are always rejected, do not flood the credentials service.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// Counts failed attempts to obtain credentials. The counter is global because many callers
/// that create clients have no metrics registry.
static FAILURES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Registers the counter of failed requests for credentials.
pub fn register_credential_failure_metric(registry: &mut Registry) {
    let help = "Number of failed attempts to obtain or renew cloud credentials or OAuth 2 tokens";
    registry.register("isobar_cloud_credentials_failures", help, FAILURES.clone());
}

/// The cached credentials of one client. Renewal and expiry times are on the monotonic clock.
#[derive(Default)]
pub(crate) struct CredentialCache {
    entry: Mutex<Option<Entry>>,
    /// The lock is held during a fetch, so that concurrent requests wait for one result.
    last_fetch: tokio::sync::Mutex<LastFetch>,
    /// Counts the fetches that have ended under that lock.
    fetches: AtomicU64,
    /// Counts the entries that were dropped because a service rejected them.
    rejections: AtomicU64,
}

#[derive(Default)]
struct LastFetch {
    next_at: Duration,
    failure: Option<Failure>,
}

struct Entry {
    value: Box<dyn Any + Send + Sync>,
    renew_at: Duration,
    expires_at: Duration,
}

impl CredentialCache {
    /// Returns valid credentials from the cache or from the future `fetch`, which yields new
    /// credentials and their lifetime and is polled only when needed.
    pub(crate) async fn get_or_fetch<T: Clone + Send + Sync + 'static>(
        &self,
        clock: &dyn Clock,
        fetch: impl Future<Output = Result<(T, Duration), ApiError>>,
    ) -> Result<T, ApiError> {
        let now = clock.monotonic_time();
        if let Some((value, should_renew)) = self.get_unexpired_credentials::<T>(now) {
            if !should_renew {
                return Ok(value);
            }
            let timed_out = |_| {
                Err(ApiError::from_message(format!(
                    "no response within {RENEW_TIMEOUT:?}"
                )))
            };
            let renewed = tokio::time::timeout(RENEW_TIMEOUT, fetch)
                .await
                .unwrap_or_else(timed_out);
            return Ok(self.cache_fetched_credentials(now, renewed).unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to renew credentials; using the cached ones until they expire");
                value
            }));
        }

        let fetches = self.fetches.load(Ordering::Relaxed);
        let mut last = self.last_fetch.lock().await;
        let now = clock.monotonic_time();
        if let Some((value, _)) = self.get_unexpired_credentials(now) {
            return Ok(value);
        }
        // Only the callers that have waited for a fetch share its failure, so a retry is a new fetch.
        let has_waited = self.fetches.load(Ordering::Relaxed) != fetches;
        if let Some(failure) = last.failure.as_ref().filter(|_| has_waited) {
            return Err(failure.clone().into());
        }
        if now < last.next_at {
            tokio::time::sleep(last.next_at - now).await;
        }

        let outcome = self.cache_fetched_credentials(clock.monotonic_time(), fetch.await);
        *last = LastFetch {
            next_at: clock.monotonic_time() + FETCH_INTERVAL,
            failure: outcome.as_ref().err().cloned(),
        };
        self.fetches.fetch_add(1, Ordering::Relaxed);
        Ok(outcome?)
    }

    /// Drops the cached credentials, so that the next request fetches new ones.
    pub(crate) fn clear(&self) {
        *self.entry.lock() = None;
    }

    /// Makes an attempt that may use credentials from this cache. If they are rejected, makes one
    /// more with new ones. Credentials from the configuration are never in a cache, so their
    /// rejection is final.
    pub(crate) async fn renew_if_rejected<T, F: Future<Output = T>>(
        &self,
        attempt: impl Fn() -> F,
        is_rejected: impl Fn(&T) -> bool,
    ) -> T {
        let rejections = self.rejections.load(Ordering::Relaxed);
        let outcome = Box::pin(attempt()).await;
        if !is_rejected(&outcome) || !self.drop_rejected_entry(rejections) {
            return outcome;
        }
        drop(outcome);
        Box::pin(attempt()).await
    }

    /// Drops the credentials that were in use after `earlier` rejections, unless a concurrent
    /// request has done so. Returns whether there were any.
    fn drop_rejected_entry(&self, earlier: u64) -> bool {
        let mut entry = self.entry.lock();
        if self.rejections.load(Ordering::Relaxed) == earlier && entry.take().is_some() {
            tracing::debug!("credentials were rejected; requesting new ones");
            self.rejections.fetch_add(1, Ordering::Relaxed);
        }
        self.rejections.load(Ordering::Relaxed) != earlier
    }

    /// Returns the cached credentials if they have not expired, and whether this caller should
    /// renew them. Other callers keep using them during the renewal.
    fn get_unexpired_credentials<T: Clone + 'static>(&self, now: Duration) -> Option<(T, bool)> {
        let mut entry = self.entry.lock();
        let entry = entry.as_mut().filter(|entry| now < entry.expires_at)?;
        let should_renew = now >= entry.renew_at;
        if should_renew {
            entry.renew_at = now + RENEW_INTERVAL;
        }
        Some((entry.value.downcast_ref::<T>()?.clone(), should_renew))
    }

    fn cache_fetched_credentials<T: Clone + Send + Sync + 'static>(
        &self,
        now: Duration,
        fetched: Result<(T, Duration), ApiError>,
    ) -> Result<T, Failure> {
        let (value, lifetime) = fetched.map_err(|error| {
            FAILURES.inc();
            let cause = match error.cause() {
                // The credentials service has rejected the configured ones, not those of this cache.
                Cause::Credentials => Cause::Permanent,
                cause => cause,
            };
            Failure::new(cause, error.to_string())
        })?;
        let lifetime = lifetime.min(MAX_LIFETIME);
        *self.entry.lock() = Some(Entry {
            value: Box::new(value.clone()),
            renew_at: now + lifetime - RENEW_BEFORE.min(lifetime / 2),
            expires_at: now + lifetime - EXPIRY_MARGIN.min(lifetime / 4),
        });
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use model::seam::fake::ManualClock;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn credentials_are_renewed_early_and_outlast_a_failed_renewal() {
        let cache = CredentialCache::default();
        let clock = ManualClock::new(0);
        let get_after = async |seconds, next: Option<u8>| {
            clock.advance(Duration::from_secs(seconds));
            let next = next
                .map(|value| (value, Duration::from_secs(3600)))
                .ok_or(ApiError::from_message("down"));
            cache.get_or_fetch(&clock, async { next }).await.ok()
        };

        assert_eq!(get_after(0, Some(1)).await, Some(1));
        assert_eq!(get_after(3299, Some(2)).await, Some(1));
        assert_eq!(
            get_after(1, Some(2)).await,
            Some(2),
            "renewed five minutes early"
        );

        let failures = FAILURES.get();
        assert_eq!(get_after(3300, None).await, Some(2));
        assert!(FAILURES.get() > failures);
        assert_eq!(
            get_after(1, Some(3)).await,
            Some(2),
            "no second attempt at once"
        );

        clock.advance(RENEW_INTERVAL);
        assert_eq!(
            cache
                .get_or_fetch::<u8>(&clock, std::future::pending())
                .await
                .unwrap(),
            2,
            "the service hangs"
        );
        assert_eq!(get_after(240, None).await, None, "too close to the expiry");
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_a_failure_and_a_retry_fetches_again() {
        let (cache, clock) = (CredentialCache::default(), ManualClock::new(0));
        let fetches = Cell::new(0);
        let get = || {
            cache.get_or_fetch::<u8>(&clock, async {
                fetches.set(fetches.get() + 1);
                tokio::task::yield_now().await;
                Err(Failure::new(Cause::Busy, "throttled").into())
            })
        };

        let started = Instant::now();
        let (first, second) = tokio::join!(get(), get());
        let causes = [first, second].map(|outcome| outcome.unwrap_err().cause());
        assert_eq!((causes, fetches.get()), ([Cause::Busy; 2], 1));
        assert_eq!(started.elapsed(), Duration::ZERO);

        get().await.unwrap_err();
        assert_eq!((fetches.get(), started.elapsed()), (2, FETCH_INTERVAL));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_credentials_are_renewed_once_for_all_requests() {
        let (cache, clock) = (CredentialCache::default(), ManualClock::new(0));
        let issued = Cell::new(0);
        let attempt = async |seconds| {
            let token = cache.get_or_fetch(&clock, async {
                issued.set(issued.get() + 1);
                Ok((issued.get(), MAX_LIFETIME))
            });
            let token = token.await.unwrap();
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            token
        };
        let send = |seconds| cache.renew_if_rejected(move || attempt(seconds), |token| *token < 2);

        // The slow request is rejected after the others have got the new token.
        assert_eq!(tokio::join!(send(1), send(1), send(9)), (2, 2, 2));
        assert_eq!(cache.renew_if_rejected(|| attempt(0), |_| true).await, 3);

        let attempts = Cell::new(0);
        let configured = || async { attempts.set(attempts.get() + 1) };
        cache.clear();
        cache.renew_if_rejected(configured, |()| true).await;
        assert_eq!(attempts.get(), 1, "nothing was obtained");
    }
}

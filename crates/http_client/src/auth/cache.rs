//! Caches credentials and renews them before they expire.

use std::any::Any;
use std::sync::LazyLock;
use std::time::Duration;

use model::seam::Clock;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::api::ApiError;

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
/// How long a failure is cached, so that callers that retry quickly do not flood the credentials
/// service.
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);

/// Counts failed attempts to obtain cloud credentials. The counter is global because many callers
/// that create clients have no metrics registry.
static FAILURES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Registers the counter of failed requests for credentials.
pub fn register_credential_failure_metric(registry: &mut Registry) {
    let help = "Number of failed attempts to obtain or renew cloud credentials";
    registry.register("isobar_cloud_credentials_failures", help, FAILURES.clone());
}

/// The cached credentials of one client. Renewal and expiry times are on the monotonic clock.
#[derive(Default)]
pub(crate) struct CredentialCache {
    entry: Mutex<Option<Entry>>,
    /// The time and message of the last failed fetch. The lock is held during a fetch, so that
    /// concurrent requests wait for one result.
    failure: tokio::sync::Mutex<Option<(Duration, String)>>,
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

        let mut failure = self.failure.lock().await;
        let now = clock.monotonic_time();
        if let Some((value, _)) = self.get_unexpired_credentials(now) {
            return Ok(value);
        }
        if let Some((_, error)) = failure
            .as_ref()
            .filter(|(failed_at, _)| now < *failed_at + FAILURE_LIFETIME)
        {
            return Err(ApiError::from_message(error));
        }

        let outcome = self.cache_fetched_credentials(now, fetch.await);
        *failure = outcome
            .as_ref()
            .err()
            .map(|error| (clock.monotonic_time(), error.to_string()));
        outcome
    }

    /// Drops the cached credentials and the cached failure, so that the next request fetches new
    /// credentials.
    pub(crate) async fn clear(&self) {
        *self.failure.lock().await = None;
        *self.entry.lock() = None;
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
    ) -> Result<T, ApiError> {
        let (value, lifetime) = fetched.inspect_err(|_| {
            FAILURES.inc();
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
    use model::seam::fake::ManualClock;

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
        assert_eq!(get_after(0, Some(3)).await, None, "the failure is cached");
        assert_eq!(get_after(1, Some(3)).await, Some(3));
    }
}

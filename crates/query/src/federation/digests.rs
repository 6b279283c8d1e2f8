//! Label digests of regions, which let a frontend skip a region that cannot have the selected
//! series.
//!
//! A digest covers every series acknowledged before it was requested, and is used only up to its
//! maximum age from that time. It is refreshed for a tenant while that tenant sends queries.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::digest::Digest;
use model::seam::{Clock, ReadLevel};
use model::{Epoch, Failure, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::missing_regions::Warnings;
use super::transport::{REGION_LABEL, RegionTransport};
use crate::distributed::lookup::{Lookup, LookupRequest, LookupResponse};

/// How far back a label digest covers series with samples, in ms: enough for one-day dashboards and
/// their range selectors.
const DIGEST_WINDOW_MS: i64 = 2 * 24 * 3_600_000;
/// The label digest of a tenant is dropped after this long without a query.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of tenants with a digest per region. Queries of further tenants always go to
/// the region.
const MAX_TENANTS: usize = 64;

struct FetchedDigest {
    digest: Digest,
    as_of: Instant,
    /// The label digest covers the region's series that have samples after this time, in ms.
    after: i64,
}

struct TenantDigest {
    last_used: Instant,
    fetched: Option<Arc<FetchedDigest>>,
}

/// The label digests of one region, by tenant. A digest summarises the label values of the region's
/// series.
pub struct Digests {
    max_age: Duration,
    transport: Arc<dyn RegionTransport>,
    clock: Arc<dyn Clock>,
    tenants: Mutex<HashMap<TenantId, TenantDigest>>,
}

impl Digests {
    /// Creates an empty set of label digests, each of which is used for up to `max_age`. `max_age`
    /// must be positive.
    pub fn new(
        max_age: Duration,
        transport: Arc<dyn RegionTransport>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        Arc::new(Self {
            max_age,
            transport,
            clock,
            tenants: Mutex::default(),
        })
    }

    /// Returns the age of the label digest of `tenant`, or `None` if there is none.
    pub fn digest_age(&self, tenant: &TenantId) -> Option<Duration> {
        Some(
            self.tenants
                .lock()
                .get(tenant)?
                .fetched
                .as_ref()?
                .as_of
                .elapsed(),
        )
    }

    /// Whether the label digest proves that the region has no series that match `matchers` in
    /// `range`. Must be called inside a Tokio runtime.
    pub(crate) fn proves_no_series_match(
        self: &Arc<Self>,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> bool {
        self.get_digest_or_start_refresh(tenant)
            .is_some_and(|fetched| {
                fetched.as_of.elapsed() <= self.max_age
                    && range.after >= fetched.after
                    && matchers
                        .iter()
                        .any(|m| m.name() != REGION_LABEL && !fetched.digest.may_match(m))
            })
    }

    fn get_digest_or_start_refresh(
        self: &Arc<Self>,
        tenant: &TenantId,
    ) -> Option<Arc<FetchedDigest>> {
        let mut tenants = self.tenants.lock();
        if let Some(entry) = tenants.get_mut(tenant) {
            entry.last_used = Instant::now();
            return entry.fetched.clone();
        }
        if tenants.len() < MAX_TENANTS {
            tenants.insert(
                tenant.clone(),
                TenantDigest {
                    last_used: Instant::now(),
                    fetched: None,
                },
            );
            tokio::spawn(Self::refresh_loop(
                Arc::downgrade(self),
                tenant.clone(),
                self.max_age / 3,
            ));
        }
        None
    }

    async fn refresh_loop(this: Weak<Self>, tenant: TenantId, interval: Duration) {
        let mut last = None::<Arc<FetchedDigest>>;
        let mut has_failed = false;
        while let Some(this) = this.upgrade() {
            let previous = last
                .as_ref()
                .map(|last| last.digest.clone())
                .unwrap_or_default();
            let outcome = this.fetch_digest(&tenant, previous).await;
            if !std::mem::replace(&mut has_failed, outcome.is_err())
                && let Err(error) = &outcome
            {
                tracing::warn!(%tenant, %error, "region returned no digest; all queries will be sent to it");
            }

            last = outcome.ok().map(Arc::new).or(last);
            {
                let mut tenants = this.tenants.lock();
                let Some(entry) = tenants
                    .get_mut(&tenant)
                    .filter(|entry| entry.last_used.elapsed() < IDLE_TIMEOUT)
                else {
                    tenants.remove(&tenant);
                    return;
                };
                entry.fetched.clone_from(&last);
            }

            drop(this);
            tokio::time::sleep(interval).await;
        }
    }

    async fn fetch_digest(
        &self,
        tenant: &TenantId,
        mut digest: Digest,
    ) -> Result<FetchedDigest, Failure> {
        let as_of = Instant::now();
        let after = self.clock.now_ms().saturating_sub(DIGEST_WINDOW_MS);
        let lookup = Lookup {
            request: LookupRequest::Digest(digest.value_hash_per_label()),
            tenant: tenant.clone(),
            shards: Vec::new(),
            epoch: Epoch(0),
            read_level: ReadLevel::Linearizable,
            deadline: self.max_age,
            selectors: vec![Vec::new()],
            range: TimeRange {
                after,
                until: i64::MAX,
            },
            limit: 0,
            label: None,
        };

        let response = self
            .transport
            .send_request(tenant, lookup.encode()?, &Warnings::default())
            .await?;
        let LookupResponse::Digest(changes) = LookupResponse::decode(&response)? else {
            return Err(Failure::internal("the response is not a digest"));
        };
        digest.apply_label_value_changes(changes);
        Ok(FetchedDigest {
            digest,
            as_of,
            after,
        })
    }
}

#[cfg(test)]
mod tests {
    use model::Code;
    use model::seam::{BoxFuture, SystemClock};

    use super::*;

    /// A mock region whose series have a growing number of `job` label values. It responds after a
    /// delay with the values that it had at request time, and is unavailable while it has 60 to 89
    /// of them.
    struct GrowingRegion(Mutex<u32>);

    impl RegionTransport for GrowingRegion {
        fn send_request<'a>(
            &'a self,
            _: &'a TenantId,
            _: Vec<u8>,
            _: &'a Warnings,
        ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
            Box::pin(async {
                let jobs = *self.0.lock();
                tokio::time::sleep(Duration::from_secs(u64::from(jobs % 7))).await;
                if (60..90).contains(&jobs) {
                    return Err(Failure::new(Code::Unavailable, "away"));
                }
                let values = (0..jobs).map(|job| job.to_string()).collect();
                LookupResponse::Digest(Digest([("job".to_owned(), Some(values))].into())).encode()
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn region_label_digest_never_hides_series_created_before_its_max_age() {
        let region = Arc::new(GrowingRegion(Mutex::new(0)));
        let clock = Arc::new(SystemClock::new());
        let recent = TimeRange {
            after: clock.now_ms() - 1_000,
            until: i64::MAX,
        };
        let digests = Digests::new(Duration::from_secs(9), Arc::clone(&region) as _, clock);
        let tenant = TenantId::anonymous();
        let is_excluded = |job: u32, range| {
            digests.proves_no_series_match(
                &tenant,
                &[Matcher::equal("job", job.to_string())],
                range,
            )
        };

        let mut skipped = 0;
        for second in 0..150_u32 {
            *region.0.lock() = second + 1;
            assert!(
                (0..second.saturating_sub(9)).all(|job| !is_excluded(job, recent)),
                "after {second} s"
            );
            assert!(
                !is_excluded(999, TimeRange::ALL),
                "the digest does not cover older samples"
            );
            skipped += u32::from(is_excluded(999, recent));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(skipped > 30, "{skipped}");

        tokio::time::sleep(IDLE_TIMEOUT * 2).await;
        assert_eq!(digests.digest_age(&tenant), None);
    }
}

//! Label digests of regions, which let a frontend skip a region that cannot have the selected series.
//!
//! A digest covers every series acknowledged before it was requested, and is used only up to its maximum age from that time.
//! It is refreshed for a tenant while that tenant sends queries.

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

/// How far back the samples go whose series a digest has, ms: dashboards of a day, with their ranges.
const REACH_MS: i64 = 2 * 24 * 3_600_000;
/// After so long without a question the digest of a tenant is dropped.
const UNUSED: Duration = Duration::from_secs(600);
/// Tenants with a digest of one region; for further ones the region is always asked.
const MAX_TENANTS: usize = 64;

struct Learned {
    digest: Digest,
    as_of: Instant,
    /// It has the series with samples after this time, ms.
    after: i64,
}

struct OfTenant {
    used: Instant,
    learned: Option<Arc<Learned>>,
}

/// The digests of one region, by tenant.
pub struct Digests {
    max_age: Duration,
    transport: Arc<dyn RegionTransport>,
    clock: Arc<dyn Clock>,
    tenants: Mutex<HashMap<TenantId, OfTenant>>,
}

impl Digests {
    /// None yet. `max_age` is positive.
    pub fn new(max_age: Duration, transport: Arc<dyn RegionTransport>, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { max_age, transport, clock, tenants: Mutex::default() })
    }

    /// How old the digest of `tenant` is, if there is one.
    pub fn age(&self, tenant: &TenantId) -> Option<Duration> {
        Some(self.tenants.lock().get(tenant)?.learned.as_ref()?.as_of.elapsed())
    }

    /// Whether the region is known to have no such series. Must be called inside a runtime.
    pub(crate) fn rule_out(
        self: &Arc<Self>,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> bool {
        self.of(tenant).is_some_and(|learned| {
            learned.as_of.elapsed() <= self.max_age
                && range.after >= learned.after
                && matchers.iter().any(|m| m.name() != REGION_LABEL && !learned.digest.may_match(m))
        })
    }

    fn of(self: &Arc<Self>, tenant: &TenantId) -> Option<Arc<Learned>> {
        let mut tenants = self.tenants.lock();
        if let Some(known) = tenants.get_mut(tenant) {
            known.used = Instant::now();
            return known.learned.clone();
        }
        if tenants.len() < MAX_TENANTS {
            tenants.insert(tenant.clone(), OfTenant { used: Instant::now(), learned: None });
            tokio::spawn(Self::follow(Arc::downgrade(self), tenant.clone(), self.max_age / 3));
        }
        None
    }

    async fn follow(this: Weak<Self>, tenant: TenantId, pause: Duration) {
        let (mut last, mut failed) = (None::<Arc<Learned>>, false);
        while let Some(this) = this.upgrade() {
            let known = last.as_ref().map(|last| last.digest.clone()).unwrap_or_default();
            let outcome = this.learn(&tenant, known).await;
            if !std::mem::replace(&mut failed, outcome.is_err())
                && let Err(error) = &outcome
            {
                tracing::warn!(%tenant, %error, "region returned no digest; all queries will be sent to it");
            }
            last = outcome.ok().map(Arc::new).or(last);
            {
                let mut tenants = this.tenants.lock();
                let Some(known) = tenants.get_mut(&tenant).filter(|known| known.used.elapsed() < UNUSED)
                else {
                    tenants.remove(&tenant);
                    return;
                };
                known.learned.clone_from(&last);
            }
            drop(this);
            tokio::time::sleep(pause).await;
        }
    }

    async fn learn(&self, tenant: &TenantId, mut digest: Digest) -> Result<Learned, Failure> {
        let (as_of, after) = (Instant::now(), self.clock.now_ms().saturating_sub(REACH_MS));
        let lookup = Lookup {
            ask: LookupRequest::Digest(digest.hashes()),
            tenant: tenant.clone(),
            shards: Vec::new(),
            epoch: Epoch(0),
            read_level: ReadLevel::Linearizable,
            deadline: self.max_age,
            selectors: vec![Vec::new()],
            range: TimeRange { after, until: i64::MAX },
            limit: 0,
            label: None,
        };
        let answer = self.transport.ask(tenant, lookup.encode()?, &Warnings::default()).await?;
        let LookupResponse::Digest(changes) = LookupResponse::decode(&answer)? else {
            return Err(Failure::internal("the response is not a digest"));
        };
        digest.apply(changes);
        Ok(Learned { digest, as_of, after })
    }
}

#[cfg(test)]
mod tests {
    use model::Code;
    use model::seam::{BoxFuture, SystemClock};

    use super::*;

    /// Has the jobs `0..n`, and answers late with those that it had when it was asked. With 60 to 89 of them it is away.
    struct Growing(Mutex<u32>);

    impl RegionTransport for Growing {
        fn ask<'a>(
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
    async fn what_came_before_the_greatest_age_is_never_ruled_out() {
        let (region, clock) = (Arc::new(Growing(Mutex::new(0))), Arc::new(SystemClock::new()));
        let lately = TimeRange { after: clock.now_ms() - 1_000, until: i64::MAX };
        let digests = Digests::new(Duration::from_secs(9), Arc::clone(&region) as _, clock);
        let tenant = TenantId::anonymous();
        let out =
            |job: u32, range| digests.rule_out(&tenant, &[Matcher::equal("job", job.to_string())], range);
        let mut spared = 0;
        for second in 0..150_u32 {
            *region.0.lock() = second + 1;
            assert!((0..second.saturating_sub(9)).all(|job| !out(job, lately)), "after {second} s");
            assert!(!out(999, TimeRange::ALL), "it knows nothing of older samples");
            spared += u32::from(out(999, lately));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(spared > 30, "{spared}");
        tokio::time::sleep(UNUSED * 2).await;
        assert_eq!(digests.age(&tenant), None);
    }
}

//! Probes the regions while this node evaluates global rules, because even an outage between two
//! evaluations leaves a backlog of samples, and because a region that cannot scrape or store still
//! responds to queries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use model::TenantId;
use model::seam::Clock;
use parking_lot::Mutex;
use query::{Federation, Region};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The time in ms after the last evaluation of a global rule at which the regions are no longer
/// probed.
const IDLE_AFTER_MS: i64 = 3_600_000;
/// For how long, in ms, an ongoing region outage that only the probes detected is reported to
/// global rules. A longer real outage also fails the rules' own queries. If it does not, only the
/// probe is blocked, which must not hold back alerts.
const TRUSTED_FOR_MS: i64 = 120_000;

/// An outage of a region, from the last successful probe before it to the last failed probe, in ms.
struct Outage {
    time: Range<i64>,
    is_over: bool,
    /// Whether the region itself reported the outage to the last probe.
    is_reported: bool,
}

/// The last outage of each region.
pub(super) struct RegionOutages {
    clock: Arc<dyn Clock>,
    outages: Mutex<BTreeMap<String, Outage>>,
    /// The tenant and the time in ms of the last evaluation of a global rule.
    last_use: Mutex<Option<(TenantId, i64)>>,
}

impl RegionOutages {
    /// Starts the task that probes the regions for outages. Must be called inside a Tokio runtime.
    pub(super) fn start_probing_regions(
        federation: Arc<Federation>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        let outages = Arc::new(Self {
            clock,
            outages: Mutex::default(),
            last_use: Mutex::default(),
        });
        tokio::spawn(Self::probe_regions(Arc::downgrade(&outages), federation));
        outages
    }

    /// Returns the last outage of each region for an evaluation of `tenant`, and keeps the probes
    /// running.
    pub(super) fn latest_outages(&self, tenant: &TenantId) -> BTreeMap<String, Range<i64>> {
        *self.last_use.lock() = Some((tenant.clone(), self.clock.now_ms()));
        let outages = self.outages.lock();
        let trusted = outages.iter().filter(|(_, outage)| {
            outage.is_over
                || outage.is_reported
                || outage.time.end - outage.time.start < TRUSTED_FOR_MS
        });
        trusted
            .map(|(region, outage)| (region.clone(), outage.time.clone()))
            .collect()
    }

    async fn probe_regions(this: Weak<Self>, federation: Arc<Federation>) {
        while let Some(this) = this.upgrade() {
            let previous_probe_ms = this.clock.now_ms();
            let last_use = this
                .last_use
                .lock()
                .clone()
                .filter(|(_, at)| previous_probe_ms - at < IDLE_AFTER_MS);
            tokio::time::sleep(PROBE_INTERVAL).await;
            if let Some((tenant, _)) = last_use {
                join_all(
                    federation
                        .regions()
                        .iter()
                        .map(|region| this.probe_region(region, &tenant, previous_probe_ms)),
                )
                .await;
            }
        }
    }

    /// Probes one region and updates its outage. `previous_probe_ms` is the time at which the
    /// previous probe ended.
    async fn probe_region(&self, region: &Region, tenant: &TenantId, previous_probe_ms: i64) {
        let status = region.link.probe_region_endpoints(tenant).await;
        let is_available =
            !status.has_outage && status.endpoints.iter().any(|(_, outcome)| outcome.is_ok());
        let mut outages = self.outages.lock();
        let now = self.clock.now_ms();
        match outages
            .get_mut(&region.name)
            .filter(|outage| !outage.is_over)
        {
            Some(outage) if is_available => outage.is_over = true,
            Some(outage) => (outage.time.end, outage.is_reported) = (now, status.has_outage),
            None if is_available => {}
            None => drop(outages.insert(
                region.name.clone(),
                Outage {
                    time: previous_probe_ms..now,
                    is_over: false,
                    is_reported: status.has_outage,
                },
            )),
        }
    }
}

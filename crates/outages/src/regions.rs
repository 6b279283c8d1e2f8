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
use ruler::{Coverage, RecoveryPhase};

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

/// What the probes of a region have shown for one tenant.
#[derive(Default)]
struct Findings {
    last_outage: Option<Outage>,
    /// The time at which the last probe began, and the phase that the region reported to it.
    report: Option<(i64, RecoveryPhase)>,
}

/// The last outage of each region, and how far the region has recovered from it.
pub struct RegionOutages {
    clock: Arc<dyn Clock>,
    findings: Mutex<BTreeMap<(TenantId, String), Findings>>,
    /// The time in ms of each tenant's last evaluation of a global rule.
    last_use: Mutex<BTreeMap<TenantId, i64>>,
}

impl RegionOutages {
    /// Starts the task that probes the regions for outages. Must be called inside a Tokio runtime.
    pub fn start_probing_regions(federation: Arc<Federation>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let outages = Arc::new(Self {
            clock,
            findings: Mutex::default(),
            last_use: Mutex::default(),
        });
        tokio::spawn(Self::probe_regions(Arc::downgrade(&outages), federation));
        outages
    }

    /// Adds what the probes have shown to the `coverage` of an evaluation of `tenant`, and keeps
    /// them running. For a union of tenants, the worst result counts.
    pub fn add_findings_to(&self, coverage: &mut Coverage, tenant: &TenantId) {
        let now = self.clock.now_ms();
        self.last_use
            .lock()
            .extend(tenant.members().map(|member| (member, now)));
        let findings = self.findings.lock();
        let of_members = findings
            .iter()
            .filter(|((it, _), _)| tenant.members().any(|member| member == *it));
        for ((_, region), findings) in of_members {
            let is_trusted = |it: &&Outage| {
                it.is_over || it.is_reported || it.time.end - it.time.start < TRUSTED_FOR_MS
            };
            if let Some(Outage { time, .. }) = findings.last_outage.as_ref().filter(is_trusted)
                && (coverage.past_outages.get(region)).is_none_or(|it| it.end < time.end)
            {
                coverage.past_outages.insert(region.clone(), time.clone());
            }
            if let Some((at, phase)) = findings.report {
                let worst = coverage
                    .recoveries
                    .entry(region.clone())
                    .or_insert((at, phase));
                *worst = (worst.0.min(at), worst.1.max(phase));
            }
        }
    }

    async fn probe_regions(this: Weak<Self>, federation: Arc<Federation>) {
        while let Some(this) = this.upgrade() {
            let previous_probe_ms = this.clock.now_ms();
            this.last_use
                .lock()
                .retain(|_, at| previous_probe_ms - *at < IDLE_AFTER_MS);
            let tenants = Vec::from_iter(this.last_use.lock().keys().cloned());
            tokio::time::sleep(PROBE_INTERVAL).await;
            let regions = federation.regions();
            let pairs = regions
                .iter()
                .flat_map(|region| tenants.iter().map(move |it| (region, it)));
            let probes = Vec::from_iter(
                pairs.map(|(region, tenant)| this.probe_region(region, tenant, previous_probe_ms)),
            );
            join_all(probes).await;
        }
    }

    /// Probes one region and updates its outage. `previous_probe_ms` is the time at which the
    /// previous probe ended.
    async fn probe_region(&self, region: &Region, tenant: &TenantId, previous_probe_ms: i64) {
        let started = self.clock.now_ms();
        let status = region.link.probe_region_endpoints(tenant).await;
        let is_available =
            !status.has_outage && status.endpoints.iter().any(|(_, outcome)| outcome.is_ok());
        let mut findings = self.findings.lock();
        let findings = findings
            .entry((tenant.clone(), region.name.clone()))
            .or_default();
        findings.report = status
            .has_gap
            .filter(|_| is_available)
            .map(|has_gap| match has_gap {
                true => (started, RecoveryPhase::Gap),
                false => (started, RecoveryPhase::Complete),
            });
        let now = self.clock.now_ms();
        match findings
            .last_outage
            .as_mut()
            .filter(|outage| !outage.is_over)
        {
            Some(outage) if is_available => outage.is_over = true,
            Some(outage) => (outage.time.end, outage.is_reported) = (now, status.has_outage),
            None if is_available => {}
            None => {
                findings.last_outage = Some(Outage {
                    time: previous_probe_ms..now,
                    is_over: false,
                    is_reported: status.has_outage,
                });
            }
        }
    }
}

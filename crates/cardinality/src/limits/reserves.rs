//! The reserves: bounded room beside a tenant's limits, for the series without which a page would be lost.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::limits::{ALERT_STATE_NAMES, is_report_name};
use model::seam::WriteOrigin;
use model::{Labels, SCRAPE_REPORT_NAMES, TenantId, TenantLimits};

/// After so long, a [`PressureAllowance`] is renewed: alerts and targets keep changing while memory is short.
const RENEWAL: Duration = Duration::from_secs(3600);
/// A [`PressureAllowance`] has one series per reserve for so many bytes of the memory limit, which is below 1 % of it.
const BYTES_PER_SERIES: u64 = 128 << 10;
/// It never has fewer.
const MIN_ALLOWANCE: u64 = 20_000;

/// The label that names the rule of an alert's state.
pub(super) const ALERT_NAME: &str = "alertname";

/// What has at most a share of a reserve: a metric, or the state of one alerting rule.
pub(super) fn share_of(labels: &Labels) -> String {
    match labels.get(ALERT_NAME).filter(|_| ALERT_STATE_NAMES.contains(&labels.metric_name())) {
        Some(alert) => format!("ALERTS/{alert}"),
        None => labels.metric_name().to_owned(),
    }
}

/// Each is separate, so that a runaway of one kind takes no room from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Reserve {
    /// The output of recording rules, SLOs and aggregations.
    Rules,
    /// The state of this cluster's alerts.
    Alerts,
    /// The reports of this cluster's scrapes.
    Scrapes,
    /// The alert state and scrape reports of other servers, which only their names identify.
    Senders,
}

impl Reserve {
    pub(super) const ALL: [Self; 4] = [Self::Rules, Self::Alerts, Self::Scrapes, Self::Senders];

    /// The reserve of a series; `None` if it counts against the limits.
    pub(super) fn of(origin: WriteOrigin, metric: &str) -> Option<Self> {
        match origin {
            WriteOrigin::Rule if ALERT_STATE_NAMES.contains(&metric) => Some(Self::Alerts),
            WriteOrigin::Rule => Some(Self::Rules),
            WriteOrigin::Scrape if SCRAPE_REPORT_NAMES.contains(&metric) => Some(Self::Scrapes),
            _ => is_report_name(metric).then_some(Self::Senders),
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rules => "rules",
            Self::Alerts => "alerts",
            Self::Scrapes => "scrapes",
            Self::Senders => "senders",
        }
    }
}

/// The series that one bound of a reserve counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ReserveScope {
    pub(super) reserve: Reserve,
    /// See [`share_of`]; empty for the whole reserve.
    pub(super) metric: String,
    /// It counts the series created today instead of the active ones.
    pub(super) is_daily: bool,
}

impl ReserveScope {
    /// All that a series of `metric` in `reserve` counts against.
    pub(super) fn all(reserve: Reserve, metric: &str) -> [Self; 4] {
        [(metric, false), ("", false), (metric, true), ("", true)].map(|(metric, is_daily)| Self {
            reserve,
            metric: metric.to_owned(),
            is_daily,
        })
    }

    /// 0 if there is none. One metric gets half, so that a runaway rule leaves room for the others.
    pub(super) fn limit(&self, limits: &TenantLimits) -> u64 {
        let whole = match limits.max_new_series_per_day {
            _ if !self.is_daily => limits.reserve_size(),
            0 => 0,
            per_day => per_day.max(limits.reserve_size()),
        };
        if self.metric.is_empty() { whole } else { whole.div_ceil(2) }
    }
}

/// The reserved series that the leaders on this node have created although a replica is above its memory limit.
#[derive(Debug, Default)]
pub(super) struct PressureAllowance {
    began: Duration,
    /// Hashes of labels, so that a retry costs nothing.
    admitted: HashSet<(TenantId, u128)>,
    /// By reserve, tenant and metric, of which the last two may be absent.
    counts: HashMap<(Reserve, Option<TenantId>, Option<String>), u64>,
}

impl PressureAllowance {
    pub(super) fn renew_if_due(&mut self, now: Duration) {
        if now.saturating_sub(self.began) >= RENEWAL {
            *self = Self { began: now, ..Self::default() };
        }
    }

    /// Whether a series may be created. One tenant gets half of a reserve, and one of its metrics a quarter.
    pub(super) fn take(
        &mut self,
        memory_limit: u64,
        tenant: &TenantId,
        reserve: Reserve,
        labels: &Labels,
    ) -> bool {
        let series = (tenant.clone(), labels.hash128());
        if self.admitted.contains(&series) {
            return true;
        }
        let size = (memory_limit / BYTES_PER_SERIES).max(MIN_ALLOWANCE);
        let bounds = [
            ((reserve, None, None), size),
            ((reserve, Some(tenant.clone()), None), size / 2),
            ((reserve, Some(tenant.clone()), Some(share_of(labels))), size / 4),
        ];
        if bounds.iter().any(|(key, limit)| self.counts.get(key).is_some_and(|count| count >= limit)) {
            return false;
        }
        bounds.into_iter().for_each(|(key, _)| *self.counts.entry(key).or_default() += 1);
        self.admitted.insert(series);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_decides_and_only_exact_names_stand_in_for_it() {
        let of = |origin| {
            ["ALERTS", "up", "scrape_pages_total", "ALERTS_total"].map(|name| Reserve::of(origin, name))
        };
        let (rules, senders) = (Some(Reserve::Rules), Some(Reserve::Senders));
        assert_eq!(of(WriteOrigin::Rule), [Some(Reserve::Alerts), rules, rules, rules]);
        assert_eq!(of(WriteOrigin::Scrape), [senders, Some(Reserve::Scrapes), None, None]);
        assert_eq!(of(WriteOrigin::External), [senders, senders, None, None]);
    }

    #[test]
    fn under_memory_pressure_a_runaway_rule_leaves_room_for_all_others() {
        let mut allowance = PressureAllowance::default();
        let mut admitted = |tenant, reserve, metric, count| {
            let tenant = TenantId::new(tenant).unwrap();
            let labels = |id: u32| Labels::empty().with("__name__", metric).with("id", &id.to_string());
            (0..count).filter(|id| allowance.take(0, &tenant, reserve, &labels(*id))).count()
        };
        assert_eq!(admitted("a", Reserve::Rules, "runaway", 6000), 5000);
        assert_eq!(admitted("a", Reserve::Rules, "runaway", 6000), 5000, "the same series again");
        assert_eq!(admitted("a", Reserve::Rules, "second", 6000), 5000);
        assert_eq!(admitted("a", Reserve::Rules, "third", 10), 0);
        assert_eq!(admitted("a", Reserve::Alerts, "ALERTS", 10), 10);
        assert_eq!(admitted("b", Reserve::Rules, "third", 10), 10);
        allowance.renew_if_due(RENEWAL);
        assert!(allowance.counts.is_empty());
    }
}

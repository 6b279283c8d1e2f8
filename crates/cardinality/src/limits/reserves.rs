//! Reserved capacity ("reserves"): a bounded number of series outside a tenant's limits, for the
//! series that alerting depends on.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::limits::{ALERT_STATE_NAMES, is_scrape_report_or_alert_state_name};
use model::seam::WriteOrigin;
use model::{Labels, SCRAPE_REPORT_NAMES, TenantId, TenantLimits};

/// The interval at which the quota for new alerting-related series under memory pressure
/// ([`PressureAllowance`]) is renewed, because new alerts and targets keep appearing.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// Under memory pressure, each category of reserved series may add one series per this many bytes
/// of the memory limit (see [`PressureAllowance`]), which costs less than 1 % of the limit.
const BYTES_PER_SERIES: u64 = 128 << 10;
/// The minimum number of new series that each category of reserved series may add under memory
/// pressure (see [`PressureAllowance`]).
const MIN_ALLOWANCE: u64 = 20_000;

/// The label that identifies the alerting rule of an alert state series.
pub(super) const ALERT_NAME: &str = "alertname";

/// Returns the key by which the per-metric cap on reserved series groups a series: its metric name,
/// or `ALERTS/` and the alert name for an alert state series.
pub(super) fn metric_or_alert_name_for_series_limit(labels: &Labels) -> String {
    match labels
        .get(ALERT_NAME)
        .filter(|_| ALERT_STATE_NAMES.contains(&labels.metric_name()))
    {
        Some(alert) => format!("ALERTS/{alert}"),
        None => labels.metric_name().to_owned(),
    }
}

/// A category of the series that alerting depends on, which have reserved capacity outside the
/// tenant's limits. Each category has separate capacity, so that runaway growth in one does not
/// affect the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Reserve {
    /// The output of recording rules, SLOs and aggregations.
    Rules,
    /// The alert state series (`ALERTS`, `ALERTS_FOR_STATE`) that this cluster's rules write.
    Alerts,
    /// The report series (`up`, `scrape_*`) of this cluster's own scrapes.
    Scrapes,
    /// Alert state and scrape report series sent by other servers, identified only by their metric
    /// names.
    Senders,
}

impl Reserve {
    pub(super) const ALL: [Self; 4] = [Self::Rules, Self::Alerts, Self::Scrapes, Self::Senders];

    /// Returns the category of reserved capacity that a series counts against, or `None` if it
    /// counts against the tenant's limits.
    pub(super) fn category_for_series(origin: WriteOrigin, metric: &str) -> Option<Self> {
        match origin {
            WriteOrigin::Rule if ALERT_STATE_NAMES.contains(&metric) => Some(Self::Alerts),
            WriteOrigin::Rule => Some(Self::Rules),
            WriteOrigin::Scrape if SCRAPE_REPORT_NAMES.contains(&metric) => Some(Self::Scrapes),
            _ => is_scrape_report_or_alert_state_name(metric).then_some(Self::Senders),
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

/// The scope of a limit on the series that have reserved capacity outside a tenant's normal limits:
/// their category (such as rule output), one metric or all, and whether it counts active series or
/// those created today.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ReserveScope {
    pub(super) reserve: Reserve,
    /// The metric that the limit applies to, as returned by
    /// [`metric_or_alert_name_for_series_limit`], or empty if it applies to a whole category of
    /// series with reserved capacity, such as all rule output.
    pub(super) metric: String,
    /// Whether the limit counts the series created today instead of the active series.
    pub(super) is_daily: bool,
}

impl ReserveScope {
    /// Returns the four limits that apply to a series of `metric` in the reserved-capacity category
    /// `reserve`: per metric and for the whole category, each for active series and for series
    /// created today.
    pub(super) fn limit_scopes_for_metric(reserve: Reserve, metric: &str) -> [Self; 4] {
        [(metric, false), ("", false), (metric, true), ("", true)].map(|(metric, is_daily)| Self {
            reserve,
            metric: metric.to_owned(),
            is_daily,
        })
    }

    /// Returns the maximum number of series in this scope, or 0 if it is unlimited. One metric gets
    /// half of the reserved capacity, so that a runaway rule cannot starve the others.
    pub(super) fn series_limit(&self, limits: &TenantLimits) -> u64 {
        let reserve_limit = match limits.max_new_series_per_day {
            _ if !self.is_daily => limits.reserved_series_limit(),
            0 => 0,
            per_day => per_day.max(limits.reserved_series_limit()),
        };
        if self.metric.is_empty() {
            reserve_limit
        } else {
            reserve_limit.div_ceil(2)
        }
    }
}

/// Counts the series with reserved capacity that this node's shard leaders have admitted while a
/// replica is above its memory limit.
#[derive(Debug, Default)]
pub(super) struct PressureAllowance {
    started_at: Duration,
    /// The label hashes of the admitted series, so that a retry is not counted twice.
    admitted: HashSet<(TenantId, u128)>,
    /// The number of admitted series by (reserved category, tenant, metric). `None` stands for the
    /// total over all tenants or metrics.
    counts: HashMap<(Reserve, Option<TenantId>, Option<String>), u64>,
}

impl PressureAllowance {
    pub(super) fn reset_allowance_if_due(&mut self, now: Duration) {
        if now.saturating_sub(self.started_at) >= RENEWAL_INTERVAL {
            *self = Self {
                started_at: now,
                ..Self::default()
            };
        }
    }

    /// Admits a new series that alerting depends on, such as rule output, despite memory pressure.
    /// Returns false if the quota for its category ([`Reserve`]) is used up. One tenant gets half
    /// of that quota, and one of its metrics a quarter.
    pub(super) fn try_admit_reserved_series(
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
            (
                (
                    reserve,
                    Some(tenant.clone()),
                    Some(metric_or_alert_name_for_series_limit(labels)),
                ),
                size / 4,
            ),
        ];
        if bounds
            .iter()
            .any(|(key, limit)| self.counts.get(key).is_some_and(|count| count >= limit))
        {
            return false;
        }

        bounds
            .into_iter()
            .for_each(|(key, _)| *self.counts.entry(key).or_default() += 1);
        self.admitted.insert(series);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_category_is_chosen_by_write_origin_then_exact_metric_name() {
        let reserves_for = |origin| {
            ["ALERTS", "up", "scrape_pages_total", "ALERTS_total"]
                .map(|name| Reserve::category_for_series(origin, name))
        };
        let rules = Some(Reserve::Rules);
        let senders = Some(Reserve::Senders);
        assert_eq!(
            reserves_for(WriteOrigin::Rule),
            [Some(Reserve::Alerts), rules, rules, rules]
        );
        assert_eq!(
            reserves_for(WriteOrigin::Scrape),
            [senders, Some(Reserve::Scrapes), None, None]
        );
        assert_eq!(
            reserves_for(WriteOrigin::External),
            [senders, senders, None, None]
        );
    }

    #[test]
    fn runaway_rule_does_not_starve_others_under_memory_pressure() {
        let mut allowance = PressureAllowance::default();
        let mut count_admitted = |tenant, reserve, metric, count| {
            let tenant = TenantId::new(tenant).unwrap();
            let labels = |id: u32| {
                Labels::empty()
                    .with_label("__name__", metric)
                    .with_label("id", &id.to_string())
            };
            (0..count)
                .filter(|id| allowance.try_admit_reserved_series(0, &tenant, reserve, &labels(*id)))
                .count()
        };

        assert_eq!(count_admitted("a", Reserve::Rules, "runaway", 6000), 5000);
        assert_eq!(
            count_admitted("a", Reserve::Rules, "runaway", 6000),
            5000,
            "a retry of the same series is admitted again"
        );
        assert_eq!(count_admitted("a", Reserve::Rules, "second", 6000), 5000);
        assert_eq!(count_admitted("a", Reserve::Rules, "third", 10), 0);
        assert_eq!(count_admitted("a", Reserve::Alerts, "ALERTS", 10), 10);
        assert_eq!(count_admitted("b", Reserve::Rules, "third", 10), 10);

        allowance.reset_allowance_if_due(RENEWAL_INTERVAL);
        assert!(allowance.counts.is_empty());
    }
}

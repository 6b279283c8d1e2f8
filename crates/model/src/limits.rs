//! The limits of tenants: `isobar.tenancy.limits` and `overrides`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::seam::HaConfig;
use crate::{Labels, SCRAPE_REPORT_NAMES, TenantId};

/// A series is active for so long after a sample that is not a staleness marker, ms.
pub const ACTIVE_MS: i64 = 20 * 60_000;

/// The series in which alerting rules keep their state.
pub const ALERT_STATE_NAMES: [&str; 2] = ["ALERTS", "ALERTS_FOR_STATE"];

/// The smallest default size of a reserve and of `max_metadata`: a tenant with a tiny limit still has realistic rules.
const MIN_DEFAULT: u64 = 20_000;
/// Stands for `max_series` in those defaults if only other series limits are set.
const ASSUMED_MAX_SERIES: u64 = 1_000_000;

/// Whether a Prometheus reports the health of targets or the state of alerts under exactly this metric name.
pub fn is_report_name(name: &str) -> bool {
    SCRAPE_REPORT_NAMES.contains(&name) || ALERT_STATE_NAMES.contains(&name)
}

/// The limits of one tenant, named as their configuration keys. 0 switches a limit off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantLimits {
    /// Active series.
    pub max_series: u64,
    /// Active series of each metric name.
    pub max_series_per_metric: u64,
    /// Series created in a UTC day.
    pub max_new_series_per_day: u64,
    /// Active series with these labels. The empty set stands for the series that match no other.
    pub limits_per_label_set: Vec<(Labels, u64)>,
    /// Pushed samples.
    pub max_samples_per_second: u64,
    /// Samples that may arrive at once; 0 is ten seconds of the rate.
    pub max_samples_burst: u64,
    /// Labels of a series, including the metric name.
    pub max_label_names: u64,
    /// In bytes.
    pub max_label_name_length: u64,
    /// In bytes.
    pub max_label_value_length: u64,
    /// Active series in each reserve; 0 is the default of [`Self::reserve_size`].
    pub reserved_series: u64,
    /// Entries of metric metadata; 0 is the default of [`Self::metadata_limit`].
    pub max_metadata: u64,
    /// Replaces `isobar.ha.cluster_label`.
    pub ha_cluster_label: Option<String>,
    /// Replaces `isobar.ha.replica_label`.
    pub ha_replica_label: Option<String>,
    /// How long a query may run, ms; with 0 the node's flag decides.
    pub query_timeout_ms: i64,
    /// Samples that a query may read, likewise.
    pub max_query_samples: u64,
    /// Bytes that a query may hold, likewise.
    pub max_query_memory: u64,
    /// Rule groups stored through the API.
    pub max_rule_groups: u64,
    /// Rules of such a group.
    pub max_rules_per_group: u64,
    /// The shortest interval of such a group, ms.
    pub min_rule_interval: i64,
    /// Firing alerts. The default depends on whether multi-tenancy is enabled.
    pub max_alerts: Option<u64>,
    /// Silences, likewise.
    pub max_silences: Option<u64>,
    /// Internal networks (address and prefix length) that the tenant's own receivers may reach.
    pub allowed_receiver_networks: Vec<(IpAddr, u8)>,
}

impl Default for TenantLimits {
    fn default() -> Self {
        Self {
            max_series: 0,
            max_series_per_metric: 0,
            max_new_series_per_day: 0,
            limits_per_label_set: Vec::new(),
            max_samples_per_second: 0,
            max_samples_burst: 0,
            max_label_names: 0,
            max_label_name_length: 0,
            max_label_value_length: 0,
            reserved_series: 0,
            max_metadata: 0,
            ha_cluster_label: None,
            ha_replica_label: None,
            query_timeout_ms: 0,
            max_query_samples: 0,
            max_query_memory: 0,
            max_rule_groups: 2_000,
            max_rules_per_group: 2_000,
            min_rule_interval: 1_000,
            max_alerts: None,
            max_silences: None,
            allowed_receiver_networks: Vec::new(),
        }
    }
}

impl TenantLimits {
    /// Whether new series have to be admitted.
    pub fn limits_series(&self) -> bool {
        [self.max_series, self.max_series_per_metric, self.max_new_series_per_day, self.max_metadata]
            != [0; 4]
            || !self.limits_per_label_set.is_empty()
    }

    /// The active series that each reserve holds; 0 if series are not limited.
    pub fn reserve_size(&self) -> u64 {
        self.or_share_of_max_series(self.reserved_series, 1)
    }

    /// The entries of metric metadata that are kept; 0 if series are not limited.
    pub fn metadata_limit(&self) -> u64 {
        self.or_share_of_max_series(self.max_metadata, 10)
    }

    fn or_share_of_max_series(&self, configured: u64, divisor: u64) -> u64 {
        let max_series = if self.max_series == 0 { ASSUMED_MAX_SERIES } else { self.max_series };
        match configured {
            _ if !self.limits_series() => 0,
            0 => (max_series / divisor).max(MIN_DEFAULT),
            configured => configured,
        }
    }

    /// The HA settings of the tenant, given those of `isobar.ha`.
    pub fn ha<'a>(&self, general: &'a HaConfig) -> Cow<'a, HaConfig> {
        let mut ha = Cow::Borrowed(general);
        if self.ha_cluster_label.is_some() {
            ha.to_mut().cluster_label.clone_from(&self.ha_cluster_label);
        }
        if self.ha_replica_label.is_some() {
            ha.to_mut().replica_label.clone_from(&self.ha_replica_label);
        }
        ha
    }
}

/// How much of a limit a tenant uses in the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitUsage {
    /// The configuration key.
    pub key: String,
    /// The metric, label set or reserve, if the limit has several.
    pub scope: String,
    /// In the unit of the limit.
    pub used: u64,
    /// The limit.
    pub limit: u64,
}

/// The limits of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitTable {
    /// For tenants without overrides.
    pub defaults: TenantLimits,
    /// Complete: the defaults are filled in.
    pub overrides: BTreeMap<TenantId, TenantLimits>,
}

impl LimitTable {
    /// The limits of the tenant with this name.
    pub fn of(&self, tenant: &str) -> &TenantLimits {
        self.overrides.get(tenant).unwrap_or(&self.defaults)
    }

    /// The text by which nodes compare their limits. It omits keys that older nodes lack while these are unset, so that a
    /// rolling upgrade is not reported as drift.
    pub fn comparable_text(&self) -> String {
        const UNSET: &str = "reserved_series: 0, max_metadata: 0, ha_cluster_label: None, ha_replica_label: None, \
                             query_timeout_ms: 0, max_query_samples: 0, max_query_memory: 0, ";
        format!("{self:?}").replace(UNSET, "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_keys_do_not_change_the_text_that_older_nodes_compare() {
        let expected = "LimitTable { defaults: TenantLimits { max_series: 0, max_series_per_metric: 0, \
            max_new_series_per_day: 0, limits_per_label_set: [], max_samples_per_second: 0, max_samples_burst: 0, \
            max_label_names: 0, max_label_name_length: 0, max_label_value_length: 0, max_rule_groups: 2000, \
            max_rules_per_group: 2000, min_rule_interval: 1000, max_alerts: None, max_silences: None, \
            allowed_receiver_networks: [] }, overrides: {} }";
        assert_eq!(LimitTable::default().comparable_text(), expected);
    }

    #[test]
    fn reserves_and_metadata_follow_max_series() {
        let sizes = |max_series, reserved_series| {
            let limits = TenantLimits { max_series, reserved_series, ..TenantLimits::default() };
            (limits.reserve_size(), limits.metadata_limit())
        };
        assert_eq!([sizes(0, 5), sizes(2, 0), sizes(2, 5)], [(0, 0), (20_000, 20_000), (5, 20_000)]);
        assert_eq!(sizes(2_000_000, 0), (2_000_000, 200_000));
    }
}

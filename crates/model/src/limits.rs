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
        let Self { defaults, overrides } = self;
        let overrides: Vec<String> =
            overrides.iter().map(|(tenant, limits)| format!("{tenant}: {}", encode_limits(limits))).collect();
        format!(
            "LimitTable {{ defaults: {}, overrides: {{{}}} }}",
            encode_limits(defaults),
            overrides.join(", ")
        )
    }
}

/// One tenant's part of [`LimitTable::comparable_text`]. Other versions compute the same text, so its names must not change.
fn encode_limits(limits: &TenantLimits) -> String {
    let TenantLimits {
        max_series,
        max_series_per_metric,
        max_new_series_per_day,
        limits_per_label_set,
        max_samples_per_second,
        max_samples_burst,
        max_label_names,
        max_label_name_length,
        max_label_value_length,
        reserved_series,
        max_metadata,
        ha_cluster_label,
        ha_replica_label,
        query_timeout_ms,
        max_query_samples,
        max_query_memory,
        max_rule_groups,
        max_rules_per_group,
        min_rule_interval,
        max_alerts,
        max_silences,
        allowed_receiver_networks,
    } = limits;

    let mut newer_keys = format!(
        "reserved_series: {reserved_series}, max_metadata: {max_metadata}, ha_cluster_label: {ha_cluster_label:?}, \
         ha_replica_label: {ha_replica_label:?}, query_timeout_ms: {query_timeout_ms}, \
         max_query_samples: {max_query_samples}, max_query_memory: {max_query_memory}, "
    );
    if [*reserved_series, *max_metadata, *max_query_samples, *max_query_memory] == [0; 4]
        && *query_timeout_ms == 0
        && ha_cluster_label.is_none()
        && ha_replica_label.is_none()
    {
        newer_keys.clear();
    }

    let label_sets: Vec<String> =
        limits_per_label_set.iter().map(|(labels, limit)| format!("({labels:?}, {limit})")).collect();
    let label_sets = label_sets.join(", ");
    let networks: Vec<String> =
        allowed_receiver_networks.iter().map(|(address, prefix)| format!("({address}, {prefix})")).collect();
    let networks = networks.join(", ");

    format!(
        "TenantLimits {{ max_series: {max_series}, max_series_per_metric: {max_series_per_metric}, \
         max_new_series_per_day: {max_new_series_per_day}, limits_per_label_set: [{label_sets}], \
         max_samples_per_second: {max_samples_per_second}, max_samples_burst: {max_samples_burst}, \
         max_label_names: {max_label_names}, max_label_name_length: {max_label_name_length}, \
         max_label_value_length: {max_label_value_length}, {newer_keys}max_rule_groups: {max_rule_groups}, \
         max_rules_per_group: {max_rules_per_group}, min_rule_interval: {min_rule_interval}, \
         max_alerts: {max_alerts:?}, max_silences: {max_silences:?}, allowed_receiver_networks: [{networks}] }}"
    )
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

    #[test]
    fn the_compared_text_of_set_limits_is_stable() {
        let limits = TenantLimits {
            max_series: 1,
            max_series_per_metric: 2,
            max_new_series_per_day: 3,
            limits_per_label_set: vec![
                (Labels::empty().with("a", "\"").with("b", "é"), 4),
                (Labels::empty(), 5),
            ],
            max_samples_per_second: 6,
            max_samples_burst: 7,
            max_label_names: 8,
            max_label_name_length: 9,
            max_label_value_length: 10,
            reserved_series: 11,
            max_metadata: 12,
            ha_cluster_label: Some("c".to_owned()),
            ha_replica_label: None,
            query_timeout_ms: 13,
            max_query_samples: 14,
            max_query_memory: 15,
            max_rule_groups: 16,
            max_rules_per_group: 17,
            min_rule_interval: 18,
            max_alerts: Some(19),
            max_silences: Some(20),
            allowed_receiver_networks: vec![
                ("10.0.0.0".parse().unwrap(), 8),
                ("fd00::".parse().unwrap(), 16),
            ],
        };
        let overrides = ["t", "u"].map(|name| (TenantId::new(name).unwrap(), limits.clone())).into();
        let table = LimitTable { defaults: limits, overrides };

        let text = "TenantLimits { max_series: 1, max_series_per_metric: 2, max_new_series_per_day: 3, \
            limits_per_label_set: [({\"a\": \"\\\"\", \"b\": \"é\"}, 4), ({}, 5)], max_samples_per_second: 6, \
            max_samples_burst: 7, max_label_names: 8, max_label_name_length: 9, max_label_value_length: 10, \
            reserved_series: 11, max_metadata: 12, ha_cluster_label: Some(\"c\"), ha_replica_label: None, \
            query_timeout_ms: 13, max_query_samples: 14, max_query_memory: 15, max_rule_groups: 16, \
            max_rules_per_group: 17, min_rule_interval: 18, max_alerts: Some(19), max_silences: Some(20), \
            allowed_receiver_networks: [(10.0.0.0, 8), (fd00::, 16)] }";
        let expected = format!("LimitTable {{ defaults: {text}, overrides: {{t: {text}, u: {text}}} }}");
        assert_eq!(table.comparable_text(), expected);
    }
}

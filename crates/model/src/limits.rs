//! The limits of tenants: `isobar.tenancy.limits` and `overrides`.

mod blocked_query;
mod relabeling;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

pub use self::blocked_query::{BlockedQuery, QueryPattern, QueryShape};
pub use self::relabeling::Relabeling;
use crate::seam::HaConfig;
use crate::{Labels, SCRAPE_REPORT_NAMES, TenantId};

/// How long a series stays active after a sample that is not a staleness marker, in ms.
pub const ACTIVE_MS: i64 = 20 * 60_000;

/// The names of the series in which alerting rules keep their state.
pub const ALERT_STATE_NAMES: [&str; 2] = ["ALERTS", "ALERTS_FOR_STATE"];

/// The minimum default of `reserved_series` and `max_metadata`, so that a tenant with a tiny limit
/// can still have realistic rules.
const MIN_DERIVED_LIMIT: u64 = 20_000;
/// The value assumed for `max_series` when deriving the defaults of `reserved_series` and
/// `max_metadata`, if only other series limits are set.
const ASSUMED_MAX_SERIES: u64 = 1_000_000;

/// Whether `name` is one of the metrics in which Prometheus reports target health or alert state.
pub fn is_scrape_report_or_alert_state_name(name: &str) -> bool {
    SCRAPE_REPORT_NAMES.contains(&name) || ALERT_STATE_NAMES.contains(&name)
}

/// The limits of one tenant, named after their configuration keys. 0 disables a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantLimits {
    /// The maximum number of active series.
    pub max_series: u64,
    /// The maximum number of active series per metric name.
    pub max_series_per_metric: u64,
    /// The maximum number of series created per UTC day.
    pub max_new_series_per_day: u64,
    /// The maximum number of active series that match each label set. The empty set stands for the
    /// series that match no other.
    pub limits_per_label_set: Vec<(Labels, u64)>,
    /// The maximum rate of pushed samples.
    pub max_samples_per_second: u64,
    /// The maximum number of samples that may arrive at once; 0 means ten seconds' worth of the
    /// rate.
    pub max_samples_burst: u64,
    /// The maximum number of labels of a series, including the metric name.
    pub max_label_names: u64,
    /// The maximum length of a label name in bytes.
    pub max_label_name_length: u64,
    /// The maximum length of a label value in bytes.
    pub max_label_value_length: u64,
    /// The maximum number of buckets of a received or scraped native histogram.
    pub max_native_histogram_buckets: u64,
    /// The number of active series allowed in each reserve, a separate quota for series that must
    /// be stored even at the series limits, such as rule output and `up`. 0 selects the default of
    /// [`Self::reserved_series_limit`].
    pub reserved_series: u64,
    /// The maximum number of metric metadata entries; 0 selects the default of
    /// [`Self::metadata_limit`].
    pub max_metadata: u64,
    /// The tenant's override of the setting `isobar.ha.cluster_label`.
    pub ha_cluster_label: Option<String>,
    /// The tenant's override of the setting `isobar.ha.replica_label`.
    pub ha_replica_label: Option<String>,
    /// The query timeout in ms; with 0, the node's `--query.timeout` applies.
    pub query_timeout_ms: i64,
    /// The maximum number of samples that a query may read; 0 sets no limit for the tenant.
    pub max_query_samples: u64,
    /// The maximum memory of a query in bytes; with 0, the node's `--query.max-memory` applies.
    pub max_query_memory: u64,
    /// The maximum number of series that a query may read.
    pub max_query_series: u64,
    /// The maximum number of bytes that a query may download from cold storage.
    pub max_query_cold_bytes: u64,
    /// The longest time range of a client's query, and of each of its range selectors, in ms.
    pub max_query_length: i64,
    /// The maximum number of clients' queries that run at once on one node.
    pub max_concurrent_queries: u64,
    /// The queries of clients that are rejected.
    pub blocked_queries: Vec<BlockedQuery>,
    /// The relabelling of the series that arrive by remote write or OTLP.
    pub relabeling: Option<Arc<Relabeling>>,
    /// The tenants that this tenant's stored rule groups may read; `*` stands for all.
    pub allowed_source_tenants: Vec<String>,
    /// The maximum number of rule groups stored through the API.
    pub max_rule_groups: u64,
    /// The maximum number of rules in a group stored through the API.
    pub max_rules_per_group: u64,
    /// The minimum evaluation interval of a rule group stored through the API, in ms.
    pub min_rule_interval: i64,
    /// The maximum number of firing alerts. The default depends on whether multi-tenancy is
    /// enabled.
    pub max_alerts: Option<u64>,
    /// The maximum number of silences. The default depends on whether multi-tenancy is enabled.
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
            max_native_histogram_buckets: 0,
            reserved_series: 0,
            max_metadata: 0,
            ha_cluster_label: None,
            ha_replica_label: None,
            query_timeout_ms: 0,
            max_query_samples: 0,
            max_query_memory: 0,
            max_query_series: 0,
            max_query_cold_bytes: 0,
            max_query_length: 0,
            max_concurrent_queries: 0,
            blocked_queries: Vec::new(),
            relabeling: None,
            allowed_source_tenants: Vec::new(),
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
    /// Whether any limit is set that requires an admission check for new series.
    pub fn has_series_limits(&self) -> bool {
        [
            self.max_series,
            self.max_series_per_metric,
            self.max_new_series_per_day,
            self.reserved_series,
            self.max_metadata,
        ] != [0; 5]
            || !self.limits_per_label_set.is_empty()
    }

    /// Returns the number of active series allowed in each reserve (the separate quotas for rule
    /// output, alert state and scrape reports); 0 if series are not limited.
    pub fn reserved_series_limit(&self) -> u64 {
        self.configured_or_derived_limit(self.reserved_series, 1)
    }

    /// Returns the maximum number of metric metadata entries; 0 if series are not limited.
    pub fn metadata_limit(&self) -> u64 {
        self.configured_or_derived_limit(self.max_metadata, 10)
    }

    /// Returns `max_alerts` or its default. There is none without multi-tenancy.
    pub fn alerts_limit(&self, is_multi_tenant: bool) -> Option<u64> {
        self.max_alerts.or(is_multi_tenant.then_some(50_000))
    }

    /// Returns `max_silences` or its default. There is none without multi-tenancy.
    pub fn silences_limit(&self, is_multi_tenant: bool) -> Option<u64> {
        self.max_silences.or(is_multi_tenant.then_some(10_000))
    }

    fn configured_or_derived_limit(&self, configured: u64, divisor: u64) -> u64 {
        let max_series = if self.max_series == 0 {
            ASSUMED_MAX_SERIES
        } else {
            self.max_series
        };
        match configured {
            _ if !self.has_series_limits() => 0,
            0 => (max_series / divisor).max(MIN_DERIVED_LIMIT),
            configured => configured,
        }
    }

    /// Returns the `isobar.ha` settings with the tenant's label overrides applied.
    pub fn ha_config<'a>(&self, defaults: &'a HaConfig) -> Cow<'a, HaConfig> {
        let mut ha = Cow::Borrowed(defaults);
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
    /// The configuration key of the limit, such as `max_series`.
    pub key: String,
    /// The metric name, label set or series reserve (such as the quota for rule output) that the
    /// usage refers to, if the limit applies to each of them separately.
    pub scope: String,
    /// The tenant's current usage, in the unit of the limit.
    pub used: u64,
    /// The maximum usage that the limit allows.
    pub limit: u64,
}

/// What a tenant uses in the whole cluster, whether or not it has limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct TenantTotals {
    /// The number of active series, including those in reserves.
    pub active_series: u64,
    /// The rate of stored samples over the last minute.
    pub samples_per_second: f64,
}

/// The limits of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitTable {
    /// The limits of tenants without overrides.
    pub defaults: TenantLimits,
    /// The complete limits of each tenant with overrides, with the defaults filled in.
    pub overrides: BTreeMap<TenantId, TenantLimits>,
}

impl LimitTable {
    /// Returns the limits of `tenant`.
    pub fn for_tenant(&self, tenant: &str) -> &TenantLimits {
        self.overrides.get(tenant).unwrap_or(&self.defaults)
    }

    /// Returns the text by which nodes compare their limits. The text is a wire format, in which
    /// some keys appear only while they are set.
    pub fn format_for_config_drift_detection(&self) -> String {
        let Self {
            defaults,
            overrides,
        } = self;
        let overrides: Vec<String> = overrides
            .iter()
            .map(|(tenant, limits)| format!("{tenant}: {}", format_comparable_limits(limits)))
            .collect();
        format!(
            "LimitTable {{ defaults: {}, overrides: {{{}}} }}",
            format_comparable_limits(defaults),
            overrides.join(", ")
        )
    }
}

/// Formats one tenant's limits for [`LimitTable::format_for_config_drift_detection`]. Nodes of
/// other versions compute the same text, so the field names in it must not change.
fn format_comparable_limits(limits: &TenantLimits) -> String {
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
        max_native_histogram_buckets,
        reserved_series,
        max_metadata,
        ha_cluster_label,
        ha_replica_label,
        query_timeout_ms,
        max_query_samples,
        max_query_memory,
        max_query_series,
        max_query_cold_bytes,
        max_query_length,
        max_concurrent_queries,
        blocked_queries,
        relabeling,
        allowed_source_tenants,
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
    if [
        *reserved_series,
        *max_metadata,
        *max_query_samples,
        *max_query_memory,
    ] == [0; 4]
        && *query_timeout_ms == 0
        && ha_cluster_label.is_none()
        && ha_replica_label.is_none()
    {
        newer_keys.clear();
    }

    let blocked_queries = blocked_queries
        .iter()
        .map(BlockedQuery::format_for_config_drift_detection);
    let relabeling = relabeling.as_deref().map_or(0, Relabeling::content_hash);
    let optional_keys = [
        ("max_query_series", max_query_series.to_string()),
        ("max_query_cold_bytes", max_query_cold_bytes.to_string()),
        ("max_query_length", max_query_length.to_string()),
        ("max_concurrent_queries", max_concurrent_queries.to_string()),
        (
            "blocked_queries",
            format!("{:?}", Vec::from_iter(blocked_queries)),
        ),
        ("relabeling", relabeling.to_string()),
        (
            "allowed_source_tenants",
            format!("{allowed_source_tenants:?}"),
        ),
        (
            "max_native_histogram_buckets",
            max_native_histogram_buckets.to_string(),
        ),
    ];
    for (key, value) in optional_keys {
        if !matches!(value.as_str(), "0" | "[]") {
            newer_keys += &format!("{key}: {value}, ");
        }
    }

    let label_sets: Vec<String> = limits_per_label_set
        .iter()
        .map(|(labels, limit)| format!("({labels:?}, {limit})"))
        .collect();
    let label_sets = label_sets.join(", ");
    let networks: Vec<String> = allowed_receiver_networks
        .iter()
        .map(|(address, prefix)| format!("({address}, {prefix})"))
        .collect();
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
    fn unset_newer_limits_are_omitted_from_the_drift_comparison_text() {
        let expected = "LimitTable { defaults: TenantLimits { max_series: 0, max_series_per_metric: 0, \
            max_new_series_per_day: 0, limits_per_label_set: [], max_samples_per_second: 0, max_samples_burst: 0, \
            max_label_names: 0, max_label_name_length: 0, max_label_value_length: 0, max_rule_groups: 2000, \
            max_rules_per_group: 2000, min_rule_interval: 1000, max_alerts: None, max_silences: None, \
            allowed_receiver_networks: [] }, overrides: {} }";
        assert_eq!(
            LimitTable::default().format_for_config_drift_detection(),
            expected
        );
    }

    #[test]
    fn reserved_series_and_metadata_limits_are_derived_from_max_series() {
        let sizes = |max_series, reserved_series| {
            let limits = TenantLimits {
                max_series,
                reserved_series,
                ..TenantLimits::default()
            };
            (limits.reserved_series_limit(), limits.metadata_limit())
        };
        assert_eq!(
            [sizes(0, 0), sizes(0, 5), sizes(2, 0), sizes(2, 5)],
            [(0, 0), (5, 100_000), (20_000, 20_000), (5, 20_000)]
        );
        assert_eq!(sizes(2_000_000, 0), (2_000_000, 200_000));
    }

    #[test]
    fn drift_comparison_text_of_configured_limits_is_stable() {
        let limits = TenantLimits {
            max_series: 1,
            max_series_per_metric: 2,
            max_new_series_per_day: 3,
            limits_per_label_set: vec![
                (
                    Labels::empty().with_label("a", "\"").with_label("b", "é"),
                    4,
                ),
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
            ..TenantLimits::default()
        };
        let overrides = ["t", "u"]
            .map(|name| (TenantId::new(name).unwrap(), limits.clone()))
            .into();
        let table = LimitTable {
            defaults: limits,
            overrides,
        };

        let text = "TenantLimits { max_series: 1, max_series_per_metric: 2, max_new_series_per_day: 3, \
            limits_per_label_set: [({\"a\": \"\\\"\", \"b\": \"é\"}, 4), ({}, 5)], max_samples_per_second: 6, \
            max_samples_burst: 7, max_label_names: 8, max_label_name_length: 9, max_label_value_length: 10, \
            reserved_series: 11, max_metadata: 12, ha_cluster_label: Some(\"c\"), ha_replica_label: None, \
            query_timeout_ms: 13, max_query_samples: 14, max_query_memory: 15, max_rule_groups: 16, \
            max_rules_per_group: 17, min_rule_interval: 18, max_alerts: Some(19), max_silences: Some(20), \
            allowed_receiver_networks: [(10.0.0.0, 8), (fd00::, 16)] }";
        let expected =
            format!("LimitTable {{ defaults: {text}, overrides: {{t: {text}, u: {text}}} }}");
        assert_eq!(table.format_for_config_drift_detection(), expected);
    }
}

//! The limits of tenants: `isobar.tenancy.limits` and `overrides`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::{Labels, TenantId};

/// A series is active for so long after a sample that is not a staleness marker, ms.
pub const ACTIVE_MS: i64 = 20 * 60_000;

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
        [self.max_series, self.max_series_per_metric, self.max_new_series_per_day] != [0; 3]
            || !self.limits_per_label_set.is_empty()
    }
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
}

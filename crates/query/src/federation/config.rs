//! The configuration of one region that a frontend queries.

use std::time::Duration;

use http_client::{HttpConfig, Secret};

/// The kind of server that a region runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// An Isobar cluster.
    Isobar,
    /// An Isobar query frontend that federates further regions behind it.
    Federation,
    /// Prometheus, or a server with its remote read API.
    Prometheus,
    /// Grafana Mimir, which supports remote read, and may have tenants.
    Mimir,
    /// A Thanos querier, which does not support remote read.
    Thanos,
    /// VictoriaMetrics, which does not support remote read.
    VictoriaMetrics,
}

impl StoreKind {
    /// Each store kind with its name in the configuration file.
    pub const NAMES: [(&'static str, Self); 6] = [
        ("isobar", Self::Isobar),
        ("federation", Self::Federation),
        ("prometheus", Self::Prometheus),
        ("mimir", Self::Mimir),
        ("thanos", Self::Thanos),
        ("victoriametrics", Self::VictoriaMetrics),
    ];

    /// Returns the name of this store kind in the configuration file.
    pub fn config_name(self) -> &'static str {
        Self::NAMES
            .iter()
            .find(|(_, kind)| *kind == self)
            .map_or("", |(name, _)| name)
    }

    /// Whether the remote store runs Isobar, and so can evaluate query fragments (pushed-down parts
    /// of a query plan).
    pub fn is_isobar(self) -> bool {
        matches!(self, Self::Isobar | Self::Federation)
    }
}

/// Controls whether aggregations are pushed down to a third-party store as PromQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorePushdown {
    /// Push aggregations down to the third-party store only if its PromQL engine gives the same
    /// result as Isobar's.
    Exact,
    /// Push aggregations down even if the store's PromQL gives a different result.
    Always,
    /// Never push aggregations down; fetch only raw series.
    Never,
}

/// The configuration of a region, and of the connection to it.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionConfig {
    /// The name of the region.
    pub name: String,
    /// The kind of server that the region's endpoints run.
    pub kind: StoreKind,
    /// When aggregations are pushed down to a store other than Isobar.
    pub pushdown: StorePushdown,
    /// Whether a Mimir keeps tenants apart, if the configuration says so. No response shows it: a
    /// Mimir without multi-tenancy ignores the tenant header.
    pub has_tenants: Option<bool>,
    /// The URLs of the region's nodes. One node is queried, and the others only if it does not
    /// respond. All servers of a [Prometheus HA pair](Self::is_prometheus_ha_pair) are queried.
    pub endpoints: Vec<Secret>,
    /// The HTTP client settings for the region: TLS, authentication and headers.
    pub http: HttpConfig,
    /// The maximum time to wait for a response from the region.
    pub timeout: Duration,
    /// Whether a query fails without this region.
    pub required: bool,
    /// The value of the region label that is added to the region's series. `None` leaves them
    /// unchanged.
    pub label: Option<String>,
    /// How long to wait for an endpoint before probing it, and how long the probe may take before
    /// the request is also sent to the next endpoint.
    pub hedge_after: Duration,
    /// Whether this region is trusted as a source of silences: if so, its silences are also copied
    /// to regions that the frontend accesses with credentials.
    pub trust_silences: bool,
    /// The maximum age up to which a digest (summary) of the region's labels is used to skip the
    /// region in queries that it cannot match. Zero disables digests.
    pub digest_max_age: Duration,
    /// The HA deduplication settings. If they are enabled, the replica label is removed from series
    /// read from a Prometheus, as it is when its remote writes are stored.
    pub ha: model::seam::HaConfig,
}

impl RegionConfig {
    /// Whether requests to the region authenticate in any way.
    pub(super) fn has_credentials(&self) -> bool {
        let HttpConfig {
            auth, tls, headers, ..
        } = &self.http;
        let is_in_url = self.endpoints.iter().any(|url| url.expose().contains('@'));
        *auth != http_client::Auth::None || tls.cert.is_some() || !headers.is_empty() || is_in_url
    }

    /// Whether the endpoints are Prometheus replicas that scrape independently, and so have
    /// different samples.
    pub fn is_prometheus_ha_pair(&self) -> bool {
        self.kind == StoreKind::Prometheus && self.endpoints.len() > 1
    }
}

//! The configuration of one region.

use std::time::Duration;

use http_client::{HttpConfig, Secret};

/// The kind of server behind a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// An Isobar cluster.
    Isobar,
    /// An Isobar node with regions of its own.
    Federation,
    /// Prometheus, or a server with its remote read API.
    Prometheus,
    /// Mimir, which has remote read and tenants.
    Mimir,
    /// Thanos's querier, which has no remote read.
    Thanos,
    /// VictoriaMetrics, which has no remote read.
    VictoriaMetrics,
}

impl StoreKind {
    /// Each kind with its name in the configuration.
    pub const NAMES: [(&'static str, Self); 6] = [
        ("isobar", Self::Isobar),
        ("federation", Self::Federation),
        ("prometheus", Self::Prometheus),
        ("mimir", Self::Mimir),
        ("thanos", Self::Thanos),
        ("victoriametrics", Self::VictoriaMetrics),
    ];

    /// Returns the name of the kind in the configuration.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, kind)| *kind == self).map_or("", |(name, _)| name)
    }

    /// Whether the store runs Isobar, and so evaluates fragments.
    pub fn is_isobar(self) -> bool {
        matches!(self, Self::Isobar | Self::Federation)
    }
}

/// When a store other than Isobar evaluates aggregations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorePushdown {
    /// Push down only if the store's PromQL gives the same result.
    Exact,
    /// Push down even if the store's PromQL differs.
    Always,
    /// Never push down; fetch only raw series.
    Never,
}

/// A region, and how it is reached.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionConfig {
    /// The name of the region.
    pub name: String,
    /// The kind of server behind the endpoints.
    pub kind: StoreKind,
    /// When aggregations are pushed down to a store other than Isobar.
    pub pushdown: StorePushdown,
    /// The URLs of the region's nodes. One is queried, and the others if it does not respond. All
    /// servers of a [pair](Self::is_pair) are queried.
    pub endpoints: Vec<Secret>,
    /// How to connect and authenticate.
    pub http: HttpConfig,
    /// The maximum time to wait for a response.
    pub timeout: Duration,
    /// Whether a query fails without this region.
    pub required: bool,
    /// The value of the region label that is added to the region's series. `None` leaves them
    /// unchanged.
    pub label: Option<String>,
    /// How long to wait for an endpoint before probing it, and how long the probe may take before
    /// the request is also sent to the next endpoint.
    pub hedge_after: Duration,
    /// Whether the silences stored in this region are forwarded to regions that need credentials.
    pub trust_silences: bool,
    /// The maximum age of a label digest that may be used to skip the region. Zero disables
    /// digests.
    pub digest_max_age: Duration,
    /// If enabled, a Prometheus is read without its replica label, as its remote write is stored.
    pub ha: model::seam::HaConfig,
}

impl RegionConfig {
    /// Whether requests to the region authenticate in any way.
    pub(super) fn has_credentials(&self) -> bool {
        let HttpConfig { auth, tls, headers, .. } = &self.http;
        let is_in_url = self.endpoints.iter().any(|url| url.expose().contains('@'));
        *auth != http_client::Auth::None || tls.cert.is_some() || !headers.is_empty() || is_in_url
    }

    /// Whether the endpoints are Prometheus replicas that scrape independently, and so have
    /// different samples.
    pub fn is_pair(&self) -> bool {
        self.kind == StoreKind::Prometheus && self.endpoints.len() > 1
    }
}

//! The configuration of one region.

use std::time::Duration;

use http_client::{HttpConfig, Secret};

/// What answers for a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// A cluster like this one.
    Isobar,
    /// A node of Isobar with regions of its own.
    Federation,
    /// Prometheus, or what has its remote read.
    Prometheus,
    /// Mimir: the same, and it has tenants.
    Mimir,
    /// Thanos's querier, which has no remote read.
    Thanos,
    /// VictoriaMetrics, which has none either.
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

    /// As the configuration writes it.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, kind)| *kind == self).map_or("", |(name, _)| name)
    }

    /// Whether it evaluates fragments.
    pub fn is_isobar(self) -> bool {
        matches!(self, Self::Isobar | Self::Federation)
    }
}

/// When a store other than Isobar evaluates aggregations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorePushdown {
    /// If its PromQL gives the same result.
    Exact,
    /// Even if its PromQL differs.
    Always,
    /// It only returns raw series.
    Never,
}

/// A region, and how it is reached.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionConfig {
    /// Its name.
    pub name: String,
    /// What answers there.
    pub kind: StoreKind,
    /// When it evaluates aggregations, unless it is Isobar.
    pub pushdown: StorePushdown,
    /// URLs of its nodes, of which one is queried and the others when that does not respond. All of a [pair](Self::is_pair) are queried.
    pub endpoints: Vec<Secret>,
    /// How to connect and authenticate.
    pub http: HttpConfig,
    /// The longest time for an answer.
    pub timeout: Duration,
    /// Whether an answer without it is an error.
    pub required: bool,
    /// The value of the region label that its series get; none leaves them as they come.
    pub label: Option<String>,
    /// How long an endpoint may be silent before it is probed, and how long the probe may take before the next one is asked too.
    pub hedge_after: Duration,
    /// Whether the silences that it stores are passed on to regions that need credentials.
    pub trust_silences: bool,
    /// For how long a digest of its labels may spare it a question; zero = never.
    pub digest_max_age: Duration,
    /// If enabled, a Prometheus is read without its replica label, as its remote write is stored.
    pub ha: model::seam::HaConfig,
}

impl RegionConfig {
    /// Whether requests to it authenticate in any way.
    pub(super) fn has_credentials(&self) -> bool {
        let HttpConfig { auth, tls, headers, .. } = &self.http;
        let is_in_url = self.endpoints.iter().any(|url| url.expose().contains('@'));
        *auth != http_client::Auth::None || tls.cert.is_some() || !headers.is_empty() || is_in_url
    }

    /// Whether its endpoints are replicas that scrape independently, and so have different samples.
    pub fn is_pair(&self) -> bool {
        self.kind == StoreKind::Prometheus && self.endpoints.len() > 1
    }
}

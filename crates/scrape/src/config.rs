//! The scrape configuration: plain structs, validated and with defaults applied.
//!
//! They are read from YAML elsewhere. The fields follow upstream's `scrape_config`, and each may
//! change on reload.

use std::collections::BTreeMap;
use std::time::Duration;

use discovery::Discovery;
use formats::negotiate::ScrapeProtocol;
use http_client::HttpConfig;
use model::relabel::{NameScheme, Rule};

/// The scrape configuration, which a reload replaces as a whole.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Config {
    /// The scrape jobs. Their names are unique.
    pub jobs: Vec<JobConfig>,
}

/// The body size limit in bytes for jobs that set none, so that one hostile target cannot exhaust
/// the node's memory.
pub const DEFAULT_BODY_LIMIT: u64 = 64 << 20;

/// The configuration of one scrape job. [`JobConfig::new`] has upstream's defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct JobConfig {
    /// The value of the label `job`, unless discovery or relabelling overrides it.
    pub job_name: String,
    /// Whether scraped labels take precedence over target labels of the same name.
    pub honor_labels: bool,
    /// Whether timestamps that the target exposes are used instead of the scrape time.
    pub honor_timestamps: bool,
    /// Whether series with exposed timestamps also get staleness markers.
    pub track_timestamps_staleness: bool,
    /// Query parameters of the scrape URL, by name.
    pub params: BTreeMap<String, Vec<String>>,
    /// The time between two scrapes of a target; must be positive.
    pub interval: Duration,
    /// The timeout of one scrape; at most `interval`.
    pub timeout: Duration,
    /// The exposition formats to request from targets, in order of preference; never empty.
    pub protocols: Vec<ScrapeProtocol>,
    /// The format to assume if the target's `Content-Type` is missing or unknown.
    pub fallback_protocol: Option<ScrapeProtocol>,
    /// The path of the scrape URL.
    pub metrics_path: String,
    /// The scheme of the scrape URL: `http` or `https`.
    pub scheme: String,
    /// Whether to request gzip compression.
    pub enable_compression: bool,
    /// The maximum size of a decoded body in bytes; 0 means [`DEFAULT_BODY_LIMIT`].
    pub body_size_limit: u64,
    /// The maximum number of samples after metric relabelling; 0 = no limit.
    pub sample_limit: u64,
    /// The maximum number of targets, above which all scrapes of the job fail; 0 = no limit.
    pub target_limit: u64,
    /// The maximum number of labels of a series; 0 = no limit.
    pub label_limit: u64,
    /// The maximum length of a label name in bytes; 0 = no limit.
    pub label_name_length_limit: u64,
    /// The maximum length of a label value in bytes; 0 = no limit.
    pub label_value_length_limit: u64,
    /// The number of dropped targets kept for the targets page; 0 = all.
    pub keep_dropped_targets: u64,
    /// Which metric and label names are accepted.
    pub name_scheme: NameScheme,
    /// The escaping scheme requested from targets for names that are not valid legacy names.
    pub escaping: Escaping,
    /// Whether each scrape also stores `scrape_timeout_seconds`, `scrape_sample_limit` and
    /// `scrape_body_size_bytes`.
    pub extra_scrape_metrics: bool,
    /// Value of the label `__scrape_native_histograms__`: whether native histograms are ingested.
    pub scrape_native_histograms: bool,
    /// Value of the label `__always_scrape_classic_histograms__`: whether classic series are kept
    /// in addition to the native histogram.
    pub always_scrape_classic_histograms: bool,
    /// Value of the label `__convert_classic_histograms_to_nhcb__`: classic histograms become
    /// native ones with custom buckets.
    pub convert_classic_histograms: bool,
    /// The maximum number of buckets of a native histogram; 0 = no limit. A histogram with more has
    /// its resolution reduced, and fails the scrape if that is not enough.
    pub native_histogram_bucket_limit: u64,
    /// The minimum growth factor between native histogram buckets. A finer histogram has its
    /// resolution reduced; 0 = no minimum.
    pub native_histogram_min_bucket_factor: f64,
    /// Whether the job scrapes this node's own metrics in-process. Only the built-in configuration
    /// has such a job; addresses in a configuration file are always scraped over HTTP.
    pub own: bool,
    /// The name that replaces a loopback host (`localhost`, `127.0.0.1`, `[::1]`) in the label
    /// `instance`, so that the local targets of different nodes are distinct. `None` keeps the
    /// address.
    pub loopback_name: Option<String>,
    /// The HTTP client settings for connecting and authenticating to targets.
    pub http: HttpConfig,
    /// The relabelling rules for targets.
    pub relabel: Vec<Rule>,
    /// The relabelling rules for scraped series.
    pub metric_relabel: Vec<Rule>,
    /// The service discovery configurations.
    pub discovery: Vec<Discovery>,
}

impl JobConfig {
    /// Creates a job with Prometheus's default settings and no targets.
    pub fn new(job_name: impl Into<String>) -> Self {
        Self {
            job_name: job_name.into(),
            honor_labels: false,
            honor_timestamps: true,
            track_timestamps_staleness: false,
            params: BTreeMap::new(),
            interval: Duration::from_secs(60),
            timeout: Duration::from_secs(10),
            protocols: ScrapeProtocol::DEFAULT.to_vec(),
            fallback_protocol: None,
            metrics_path: "/metrics".into(),
            scheme: "http".into(),
            enable_compression: true,
            body_size_limit: 0,
            sample_limit: 0,
            target_limit: 0,
            label_limit: 0,
            label_name_length_limit: 0,
            label_value_length_limit: 0,
            keep_dropped_targets: 0,
            name_scheme: NameScheme::Utf8,
            escaping: Escaping::AllowUtf8,
            extra_scrape_metrics: false,
            scrape_native_histograms: false,
            always_scrape_classic_histograms: false,
            convert_classic_histograms: false,
            native_histogram_bucket_limit: 0,
            native_histogram_min_bucket_factor: 0.0,
            own: false,
            loopback_name: None,
            http: HttpConfig::default(),
            relabel: Vec::new(),
            metric_relabel: Vec::new(),
            discovery: Vec::new(),
        }
    }
}

/// The scheme with which a target escapes names that are not valid legacy names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Escaping {
    /// Metric and label names are not escaped; any UTF-8 is allowed.
    #[default]
    AllowUtf8,
    /// Characters that are invalid in legacy metric and label names become `_`.
    Underscores,
    /// Dots in metric and label names become `_dot_`, and other invalid characters become
    /// underscores.
    Dots,
    /// Invalid characters are encoded as code points, in a name with the prefix `U__`.
    Values,
}

impl Escaping {
    /// Returns the name of the scheme in configurations and in the `Accept` header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AllowUtf8 => "allow-utf-8",
            Self::Underscores => "underscores",
            Self::Dots => "dots",
            Self::Values => "values",
        }
    }

    /// Parses the name of an escaping scheme. Returns `None` if it is unknown.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::AllowUtf8, Self::Underscores, Self::Dots, Self::Values]
            .into_iter()
            .find(|e| e.as_str() == name)
    }
}

impl JobConfig {
    /// Returns whether one node can run discovery for all nodes. If the job also uses file
    /// discovery, each node runs its own.
    pub(crate) fn can_share_discovery(&self) -> bool {
        let is_static = |source: &&Discovery| matches!(source, Discovery::Static(_));
        let mut dynamic_sources = self
            .discovery
            .iter()
            .filter(|source| !is_static(source))
            .peekable();
        dynamic_sources.peek().is_some()
            && dynamic_sources.all(Discovery::yields_same_targets_on_all_nodes)
    }
}

#[cfg(test)]
mod tests {
    use http_client::Secret;

    use super::*;

    #[test]
    fn service_discovery_is_shared_only_if_it_is_node_independent() {
        let http = |url: &str| Discovery::Http {
            url: Secret::new(url),
            refresh: Duration::from_secs(1),
            http: Box::new(HttpConfig::default()),
        };
        let static_source = Discovery::Static(Vec::new());
        let file = Discovery::File {
            patterns: Vec::new(),
            refresh: Duration::from_secs(1),
        };
        let remote = http("https://u:p@sd.example.org:80/targets?a=b");

        for (sources, is_shared) in [
            (vec![], false),
            (vec![static_source.clone()], false),
            (vec![file.clone()], false),
            (vec![remote.clone()], true),
            (vec![static_source.clone(), remote.clone()], true),
            (vec![remote.clone(), file], false),
            (vec![remote, http("http://localhost:8080/")], false),
            (vec![http("http://u:p@127.0.0.1/x")], false),
        ] {
            let mut job = JobConfig::new("j");
            job.discovery = sources;
            assert_eq!(job.can_share_discovery(), is_shared, "{:?}", job.discovery);
        }
    }
}

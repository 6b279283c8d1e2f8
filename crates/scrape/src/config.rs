//! The scrape configuration: plain structs, validated and with defaults applied.
//!
//! They are read from YAML elsewhere. The fields follow upstream's `scrape_config`, and each may change on reload.

use std::collections::BTreeMap;
use std::time::Duration;

use discovery::Discovery;
use formats::negotiate::ScrapeProtocol;
use http_client::HttpConfig;
use model::relabel::{NameScheme, Rule};

/// Everything that one reload replaces.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Config {
    /// The jobs; their names are unique.
    pub jobs: Vec<JobConfig>,
}

/// The body limit of jobs that set none: one hostile target must not take the node's memory.
pub const DEFAULT_BODY_LIMIT: u64 = 64 << 20;

/// One job: what is scraped, how, and what becomes of the labels. [`JobConfig::new`] has upstream's defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct JobConfig {
    /// The value of label `job`, unless discovery or relabelling says otherwise.
    pub job_name: String,
    /// Keep scraped labels that collide with the target's.
    pub honor_labels: bool,
    /// Keep scraped timestamps.
    pub honor_timestamps: bool,
    /// Track staleness of samples with scraped timestamps too.
    pub track_timestamps_staleness: bool,
    /// Query parameters of the scrape URL, by name.
    pub params: BTreeMap<String, Vec<String>>,
    /// Time between scrapes; positive.
    pub interval: Duration,
    /// Longest time of one scrape; at most `interval`.
    pub timeout: Duration,
    /// Formats to ask for, the most wanted first; never empty.
    pub protocols: Vec<ScrapeProtocol>,
    /// The format to assume when the target does not say a known one.
    pub fallback_protocol: Option<ScrapeProtocol>,
    /// URL path.
    pub metrics_path: String,
    /// `http` or `https`.
    pub scheme: String,
    /// Ask for gzip.
    pub enable_compression: bool,
    /// Most bytes of a decoded body; 0 means [`DEFAULT_BODY_LIMIT`].
    pub body_size_limit: u64,
    /// Most samples after metric relabelling; 0 = no limit.
    pub sample_limit: u64,
    /// Most targets of the job; beyond it all scrapes of the job fail; 0 = no limit.
    pub target_limit: u64,
    /// Most labels of a series; 0 = no limit.
    pub label_limit: u64,
    /// Longest label name, bytes; 0 = no limit.
    pub label_name_length_limit: u64,
    /// Longest label value, bytes; 0 = no limit.
    pub label_value_length_limit: u64,
    /// How many dropped targets are kept for the page; 0 = all.
    pub keep_dropped_targets: u64,
    /// Which metric and label names are accepted.
    pub name_scheme: NameScheme,
    /// How targets are asked to write names that are not legacy names.
    pub escaping: Escaping,
    /// Also store `scrape_timeout_seconds`, `scrape_sample_limit` and `scrape_body_size_bytes`.
    pub extra_scrape_metrics: bool,
    /// Value of the label `__scrape_native_histograms__`: native histograms are read as such.
    pub scrape_native_histograms: bool,
    /// Value of the label `__always_scrape_classic_histograms__`: classic series are kept beside what they become.
    pub always_scrape_classic_histograms: bool,
    /// Value of the label `__convert_classic_histograms_to_nhcb__`: classic histograms become native ones with custom
    /// buckets.
    pub convert_classic_histograms: bool,
    /// Most buckets of a native histogram: a finer one is made coarser, or else fails the scrape; 0 = no limit.
    pub native_histogram_bucket_limit: u64,
    /// By what factor buckets of a native histogram grow at least: a finer one is made coarser; 0 = as they come.
    pub native_histogram_min_bucket_factor: f64,
    /// The job's targets are this node: its metrics are taken in the process. Only the built-in configuration has such a
    /// job; a file names addresses, and what is there is asked as anybody is.
    pub own: bool,
    /// What label `instance` calls this node where a target's address is loopback (`localhost`, `127.0.0.1`, `[::1]`), so
    /// that nodes of one cluster tell what they scrape of themselves apart; absent = the address as it is.
    pub loopback_name: Option<String>,
    /// How to connect and authenticate.
    pub http: HttpConfig,
    /// Rules for targets.
    pub relabel: Vec<Rule>,
    /// Rules for scraped series.
    pub metric_relabel: Vec<Rule>,
    /// Where targets come from.
    pub discovery: Vec<Discovery>,
}

impl JobConfig {
    /// A job with upstream's defaults and no target.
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

/// How a target shall write names that are not legacy names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Escaping {
    /// As they are.
    #[default]
    AllowUtf8,
    /// Other characters as `_`.
    Underscores,
    /// Dots as `_dot_`, and so on.
    Dots,
    /// Other characters as `U__…` codes.
    Values,
}

impl Escaping {
    /// The word used in configurations and in the `Accept` header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AllowUtf8 => "allow-utf-8",
            Self::Underscores => "underscores",
            Self::Dots => "dots",
            Self::Values => "values",
        }
    }

    /// The escaping that configurations call `name`.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::AllowUtf8, Self::Underscores, Self::Dots, Self::Values]
            .into_iter()
            .find(|e| e.as_str() == name)
    }
}

impl JobConfig {
    /// Whether one node can find the targets for all. Where there are files too, each node reads its own.
    pub(crate) fn is_found_once(&self) -> bool {
        let is_static = |source: &&Discovery| matches!(source, Discovery::Static(_));
        let mut others = self.discovery.iter().filter(|source| !is_static(source)).peekable();
        others.peek().is_some() && others.all(Discovery::is_common)
    }
}

#[cfg(test)]
mod tests {
    use http_client::Secret;

    use super::*;

    #[test]
    fn one_node_asks_what_answers_all_alike() {
        let http = |url: &str| Discovery::Http {
            url: Secret::new(url),
            refresh: Duration::from_secs(1),
            http: Box::new(HttpConfig::default()),
        };
        let (fixed, file) = (
            Discovery::Static(Vec::new()),
            Discovery::File { patterns: Vec::new(), refresh: Duration::from_secs(1) },
        );
        let there = http("https://u:p@sd.example.org:80/targets?a=b");
        for (sources, is_once) in [
            (vec![], false),
            (vec![fixed.clone()], false),
            (vec![file.clone()], false),
            (vec![there.clone()], true),
            (vec![fixed.clone(), there.clone()], true),
            (vec![there.clone(), file], false),
            (vec![there, http("http://localhost:8080/")], false),
            (vec![http("http://u:p@127.0.0.1/x")], false),
        ] {
            let mut job = JobConfig::new("j");
            job.discovery = sources;
            assert_eq!(job.is_found_once(), is_once, "{:?}", job.discovery);
        }
    }
}

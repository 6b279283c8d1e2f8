//! The `global` and `scrape_configs` sections.
//!
//! Source: upstream `config/config.go` (`ScrapeConfig.Validate`).

use std::collections::BTreeMap;

use model::relabel::NameScheme;
use scrape::{Escaping, JobConfig, ScrapeProtocol};

use crate::effective::EffectiveValue;
use crate::features::FeatureDefaults;
use crate::relabel::read_relabel_rules;
use crate::sd_configs::{duration_from_ms, read_discovery_configs};
use crate::section::Section;
use crate::{http, sd_configs as sd};

/// The `global` section, including the defaults that scrape jobs inherit.
#[derive(Clone, Debug, PartialEq)]
pub struct Global {
    /// The default interval between scrapes of a target, in milliseconds.
    pub scrape_interval: i64,
    /// The default scrape timeout, in milliseconds.
    pub scrape_timeout: i64,
    /// The exposition formats that scrapes request, or `None` if `scrape_protocols` is not
    /// configured.
    pub scrape_protocols: Option<Vec<ScrapeProtocol>>,
    /// The default interval between evaluations of a rule group, in milliseconds.
    pub evaluation_interval: i64,
    /// How far rule evaluation times are shifted into the past by default, in milliseconds.
    pub rule_query_offset: i64,
    /// The labels added to series and alerts that are sent to external systems.
    pub external_labels: BTreeMap<String, String>,
    /// The file that PromQL queries are logged to (`query_log_file`), if one is configured.
    pub query_log: Option<std::path::PathBuf>,
    /// The limits of each query, which apply only with the feature `query-cost`.
    pub query_cost_limits: query::CostLimits,
    pub(crate) body_size_limit: u64,
    pub(crate) sample_limit: u64,
    pub(crate) target_limit: u64,
    pub(crate) label_limit: u64,
    pub(crate) label_name_length_limit: u64,
    pub(crate) label_value_length_limit: u64,
    pub(crate) keep_dropped_targets: u64,
    pub(crate) name_scheme: NameScheme,
    pub(crate) escaping: Option<Escaping>,
    pub(crate) native_histograms: bool,
    pub(crate) convert_classic: bool,
    pub(crate) always_classic: bool,
    pub(crate) extra_metrics: bool,
}

/// Reads the `global` section, using defaults if it is absent, and records its effective values in
/// `top`.
pub(crate) fn read_global_section(
    top: &mut Section<'_>,
    env: &dyn Fn(&str) -> Option<String>,
    features: FeatureDefaults,
) -> Global {
    let mut section = top
        .nullable_subsection("global")
        .unwrap_or_else(|| top.empty_subsection("global"));
    let defaults = Global::default();

    let scrape_interval = section.read_duration_or("scrape_interval", defaults.scrape_interval);
    let timeout = section.read_raw_duration("scrape_timeout");
    if timeout.is_some_and(|timeout| timeout > scrape_interval) {
        section.report_validation_error(
            "scrape_timeout",
            "global scrape timeout greater than scrape interval",
        );
    }
    let scrape_timeout = timeout.unwrap_or_else(|| defaults.scrape_timeout.min(scrape_interval));
    section.put_effective_duration("scrape_timeout", scrape_timeout);
    let scrape_protocols = read_scrape_protocols(&mut section).or_else(|| {
        features
            .prefer_protobuf
            .then(|| ScrapeProtocol::PROTOBUF_FIRST.to_vec())
    });
    let evaluation_interval =
        section.read_duration_or("evaluation_interval", defaults.evaluation_interval);

    section.record_key_without_effect("scrape_failure_log_file");
    let query_cost_limits = query::CostLimits {
        series: section.read_number_or("query_max_series", 0),
        samples: section.read_number_or("query_max_samples_read", 0),
        duration: std::time::Duration::from_millis(
            section
                .read_duration_or("query_max_duration", 0)
                .unsigned_abs(),
        ),
    };

    let rule_query_offset = section.read_duration_or("rule_query_offset", 0);
    let query_log = section
        .read_raw_text("query_log_file")
        .filter(|file| !file.is_empty());
    let query_log = query_log.map(|file| section.reader.resolve_path(&file));
    if let Some(file) = &query_log {
        section.record_effective_value(
            "query_log_file",
            EffectiveValue::Text(file.to_string_lossy().into_owned()),
        );
    }
    section.read_text("scrape_failure_log_file");

    let name_scheme = read_name_validation_scheme(&mut section);
    let external_labels = read_external_labels(&mut section, name_scheme.unwrap_or_default(), env);
    let limits = ScrapeLimits::from_config_section(&mut section, &defaults);
    if let Some(scheme) = name_scheme {
        section.record_effective_value(
            "metric_name_validation_scheme",
            EffectiveValue::Text(validation_scheme_name(scheme).into()),
        );
    }
    let escaping = read_escaping_scheme(&mut section);
    let histograms = HistogramOptions::from_config_section(&mut section);
    let extra_metrics = section
        .read_bool("extra_scrape_metrics")
        .unwrap_or(features.extra_scrape_metrics);
    top.record_effective_value("global", section.into_effective_config());

    Global {
        scrape_interval,
        scrape_timeout,
        scrape_protocols,
        evaluation_interval,
        rule_query_offset,
        external_labels,
        query_log,
        query_cost_limits,
        body_size_limit: limits.body_size,
        sample_limit: limits.samples,
        target_limit: limits.targets,
        label_limit: limits.labels,
        label_name_length_limit: limits.name_length,
        label_value_length_limit: limits.value_length,
        keep_dropped_targets: limits.dropped_targets,
        name_scheme: name_scheme.unwrap_or_default(),
        escaping,
        native_histograms: histograms.native.unwrap_or(false),
        convert_classic: histograms.convert.unwrap_or(false),
        always_classic: histograms.always_classic.unwrap_or(false),
        extra_metrics,
    }
}

impl Global {
    /// Returns the default validation scheme for metric and label names.
    pub(crate) fn name_validation_scheme(&self) -> NameScheme {
        self.name_scheme
    }
}

impl Default for Global {
    /// Returns Prometheus's defaults for the `global` section.
    fn default() -> Self {
        Self {
            scrape_interval: 60_000,
            scrape_timeout: 10_000,
            scrape_protocols: None,
            evaluation_interval: 60_000,
            rule_query_offset: 0,
            external_labels: BTreeMap::new(),
            query_log: None,
            query_cost_limits: query::CostLimits::default(),
            body_size_limit: 0,
            sample_limit: 0,
            target_limit: 0,
            label_limit: 0,
            label_name_length_limit: 0,
            label_value_length_limit: 0,
            keep_dropped_targets: 0,
            name_scheme: NameScheme::Utf8,
            escaping: None,
            native_histograms: false,
            convert_classic: false,
            always_classic: false,
            extra_metrics: false,
        }
    }
}

struct ScrapeLimits {
    body_size: u64,
    samples: u64,
    targets: u64,
    labels: u64,
    name_length: u64,
    value_length: u64,
    dropped_targets: u64,
}

impl ScrapeLimits {
    fn from_config_section(section: &mut Section<'_>, global: &Global) -> Self {
        Self {
            body_size: section.read_size_or("body_size_limit", global.body_size_limit),
            samples: section.read_number_or("sample_limit", global.sample_limit),
            targets: section.read_number_or("target_limit", global.target_limit),
            labels: section.read_number_or("label_limit", global.label_limit),
            name_length: section
                .read_number_or("label_name_length_limit", global.label_name_length_limit),
            value_length: section
                .read_number_or("label_value_length_limit", global.label_value_length_limit),
            dropped_targets: section
                .read_number_or("keep_dropped_targets", global.keep_dropped_targets),
        }
    }
}

/// The native histogram settings that both `global` and a scrape job can have; `None` means unset.
struct HistogramOptions {
    native: Option<bool>,
    convert: Option<bool>,
    always_classic: Option<bool>,
}

impl HistogramOptions {
    fn from_config_section(section: &mut Section<'_>) -> Self {
        Self {
            native: section.read_bool("scrape_native_histograms"),
            convert: section.read_bool("convert_classic_histograms_to_nhcb"),
            always_classic: section.read_bool("always_scrape_classic_histograms"),
        }
    }
}

fn read_scrape_protocols(section: &mut Section<'_>) -> Option<Vec<ScrapeProtocol>> {
    let key = "scrape_protocols";
    if !section.has_value(key) {
        section.consume_non_null_yaml_value(key);
        return None;
    }

    let mut protocols = Vec::new();
    for name in section.read_raw_text_list(key) {
        match ScrapeProtocol::from_name(&name) {
            Some(protocol) if protocols.contains(&protocol) => {
                section.report_validation_error(
                    key,
                    format!("duplicated protocol in scrape_protocols: {name}"),
                );
            }
            Some(protocol) => protocols.push(protocol),
            None => section.report_validation_error(
                key,
                format!("scrape_protocols: {}", unknown_protocol_message(&name)),
            ),
        }
    }

    if protocols.is_empty() {
        section.report_validation_error(key, "scrape_protocols cannot be empty");
        return None;
    }
    section.record_effective_value(
        key,
        EffectiveValue::from_string_list(protocols.iter().map(|p| p.name())),
    );
    Some(protocols)
}

fn unknown_protocol_message(name: &str) -> String {
    let names: Vec<&str> = ScrapeProtocol::ALL.iter().map(|p| p.name()).collect();
    format!(
        "unknown scrape protocol {name}, supported: [{}]",
        names.join(" ")
    )
}

fn read_name_validation_scheme(section: &mut Section<'_>) -> Option<NameScheme> {
    let key = "metric_name_validation_scheme";
    match section.read_raw_text(key).as_deref() {
        None | Some("") => None,
        Some("utf8") => Some(NameScheme::Utf8),
        Some("legacy") => Some(NameScheme::Legacy),
        Some(other) => {
            let other = other.to_owned();
            section.report_validation_error(key, format!("unknown name validation method specified, must be either '', 'legacy' or 'utf8', got {other}"));
            None
        }
    }
}

fn validation_scheme_name(scheme: NameScheme) -> &'static str {
    match scheme {
        NameScheme::Utf8 => "utf8",
        NameScheme::Legacy => "legacy",
    }
}

fn read_escaping_scheme(section: &mut Section<'_>) -> Option<Escaping> {
    let key = "metric_name_escaping_scheme";
    let name = section.read_text(key)?;
    let escaping = Escaping::parse(&name);
    if escaping.is_none() {
        let message = format!(
            "unknown name escaping method specified, must be one of 'allow-utf-8', 'underscores', 'dots', or 'values', got {name:?}"
        );
        section.report_validation_error(key, message);
    }
    escaping
}

fn read_external_labels(
    section: &mut Section<'_>,
    scheme: NameScheme,
    env: &dyn Fn(&str) -> Option<String>,
) -> BTreeMap<String, String> {
    let key = "external_labels";
    let mut labels = BTreeMap::new();
    let Some(mut configured) = section.subsection(key) else {
        return labels;
    };

    for name in configured.keys_matching(|_| true) {
        if !scheme.is_valid_label_name(name) {
            configured.report_validation_error(name, format!("{name:?} is not a valid label name"));
        }
        let value = configured.read_raw_text(name).unwrap_or_default();
        let (value, unset) = expand_env_variables(&value, env);
        for variable in unset {
            let message = format!(
                "external label {name:?}: the environment variable {variable:?} is not set; it expands to an empty string"
            );
            configured
                .reader
                .report_warning(configured.value_position(name), &message);
        }
        labels.insert(name.to_owned(), value);
    }

    let pairs = labels
        .iter()
        .map(|(name, value)| (name.clone(), EffectiveValue::Text(value.clone())))
        .collect();
    section.record_effective_value(key, EffectiveValue::Map(pairs));
    labels
}

/// Expands `$name`, `${name}` and `$$` from the environment, like Go's `os.Expand`. Also returns
/// the variables that are not set.
fn expand_env_variables(text: &str, env: &dyn Fn(&str) -> Option<String>) -> (String, Vec<String>) {
    let mut out = String::new();
    let mut unset = Vec::new();
    let mut rest = text;
    while let Some(dollar_index) = rest.find('$') {
        out.push_str(&rest[..dollar_index]);
        rest = &rest[dollar_index + 1..];
        let (name, after) = match rest.strip_prefix('{') {
            Some(inner) => inner.split_once('}').unwrap_or(("", inner)),
            None if rest.starts_with('$') => ("$", &rest[1..]),
            None => {
                let end = rest
                    .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                    .unwrap_or(rest.len());
                rest.split_at(end)
            }
        };

        match name {
            "" if !rest.starts_with('{') => out.push('$'),
            "$" => out.push('$'),
            name => match env(name).filter(|value| !value.is_empty()) {
                Some(value) => out.push_str(&value),
                None => unset.push(name.to_owned()),
            },
        }
        rest = after;
    }
    (out + rest, unset)
}

/// Reads one scrape job and its effective configuration. The job is `None` if it has no name.
pub(crate) fn read_scrape_job(
    mut section: Section<'_>,
    global: &Global,
) -> (Option<JobConfig>, EffectiveValue) {
    let name = section.read_text("job_name");
    if name.is_none() {
        section.report_validation_error("", "job_name is empty");
    }
    let mut job = JobConfig::new(name.clone().unwrap_or_default());
    if let Some(name) = &name {
        section.path = format!("scrape_configs[job_name={name:?}]");
    }

    job.honor_labels = section.read_bool_or_false("honor_labels");
    job.honor_timestamps = section.read_bool_or("honor_timestamps", true);
    job.track_timestamps_staleness = section.read_bool_or("track_timestamps_staleness", false);
    read_scrape_url_params(&mut section, &mut job);
    read_interval_and_timeout(&mut section, &mut job, global);

    let histograms = HistogramOptions::from_config_section(&mut section);
    let mut inherit = |key: &str, job_value: Option<bool>, global: bool| {
        if job_value.is_none() {
            section.record_effective_value(key, EffectiveValue::Bool(global));
        }
        job_value.unwrap_or(global)
    };
    job.scrape_native_histograms = inherit(
        "scrape_native_histograms",
        histograms.native,
        global.native_histograms,
    );
    job.convert_classic_histograms = inherit(
        "convert_classic_histograms_to_nhcb",
        histograms.convert,
        global.convert_classic,
    );
    job.always_scrape_classic_histograms = inherit(
        "always_scrape_classic_histograms",
        histograms.always_classic,
        global.always_classic,
    );

    job.protocols = read_scrape_protocols(&mut section).unwrap_or_else(|| {
        // Prefer protobuf if native histograms are scraped, because only protobuf carries them.
        let default: &[ScrapeProtocol] = match job.scrape_native_histograms {
            true => &ScrapeProtocol::PROTOBUF_FIRST,
            false => &ScrapeProtocol::DEFAULT,
        };
        let inherited = global
            .scrape_protocols
            .clone()
            .unwrap_or_else(|| default.to_vec());
        section.record_effective_value(
            "scrape_protocols",
            EffectiveValue::from_string_list(inherited.iter().map(|p| p.name())),
        );
        inherited
    });
    if let Some(name) = section.read_text("fallback_scrape_protocol") {
        job.fallback_protocol = ScrapeProtocol::from_name(&name);
        if job.fallback_protocol.is_none() {
            section.report_validation_error(
                "fallback_scrape_protocol",
                unknown_protocol_message(&name),
            );
        }
    }

    section.record_key_without_effect("scrape_failure_log_file");
    section.read_text("scrape_failure_log_file");
    job.metrics_path = section.read_text_or("metrics_path", "/metrics");
    job.scheme = section.read_text_or("scheme", "http");
    job.enable_compression = section.read_bool_or("enable_compression", true);

    let limits = ScrapeLimits::from_config_section(&mut section, global);
    job.body_size_limit = limits.body_size;
    job.sample_limit = limits.samples;
    job.target_limit = limits.targets;
    job.label_limit = limits.labels;
    job.label_name_length_limit = limits.name_length;
    job.label_value_length_limit = limits.value_length;
    job.keep_dropped_targets = limits.dropped_targets;
    job.native_histogram_bucket_limit = section.read_number_or("native_histogram_bucket_limit", 0);
    job.native_histogram_min_bucket_factor = section
        .read_float("native_histogram_min_bucket_factor")
        .unwrap_or(0.0);

    read_validation_and_escaping_schemes(&mut section, &mut job, global);
    // If `extra_scrape_metrics` is absent or null, the job inherits the global setting.
    job.extra_scrape_metrics = section
        .read_bool("extra_scrape_metrics")
        .unwrap_or_else(|| {
            section.record_effective_value(
                "extra_scrape_metrics",
                EffectiveValue::Bool(global.extra_metrics),
            );
            global.extra_metrics
        });

    job.http = http::read_http_client_config(&mut section, true);
    job.relabel = read_relabel_rules(
        &mut section,
        "relabel_configs",
        "target relabeling rule in scrape config",
        job.name_scheme,
    );
    job.metric_relabel = read_relabel_rules(
        &mut section,
        "metric_relabel_configs",
        "metric relabeling rule in scrape config",
        job.name_scheme,
    );
    let check_addresses = job.relabel.is_empty();
    job.discovery = read_discovery_configs(&mut section, check_addresses);
    (name.map(|_| job), section.into_effective_config())
}

fn read_scrape_url_params(section: &mut Section<'_>, job: &mut JobConfig) {
    let Some(mut params) = section.subsection("params") else {
        return;
    };
    for name in params.keys_matching(|_| true) {
        let values = params.read_raw_text_list(name);
        params.record_effective_value(name, EffectiveValue::from_string_list(&values));
        job.params.insert(name.to_owned(), values);
    }
    section.record_effective_value("params", params.into_effective_config());
}

fn read_interval_and_timeout(section: &mut Section<'_>, job: &mut JobConfig, global: &Global) {
    let interval = section.read_duration_or("scrape_interval", global.scrape_interval);
    let timeout = section.read_raw_duration("scrape_timeout");
    if timeout.is_some_and(|timeout| timeout > interval) {
        let message = format!(
            "scrape timeout greater than scrape interval for scrape config with job name {:?}",
            job.job_name
        );
        section.report_validation_error("scrape_timeout", message);
    }
    let timeout = timeout.unwrap_or_else(|| global.scrape_timeout.min(interval));
    section.put_effective_duration("scrape_timeout", timeout);
    (job.interval, job.timeout) = (duration_from_ms(interval), duration_from_ms(timeout));
}

/// Reads the name validation scheme and the escaping scheme, whose default depends on the
/// validation scheme.
fn read_validation_and_escaping_schemes(
    section: &mut Section<'_>,
    job: &mut JobConfig,
    global: &Global,
) {
    let job_scheme = read_name_validation_scheme(section);
    job.name_scheme = job_scheme.unwrap_or(global.name_scheme);
    section.record_effective_value(
        "metric_name_validation_scheme",
        EffectiveValue::Text(validation_scheme_name(job.name_scheme).into()),
    );

    let default_escaping = |scheme| match scheme {
        NameScheme::Utf8 => Escaping::AllowUtf8,
        NameScheme::Legacy => Escaping::Underscores,
    };
    let is_escaping_set = section.has_value("metric_name_escaping_scheme");
    job.escaping = match (read_escaping_scheme(section), job_scheme) {
        (Some(escaping), _) => escaping,
        (None, Some(job_scheme)) => default_escaping(job_scheme),
        (None, None) => global
            .escaping
            .unwrap_or(default_escaping(global.name_scheme)),
    };
    if !is_escaping_set {
        section.record_effective_value(
            "metric_name_escaping_scheme",
            EffectiveValue::Text(job.escaping.as_str().into()),
        );
    }

    if job.escaping == Escaping::AllowUtf8 && job.name_scheme == NameScheme::Legacy {
        let message = "utf8 metric names requested but validation scheme is not set to UTF8";
        section.report_validation_error("metric_name_escaping_scheme", message);
    }
}

/// Validates a job's static targets for `isobar check config`.
pub(crate) fn validate_static_scrape_targets(job: &JobConfig) -> Result<(), String> {
    for source in &job.discovery {
        if let discovery::Discovery::Static(groups) = source {
            sd::validate_target_groups(groups, job)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_variables_expand_as_in_go() {
        let env = |name: &str| (name == "HOST").then(|| "n1".to_owned());
        for (text, want) in [
            ("$HOST", "n1"),
            ("a${HOST}b", "an1b"),
            ("$$HOST", "$HOST"),
            ("$NONE-x", "-x"),
            ("5$", "5$"),
            ("$-", "$-"),
        ] {
            assert_eq!(expand_env_variables(text, &env).0, want, "{text}");
        }

        assert_eq!(
            expand_env_variables("${NONE} $HOST ${}", &env).1,
            ["NONE", ""]
        );
    }
}

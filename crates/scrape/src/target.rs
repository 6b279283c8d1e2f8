//! Builds a scrape target from a discovered address: default labels, relabelling, validation and
//! the scrape URL.
//!
//! Source: upstream `scrape/target.go` (`PopulateDiscoveredLabels`, `PopulateLabels`,
//! `Target.URL`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use discovery::{
    GroupLabels, TargetGroup, check_target_address, is_loopback_address, is_loopback_host,
};
use formats::protobuf::HistogramOptions;
use http_client::{
    MASK, Redactor, is_secret_parameter, is_secret_url_parameter_label, redact_url, redact_urls,
    redacted_address,
};
use model::percent::{AsciiSet, NOT_UNRESERVED, percent_encode_set, query_escape};
use model::relabel::apply_relabel_rules;
use model::time::{format_duration, parse_duration};
use model::{Labels, LabelsBuilder};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::JobConfig;

const ADDRESS: &str = "__address__";
const SCHEME: &str = "__scheme__";
const METRICS_PATH: &str = "__metrics_path__";
const INTERVAL: &str = "__scrape_interval__";
const TIMEOUT: &str = "__scrape_timeout__";
const PARAM_PREFIX: &str = "__param_";
const META_PREFIX: &str = "__meta_";
const INSTANCE: &str = "instance";
const UNIX_SOCKET: &str = "__unix_socket__";
const CONVERT: &str = "__convert_classic_histograms_to_nhcb__";
const KEEP_CLASSIC: &str = "__always_scrape_classic_histograms__";
const NATIVE: &str = "__scrape_native_histograms__";
const BOOL_LABELS: [(&str, &str); 3] = [
    (CONVERT, "convert classic histograms to nhcb"),
    (KEEP_CLASSIC, "always scrape classic histograms"),
    (NATIVE, "scrape native histograms"),
];

/// A scrape target: its identity, URL and scrape settings.
#[derive(Debug)]
pub(crate) struct Target {
    /// The labels added to the target's series: those after relabelling that do not start with
    /// `__`.
    pub(crate) labels: Labels,
    /// Identifies the target within its job: a hash of the URL and all labels after relabelling.
    pub(crate) key: u64,
    /// Identifies the target for staleness tracking ([`model::seam::ScrapeMark`]). It is a hash
    /// like `key`, but without the scrape interval and timeout, and with the job's name. It is the
    /// same on every node.
    pub(crate) id: u64,
    /// Whether this is a loopback target whose labels identify the node, so that each node scrapes
    /// its own.
    pub(crate) is_node_local: bool,
    /// The scrape URL.
    pub(crate) url: String,
    /// The time between two scrapes of the target.
    pub(crate) interval: Duration,
    /// The timeout of one scrape.
    pub(crate) timeout: Duration,
    /// The forms in which the target's histograms are ingested, as set by its labels.
    pub(crate) histograms: HistogramOptions,
    /// The reason why the target cannot be scraped at all, if any.
    pub(crate) unsupported_reason: Option<String>,
    /// The labels before relabelling, for the targets page. A later discovery may change them.
    pub(crate) discovered: Mutex<Labels>,
}

/// The result of relabelling one address of a target group.
pub(crate) enum RelabelOutcome {
    /// Relabelling kept the target.
    Kept(Arc<Target>),
    /// Relabelling dropped the target. Contains its discovered labels.
    Dropped(Labels),
}

/// Builds the targets of `group` for `job`. Each invalid address yields an error message.
pub(crate) fn build_scrape_targets_from_group(
    group: &TargetGroup,
    job: &JobConfig,
) -> Vec<Result<RelabelOutcome, String>> {
    let mut outcomes = Vec::with_capacity(group.targets.len());
    for (i, address) in group.targets.iter().enumerate() {
        let outcome = build_scrape_target(address, &group.labels, job);
        outcomes.push(outcome.map_err(|e| format!("instance {i} in group {}: {e}", group.source)));
    }
    outcomes
}

/// Builds a saved target, or this node's version of another node's loopback target, from its labels
/// before relabelling. Returns `None` if the target is dropped or invalid.
pub(crate) fn rebuild_target_from_discovered_labels(
    discovered: &Labels,
    job: &JobConfig,
) -> Option<Arc<Target>> {
    let group = discovered
        .iter()
        .filter(|(name, _)| *name != ADDRESS)
        .collect();
    match build_scrape_target(discovered.get(ADDRESS)?, &group, job) {
        Ok(RelabelOutcome::Kept(target)) => Some(target),
        Ok(RelabelOutcome::Dropped(_)) | Err(_) => None,
    }
}

fn build_scrape_target(
    address: &str,
    group: &GroupLabels,
    job: &JobConfig,
) -> Result<RelabelOutcome, String> {
    let (discovered, labels) = build_and_relabel_target_labels(address, group, job)?;
    match labels {
        None => Ok(RelabelOutcome::Dropped(discovered)),
        Some(labels) => Target::new(&labels, discovered, job)
            .map(|target| RelabelOutcome::Kept(Arc::new(target))),
    }
}

/// Returns the labels of a discovered address before and after relabelling (`None` if it is
/// dropped). Fails for targets that upstream rejects.
pub fn build_and_relabel_target_labels(
    address: &str,
    group: &GroupLabels,
    job: &JobConfig,
) -> Result<(Labels, Option<Labels>), String> {
    let mut builder = target_labels_before_relabelling(address, group, job);
    let discovered = builder.build().map_err(|e| e.to_string())?;
    if !apply_relabel_rules(&job.relabel, &mut builder) {
        return Ok((discovered, None));
    }

    let address = builder.get(ADDRESS).unwrap_or("").to_owned();
    check_target_address(&address)?;
    let interval = parse_positive_duration(builder.get(INTERVAL).unwrap_or(""), "interval")?;
    let timeout = parse_positive_duration(builder.get(TIMEOUT).unwrap_or(""), "timeout")?;
    if timeout > interval {
        let text = |name| builder.get(name).unwrap_or("").to_owned();
        return Err(format!(
            "scrape timeout cannot be greater than scrape interval ({:?} > {:?})",
            text(TIMEOUT),
            text(INTERVAL)
        ));
    }

    for (name, description) in BOOL_LABELS {
        if let Some(value) = builder.get(name)
            && !is_go_bool(value)
        {
            return Err(format!(
                "error parsing {description}: strconv.ParseBool: parsing {value:?}: invalid syntax"
            ));
        }
    }

    let meta: Vec<String> = builder
        .pairs()
        .map(|(name, _)| name)
        .filter(|n| n.starts_with(META_PREFIX))
        .map(str::to_owned)
        .collect();
    for name in meta {
        builder.remove(&name);
    }

    if builder.get(INSTANCE).is_none() {
        builder.set(
            INSTANCE,
            &default_instance_label(&address, job.loopback_name.as_deref()),
        );
    }
    builder
        .build()
        .map(|labels| (discovered, Some(labels)))
        .map_err(|e| e.to_string())
}

/// Returns the default `instance` label: the address, with a loopback host replaced by the node's
/// name.
fn default_instance_label(address: &str, node: Option<&str>) -> String {
    let Some(node) = node else {
        return address.to_owned();
    };
    match address.rsplit_once(':') {
        _ if is_loopback_host(address) => node.to_owned(),
        Some((host, port)) if is_loopback_host(host) => format!("{node}:{port}"),
        _ => address.to_owned(),
    }
}

fn target_labels_before_relabelling(
    address: &str,
    group: &GroupLabels,
    job: &JobConfig,
) -> LabelsBuilder {
    let mut builder = LabelsBuilder::new();
    for (name, value) in group {
        builder.set(name, value);
    }
    builder.set(ADDRESS, address);

    let duration = |d: Duration| format_duration(i64::try_from(d.as_millis()).unwrap_or(i64::MAX));
    let mut set_default = |name: &str, value: &str| {
        if builder.get(name).is_none() {
            builder.set(name, value);
        }
    };
    set_default("job", &job.job_name);
    set_default(INTERVAL, &duration(job.interval));
    set_default(TIMEOUT, &duration(job.timeout));
    set_default(METRICS_PATH, &job.metrics_path);
    set_default(SCHEME, &job.scheme);

    let flags = [
        job.convert_classic_histograms,
        job.always_scrape_classic_histograms,
        job.scrape_native_histograms,
    ];
    for ((name, _), flag) in BOOL_LABELS.iter().zip(flags) {
        set_default(name, if flag { "true" } else { "false" });
    }
    for (name, values) in &job.params {
        if let Some(first) = values.first() {
            set_default(&format!("{PARAM_PREFIX}{name}"), first);
        }
    }
    builder
}

fn parse_positive_duration(text: &str, setting_name: &str) -> Result<i64, String> {
    match parse_duration(text) {
        Err(error) => Err(format!("error parsing scrape {setting_name}: {error}")),
        Ok(0) => Err(format!("scrape {setting_name} cannot be 0")),
        Ok(ms) => Ok(ms),
    }
}

fn is_go_bool(text: &str) -> bool {
    matches!(
        text,
        "1" | "t" | "T" | "TRUE" | "true" | "True" | "0" | "f" | "F" | "FALSE" | "false" | "False"
    )
}

/// Returns whether a boolean label is true. [`build_and_relabel_target_labels`] has validated its
/// value.
fn is_label_true(labels: &Labels, name: &str) -> bool {
    labels
        .get(name)
        .is_some_and(|text| matches!(text, "1" | "t" | "T" | "TRUE" | "true" | "True"))
}

/// Returns the labels for display, with secrets in URLs, parameters and addresses redacted.
pub(crate) fn redact_secrets_in_labels(labels: &Labels) -> Labels {
    let redacted = labels.iter().map(|(name, value)| match name {
        ADDRESS => (name, redacted_address(value)),
        "__meta_url" => (name, redact_url(value).into()),
        _ if is_secret_url_parameter_label(name) => (name, MASK.into()),
        _ => (name, redact_urls(value)),
    });
    match labels
        .iter()
        .any(|(name, value)| is_secret_url_parameter_label(name) || value.contains(['@', '%', '?']))
    {
        true => Labels::from_pairs(redacted).unwrap_or_else(|_| Labels::empty()),
        false => labels.clone(),
    }
}

impl Target {
    /// Returns the scrape URL with its secrets redacted.
    pub(crate) fn redacted_url(&self) -> String {
        redact_urls(&self.url).into_owned()
    }

    /// Removes the scrape URL's secrets from `error`. A parser error quotes the response body,
    /// which may contain those secrets.
    pub(crate) fn redact_error(&self, error: &str, job: &JobConfig) -> String {
        let mut redactor = Redactor::new([], &job.http);
        let pairs = self
            .url
            .split(['?', '&'])
            .skip(1)
            .filter_map(|pair| pair.split_once('='));
        pairs
            .filter(|(name, _)| is_secret_parameter(name))
            .for_each(|(_, value)| redactor.add_secret(value));
        redactor.redact_secrets(&redact_urls(error))
    }

    fn new(labels: &Labels, discovered: Labels, job: &JobConfig) -> Result<Self, String> {
        let url = build_scrape_url(labels, &job.params);
        let duration = |name| -> Result<Duration, String> {
            let ms = parse_positive_duration(labels.get(name).unwrap_or(""), name)?;
            Ok(Duration::from_millis(ms.unsigned_abs()))
        };

        let scheme = labels.get(SCHEME).unwrap_or("");
        let unsupported_reason = if labels.get(UNIX_SOCKET).is_some() {
            Some("scraping over unix domain sockets is not supported yet".to_owned())
        } else if scheme != "http" && scheme != "https" {
            Some(format!("unsupported protocol scheme {scheme:?}"))
        } else {
            None
        };

        let hash = |labels: &Labels, job: &str| {
            let mut bytes = labels.as_bytes().to_vec();
            for part in [url.as_str(), job] {
                bytes.push(0xff);
                bytes.extend_from_slice(part.as_bytes());
            }
            xxh3_64(&bytes)
        };
        let address = labels.get(ADDRESS).unwrap_or("");
        let default_instance = default_instance_label(address, job.loopback_name.as_deref());
        let without_timing =
            labels.filter_labels_by_name(|name| name != INTERVAL && name != TIMEOUT);

        Ok(Self {
            key: hash(labels, ""),
            id: hash(&without_timing, &job.job_name),
            labels: labels.filter_labels_by_name(|name| !name.starts_with("__")),
            is_node_local: job.own
                || is_loopback_address(address) && labels.get(INSTANCE) == Some(&default_instance),
            interval: duration(INTERVAL)?,
            timeout: duration(TIMEOUT)?,
            url,
            histograms: HistogramOptions {
                native: is_label_true(labels, NATIVE),
                keep_classic: is_label_true(labels, KEEP_CLASSIC),
                convert: is_label_true(labels, CONVERT),
            },
            unsupported_reason,
            discovered: Mutex::new(discovered),
        })
    }
}

/// Builds the scrape URL from a target's labels and the job's parameters, formatted like Go's
/// `url.URL`.
fn build_scrape_url(labels: &Labels, params: &BTreeMap<String, Vec<String>>) -> String {
    let mut params: BTreeMap<&str, Vec<&str>> = params
        .iter()
        .map(|(name, values)| (name.as_str(), values.iter().map(String::as_str).collect()))
        .collect();
    for (name, value) in labels {
        let Some(name) = name.strip_prefix(PARAM_PREFIX) else {
            continue;
        };
        let values = params.entry(name).or_default();
        match values.first_mut() {
            Some(first) => *first = value,
            None => values.push(value),
        }
    }

    let get = |name| labels.get(name).unwrap_or("");
    let path = get(METRICS_PATH);
    let slash = if path.is_empty() || path.starts_with('/') {
        ""
    } else {
        "/"
    };
    let mut url = format!(
        "{}://{}{slash}{}",
        get(SCHEME),
        get(ADDRESS),
        escape_url_path(path)
    );

    let mut separator = '?';
    for (name, values) in &params {
        for value in values {
            url.push(separator);
            separator = '&';
            for (i, part) in [name, value].into_iter().enumerate() {
                if i > 0 {
                    url.push('=');
                }
                url.push_str(&query_escape(part));
            }
        }
    }
    url
}

/// Escapes the path of a URL as Go's `net/url` does.
fn escape_url_path(path: &str) -> String {
    const ESCAPED: &AsciiSet = &NOT_UNRESERVED
        .remove(b'$')
        .remove(b'&')
        .remove(b'+')
        .remove(b',')
        .remove(b'/')
        .remove(b':')
        .remove(b';')
        .remove(b'=')
        .remove(b'@');
    percent_encode_set(path, ESCAPED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::relabel::{NameScheme, RelabelConfig, Rule};

    fn build_test_scrape_job_config(configure: impl FnOnce(&mut JobConfig)) -> JobConfig {
        let mut job = JobConfig::new("node");
        configure(&mut job);
        job
    }

    fn build_replace_relabel_rule(
        source: &str,
        regex: &str,
        target: &str,
        replacement: &str,
    ) -> Rule {
        let config = RelabelConfig {
            source_labels: vec![source.into()],
            regex: regex.into(),
            target_label: target.into(),
            replacement: replacement.into(),
            ..RelabelConfig::default()
        };
        Rule::new(config, NameScheme::Utf8).unwrap()
    }

    /// Asserts that `address` yields `want`: the target's `url labels`, `dropped`, or the error.
    fn assert_address_yields_scrape_target(
        job: &JobConfig,
        address: &str,
        group: &[(&str, &str)],
        want: &str,
    ) {
        let labels = group
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        let group = TargetGroup {
            targets: vec![address.into()],
            labels,
            source: "0".into(),
        };
        let got = match build_scrape_targets_from_group(&group, job).remove(0) {
            Ok(RelabelOutcome::Kept(target)) => {
                let pairs: Vec<String> = target
                    .labels
                    .iter()
                    .map(|(n, v)| format!("{n}={v}"))
                    .collect();
                format!("{} {}", target.url, pairs.join(","))
            }
            Ok(RelabelOutcome::Dropped(_)) => "dropped".into(),
            Err(error) => error,
        };
        assert_eq!(got, want);
    }

    #[test]
    fn target_gets_default_url_and_labels() {
        assert_address_yields_scrape_target(
            &build_test_scrape_job_config(|_| ()),
            "a:80",
            &[("env", "prod")],
            "http://a:80/metrics env=prod,instance=a:80,job=node",
        );
    }

    #[test]
    fn loopback_target_gets_node_name_as_instance() {
        let job = build_test_scrape_job_config(|job| job.loopback_name = Some("n1".into()));
        assert_address_yields_scrape_target(
            &job,
            "localhost:80",
            &[],
            "http://localhost:80/metrics instance=n1:80,job=node",
        );
        assert_address_yields_scrape_target(
            &job,
            "[::1]:80",
            &[],
            "http://[::1]:80/metrics instance=n1:80,job=node",
        );
        assert_address_yields_scrape_target(
            &job,
            "127.0.0.1",
            &[],
            "http://127.0.0.1/metrics instance=n1,job=node",
        );
        assert_address_yields_scrape_target(
            &job,
            "localhost:80",
            &[("instance", "x")],
            "http://localhost:80/metrics instance=x,job=node",
        );
        assert_address_yields_scrape_target(
            &job,
            "a:80",
            &[],
            "http://a:80/metrics instance=a:80,job=node",
        );
    }

    #[test]
    fn relabelling_sets_scrape_url_scheme_path_parameters_and_instance() {
        let job = build_test_scrape_job_config(|job| {
            job.params = BTreeMap::from([
                ("module".into(), vec!["http_2xx".into(), "b c".into()]),
                ("x".into(), vec!["1".into()]),
            ]);
            job.relabel = vec![
                build_replace_relabel_rule(
                    "__address__",
                    "(.*)",
                    "__param_target",
                    "https://$1/?q=1",
                ),
                build_replace_relabel_rule("__param_target", "(.*)", "instance", "$1"),
                build_replace_relabel_rule("nothing", "(.*)", "__address__", "prober:9115"),
                build_replace_relabel_rule("nothing", "(.*)", "__metrics_path__", "/probe me"),
                build_replace_relabel_rule("nothing", "(.*)", "__scheme__", "https"),
            ];
        });

        assert_address_yields_scrape_target(
            &job,
            "example.org",
            &[("__meta_x", "1"), ("job", "own")],
            "https://prober:9115/probe%20me?module=http_2xx&module=b+c&target=https%3A%2F%2Fexample.org%2F%3Fq%3D1&x=1 \
             instance=https://example.org/?q=1,job=own",
        );
    }

    #[test]
    fn invalid_or_dropped_addresses_yield_no_target() {
        let plain = build_test_scrape_job_config(|_| ());
        assert_address_yields_scrape_target(
            &plain,
            "http://a/metrics",
            &[],
            "instance 0 in group 0: \"http://a/metrics\" is not a valid hostname",
        );
        assert_address_yields_scrape_target(&plain, "", &[], "instance 0 in group 0: no address");

        let interval = ("__scrape_interval__", "5s");
        assert_address_yields_scrape_target(
            &plain,
            "a",
            &[interval],
            "instance 0 in group 0: scrape timeout cannot be greater than scrape interval (\"10s\" > \"5s\")",
        );
        assert_address_yields_scrape_target(
            &plain,
            "a",
            &[("__scrape_timeout__", "0")],
            "instance 0 in group 0: scrape timeout cannot be 0",
        );

        let drop = build_test_scrape_job_config(|job| {
            job.relabel = vec![
                Rule::new(
                    RelabelConfig {
                        regex: "".into(),
                        action: model::relabel::Action::Drop,
                        ..RelabelConfig::default()
                    },
                    NameScheme::Utf8,
                )
                .unwrap(),
            ];
        });
        assert_address_yields_scrape_target(&drop, "a", &[], "dropped");
    }

    #[test]
    fn new_scrape_interval_changes_a_targets_key_but_keeps_its_staleness_tracking_id() {
        let build = |interval: &str, path: &str| {
            let group = TargetGroup {
                targets: vec!["a".into()],
                labels: GroupLabels::from_iter([
                    ("__scrape_interval__", interval),
                    ("__metrics_path__", path),
                ]),
                source: String::new(),
            };
            match build_scrape_targets_from_group(&group, &build_test_scrape_job_config(|_| ()))
                .remove(0)
            {
                Ok(RelabelOutcome::Kept(target)) => target,
                _ => panic!("expected relabelling to keep the target"),
            }
        };

        let a = build("30s", "/m");
        let b = build("1m", "/m");
        let c = build("30s", "/n");
        assert!(a.key != b.key && a.id == b.id);
        assert!(a.key != c.key && a.id != c.id);
        assert_eq!(
            (b.interval, b.timeout),
            (Duration::from_secs(60), Duration::from_secs(10))
        );
    }
}

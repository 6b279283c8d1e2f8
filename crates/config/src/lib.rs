//! The configuration file: upstream's `prometheus.yml`, unchanged, plus the `isobar:` block.
//!
//! [`load_config_file`] parses the text into a tree with positions (`golang::yaml`), reads it in
//! typed sections (`section`), and applies defaults and inheritance. It returns plain values for
//! the other crates, and the effective configuration as YAML with secrets masked. Unknown keys are
//! errors; known keys that have no effect are listed as inactive.
//!
//! [`flags`] defines the flags of a node, and [`alertmanager`] loads `alertmanager.yml`. This crate
//! does not apply a configuration. [`backup`] loads backup destinations, and `operator` adds the
//! jobs, rules and routes of Prometheus Operator objects to a loaded configuration.

mod aggregation;
mod alerting;
mod alerting_and_remote_read;
pub mod alertmanager;
pub mod backup;
mod built_in_alerts;
mod cloud_auth;
mod cold_storage;
mod effective;
mod engine;
pub mod features;
mod federation;
pub mod flags;
mod http;
mod isobar;
mod limits;
mod operator;
mod paging;
mod relabel;
mod remote_write;
mod rule_files;
mod scrape_job;
mod sd_configs;
mod section;
mod slo_files;
mod sources;
mod ui;
mod watch;
mod web;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use discovery::kubernetes::{Access, ObjectFilter};
use discovery::{Discovery, TargetGroup};
use http_client::{ClientError, HttpConfig, RequestClient};
use model::seam::SystemClock;
use scrape::JobConfig;

pub use ::operator::ObjectsVersion;
pub use built_in_alerts::BuiltInAlerts;
pub use engine::{FileRetention, Storage};
pub use federation::validate_query_frontend_config;
pub use isobar::{Isobar, RetentionRule};
pub use operator::parse_namespaced_name;
pub use paging::PagingMismatch;
pub use remote_write::RemoteWrite;
use ruler::notifier::AlertingSection;
pub use scrape_job::Global;
pub use section::Problem;
pub use slo_files::slo_file_warnings;
pub use sources::ConfigSources;
pub use ui::{DashboardConfigMaps, UiConfig};
pub use watch::{config_fingerprint, reload_config_on_change};
pub use web::{load_web_config, web_config_files};

use effective::EffectiveValue;
use features::FeatureDefaults;
use section::{Reader, Section, parse_yaml};

/// The maximum size of a configuration file in bytes.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The problems that make a configuration file invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The path of the file, as the caller specified it.
    pub file: String,
    /// The problems found in the configuration file, in file order where they have a position.
    /// Never empty.
    pub problems: Vec<Problem>,
}

impl ConfigError {
    fn without_line_position(file: &str, message: impl Into<String>) -> Self {
        Self {
            file: file.to_owned(),
            problems: vec![Problem {
                line: 0,
                column: 0,
                message: message.into(),
            }],
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            let newline = if i > 0 { "\n" } else { "" };
            match problem.line {
                0 => write!(f, "{newline}{}: {}", self.file, problem.message)?,
                line => write!(
                    f,
                    "{newline}{}:{line}:{}: {}",
                    self.file, problem.column, problem.message
                )?,
            }
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}

/// A validated configuration with defaults filled in.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The configuration of the scraper.
    pub scrape: scrape::Config,
    /// The settings of the configuration file's `global` section.
    pub global: Global,
    /// The glob patterns under `rule_files`, resolved against the configuration file's directory.
    pub rule_files: Vec<String>,
    /// Rule files that do not exist on disk, as (title, text) pairs.
    pub rule_texts: Vec<(String, String)>,
    /// Configuration fragments whose routes, receivers and other entries are added to the
    /// Alertmanager configuration.
    pub alerting_parts: Vec<String>,
    /// Whether Prometheus Operator objects belong to the configuration, but are not all known.
    pub lacks_operator_objects: bool,
    /// The version of those objects that the node has, if it has all.
    pub operator_objects_version: Option<ObjectsVersion>,
    /// The settings of the configuration file's `alerting` section.
    pub alerting: AlertingSection,
    /// The endpoints in the configuration file's `remote_write` section.
    pub remote_write: Vec<RemoteWrite>,
    /// The settings of the configuration file's `storage` section.
    pub storage: Storage,
    /// The settings of the configuration file's `otlp` section. The OTLP lookback is set by a flag
    /// instead.
    pub otlp: api::OtlpSettings,
    /// The Isobar-specific settings in the configuration file's `isobar` block.
    pub isobar: Isobar,
    /// Keys that were accepted but have no effect, in file order and without duplicates.
    pub inactive_keys: Vec<String>,
    /// Warnings about accepted settings that are probably mistakes, with file and line.
    pub warnings: Vec<String>,
    /// Settings that Prometheus supports and Isobar does not, with file, line and column.
    pub unsupported: Vec<String>,
    /// The files that the configuration refers to, as (purpose, path) pairs.
    pub files: Vec<(&'static str, PathBuf)>,
    /// The files that the configuration was loaded from. Rule files and `alertmanager.yml` are read
    /// through this cache too.
    pub sources: ConfigSources,
    /// The rule groups of the SLOs defined by Kubernetes objects, by SLO id.
    slo_objects: BTreeMap<String, ruler::Group>,
    effective: EffectiveValue,
    /// The effective configuration as YAML, rendered on first use.
    yaml: OnceLock<String>,
    /// The effective configuration of each job, secrets masked.
    job_yaml: BTreeMap<String, String>,
}

impl LoadedConfig {
    /// Returns the effective configuration of job `name`, with secrets masked.
    pub fn scrape_job_yaml(&self, name: &str) -> Option<&str> {
        self.job_yaml.get(name).map(String::as_str)
    }

    /// Adds the scrape jobs in `text`, or none of them if any is invalid. `title` names the text in
    /// messages. In-cluster Kubernetes discovery of these jobs uses `access` to reach the API
    /// server.
    ///
    /// # Errors
    /// Returns all problems in one message.
    pub fn add_jobs(
        &mut self,
        title: &str,
        text: &str,
        access: &Access,
        env: Env<'_>,
    ) -> Result<(), String> {
        let tree = parse_yaml(text).map_err(|problem| problem.message)?;
        let reader = Reader::new(Path::new(""), env);
        let mut top = Section::new(&reader, &tree, "");
        let mut jobs = Vec::new();
        let mut job_yaml = BTreeMap::new();
        read_scrape_configs(&mut top, &self.global, &mut jobs, &mut job_yaml, title);
        let added = top.into_effective_config();

        let mut errors = reader.take_unsupported_messages();
        let (problems, inactive_keys, _) = reader.into_diagnostics_and_files();
        errors.extend(problems.into_iter().map(|problem| problem.message));
        let duplicates = job_yaml
            .keys()
            .filter(|name| self.job_yaml.contains_key(*name));
        errors.extend(duplicates.map(|name| format!("another job is already named {name:?}")));
        if errors.is_empty() {
            errors.extend(jobs.iter().flat_map(find_scrape_job_http_client_errors));
        }
        if !errors.is_empty() {
            return Err(errors.join("; "));
        }

        for job in &mut jobs {
            for source in &mut job.discovery {
                if let Discovery::Kubernetes(kubernetes) = source {
                    kubernetes.filter =
                        ObjectFilter::from_relabel_rules(kubernetes.role, &job.relabel);
                    if matches!(kubernetes.access, Access::InCluster { .. }) {
                        kubernetes.access = access.clone();
                    }
                }
            }
        }

        self.inactive_keys.extend(inactive_keys);
        self.scrape.jobs.extend(jobs);
        self.job_yaml.extend(job_yaml);
        self.effective.append_lists(added);
        self.yaml.take();
        Ok(())
    }

    /// Returns the effective configuration, with defaults filled in and secrets masked.
    pub fn to_yaml(&self) -> &str {
        self.yaml.get_or_init(|| self.effective.to_yaml())
    }
}

/// Looks up an environment variable, for `external_labels` and `proxy_from_environment`.
pub type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Loads the configuration file `path` and the files listed in its `scrape_config_files`.
pub fn load_config_file(path: &Path, env: Env<'_>) -> Result<LoadedConfig, ConfigError> {
    load_config_using_cached_files(
        ConfigSources::default(),
        path,
        env,
        FeatureDefaults::default(),
    )
}

/// Loads the configuration like [`load_config_file`], but takes files that are cached in `sources`
/// from there instead of from disk, and applies the `defaults` of feature flags.
pub fn load_config_using_cached_files(
    sources: ConfigSources,
    path: &Path,
    env: Env<'_>,
    defaults: FeatureDefaults,
) -> Result<LoadedConfig, ConfigError> {
    let file = path.to_string_lossy();
    let text = sources
        .read_file_cached(path, read_text_file)
        .map_err(|message| ConfigError::without_line_position(&file, message))?;
    let (mut loaded, patterns) = parse_main_config_file(
        &text,
        &file,
        path.parent().unwrap_or(Path::new("")),
        env,
        defaults,
    )?;
    loaded.sources = sources;
    patterns
        .iter()
        .try_for_each(|pattern| load_scrape_config_files(pattern, &file, &mut loaded, env))?;
    loaded
        .keep_service_account_token_from_targets()
        .map_err(|message| ConfigError::without_line_position(&file, message))?;
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    Ok(loaded)
}

/// Loads the text of a configuration file called `file`; relative paths in it are relative to
/// `dir`.
pub fn load_config_from_str(
    text: &str,
    file: &str,
    dir: &Path,
    env: Env<'_>,
) -> Result<LoadedConfig, ConfigError> {
    let mut loaded = parse_main_config_file(text, file, dir, env, FeatureDefaults::default())?;
    let patterns = loaded.1;
    for pattern in patterns {
        load_scrape_config_files(&pattern, file, &mut loaded.0, env)?;
    }
    (loaded.0.keep_service_account_token_from_targets())
        .map_err(|message| ConfigError::without_line_position(file, message))?;
    Ok(loaded.0)
}

/// Loads a standalone HTTP client configuration (`http_config` of alertmanager.yml). Relative paths
/// are resolved against `dir`.
pub fn load_http_client(text: &str, dir: &Path, env: Env<'_>) -> Result<HttpConfig, ConfigError> {
    load_standalone_yaml_mapping(text, "http_config", dir, env, |section| {
        http::read_http_client_config(section, true)
    })
}

/// Parses a standalone YAML mapping that is not part of `prometheus.yml`, and reads it with `read`.
/// `name` identifies the mapping in messages. Logs the keys that have no effect.
fn load_standalone_yaml_mapping<T>(
    text: &str,
    name: &str,
    dir: &Path,
    env: Env<'_>,
    read: impl FnOnce(&mut Section<'_>) -> T,
) -> Result<T, ConfigError> {
    let (value, inactive_keys) = read_standalone_yaml_mapping(text, name, dir, env, read)?;
    for key in inactive_keys {
        tracing::warn!(block = name, key, "this key has no effect");
    }
    Ok(value)
}

/// Like [`load_standalone_yaml_mapping`], but returns the keys that have no effect.
fn read_standalone_yaml_mapping<T>(
    text: &str,
    name: &str,
    dir: &Path,
    env: Env<'_>,
    read: impl FnOnce(&mut Section<'_>) -> T,
) -> Result<(T, Vec<String>), ConfigError> {
    let error = |problems| ConfigError {
        file: name.to_owned(),
        problems,
    };
    let tree = parse_yaml(text).map_err(|problem| error(vec![problem]))?;
    let reader = Reader::new(dir, env);
    let mut section = Section::new(&reader, &tree, "");
    let value = read(&mut section);
    section.into_effective_config();

    let (problems, inactive_keys, _) = reader.into_diagnostics_and_files();
    if problems.is_empty() {
        Ok((value, inactive_keys))
    } else {
        Err(error(problems))
    }
}

/// Loads an HTTP client configuration from a separate file (`--http.config.file`).
pub fn load_http_client_file(path: &Path) -> Result<HttpConfig, ConfigError> {
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    let env = |name: &str| std::env::var(name).ok();
    let file = path.to_string_lossy().into_owned();
    let text = read_text_file(path)
        .map_err(|message| ConfigError::without_line_position(&file, message))?;
    load_http_client(&text, path.parent().unwrap_or(Path::new("")), &env)
        .map_err(|error| ConfigError { file, ..error })
}

/// Returns the configuration of a node without a configuration file: every 5 s the node scrapes
/// itself, at `scheme` and `port`. The metrics are collected in-process, so passwords and client
/// certificates of the web configuration do not matter.
pub fn builtin_config(
    scheme: &str,
    port: u16,
    defaults: FeatureDefaults,
) -> Result<LoadedConfig, ConfigError> {
    let scheme = if scheme == "http" {
        String::new()
    } else {
        format!("    scheme: {scheme}\n")
    };
    let text = format!(
        "global:\n  scrape_interval: 5s\n  scrape_timeout: 5s\nscrape_configs:\n  - job_name: isobar\n{scheme}    static_configs:\n      - targets: ['localhost:{port}']\n"
    );
    let (mut loaded, _) = parse_main_config_file(
        &text,
        "built-in configuration",
        Path::new(""),
        &|_| None,
        defaults,
    )?;
    for job in &mut loaded.scrape.jobs {
        job.own = true;
    }
    Ok(loaded)
}

/// Reads and decodes a user-written text file, such as a configuration file. Fails if it exceeds
/// `MAX_FILE_BYTES`.
pub fn read_text_file(path: &Path) -> Result<String, String> {
    let size = std::fs::metadata(path).map_err(|e| e.to_string())?.len();
    if size > MAX_FILE_BYTES {
        return Err(format!("has {size} bytes, more than {MAX_FILE_BYTES}"));
    }
    let bytes = std::fs::read(path).map_err(|e| e.to_string())?;
    model::text::decode_utf8_or_utf16_text(&bytes)
        .map(std::borrow::Cow::into_owned)
        .map_err(|e| e.to_string())
}

fn parse_main_config_file(
    text: &str,
    file: &str,
    dir: &Path,
    env: Env<'_>,
    defaults: FeatureDefaults,
) -> Result<(LoadedConfig, Vec<String>), ConfigError> {
    let error = |problems| ConfigError {
        file: file.to_owned(),
        problems,
    };
    let tree = parse_yaml(text).map_err(|problem| error(vec![problem]))?;
    let reader = Reader::new(dir, env);
    let mut top = Section::new(&reader, &tree, "");

    let global = scrape_job::read_global_section(&mut top, env, defaults);
    engine::read_runtime_section(&mut top);
    let rule_files = read_file_globs_from_config(&mut top, "rule_files", "rule");
    let scrape_config_patterns =
        read_file_globs_from_config(&mut top, "scrape_config_files", "scrape config");
    let mut jobs = Vec::new();
    let mut job_yaml = BTreeMap::new();
    read_scrape_configs(&mut top, &global, &mut jobs, &mut job_yaml, file);

    let storage = engine::read_storage_section(&mut top);
    let alerting = alerting_and_remote_read::read_alerting_remote_read_and_tracing(
        &mut top,
        global.name_validation_scheme(),
    );
    let remote_write = remote_write::read_remote_write(&mut top, &global);
    let otlp = engine::read_otlp_section(&mut top, global.name_validation_scheme());
    let mut isobar = isobar::read_isobar_block(&mut top);
    isobar.ui.scrape_interval = global.scrape_interval;
    let effective = top.into_effective_config();

    let warnings = reader.take_warnings();
    let unsupported = reader
        .take_unsupported_messages()
        .iter()
        .map(|entry| format!("{file}:{entry}"))
        .collect();
    let (mut problems, mut inactive_keys, files) = reader.into_diagnostics_and_files();
    if !problems.is_empty() {
        problems.sort_by_key(|p| (p.line, p.column));
        return Err(error(problems));
    }

    let mut seen = std::collections::BTreeSet::new();
    inactive_keys.retain(|entry| seen.insert(entry.clone()));
    let scrape = scrape::Config { jobs };
    let second_document = golang::yaml::first_yaml_document_text(text).1;
    let second_document = second_document
        .map(|line| format!("line {line}: another document begins; only the first one is read"));
    let warnings: Vec<String> = warnings
        .into_iter()
        .chain(second_document)
        .map(|warning| format!("{file}: {warning}"))
        .collect();

    let loaded = LoadedConfig {
        scrape,
        global,
        rule_files,
        rule_texts: Vec::new(),
        slo_objects: BTreeMap::new(),
        alerting_parts: Vec::new(),
        lacks_operator_objects: false,
        operator_objects_version: None,
        alerting,
        remote_write,
        storage,
        otlp,
        isobar,
        inactive_keys,
        warnings,
        unsupported,
        files,
        sources: ConfigSources::default(),
        effective,
        yaml: OnceLock::new(),
        job_yaml,
    };
    Ok((loaded, scrape_config_patterns))
}

fn read_scrape_configs(
    top: &mut Section<'_>,
    global: &Global,
    jobs: &mut Vec<JobConfig>,
    job_yaml: &mut BTreeMap<String, String>,
    file: &str,
) {
    let reader = top.reader;
    top.read_subsections(
        "scrape_configs",
        "empty or null scrape config section",
        |section| {
            let position = section.value_position("job_name");
            let (job, effective) = scrape_job::read_scrape_job(section, global);
            let Some(job) = job else { return effective };
            if jobs.iter().any(|other| other.job_name == job.job_name) {
                reader.report_validation_error(
                    position,
                    format!(
                        "found multiple scrape configs with job name {:?} in {file}",
                        job.job_name
                    ),
                );
            }

            job_yaml.insert(job.job_name.clone(), effective.to_yaml());
            jobs.push(job);
            effective
        },
    );
}

fn read_file_globs_from_config(top: &mut Section<'_>, key: &str, file_kind: &str) -> Vec<String> {
    let names = top.read_raw_text_list(key);
    if let Some(invalid) = names.iter().find(|name| {
        name.find('*')
            .is_some_and(|star| name[star..].contains('/'))
    }) {
        top.report_validation_error(key, format!("invalid {file_kind} file path {invalid:?}"));
    }
    let patterns: Vec<String> = names
        .iter()
        .map(|name| top.reader.resolve_path(name).to_string_lossy().into_owned())
        .collect();
    if !patterns.is_empty() {
        top.record_effective_value(key, EffectiveValue::from_string_list(&patterns));
    }
    patterns
}

/// Adds the scrape jobs of the files that match `pattern`.
fn load_scrape_config_files(
    pattern: &str,
    main: &str,
    loaded: &mut LoadedConfig,
    env: Env<'_>,
) -> Result<(), ConfigError> {
    let paths = loaded.sources.expand_glob_cached(pattern).map_err(|e| {
        ConfigError::without_line_position(
            main,
            format!("error retrieving scrape config files for {pattern:?}: {e}"),
        )
    })?;

    for path in paths {
        let file = path.to_string_lossy().into_owned();
        let text = loaded
            .sources
            .read_file_cached(&path, read_text_file)
            .map_err(|message| ConfigError::without_line_position(&file, message))?;
        let error = |problems| ConfigError {
            file: file.clone(),
            problems,
        };
        let tree = parse_yaml(&text).map_err(|problem| error(vec![problem]))?;

        let reader = Reader::new(path.parent().unwrap_or(Path::new("")), env);
        let mut top = Section::new(&reader, &tree, "");
        read_scrape_configs(
            &mut top,
            &loaded.global,
            &mut loaded.scrape.jobs,
            &mut loaded.job_yaml,
            &file,
        );
        top.into_effective_config();

        let warnings = reader.take_warnings();
        let unsupported = reader.take_unsupported_messages();
        let (problems, inactive_keys, files) = reader.into_diagnostics_and_files();
        if !problems.is_empty() {
            return Err(error(problems));
        }

        loaded.inactive_keys.extend(inactive_keys);
        loaded.warnings.extend(
            warnings
                .into_iter()
                .map(|warning| format!("{file}: {warning}")),
        );
        loaded
            .unsupported
            .extend(unsupported.iter().map(|entry| format!("{file}:{entry}")));
        loaded.files.extend(files);
    }
    Ok(())
}

/// Rejects settings that agent mode does not support, and requires a remote write endpoint. The
/// messages match Prometheus's.
pub fn check_agent_config(loaded: &LoadedConfig) -> Result<(), String> {
    let has_remote_read = loaded.inactive_keys.iter().any(|key| key == "remote_read");
    let forbidden_fields = [
        ("alerting", loaded.alerting != AlertingSection::default()),
        ("rule_files", !loaded.rule_files.is_empty()),
        ("remote_read", has_remote_read),
        ("isobar.slo_files", !loaded.isobar.slo_files.is_empty()),
        ("isobar.federation", !loaded.isobar.regions.is_empty()),
    ];
    if let Some((key, _)) = forbidden_fields.iter().find(|(_, is_set)| *is_set) {
        return Err(format!("field {key} is not allowed in agent mode"));
    }

    if loaded.remote_write.is_empty() {
        return Err("at least one remote_write target must be specified in agent mode".into());
    }
    Ok(())
}

/// Validates the static and file-discovered targets, and the certificates and proxies that jobs
/// use. Returns the problems, and warnings about missing discovery files.
pub fn validate_scrape_targets_and_http_clients(
    loaded: &LoadedConfig,
) -> (Vec<String>, Vec<String>) {
    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    for job in &loaded.scrape.jobs {
        problems.extend(scrape_job::validate_static_scrape_targets(job).err());
        problems.extend(find_scrape_job_http_client_errors(job));
        for source in &job.discovery {
            let Discovery::File { patterns, .. } = source else {
                continue;
            };
            for pattern in patterns {
                check_file_sd_targets(pattern, job, &mut problems, &mut warnings);
            }
        }
    }

    for endpoint in &loaded.remote_write {
        let url = &endpoint.settings.url;
        problems.extend(
            find_http_client_config_error(&endpoint.http)
                .map(|error| format!("remote_write to {url}: {error}")),
        );
    }
    (problems, warnings)
}

/// Returns the error that makes an HTTP client unusable, if any. Missing files are ignored, because
/// they are reported together with all other missing files.
fn find_http_client_config_error(http: &HttpConfig) -> Option<ClientError> {
    let error = RequestClient::new(http, "", Arc::new(SystemClock::new()))
        .check_config()
        .err()?;
    let is_missing = matches!(&error, ClientError::File { source, .. } if source.kind() == io::ErrorKind::NotFound);
    (!is_missing).then_some(error)
}

/// Returns the HTTP client errors that would fail a job's scrapes or discovery regardless of its
/// targets.
fn find_scrape_job_http_client_errors(job: &JobConfig) -> impl Iterator<Item = String> {
    let discovery_clients = job.discovery.iter().filter_map(Discovery::http_config);
    std::iter::once(&job.http)
        .chain(discovery_clients)
        .filter_map(|http| {
            Some(format!(
                "scrape job {:?}: {}",
                job.job_name,
                find_http_client_config_error(http)?
            ))
        })
}

fn check_file_sd_targets(
    pattern: &str,
    job: &JobConfig,
    problems: &mut Vec<String>,
    warnings: &mut Vec<String>,
) {
    match golang::glob::expand_file_glob(pattern) {
        Err(error) => problems.push(format!("checking SD file {pattern:?}: {error}")),
        Ok(paths) if paths.is_empty() => {
            let job = &job.job_name;
            warnings.push(format!(
                "file {pattern:?} for file_sd in scrape job {job:?} does not exist"
            ));
        }
        Ok(paths) => {
            for path in paths {
                let parsed: Result<Vec<TargetGroup>, _> = discovery::read_target_groups_file(&path);
                let checked = match parsed {
                    Ok(groups) => sd_configs::validate_target_groups(&groups, job),
                    Err(error) => Err(error.to_string()),
                };
                problems.extend(
                    checked
                        .err()
                        .map(|e| format!("checking SD file {:?}: {e}", path.display())),
                );
            }
        }
    }
}

#[cfg(test)]
mod job_fingerprint_tests;
#[cfg(test)]
mod tests;

//! The configuration file: upstream's `prometheus.yml`, unchanged, plus the `isobar:` block.
//!
//! [`load_file`] parses the text into a tree with positions (`golang::yaml`), reads it by typed sections (`section`), and
//! applies defaults and inheritance. It returns plain values for the crates, and the effective configuration as YAML with
//! secrets masked. Unknown keys are errors; known keys that have no effect are listed.
//!
//! [`flags`] has the flags of a node, and [`alertmanager`] loads `alertmanager.yml`. Not here: applying a configuration.

mod aggregation;
mod alerting;
pub mod alertmanager;
pub mod backup;
mod cloud_auth;
mod effective;
mod engine;
pub mod features;
mod federation;
pub mod flags;
mod http;
mod isobar;
mod limits;
mod operator;
mod outgoing;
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

use discovery::kubernetes::Access;
use discovery::{Discovery, TargetGroup};
use http_client::{ClientError, HttpConfig, RequestClient};
use model::seam::SystemClock;
use scrape::JobConfig;

pub use engine::{FileRetention, Storage};
pub use federation::check_frontend;
pub use isobar::{Isobar, RetentionRule};
pub use operator::OperatorConfig;
pub use remote_write::RemoteWrite;
use ruler::notifier::AlertingSection;
pub use scrape_job::Global;
pub use section::Problem;
pub use slo_files::slo_file_warnings;
pub use sources::ConfigSources;
pub use ui::{DashboardConfigMaps, UiConfig};
pub use watch::{fingerprint, reload_on_change};
pub use web::{load_web, web_files};

use effective::EffectiveValue;
use section::{Reader, Section, parse};

/// The most bytes of a configuration file.
const MAX_BYTES: u64 = 16 << 20;

/// Why a configuration is not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The file, as given.
    pub file: String,
    /// What is wrong, in the order of the text where it is about the text; never empty.
    pub problems: Vec<Problem>,
}

impl ConfigError {
    fn whole(file: &str, message: impl Into<String>) -> Self {
        Self {
            file: file.to_owned(),
            problems: vec![Problem { line: 0, column: 0, message: message.into() }],
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            let newline = if i > 0 { "\n" } else { "" };
            match problem.line {
                0 => write!(f, "{newline}{}: {}", self.file, problem.message)?,
                line => write!(f, "{newline}{}:{line}:{}: {}", self.file, problem.column, problem.message)?,
            }
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}

/// A configuration, checked, with defaults filled in.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// For the scraper.
    pub scrape: scrape::Config,
    /// The section `global`.
    pub global: Global,
    /// Patterns of rule files.
    pub rule_files: Vec<String>,
    /// Rule files that are no files: what they are called, and their text.
    pub rule_texts: Vec<(String, String)>,
    /// Texts whose routes, receivers and the like the alertmanager's file gets too.
    pub alerting_parts: Vec<String>,
    /// The section `alerting`.
    pub alerting: AlertingSection,
    /// The section `remote_write`.
    pub remote_write: Vec<RemoteWrite>,
    /// The section `storage`.
    pub storage: Storage,
    /// The section `otlp`; its lookback is a flag's matter.
    pub otlp: api::OtlpSettings,
    /// The block `isobar`.
    pub isobar: Isobar,
    /// Keys that were accepted and have no effect yet, in the order of the text, each once.
    pub not_active: Vec<String>,
    /// What is accepted and probably a mistake, with the file and the line.
    pub warnings: Vec<String>,
    /// What Prometheus would do and this product cannot, with file, line and column.
    pub unsupported: Vec<String>,
    /// Files that it names: what for, and which.
    pub files: Vec<(&'static str, PathBuf)>,
    /// The files that it was loaded from. Rule files and `alertmanager.yml` are read through these too.
    pub sources: ConfigSources,
    /// The groups of SLOs from Kubernetes objects, by id.
    slo_objects: BTreeMap<String, ruler::Group>,
    effective: EffectiveValue,
    /// `effective` as YAML, rendered on first use.
    yaml: OnceLock<String>,
    /// The effective configuration of each job, secrets masked.
    job_yaml: BTreeMap<String, String>,
}

impl LoadedConfig {
    /// The effective configuration of job `name`, with secrets masked.
    pub fn job_yaml(&self, name: &str) -> Option<&str> {
        self.job_yaml.get(name).map(String::as_str)
    }

    /// Adds the jobs of `text`, which is called `title`; none of them when something is wrong. Where they ask the cluster that
    /// the node runs in, `access` says how to.
    ///
    /// # Errors
    /// Everything that is wrong.
    pub fn add_jobs(&mut self, title: &str, text: &str, access: &Access, env: Env<'_>) -> Result<(), String> {
        let tree = parse(text).map_err(|problem| problem.message)?;
        let reader = Reader::new(Path::new(""), env);
        let mut top = Section::new(&reader, &tree, "");
        let (mut jobs, mut texts) = (Vec::new(), BTreeMap::new());
        scrape_configs(&mut top, &self.global, &mut jobs, &mut texts, title);
        let added = top.finish();
        let mut wrong = reader.all_unsupported();
        let (problems, ..) = reader.finish();
        wrong.extend(problems.into_iter().map(|problem| problem.message));
        let twice = texts.keys().filter(|name| self.job_yaml.contains_key(*name));
        wrong.extend(twice.map(|name| format!("another job is already named {name:?}")));
        if !wrong.is_empty() {
            return Err(wrong.join("; "));
        }
        for source in jobs.iter_mut().flat_map(|job| &mut job.discovery) {
            if let Discovery::Kubernetes(kubernetes) = source
                && matches!(kubernetes.access, Access::InCluster { .. })
            {
                kubernetes.access = access.clone();
            }
        }
        self.scrape.jobs.extend(jobs);
        self.job_yaml.extend(texts);
        self.effective.append(added);
        self.yaml.take();
        Ok(())
    }

    /// The effective configuration, with defaults filled in and secrets masked.
    pub fn to_yaml(&self) -> &str {
        self.yaml.get_or_init(|| self.effective.to_yaml())
    }
}

/// How the environment is looked up, for `external_labels` and `proxy_from_environment`.
pub type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Loads `path` and the files that its `scrape_config_files` names.
pub fn load_file(path: &Path, env: Env<'_>) -> Result<LoadedConfig, ConfigError> {
    load_from(ConfigSources::default(), path, env)
}

/// As [`load_file`], but files that `sources` holds are not read from disk.
pub fn load_from(sources: ConfigSources, path: &Path, env: Env<'_>) -> Result<LoadedConfig, ConfigError> {
    let file = path.to_string_lossy();
    let text = sources.text(path, read).map_err(|message| ConfigError::whole(&file, message))?;
    let (mut loaded, patterns) = load_main(&text, &file, path.parent().unwrap_or(Path::new("")), env)?;
    loaded.sources = sources;
    patterns.iter().try_for_each(|pattern| load_more_jobs(pattern, &file, &mut loaded, env))?;
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    Ok(loaded)
}

/// Loads the text of a configuration file called `file`; relative paths in it are relative to `dir`.
pub fn load_str(text: &str, file: &str, dir: &Path, env: Env<'_>) -> Result<LoadedConfig, ConfigError> {
    let mut loaded = load_main(text, file, dir, env)?;
    let patterns = loaded.1;
    for pattern in patterns {
        load_more_jobs(&pattern, file, &mut loaded.0, env)?;
    }
    Ok(loaded.0)
}

/// Reads the keys of an HTTP client alone (`http_config` of alertmanager.yml); relative paths are relative to `dir`.
pub fn load_client(text: &str, dir: &Path, env: Env<'_>) -> Result<HttpConfig, ConfigError> {
    load_block(text, "http_config", dir, env, |section| http::client(section, true))
}

/// Reads a mapping that is not part of `prometheus.yml`; `name` is for messages.
fn load_block<T>(
    text: &str,
    name: &str,
    dir: &Path,
    env: Env<'_>,
    read: impl FnOnce(&mut Section<'_>) -> T,
) -> Result<T, ConfigError> {
    let error = |problems| ConfigError { file: name.to_owned(), problems };
    let tree = parse(text).map_err(|problem| error(vec![problem]))?;
    let reader = Reader::new(dir, env);
    let mut section = Section::new(&reader, &tree, "");
    let value = read(&mut section);
    section.finish();
    let (problems, not_active, _) = reader.finish();
    for key in not_active {
        tracing::warn!(block = name, key, "this key has no effect");
    }
    if problems.is_empty() { Ok(value) } else { Err(error(problems)) }
}

/// Reads the keys of an HTTP client from a file of their own (`--http.config.file`).
pub fn load_client_file(path: &Path) -> Result<HttpConfig, ConfigError> {
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    let env = |name: &str| std::env::var(name).ok();
    let file = path.to_string_lossy().into_owned();
    let text = read(path).map_err(|message| ConfigError::whole(&file, message))?;
    load_client(&text, path.parent().unwrap_or(Path::new("")), &env)
        .map_err(|error| ConfigError { file, ..error })
}

/// The configuration of a node that was given none: it scrapes itself, which serves `scheme` on `port`, every 5 s. The
/// metrics are taken in the process, so that passwords and client certificates of the web configuration do not matter.
pub fn builtin(scheme: &str, port: u16) -> Result<LoadedConfig, ConfigError> {
    let scheme = if scheme == "http" { String::new() } else { format!("    scheme: {scheme}\n") };
    let text = format!(
        "global:\n  scrape_interval: 5s\n  scrape_timeout: 5s\nscrape_configs:\n  - job_name: isobar\n{scheme}    static_configs:\n      - targets: ['localhost:{port}']\n"
    );
    let mut loaded = load_str(&text, "built-in configuration", Path::new(""), &|_| None)?;
    for job in &mut loaded.scrape.jobs {
        job.own = true;
    }
    Ok(loaded)
}

/// The text of a file that an operator wrote.
pub fn read(path: &Path) -> Result<String, String> {
    let size = std::fs::metadata(path).map_err(|e| e.to_string())?.len();
    if size > MAX_BYTES {
        return Err(format!("has {size} bytes, more than {MAX_BYTES}"));
    }
    let bytes = std::fs::read(path).map_err(|e| e.to_string())?;
    model::text::decode(&bytes).map(std::borrow::Cow::into_owned).map_err(|e| e.to_string())
}

fn load_main(
    text: &str,
    file: &str,
    dir: &Path,
    env: Env<'_>,
) -> Result<(LoadedConfig, Vec<String>), ConfigError> {
    let error = |problems| ConfigError { file: file.to_owned(), problems };
    let tree = parse(text).map_err(|problem| error(vec![problem]))?;
    let reader = Reader::new(dir, env);
    let mut top = Section::new(&reader, &tree, "");
    let global = scrape_job::global(&mut top, env);
    engine::runtime(&mut top);
    let rule_files = file_patterns(&mut top, "rule_files", "rule");
    let more = file_patterns(&mut top, "scrape_config_files", "scrape config");
    let (mut jobs, mut job_yaml) = (Vec::new(), BTreeMap::new());
    scrape_configs(&mut top, &global, &mut jobs, &mut job_yaml, file);
    let storage = engine::storage(&mut top);
    let alerting = outgoing::outgoing(&mut top, global.name_scheme());
    let remote_write = remote_write::remote_write(&mut top, &global);
    let otlp = engine::otlp(&mut top, global.name_scheme());
    let mut isobar = isobar::isobar(&mut top);
    isobar.ui.scrape_interval = global.scrape_interval;
    let out = top.finish();
    let warnings = reader.warnings();
    let unsupported = reader.all_unsupported().iter().map(|what| format!("{file}:{what}")).collect();
    let (mut problems, mut not_active, files) = reader.finish();
    if !problems.is_empty() {
        problems.sort_by_key(|p| (p.line, p.column));
        return Err(error(problems));
    }
    let mut seen = std::collections::BTreeSet::new();
    not_active.retain(|what| seen.insert(what.clone()));
    let scrape = scrape::Config { jobs };
    let second = golang::yaml::first_document(text).1;
    let second =
        second.map(|line| format!("line {line}: another document begins; only the first one is read"));
    let warnings: Vec<String> =
        warnings.into_iter().chain(second).map(|warning| format!("{file}: {warning}")).collect();
    let loaded = LoadedConfig {
        scrape,
        global,
        rule_files,
        rule_texts: Vec::new(),
        slo_objects: BTreeMap::new(),
        alerting_parts: Vec::new(),
        alerting,
        remote_write,
        storage,
        otlp,
        isobar,
        not_active,
        warnings,
        unsupported,
        files,
        sources: ConfigSources::default(),
        effective: out,
        yaml: OnceLock::new(),
        job_yaml,
    };
    Ok((loaded, more))
}

fn scrape_configs(
    top: &mut Section<'_>,
    global: &Global,
    jobs: &mut Vec<JobConfig>,
    texts: &mut BTreeMap<String, String>,
    file: &str,
) {
    let reader = top.reader;
    top.sections("scrape_configs", "empty or null scrape config section", |section| {
        let at = section.place("job_name");
        let (job, out) = scrape_job::job(section, global);
        let Some(job) = job else { return out };
        if jobs.iter().any(|other| other.job_name == job.job_name) {
            reader.problem(
                at,
                format!("found multiple scrape configs with job name {:?} in {file}", job.job_name),
            );
        }
        texts.insert(job.job_name.clone(), out.to_yaml());
        jobs.push(job);
        out
    });
}

fn file_patterns(top: &mut Section<'_>, key: &str, what: &str) -> Vec<String> {
    let names = top.raw_texts(key);
    if let Some(bad) = names.iter().find(|name| name.find('*').is_some_and(|star| name[star..].contains('/')))
    {
        top.problem(key, format!("invalid {what} file path {bad:?}"));
    }
    let patterns: Vec<String> =
        names.iter().map(|name| top.reader.join(name).to_string_lossy().into_owned()).collect();
    if !patterns.is_empty() {
        top.put(key, EffectiveValue::texts(&patterns));
    }
    patterns
}

/// Adds the jobs of the files that `pattern` matches.
fn load_more_jobs(
    pattern: &str,
    main: &str,
    loaded: &mut LoadedConfig,
    env: Env<'_>,
) -> Result<(), ConfigError> {
    let paths = loaded.sources.glob(pattern).map_err(|e| {
        ConfigError::whole(main, format!("error retrieving scrape config files for {pattern:?}: {e}"))
    })?;
    for path in paths {
        let file = path.to_string_lossy().into_owned();
        let text = loaded.sources.text(&path, read).map_err(|message| ConfigError::whole(&file, message))?;
        let error = |problems| ConfigError { file: file.clone(), problems };
        let tree = parse(&text).map_err(|problem| error(vec![problem]))?;
        let reader = Reader::new(path.parent().unwrap_or(Path::new("")), env);
        let mut top = Section::new(&reader, &tree, "");
        scrape_configs(&mut top, &loaded.global, &mut loaded.scrape.jobs, &mut loaded.job_yaml, &file);
        top.finish();
        let warnings = reader.warnings();
        let unsupported = reader.all_unsupported();
        let (problems, not_active, files) = reader.finish();
        if !problems.is_empty() {
            return Err(error(problems));
        }
        loaded.not_active.extend(not_active);
        loaded.warnings.extend(warnings.into_iter().map(|warning| format!("{file}: {warning}")));
        loaded.unsupported.extend(unsupported.iter().map(|what| format!("{file}:{what}")));
        loaded.files.extend(files);
    }
    Ok(())
}

/// Fails on what an agent cannot do, and without anybody to send to. The words are upstream's.
pub fn check_agent(loaded: &LoadedConfig) -> Result<(), String> {
    let reads = loaded.not_active.iter().any(|key| key == "remote_read");
    let has = [
        ("alerting", loaded.alerting != AlertingSection::default()),
        ("rule_files", !loaded.rule_files.is_empty()),
        ("remote_read", reads),
        ("isobar.slo_files", !loaded.isobar.slo_files.is_empty()),
        ("isobar.federation", !loaded.isobar.regions.is_empty()),
    ];
    if let Some((key, _)) = has.iter().find(|(_, has)| *has) {
        return Err(format!("field {key} is not allowed in agent mode"));
    }
    if loaded.remote_write.is_empty() {
        return Err("at least one remote_write target must be specified in agent mode".into());
    }
    Ok(())
}

/// What is wrong with the targets that the configuration itself and its file discovery name, and with the certificates and
/// proxies that jobs use: for checks. The second list has warnings about files that are not there.
pub fn check_targets(loaded: &LoadedConfig) -> (Vec<String>, Vec<String>) {
    let (mut problems, mut warnings) = (Vec::new(), Vec::new());
    for job in &loaded.scrape.jobs {
        problems.extend(scrape_job::check_static(job).err());
        problems.extend(check_clients(job));
        for source in &job.discovery {
            let Discovery::File { patterns, .. } = source else { continue };
            for pattern in patterns {
                check_group_files(pattern, job, &mut problems, &mut warnings);
            }
        }
    }
    for to in &loaded.remote_write {
        let url = &to.settings.url;
        problems.extend(check_client(&to.http).map(|error| format!("remote_write to {url}: {error}")));
    }
    (problems, warnings)
}

/// What keeps a client from ever working. Files that are not there are told with all others.
fn check_client(http: &HttpConfig) -> Option<ClientError> {
    let error = RequestClient::new(http, "", Arc::new(SystemClock::new())).check().err()?;
    let is_missing =
        matches!(&error, ClientError::File { source, .. } if source.kind() == io::ErrorKind::NotFound);
    (!is_missing).then_some(error)
}

/// What fails the scrapes or the discovery of a job, whatever its targets do.
fn check_clients(job: &JobConfig) -> impl Iterator<Item = String> {
    let of_discovery = job.discovery.iter().filter_map(Discovery::http);
    std::iter::once(&job.http)
        .chain(of_discovery)
        .filter_map(|http| Some(format!("scrape job {:?}: {}", job.job_name, check_client(http)?)))
}

fn check_group_files(pattern: &str, job: &JobConfig, problems: &mut Vec<String>, warnings: &mut Vec<String>) {
    match discovery::glob::glob(pattern) {
        Err(error) => problems.push(format!("checking SD file {pattern:?}: {error}")),
        Ok(paths) if paths.is_empty() => {
            let job = &job.job_name;
            warnings.push(format!("file {pattern:?} for file_sd in scrape job {job:?} does not exist"));
        }
        Ok(paths) => {
            for path in paths {
                let read: Result<Vec<TargetGroup>, _> = discovery::read_groups(&path);
                let checked = match read {
                    Ok(groups) => sd_configs::check_groups(&groups, job),
                    Err(error) => Err(error.to_string()),
                };
                problems.extend(checked.err().map(|e| format!("checking SD file {:?}: {e}", path.display())));
            }
        }
    }
}

#[cfg(test)]
mod job_fingerprint_tests;
#[cfg(test)]
mod tests;

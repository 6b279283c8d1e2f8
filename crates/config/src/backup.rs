//! Where backups go: `isobar.backup`, destination URLs, and object storage configuration files in the format of Thanos.

use std::fmt;
use std::path::{Path, PathBuf};

use http_client::{HttpConfig, ProxyConfig, Secret};

use crate::section::{Reader, Section, parse};
use crate::{ConfigError, read};

/// Keys of an S3 configuration, and of its `http_config`, that tune Thanos's client and have no effect here.
const TUNING: [&str; 10] = [
    "aws_sdk_auth",
    "disable_dualstack",
    "disable_multipart",
    "list_objects_version",
    "max_retries",
    "part_size",
    "put_user_metadata",
    "send_content_md5",
    "sts_endpoint",
    "trace",
];
const HTTP_TUNING: [&str; 8] = [
    "disable_compression",
    "expect_continue_timeout",
    "idle_conn_timeout",
    "max_conns_per_host",
    "max_idle_conns",
    "max_idle_conns_per_host",
    "response_header_timeout",
    "tls_handshake_timeout",
];

/// `isobar.backup`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSchedule {
    /// A `file://` or `s3://` URL.
    pub destination: Option<String>,
    /// Read for each backup, so that credentials can be rotated.
    pub objstore_config_file: Option<PathBuf>,
    /// From the end of one backup to the beginning of the next, ms.
    pub interval_ms: i64,
    /// The number of backups to keep; 0 keeps all.
    pub keep: usize,
}

pub(crate) fn schedule(block: &mut Section<'_>) -> Option<BackupSchedule> {
    let mut section = block.section("backup")?;
    let schedule = BackupSchedule {
        destination: section.text("destination").filter(|url| !url.is_empty()),
        objstore_config_file: section.file("objstore_config_file", "object storage configuration"),
        interval_ms: section.duration_or("interval", 86_400_000),
        keep: section.number_or("keep", 7) as usize,
    };
    if schedule.interval_ms < 1000 {
        section.problem("interval", "the interval of backups must be at least 1s");
    }
    // The file may exist on storage nodes only; `check config` reports a missing one.
    let file = schedule.objstore_config_file.as_deref();
    if file.is_none_or(Path::is_file)
        && let Err(error) = Destination::new(schedule.destination.as_deref(), file)
    {
        section.problem(if file.is_some() { "objstore_config_file" } else { "destination" }, error);
    }
    block.put("backup", section.finish());
    Some(schedule)
}

/// Where backups are stored.
#[derive(Clone, Debug)]
pub enum Destination {
    /// A local or mounted directory.
    Directory(PathBuf),
    /// S3-compatible object storage.
    S3(Box<S3Config>),
}

/// A place in a bucket. What is absent comes from the `AWS_*` environment variables.
#[derive(Clone, Debug, Default)]
pub struct S3Config {
    /// The bucket's name.
    pub bucket: String,
    /// The path in it.
    pub prefix: String,
    /// `HOST` or `HOST:PORT`.
    pub endpoint: Option<String>,
    /// The region to sign requests for.
    pub region: Option<String>,
    /// HTTP instead of HTTPS.
    pub insecure: bool,
    /// Whether the bucket is part of the host name instead of the path.
    pub is_virtual_hosted: bool,
    /// Access key and secret key.
    pub keys: Option<(Secret, Secret)>,
    /// The token of temporary keys.
    pub session_token: Option<Secret>,
    /// The value of `x-amz-server-side-encryption`.
    pub encryption: Option<&'static str>,
    /// The key for `aws:kms`.
    pub kms_key_id: Option<String>,
    /// TLS and proxy.
    pub http: HttpConfig,
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => write!(f, "{}", dir.display()),
            Self::S3(s3) => write!(f, "s3://{}/{}", s3.bucket, s3.prefix),
        }
    }
}

impl Destination {
    /// The destination that a URL, a configuration file, or both name; and the keys of the file that have no effect. An
    /// `s3://` URL replaces the file's bucket and prefix.
    pub fn new(url: Option<&str>, file: Option<&Path>) -> Result<(Self, Vec<String>), String> {
        let (configured, ignored) = file.map(load).transpose().map_err(|error| error.to_string())?.unzip();
        let with_url = |place: &str, config: S3Config| {
            let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
            Self::S3(Box::new(S3Config { bucket: bucket.to_owned(), prefix: prefix.to_owned(), ..config }))
        };
        let mut found = match (url.map(|url| url.split_once("://").unwrap_or(("", url))), configured) {
            (None, Some(configured)) => configured,
            (Some(("file", path)), None) if path.starts_with('/') => Self::Directory(path.into()),
            (Some(("s3", place)), None) => with_url(place, S3Config::default()),
            (Some(("s3", place)), Some(Self::S3(config))) => with_url(place, *config),
            (Some(_), Some(_)) => {
                return Err("beside an object storage configuration file, only s3://BUCKET/PREFIX is a valid location".to_owned());
            }
            (_, None) => {
                return Err("expected file:///ABSOLUTE/PATH, s3://BUCKET/PREFIX or an object storage configuration file".to_owned());
            }
        };
        if let Self::S3(s3) = &mut found {
            if s3.bucket.is_empty()
                || !s3.bucket.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
            {
                return Err("the name of the bucket is missing or invalid".to_owned());
            }
            #[allow(clippy::disallowed_methods, reason = "configuration comes from the environment")]
            let env = |name: &str| std::env::var(name).ok();
            s3.http.proxy = ProxyConfig::from_environment(&env);
        }
        Ok((found, ignored.unwrap_or_default()))
    }
}

fn load(path: &Path) -> Result<(Destination, Vec<String>), ConfigError> {
    let file = path.to_string_lossy().into_owned();
    let text = read(path).map_err(|message| ConfigError::whole(&file, message))?;
    let tree = parse(&text).map_err(|problem| ConfigError { file: file.clone(), problems: vec![problem] })?;
    let reader = Reader::new(path.parent().unwrap_or(Path::new("")), &|_| None);
    let mut top = Section::new(&reader, &tree, "");
    let (kind, prefix) = (top.text_or("type", ""), top.text_or("prefix", ""));
    let mut config = top.section("config").unwrap_or_else(|| top.empty_section("config"));
    let destination = match kind.to_uppercase().as_str() {
        "S3" => Destination::S3(Box::new(s3(&mut config, prefix))),
        "FILESYSTEM" if config.has("directory") => Destination::Directory(
            reader.join(&config.text_or("directory", "")).join(prefix.trim_start_matches('/')),
        ),
        _ => {
            return Err(ConfigError::whole(
                &file,
                format!("type {kind:?}: expected S3, or FILESYSTEM with config.directory"),
            ));
        }
    };
    config.finish();
    top.finish();
    let (problems, ignored, _) = reader.finish();
    if problems.is_empty() { Ok((destination, ignored)) } else { Err(ConfigError { file, problems }) }
}

fn ignore(section: &mut Section<'_>, keys: &[&str]) {
    for key in keys {
        section.not_active(key);
        section.get(key);
    }
}

fn s3(config: &mut Section<'_>, prefix: String) -> S3Config {
    let [bucket, endpoint, region, access_key, secret_key, session_token] =
        ["bucket", "endpoint", "region", "access_key", "secret_key", "session_token"]
            .map(|key| config.raw(key).filter(|text| !text.is_empty()));
    if access_key.is_some() != secret_key.is_some() {
        config.problem("access_key", "access_key and secret_key must be set together");
    }
    if endpoint
        .as_ref()
        .is_some_and(|endpoint| !endpoint.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c)))
    {
        config.problem("endpoint", "endpoint must be HOST or HOST:PORT; `insecure: true` selects HTTP");
    }
    if config.flag("signature_version2") {
        config.problem("signature_version2", "signature version 2 is not supported");
    }
    let lookup = config.one_of("bucket_lookup_type", &["auto", "virtual-hosted", "path"]);
    let mut s3 = S3Config {
        bucket: bucket.unwrap_or_default(),
        prefix,
        endpoint,
        region,
        insecure: config.flag("insecure"),
        is_virtual_hosted: lookup.as_deref() == Some("virtual-hosted"),
        keys: access_key.map(Secret::new).zip(secret_key.map(Secret::new)),
        session_token: session_token.map(Secret::new),
        ..S3Config::default()
    };
    ignore(config, &TUNING);
    if let Some(mut http) = config.section("http_config") {
        s3.http.tls = crate::http::tls(&mut http);
        s3.http.tls.insecure_skip_verify |= http.flag("insecure_skip_verify");
        ignore(&mut http, &HTTP_TUNING);
        http.finish();
    }
    if let Some(mut sse) = config.section("sse_config") {
        s3.encryption = match sse.one_of("type", &["", "SSE-S3", "SSE-KMS"]).as_deref() {
            Some("SSE-S3") => Some("AES256"),
            Some("SSE-KMS") => Some("aws:kms"),
            _ => None,
        };
        s3.kms_key_id = sse.raw("kms_key_id").filter(|id| !id.is_empty());
        ignore(&mut sse, &["kms_encryption_context", "encryption_key"]);
        sse.finish();
    }
    s3
}

#[cfg(test)]
mod tests {
    use super::*;

    fn destination(url: Option<&str>, yaml: &str) -> Result<(String, Vec<String>), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        let found = Destination::new(url, (!yaml.is_empty()).then(|| file.path()));
        found.map(|(destination, ignored)| (destination.to_string(), ignored))
    }

    #[test]
    fn urls_and_thanos_files_name_destinations() {
        let s3 = "{type: s3, prefix: p, config: {bucket: b, endpoint: 'h:1', part_size: 5, sse_config: {type: ''}}}";
        assert_eq!(destination(None, s3), Ok(("s3://b/p".into(), vec!["config.part_size".into()])));
        assert_eq!(destination(Some("s3://c/d/e"), s3).unwrap().0, "s3://c/d/e");
        assert_eq!(destination(Some("file:///a b"), "").unwrap().0, "/a b");
        assert_eq!(
            destination(None, "{type: FILESYSTEM, prefix: p, config: {directory: /d}}").unwrap().0,
            "/d/p"
        );
    }

    #[test]
    fn errors_name_the_fault_but_no_secret() {
        for (url, yaml, expected) in [
            (Some("file://relative"), "", "expected file:///"),
            (Some("s3://key:hunter2@b"), "", "bucket"),
            (None, "type: GCS", "expected S3"),
            (None, "{type: S3, config: {bucket: b, secret_key: hunter2}}", "must be set together"),
            (None, "{type: S3, config: {bucket: b, endpoint: 'http://h'}}", "HOST:PORT"),
            (None, "{type: S3, config: {bucket: b, sse_config: {type: SSE-C}}}", "SSE-C"),
            (None, "{type: S3, config: {buckit: b}}", "buckit"),
        ] {
            let error = destination(url, yaml).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}

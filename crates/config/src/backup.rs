//! Backup destinations: `isobar.backup`, destination URLs, and object storage configuration files
//! in the format of Thanos.

mod environment;
mod objstore;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use http_client::auth::aws::Account;
use http_client::auth::environment::EnvLookup;
use http_client::{HttpConfig, Secret};

use crate::section::Section;

/// The `isobar.backup` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSchedule {
    /// A `file://` or `s3://` URL.
    pub destination: Option<String>,
    /// The object storage configuration file. It is read for each backup, so that credentials can
    /// be rotated.
    pub objstore_config_file: Option<PathBuf>,
    /// The time from the end of one backup to the start of the next, in ms.
    pub interval_ms: i64,
    /// The number of backups to keep; 0 keeps all.
    pub keep: usize,
    /// The percentage of the stored objects that each backup reads back.
    pub verify_percent: u8,
}

pub(crate) fn read_backup_schedule(block: &mut Section<'_>) -> Option<BackupSchedule> {
    let mut section = block.subsection("backup")?;
    let schedule = BackupSchedule {
        destination: section.read_text("destination").filter(|url| !url.is_empty()),
        objstore_config_file: section.read_file_path("objstore_config_file", "object storage configuration"),
        interval_ms: section.read_duration_or("interval", 86_400_000),
        keep: section.read_number_or("keep", 7) as usize,
        verify_percent: section.read_number_or("verify_percent", 10).try_into().unwrap_or(u8::MAX),
    };

    if schedule.verify_percent > 100 {
        section.report_problem("verify_percent", "verify_percent must be between 0 and 100");
    }
    if schedule.interval_ms < 1000 {
        section.report_problem("interval", "the interval of backups must be at least 1s");
    }

    // The file may exist on storage nodes only; `check config` reports a missing one.
    let file = schedule.objstore_config_file.as_deref();
    if file.is_none_or(Path::is_file)
        && let Err(error) = Destination::new(schedule.destination.as_deref(), file)
    {
        section.report_problem(if file.is_some() { "objstore_config_file" } else { "destination" }, error);
    }

    block.put_effective("backup", section.finish());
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

/// An S3 location and its client settings. Unset values come from the `AWS_*` environment
/// variables.
#[derive(Clone, Debug, Default)]
pub struct S3Config {
    /// The bucket's name.
    pub bucket: String,
    /// The key prefix within the bucket.
    pub prefix: String,
    /// The server, as `HOST` or `HOST:PORT`.
    pub endpoint: Option<String>,
    /// The region to sign requests for.
    pub region: Option<String>,
    /// Whether to use HTTP instead of HTTPS.
    pub insecure: bool,
    /// Whether the bucket is part of the host name instead of the path.
    pub is_virtual_hosted: bool,
    /// The configured access keys and the AWS environment variables.
    pub account: Account,
    /// The session token of the configured keys, if they are temporary.
    pub session_token: Option<Secret>,
    /// Overrides the URL of AWS STS.
    pub sts_endpoint: Option<String>,
    /// Server-side encryption.
    pub encryption: Option<Encryption>,
    /// Replaces the account's default KMS key.
    pub kms_key_id: Option<String>,
    /// The encryption context for KMS.
    pub kms_context: BTreeMap<String, String>,
    /// Overrides whether the bucket uses an S3 Bucket Key.
    pub bucket_key_enabled: Option<bool>,
    /// Whether requests accept the charges of a Requester Pays bucket.
    pub requester_pays: bool,
    /// Whether requests are anonymous.
    pub skip_signature: bool,
    /// Whether signatures leave out the body.
    pub unsigned_payload: bool,
    /// Whether the bucket is an S3 Express One Zone directory bucket.
    pub is_directory_bucket: bool,
    /// The algorithm of the checksum that is sent with each upload.
    pub checksum: Option<ChecksumAlgorithm>,
    /// The content type of uploads, unless `put_user_metadata` sets one.
    pub default_content_type: Option<String>,
    /// Headers and metadata of each upload.
    pub put_user_metadata: BTreeMap<String, String>,
    /// Whether uploads lack `Content-MD5`, which Object Lock requires.
    pub omit_content_md5: bool,
    /// Whether to list objects with version 1 of the API.
    pub list_objects_v1: bool,
    /// The maximum number of retries of a failed request.
    pub max_retries: Option<u64>,
    /// The TLS and proxy settings.
    pub http: HttpConfig,
}

/// The type of server-side encryption.
#[derive(Clone, Debug)]
pub enum Encryption {
    /// `SSE-S3`.
    S3,
    /// `SSE-KMS`.
    Kms,
    /// `DSSE-KMS`.
    DualLayerKms,
    /// `SSE-C`, with the file that holds the key.
    CustomerKeyFile(PathBuf),
    /// `SSE-C`, with the key in base64.
    CustomerKeyBase64(Secret),
}

/// An additional checksum of uploads, which the server verifies and stores.
#[derive(Clone, Copy, Debug)]
pub enum ChecksumAlgorithm {
    /// SHA-256.
    Sha256,
    /// CRC-64/NVME.
    Crc64Nvme,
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
    /// Builds a destination from a URL, a configuration file, or both. Also returns the keys of the
    /// file that have no effect. An `s3://` URL overrides the file's bucket and prefix.
    pub fn new(url: Option<&str>, file: Option<&Path>) -> Result<(Self, Vec<String>), String> {
        #[allow(clippy::disallowed_methods, reason = "configuration comes from the environment")]
        let env = |name: &str| std::env::var(name).ok();
        Self::with_environment(url, file, &env)
    }

    /// Returns a string that identifies the destination and does not depend on its credentials.
    pub fn identity(&self) -> String {
        match self {
            Self::S3(s3) => format!("{self} at {}", s3.endpoint.as_deref().unwrap_or("the default endpoint")),
            Self::Directory(_) => self.to_string(),
        }
    }

    /// Like [`Destination::new`], but looks up environment variables with `env`.
    pub fn with_environment(
        url: Option<&str>,
        file: Option<&Path>,
        env: EnvLookup<'_>,
    ) -> Result<(Self, Vec<String>), String> {
        let (configured, ignored) = file
            .map(|file| objstore::load_objstore_file(file, env))
            .transpose()
            .map_err(|error| error.to_string())?
            .unzip();

        let with_url = |location: &str, config: S3Config| {
            let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
            Self::S3(Box::new(S3Config { bucket: bucket.to_owned(), prefix: prefix.to_owned(), ..config }))
        };
        let mut destination = match (url.map(|url| url.split_once("://").unwrap_or(("", url))), configured) {
            (None, Some(configured)) => configured,
            (Some(("file", path)), None) if path.starts_with('/') => Self::Directory(path.into()),
            (Some(("s3", location)), None) => with_url(location, S3Config::default()),
            (Some(("s3", location)), Some(Self::S3(config))) => with_url(location, *config),
            (Some(_), Some(_)) => {
                return Err("beside an object storage configuration file, only s3://BUCKET/PREFIX is a valid location".to_owned());
            }
            (_, None) => {
                return Err("expected file:///ABSOLUTE/PATH, s3://BUCKET/PREFIX or an object storage configuration file".to_owned());
            }
        };

        if let Self::S3(s3) = &mut destination {
            if s3.bucket.is_empty()
                || !s3.bucket.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
            {
                return Err("the name of the bucket is missing or invalid".to_owned());
            }
            s3.read_environment(env)?;
        }
        Ok((destination, ignored.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_destination(url: Option<&str>, yaml: &str) -> Result<(String, Vec<String>), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        let result = Destination::new(url, (!yaml.is_empty()).then(|| file.path()));
        result.map(|(destination, ignored)| (destination.to_string(), ignored))
    }

    #[test]
    fn urls_and_thanos_files_name_destinations() {
        let s3 = "{type: s3, prefix: p, config: {bucket: b, endpoint: 'h:1', part_size: 5, sse_config: {type: ''}}}";
        assert_eq!(parse_destination(None, s3), Ok(("s3://b/p".into(), vec!["config.part_size".into()])));
        assert_eq!(parse_destination(Some("s3://c/d/e"), s3).unwrap().0, "s3://c/d/e");
        let with_hedging = "{type: S3, hedging_config: {enabled: true}, config: {bucket: b, endpoint: 'h/', bucket_lookup_type: Path}}";
        assert_eq!(
            parse_destination(None, with_hedging),
            Ok(("s3://b/".into(), vec!["hedging_config".into()]))
        );
        assert_eq!(parse_destination(Some("file:///a b"), "").unwrap().0, "/a b");
        assert_eq!(
            parse_destination(None, "{type: FILESYSTEM, prefix: p, config: {directory: /d}}").unwrap().0,
            "/d/p"
        );
    }

    #[test]
    fn errors_describe_the_problem_without_leaking_secrets() {
        for (url, yaml, expected) in [
            (Some("file://relative"), "", "expected file:///"),
            (Some("s3://key:hunter2@b"), "", "bucket"),
            (None, "type: $(ISOBAR_UNSET)", "line 1: the environment variable ISOBAR_UNSET is not set"),
            (None, "type: GCS", "`type: S3` with `endpoint: storage.googleapis.com`"),
            (None, "{type: S3, config: {bucket: b, secret_key: hunter2}}", "must be set together"),
            (None, "{type: S3, config: {bucket: b, endpoint: 'http://h'}}", "HOST:PORT"),
            (None, "{type: S3, config: {bucket: b, sse_config: {type: SSE-C}}}", "SSE-C"),
            (None, "{type: S3, config: {buckit: b}}", "buckit"),
        ] {
            let error = parse_destination(url, yaml).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}

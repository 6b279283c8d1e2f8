//! Where backups go: `isobar.backup`, destination URLs, and object storage configuration files in the format of Thanos.

mod environment;
mod objstore;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use http_client::auth::aws::Account;
use http_client::auth::environment::LookUp;
use http_client::{HttpConfig, Secret};

use crate::section::Section;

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
    /// The percentage of the stored objects that each backup reads back.
    pub verify_percent: u8,
}

pub(crate) fn schedule(block: &mut Section<'_>) -> Option<BackupSchedule> {
    let mut section = block.section("backup")?;
    let schedule = BackupSchedule {
        destination: section.text("destination").filter(|url| !url.is_empty()),
        objstore_config_file: section.file("objstore_config_file", "object storage configuration"),
        interval_ms: section.duration_or("interval", 86_400_000),
        keep: section.number_or("keep", 7) as usize,
        verify_percent: section.number_or("verify_percent", 10).try_into().unwrap_or(u8::MAX),
    };
    if schedule.verify_percent > 100 {
        section.problem("verify_percent", "verify_percent must be between 0 and 100");
    }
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
    /// The configured keys, and the environment.
    pub account: Account,
    /// The token of the configured keys, if they are temporary.
    pub session_token: Option<Secret>,
    /// Replaces the URL of STS.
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
    /// Whether the bucket is one of S3 Express One Zone.
    pub is_directory_bucket: bool,
    /// Sent with each upload.
    pub checksum: Option<ChecksumAlgorithm>,
    /// Of uploads, unless `put_user_metadata` has one.
    pub default_content_type: Option<String>,
    /// Headers and metadata of each upload.
    pub put_user_metadata: BTreeMap<String, String>,
    /// Whether uploads lack `Content-MD5`, which Object Lock requires.
    pub omit_content_md5: bool,
    /// Whether to list objects with version 1 of the API.
    pub list_objects_v1: bool,
    /// How often a failed request is repeated.
    pub max_retries: Option<u64>,
    /// TLS and proxy.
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
    /// The destination that a URL, a configuration file, or both name; and the keys of the file that have no effect. An
    /// `s3://` URL replaces the file's bucket and prefix.
    pub fn new(url: Option<&str>, file: Option<&Path>) -> Result<(Self, Vec<String>), String> {
        #[allow(clippy::disallowed_methods, reason = "configuration comes from the environment")]
        let env = |name: &str| std::env::var(name).ok();
        Self::with_environment(url, file, &env)
    }

    /// A text that differs between destinations, and does not change with their credentials.
    pub fn identity(&self) -> String {
        match self {
            Self::S3(s3) => format!("{self} at {}", s3.endpoint.as_deref().unwrap_or("the default endpoint")),
            Self::Directory(_) => self.to_string(),
        }
    }

    /// As [`Destination::new`], with the given environment variables.
    pub fn with_environment(
        url: Option<&str>,
        file: Option<&Path>,
        env: LookUp<'_>,
    ) -> Result<(Self, Vec<String>), String> {
        let (configured, ignored) = file
            .map(|file| objstore::load(file, env))
            .transpose()
            .map_err(|error| error.to_string())?
            .unzip();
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
            s3.read_environment(env)?;
        }
        Ok((found, ignored.unwrap_or_default()))
    }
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
        let of_store = "{type: S3, hedging_config: {enabled: true}, config: {bucket: b, endpoint: 'h/', bucket_lookup_type: Path}}";
        assert_eq!(destination(None, of_store), Ok(("s3://b/".into(), vec!["hedging_config".into()])));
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
            (None, "type: $(ISOBAR_UNSET)", "line 1: the environment variable ISOBAR_UNSET is not set"),
            (None, "type: GCS", "`type: S3` with `endpoint: storage.googleapis.com`"),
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

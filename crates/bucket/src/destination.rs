//! The places where objects are stored, and the settings of the S3 client.

mod environment;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use http_client::auth::aws::Account;
use http_client::auth::environment::EnvLookup;
use http_client::{HttpConfig, Secret};

use crate::CloudConfig;

/// Builds a destination from a URL and an object storage configuration file. Also returns the keys
/// of the file that have no effect.
pub type LoadDestination =
    fn(Option<&str>, Option<&Path>) -> Result<(Destination, Vec<String>), String>;

/// Where objects are stored.
#[derive(Clone, Debug)]
pub enum Destination {
    /// A local or mounted directory.
    Directory(PathBuf),
    /// S3-compatible object storage.
    S3(Box<S3Config>),
    /// Google Cloud Storage or Azure Blob Storage.
    Cloud(Box<CloudConfig>),
}

/// An S3 location and its client settings. Unset values come from the `AWS_*` environment
/// variables.
#[derive(Clone, Debug, Default)]
pub struct S3Config {
    /// The bucket's name.
    pub bucket: String,
    /// The key prefix within the bucket.
    pub prefix: String,
    /// The S3 server, as `HOST` or `HOST:PORT`.
    pub endpoint: Option<String>,
    /// The AWS region that S3 requests are signed for.
    pub region: Option<String>,
    /// Whether to use HTTP instead of HTTPS.
    pub insecure: bool,
    /// Whether the bucket is part of the host name instead of the path. By default, the
    /// endpoint decides.
    pub is_virtual_hosted: Option<bool>,
    /// The configured access keys and the AWS environment variables.
    pub account: Account,
    /// The session token of the configured keys, if they are temporary.
    pub session_token: Option<Secret>,
    /// Overrides the URL of AWS STS.
    pub sts_endpoint: Option<String>,
    /// The type of S3 server-side encryption for uploads, if any.
    pub encryption: Option<Encryption>,
    /// The KMS key for server-side encryption, instead of the account's default key.
    pub kms_key_id: Option<String>,
    /// The encryption context for KMS.
    pub kms_context: BTreeMap<String, String>,
    /// Overrides whether the bucket uses an S3 Bucket Key.
    pub bucket_key_enabled: Option<bool>,
    /// Whether requests accept the charges of a Requester Pays bucket.
    pub requester_pays: bool,
    /// Whether S3 requests are sent anonymously, without a signature.
    pub skip_signature: bool,
    /// Whether the signatures of S3 requests exclude the body (`UNSIGNED-PAYLOAD`).
    pub unsigned_payload: bool,
    /// Whether the bucket is an S3 Express One Zone directory bucket.
    pub is_directory_bucket: bool,
    /// The algorithm of the checksum that is sent with each upload.
    pub checksum: Option<ChecksumAlgorithm>,
    /// The content type of uploads, unless `put_user_metadata` sets one.
    pub default_content_type: Option<String>,
    /// Headers and metadata of each upload.
    pub put_user_metadata: BTreeMap<String, String>,
    /// Whether uploads omit the `Content-MD5` header. Buckets with S3 Object Lock require that
    /// header.
    pub omit_content_md5: bool,
    /// Whether to list S3 objects with `ListObjects` (version 1) instead of `ListObjectsV2`.
    pub list_objects_v1: bool,
    /// The maximum number of objects in one page of a listing, instead of the server's.
    pub page_size: Option<u32>,
    /// The maximum number of retries of a failed request.
    pub max_retries: Option<u64>,
    /// The TLS and proxy settings.
    pub http: HttpConfig,
}

/// The type of server-side encryption.
#[derive(Clone, Debug)]
pub enum Encryption {
    /// Encryption with keys that S3 manages (`SSE-S3`).
    S3,
    /// Encryption with an AWS KMS key (`SSE-KMS`).
    Kms,
    /// Dual-layer encryption with an AWS KMS key (`DSSE-KMS`).
    DualLayerKms,
    /// Encryption with a customer-provided key (`SSE-C`), which is read from this file.
    CustomerKeyFile(PathBuf),
    /// Encryption with a customer-provided key (`SSE-C`), given in base64.
    CustomerKeyBase64(Secret),
}

/// An additional checksum of uploads, which the server verifies and stores.
#[derive(Clone, Copy, Debug)]
pub enum ChecksumAlgorithm {
    /// Each upload is sent with a SHA-256 checksum.
    Sha256,
    /// Each upload is sent with a CRC-64/NVME checksum.
    Crc64Nvme,
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => write!(f, "{}", dir.display()),
            Self::S3(s3) => write!(f, "s3://{}/{}", s3.bucket, s3.prefix),
            Self::Cloud(cloud) => cloud.fmt(f),
        }
    }
}

impl Destination {
    /// Returns a string that identifies the destination and does not depend on its credentials.
    pub fn credential_independent_id(&self) -> String {
        match self {
            Self::S3(s3) => format!(
                "{self} at {}",
                s3.endpoint.as_deref().unwrap_or("the default endpoint")
            ),
            Self::Directory(_) | Self::Cloud(_) => self.to_string(),
        }
    }

    /// Combines a URL, the destination from a configuration file, and the `AWS_*` variables in
    /// `env`. At least one of `url` and `configured` is required. An `s3://` URL overrides the
    /// configured bucket and prefix.
    pub fn from_url_config_and_env(
        url: Option<&str>,
        configured: Option<Self>,
        env: EnvLookup<'_>,
    ) -> Result<Self, String> {
        let with_url = |location: &str, config: S3Config| {
            let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
            Self::S3(Box::new(S3Config {
                bucket: bucket.to_owned(),
                prefix: prefix.to_owned(),
                ..config
            }))
        };
        let mut destination = match (
            url.map(|url| url.split_once("://").unwrap_or(("", url))),
            configured,
        ) {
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
                || !s3
                    .bucket
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
            {
                return Err("the name of the bucket is missing or invalid".to_owned());
            }
            s3.read_aws_env_variables(env)?;
        }
        if let Self::Cloud(cloud) = &mut destination {
            cloud.read_env_variables(env);
        }
        Ok(destination)
    }
}

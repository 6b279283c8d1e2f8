//! Reads the `AWS_*` environment variables that configure S3: those of the AWS SDK and, for
//! backward compatibility, those of the `object_store` library.

use http_client::auth::aws::Account;
use http_client::auth::environment::EnvLookup;
use http_client::{ProxyConfig, Secret};

use super::{ChecksumAlgorithm, Encryption, S3Config};

impl S3Config {
    pub(super) fn read_aws_env_variables(&mut self, env: EnvLookup<'_>) -> Result<(), String> {
        let variable = |name: &str| env(name).filter(|value| !value.is_empty());
        self.http.proxy = ProxyConfig::from_environment(env);
        self.read_aws_sdk_env_variables(&variable);

        // If the configuration file has its own access keys, it describes another AWS account than
        // the environment does, so the environment variables for S3 requests and encryption are
        // ignored.
        if self.account.keys.is_none() {
            self.read_s3_request_env_variables(&variable)?;
            self.read_s3_encryption_env_variables(&variable)?;
        }
        Ok(())
    }

    /// Passes the environment variables on to the AWS credential chain, translating aliases to the
    /// names that the AWS SDK uses.
    fn read_aws_sdk_env_variables(&mut self, env: EnvLookup<'_>) {
        let look_up = |name: &str| match name {
            "AWS_SESSION_TOKEN" => {
                let configured = self
                    .session_token
                    .as_ref()
                    .map(|token| token.expose().to_owned());
                configured
                    .or_else(|| env(name))
                    .or_else(|| env("AWS_TOKEN"))
            }
            "AWS_ENDPOINT_URL_S3" => env(name)
                .or_else(|| env("AWS_ENDPOINT_URL"))
                .or_else(|| env("AWS_ENDPOINT")),
            // Hide `AWS_ENDPOINT_URL` from the credential chain: it names the bucket's server,
            // which must not receive the web identity token meant for STS.
            "AWS_ENDPOINT_URL" => None,
            "AWS_ENDPOINT_URL_STS" => self.sts_endpoint.clone().or_else(|| env(name)),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT" => {
                env(name).or_else(|| env("AWS_METADATA_ENDPOINT"))
            }
            "AWS_EC2_METADATA_V1_DISABLED" => env(name).or_else(|| {
                parse_bool(&env("AWS_IMDSV1_FALLBACK")?)
                    .map(|may_fall_back| (!may_fall_back).to_string())
            }),
            "AWS_USE_DUALSTACK_ENDPOINT" => {
                parse_bool(&env(name)?).map(|is_enabled| is_enabled.to_string())
            }
            _ => env(name),
        };
        self.account.environment = Account::new(&look_up).environment;
    }

    fn read_s3_request_env_variables(&mut self, env: EnvLookup<'_>) -> Result<(), String> {
        self.skip_signature = read_bool_variable(env, "AWS_SKIP_SIGNATURE")?.unwrap_or(false);
        self.unsigned_payload = read_bool_variable(env, "AWS_UNSIGNED_PAYLOAD")?.unwrap_or(false);
        self.is_directory_bucket = read_bool_variable(env, "AWS_S3_EXPRESS")?.unwrap_or(false);
        self.default_content_type = env("AWS_DEFAULT_CONTENT_TYPE");

        self.requester_pays = match env("AWS_REQUEST_PAYER") {
            Some(payer) if payer.eq_ignore_ascii_case("requester") => true,
            _ => read_bool_variable(env, "AWS_REQUEST_PAYER")?.unwrap_or(false),
        };
        self.checksum = match env("AWS_CHECKSUM_ALGORITHM")
            .map(|name| name.to_ascii_lowercase())
            .as_deref()
        {
            None => None,
            Some("sha256") => Some(ChecksumAlgorithm::Sha256),
            Some("crc64nvme") => Some(ChecksumAlgorithm::Crc64Nvme),
            Some(_) => return Err("AWS_CHECKSUM_ALGORITHM must be SHA256 or CRC64NVME".to_owned()),
        };
        Ok(())
    }

    /// Reads the environment variables for S3 server-side encryption. Each key of `sse_config`
    /// takes precedence over its variable.
    fn read_s3_encryption_env_variables(&mut self, env: EnvLookup<'_>) -> Result<(), String> {
        self.kms_key_id = self.kms_key_id.take().or_else(|| env("AWS_SSE_KMS_KEY_ID"));
        self.bucket_key_enabled = read_bool_variable(env, "AWS_SSE_BUCKET_KEY_ENABLED")?;
        if self.encryption.is_some() {
            return Ok(());
        }

        self.encryption = match env("AWS_SERVER_SIDE_ENCRYPTION").as_deref() {
            None => None,
            Some("AES256") => Some(Encryption::S3),
            Some("aws:kms") => Some(Encryption::Kms),
            Some("aws:kms:dsse") => Some(Encryption::DualLayerKms),
            Some("sse-c") => {
                let key = env("AWS_SSE_CUSTOMER_KEY_BASE64").ok_or(
                    "AWS_SERVER_SIDE_ENCRYPTION=sse-c requires AWS_SSE_CUSTOMER_KEY_BASE64",
                )?;
                Some(Encryption::CustomerKeyBase64(Secret::new(key)))
            }
            Some(_) => {
                return Err(
                    "AWS_SERVER_SIDE_ENCRYPTION must be AES256, aws:kms, aws:kms:dsse or sse-c"
                        .to_owned(),
                );
            }
        };
        Ok(())
    }
}

fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Some(true),
        "0" | "false" | "off" | "no" | "n" => Some(false),
        _ => None,
    }
}

/// Reads a boolean environment variable. Returns `None` if it is not set.
fn read_bool_variable(env: EnvLookup<'_>, name: &str) -> Result<Option<bool>, String> {
    env(name)
        .map(|text| parse_bool(&text).ok_or_else(|| format!("{name} must be true or false")))
        .transpose()
}

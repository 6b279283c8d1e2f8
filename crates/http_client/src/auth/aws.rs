//! AWS credentials, regions and endpoints, resolved as by the AWS SDK for Go.
//!
//! `profiles` reads the shared files, `settings` combines them with the environment, `chain`
//! selects the source of the keys, and `sts`, `metadata` and `process` fetch them.

mod chain;
mod metadata;
mod process;
mod profiles;
mod s3;
mod settings;
mod sts;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use model::time::parse_rfc3339;
use serde_json::Value;

use super::environment::{EnvLookup, Environment};
use super::token::{remaining_credential_lifetime, transient_error};
use crate::api::{Api, ApiError, json_scalar_to_string};
use crate::secret::Secret;
use chain::CredentialChain;
pub use profiles::parse_ini;
pub use s3::{S3Service, S3Signer, sha256_digest};
use settings::Settings;

const LISTED_VARIABLES: [&str; 17] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_CONFIG_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "AWS_ENDPOINT_URL_STS",
    "HOME",
];
const UNLISTED_VARIABLES: [&str; 16] = [
    "AWS_ACCESS_KEY",
    "AWS_SECRET_KEY",
    "AWS_DEFAULT_PROFILE",
    "AWS_ROLE_SESSION_NAME",
    "AWS_CA_BUNDLE",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_EC2_METADATA_V1_DISABLED",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_EC2",
    "AWS_ENDPOINT_URL_LIGHTSAIL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL_SNS",
    "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
    "AWS_USE_FIPS_ENDPOINT",
    "AWS_USE_DUALSTACK_ENDPOINT",
];

/// The configured AWS identity and region. An empty field means that the setting is absent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Account {
    /// The AWS region.
    pub region: String,
    /// A custom endpoint that replaces the AWS service's regional endpoint.
    pub endpoint: String,
    /// A static AWS access key ID and its secret key.
    pub keys: Option<(Secret, Secret)>,
    /// The name of a profile in the AWS config or credentials file.
    pub profile: String,
    /// The ARN of an IAM role to assume with the credentials that the credential chain finds.
    pub role_arn: String,
    /// The external ID that is sent to STS when assuming the role `role_arn`.
    pub external_id: String,
    /// The values of the environment variables that the AWS SDK reads.
    pub environment: Environment,
}

/// The `sigv4` settings of a client.
#[derive(Clone, Debug, PartialEq)]
pub struct Sigv4 {
    /// The AWS identity and region with which requests are signed.
    pub account: Account,
    /// The name of the AWS service that requests are signed for.
    pub service: String,
    /// Whether to use the FIPS endpoint of STS. `None` uses the setting of the environment or the
    /// profile.
    pub fips_sts: Option<bool>,
}

/// The region, endpoint and keys for requests to an AWS service.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The AWS region.
    pub region: String,
    /// The service's URL, without a trailing slash.
    pub endpoint: String,
    pub(super) keys: Keys,
}

#[derive(Clone, Debug)]
pub(super) struct Keys {
    pub(super) id: String,
    pub(super) secret: Secret,
    /// The session token; empty for long-term keys.
    pub(super) token: Secret,
    /// The time at which the AWS keys expire, in ms since the epoch.
    expiry: Option<i64>,
}

impl Keys {
    pub(super) fn new(id: &str, secret: &str, token: &str) -> Self {
        Self {
            id: id.to_owned(),
            secret: Secret::new(secret),
            token: Secret::new(token),
            expiry: None,
        }
    }

    /// Parses the keys in a credentials response. `token` is the name of the session token field,
    /// which differs between services.
    fn from_credentials_response(value: &Value, token: &str) -> Result<Self, ApiError> {
        let [id, secret, token, expiry] = ["AccessKeyId", "SecretAccessKey", token, "Expiration"]
            .map(|name| json_scalar_to_string(&value[name]));
        if id.is_empty() || secret.is_empty() {
            return Err(transient_error(
                "the response contains no AccessKeyId and SecretAccessKey",
            ));
        }
        Ok(Self {
            expiry: parse_rfc3339(&expiry),
            ..Self::new(&id, &secret, &token)
        })
    }
}

impl Account {
    /// Creates an account that is configured only by the environment.
    pub fn new(look_up: EnvLookup<'_>) -> Self {
        let environment = Environment::read(&LISTED_VARIABLES, &UNLISTED_VARIABLES, look_up);
        Self {
            environment,
            ..Self::default()
        }
    }

    fn ca_bundle_path(&self) -> Option<PathBuf> {
        Some(self.environment.get("AWS_CA_BUNDLE"))
            .filter(|path| !path.is_empty())
            .map(PathBuf::from)
    }

    /// Returns the credentials for service discovery through the AWS service `service`, and caches
    /// them in `api`. If no region is configured, the region of the EC2 instance is used.
    pub async fn discovery_credentials(
        &self,
        api: &Api,
        service: &str,
    ) -> Result<Credentials, ApiError> {
        let fetch = Box::pin(async {
            let settings = Settings::load(self).await?;
            let region = match settings.region() {
                "" => metadata::fetch_instance_region(api, &settings).await,
                region => Ok(region.to_owned()),
            };
            let region = region.map_err(|e| {
                e.map_message(|text| format!("could not determine AWS region: {text}"))
            })?;
            resolve_aws_credentials(
                &CredentialChain {
                    api,
                    settings: &settings,
                    region: &region,
                    fips_sts: None,
                },
                service,
            )
            .await
        });
        api.cached_credentials(fetch).await
    }
}

impl Sigv4 {
    /// Returns the file with the certificate authorities for AWS services, if the environment names
    /// one.
    pub fn ca_bundle_path(&self) -> Option<PathBuf> {
        self.account.ca_bundle_path()
    }

    pub(super) async fn signing_credentials(&self, api: &Api) -> Result<Credentials, ApiError> {
        let fetch = Box::pin(async {
            let settings = Settings::load(&self.account).await?;
            // Do not fall back to the EC2 instance's region: the endpoint may be in another region,
            // and would then reject the requests.
            let region = settings.region();
            if region.is_empty() {
                return Err(ApiError::from_message(
                    "region not configured in sigv4 or in default credentials chain",
                ));
            }
            resolve_aws_credentials(
                &CredentialChain {
                    api,
                    settings: &settings,
                    region,
                    fips_sts: self.fips_sts,
                },
                &self.service,
            )
            .await
        });
        api.cached_credentials(fetch).await
    }
}

async fn resolve_aws_credentials(
    chain: &CredentialChain<'_>,
    service: &str,
) -> Result<(Credentials, Duration), ApiError> {
    let keys = chain.resolve_aws_access_keys().await?;
    let endpoint = match chain.settings.account.endpoint.trim_end_matches('/') {
        "" => chain.settings.service_endpoint(service, chain.region, None),
        configured if configured.contains("://") => configured.to_owned(),
        configured => format!("https://{configured}"),
    };
    let lifetime = remaining_credential_lifetime(keys.expiry, chain.api.now_ms())?;
    Ok((
        Credentials {
            region: chain.region.to_owned(),
            endpoint,
            keys,
        },
        lifetime,
    ))
}

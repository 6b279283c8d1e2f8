//! Signs requests to S3. Unlike for other services, the region is that of the bucket, and may be
//! known only from a response.

use std::sync::Arc;

use aws_lc_rs::digest;
use http::{HeaderMap, Method};
use model::seam::Clock;

use super::chain::CredentialChain;
use super::settings::Settings;
use super::{Account, Credentials, resolve_aws_credentials};
use crate::api::{Api, ApiError};
use crate::auth::cloud::TIMEOUT;
use crate::auth::sigv4::{SigningInput, build_sigv4_canonical_url, build_sigv4_signature_headers};
use crate::config::{HttpConfig, Pem};
use crate::{ConnectionContext, Firewall, USER_AGENT, Url, user_agent};

const SERVICE: &str = "s3";

/// The variant of S3 that requests are signed for.
#[derive(Clone, Copy, Debug)]
pub enum S3Service {
    /// General purpose buckets, and S3-compatible servers other than AWS.
    Standard,
    /// S3 Express directory buckets. Requests are signed with the account's keys, without an S3
    /// Express session.
    Express,
}

/// Returns the digest of `body` for the header `x-amz-checksum-sha256`.
pub fn sha256_digest(body: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, body).as_ref().to_vec()
}

/// Signs the requests to one bucket, and caches their credentials.
pub struct S3Signer {
    account: Account,
    signing_name: &'static str,
    api: Api,
}

impl S3Signer {
    /// Creates a signer. Token servers are reached with the settings `http`, whose CA is replaced
    /// by the account's CA bundle if it has one.
    pub fn new(
        account: Account,
        service: S3Service,
        mut http: HttpConfig,
        clock: Arc<dyn Clock>,
    ) -> Self {
        http.tls.ca = account.ca_bundle_path().map(Pem::File).or(http.tls.ca);

        let context = ConnectionContext {
            user_agent: user_agent(USER_AGENT),
            clock,
            firewall: Firewall::default(),
        };
        let signing_name = match service {
            S3Service::Standard => SERVICE,
            S3Service::Express => "s3express",
        };
        Self {
            account,
            signing_name,
            api: Api::new(&http, &context, TIMEOUT),
        }
    }

    /// Returns the region that the environment or the profile sets, if any.
    pub async fn default_region(&self) -> Result<Option<String>, ApiError> {
        let settings = Settings::load(&self.account).await?;
        Ok(Some(settings.region().to_owned()).filter(|region| !region.is_empty()))
    }

    /// Returns the S3 URL that the environment or the profile sets, or else the AWS endpoint for
    /// `region`.
    pub async fn default_endpoint(&self, region: &str) -> Result<String, ApiError> {
        Ok(Settings::load(&self.account)
            .await?
            .service_endpoint(SERVICE, region, None))
    }

    /// Adds the signature to `headers`, and returns the URL to request.
    pub async fn sign_request(
        &self,
        method: &Method,
        url: &str,
        headers: &mut HeaderMap,
        body: &[u8],
        region: &str,
    ) -> Result<String, ApiError> {
        let fetch = Box::pin(async {
            let settings = Settings::load(&self.account).await?;
            let sts_region = if settings.region().is_empty() {
                region
            } else {
                settings.region()
            };
            resolve_aws_credentials(
                &CredentialChain {
                    api: &self.api,
                    settings: &settings,
                    region: sts_region,
                    fips_sts: None,
                },
                SERVICE,
            )
            .await
        });
        let credentials = Credentials {
            region: region.to_owned(),
            ..self.api.cached_credentials(fetch).await?
        };

        let url = Url::parse(url).map_err(ApiError::from_message)?;
        let url = build_sigv4_canonical_url(&url, url.uri().path())?;
        let added = build_sigv4_signature_headers(
            &SigningInput {
                method,
                url: &url,
                headers,
                body,
            },
            &credentials,
            self.signing_name,
            self.api.now_ms(),
        )?;
        headers.extend(added);
        Ok(url.uri().to_string())
    }

    /// Returns the client that caches the credentials, and renews them after a rejection.
    pub fn credentials_client(&self) -> &Api {
        &self.api
    }
}

#[cfg(test)]
mod tests {
    use model::seam::SystemClock;

    use super::*;

    #[tokio::test]
    async fn s3_dual_stack_endpoint_is_under_amazonaws_com() {
        let account =
            Account::new(&|name| (name == "AWS_USE_DUALSTACK_ENDPOINT").then(|| "true".to_owned()));
        let signer = S3Signer::new(
            account,
            S3Service::Standard,
            HttpConfig::default(),
            Arc::new(SystemClock::new()),
        );

        let endpoint = signer.default_endpoint("eu-west-1").await.unwrap();
        assert_eq!(endpoint, "https://s3.dualstack.eu-west-1.amazonaws.com");
    }
}

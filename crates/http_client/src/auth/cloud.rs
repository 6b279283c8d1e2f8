//! Authentication of outgoing requests with cloud credentials: `sigv4`, `azuread` and `google_iam`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue, Request};
use http_body_util::Full;
use model::seam::BoxFuture;

use super::aws::{Credentials, Sigv4};
use super::azure::AzureAd;
use super::cache::CredentialCache;
use super::environment::EnvLookup;
use super::google::GoogleIam;
use super::sigv4::{
    SECURITY_TOKEN, SigningInput, build_sigv4_canonical_url, build_sigv4_signature_headers,
    normalize_url_path,
};
use crate::api::Api;
use crate::common::{ConnectionContext, sensitive_header_value};
use crate::config::{Auth, HttpConfig, Pem, ProxyConfig};
use crate::error::ClientError;
use crate::retry::Failure;
use crate::secret::Secret;
use crate::url::Url;

/// Timeout of each request to a credentials service.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Cloud credentials, and the HTTP settings for obtaining them.
#[derive(Clone, Debug, PartialEq)]
pub struct CloudAuth {
    /// The source of the credentials.
    pub provider: Provider,
    /// The HTTP client settings for requests to token servers. Metadata services are always reached
    /// directly.
    pub http: HttpConfig,
}

/// The cloud provider that issues credentials, with its authentication settings.
#[derive(Clone, Debug, PartialEq)]
pub enum Provider {
    /// AWS Signature Version 4.
    Aws(Sigv4),
    /// A Microsoft Entra ID token.
    Azure(AzureAd),
    /// A Google access token.
    Google(GoogleIam),
}

impl Provider {
    /// Returns authentication settings that reach token servers through the environment's proxy, as
    /// the SDKs do.
    pub fn into_cloud_auth_with_env_proxy(self, look_up: EnvLookup<'_>) -> Auth {
        let mut http = HttpConfig {
            proxy: ProxyConfig::from_environment(look_up),
            ..HttpConfig::default()
        };
        if let Self::Aws(sigv4) = &self {
            http.tls.ca = sigv4.ca_bundle_path().map(Pem::File);
        }
        Auth::Cloud(Box::new(CloudAuth {
            provider: self,
            http,
        }))
    }
}

/// Obtains and caches the cloud credentials of one client.
pub(crate) struct CloudSession {
    provider: Provider,
    api: Box<Api>,
}

/// Cloud credentials that are currently valid.
pub(crate) enum Grant<'a> {
    Signature {
        credentials: Credentials,
        service: &'a str,
    },
    Bearer {
        token: Secret,
        quota_project: String,
    },
}

impl CloudSession {
    pub(crate) fn new(
        auth: &CloudAuth,
        context: &ConnectionContext,
        cache: &Arc<CredentialCache>,
    ) -> Self {
        // Redirects are disabled, because they would carry the secrets in a token request to
        // another host.
        let http = HttpConfig {
            auth: Auth::None,
            follow_redirects: false,
            ..auth.http.clone()
        };
        Self {
            provider: auth.provider.clone(),
            api: Box::new(Api::new(&http, context, TIMEOUT).with_credential_cache(cache)),
        }
    }

    /// Returns valid cloud credentials. The future is boxed because it is recursive: requests for
    /// credentials go through an HTTP session too.
    pub(crate) fn current_credentials(&self) -> BoxFuture<'_, Result<Grant<'_>, ClientError>> {
        Box::pin(async move {
            let (key, grant) = match &self.provider {
                Provider::Aws(sigv4) => {
                    let credentials = sigv4.signing_credentials(&self.api).await;
                    let service = &*sigv4.service;
                    (
                        "sigv4",
                        credentials.map(|credentials| Grant::Signature {
                            credentials,
                            service,
                        }),
                    )
                }
                Provider::Azure(azure) => {
                    let token = azure.access_token(&self.api).await;
                    (
                        "azuread",
                        token.map(|token| Grant::Bearer {
                            token,
                            quota_project: String::new(),
                        }),
                    )
                }
                Provider::Google(google) => {
                    let token = google.access_token(&self.api).await;
                    (
                        "google_iam",
                        token.map(|(token, quota_project)| Grant::Bearer {
                            token,
                            quota_project,
                        }),
                    )
                }
            };
            grant.map_err(|error| {
                let message = format!("{key}: failed to get credentials: {error}");
                ClientError::Credentials(Failure::new(error.cause(), message))
            })
        })
    }
}

impl Grant<'_> {
    /// Adds the signature or bearer token to a request for `url`, at the time `now` in ms. Returns
    /// the header that holds the secret, so that it can be redacted if a response repeats it.
    pub(crate) fn add_signature_or_bearer_token(
        &self,
        request: &mut Request<Full<Bytes>>,
        url: &Url,
        body: &[u8],
        now: i64,
    ) -> Result<Option<(HeaderName, HeaderValue)>, ClientError> {
        let secret_header = match self {
            Self::Signature {
                credentials,
                service,
            } => {
                let url = build_sigv4_canonical_url(url, &normalize_url_path(url.uri().path()))?;
                let input = SigningInput {
                    method: request.method(),
                    url: &url,
                    headers: request.headers(),
                    body,
                };
                let added = build_sigv4_signature_headers(&input, credentials, service, now)?;
                request.headers_mut().extend(added);
                *request.uri_mut() = url.uri();
                SECURITY_TOKEN
            }
            Self::Bearer {
                token,
                quota_project,
            } => {
                let headers = request.headers_mut();
                headers.insert(
                    AUTHORIZATION,
                    sensitive_header_value("Authorization", &format!("Bearer {}", token.expose()))?,
                );
                if !quota_project.is_empty() {
                    let project = sensitive_header_value("X-Goog-User-Project", quota_project)?;
                    headers.entry("x-goog-user-project").or_insert(project);
                }
                AUTHORIZATION
            }
        };
        Ok(request
            .headers()
            .get(&secret_header)
            .cloned()
            .map(|value| (secret_header, value)))
    }

    pub(crate) fn aws_endpoint(self) -> Option<String> {
        match self {
            Self::Signature { credentials, .. } => Some(credentials.endpoint),
            Self::Bearer { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests;

//! Microsoft Entra ID (Azure AD) access tokens, obtained as by the Azure SDK for Go.

mod managed;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;

use super::environment::{EnvLookup, Environment, first_non_empty, read_credentials_file};
use super::jwt;
use super::token::{Token, request_grant};
use crate::api::{Api, ApiError, percent_encode};
use crate::secret::Secret;

/// The error message for a password-protected (PKCS#12) certificate.
pub const NO_PKCS12: &str =
    "PKCS#12 certificates are not supported; convert the file to PEM with `openssl pkcs12 -nodes`";
const ASSERTION_TYPE: (&str, &str) =
    ("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-bearer");

const LISTED_VARIABLES: [&str; 8] = [
    "AZURE_TENANT_ID",
    "AZURE_CLIENT_ID",
    "AZURE_CLIENT_SECRET",
    "AZURE_FEDERATED_TOKEN_FILE",
    "AZURE_AUTHORITY_HOST",
    "AZURE_POD_IDENTITY_AUTHORITY_HOST",
    "IDENTITY_ENDPOINT",
    "IDENTITY_HEADER",
];
const UNLISTED_VARIABLES: [&str; 11] = [
    "AZURE_CLIENT_CERTIFICATE_PATH",
    "AZURE_CLIENT_CERTIFICATE_PASSWORD",
    "AZURE_CLIENT_SEND_CERTIFICATE_CHAIN",
    "AZURE_USERNAME",
    "AZURE_PASSWORD",
    "AZURE_TOKEN_CREDENTIALS",
    "IDENTITY_SERVER_THUMBPRINT",
    "IMDS_ENDPOINT",
    "MSI_ENDPOINT",
    "MSI_SECRET",
    "DEFAULT_IDENTITY_CLIENT_ID",
];

/// Reads the SDK's environment variables.
pub fn read_environment(look_up: EnvLookup<'_>) -> Environment {
    Environment::read(&LISTED_VARIABLES, &UNLISTED_VARIABLES, look_up)
}

/// One of Azure's separate clouds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cloud {
    /// The URL of the Resource Manager.
    pub manager: String,
    /// The URL of the authority that issues tokens.
    pub login: String,
}

impl Cloud {
    /// Returns the cloud with the given `environment` name from service discovery, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        let (manager, login) = match name.to_ascii_uppercase().as_str() {
            "AZURECLOUD" | "AZUREPUBLICCLOUD" | "AZUREGERMANCLOUD" => {
                ("https://management.azure.com", "https://login.microsoftonline.com")
            }
            "AZURECHINACLOUD" => ("https://management.chinacloudapi.cn", "https://login.chinacloudapi.cn"),
            "AZUREUSGOVERNMENT" | "AZUREUSGOVERNMENTCLOUD" => {
                ("https://management.usgovcloudapi.net", "https://login.microsoftonline.us")
            }
            _ => return None,
        };
        Some(Self { manager: manager.into(), login: login.into() })
    }
}

/// An identity, and the scope of its tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct AzureAd {
    /// The URL of the cloud's authority.
    pub login: String,
    /// The scope, such as `https://monitor.azure.com//.default`.
    pub scope: String,
    /// The tenant ID. If empty, the environment's is used.
    pub tenant_id: String,
    /// The client ID. If empty, the environment's is used, or the system-assigned managed identity.
    pub client_id: String,
    /// How the client authenticates.
    pub credential: Credential,
    /// The SDK's environment variables, from [`read_environment`].
    pub environment: Environment,
}

/// How a client authenticates.
#[derive(Clone, Debug, PartialEq)]
pub enum Credential {
    /// Authenticates with a client secret.
    Secret(Secret),
    /// Authenticates with an assertion signed by the key of a certificate.
    Certificate(Certificate),
    /// Authenticates with a Kubernetes service account token, from this file, or else the
    /// environment's or the default one.
    WorkloadIdentity(Option<PathBuf>),
    /// Uses the managed identity of the host.
    ManagedIdentity,
    /// Uses the first method that the environment configures, like the SDK's default credential.
    Sdk,
}

/// A client certificate.
#[derive(Clone, Debug, PartialEq)]
pub struct Certificate {
    /// PEM files with the certificates and the key.
    pub files: Vec<PathBuf>,
    /// Whether a password is set, which implies PKCS#12.
    pub has_password: bool,
    /// Whether to send the certificates too, for subject name and issuer authentication.
    pub send_chain: bool,
}

impl AzureAd {
    /// Returns a valid access token, cached in `api`.
    pub async fn access_token(&self, api: &Api) -> Result<Secret, ApiError> {
        let fetch = Box::pin(async {
            match &self.credential {
                Credential::Secret(secret) => {
                    self.request_token(api, &[("client_secret", secret.expose())]).await
                }
                Credential::Certificate(certificate) => self.token_from_certificate(api, certificate).await,
                Credential::WorkloadIdentity(file) => {
                    self.token_from_federated_token(api, file.as_deref()).await
                }
                Credential::ManagedIdentity => managed::request_token(self, api, &self.client_id).await,
                Credential::Sdk => self.token_from_default_chain(api).await,
            }
        });
        api.cached_credentials(fetch).await
    }

    fn effective_client_id(&self) -> &str {
        first_non_empty([&self.client_id, self.environment.get("AZURE_CLIENT_ID")])
    }

    fn token_url(&self) -> Result<String, ApiError> {
        let tenant = first_non_empty([&self.tenant_id, self.environment.get("AZURE_TENANT_ID")]);
        if tenant.is_empty() || self.effective_client_id().is_empty() {
            return Err(ApiError::other("no tenant or client ID: set AZURE_TENANT_ID and AZURE_CLIENT_ID"));
        }
        let login = first_non_empty([self.environment.get("AZURE_AUTHORITY_HOST"), &self.login])
            .trim_end_matches('/');
        Ok(format!("{login}/{}/oauth2/v2.0/token", percent_encode(tenant)))
    }

    async fn request_token(&self, api: &Api, proof: &[(&str, &str)]) -> Result<Token, ApiError> {
        let is_user = proof.iter().any(|(name, _)| *name == "username");
        let grant_type = if is_user { "password" } else { "client_credentials" };
        let common =
            [("grant_type", grant_type), ("client_id", self.effective_client_id()), ("scope", &self.scope)];
        request_grant(api, &self.token_url()?, &[&common[..], proof].concat(), None).await
    }

    /// Requests a token with a federated token. The file is read each time, because Kubernetes
    /// rotates it.
    async fn token_from_federated_token(&self, api: &Api, file: Option<&Path>) -> Result<Token, ApiError> {
        let default = "/var/run/secrets/azure/tokens/azure-identity-token";
        let default =
            Path::new(first_non_empty([self.environment.get("AZURE_FEDERATED_TOKEN_FILE"), default]));
        let token = read_credentials_file(file.unwrap_or(default)).await?;
        self.request_token(api, &[ASSERTION_TYPE, ("client_assertion", token.trim())]).await
    }

    async fn token_from_certificate(&self, api: &Api, certificate: &Certificate) -> Result<Token, ApiError> {
        let mut pem = String::new();
        for file in &certificate.files {
            pem += &read_credentials_file(file).await?;
            pem.push('\n');
        }
        let assertion = self.sign_assertion(certificate, &pem, &self.token_url()?, api.now_ms() / 1000);
        let assertion = assertion.map_err(|e| ApiError::other(format!("{:?}: {e}", certificate.files)))?;
        self.request_token(api, &[ASSERTION_TYPE, ("client_assertion", &assertion)]).await
    }

    fn sign_assertion(
        &self,
        settings: &Certificate,
        pem: &str,
        url: &str,
        now: i64,
    ) -> Result<String, String> {
        if settings.has_password || !pem.contains("-----BEGIN") {
            return Err(NO_PKCS12.into());
        }
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let mut chain = chain.map_err(|_| "invalid PEM")?;

        // Exported files do not always start with the key's own certificate.
        let key = jwt::public_key(pem)?;
        let leaf_index = chain.iter().position(|der| der.windows(key.len()).any(|bytes| bytes == key));
        let leaf_index = leaf_index.ok_or("found no certificate for the private key")?;
        chain[..=leaf_index].rotate_right(1);

        let mut header = json!({ "x5t#S256": URL_SAFE_NO_PAD.encode(digest(&SHA256, &chain[0])) });
        if settings.send_chain {
            header["x5c"] = chain.iter().map(|der| STANDARD.encode(der)).collect();
        }
        let client = self.effective_client_id();
        let id = jwt::random_uuid()?;
        let claims =
            json!({ "aud": url, "iss": client, "sub": client, "jti": id, "nbf": now, "exp": now + 600 });
        jwt::sign("PS256", header, &claims, pem)
    }

    /// Requests a token like the SDK's `DefaultAzureCredential`, without the developer tools.
    async fn token_from_default_chain(&self, api: &Api) -> Result<Token, ApiError> {
        let variable = |name: &str| self.environment.get(&format!("AZURE_{name}"));
        let selected = variable("TOKEN_CREDENTIALS");
        let allows = |name: &str| ["", "prod"].contains(&selected) || selected.eq_ignore_ascii_case(name);

        if allows("EnvironmentCredential") {
            let [secret, path, user] = ["CLIENT_SECRET", "CLIENT_CERTIFICATE_PATH", "USERNAME"].map(variable);
            if !secret.is_empty() {
                return self.request_token(api, &[("client_secret", secret)]).await;
            }
            if !path.is_empty() {
                let chain = variable("CLIENT_SEND_CERTIFICATE_CHAIN");
                let certificate = Certificate {
                    files: vec![path.into()],
                    has_password: !variable("CLIENT_CERTIFICATE_PASSWORD").is_empty(),
                    send_chain: chain == "1" || chain.eq_ignore_ascii_case("true"),
                };
                return self.token_from_certificate(api, &certificate).await;
            }
            if !user.is_empty() && !variable("PASSWORD").is_empty() {
                return self
                    .request_token(api, &[("username", user), ("password", variable("PASSWORD"))])
                    .await;
            }
        }

        if allows("WorkloadIdentityCredential") && !variable("FEDERATED_TOKEN_FILE").is_empty() {
            return self.token_from_federated_token(api, None).await;
        }

        let reason = if allows("ManagedIdentityCredential") {
            match managed::request_token(self, api, self.effective_client_id()).await {
                Ok(token) => return Ok(token),
                Err(error) => format!("managed identity failed: {error}"),
            }
        } else {
            format!("AZURE_TOKEN_CREDENTIALS is {selected:?}")
        };
        let note = "logins of the Azure CLI and PowerShell are not supported";
        Err(ApiError::other(format!("found no Azure credentials in the environment ({note}); {reason}")))
    }
}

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

use super::environment::{EnvLookup, Environment, first_non_empty_string, read_credentials_file};
use super::jwt;
use super::token::{Token, request_oauth_token};
use crate::api::{Api, ApiError, percent_encode};
use crate::secret::Secret;

/// The error message for a password-protected (PKCS#12) certificate.
pub const NO_PKCS12: &str =
    "PKCS#12 certificates are not supported; convert the file to PEM with `openssl pkcs12 -nodes`";
const ASSERTION_TYPE: (&str, &str) = (
    "client_assertion_type",
    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
);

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

/// Reads the environment variables that the Azure SDK uses.
pub fn read_azure_environment_variables(look_up: EnvLookup<'_>) -> Environment {
    Environment::read(&LISTED_VARIABLES, &UNLISTED_VARIABLES, look_up)
}

/// The endpoints of one Azure cloud, such as the public, China or US Government cloud.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cloud {
    /// The URL of the Azure Resource Manager API.
    pub manager: String,
    /// The URL of the Microsoft Entra ID authority that issues access tokens.
    pub login: String,
}

impl Cloud {
    /// Returns the Azure cloud that the `environment` setting of service discovery names, ignoring
    /// case.
    pub fn from_name(name: &str) -> Option<Self> {
        let (manager, login) = match name.to_ascii_uppercase().as_str() {
            "AZURECLOUD" | "AZUREPUBLICCLOUD" | "AZUREGERMANCLOUD" => (
                "https://management.azure.com",
                "https://login.microsoftonline.com",
            ),
            "AZURECHINACLOUD" => (
                "https://management.chinacloudapi.cn",
                "https://login.chinacloudapi.cn",
            ),
            "AZUREUSGOVERNMENT" | "AZUREUSGOVERNMENTCLOUD" => (
                "https://management.usgovcloudapi.net",
                "https://login.microsoftonline.us",
            ),
            _ => return None,
        };
        Some(Self {
            manager: manager.into(),
            login: login.into(),
        })
    }
}

/// The Azure identity to authenticate as, and the OAuth scope of its access tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct AzureAd {
    /// The URL of the Microsoft Entra ID authority that issues access tokens.
    pub login: String,
    /// The OAuth scope of the access tokens, such as `https://monitor.azure.com//.default`.
    pub scope: String,
    /// The Azure tenant ID. If empty, `AZURE_TENANT_ID` is used.
    pub tenant_id: String,
    /// The Azure client ID. If empty, `AZURE_CLIENT_ID` or the system-assigned managed identity is
    /// used.
    pub client_id: String,
    /// The method by which the client authenticates with Azure.
    pub credential: Credential,
    /// The environment variables that the Azure SDK uses, from
    /// [`read_azure_environment_variables`].
    pub environment: Environment,
}

/// The method by which a client proves its identity to Microsoft Entra ID.
#[derive(Clone, Debug, PartialEq)]
pub enum Credential {
    /// Authenticates with a client secret.
    Secret(Secret),
    /// Authenticates with an assertion signed by the key of a certificate.
    Certificate(Certificate),
    /// Authenticates with a Kubernetes service account token. The token is read from the given
    /// file, or else from `AZURE_FEDERATED_TOKEN_FILE` or the default path.
    WorkloadIdentity(Option<PathBuf>),
    /// Uses the managed identity of the host.
    ManagedIdentity,
    /// Uses the first method that the environment configures, like the SDK's default credential.
    Sdk,
}

/// A client certificate for authentication with Microsoft Entra ID.
#[derive(Clone, Debug, PartialEq)]
pub struct Certificate {
    /// PEM files with the certificates and the key.
    pub files: Vec<PathBuf>,
    /// Whether a certificate password is set, which implies the unsupported PKCS#12 format.
    pub has_password: bool,
    /// Whether to send the certificate chain with the signed assertion, for Azure's subject name
    /// and issuer authentication.
    pub send_chain: bool,
}

impl AzureAd {
    /// Returns a valid Azure access token. It is cached in `api` and requested only when needed.
    pub async fn access_token(&self, api: &Api) -> Result<Secret, ApiError> {
        let fetch = Box::pin(async {
            match &self.credential {
                Credential::Secret(secret) => {
                    self.request_token(api, &[("client_secret", secret.expose())])
                        .await
                }
                Credential::Certificate(certificate) => {
                    self.token_from_certificate(api, certificate).await
                }
                Credential::WorkloadIdentity(file) => {
                    self.token_from_federated_token(api, file.as_deref()).await
                }
                Credential::ManagedIdentity => {
                    managed::request_managed_identity_token(self, api, &self.client_id).await
                }
                Credential::Sdk => self.token_from_default_credential_chain(api).await,
            }
        });
        api.cached_credentials(fetch).await
    }

    fn effective_client_id(&self) -> &str {
        first_non_empty_string([&self.client_id, self.environment.get("AZURE_CLIENT_ID")])
    }

    fn token_url(&self) -> Result<String, ApiError> {
        let tenant =
            first_non_empty_string([&self.tenant_id, self.environment.get("AZURE_TENANT_ID")]);
        if tenant.is_empty() || self.effective_client_id().is_empty() {
            return Err(ApiError::from_message(
                "no tenant or client ID: set AZURE_TENANT_ID and AZURE_CLIENT_ID",
            ));
        }
        let login =
            first_non_empty_string([self.environment.get("AZURE_AUTHORITY_HOST"), &self.login])
                .trim_end_matches('/');
        Ok(format!(
            "{login}/{}/oauth2/v2.0/token",
            percent_encode(tenant)
        ))
    }

    async fn request_token(&self, api: &Api, proof: &[(&str, &str)]) -> Result<Token, ApiError> {
        let is_user = proof.iter().any(|(name, _)| *name == "username");
        let grant_type = if is_user {
            "password"
        } else {
            "client_credentials"
        };
        let common = [
            ("grant_type", grant_type),
            ("client_id", self.effective_client_id()),
            ("scope", &self.scope),
        ];
        request_oauth_token(
            api,
            &self.token_url()?,
            &[&common[..], proof].concat(),
            None,
        )
        .await
    }

    /// Requests an access token in exchange for a federated (workload identity) token. The token
    /// file is read each time, because Kubernetes rotates it.
    async fn token_from_federated_token(
        &self,
        api: &Api,
        file: Option<&Path>,
    ) -> Result<Token, ApiError> {
        let default = "/var/run/secrets/azure/tokens/azure-identity-token";
        let default = Path::new(first_non_empty_string([
            self.environment.get("AZURE_FEDERATED_TOKEN_FILE"),
            default,
        ]));
        let token = read_credentials_file(file.unwrap_or(default)).await?;
        self.request_token(api, &[ASSERTION_TYPE, ("client_assertion", token.trim())])
            .await
    }

    async fn token_from_certificate(
        &self,
        api: &Api,
        certificate: &Certificate,
    ) -> Result<Token, ApiError> {
        let mut pem = String::new();
        for file in &certificate.files {
            pem += &read_credentials_file(file).await?;
            pem.push('\n');
        }
        let assertion =
            self.sign_assertion(certificate, &pem, &self.token_url()?, api.now_ms() / 1000);
        let assertion = assertion
            .map_err(|e| ApiError::from_message(format!("{:?}: {e}", certificate.files)))?;
        self.request_token(api, &[ASSERTION_TYPE, ("client_assertion", &assertion)])
            .await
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

        // Move the private key's certificate to the front of the chain: exported PEM files do not
        // always start with it.
        let key = jwt::public_key_from_pem(pem)?;
        let leaf_index = chain
            .iter()
            .position(|der| der.windows(key.len()).any(|bytes| bytes == key));
        let leaf_index = leaf_index.ok_or("found no certificate for the private key")?;
        chain[..=leaf_index].rotate_right(1);

        let mut header = json!({ "x5t#S256": URL_SAFE_NO_PAD.encode(digest(&SHA256, &chain[0])) });
        if settings.send_chain {
            header["x5c"] = chain.iter().map(|der| STANDARD.encode(der)).collect();
        }
        let client = self.effective_client_id();
        let id = jwt::random_uuid()?;
        let claims = json!({ "aud": url, "iss": client, "sub": client, "jti": id, "nbf": now, "exp": now + 600 });
        jwt::sign_jwt("PS256", header, &claims, pem)
    }

    /// Requests an Azure access token like the Azure SDK's `DefaultAzureCredential`, but without
    /// trying the logins of developer tools such as the Azure CLI.
    async fn token_from_default_credential_chain(&self, api: &Api) -> Result<Token, ApiError> {
        let variable = |name: &str| self.environment.get(&format!("AZURE_{name}"));
        let selected = variable("TOKEN_CREDENTIALS");
        let allows =
            |name: &str| ["", "prod"].contains(&selected) || selected.eq_ignore_ascii_case(name);

        // As in the SDK, a secret without a tenant and a client is passed over.
        if allows("EnvironmentCredential") && self.token_url().is_ok() {
            let [secret, path, user] =
                ["CLIENT_SECRET", "CLIENT_CERTIFICATE_PATH", "USERNAME"].map(variable);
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
                    .request_token(
                        api,
                        &[("username", user), ("password", variable("PASSWORD"))],
                    )
                    .await;
            }
        }

        if allows("WorkloadIdentityCredential") && !variable("FEDERATED_TOKEN_FILE").is_empty() {
            return self.token_from_federated_token(api, None).await;
        }

        let outcome = if allows("ManagedIdentityCredential") {
            let token =
                managed::request_managed_identity_token(self, api, self.effective_client_id());
            (token.await)
                .map_err(|e| e.map_message(|text| format!("managed identity failed: {text}")))
        } else {
            Err(ApiError::from_message(format!(
                "AZURE_TOKEN_CREDENTIALS is {selected:?}"
            )))
        };
        let note = "logins of the Azure CLI and PowerShell are not supported";
        outcome.map_err(|error| {
            error.map_message(|reason| {
                format!("found no Azure credentials in the environment ({note}); {reason}")
            })
        })
    }
}

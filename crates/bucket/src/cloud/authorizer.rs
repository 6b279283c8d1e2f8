//! Adds credentials to each attempt of a request to Google Cloud Storage or Azure. Tokens come from
//! `http_client`, so they are found, cached and renewed as for remote write and discovery.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use http::header::AUTHORIZATION;
use http_client::api::{Api, ApiError};
use http_client::auth::azure::{AzureAd, Credential};
use http_client::auth::google::GoogleIam;
use http_client::retry::{Cause, Failure};
use http_client::{ConnectionContext, Firewall, HttpConfig};
use model::seam::SystemClock;
use object_store::azure::{AzureAccessKey, AzureAuthorizer, AzureCredential, split_sas};
use object_store::client::HttpRequest;

use super::{CloudConfig, CloudCredentials, CloudProvider};
use crate::error::describe_error;
use crate::transport::credentials_failure;

const GOOGLE_SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const AZURE_SCOPE: &str = "https://storage.azure.com/.default";
const AZURE_LOGIN: &str = "https://login.microsoftonline.com";
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

enum Identity {
    /// Requests are anonymous, or the library has signed them with a service account's key.
    None,
    Google(GoogleIam),
    AzureToken(Box<AzureAd>),
    AzureKey(AzureCredential),
}

pub(super) struct Authorizer {
    identity: Identity,
    account: String,
    /// Reaches token servers and metadata services.
    pub(super) tokens: Api,
}

impl Authorizer {
    pub(super) fn new(config: &CloudConfig, token_http: &HttpConfig) -> object_store::Result<Self> {
        let azure_token = |tenant: &str, client: &str, credential| {
            Identity::AzureToken(Box::new(AzureAd {
                login: AZURE_LOGIN.to_owned(),
                scope: AZURE_SCOPE.to_owned(),
                tenant_id: tenant.to_owned(),
                client_id: client.to_owned(),
                credential,
                environment: config.environment.clone(),
            }))
        };
        let identity = match &config.credentials {
            CloudCredentials::Default => match config.provider {
                CloudProvider::Azure => azure_token("", "", Credential::Sdk),
                CloudProvider::Gcs => Identity::Google(GoogleIam {
                    credentials_file: None,
                    scope: GOOGLE_SCOPE,
                    environment: config.environment.clone(),
                }),
            },
            CloudCredentials::Anonymous | CloudCredentials::ServiceAccountKey(_) => Identity::None,
            CloudCredentials::AccountKey(key) => {
                let key = AzureAccessKey::try_new(key.expose())?;
                Identity::AzureKey(AzureCredential::AccessKey(key))
            }
            CloudCredentials::SharedAccessSignature(signature) => {
                Identity::AzureKey(AzureCredential::SASToken(split_sas(signature.expose())?))
            }
            CloudCredentials::Application {
                tenant,
                client,
                secret,
            } => azure_token(tenant, client, Credential::Secret(secret.clone())),
            CloudCredentials::ManagedIdentity(client) => {
                azure_token("", client, Credential::ManagedIdentity)
            }
        };

        let context = ConnectionContext {
            user_agent: http_client::user_agent(http_client::USER_AGENT),
            clock: Arc::new(SystemClock::new()),
            firewall: Firewall::default(),
        };
        Ok(Self {
            identity,
            account: config.account.clone(),
            tokens: Api::new(token_http, &context, TOKEN_TIMEOUT),
        })
    }

    pub(super) async fn authorize(&self, request: &mut HttpRequest) -> Result<(), Failure> {
        match &self.identity {
            Identity::None => Ok(()),
            Identity::Google(identity) => {
                let token = identity.access_token(&self.tokens).await;
                let (token, _) = token.map_err(|error| credentials_failure(&error))?;
                let value = HeaderValue::from_str(&format!("Bearer {}", token.expose()));
                let invalid = |_| credentials_failure(&ApiError::from_message("invalid token"));
                (request.headers_mut()).insert(AUTHORIZATION, value.map_err(invalid)?);
                Ok(())
            }
            Identity::AzureToken(identity) => {
                let token = identity.access_token(&self.tokens).await;
                let token = token
                    .map_err(|error| credentials_failure(&error))?
                    .expose()
                    .to_owned();
                self.authorize_for_azure(request, &AzureCredential::BearerToken(token))
            }
            Identity::AzureKey(key) => self.authorize_for_azure(request, key),
        }
    }

    fn authorize_for_azure(
        &self,
        request: &mut HttpRequest,
        credential: &AzureCredential,
    ) -> Result<(), Failure> {
        let authorized = AzureAuthorizer::new(credential, &self.account).try_authorize(request);
        authorized.map_err(|error| Failure::new(Cause::Permanent, describe_error(&error)))
    }
}

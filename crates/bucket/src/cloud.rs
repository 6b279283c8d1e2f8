//! Google Cloud Storage and Azure Blob Storage, through the `object_store` library. Its requests go
//! through `transport`, and so have the same retries, TLS and proxy settings as all others.

mod authorizer;
mod azure;
mod connector;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use http_client::auth::azure::read_azure_environment_variables;
use http_client::auth::environment::{EnvLookup, Environment};
use http_client::auth::google::read_google_sdk_environment;
use http_client::{HttpConfig, ProxyConfig, Secret};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig, StaticCredentialProvider};

use crate::error::describe_error;
use crate::store::{LibraryStore, Store, parse_object_key_as_path};
use crate::transport::Transport;
use authorizer::Authorizer;
use azure::AzureStore;
use connector::Connector;

/// A service other than S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudProvider {
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

/// How requests to Google Cloud Storage or Azure Blob Storage are authorized.
#[derive(Clone, Debug, PartialEq)]
pub enum CloudCredentials {
    /// With the identity that the provider's SDK would find in the environment.
    Default,
    /// Not at all, for an emulator.
    Anonymous,
    /// With the JSON key of a Google service account.
    ServiceAccountKey(Secret),
    /// With the key of an Azure storage account.
    AccountKey(Secret),
    /// With an Azure shared access signature.
    SharedAccessSignature(Secret),
    /// With the tokens of a Microsoft Entra application.
    Application {
        /// The tenant ID.
        tenant: String,
        /// The client ID.
        client: String,
        /// The client secret.
        secret: Secret,
    },
    /// With the tokens of the Azure managed identity that has this client ID.
    ManagedIdentity(String),
}

/// A location in Google Cloud Storage or Azure Blob Storage, and its client settings.
#[derive(Clone, Debug)]
pub struct CloudConfig {
    /// The service.
    pub provider: CloudProvider,
    /// The name of the bucket or container.
    pub bucket: String,
    /// The key prefix within the bucket.
    pub prefix: String,
    /// The name of the Azure storage account.
    pub account: String,
    /// The URL of the service. Only Google Cloud Storage has a default.
    pub endpoint: Option<String>,
    /// The source of the credentials.
    pub credentials: CloudCredentials,
    /// The variables of the provider's SDK.
    pub environment: Environment,
    /// The maximum number of retries of a failed request.
    pub max_retries: Option<u64>,
    /// The TLS and proxy settings.
    pub http: HttpConfig,
}

impl fmt::Display for CloudConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            account,
            bucket,
            prefix,
            ..
        } = self;
        match self.provider {
            CloudProvider::Gcs => write!(f, "gs://{bucket}/{prefix}"),
            CloudProvider::Azure => write!(f, "azure://{account}/{bucket}/{prefix}"),
        }
    }
}

impl CloudConfig {
    /// Reads the proxy and the variables of the provider's SDK.
    pub(crate) fn read_env_variables(&mut self, env: EnvLookup<'_>) {
        let variable = |name: &str| env(name).filter(|value| !value.is_empty());
        self.http.proxy = ProxyConfig::from_environment(env);
        self.environment = match self.provider {
            CloudProvider::Gcs => read_google_sdk_environment(env),
            CloudProvider::Azure => read_azure_environment_variables(env),
        };

        let emulator = variable("STORAGE_EMULATOR_HOST");
        if let Some(host) = emulator.filter(|_| self.provider == CloudProvider::Gcs) {
            let scheme = if host.contains("://") { "" } else { "http://" };
            self.endpoint = Some(format!("{scheme}{host}"));
            if self.credentials == CloudCredentials::Default
                && variable("GOOGLE_APPLICATION_CREDENTIALS").is_none()
            {
                self.credentials = CloudCredentials::Anonymous;
            }
        }
    }

    pub(crate) fn open(&self) -> Result<Arc<dyn Store>, String> {
        let describe = |error| describe_error(&error);
        let token_http = self
            .http
            .for_token_servers()
            .map_err(|error| error.to_string())?;
        let connector = Connector {
            transport: Arc::new(Transport::new(&self.http, self.max_retries)?),
            authorizer: Arc::new(Authorizer::new(self, &token_http).map_err(describe)?),
        };
        let store = self.build_client(connector.clone()).map_err(describe)?;
        let store = PrefixStore::new(store, parse_object_key_as_path(&self.prefix)?);
        let library = LibraryStore(Box::new(store), Some(Arc::clone(&connector.transport)));
        Ok(match self.provider {
            CloudProvider::Gcs => Arc::new(library),
            CloudProvider::Azure => Arc::new(AzureStore {
                library,
                connector,
                config: self.clone(),
            }),
        })
    }

    /// Builds a client that leaves retries and credentials to `connector`.
    fn build_client(&self, connector: Connector) -> object_store::Result<Box<dyn ObjectStore>> {
        let retry = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        match self.provider {
            CloudProvider::Gcs => {
                let mut builder = GoogleCloudStorageBuilder::new()
                    .with_bucket_name(&self.bucket)
                    .with_disable_bulk_delete(true);
                if let Some(endpoint) = &self.endpoint {
                    builder = builder.with_base_url(endpoint);
                }
                builder = match &self.credentials {
                    // The library signs its own tokens with a key, which takes no request.
                    CloudCredentials::ServiceAccountKey(key) => {
                        builder.with_service_account_key(key.expose())
                    }
                    // Without a provider, the library would parse the default credentials itself.
                    _ => {
                        let none = StaticCredentialProvider::new(GcpCredential {
                            bearer: String::new(),
                        });
                        builder
                            .with_credentials(Arc::new(none))
                            .with_skip_signature(true)
                    }
                };
                let builder = builder.with_retry(retry).with_http_connector(connector);
                Ok(Box::new(builder.build()?))
            }
            CloudProvider::Azure => {
                let builder = MicrosoftAzureBuilder::new()
                    .with_account(&self.account)
                    .with_container_name(&self.bucket)
                    .with_endpoint(self.endpoint.clone().unwrap_or_default())
                    .with_skip_signature(true);
                let builder = builder.with_retry(retry).with_http_connector(connector);
                Ok(Box::new(builder.build()?))
            }
        }
    }
}

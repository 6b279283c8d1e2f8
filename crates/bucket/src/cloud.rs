//! Google Cloud Storage and Azure Blob Storage, through the `object_store` library. Its requests go
//! through `transport`, and so have the same retries, TLS and proxy settings as all others.

use std::fmt;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use http_client::auth::environment::{EnvLookup, Environment};
use http_client::auth::google::read_google_sdk_environment;
use http_client::{HttpConfig, ProxyConfig, Secret};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use crate::google::DefaultCredentials;
use crate::store::{LibraryStore, describe_error, parse_object_key_as_path};
use crate::transport::{Cause, Request, Transport, interpret_response};

/// The variables of Azure's SDKs for an application, a workload identity or a managed identity,
/// with their keys in `object_store`.
const AZURE_VARIABLES: [(&str, &str); 6] = [
    ("AZURE_TENANT_ID", "tenant_id"),
    ("AZURE_CLIENT_ID", "client_id"),
    ("AZURE_CLIENT_SECRET", "client_secret"),
    ("AZURE_FEDERATED_TOKEN_FILE", "federated_token_file"),
    ("AZURE_AUTHORITY_HOST", "authority_host"),
    ("IDENTITY_ENDPOINT", "msi_endpoint"),
];

/// A service other than S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudProvider {
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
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
    /// The URL of the service, unless it is the provider's default.
    pub endpoint: Option<String>,
    /// The credentials, by their configuration keys in `object_store`.
    pub credentials: Vec<(&'static str, Secret)>,
    /// The variables of Google's SDK, which select the credentials if none are configured.
    pub google_environment: Option<Environment>,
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
    /// Reads the proxy and, unless credentials are configured, the variables of the provider's SDKs.
    pub(crate) fn read_env_variables(&mut self, env: EnvLookup<'_>) {
        let variable = |name: &str| env(name).filter(|value| !value.is_empty());
        self.http.proxy = ProxyConfig::from_environment(env);
        if self.provider == CloudProvider::Azure && self.credentials.is_empty() {
            let read =
                |(name, key): &(&str, &'static str)| Some((*key, Secret::new(variable(name)?)));
            (self.credentials).extend(AZURE_VARIABLES.iter().filter_map(read));
        }

        let emulator = variable("STORAGE_EMULATOR_HOST");
        if let Some(host) = emulator.filter(|_| self.provider == CloudProvider::Gcs) {
            let scheme = if host.contains("://") { "" } else { "http://" };
            self.endpoint = Some(format!("{scheme}{host}"));
            if self.credentials.is_empty() && variable("GOOGLE_APPLICATION_CREDENTIALS").is_none() {
                self.credentials
                    .push(("skip_signature", Secret::new("true")));
            }
        }
        if self.provider == CloudProvider::Gcs && self.credentials.is_empty() {
            self.google_environment = Some(read_google_sdk_environment(env));
        }
    }

    pub(crate) fn open(&self) -> Result<LibraryStore, String> {
        let transport = Arc::new(Transport::new(&self.http, self.max_retries)?);
        let store = self.build_client(Connector(Arc::clone(&transport)));
        let store = store.map_err(|error| describe_error(&error))?;
        let store = PrefixStore::new(store, parse_object_key_as_path(&self.prefix)?);
        Ok(LibraryStore(Box::new(store), Some(transport)))
    }

    fn build_client(&self, transport: Connector) -> object_store::Result<Box<dyn ObjectStore>> {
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
                if let Some(environment) = &self.google_environment {
                    let credentials = DefaultCredentials::new(environment, self.http.proxy.clone());
                    builder = builder.with_credentials(Arc::new(credentials));
                }
                for (key, value) in &self.credentials {
                    builder = builder.with_config(key.parse()?, value.expose());
                }
                let builder = builder.with_retry(retry).with_http_connector(transport);
                Ok(Box::new(builder.build()?))
            }
            CloudProvider::Azure => {
                let mut builder = MicrosoftAzureBuilder::new()
                    .with_account(&self.account)
                    .with_container_name(&self.bucket);
                if let Some(endpoint) = &self.endpoint {
                    builder = builder.with_endpoint(endpoint.clone());
                }
                for (key, value) in &self.credentials {
                    builder = builder.with_config(key.parse()?, value.expose());
                }
                let builder = builder.with_retry(retry).with_http_connector(transport);
                Ok(Box::new(builder.build()?))
            }
        }
    }
}

/// Connects the library to a [`Transport`].
#[derive(Clone)]
struct Connector(Arc<Transport>);

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let (parts, body) = (&parts, &body.collect().await?.to_bytes());
        let attempt = |earlier| async move {
            let request = Request {
                method: &parts.method,
                url: parts.uri.to_string(),
                headers: &parts.headers,
                body,
            };
            let response = self.0.send_once(request, earlier).await?;
            match interpret_response(&response) {
                // The library takes any 404 for a missing object. It describes other rejections itself.
                Err(error) if error.cause != Cause::Permanent || response.status == 404 => {
                    Err(error)
                }
                _ => Ok(response),
            }
        };
        let failed = |error: String| HttpError::new_boxed(HttpErrorKind::Unknown, error.into());
        let received = self.0.retrier.run(attempt).await.map_err(failed)?;

        let mut response = HttpResponse::new(received.body.into());
        let status = received.status.try_into();
        *response.status_mut() = status.map_err(|_| failed("invalid status".to_owned()))?;
        *response.headers_mut() = received.headers;
        Ok(response)
    }
}

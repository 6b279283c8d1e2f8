//! Google Cloud Storage and Azure Blob Storage, through the `object_store` library. Its requests go
//! through `http_client`, and so have the same TLS and proxy settings as all others.

use std::fmt;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use http_client::auth::environment::EnvLookup;
use http_client::{HttpConfig, OutboundRequest, ProxyConfig, RequestClient, Secret};
use model::seam::SystemClock;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use crate::s3::{DEFAULT_RETRIES, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT};
use crate::store::{LibraryStore, describe_error, parse_object_key_as_path};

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
        let variables: &[_] = match self.provider {
            CloudProvider::Gcs => &[("GOOGLE_APPLICATION_CREDENTIALS", "application_credentials")],
            CloudProvider::Azure => &AZURE_VARIABLES,
        };
        if self.credentials.is_empty() {
            let read =
                |(name, key): &(&str, &'static str)| Some((*key, Secret::new(variable(name)?)));
            self.credentials.extend(variables.iter().filter_map(read));
        }

        let emulator = variable("STORAGE_EMULATOR_HOST");
        if let Some(host) = emulator.filter(|_| self.provider == CloudProvider::Gcs) {
            let scheme = if host.contains("://") { "" } else { "http://" };
            self.endpoint = Some(format!("{scheme}{host}"));
            if self.credentials.is_empty() {
                self.credentials
                    .push(("skip_signature", Secret::new("true")));
            }
        }
    }

    pub(crate) fn open(&self) -> Result<LibraryStore, String> {
        let settings = HttpConfig {
            follow_redirects: false,
            enable_http2: false,
            ..self.http.clone()
        };
        let clock = Arc::new(SystemClock::new());
        let client = RequestClient::new(&settings, http_client::USER_AGENT, clock);
        client.check_config().map_err(|error| error.to_string())?;

        let store = self.build_client(Transport(Arc::new(client)));
        let store = store.map_err(|error| describe_error(&error))?;
        let prefix = parse_object_key_as_path(&self.prefix)?;
        Ok(LibraryStore(Box::new(PrefixStore::new(store, prefix))))
    }

    fn build_client(&self, transport: Transport) -> object_store::Result<Box<dyn ObjectStore>> {
        let retry = RetryConfig {
            max_retries: self.max_retries.unwrap_or(DEFAULT_RETRIES) as usize,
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

#[derive(Clone)]
struct Transport(Arc<RequestClient>);

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let headers = parts.headers.iter();
        let request = OutboundRequest {
            method: parts.method,
            url: &Secret::new(parts.uri.to_string()),
            headers: Vec::from_iter(headers.map(|(name, value)| (name.clone(), value.clone()))),
            body: body.collect().await?.to_bytes(),
            response_limit: MAX_RESPONSE_BYTES,
            timeout: REQUEST_TIMEOUT,
        };
        // All requests are safe to repeat, which is what this kind of error tells the library.
        let failed = |error: String| HttpError::new_boxed(HttpErrorKind::Request, error.into());
        let received = self.0.send_request(request).await;
        let received = received.map_err(|error| failed(error.to_string()))?;

        let mut response = HttpResponse::new(received.body.into());
        let status = received.status.try_into();
        *response.status_mut() = status.map_err(|_| failed("invalid status".to_owned()))?;
        *response.headers_mut() = received.headers;
        Ok(response)
    }
}

//! The S3 client of `object_store`, with its requests sent by `http_client`.

use std::sync::Arc;
use std::time::Duration;

use config::backup::S3Config;
use http_body_util::BodyExt as _;
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret};
use model::seam::SystemClock;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore};

/// Enough for four parts at a time at 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Far above a part, and the manifest of any cluster.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

pub(crate) fn open(config: &S3Config) -> object_store::Result<Arc<dyn ObjectStore>> {
    // Configured keys must not be combined with a session token from the environment.
    let mut builder =
        if config.keys.is_some() { AmazonS3Builder::new() } else { AmazonS3Builder::from_env() };
    let scheme = if config.insecure { "http" } else { "https" };
    let bucket = if config.is_virtual_hosted { format!("{}.", config.bucket) } else { String::new() };
    let endpoint = config.endpoint.as_ref().map(|host| format!("{scheme}://{bucket}{host}"));
    for (key, value) in [
        ("aws_bucket", Some(config.bucket.as_str())),
        ("aws_endpoint", endpoint.as_deref()),
        ("aws_region", config.region.as_deref().or_else(|| region_of(config.endpoint.as_deref()?))),
        ("aws_access_key_id", config.keys.as_ref().map(|(id, _)| id.expose())),
        ("aws_secret_access_key", config.keys.as_ref().map(|(_, secret)| secret.expose())),
        ("aws_session_token", config.session_token.as_ref().map(Secret::expose)),
        ("aws_server_side_encryption", config.encryption),
        ("aws_sse_kms_key_id", config.kms_key_id.as_deref()),
    ] {
        if let Some(value) = value {
            // A key from a Kubernetes Secret often ends in a newline, which no header may have.
            builder = builder.with_config(key.parse()?, value.trim());
        }
    }

    let http = HttpConfig { follow_redirects: false, enable_http2: false, ..config.http.clone() };
    let store = builder
        .with_virtual_hosted_style_request(config.is_virtual_hosted)
        // Not every S3-compatible server has DeleteObjects.
        .with_disable_bulk_delete(true)
        .with_http_connector(Transport(Arc::new(RequestClient::new(
            &http,
            http_client::USER_AGENT,
            Arc::new(SystemClock::new()),
        ))));
    Ok(Arc::new(PrefixStore::new(store.build()?, object_store::path::Path::parse(&config.prefix)?)))
}

/// The region in a host name of AWS, such as `s3.eu-west-1.amazonaws.com`. Thanos needs no `region` beside one.
fn region_of(endpoint: &str) -> Option<&str> {
    Some(endpoint.strip_suffix(".amazonaws.com")?.rsplit_once('.')?.1)
}

#[derive(Clone)]
struct Transport(Arc<RequestClient>);

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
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
        let (head, body) = request.into_parts();
        let request = OutboundRequest {
            method: head.method,
            url: &Secret::new(head.uri.to_string()),
            headers: head.headers.iter().map(|(name, value)| (name.clone(), value.clone())).collect(),
            body: body.collect().await?.to_bytes(),
            answer_limit: MAX_RESPONSE_BYTES,
            timeout: REQUEST_TIMEOUT,
        };
        // This kind is always retried, and every request here can be repeated.
        let received =
            self.0.call(request).await.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
        let mut response = HttpResponse::new(received.body.into());
        *response.status_mut() = http::StatusCode::from_u16(received.status)
            .map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        *response.headers_mut() = received.headers;
        Ok(response)
    }
}

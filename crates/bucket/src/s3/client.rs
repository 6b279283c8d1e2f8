//! Sends signed requests to an S3 bucket, with region discovery and retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_client::api::{ApiError, json_scalar_to_string};
use http_client::auth::aws::{S3Service, S3Signer};
use http_client::{HttpConfig, OutboundRequest, OutboundResponse, RequestClient, Secret, xml};
use model::Backoff;
use model::seam::{Clock, SystemClock};
use model::text::first_chars;
use serde_json::Value;
use tokio::sync::Mutex;

use super::{endpoint, headers};
use crate::destination::S3Config;

/// The timeout of each attempt at an S3 request, long enough to transfer four day file parts
/// concurrently at 2 Mbit/s.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The size limit of an S3 response, far above the size of a day file part or of any cluster's
/// manifest.
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 30;
/// The default number of retries. With the backoff, it covers an outage of more than a minute.
pub(crate) const DEFAULT_RETRIES: u64 = 10;
/// The number of retries for credential errors, which are rarely transient.
const CREDENTIAL_RETRIES: u64 = 3;
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// An unsigned S3 request that can be retried.
#[derive(Default)]
pub(super) struct S3Request {
    pub(super) method: Method,
    /// The suffix appended to the bucket's URL: an escaped path or a query string.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

#[derive(Clone)]
struct BucketLocation {
    region: String,
    url: String,
}

struct AttemptError {
    message: String,
    /// The maximum number of retries for this kind of error.
    max_retries: u64,
}

impl From<ApiError> for AttemptError {
    fn from(error: ApiError) -> Self {
        Self {
            message: format!("failed to get credentials: {error}"),
            max_retries: CREDENTIAL_RETRIES,
        }
    }
}

pub(super) struct S3Client {
    config: S3Config,
    http: RequestClient,
    signer: S3Signer,
    common_headers: HeaderMap,
    max_retries: u64,
    location: Mutex<Option<BucketLocation>>,
}

impl S3Client {
    pub(super) fn new(config: &S3Config) -> Result<Self, String> {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let settings = HttpConfig {
            follow_redirects: false,
            enable_http2: false,
            ..config.http.clone()
        };
        let http = RequestClient::new(&settings, http_client::USER_AGENT, Arc::clone(&clock));
        http.check_config().map_err(|error| error.to_string())?;

        let service = if config.is_directory_bucket {
            S3Service::Express
        } else {
            S3Service::Standard
        };
        if config.is_directory_bucket
            && endpoint::parse_zone_from_s3_bucket_name(&config.bucket).is_none()
        {
            return Err(
                "with AWS_S3_EXPRESS, the name of the bucket must end in --ZONE--x-s3".to_owned(),
            );
        }

        Ok(Self {
            config: config.clone(),
            http,
            signer: S3Signer::new(config.account.clone(), service, settings.proxy, clock),
            common_headers: headers::build_common_s3_headers(config)?,
            max_retries: config.max_retries.unwrap_or(DEFAULT_RETRIES),
            location: Mutex::default(),
        })
    }

    /// Sends a request with retries and returns the response body, or `None` if the object does not
    /// exist.
    pub(super) async fn send_with_retries(
        &self,
        request: &S3Request,
    ) -> Result<Option<Bytes>, String> {
        let mut backoff = Backoff::new(FIRST_BACKOFF, MAX_BACKOFF);
        let mut retries = 0;
        loop {
            match Box::pin(self.send_without_retry(request)).await {
                Ok(body) => return Ok(body),
                Err(error) if retries >= error.max_retries => return Err(error.message),
                Err(error) => {
                    tracing::warn!(
                        error = error.message,
                        "an S3 request failed; retrying in {:?}",
                        backoff.delay()
                    )
                }
            }
            tokio::time::sleep(backoff.advance()).await;
            retries += 1;
        }
    }

    async fn send_without_retry(&self, request: &S3Request) -> Result<Option<Bytes>, AttemptError> {
        let location = self.current_bucket_location().await?;
        let mut response = self.sign_and_send(request, &location).await?;

        if let Some(region) = self.discover_bucket_region(&response, &location).await? {
            let location = self.bucket_location_in_region(region).await?;
            *self.location.lock().await = Some(location.clone());
            response = self.sign_and_send(request, &location).await?;
        }
        if (200..300).contains(&response.status) {
            return Ok(Some(response.body.into()));
        }

        // Report only the code and the message of an S3 error. Its other fields echo the request,
        // including the session token.
        let document = parse_xml_body(&response);
        let code = json_scalar_to_string(&document["Code"]);
        let message = format!(
            "status {} {code} {}",
            response.status,
            json_scalar_to_string(&document["Message"])
        );
        let retries = match (response.status, code.as_str()) {
            (404, "" | "NoSuchKey") => return Ok(None),
            // The object ends before the requested range.
            (416, _) => return Ok(Some(Bytes::new())),
            (408 | 429 | 500 | 502..=504, _)
            | (_, "RequestTimeout" | "SlowDown" | "OperationAborted" | "BadDigest") => {
                self.max_retries
            }
            (_, "ExpiredToken") => {
                self.signer.clear_credentials().await;
                CREDENTIAL_RETRIES
            }
            _ => 0,
        };
        Err(AttemptError {
            message: first_chars(message.trim(), 500).to_owned(),
            max_retries: retries,
        })
    }

    async fn sign_and_send(
        &self,
        request: &S3Request,
        location: &BucketLocation,
    ) -> Result<OutboundResponse, AttemptError> {
        let mut headers = request.headers.clone();
        headers.extend(self.common_headers.clone());
        let mut url = format!("{}{}", location.url, request.target);
        if !self.config.skip_signature {
            url = self
                .signer
                .sign_request(
                    &request.method,
                    &url,
                    &mut headers,
                    &request.body,
                    &location.region,
                )
                .await?;
        }

        let signed = OutboundRequest {
            method: request.method.clone(),
            url: &Secret::new(url),
            headers: headers
                .iter()
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
            body: request.body.clone(),
            response_limit: MAX_RESPONSE_BYTES,
            timeout: REQUEST_TIMEOUT,
        };
        let response = self.http.send_request(signed).await;
        response.map_err(|error| AttemptError {
            message: error.to_string(),
            max_retries: self.max_retries,
        })
    }

    async fn current_bucket_location(&self) -> Result<BucketLocation, ApiError> {
        let mut location = self.location.lock().await;
        if let Some(cached) = &*location {
            return Ok(cached.clone());
        }

        let region_in_host = self
            .config
            .endpoint
            .as_deref()
            .and_then(endpoint::parse_aws_region_from_host);
        let region = match self.config.region.as_deref().or(region_in_host) {
            Some(region) => region.to_owned(),
            None => self
                .signer
                .default_region()
                .await?
                .unwrap_or_else(|| endpoint::DEFAULT_REGION.to_owned()),
        };
        Ok(location
            .insert(self.bucket_location_in_region(region).await?)
            .clone())
    }

    async fn bucket_location_in_region(&self, region: String) -> Result<BucketLocation, ApiError> {
        let S3Config {
            bucket,
            insecure,
            is_virtual_hosted,
            ..
        } = &self.config;
        let scheme = if *insecure { "http" } else { "https" };
        let server = match &self.config.endpoint {
            Some(host) => format!(
                "{scheme}://{}",
                endpoint::s3_endpoint_for_region(host, &region)
            ),
            None => self.signer.default_endpoint(&region).await?,
        };

        let zone = endpoint::parse_zone_from_s3_bucket_name(bucket)
            .filter(|_| self.config.is_directory_bucket);
        let zonal_server =
            zone.and_then(|zone| endpoint::s3_endpoint_for_availability_zone(&server, zone));
        // An endpoint from an environment variable may already include the bucket.
        let has_bucket =
            self.config.endpoint.is_none() && server.contains(&format!("://{bucket}."));

        let url = match zonal_server {
            Some(server) => server.replacen("://", &format!("://{bucket}."), 1),
            None if !*is_virtual_hosted => format!("{server}/{bucket}"),
            None if has_bucket => server,
            None => server.replacen("://", &format!("://{bucket}."), 1),
        };
        Ok(BucketLocation { region, url })
    }

    /// Returns the bucket's actual region if no region is configured and `response` rejects the
    /// assumed one.
    async fn discover_bucket_region(
        &self,
        response: &OutboundResponse,
        assumed: &BucketLocation,
    ) -> Result<Option<String>, AttemptError> {
        if self.config.region.is_some() || !matches!(response.status, 301 | 307 | 400 | 403) {
            return Ok(None);
        }

        let mut region = region_from_response(response);
        if region.is_none() {
            let request = S3Request {
                target: "?location".to_owned(),
                ..S3Request::default()
            };
            let response = self.sign_and_send(&request, assumed).await?;
            region = match parse_xml_body(&response)
                .as_str()
                .filter(|_| response.status == 200)
            {
                Some("") => Some(endpoint::DEFAULT_REGION.to_owned()),
                Some("EU") => Some("eu-west-1".to_owned()),
                Some(region) => Some(region.to_owned()),
                None => region_from_response(&response),
            };
        }

        // Validate the region, because it can become part of a host name.
        let is_valid = |region: &str| {
            region
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        };
        Ok(region.filter(|region| *region != assumed.region && is_valid(region)))
    }
}

/// Parses the response body as XML. Returns null if it is not XML, such as a proxy's error page.
fn parse_xml_body(response: &OutboundResponse) -> Value {
    xml::parse_xml_to_json(&String::from_utf8_lossy(&response.body)).unwrap_or_default()
}

fn region_from_response(response: &OutboundResponse) -> Option<String> {
    let header = response
        .headers
        .get("x-amz-bucket-region")
        .and_then(|value| value.to_str().ok());
    let region = header.map_or_else(
        || json_scalar_to_string(&parse_xml_body(response)["Region"]),
        str::to_owned,
    );
    (!region.is_empty()).then_some(region)
}

//! Sends signed requests to an S3 bucket, with region discovery.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_client::OutboundResponse;
use http_client::api::{ApiError, json_scalar_to_string};
use http_client::auth::aws::{S3Service, S3Signer};
use http_client::retry::Failure;
use model::seam::SystemClock;
use tokio::sync::Mutex;

use super::{endpoint, headers};
use crate::StoreError;
use crate::destination::S3Config;
use crate::transport::{
    Outcome, Request, Transport, credentials_failure, interpret_response, parse_xml_body,
};

/// An unsigned S3 request that can be retried.
#[derive(Default)]
pub(super) struct S3Request {
    pub(super) method: Method,
    /// The suffix appended to the bucket's URL: an escaped path or a query string.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl S3Request {
    /// Returns whether a response with status 200 is an error document, which AWS's SDKs treat as a
    /// 500. Only the content of an object may look like one.
    fn hides_error_in(&self, response: &OutboundResponse) -> bool {
        let reads_object = self.method == Method::GET && self.target.starts_with('/');
        if response.status != 200 || reads_object {
            return false;
        }
        let text = String::from_utf8_lossy(&response.body);
        let root = text.split('<').skip(1).find(|tag| !tag.starts_with('?'));
        root.is_some_and(|tag| tag.split(['>', ' ']).next() == Some("Error"))
    }
}

#[derive(Clone)]
struct BucketLocation {
    region: String,
    url: String,
}

pub(super) struct S3Client {
    config: S3Config,
    pub(super) transport: Transport,
    signer: S3Signer,
    common_headers: HeaderMap,
    location: Mutex<Option<BucketLocation>>,
}

impl S3Client {
    pub(super) fn new(config: &S3Config) -> Result<Self, String> {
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
            transport: Transport::new(&config.http, config.max_retries)?,
            signer: S3Signer::new(
                config.account.clone(),
                service,
                config
                    .http
                    .for_token_servers()
                    .map_err(|error| error.to_string())?,
                Arc::new(SystemClock::new()),
            ),
            common_headers: headers::build_common_s3_headers(config)?,
            location: Mutex::default(),
        })
    }

    /// Sends a request with retries and returns the response body, or `None` if the object does not
    /// exist.
    pub(super) async fn send_with_retries(
        &self,
        request: &S3Request,
    ) -> Result<Option<Bytes>, StoreError> {
        let credentials = self.signer.credentials_client();
        let attempt = |earlier| {
            credentials.renew_if_rejected(move || self.send_without_retry(request, earlier))
        };
        self.transport.retrier.run(attempt).await
    }

    async fn send_without_retry(
        &self,
        request: &S3Request,
        earlier_attempts: u32,
    ) -> Result<Option<Bytes>, StoreError> {
        let location = self
            .current_bucket_location()
            .await
            .map_err(|error| credentials_failure(&error))?;
        let mut response = self
            .sign_and_send(request, &location, earlier_attempts)
            .await?;

        if let Some(region) = self.discover_bucket_region(&response, &location).await? {
            let location = self
                .bucket_location_in_region(region)
                .await
                .map_err(|error| credentials_failure(&error))?;
            *self.location.lock().await = Some(location.clone());
            response = self
                .sign_and_send(request, &location, earlier_attempts)
                .await?;
        }
        if request.hides_error_in(&response) {
            response.status = 500;
        }
        Ok(match interpret_response(&response)? {
            Outcome::Success => Some(response.body.into()),
            Outcome::Missing => None,
            Outcome::BeyondEnd => Some(Bytes::new()),
        })
    }

    async fn sign_and_send(
        &self,
        request: &S3Request,
        location: &BucketLocation,
        earlier_attempts: u32,
    ) -> Result<OutboundResponse, Failure> {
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
                .await
                .map_err(|error| credentials_failure(&error))?;
        }

        let signed = Request {
            method: &request.method,
            url,
            headers: &headers,
            body: &request.body,
        };
        self.transport.send_once(signed, earlier_attempts).await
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

        let is_virtual_hosted =
            is_virtual_hosted.unwrap_or_else(|| endpoint::prefers_virtual_host(&server, bucket));
        let url = match zonal_server {
            Some(server) => server.replacen("://", &format!("://{bucket}."), 1),
            None if !is_virtual_hosted => format!("{server}/{bucket}"),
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
    ) -> Result<Option<String>, Failure> {
        if self.config.region.is_some() || !matches!(response.status, 301 | 307 | 400 | 403) {
            return Ok(None);
        }

        let mut region = region_from_response(response);
        if region.is_none() {
            let request = S3Request {
                target: "?location".to_owned(),
                ..S3Request::default()
            };
            let response = self.sign_and_send(&request, assumed, 1).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Destination;

    #[tokio::test]
    async fn the_bucket_is_in_the_host_name_on_aws_unless_the_file_says_otherwise() {
        let aws = Some("s3.eu-west-1.amazonaws.com");
        for (bucket, endpoint, is_virtual_hosted, expected) in [
            ("b", None, None, "b.s3-fips.eu-west-1.amazonaws.com"),
            ("b", aws, None, "b.s3.eu-west-1.amazonaws.com"),
            ("b", aws, Some(false), "s3.eu-west-1.amazonaws.com/b"),
            ("a.b", aws, None, "s3.eu-west-1.amazonaws.com/a.b"),
            ("A_b", aws, None, "s3.eu-west-1.amazonaws.com/A_b"),
            ("b", Some("minio:9000"), None, "minio:9000/b"),
            ("b", Some("minio:9000"), Some(true), "b.minio:9000"),
        ] {
            let config = S3Config {
                bucket: bucket.to_owned(),
                endpoint: endpoint.map(str::to_owned),
                region: Some("eu-west-1".to_owned()),
                is_virtual_hosted,
                ..S3Config::default()
            };
            let environment =
                |name: &str| (name == "AWS_USE_FIPS_ENDPOINT").then(|| "true".to_owned());
            let configured = Some(Destination::S3(Box::new(config)));
            let Ok(Destination::S3(config)) =
                Destination::from_url_config_and_env(None, configured, &environment)
            else {
                panic!("{bucket} is invalid");
            };
            let location = S3Client::new(&config)
                .unwrap()
                .current_bucket_location()
                .await;
            assert_eq!(location.unwrap().url, format!("https://{expected}"));
        }
    }
}

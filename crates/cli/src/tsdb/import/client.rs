//! An HTTP client with retries, and a client for the import endpoints of the destination server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use formats::import::{self, Comparison, Digest, Series};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method};
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret, StreamedResponse};
use model::seam::SystemClock;
use model::text::{first_chars, mask_url_passwords};
use model::{Backoff, MatchOp, Matcher};
use promql::quote::escape_for_terminal;
use serde_json::Value;
use tokio::time::Instant;

use super::retention::Retention;

/// The timeout of one HTTP request. It is longer than a server's default query timeout and the
/// write timeouts of one batch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) struct RequestError {
    message: String,
    is_retryable: bool,
}

impl RequestError {
    fn new_retryable(message: String) -> Self {
        Self {
            message,
            is_retryable: true,
        }
    }
}

/// An HTTP client with the headers and the retry timeout for one server.
pub(super) struct Endpoint {
    client: RequestClient,
    headers: Vec<(HeaderName, HeaderValue)>,
    retry_timeout: Duration,
}

impl Endpoint {
    pub(super) fn new(
        config: Option<&Path>,
        headers: &[String],
        retry_timeout: Duration,
    ) -> Result<Self, String> {
        let config = match config {
            None => HttpConfig::default(),
            Some(file) => config::load_http_client_file(file).map_err(|error| error.to_string())?,
        };
        let client = RequestClient::new(
            &config,
            http_client::USER_AGENT,
            Arc::new(SystemClock::new()),
        );
        Ok(Self {
            client,
            headers: parse_http_header_flags(headers)?,
            retry_timeout,
        })
    }

    /// Returns a string that identifies the `--header` values, and with them the tenant, in the ID
    /// of the progress file.
    pub(super) fn progress_file_identity(&self) -> String {
        format!("{:?}", self.headers)
    }

    /// Sends one request without retries. The body of a POST is compressed protobuf. Any status but
    /// 200 is an error.
    pub(super) async fn send_without_retry(
        &self,
        method: Method,
        url: &Secret,
        body: Bytes,
        header: Option<(HeaderName, HeaderValue)>,
    ) -> Result<StreamedResponse, RequestError> {
        let mut headers: Vec<_> = self.headers.iter().cloned().chain(header).collect();
        if method == Method::POST {
            headers.push((
                CONTENT_TYPE,
                HeaderValue::from_static("application/x-protobuf"),
            ));
            headers.push((CONTENT_ENCODING, HeaderValue::from_static("snappy")));
        }

        let request = OutboundRequest {
            method,
            url,
            headers,
            body,
            response_limit: usize::MAX,
            timeout: REQUEST_TIMEOUT,
        };

        let mut response = self
            .client
            .send_with_streamed_response(request)
            .await
            .map_err(RequestError::new_retryable)?;
        if response.status == 200 {
            return Ok(response);
        }

        let body = read_response_body(&mut response, MAX_RESPONSE_BYTES)
            .await
            .unwrap_or_else(String::into_bytes);
        let json = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        let text = json["error"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(&body), Into::into);
        Err(RequestError {
            message: format!(
                "status {}: {}",
                response.status,
                first_chars(text.trim(), 500)
            ),
            // Status 507 is not retried: it means that the import would exceed `retention-size`,
            // which only the operator can change.
            is_retryable: matches!(response.status, 429 | 500 | 502..=504),
        })
    }

    /// Repeats `attempt` until it succeeds, fails permanently, or the retry timeout has passed
    /// since its first failure.
    pub(super) async fn retry_with_backoff<T, F: Future<Output = Result<T, RequestError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, String> {
        let mut backoff = Backoff::new(FIRST_BACKOFF, MAX_BACKOFF);
        let mut first_failure = None;
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if !error.is_retryable || failing_for >= self.retry_timeout {
                return Err(error.message);
            }

            eprintln!(
                "retrying in {:?}: {}",
                backoff.delay(),
                escape_for_terminal(&error.message)
            );
            tokio::time::sleep(backoff.advance()).await;
        }
    }
}

/// Parses the values of `--header`.
pub(in crate::tsdb) fn parse_http_header_flags(
    headers: &[String],
) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let parse = |header: &String| {
        let pair = header.split_once('=');
        let pair =
            pair.and_then(|(name, value)| Some((name.try_into().ok()?, value.try_into().ok()?)));
        pair.ok_or_else(|| format!("header {header:?} is not of the form name=value"))
    };
    headers.iter().map(parse).collect()
}

pub(in crate::tsdb) async fn read_response_body(
    response: &mut StreamedResponse,
    limit: usize,
) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(piece) = response.next_chunk().await? {
        if body.len() + piece.len() > limit {
            return Err(format!(
                "the response is larger than {}",
                model::size::format_byte_size(limit as u64)
            ));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}

/// The server's limits and settings that affect an import.
#[derive(Debug)]
pub(super) struct Limits {
    pub(super) retention: Retention,
    /// The labels that the server removes from the writes of HA pairs.
    pub(super) replica_labels: Vec<String>,
    pub(super) has_tenants: bool,
    /// The tenant that the server takes the requests for.
    pub(super) tenant: String,
    pub(super) max_request_bytes: usize,
}

/// The result of storing a batch.
#[derive(Debug)]
pub(super) struct StoreResult {
    pub(super) written: u64,
    /// The number of samples that were already stored, or for which another scraper has stored a
    /// sample within one scrape interval.
    pub(super) skipped: u64,
    /// The samples that the server rejected, as (reason, number of samples, example).
    pub(super) rejected: Vec<(String, u64, String)>,
}

/// A client for the import endpoints of the destination server.
pub(super) struct Client {
    endpoint: Endpoint,
    base_url: String,
}

impl Client {
    pub(super) fn new(endpoint: Endpoint, server: &str) -> Self {
        let scheme = if server.contains("://") {
            ""
        } else {
            "http://"
        };
        Self {
            endpoint,
            base_url: format!("{scheme}{}/api/v1/import", server.trim_end_matches('/')),
        }
    }

    fn format_endpoint_error(&self, path: &str, problem: &str) -> String {
        format!("{}/{path}: {problem}", mask_url_passwords(&self.base_url))
    }

    /// Sends a GET, or a POST of `body`, without retries. Returns the `data` of the response.
    async fn request_without_retry(
        &self,
        path: &str,
        body: Option<&Bytes>,
    ) -> Result<Value, RequestError> {
        let method = if body.is_some() {
            Method::POST
        } else {
            Method::GET
        };
        let url = Secret::new(format!("{}/{path}", self.base_url));
        let mut response = self
            .endpoint
            .send_without_retry(method, &url, body.cloned().unwrap_or_default(), None)
            .await?;
        let body = read_response_body(&mut response, MAX_RESPONSE_BYTES)
            .await
            .map_err(RequestError::new_retryable)?;
        let json = serde_json::from_slice::<Value>(&body);
        let data = json
            .ok()
            .and_then(|mut json| json.get_mut("data").map(Value::take));
        data.ok_or_else(|| RequestError {
            message: "the response is not Isobar's".to_owned(),
            is_retryable: false,
        })
    }

    async fn post_series<T>(
        &self,
        path: &str,
        series: &[Series],
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Result<T, String> {
        let body = formats::snappy::compress_snappy_block(&import::encode_import_request(series))
            .map_err(|error| error.to_string())?;
        let body = Bytes::from(body);
        let data = self
            .endpoint
            .retry_with_backoff(|| self.request_without_retry(path, Some(&body)))
            .await;
        self.parse_response(path, data, parse)
    }

    fn parse_response<T>(
        &self,
        path: &str,
        data: Result<Value, String>,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Result<T, String> {
        parse(&data.map_err(|error| self.format_endpoint_error(path, &error))?)
            .ok_or_else(|| self.format_endpoint_error(path, "unexpected response"))
    }

    /// Fetches the server's import limits and settings. Unlike [`Client::fetch_limits`], does not
    /// retry.
    pub(super) async fn fetch_limits_without_retry(&self) -> Result<Limits, String> {
        self.parse_response(
            "limits",
            self.request_without_retry("limits", None)
                .await
                .map_err(|error| error.message),
            parse_import_limits_response,
        )
    }

    pub(super) async fn fetch_limits(&self) -> Result<Limits, String> {
        self.parse_response(
            "limits",
            self.endpoint
                .retry_with_backoff(|| self.request_without_retry("limits", None))
                .await,
            parse_import_limits_response,
        )
    }

    pub(super) async fn store_series(&self, series: &[Series]) -> Result<StoreResult, String> {
        let rejection = |item: &Value| {
            Some((
                item["reason"].as_str()?.to_owned(),
                item["samples"].as_u64()?,
                item["example"].as_str()?.to_owned(),
            ))
        };
        let parse = |data: &Value| {
            let rejected = data["rejected"]
                .as_array()?
                .iter()
                .map(rejection)
                .collect::<Option<_>>()?;
            Some(StoreResult {
                written: data["written"].as_u64()?,
                skipped: data["skipped"].as_u64()?,
                rejected,
            })
        };
        self.post_series("samples", series, parse).await
    }

    /// Returns the digest of the stored samples in the range of each series.
    pub(super) async fn fetch_checksums(&self, series: &[Series]) -> Result<Vec<Digest>, String> {
        let digest = |item: &Value| {
            Some(Digest {
                samples: item[0].as_u64()?,
                checksum: u64::from_str_radix(item[1].as_str()?, 16).ok()?,
            })
        };
        self.post_series("checksums", series, |data| {
            parse_json_array_of_exact_length(data, series.len(), digest)
        })
        .await
    }

    pub(super) async fn compare_with_stored_series(
        &self,
        series: &[Series],
    ) -> Result<Vec<Comparison>, String> {
        let comparison = |item: &Value| {
            Some(Comparison {
                identical: item["identical"].as_u64()?,
                conflicting: item["conflicting"].as_u64()?,
                covered: item["covered"].as_u64()?,
                missing: item["missing"].as_u64()?,
                extra: item["extra"].as_u64()?,
                first_missing: item["firstMissing"].as_i64(),
                first_other: item["firstOther"].as_i64(),
            })
        };
        self.post_series("compare", series, |data| {
            parse_json_array_of_exact_length(data, series.len(), comparison)
        })
        .await
    }
}

fn parse_json_array_of_exact_length<T>(
    data: &Value,
    length: usize,
    parse_item: impl Fn(&Value) -> Option<T>,
) -> Option<Vec<T>> {
    data.as_array()
        .filter(|items| items.len() == length)?
        .iter()
        .map(parse_item)
        .collect()
}

fn parse_label_matcher_json(matcher: &Value) -> Option<Matcher> {
    let operators = [
        MatchOp::Equal,
        MatchOp::NotEqual,
        MatchOp::Regex,
        MatchOp::NotRegex,
    ];
    let operator = operators
        .into_iter()
        .find(|operator| matcher["type"] == operator.as_str())?;
    Matcher::new(
        matcher["name"].as_str()?,
        operator,
        matcher["value"].as_str()?,
    )
    .ok()
}

fn parse_retention_rule(rule: &Value) -> Option<(Vec<Matcher>, i64)> {
    let matchers = rule["matchers"]
        .as_array()?
        .iter()
        .map(parse_label_matcher_json)
        .collect::<Option<_>>()?;
    Some((
        matchers,
        rule["oldestTimestamp"].as_i64().unwrap_or(i64::MIN),
    ))
}

/// Parses the response of the `limits` endpoint.
fn parse_import_limits_response(data: &Value) -> Option<Limits> {
    let items = |name: &str| Some(data[name].as_array()?.iter());
    Some(Limits {
        retention: Retention {
            description: data["retention"].as_str()?.to_owned(),
            oldest: data["oldestTimestamp"].as_i64(),
            rules: items("retentionRules")?
                .map(parse_retention_rule)
                .collect::<Option<_>>()?,
        },
        replica_labels: items("replicaLabels")?
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
        tenant: data["tenant"].as_str()?.to_owned(),
        has_tenants: data["tenancy"].as_bool()?,
        max_request_bytes: usize::try_from(data["maxRequestBytes"].as_u64()?).ok()?,
    })
}

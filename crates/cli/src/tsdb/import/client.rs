//! HTTP requests with retries, and the import endpoints of the server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use formats::import::{self, Comparison, Digest, Series};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method};
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret, StreamedResponse};
use model::seam::SystemClock;
use model::text::{beginning, without_passwords};
use model::{MatchOp, Matcher};
use promql::quote::printable;
use serde_json::Value;
use tokio::time::Instant;

use super::retention::Retention;

/// Longer than a server's default query timeout and the write timeouts of one batch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) struct RequestError {
    message: String,
    is_retryable: bool,
}

impl RequestError {
    fn retryable(message: String) -> Self {
        Self { message, is_retryable: true }
    }
}

/// How to reach a server.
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
            Some(file) => config::load_client_file(file).map_err(|error| error.to_string())?,
        };
        let client = RequestClient::new(&config, http_client::USER_AGENT, Arc::new(SystemClock::new()));
        Ok(Self { client, headers: parse_headers(headers)?, retry_timeout })
    }

    /// A text that differs between the tenants of `--header`.
    pub(super) fn identity(&self) -> String {
        format!("{:?}", self.headers)
    }

    /// One attempt, with a body of compressed protobuf. Any status but 200 is an error.
    pub(super) async fn send(
        &self,
        method: Method,
        url: &Secret,
        body: Bytes,
        header: Option<(HeaderName, HeaderValue)>,
    ) -> Result<StreamedResponse, RequestError> {
        let mut headers: Vec<_> = self.headers.iter().cloned().chain(header).collect();
        if method == Method::POST {
            headers.push((CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf")));
            headers.push((CONTENT_ENCODING, HeaderValue::from_static("snappy")));
        }
        let request = OutboundRequest {
            method,
            url,
            headers,
            body,
            answer_limit: usize::MAX,
            timeout: REQUEST_TIMEOUT,
        };
        let mut response = self.client.stream(request).await.map_err(RequestError::retryable)?;
        if response.status == 200 {
            return Ok(response);
        }
        let body = read_body(&mut response, MAX_RESPONSE_BYTES).await.unwrap_or_else(String::into_bytes);
        let json = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        let text = json["error"].as_str().map_or_else(|| String::from_utf8_lossy(&body), Into::into);
        Err(RequestError {
            message: format!("status {}: {}", response.status, beginning(text.trim(), 500)),
            // Not 507: the import would exceed retention-size, which only the operator can change.
            is_retryable: matches!(response.status, 429 | 500 | 502..=504),
        })
    }

    /// Repeats `attempt` until it succeeds, fails for good, or the retry timeout has passed since its first failure.
    pub(super) async fn retry<T, F: Future<Output = Result<T, RequestError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, String> {
        let (mut backoff, mut first_failure) = (FIRST_BACKOFF, None);
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if !error.is_retryable || failing_for >= self.retry_timeout {
                return Err(error.message);
            }
            eprintln!("retrying in {backoff:?}: {}", printable(&error.message));
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

/// Parses the values of `--header`.
pub(in crate::tsdb) fn parse_headers(headers: &[String]) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let parse = |header: &String| {
        let pair = header.split_once('=');
        let pair = pair.and_then(|(name, value)| Some((name.try_into().ok()?, value.try_into().ok()?)));
        pair.ok_or_else(|| format!("header {header:?} is not of the form name=value"))
    };
    headers.iter().map(parse).collect()
}

pub(in crate::tsdb) async fn read_body(
    response: &mut StreamedResponse,
    limit: usize,
) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(piece) = response.piece().await? {
        if body.len() + piece.len() > limit {
            return Err(format!("the response is larger than {}", model::size::format(limit as u64)));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}

/// What the server accepts.
#[derive(Debug)]
pub(super) struct Limits {
    pub(super) retention: Retention,
    /// The labels that it removes from the writes of HA pairs.
    pub(super) replica_labels: Vec<String>,
    pub(super) has_tenants: bool,
    pub(super) max_request_bytes: usize,
}

/// What became of a batch.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) written: u64,
    /// Stored before, or covered by another sender.
    pub(super) skipped: u64,
    /// Reason, samples and an example.
    pub(super) rejected: Vec<(String, u64, String)>,
}

/// The server to import into.
pub(super) struct Client {
    endpoint: Endpoint,
    base: String,
}

impl Client {
    pub(super) fn new(endpoint: Endpoint, server: &str) -> Self {
        let scheme = if server.contains("://") { "" } else { "http://" };
        Self { endpoint, base: format!("{scheme}{}/api/v1/import", server.trim_end_matches('/')) }
    }

    fn error(&self, path: &str, problem: &str) -> String {
        format!("{}/{path}: {problem}", without_passwords(&self.base))
    }

    /// The `data` of the response to a GET, or to a POST of `body`.
    async fn attempt(&self, path: &str, body: Option<&Bytes>) -> Result<Value, RequestError> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let url = Secret::new(format!("{}/{path}", self.base));
        let mut response = self.endpoint.send(method, &url, body.cloned().unwrap_or_default(), None).await?;
        let body = read_body(&mut response, MAX_RESPONSE_BYTES).await.map_err(RequestError::retryable)?;
        let json = serde_json::from_slice::<Value>(&body);
        let data = json.ok().and_then(|mut json| json.get_mut("data").map(Value::take));
        data.ok_or_else(|| RequestError {
            message: "the response is not Isobar's".to_owned(),
            is_retryable: false,
        })
    }

    async fn post<T>(
        &self,
        path: &str,
        series: &[Series],
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Result<T, String> {
        let body = formats::snappy::compress(&import::encode(series)).map_err(|error| error.to_string())?;
        let body = Bytes::from(body);
        let data = self.endpoint.retry(|| self.attempt(path, Some(&body))).await;
        self.parsed(path, data, parse)
    }

    fn parsed<T>(
        &self,
        path: &str,
        data: Result<Value, String>,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Result<T, String> {
        parse(&data.map_err(|error| self.error(path, &error))?)
            .ok_or_else(|| self.error(path, "unexpected response"))
    }

    /// As [`Client::limits`], without retries.
    pub(super) async fn first_limits(&self) -> Result<Limits, String> {
        self.parsed("limits", self.attempt("limits", None).await.map_err(|error| error.message), parse_limits)
    }

    pub(super) async fn limits(&self) -> Result<Limits, String> {
        self.parsed("limits", self.endpoint.retry(|| self.attempt("limits", None)).await, parse_limits)
    }

    pub(super) async fn store(&self, series: &[Series]) -> Result<Stored, String> {
        let rejection = |one: &Value| {
            Some((
                one["reason"].as_str()?.to_owned(),
                one["samples"].as_u64()?,
                one["example"].as_str()?.to_owned(),
            ))
        };
        let parse = |data: &Value| {
            let rejected = data["rejected"].as_array()?.iter().map(rejection).collect::<Option<_>>()?;
            Some(Stored { written: data["written"].as_u64()?, skipped: data["skipped"].as_u64()?, rejected })
        };
        self.post("samples", series, parse).await
    }

    /// The digest of the stored samples in the range of each series.
    pub(super) async fn checksums(&self, series: &[Series]) -> Result<Vec<Digest>, String> {
        let digest = |one: &Value| {
            Some(Digest {
                samples: one[0].as_u64()?,
                checksum: u64::from_str_radix(one[1].as_str()?, 16).ok()?,
            })
        };
        self.post("checksums", series, |data| list(data, series.len(), digest)).await
    }

    pub(super) async fn compare(&self, series: &[Series]) -> Result<Vec<Comparison>, String> {
        let comparison = |one: &Value| {
            Some(Comparison {
                identical: one["identical"].as_u64()?,
                conflicting: one["conflicting"].as_u64()?,
                covered: one["covered"].as_u64()?,
                missing: one["missing"].as_u64()?,
                extra: one["extra"].as_u64()?,
                first_missing: one["firstMissing"].as_i64(),
                first_other: one["firstOther"].as_i64(),
            })
        };
        self.post("compare", series, |data| list(data, series.len(), comparison)).await
    }
}

fn list<T>(data: &Value, length: usize, item: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    data.as_array().filter(|all| all.len() == length)?.iter().map(item).collect()
}

fn parse_matcher(matcher: &Value) -> Option<Matcher> {
    let operators = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
    let operator = operators.into_iter().find(|operator| matcher["type"] == operator.as_str())?;
    Matcher::new(matcher["name"].as_str()?, operator, matcher["value"].as_str()?).ok()
}

fn parse_rule(rule: &Value) -> Option<(Vec<Matcher>, i64)> {
    let matchers = rule["matchers"].as_array()?.iter().map(parse_matcher).collect::<Option<_>>()?;
    Some((matchers, rule["oldestTimestamp"].as_i64().unwrap_or(i64::MIN)))
}

/// Earlier versions state neither rules, replica labels nor tenancy.
fn parse_limits(data: &Value) -> Option<Limits> {
    let items = |name: &str| data[name].as_array().into_iter().flatten();
    Some(Limits {
        retention: Retention {
            description: data["retention"].as_str()?.to_owned(),
            oldest: data["oldestTimestamp"].as_i64(),
            rules: items("retentionRules").map(parse_rule).collect::<Option<_>>()?,
        },
        replica_labels: items("replicaLabels").filter_map(Value::as_str).map(str::to_owned).collect(),
        has_tenants: data["tenancy"].as_bool().unwrap_or(true),
        max_request_bytes: usize::try_from(data["maxRequestBytes"].as_u64()?).ok()?,
    })
}

//! Authenticated requests to one node. Broken connections and 5xx responses are retried, as real
//! clients do.

use anyhow::{Context as _, Result, ensure};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use serde_json::Value;
use testkit::eventually;
use testkit::http::{Client, HttpResponse, percent_encode};

use crate::cluster::Cluster;
use crate::remote_write::{Series, encode_remote_write_v1};
use crate::tls::User;

pub(super) struct Request {
    method: &'static str,
    path: String,
    headers: Vec<(&'static str, &'static str)>,
    body: Vec<u8>,
}

impl Request {
    pub(super) fn get(path: &str) -> Self {
        Self {
            method: "GET",
            path: path.to_owned(),
            headers: Vec::new(),
            body: Vec::new(),
        }
    }

    pub(super) fn post(path: &str, content_type: &'static str, body: Vec<u8>) -> Self {
        Self {
            method: "POST",
            path: path.to_owned(),
            headers: vec![("Content-Type", content_type)],
            body,
        }
    }

    pub(super) fn remote_write(series: &[Series]) -> Result<Self> {
        let body = snap::raw::Encoder::new().compress_vec(&encode_remote_write_v1(series))?;
        Ok(Self::post("/api/v1/write", "application/x-protobuf", body)
            .with_header("Content-Encoding", "snappy"))
    }

    /// Returns a remote write request as vmagent sends it, compressed with zstd.
    pub(super) fn vmagent_remote_write(series: &[Series]) -> Self {
        let message = encode_remote_write_v1(series);
        let body = compress_to_vec(message.as_slice(), CompressionLevel::Fastest);
        Self::post("/api/v1/write", "application/x-protobuf", body)
            .with_header("Content-Encoding", "zstd")
            .with_header("X-VictoriaMetrics-Remote-Write-Version", "1")
    }

    pub(super) fn with_header(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.push((name, value));
        self
    }
}

/// A series in a query result.
#[derive(Debug, PartialEq)]
pub(super) struct ResultSeries {
    pub(super) labels: Value,
    /// The samples of the series, as pairs of a timestamp in milliseconds and a value.
    pub(super) samples: Vec<(i64, f64)>,
}

#[derive(Clone)]
pub(super) struct Api {
    pub(super) address: String,
    user: User,
    /// The value of the tenant header, if one is sent.
    tenant: Option<&'static str>,
}

impl Api {
    pub(super) fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            user: User::Operator,
            tenant: None,
        }
    }

    pub(super) fn for_node(cluster: &Cluster, node: usize) -> Self {
        Self::new(&cluster.addresses[node])
    }

    pub(super) fn with_user(&self, user: User) -> Self {
        Self {
            user,
            ..self.clone()
        }
    }

    pub(super) fn with_tenant(&self, tenant: &'static str) -> Self {
        Self {
            tenant: Some(tenant),
            ..self.clone()
        }
    }

    /// Sends a request once and returns the status and the body.
    pub(super) fn send_once(&self, request: &Request) -> Result<(u16, String)> {
        let HttpResponse { status, body, .. } = self.fetch_response(request)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Sends a request once and returns the response with its headers.
    pub(super) fn fetch_response(&self, request: &Request) -> Result<HttpResponse> {
        let mut headers = request.headers.clone();
        headers.push(("Authorization", self.user.authorization_header()));
        headers.extend(self.tenant.map(|tenant| ("X-Scope-OrgID", tenant)));

        Client::new(&self.address).send_request(
            request.method,
            &request.path,
            &headers,
            &request.body,
        )
    }

    /// Sends a request once and returns the status and the body. Fails only with a retryable error:
    /// a broken connection or a 5xx status.
    pub(super) fn try_send(&self, request: &Request) -> Result<(u16, String)> {
        let (status, body) = self.send_once(request)?;
        ensure!(status < 500, "{status} {body}");
        Ok((status, body))
    }

    /// Sends a request, retrying on connection errors and 5xx statuses. Returns the first other
    /// response, which may be a 4xx rejection.
    pub(super) fn send_with_retries(&self, request: &Request) -> Result<(u16, String)> {
        eventually(&format!("{} gets a final response", request.path), || {
            self.try_send(request)
        })
    }

    /// Sends a request with retries and returns the body of the response. Fails if the request is
    /// rejected.
    pub(super) fn send_expecting_success(&self, request: &Request) -> Result<String> {
        let (status, body) = self.send_with_retries(request)?;
        ensure!(
            status < 300,
            "I4 rejected: {}: {status} {body}",
            request.path
        );
        Ok(body)
    }

    pub(super) fn write_series(&self, series: &[Series]) -> Result<()> {
        self.send_expecting_success(&Request::remote_write(series)?)
            .map(drop)
    }

    fn send_and_parse_data(&self, request: &Request) -> Result<Value> {
        let mut response: Value = serde_json::from_str(&self.send_expecting_success(request)?)?;
        Ok(response["data"].take())
    }

    pub(super) fn post_without_body(&self, path: &str) -> Result<Value> {
        self.send_and_parse_data(&Request::post(
            path,
            "application/x-www-form-urlencoded",
            Vec::new(),
        ))
    }

    pub(super) fn cluster_status(&self) -> Result<Value> {
        self.send_and_parse_data(&Request::get("/api/v1/cluster/status"))
    }

    /// Returns the value of one of the node's own metrics.
    pub(super) fn scrape_node_metric_value(&self, name: &str) -> Result<f64> {
        let text = self.send_expecting_success(&Request::get("/metrics"))?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value
            .with_context(|| format!("no metric {name}"))?
            .parse()?)
    }

    /// Evaluates an instant query that returns a vector or a matrix.
    pub(super) fn instant_query(
        &self,
        expression: &str,
        time_ms: i64,
    ) -> Result<Vec<ResultSeries>> {
        let path = format!(
            "/api/v1/query?nocache=1&query={}&time={}",
            percent_encode(expression),
            time_ms as f64 / 1000.0
        );
        let data = self.send_and_parse_data(&Request::get(&path))?;

        let mut result = Vec::new();
        for series in data["result"].as_array().context("no result")? {
            let samples = json_array_items(&series["values"])
                .iter()
                .chain(series.get("value"))
                .map(parse_api_response_sample);
            // Drop the region label, so that the workloads, which write to one region, see the same
            // results while a second region is configured.
            let mut labels = series["metric"].as_object().context("no labels")?.clone();
            labels.remove("__region__");
            result.push(ResultSeries {
                labels: labels.into(),
                samples: samples.collect::<Result<_>>()?,
            });
        }
        result.sort_by_cached_key(|series| series.labels.to_string());
        Ok(result)
    }

    /// Returns the samples of a query that has at most one result series.
    pub(super) fn query_samples(&self, expression: &str, time_ms: i64) -> Result<Vec<(i64, f64)>> {
        let mut result = self.instant_query(expression, time_ms)?;
        ensure!(
            result.len() <= 1,
            "I2 doubled: {expression} returns {} series",
            result.len()
        );
        Ok(result
            .pop()
            .map(|series| series.samples)
            .unwrap_or_default())
    }

    pub(super) fn query_value(&self, expression: &str, time_ms: i64) -> Result<Option<f64>> {
        Ok(self
            .query_samples(expression, time_ms)?
            .pop()
            .map(|(_, value)| value))
    }
}

fn parse_api_response_sample(pair: &Value) -> Result<(i64, f64)> {
    let seconds = pair[0].as_f64().context("no timestamp")?;
    Ok((
        (seconds * 1000.0).round() as i64,
        pair[1].as_str().context("no value")?.parse()?,
    ))
}

/// Returns the elements of a JSON array, or an empty slice for any other value.
pub(super) fn json_array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

//! Sends the HTTP requests of one read to one server of a third-party store. Responses are
//! compressed and charged to the query's memory, and their warnings are passed on.

use std::io::{BufReader, Read};
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use http::header::{ACCEPT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method};
use http_client::OutboundResponse;
use model::seam::QueryBudget;
use model::{Code, Failure, StepGrid, TenantId};
use serde::de::DeserializeOwned;

use super::Store;
use super::json::{Envelope, Matrix, format_ms_as_decimal_seconds, invalid_response_error};
use super::server::{Profile, Server};
use crate::federation::download::{ChargingReader, MemoryCharge, is_gzipped};
use crate::federation::link::RegionRequest;
use crate::federation::missing_regions::{PROMQL_INFO, PROMQL_WARNING};

/// The content type of API requests. All supported stores accept form encoding.
const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";
/// The size in bytes of the chunks in which a JSON response is decompressed and charged to the
/// query's memory.
const JSON_CHUNK_BYTES: usize = 64 << 10;
/// Substrings of the errors that Thanos Query returns when one of its stores is down, and when all
/// are.
const THANOS_OUTAGES: [&str; 2] = ["rpc error: code = Unavailable", "No StoreAPIs available"];

/// The form or query string parameters of an API request, as (name, value) pairs.
pub(super) type Params = Vec<(&'static str, String)>;

pub(super) struct Session<'s> {
    pub(super) store: &'s Store,
    pub(super) server: &'s Server,
    pub(super) profile: Arc<Profile>,
    pub(super) tenant: &'s TenantId,
    pub(super) budget: &'s Arc<QueryBudget>,
}

/// The parsed `data` field of an API response, with its PromQL warning and memory charge.
pub(super) struct ParsedResponse<T> {
    pub(super) data: T,
    /// The first warning of the store's PromQL engine.
    pub(super) promql_warning: Option<String>,
    /// The memory charged for `data`, estimated as the length of the JSON.
    pub(super) charge: MemoryCharge,
}

impl Session<'_> {
    /// Sends `request`, and returns the response with the memory charge for its body.
    pub(super) async fn send_request(
        &self,
        request: RegionRequest<'_>,
    ) -> Result<(OutboundResponse, MemoryCharge), Failure> {
        let request = RegionRequest {
            budget: Some(self.budget),
            ..request
        };
        let response = self
            .server
            .link
            .send_to_region(self.tenant, &request)
            .await
            .map_err(reclassify_thanos_outage)?;
        let mut charge = MemoryCharge::new(self.budget);
        charge.charge_bytes_to_query_budget(response.body.len())?;
        Ok((response, charge))
    }

    /// Calls a path of Prometheus's API, passing `fields` as a form or, for GET, as the query
    /// string.
    pub(super) async fn call_prometheus_api<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        mut fields: Params,
    ) -> Result<ParsedResponse<T>, Failure> {
        // `partial_response=false` makes a store return an error rather than incomplete results.
        fields.push(("partial_response", "false".to_owned()));
        let form = fields
            .iter()
            .map(|(name, value)| format!("{name}={}", golang::query_escape(value)));
        let form = form.collect::<Vec<_>>().join("&");
        let (path, body) = if method == Method::GET {
            (format!("{path}?{form}"), String::new())
        } else {
            (path.to_owned(), form)
        };

        let headers = vec![
            (CONTENT_TYPE, HeaderValue::from_static(FORM_CONTENT_TYPE)),
            (ACCEPT_ENCODING, HeaderValue::from_static("gzip")),
        ];
        let request = RegionRequest {
            method,
            path: &path,
            headers,
            body: body.into(),
            ..RegionRequest::default()
        };
        let (response, _body_charge) = self.send_request(request).await?;

        let mut charge = MemoryCharge::new(self.budget);
        let envelope: Envelope<T> = parse_json_body(&response, &mut charge)?;
        if envelope.is_partial {
            return Err(Failure::new(
                Code::Unavailable,
                "some parts of the store are unavailable",
            ));
        }

        let mut promql_warning = None;
        for warning in envelope.warnings.into_iter().flatten() {
            if warning.starts_with(PROMQL_WARNING) {
                promql_warning.get_or_insert(warning);
            } else if !warning.starts_with(PROMQL_INFO) {
                // Thanos lists PromQL info annotations among its warnings; those are not passed on.
                self.store.report_warning(&warning);
            }
        }
        Ok(ParsedResponse {
            data: envelope.data,
            promql_warning,
            charge,
        })
    }

    /// Evaluates `query` in the store, with the additional parameters `fields`.
    pub(super) async fn evaluate_query(
        &self,
        query: String,
        grid: StepGrid,
        mut fields: Params,
    ) -> Result<ParsedResponse<Matrix>, Failure> {
        // Without `max_source_resolution`, Thanos may read downsampled blocks.
        fields.extend([("query", query), ("max_source_resolution", "0s".to_owned())]);
        if grid.count == 1 {
            fields.push(("time", format_ms_as_decimal_seconds(grid.start)));
            return self
                .call_prometheus_api(Method::POST, "/api/v1/query", fields)
                .await;
        }
        fields.extend([
            ("start", format_ms_as_decimal_seconds(grid.start)),
            ("end", format_ms_as_decimal_seconds(grid.last_step_time())),
            ("step", format!("{}ms", grid.step)),
        ]);
        self.call_prometheus_api(Method::POST, "/api/v1/query_range", fields)
            .await
    }
}

/// Reclassifies a failure as `Unavailable` if Thanos could not reach a store. Thanos reports that
/// as a query error, although a retry can succeed.
fn reclassify_thanos_outage(failure: Failure) -> Failure {
    let is_outage = THANOS_OUTAGES
        .iter()
        .any(|text| failure.message.contains(text));
    if is_outage {
        Failure {
            code: Code::Unavailable,
            ..failure
        }
    } else {
        failure
    }
}

/// Parses the JSON while it is decompressed, so that its text is never in memory as a whole.
fn parse_json_body<T: DeserializeOwned>(
    response: &OutboundResponse,
    charge: &mut MemoryCharge,
) -> Result<T, Failure> {
    let body = response.body.as_slice();
    let reader: Box<dyn Read> = if is_gzipped(response) {
        Box::new(MultiGzDecoder::new(body))
    } else {
        Box::new(body)
    };
    let mut reader = ChargingReader {
        reader,
        charge,
        failure: None,
    };

    let parsed = serde_json::from_reader(BufReader::with_capacity(JSON_CHUNK_BYTES, &mut reader));
    parsed.map_err(|error| {
        reader
            .failure
            .unwrap_or_else(|| invalid_response_error(error))
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use http::header::CONTENT_ENCODING;

    use super::*;

    #[test]
    fn outage_behind_thanos_is_classified_as_unavailable() {
        let code = |error| reclassify_thanos_outage(Failure::new(Code::Execution, error)).code;
        assert_eq!(
            code("expanding series: proxy Series(): No StoreAPIs available"),
            Code::Unavailable
        );
        assert_eq!(
            code("fetch series: rpc error: code = Unavailable desc = connection error"),
            Code::Unavailable
        );
        assert_eq!(
            code("query processing would load too many samples"),
            Code::Execution
        );
    }

    #[test]
    fn compressed_json_stops_at_the_memory_limit() {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        write!(encoder, "[{}0]", "0,".repeat(500_000)).unwrap();
        let headers = [(CONTENT_ENCODING, HeaderValue::from_static("gzip"))]
            .into_iter()
            .collect();
        let response = OutboundResponse {
            status: 200,
            headers,
            body: encoder.finish().unwrap(),
        };

        let enough = QueryBudget::new(2_000_000);
        assert_eq!(
            parse_json_body::<Vec<u8>>(&response, &mut MemoryCharge::new(&enough))
                .unwrap()
                .len(),
            500_001
        );

        let small = QueryBudget::new(100_000);
        let failure =
            parse_json_body::<Vec<u8>>(&response, &mut MemoryCharge::new(&small)).unwrap_err();
        assert_eq!(failure.code, Code::TooMany);
        assert!(small.peak_bytes() <= 100_000 + JSON_CHUNK_BYTES as u64);
        assert_eq!(small.used_bytes(), 0);
    }
}

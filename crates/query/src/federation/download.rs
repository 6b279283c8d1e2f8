//! Reads a region's response incrementally, and counts it against the query's memory as it arrives.

use std::io::{self, Read};
use std::sync::Arc;

use formats::DecodeError;
use formats::gzip::decompress_gzip_with_limit;
use http::header::CONTENT_ENCODING;
use http_client::{OutboundRequest, OutboundResponse, RequestClient};
use model::seam::QueryBudget;
use model::{Code, Failure};

/// The prefix of the error message for a body that ends prematurely.
pub(super) const TRUNCATED: &str = "the response is truncated";
/// The maximum decompressed size of an error response, in bytes.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// Memory charged to a query's budget, and released on drop.
pub(super) struct MemoryCharge {
    budget: Arc<QueryBudget>,
    bytes: u64,
}

impl MemoryCharge {
    pub(super) fn new(budget: &Arc<QueryBudget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: 0,
        }
    }

    /// Charges `bytes` more to the query's memory budget. Fails if the query exceeds its limit or
    /// has to stop.
    pub(super) fn charge_bytes_to_query_budget(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes as u64;
        let outcome = self
            .budget
            .charge_memory(bytes as u64)
            .and_then(|()| self.budget.check_cancellation_and_limits());

        // Return a local shortage of memory as `Cancelled`, because `Unavailable` would count as a
        // failure of the remote store. The next check of the query's memory budget reports the real
        // error.
        outcome.map_err(|failure| match failure.code {
            Code::Unavailable => Failure::new(Code::Cancelled, failure.message),
            _ => failure,
        })
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.budget.release_memory(self.bytes);
    }
}

/// A reader that charges the bytes read to a query's budget.
pub(super) struct ChargingReader<'c, R> {
    pub(super) reader: R,
    pub(super) charge: &'c mut MemoryCharge,
    /// The budget error that stopped reading, if any.
    pub(super) failure: Option<Failure>,
}

impl<R: Read> Read for ChargingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Keep failing once the budget is exceeded, because a parser may continue reading after an
        // error.
        if self.failure.is_none() {
            let length = self.reader.read(buffer)?;
            match self.charge.charge_bytes_to_query_budget(length) {
                Ok(()) => return Ok(length),
                Err(failure) => self.failure = Some(failure),
            }
        }
        Err(io::ErrorKind::OutOfMemory.into())
    }
}

pub(super) fn is_gzipped(response: &OutboundResponse) -> bool {
    response
        .headers
        .get(CONTENT_ENCODING)
        .is_some_and(|encoding| encoding == "gzip")
}

/// Sends `request`, and charges the body to `budget` while it arrives. The body of a successful
/// response stays compressed, and the caller must charge it for as long as it keeps it.
/// `on_progress` is called for each part of a successful response.
pub(super) async fn download(
    client: &RequestClient,
    request: OutboundRequest<'_>,
    budget: Option<&Arc<QueryBudget>>,
    on_progress: impl Fn(),
) -> Result<OutboundResponse, Failure> {
    let limit = request.response_limit;
    let mut stream = client
        .send_with_streamed_response(request)
        .await
        .map_err(|error| Failure::new(Code::Unavailable, error))?;

    let truncated = |error| Failure::new(Code::Unavailable, format!("{TRUNCATED}: {error}"));
    let mut charge = budget.map(MemoryCharge::new);
    let mut body = Vec::new();
    while body.len() < limit {
        if stream.status == 200 {
            on_progress();
        }
        let Some(chunk) = stream.next_chunk().await.map_err(truncated)? else {
            break;
        };
        if let Some(charge) = &mut charge {
            charge.budget.count_received_bytes(chunk.len() as u64);
            charge.charge_bytes_to_query_budget(chunk.len())?;
        }
        body.extend_from_slice(&chunk);
    }

    let mut response = OutboundResponse {
        status: stream.status,
        headers: stream.headers,
        body,
    };
    if response.status != 200 && is_gzipped(&response) {
        response.body = decompress_gzip_with_limit(&response.body, MAX_ERROR_BYTES)
            .unwrap_or_else(|error| error.to_string().into_bytes());
    }
    Ok(response)
}

pub(super) fn response_too_large(limit: usize) -> Failure {
    Failure::new(Code::TooMany, format!("the response exceeds {limit} bytes"))
}

/// Decompresses the body of `response` to at most `limit` bytes, if it is compressed.
pub(super) async fn decompress(
    mut response: OutboundResponse,
    limit: usize,
) -> Result<OutboundResponse, Failure> {
    if is_gzipped(&response) {
        let body = std::mem::take(&mut response.body);
        let task = tokio::task::spawn_blocking(move || decompress_gzip_with_limit(&body, limit));
        response.body = match task.await {
            Ok(Ok(body)) => body,
            Ok(Err(DecodeError::TooLarge { .. })) => return Err(response_too_large(limit)),
            Ok(Err(error)) => return Err(Failure::new(Code::Unavailable, error.to_string())),
            Err(error) => return Err(Failure::internal(error.to_string())),
        };
        response.headers.remove(CONTENT_ENCODING);
    }
    Ok(response)
}

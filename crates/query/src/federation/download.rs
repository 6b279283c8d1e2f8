//! Reads a store's response piece by piece, and counts it against the query's memory as it arrives.

use std::io::{self, Read};
use std::sync::Arc;

use http::header::CONTENT_ENCODING;
use http_client::{OutboundRequest, OutboundResponse, RequestClient};
use model::seam::QueryBudget;
use model::{Code, Failure};

/// Begins the message of a failure in the middle of a body.
pub(super) const TRUNCATED: &str = "the response is truncated";
/// The longest decompressed body of an error.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// Memory of a query, which is released on drop.
pub(super) struct Charge {
    budget: Arc<QueryBudget>,
    bytes: u64,
}

impl Charge {
    pub(super) fn new(budget: &Arc<QueryBudget>) -> Self {
        Self { budget: Arc::clone(budget), bytes: 0 }
    }

    /// Fails if the query is over its limit, or has to stop.
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes as u64;
        let outcome = self.budget.charge(bytes as u64).and_then(|()| self.budget.check());

        // A shortage of memory here must not count as a failure of the store. The next check of the budget reports it.
        outcome.map_err(|failure| match failure.code {
            Code::Unavailable => Failure::new(Code::Cancelled, failure.message),
            _ => failure,
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

/// Charges what is read through it.
pub(super) struct ChargingReader<'c, R> {
    pub(super) reader: R,
    pub(super) charge: &'c mut Charge,
    /// Why reading stopped, if the budget is the reason.
    pub(super) failure: Option<Failure>,
}

impl<R: Read> Read for ChargingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A parser may go on reading after an error.
        if self.failure.is_none() {
            let length = self.reader.read(buffer)?;
            match self.charge.add(length) {
                Ok(()) => return Ok(length),
                Err(failure) => self.failure = Some(failure),
            }
        }
        Err(io::ErrorKind::OutOfMemory.into())
    }
}

pub(super) fn is_gzipped(response: &OutboundResponse) -> bool {
    response.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding == "gzip")
}

/// Sends `request`. The body of a success stays compressed, and the caller charges it for as long as it keeps it.
pub(super) async fn download(
    client: &RequestClient,
    request: OutboundRequest<'_>,
    budget: &Arc<QueryBudget>,
) -> Result<OutboundResponse, Failure> {
    let limit = request.answer_limit;
    let mut stream = client.stream(request).await.map_err(|error| Failure::new(Code::Unavailable, error))?;

    let truncated = |error| Failure::new(Code::Unavailable, format!("{TRUNCATED}: {error}"));
    let mut charge = Charge::new(budget);
    let mut body = Vec::new();
    while body.len() < limit {
        let Some(piece) = stream.piece().await.map_err(truncated)? else { break };
        budget.count_received(piece.len() as u64);
        charge.add(piece.len())?;
        body.extend_from_slice(&piece);
    }

    let mut response = OutboundResponse { status: stream.status, headers: stream.headers, body };
    if response.status != 200 && is_gzipped(&response) {
        response.body = formats::gzip::decompress(&response.body, MAX_ERROR_BYTES)
            .unwrap_or_else(|error| error.to_string().into_bytes());
    }
    Ok(response)
}

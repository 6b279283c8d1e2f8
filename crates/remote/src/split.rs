//! Halves a request that Prometheus has rolled back because of one sample, to deliver the others.
//!
//! Lanes keep most such samples apart, but a node cannot know what other nodes, or its own earlier
//! process, have sent.

use model::varint::read_varint;

use crate::config::EndpointResponse;
use crate::sender::OutgoingRequest;

/// The most requests that are spent on the samples of one.
pub(crate) const MAX_PARTS: usize = 128;
/// After this many rejections in a row, too few samples are acceptable to search for them. One
/// sample among 2,000 causes up to twelve.
pub(crate) const MAX_CONSECUTIVE_REJECTIONS: usize = 20;

/// Whether this is a response of Prometheus to remote write 1.0, after which it has stored nothing.
/// Other receivers keep the valid samples, and word their errors differently.
pub(crate) fn is_rollback(response: &EndpointResponse) -> bool {
    let text = response.text.trim();
    response.status == 400
        && (text == "out of order sample" || text.starts_with("duplicate sample for timestamp"))
}

/// Iterates over a message whose fields are all length-delimited: their numbers, their content, and
/// all their bytes.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u8, &[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (tag, rest) = message.split_first()?;
        let (len, len_bytes) = read_varint(rest).ok()?;
        let field = message.split_off(..1 + len_bytes + len as usize)?;
        Some((tag >> 3, &field[1 + len_bytes..], field))
    })
}

/// Returns the halves of a remote write 1.0 request, unless it has only one item.
pub(crate) fn halve(request: &OutgoingRequest) -> Option<[OutgoingRequest; 2]> {
    let series = Vec::from_iter(fields(&request.body));
    let (first, second) = series.split_at(series.len() / 2);
    let build = |series: &[(u8, &[u8], &[u8])]| {
        let count = |wanted| {
            let items = series.iter().flat_map(|(_, content, _)| fields(content));
            items.filter(|(number, ..)| *number == wanted).count() as u64
        };
        OutgoingRequest {
            body: Vec::from_iter(series.iter().map(|(.., bytes)| *bytes)).concat(),
            // The fields of a `TimeSeries` with samples, histograms and exemplars.
            counts: [count(2), count(4), count(3), 0],
            max_timestamp: request.max_timestamp,
            pending_request: None,
        }
    };
    (!first.is_empty()).then(|| [build(first), build(second)])
}

//! Remote read (`/api/v1/read`): raw samples for other Prometheus servers, as samples in one block or as a stream of
//! chunks (upstream: `storage/remote/read_handler.go`). Errors are plain text, as readers expect here.
//!
//! Series are encoded as they come and sorted by labels before they are sent; the encoded series count
//! against the query's memory.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use formats::remote_read::{self, Chunk, ReadQuery, ResponseKind};
use formats::{DecodeError, snappy};
use http::header;
use model::message_markers::SAMPLE_LIMIT_EXCEEDED;
use model::{Labels, MatchOp, Matcher};
use query::{Frontend, Options, QueryError, RawSelection};

use crate::error::{ApiError, ErrorKind};
use crate::http::body::{Uncompressed, read_limited};
use crate::http::held::held;
use crate::http::offload::{ComputedBody, compute};
use crate::params::{Params, tenant};
use crate::state::{ApiState, SharedState};

/// Bytes of a streamed piece: the frames of several small series go together.
const PIECE_BYTES: usize = 64 << 10;

pub(crate) async fn read(State(state): SharedState, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    match answer(&state, &parts, body).await {
        Ok(response) => response,
        Err(error) => error.into_text(),
    }
}

async fn answer(
    state: &Arc<ApiState>,
    parts: &http::request::Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let settings = &state.settings;
    let tenant = tenant(parts, state)?;
    let asked = super::region::for_frontend(state, &Params::of_url(&parts.uri)?)?;
    let own = asked.is_some();
    let limit = settings.max_form_bytes;
    let packed = read_limited(body, limit, settings.body_timeout).await?;
    let refused = |error: DecodeError| match error {
        DecodeError::TooLarge { what: "decompressed body in bytes", .. } => ApiError::too_large(limit),
        _ => ApiError::bad_data(error.to_string()),
    };
    let body = snappy::decompress(&packed, limit).map_err(refused)?;
    let request = remote_read::decode(&body).map_err(refused)?;
    // A frontend's own reads, which wait for this one, may have all permits here.
    let _permit = match own {
        true => None,
        false => Some(
            state
                .reads
                .acquire(selected_regions(state, &request.queries))
                .await
                .map_err(|_| ApiError::stopping())?,
        ),
    };
    let (frontend, external) = match asked {
        Some(frontend) => (frontend, Labels::empty()),
        None => (&state.frontend, external_labels(state, &tenant, &request.queries)),
    };
    let question = Question::new(request.queries, external);
    let options = Options { for_frontend: own, ..Options::of(tenant) };
    let response = match request.response {
        ResponseKind::Samples => samples(state, frontend, &options, question).await?,
        ResponseKind::Chunks => chunks(state, frontend, &options, question).await?,
    };
    held(response, &options.memory)
}

/// The regions that some of `queries` may read.
fn selected_regions(state: &ApiState, queries: &[ReadQuery]) -> Vec<String> {
    let selects = |query: &ReadQuery, label: &str| {
        query.matchers.iter().all(|matcher| matcher.name() != query::REGION_LABEL || matcher.matches(label))
    };
    let is_selected = |region: &query::Region| {
        region.label.as_ref().is_none_or(|label| queries.iter().any(|query| selects(query, label)))
    };
    state.federation.regions().into_iter().filter(is_selected).map(|region| region.name).collect()
}

/// The external labels, and the replica label that `queries` select. A Prometheus selects its own external labels, and
/// would otherwise find none of the series that were stored without that one.
fn external_labels(state: &ApiState, tenant: &model::TenantId, queries: &[ReadQuery]) -> Labels {
    let external = (state.external_labels)();
    let Some(ha) = state.ha.as_ref().map(|peers| peers.config(tenant)).filter(|ha| ha.enabled) else {
        return external;
    };
    let selects_replica = |matcher: &&Matcher| {
        matcher.op() == MatchOp::Equal && ha.replica_labels().any(|name| name == matcher.name())
    };
    let replicas = queries.iter().flat_map(|query| &query.matchers).filter(selects_replica);
    replicas.fold(external, |labels, matcher| labels.with(matcher.name(), matcher.value()))
}

/// What is asked for. External labels are not stored, and every series that has no such label of its own is shown, and
/// matched, as if it had them.
struct Question {
    external: Labels,
    /// For storage: all that may match.
    wanted: Vec<RawSelection>,
    /// By query: what storage cannot tell.
    left: Vec<Vec<Matcher>>,
}

impl Question {
    fn new(queries: Vec<ReadQuery>, external: Labels) -> Self {
        let (mut all, mut left) = (Vec::new(), Vec::new());
        for ReadQuery { range, matchers } in queries {
            let (mut stored, mut rest) = (Vec::new(), Vec::new());
            for matcher in matchers {
                match external.get(matcher.name()) {
                    None => stored.push(matcher),
                    Some(value) if matcher.matches(value) => rest.push(matcher),
                    Some(_) => {
                        // Only series with another value of their own.
                        stored.extend(Matcher::new(matcher.name(), MatchOp::NotEqual, ""));
                        stored.push(matcher);
                    }
                }
            }
            if stored.is_empty() {
                stored.extend(Matcher::new(model::METRIC_NAME, MatchOp::Regex, ".*"));
            }
            all.push(RawSelection { matchers: stored, range });
            left.push(rest);
        }
        Self { external, wanted: all, left }
    }
}

/// The labels that a series is shown with, when it matches all of `left` so.
fn shown(labels: &Labels, external: &Labels, left: &[Matcher]) -> Option<Labels> {
    if external.is_empty() {
        return Some(labels.clone());
    }
    let all = Labels::from_pairs(remote_read::with_external(labels, external)).ok()?;
    left.iter().all(|matcher| matcher.matches(all.get(matcher.name()).unwrap_or(""))).then_some(all)
}

/// Encoded series of each query, by labels.
type Encoded<T> = Vec<Vec<(Labels, T)>>;

fn sorted<T>(mut all: Encoded<T>) -> Encoded<T> {
    for series in &mut all {
        series.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    }
    all
}

fn empty<T>(queries: usize) -> Encoded<T> {
    std::iter::repeat_with(Vec::new).take(queries).collect()
}

async fn samples(
    state: &Arc<ApiState>,
    frontend: &Frontend,
    options: &Options,
    question: Question,
) -> Result<Response, ApiError> {
    let Question { external, wanted, left } = question;
    let limit = state.settings.max_read_samples;
    let mut count = 0u64;
    let into: Encoded<Vec<u8>> = empty(wanted.len());
    let each = move |all: &mut Encoded<Vec<u8>>, index: usize, data: &model::seam::SeriesData| {
        let Some(labels) = shown(&data.labels, &external, &left[index]) else { return Ok(0) };
        count += data.stamps.len() as u64;
        if limit > 0 && count > limit {
            let why = format!("{SAMPLE_LIMIT_EXCEEDED} ({limit}, --storage.remote.read-sample-limit)");
            return Err(QueryError::Invalid(why));
        }
        let series = remote_read::time_series(data, &external);
        // Twice, because it is copied into the response.
        let kept = 2 * series.len() + labels.as_bytes().len();
        all[index].push((labels, series));
        Ok(kept as u64)
    };
    let found = frontend.select("remote_read", wanted, options, into, each).await?;
    let packed = compute(move || {
        let strip = |series: Vec<(Labels, Vec<u8>)>| series.into_iter().map(|(_, bytes)| bytes).collect();
        let results: Vec<Vec<Vec<u8>>> = sorted(found).into_iter().map(strip).collect();
        let response = remote_read::response(&results);
        drop(results);
        snappy::compress(&response)
    })
    .await?
    .map_err(|error| ApiError::new(ErrorKind::Execution, format!("the response is too large: {error}")))?;
    let headers =
        [(header::CONTENT_TYPE, remote_read::SAMPLES_CONTENT_TYPE), (header::CONTENT_ENCODING, "snappy")];
    Ok((headers, packed).into_response())
}

async fn chunks(
    state: &Arc<ApiState>,
    frontend: &Frontend,
    options: &Options,
    question: Question,
) -> Result<Response, ApiError> {
    let Question { external, wanted, left } = question;
    let into: Encoded<Vec<Chunk>> = empty(wanted.len());
    let each = move |all: &mut Encoded<Vec<Chunk>>, index: usize, data: &model::seam::SeriesData| {
        let Some(labels) = shown(&data.labels, &external, &left[index]) else { return Ok(0) };
        let chunks = remote_read::chunks(data);
        let bytes: usize = chunks.iter().map(|chunk| chunk.bytes.len() + size_of::<Chunk>()).sum();
        let kept = bytes + labels.as_bytes().len();
        all[index].push((labels, chunks));
        Ok(kept as u64)
    };
    let found = frontend.select("remote_read", wanted, options, into, each).await?;
    let frame_bytes = state.settings.max_read_frame_bytes;
    let mut series =
        compute(|| sorted(found)).await?.into_iter().enumerate().flat_map(|(index, series)| {
            series.into_iter().map(move |(labels, chunks)| (index, labels, chunks))
        });
    let pieces = std::iter::from_fn(move || {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES {
            let Some((index, labels, chunks)) = series.next() else { break };
            let labels: Vec<(&str, &str)> = labels.iter().collect();
            remote_read::put_frames(&mut piece, &labels, &chunks, index, frame_bytes);
        }
        (!piece.is_empty()).then(|| Ok::<_, std::convert::Infallible>(Bytes::from(piece)))
    });
    let body = Body::from_stream(futures::stream::iter(pieces));
    let mut response = ([(header::CONTENT_TYPE, remote_read::CHUNKS_CONTENT_TYPE)], body).into_response();
    response.extensions_mut().insert(Uncompressed);
    response.extensions_mut().insert(ComputedBody);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_in_the_order_of_the_labels_that_they_are_shown_with() {
        let labels = |pairs: &[(&str, &str)]| Labels::from_pairs(pairs.iter().copied()).unwrap();
        let external = labels(&[("b", "0")]);
        // By their own labels the first comes first.
        let own = [labels(&[("b", "5"), ("n", "x")]), labels(&[("d", "1"), ("n", "x")])];
        assert!(own[0] < own[1]);
        let found = own.iter().map(|one| (shown(one, &external, &[]).unwrap(), ())).collect();
        let order: Vec<Labels> =
            sorted(vec![found]).remove(0).into_iter().map(|(labels, ())| labels).collect();
        assert_eq!(order, [labels(&[("b", "0"), ("d", "1"), ("n", "x")]), own[0].clone()]);
    }
}

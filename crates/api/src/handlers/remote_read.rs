//! Remote read (`/api/v1/read`): raw samples for other Prometheus servers, as samples in one block
//! or as a stream of chunks (upstream: `storage/remote/read_handler.go`). Errors are plain text, as
//! readers expect here.
//!
//! Series are encoded as they are read, and sorted by labels before they are sent. The encoded
//! series count against the query's memory limit.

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
use query::{Frontend, Options, QueryError, RawSelection, Requester};

use crate::error::{ApiError, ErrorKind};
use crate::http::body::{Uncompressed, read_body_limited};
use crate::http::offload::{ComputedBody, run_on_query_thread};
use crate::http::response_memory::hold_query_memory_until_response_sent;
use crate::params::{Params, resolve_tenant_or_union};
use crate::restrictions::parse_restriction;
use crate::state::{ApiState, SharedState};

/// The target size in bytes of one chunk of a streamed remote read response. The frames of several
/// small series share a chunk.
const BODY_CHUNK_BYTES: usize = 64 << 10;

pub(crate) async fn serve_remote_read(State(state): SharedState, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    match build_remote_read_response(&state, &parts, body).await {
        Ok(response) => response,
        Err(error) => error.into_text_response(),
    }
}

async fn build_remote_read_response(
    state: &Arc<ApiState>,
    parts: &http::request::Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let settings = &state.settings;
    let tenant = resolve_tenant_or_union(parts, state)?;
    let restriction = parse_restriction(state, parts, &tenant, &[])?;
    let region_frontend = super::region::select_query_frontend_for_federated_request(
        state,
        &Params::from_url(&parts.uri)?,
    )?;
    let requester = match region_frontend {
        Some(_) => super::region::requester_of_region_request(parts),
        None => Requester::Client,
    };

    let limit = settings.max_form_bytes;
    let compressed = read_body_limited(body, limit, settings.body_timeout).await?;
    let to_api_error = |error: DecodeError| match error {
        DecodeError::TooLarge {
            what: "decompressed body in bytes",
            ..
        } => ApiError::body_too_large(limit),
        _ => ApiError::bad_data(error.to_string()),
    };
    let body = snappy::decompress_snappy_block(&compressed, limit).map_err(to_api_error)?;
    let request = remote_read::decode_remote_read_request(&body).map_err(to_api_error)?;

    // The reads of a frontend must not wait for the permits of clients: its own reads, which wait
    // for this one, may hold them all. No region has an empty name.
    let mut regions = regions_selected_by_remote_read(state, &request.queries);
    if requester == Requester::Frontend {
        let is_nested = region_frontend.is_some_and(|it| std::ptr::eq(it, &state.frontend));
        regions = vec![String::new(); 1 + usize::from(is_nested)];
    }
    let _permit = match requester {
        Requester::Server => None,
        Requester::Client | Requester::Frontend => {
            let permit = state.read_permits.acquire_read_permit(regions).await;
            Some(permit.map_err(|_| ApiError::shutting_down())?)
        }
    };

    let (frontend, external) = match region_frontend {
        Some(frontend) => (frontend, Labels::empty()),
        None => (
            &state.frontend,
            external_labels_for_remote_read(state, &tenant, &request.queries),
        ),
    };
    let plan = ReadPlan::new(request.queries, external);
    let options = Options {
        for_frontend: region_frontend.is_some(),
        requester,
        restriction,
        ..Options::for_tenant(tenant)
    };
    let response = match request.response {
        ResponseKind::Samples => {
            build_remote_read_samples_response(state, frontend, &options, plan).await?
        }
        ResponseKind::Chunks => {
            build_remote_read_chunks_response(state, frontend, &options, plan).await?
        }
    };
    hold_query_memory_until_response_sent(response, &options.memory)
}

/// Returns the regions that any of `queries` may read.
fn regions_selected_by_remote_read(state: &ApiState, queries: &[ReadQuery]) -> Vec<String> {
    let selects = |query: &ReadQuery, label: &str| {
        query
            .matchers
            .iter()
            .all(|matcher| matcher.name() != query::REGION_LABEL || matcher.matches(label))
    };
    let is_selected = |region: &query::Region| {
        region
            .label
            .as_ref()
            .is_none_or(|label| queries.iter().any(|query| selects(query, label)))
    };
    state
        .federation
        .regions()
        .into_iter()
        .filter(is_selected)
        .map(|region| region.name)
        .collect()
}

/// Returns the external labels, plus the HA replica label that the remote read `queries` select. A
/// Prometheus adds matchers for its own external labels to its reads, and would otherwise not find
/// its series, which were stored without the replica label.
fn external_labels_for_remote_read(
    state: &ApiState,
    tenant: &model::TenantId,
    queries: &[ReadQuery],
) -> Labels {
    let external = (state.external_labels)();
    let Some(ha) = state
        .ha
        .as_ref()
        .map(|peers| peers.ha_config(tenant))
        .filter(|ha| ha.enabled)
    else {
        return external;
    };
    let selects_replica = |matcher: &&Matcher| {
        matcher.match_op() == MatchOp::Equal
            && ha.replica_labels().any(|name| name == matcher.name())
    };
    let replicas = queries
        .iter()
        .flat_map(|query| &query.matchers)
        .filter(selects_replica);
    replicas.fold(external, |labels, matcher| {
        labels.with_label(matcher.name(), matcher.value())
    })
}

/// The queries of a remote read, split into the matchers for storage and those applied afterwards.
/// External labels are not stored: a series without such a label is returned, and matched, as if it
/// had it.
struct ReadPlan {
    external: Labels,
    /// The selector that storage evaluates for each query. It covers every series that may match
    /// the query.
    selections: Vec<RawSelection>,
    /// For each query, the matchers on external labels, which storage cannot evaluate.
    post_filters: Vec<Vec<Matcher>>,
}

impl ReadPlan {
    fn new(queries: Vec<ReadQuery>, external: Labels) -> Self {
        let mut selections = Vec::new();
        let mut post_filters = Vec::new();
        for ReadQuery { range, matchers } in queries {
            let mut stored = Vec::new();
            let mut post_filter = Vec::new();
            for matcher in matchers {
                match external.get(matcher.name()) {
                    None => stored.push(matcher),
                    Some(value) if matcher.matches(value) => post_filter.push(matcher),
                    Some(_) => {
                        // The matcher rejects the value of the external label, so it can only match
                        // series that are stored with their own value for this label.
                        stored.extend(Matcher::new(matcher.name(), MatchOp::NotEqual, ""));
                        stored.push(matcher);
                    }
                }
            }

            if stored.is_empty() {
                stored.extend(Matcher::new(model::METRIC_NAME, MatchOp::Regex, ".*"));
            }
            selections.push(RawSelection {
                matchers: stored,
                range,
            });
            post_filters.push(post_filter);
        }
        Self {
            external,
            selections,
            post_filters,
        }
    }
}

/// Adds the external labels to the labels of a series. Returns `None` unless the result matches all
/// of `post_filter`.
fn add_external_labels_and_apply_matchers(
    labels: &Labels,
    external: &Labels,
    post_filter: &[Matcher],
) -> Option<Labels> {
    if external.is_empty() {
        return Some(labels.clone());
    }
    let merged = Labels::from_pairs(remote_read::merge_external_labels(labels, external)).ok()?;
    post_filter
        .iter()
        .all(|matcher| matcher.matches(merged.get(matcher.name()).unwrap_or("")))
        .then_some(merged)
}

/// For each remote read query, its encoded series with their labels.
type EncodedResults<T> = Vec<Vec<(Labels, T)>>;

fn sort_remote_read_series_by_labels<T>(mut results: EncodedResults<T>) -> EncodedResults<T> {
    for series in &mut results {
        series.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    }
    results
}

fn empty_remote_read_results<T>(queries: usize) -> EncodedResults<T> {
    std::iter::repeat_with(Vec::new).take(queries).collect()
}

async fn build_remote_read_samples_response(
    state: &Arc<ApiState>,
    frontend: &Frontend,
    options: &Options,
    plan: ReadPlan,
) -> Result<Response, ApiError> {
    let ReadPlan {
        external,
        selections,
        post_filters,
    } = plan;
    let limit = state.settings.max_read_samples;
    let mut count = 0u64;
    let initial: EncodedResults<Vec<u8>> = empty_remote_read_results(selections.len());

    let visit = move |results: &mut EncodedResults<Vec<u8>>,
                      index: usize,
                      data: &model::seam::SeriesData| {
        let Some(labels) =
            add_external_labels_and_apply_matchers(&data.labels, &external, &post_filters[index])
        else {
            return Ok(0);
        };
        count += data.timestamps.len() as u64;
        if limit > 0 && count > limit {
            let message =
                format!("{SAMPLE_LIMIT_EXCEEDED} ({limit}, --storage.remote.read-sample-limit)");
            return Err(QueryError::Invalid(message));
        }
        let series = remote_read::encode_time_series(data, &external);
        // The series is charged twice to the memory budget, because it is later copied into the
        // response.
        let retained_bytes = 2 * series.len() + labels.as_bytes().len();
        results[index].push((labels, series));
        Ok(retained_bytes as u64)
    };

    let encoded = frontend
        .select_raw_samples("remote_read", selections, options, initial, visit)
        .await?;
    let compressed = run_on_query_thread(move || {
        let strip =
            |series: Vec<(Labels, Vec<u8>)>| series.into_iter().map(|(_, bytes)| bytes).collect();
        let results: Vec<Vec<Vec<u8>>> = sort_remote_read_series_by_labels(encoded)
            .into_iter()
            .map(strip)
            .collect();
        let response = remote_read::encode_remote_read_response(&results);
        drop(results);
        snappy::compress_snappy_block(&response)
    })
    .await?
    .map_err(|error| {
        ApiError::new(
            ErrorKind::Execution,
            format!("the response is too large: {error}"),
        )
    })?;

    let headers = [
        (header::CONTENT_TYPE, remote_read::SAMPLES_CONTENT_TYPE),
        (header::CONTENT_ENCODING, "snappy"),
    ];
    Ok((headers, compressed).into_response())
}

async fn build_remote_read_chunks_response(
    state: &Arc<ApiState>,
    frontend: &Frontend,
    options: &Options,
    plan: ReadPlan,
) -> Result<Response, ApiError> {
    let ReadPlan {
        external,
        selections,
        post_filters,
    } = plan;
    let initial: EncodedResults<Vec<Chunk>> = empty_remote_read_results(selections.len());
    let visit = move |results: &mut EncodedResults<Vec<Chunk>>,
                      index: usize,
                      data: &model::seam::SeriesData| {
        let Some(labels) =
            add_external_labels_and_apply_matchers(&data.labels, &external, &post_filters[index])
        else {
            return Ok(0);
        };
        let chunks = remote_read::encode_samples_as_chunks(data);
        let bytes: usize = chunks
            .iter()
            .map(|chunk| chunk.bytes.len() + size_of::<Chunk>())
            .sum();
        let retained_bytes = bytes + labels.as_bytes().len();
        results[index].push((labels, chunks));
        Ok(retained_bytes as u64)
    };
    let encoded = frontend
        .select_raw_samples("remote_read", selections, options, initial, visit)
        .await?;

    let frame_bytes = state.settings.max_read_frame_bytes;
    let mut series = run_on_query_thread(|| sort_remote_read_series_by_labels(encoded))
        .await?
        .into_iter()
        .enumerate()
        .flat_map(|(index, series)| {
            series
                .into_iter()
                .map(move |(labels, chunks)| (index, labels, chunks))
        });
    let body_chunks = std::iter::from_fn(move || {
        let mut body_chunk = Vec::new();
        while body_chunk.len() < BODY_CHUNK_BYTES {
            let Some((index, labels, chunks)) = series.next() else {
                break;
            };
            let labels: Vec<(&str, &str)> = labels.iter().collect();
            remote_read::write_chunked_frames(
                &mut body_chunk,
                &labels,
                &chunks,
                index,
                frame_bytes,
            );
        }
        (!body_chunk.is_empty()).then(|| Ok::<_, !>(Bytes::from(body_chunk)))
    });

    let body = Body::from_stream(futures::stream::iter(body_chunks));
    let mut response = (
        [(header::CONTENT_TYPE, remote_read::CHUNKS_CONTENT_TYPE)],
        body,
    )
        .into_response();
    response.extensions_mut().insert(Uncompressed);
    response.extensions_mut().insert(ComputedBody);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_read_series_are_sorted_by_labels_including_external_ones() {
        let labels = |pairs: &[(&str, &str)]| Labels::from_pairs(pairs.iter().copied()).unwrap();
        let external = labels(&[("b", "0")]);
        // Adding the external label reverses the sort order of these two stored series.
        let stored = [
            labels(&[("b", "5"), ("n", "x")]),
            labels(&[("d", "1"), ("n", "x")]),
        ];
        assert!(stored[0] < stored[1]);
        let series = stored
            .iter()
            .map(|stored_labels| {
                (
                    add_external_labels_and_apply_matchers(stored_labels, &external, &[]).unwrap(),
                    (),
                )
            })
            .collect();
        let order: Vec<Labels> = sort_remote_read_series_by_labels(vec![series])
            .remove(0)
            .into_iter()
            .map(|(labels, ())| labels)
            .collect();
        assert_eq!(
            order,
            [
                labels(&[("b", "0"), ("d", "1"), ("n", "x")]),
                stored[0].clone()
            ]
        );
    }
}

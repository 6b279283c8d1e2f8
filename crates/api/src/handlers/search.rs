//! Searches names and values for autocompletion (`search/…`; upstream: `web/api/v1/search.go`). The
//! response has one JSON object per line: batches of results, then a final status.
//!
//! Scores are computed in [`score`].

mod score;

use std::collections::HashMap;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header;
use model::text::truncate_for_message;
use model::{MetricMetadata, TimeRange, number};

use crate::encode::{push_json_array, push_json_string};
use crate::error::ApiError;
use crate::http::offload::run_on_query_thread;
use crate::http::response_memory::hold_query_memory_until_response_sent;
use crate::options::{parse_query_options, parse_selectors};
use crate::params::{Params, ReadParams, parse_go_bool};
use crate::state::{ApiState, SharedState};
use score::{Algorithm, Search};

/// The maximum number of `search[]` terms in a request.
const MAX_TERMS: usize = 32;
/// The maximum number of search results per batch. A larger `batch_size` parameter is clamped to
/// it.
const MAX_BATCH: usize = 1_000;
/// The default of the search parameters `limit` and `batch_size`.
const DEFAULT_COUNT: usize = 100;
/// The maximum value of the `limit` parameter of a search.
const MAX_LIMIT: usize = 10_000;

/// The parameters that all three search endpoints share.
struct SearchRequest {
    search: Search,
    by_score: bool,
    descending: bool,
    include_score: bool,
    range: TimeRange,
    limit: usize,
    batch_size: usize,
}

fn parse_bool_param(params: &Params, name: &str, default: bool) -> Result<bool, ApiError> {
    match params.get(name) {
        "" => Ok(default),
        other => parse_go_bool(other).ok_or_else(|| {
            ApiError::bad_data(format!("invalid {name} {other:?}: must be boolean"))
        }),
    }
}

fn parse_positive_integer_param(params: &Params, name: &str) -> Result<usize, ApiError> {
    match params.get(name) {
        "" => Ok(DEFAULT_COUNT),
        text => text.parse().ok().filter(|n| *n > 0).ok_or_else(|| {
            let shown = truncate_for_message(text);
            ApiError::bad_data(format!(
                "invalid {name} {shown:?}: must be a positive integer"
            ))
        }),
    }
}

fn parse_autocomplete_search_request(
    state: &ApiState,
    params: &Params,
    endpoint: &str,
) -> Result<SearchRequest, ApiError> {
    let now = state.clock.now_ms();
    let start = params.parse_time_or_default("start", now.saturating_sub(3_600_000))?;
    let end = params.parse_time_or_default("end", now)?;
    if end < start {
        return Err(ApiError::bad_data(
            "end timestamp must not be before start timestamp",
        ));
    }

    let terms: Vec<&str> = params.get_all("search[]").collect();
    if terms.len() > MAX_TERMS {
        let count = terms.len();
        return Err(ApiError::bad_data(format!(
            "too many search[] terms: got {count}, maximum is {MAX_TERMS}"
        )));
    }

    let threshold = match params.get("fuzz_threshold") {
        "" => 0,
        text => text
            .parse::<u32>()
            .ok()
            .filter(|n| *n <= 100)
            .ok_or_else(|| {
                let shown = truncate_for_message(text);
                ApiError::bad_data(format!("invalid fuzz_threshold {shown:?}: must be 0-100"))
            })?,
    };
    let algorithm = match params.get("fuzz_alg") {
        "" | "subsequence" => Algorithm::Subsequence,
        "jarowinkler" => Algorithm::JaroWinkler,
        other => {
            let shown = truncate_for_message(other);
            return Err(ApiError::bad_data(format!(
                "unsupported fuzz_alg {shown:?}: must be one of [subsequence jarowinkler]"
            )));
        }
    };

    let case_sensitive = parse_bool_param(params, "case_sensitive", true)?;
    let include_score = parse_bool_param(params, "include_score", false)?;

    let sort_by = params.get("sort_by");
    let direction = params.get("sort_dir");
    if !direction.is_empty() && sort_by.is_empty() {
        return Err(ApiError::bad_data(
            "sort_dir is only valid when sort_by is set",
        ));
    }
    if !direction.is_empty() && sort_by == "score" {
        return Err(ApiError::bad_data(
            "sort_dir is not supported for sort_by=score",
        ));
    }
    if !matches!(direction, "" | "asc" | "dsc") {
        return Err(ApiError::bad_data(format!(
            "invalid sort_dir {direction:?}: must be \"asc\" or \"dsc\""
        )));
    }
    if !matches!(sort_by, "" | "alpha" | "score") {
        let message =
            format!("invalid sort_by {sort_by:?} for {endpoint}: must be \"alpha\" or \"score\"");
        return Err(ApiError::bad_data(message));
    }
    if sort_by == "score" && terms.is_empty() {
        return Err(ApiError::bad_data(
            "sort_by=score requires search[] to be set",
        ));
    }

    let limit = parse_positive_integer_param(params, "limit")?;
    if limit > MAX_LIMIT {
        return Err(ApiError::bad_data(format!(
            "limit {limit} exceeds the maximum ({MAX_LIMIT})"
        )));
    }

    Ok(SearchRequest {
        search: Search::new(
            &terms,
            f64::from(threshold) / 100.0,
            algorithm,
            case_sensitive,
        ),
        by_score: sort_by == "score",
        descending: direction == "dsc",
        include_score,
        range: TimeRange::from_inclusive_bounds(start, end),
        limit,
        batch_size: parse_positive_integer_param(params, "batch_size")?.min(MAX_BATCH),
    })
}

/// Scores and sorts the `candidates` that match the search. Returns them up to the limit, and
/// whether there are more.
fn rank_search_results(
    request: &SearchRequest,
    candidates: &model::StringList,
) -> (Vec<(String, f64)>, bool) {
    let scored = |text: &str| {
        query::yield_if_time_slice_expired();
        request
            .search
            .best_match_score(text)
            .map(|score| (text.to_owned(), score))
    };
    let mut matches: Vec<(String, f64)> = candidates.iter().filter_map(scored).collect();

    if request.by_score {
        matches.sort_by(|a, b| b.1.total_cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    } else if request.descending {
        matches.sort_by(|a, b| b.0.cmp(&a.0));
    } else {
        matches.sort_by(|a, b| a.0.cmp(&b.0));
    }

    let has_more = matches.len() > request.limit;
    matches.truncate(request.limit);
    (matches, has_more)
}

/// Streams the search results as JSON lines. `key` is the field name of a result's text, and
/// `push_extra_fields` appends further fields.
async fn stream_search_results(
    request: SearchRequest,
    candidates: model::StringList,
    options: &query::Options,
    key: &'static str,
    push_extra_fields: impl Fn(&mut String, &str) + Send + 'static,
) -> Result<Response, ApiError> {
    let batch_size = request.batch_size;
    let include_score = request.include_score;
    let (matches, has_more) =
        run_on_query_thread(move || rank_search_results(&request, &candidates)).await?;

    let encode_batch = move |results: &[(String, f64)]| {
        let mut out = String::from(r#"{"results":"#);
        push_json_array(&mut out, results, |out, (text, score)| {
            out.push('{');
            push_json_string(out, key);
            out.push(':');
            push_json_string(out, text);
            if include_score {
                out.push_str(r#","score":"#);
                number::append_float_in_api_format(out, *score);
            }
            push_extra_fields(out, text);
            out.push('}');
        });
        out.push_str("}\n");
        out
    };

    let missing = crate::options::regions_missing_from_query_result(options);
    let mut status_line = format!(r#"{{"status":"success","has_more":{has_more}"#);
    crate::encode::push_warnings_and_infos(&mut status_line, &missing.warning_messages(), &[]);
    status_line.push_str("}\n");

    let mut next = 0;
    let mut ended = false;
    let chunks = std::iter::from_fn(move || {
        if next < matches.len() || next == 0 {
            // The first batch of search results is sent even if it is empty.
            let batch = &matches[next..matches.len().min(next + batch_size)];
            next += batch.len().max(1);
            return Some(Ok::<_, !>(Bytes::from(encode_batch(batch))));
        }
        if ended {
            return None;
        }
        ended = true;
        Some(Ok(Bytes::from(status_line.clone())))
    });

    let body = Body::from_stream(futures::stream::iter(chunks));
    let response = (
        [(header::CONTENT_TYPE, "application/x-ndjson; charset=utf-8")],
        body,
    )
        .into_response();
    hold_query_memory_until_response_sent(
        super::region::with_missing_regions_header(response, &missing),
        &options.memory,
    )
}

pub(crate) async fn search_metric_names(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let request = parse_autocomplete_search_request(&state, &params, "metric_names")?;
    let with_metadata = parse_bool_param(&params, "include_metadata", false)?;
    let selectors = parse_selectors(&state, &params)?;
    let options = parse_query_options(&params)?;
    let names = state
        .frontend
        .label_values(model::METRIC_NAME, selectors, request.range, 0, &options)
        .await?;

    let mut metadata: HashMap<String, MetricMetadata> = HashMap::new();
    if with_metadata {
        for entry in state.frontend.lookup_metadata(None, &options).await? {
            metadata.entry(entry.family.clone()).or_insert(entry);
        }
    }

    stream_search_results(request, names, &options, "name", move |out, name| {
        let Some(entry) = metadata.get(name) else {
            return;
        };
        for (key, text) in [
            ("type", entry.kind.as_str()),
            ("help", &entry.help),
            ("unit", &entry.unit),
        ] {
            if !text.is_empty() {
                out.push(',');
                push_json_string(out, key);
                out.push(':');
                push_json_string(out, text);
            }
        }
    })
    .await
}

pub(crate) async fn search_label_names(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let request = parse_autocomplete_search_request(&state, &params, "label_names")?;
    let selectors = parse_selectors(&state, &params)?;
    let options = parse_query_options(&params)?;
    let names = state
        .frontend
        .label_names(selectors, request.range, 0, &options)
        .await?;
    stream_search_results(request, names, &options, "name", |_, _| {}).await
}

pub(crate) async fn search_label_values(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let request = parse_autocomplete_search_request(&state, &params, "label_values")?;
    let label = params.get("label");
    if label.is_empty() {
        return Err(ApiError::bad_data("missing required parameter \"label\""));
    }
    let selectors = parse_selectors(&state, &params)?;
    let options = parse_query_options(&params)?;
    let values = state
        .frontend
        .label_values(label, selectors, request.range, 0, &options)
        .await?;
    stream_search_results(request, values, &options, "value", |_, _| {}).await
}

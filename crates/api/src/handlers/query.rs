//! Query and label endpoints: `query`, `query_range`, `series`, `labels`, label values, `metadata`,
//! `format_query`, `parse_query`, and the table of active queries.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::seam::SeriesExemplars;
use model::text::truncate_for_message;
use model::{MetricMetadata, TimeRange, time};
use query::{Annotation, AnnotationKind, Frontend, MissingRegions, Options, QueryOutcome, Value};

use super::region::{
    partial_success_response, select_query_frontend_for_federated_request,
    with_missing_regions_header,
};
use super::top_queries::QueryTimer;
use crate::encode::chunked::{ListEncoder, ResultEncoder};
use crate::encode::{
    push_json_array, push_json_string, push_labels, push_sample_value, push_timestamp,
    push_unsigned,
};
use crate::error::{ApiError, ErrorKind};
use crate::http::body::{stream_json_response, success_response};
use crate::http::offload::run_on_query_thread;
use crate::http::response_memory::hold_query_memory_until_response_sent;
use crate::options::{
    parse_evaluation_options, parse_query_options, parse_selectors,
    parse_selectors_with_error_style, regions_missing_from_query_result,
};
use crate::params::{Params, ReadParams, parse_duration_ns, visible_tenants};
use crate::state::{ApiState, SharedState};

const TRUNCATED: &str = "results truncated due to limit";

/// The maximum number of warnings, and of infos, in a response. As in Prometheus, the rest are only
/// counted.
const MAX_ANNOTATIONS: usize = 10;

/// Returns the frontend for all regions or, with `own=true`, one that reads what this cluster's
/// rules read.
pub(super) fn frontend_for_request<'a>(
    state: &'a ApiState,
    params: &Params,
) -> Result<Cow<'a, Frontend>, ApiError> {
    if !params.parse_bool_flag("own")? || state.federation.regions().is_empty() {
        return Ok(Cow::Borrowed(&state.frontend));
    }
    let federation = Arc::clone(&state.federation);
    Ok(Cow::Owned(
        state.local_frontend.frontend_for_local_rules(federation),
    ))
}

pub(crate) async fn serve_instant_query(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let limit = params.parse_limit("limit")?;
    let time_ms = params.parse_time_or_default("time", state.clock.now_ms())?;
    let options = parse_evaluation_options(&state, &params)?;
    let text = params.get("query");
    let timer = QueryTimer::start_timing_query(&state, &params, 0);
    let outcome = frontend_for_request(&state, &params)?
        .instant_query(text, time_ms, &options)
        .await?;
    timer.record_query_success(outcome.stats.samples);
    hold_query_memory_until_response_sent(
        build_query_response(
            &state,
            outcome,
            text,
            limit,
            &params,
            &regions_missing_from_query_result(&options),
        ),
        &options.memory,
    )
}

pub(crate) async fn serve_range_query(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let limit = params.parse_limit("limit")?;
    let start = params.parse_required_time("start")?;
    let end = params.parse_required_time("end")?;
    if end < start {
        return Err(ApiError::invalid_parameter(
            "end",
            "end timestamp must not be before start time",
        ));
    }
    let step_ns = parse_duration_ns(params.get("step"))
        .map_err(|reason| ApiError::invalid_parameter("step", reason))?;
    if step_ns <= 0 {
        let reason = "zero or negative query resolution step widths are not accepted. Try a positive integer";
        return Err(ApiError::invalid_parameter("step", reason));
    }

    let span_ns = (i128::from(end) - i128::from(start)) * 1_000_000;
    if span_ns / i128::from(step_ns) > i128::from(state.frontend.config().max_points) {
        return Err(ApiError::bad_data(
            "exceeded maximum resolution of 11,000 points per timeseries. Try decreasing the query resolution \
             (?step=XX)",
        ));
    }

    let options = parse_evaluation_options(&state, &params)?;
    let text = params.get("query");
    let timer = QueryTimer::start_timing_query(&state, &params, end.saturating_sub(start));
    let outcome = frontend_for_request(&state, &params)?
        .range_query(text, start, end, (step_ns / 1_000_000).max(1), &options)
        .await?;
    timer.record_query_success(outcome.stats.samples);
    hold_query_memory_until_response_sent(
        build_query_response(
            &state,
            outcome,
            text,
            limit,
            &params,
            &regions_missing_from_query_result(&options),
        ),
        &options.memory,
    )
}

fn build_query_response(
    state: &ApiState,
    outcome: QueryOutcome,
    text: &str,
    limit: usize,
    params: &Params,
    missing_regions: &MissingRegions,
) -> Response {
    let QueryOutcome {
        mut value,
        annotations,
        stats: query_stats,
    } = outcome;
    let (mut warnings, mut infos) = render_annotations(&annotations, text);
    warnings.extend(missing_regions.warning_messages());
    if is_empty_result(&value) {
        infos.extend(
            state
                .federation
                .info_annotation_for_empty_query_result(text),
        );
    }
    if limit > 0 && truncate_query_result_to_limit(&mut value, limit) {
        warnings.push(TRUNCATED.into());
    }
    if state.frontend.config().has_cost_limits && params.parse_bool_flag("cost").unwrap_or(true) {
        warnings.push("the parameter \"cost\" is not supported: use \"stats\"".into());
    }
    let stats = params.get("stats");
    if !matches!(stats, "" | "true" | "all") {
        let shown = truncate_for_message(stats);
        warnings.push(format!(
            "value {shown:?} for parameter \"stats\" is deprecated and will be rejected in the next major release, \
             use \"true\" or \"all\""
        ));
    }

    let query_stats = (!stats.is_empty()).then_some(&query_stats);
    with_missing_regions_header(
        stream_json_response(
            ResultEncoder::new(value, query_stats, &warnings, &infos)
                .with_missing_regions(&missing_regions.missing_region_names()),
        ),
        missing_regions,
    )
}

fn is_empty_result(value: &Value) -> bool {
    match value {
        Value::Vector(samples) => samples.is_empty(),
        Value::Matrix(series) => series.is_empty(),
        Value::Scalar(_) | Value::String(..) => false,
    }
}

fn truncate_query_result_to_limit(value: &mut Value, limit: usize) -> bool {
    match value {
        Value::Vector(samples) if samples.len() > limit => samples.truncate(limit),
        Value::Matrix(series) if series.len() > limit => series.truncate(limit),
        Value::Vector(_) | Value::Matrix(_) | Value::Scalar(_) | Value::String(..) => return false,
    }
    true
}

/// Renders the warnings and the infos: at most ten of each, followed by the number of omitted ones.
fn render_annotations(annotations: &[Annotation], text: &str) -> (Vec<String>, Vec<String>) {
    let render_kind = |kind: AnnotationKind, kind_name: &str| {
        let matching: Vec<&Annotation> = annotations.iter().filter(|a| a.kind == kind).collect();
        let mut texts: Vec<String> = matching
            .iter()
            .take(MAX_ANNOTATIONS)
            .map(|a| a.format_with_position(text))
            .collect();
        if matching.len() > MAX_ANNOTATIONS {
            texts.push(format!(
                "{} more {kind_name} annotations omitted",
                matching.len() - MAX_ANNOTATIONS
            ));
        }
        texts
    };
    (
        render_kind(AnnotationKind::Warning, "warning"),
        render_kind(AnnotationKind::Info, "info"),
    )
}

/// Returns the limit to pass to storage: one more than `limit`, so that truncation can be detected.
/// 0 means no limit.
pub(super) fn limit_to_detect_truncation(limit: usize) -> usize {
    if limit == 0 {
        0
    } else {
        limit.saturating_add(1)
    }
}

pub(super) fn build_list_response<T>(
    items: impl ExactSizeIterator<Item = T> + Send + Unpin + 'static,
    limit: usize,
    options: &Options,
    push_item: impl Fn(&mut String, &T) + Send + Unpin + 'static,
) -> Result<Response, ApiError> {
    let mut warnings = Vec::new();
    let kept = if limit > 0 { limit } else { usize::MAX };
    if items.len() > kept {
        warnings.push(TRUNCATED.into());
    }
    let missing = regions_missing_from_query_result(options);
    warnings.extend(missing.warning_messages());
    let response = stream_json_response(ListEncoder::new(
        items.take(kept),
        push_item,
        &warnings,
        &missing.missing_region_names(),
    ));
    hold_query_memory_until_response_sent(
        with_missing_regions_header(response, &missing),
        &options.memory,
    )
}

fn build_string_list_response(
    strings: model::StringList,
    limit: usize,
    options: &Options,
) -> Result<Response, ApiError> {
    build_list_response(0..strings.len(), limit, options, move |out, index| {
        push_json_string(out, &strings[*index])
    })
}

pub(crate) async fn list_series(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    if params.get_all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let limit = params.parse_limit("limit")?;
    let range = params.parse_time_range()?;
    let selectors = parse_selectors(&state, &params)?;
    let options = parse_query_options(&params)?;
    let series = frontend_for_request(&state, &params)?
        .lookup_series(
            selectors,
            range,
            limit_to_detect_truncation(limit),
            &options,
        )
        .await?;
    build_list_response(series.into_iter(), limit, &options, push_labels)
}

pub(crate) async fn list_label_names(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let limit = params.parse_limit("limit")?;
    let range = params.parse_time_range()?;
    let selectors = parse_selectors_with_error_style(&state, &params, true)?;
    let options = parse_query_options(&params)?;
    let names = frontend_for_request(&state, &params)?
        .label_names(
            selectors,
            range,
            limit_to_detect_truncation(limit),
            &options,
        )
        .await?;
    build_string_list_response(names, limit, &options)
}

pub(crate) async fn list_label_values(
    State(state): SharedState,
    Path(name): Path<String>,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let name = unescape_label_name(&name);
    if name.is_empty() {
        return Err(ApiError::bad_data("invalid label name: \"\""));
    }
    let limit = params.parse_limit("limit")?;
    let range = params.parse_time_range()?;
    let selectors = parse_selectors_with_error_style(&state, &params, true)?;
    let options = parse_query_options(&params)?;
    let values = frontend_for_request(&state, &params)?
        .label_values(
            &name,
            selectors,
            range,
            limit_to_detect_truncation(limit),
            &options,
        )
        .await?;
    build_string_list_response(values, limit, &options)
}

/// Unescapes a UTF-8 name from a path: the prefix `U__`, `__` for `_`, and `_<hex>_` for other
/// characters. An incorrectly escaped name is returned unchanged, as by Prometheus's
/// `model.UnescapeName`.
fn unescape_label_name(name: &str) -> String {
    let Some(escaped) = name.strip_prefix("U__") else {
        return name.to_owned();
    };
    let mut out = String::with_capacity(escaped.len());
    let mut rest = escaped;

    while let Some(index) = rest.find('_') {
        out.push_str(&rest[..index]);
        rest = &rest[index + 1..];
        if let Some(after) = rest.strip_prefix('_') {
            out.push('_');
            rest = after;
            continue;
        }

        let Some(end) = rest.find('_') else {
            return name.to_owned();
        };
        let code = rest[..end]
            .bytes()
            .all(|b| b.is_ascii_hexdigit())
            .then_some(&rest[..end]);
        let Some(character) = code
            .and_then(|hex| u32::from_str_radix(hex, 16).ok())
            .and_then(char::from_u32)
        else {
            return name.to_owned();
        };
        out.push(character);
        rest = &rest[end + 1..];
    }
    out.push_str(rest);
    out
}

pub(crate) async fn list_metadata(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let limit = params.parse_signed_int("limit")?;
    let per_metric = params.parse_signed_int("limit_per_metric")?;
    let family = Some(params.get("metric")).filter(|name| !name.is_empty());
    let options = parse_query_options(&params)?;
    let metadata = state.frontend.lookup_metadata(family, &options).await?;

    let mut families: BTreeMap<&str, Vec<&MetricMetadata>> = BTreeMap::new();
    for entry in &metadata {
        let entries = families.entry(&entry.family).or_default();
        if per_metric <= 0 || (entries.len() as i64) < per_metric {
            entries.push(entry);
        }
    }

    let max_families = usize::try_from(limit).unwrap_or(usize::MAX);
    let response = partial_success_response(
        &regions_missing_from_query_result(&options),
        Vec::new(),
        |out| {
            out.push('{');
            for (index, (family, entries)) in families.into_iter().take(max_families).enumerate() {
                if index > 0 {
                    out.push(',');
                }
                push_json_string(out, family);
                out.push(':');
                push_json_array(out, entries, |out, entry| {
                    out.push_str(r#"{"type":"#);
                    push_json_string(out, entry.kind.as_str());
                    out.push_str(r#","unit":"#);
                    push_json_string(out, &entry.unit);
                    out.push_str(r#","help":"#);
                    push_json_string(out, &entry.help);
                    out.push('}');
                });
            }
            out.push('}');
        },
    );
    hold_query_memory_until_response_sent(response, &options.memory)
}

pub(crate) async fn format_query(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let text = state.frontend.format_query(params.get("query"))?;
    Ok(success_response(|out| push_json_string(out, &text)))
}

pub(crate) async fn parse_query(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    // Only the threads of queries have the stack for the deepest tree.
    let write = move || (state.frontend.syntax_tree(params.get("query"))).map(|it| it.to_string());
    let tree = run_on_query_thread(write).await??;
    Ok(success_response(|out| out.push_str(&tree)))
}

/// Returns exemplars from all regions. With the parameter `own`, which a multi-region frontend
/// sets, returns only those of this cluster.
pub(crate) async fn query_exemplars(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let TimeRange { after, until } = params.parse_time_range()?;
    if until < after.saturating_add(1) && after != i64::MIN {
        return Err(ApiError::bad_data(
            "end timestamp must not be before start timestamp",
        ));
    }
    let selectors = state
        .frontend
        .extract_selectors(params.get("query"))
        .map_err(|e| ApiError::bad_data(e.to_string()))?;

    let memory = query::ResultMemory::default();
    let exemplars = if selectors.is_empty() {
        Vec::new()
    } else {
        let region_frontend = select_query_frontend_for_federated_request(&state, &params)?;
        let frontend = region_frontend.unwrap_or(&state.frontend);
        let options = Options {
            for_frontend: region_frontend.is_some(),
            memory: memory.clone(),
            ..parse_query_options(&params)?
        };
        frontend
            .query_exemplars(selectors, TimeRange { after, until }, &options)
            .await?
    };
    hold_query_memory_until_response_sent(
        stream_json_response(ListEncoder::new(exemplars, push_exemplars, &[], &[])),
        &memory,
    )
}

fn push_exemplars(out: &mut String, series: &SeriesExemplars) {
    out.push_str(r#"{"seriesLabels":"#);
    push_labels(out, &series.labels);
    out.push_str(r#","exemplars":"#);
    push_json_array(out, &series.exemplars, |out, exemplar| {
        out.push_str(r#"{"labels":"#);
        push_labels(out, &exemplar.labels);
        out.push_str(r#","value":"#);
        push_sample_value(out, exemplar.value);
        out.push_str(r#","timestamp":"#);
        push_timestamp(out, exemplar.timestamp);
        out.push('}');
    });
    out.push('}');
}

/// Returns the queries on this node that read only tenants which the request may see.
fn visible_active_queries(
    state: &ApiState,
    request: Request,
) -> Result<Vec<query::ActiveQuery>, ApiError> {
    let visible = visible_tenants(&request.into_parts().0, state)?;
    let mut queries = state.frontend.active_queries();
    if let Some(visible) = visible {
        queries.retain(|query| query.tenant.members().all(|it| visible.contains(&it)));
    }
    Ok(queries)
}

pub(crate) async fn list_active_queries(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let queries = visible_active_queries(&state, request)?;
    Ok(success_response(|out| {
        push_json_array(out, queries, |out, active| {
            out.push_str(r#"{"id":"#);
            push_unsigned(out, active.id);
            out.push_str(r#","kind":"#);
            push_json_string(out, active.kind);
            out.push_str(r#","tenant":"#);
            push_json_string(out, active.tenant.as_str());
            out.push_str(r#","query":"#);
            push_json_string(out, &active.text);
            out.push_str(r#","startedAt":"#);
            push_json_string(out, &time::format_rfc3339(active.started_ms));
            out.push_str(r#","started":"#);
            push_timestamp(out, active.started_ms);
            out.push_str(r#","samples":"#);
            push_unsigned(out, active.samples);
            out.push_str(r#","peakBytes":"#);
            push_unsigned(out, active.peak_bytes);
            out.push('}');
        });
    }))
}

pub(crate) async fn cancel_query(
    State(state): SharedState,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let shown: String = id.chars().take(32).collect();
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            format!("no active query with ID {shown:?}"),
        )
    };
    let id: u64 = id.parse().map_err(|_| not_found())?;
    let queries = visible_active_queries(&state, request)?;
    if !queries.iter().any(|query| query.id == id) || !state.frontend.cancel_query(id) {
        return Err(not_found());
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

#[cfg(test)]
mod tests {
    use super::unescape_label_name;

    #[test]
    fn escaped_names_are_unescaped() {
        for (escaped, name) in [
            ("job", "job"),
            ("U__http_2e_status", "http.status"),
            ("U__a__b", "a_b"),
            ("U___e9___", "é_"),
            ("U__bad_zz_", "U__bad_zz_"),
            ("U__open_2e", "U__open_2e"),
            ("U__surrogate_d800_", "U__surrogate_d800_"),
        ] {
            assert_eq!(unescape_label_name(escaped), name, "{escaped}");
        }
    }
}

//! Query and label endpoints: `query`, `query_range`, `series`, `labels`, label values, `metadata`, `format_query`,
//! `parse_query`, and the table of active queries.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::seam::SeriesExemplars;
use model::text::shortened;
use model::{MetricMetadata, TimeRange, time};
use query::{Annotation, AnnotationKind, MissingRegions, Options, QueryOutcome, Value};

use super::region::{for_frontend, success_lacking, with_missing};
use super::top_queries::QueryTimer;
use crate::encode::chunked::{ListEncoder, ResultEncoder};
use crate::encode::{push_labels, push_list, push_string, push_time, push_unsigned, push_value};
use crate::error::{ApiError, ErrorKind};
use crate::http::body::{stream_json, success};
use crate::http::held::held;
use crate::options::{lacks, options, parsed_selectors, selectors};
use crate::params::{Params, parse_duration_ns};
use crate::state::{ApiState, SharedState};

const TRUNCATED: &str = "results truncated due to limit";

/// Warnings (and as many infos) that an answer lists; upstream counts the rest, and so do we.
const MAX_NOTES: usize = 10;

pub(crate) async fn query(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let limit = params.limit("limit")?;
    let time_ms = params.time_or("time", state.clock.now_ms())?;
    let options = options(&params)?;
    let text = params.get("query");
    let timer = QueryTimer::start(&state, &params, 0);
    let outcome = state.frontend.instant(text, time_ms, &options).await?;
    timer.succeeded(outcome.stats.samples);
    held(answer(&state, outcome, text, limit, params.get("stats"), &lacks(&options)), &options.memory)
}

pub(crate) async fn query_range(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let limit = params.limit("limit")?;
    let start = params.time("start")?;
    let end = params.time("end")?;
    if end < start {
        return Err(ApiError::parameter("end", "end timestamp must not be before start time"));
    }
    let step_ns = parse_duration_ns(params.get("step")).map_err(|why| ApiError::parameter("step", why))?;
    if step_ns <= 0 {
        let why = "zero or negative query resolution step widths are not accepted. Try a positive integer";
        return Err(ApiError::parameter("step", why));
    }
    let span_ns = (i128::from(end) - i128::from(start)) * 1_000_000;
    if span_ns / i128::from(step_ns) > i128::from(state.frontend.config().max_points) {
        return Err(ApiError::bad_data(
            "exceeded maximum resolution of 11,000 points per timeseries. Try decreasing the query resolution \
             (?step=XX)",
        ));
    }
    let options = options(&params)?;
    let text = params.get("query");
    let timer = QueryTimer::start(&state, &params, end.saturating_sub(start));
    let outcome = state.frontend.range(text, start, end, (step_ns / 1_000_000).max(1), &options).await?;
    timer.succeeded(outcome.stats.samples);
    held(answer(&state, outcome, text, limit, params.get("stats"), &lacks(&options)), &options.memory)
}

fn answer(
    state: &ApiState,
    outcome: QueryOutcome,
    text: &str,
    limit: usize,
    stats: &str,
    lacks: &MissingRegions,
) -> Response {
    let QueryOutcome { mut value, annotations, stats: figures } = outcome;
    let (mut warnings, mut infos) = notes(&annotations, text);
    warnings.extend(lacks.list());
    if is_empty(&value) {
        infos.extend(state.federation.explain_empty_result(text));
    }
    if limit > 0 && truncate(&mut value, limit) {
        warnings.push(TRUNCATED.into());
    }
    if !matches!(stats, "" | "true" | "all") {
        let shown = shortened(stats);
        warnings.push(format!(
            "value {shown:?} for parameter \"stats\" is deprecated and will be rejected in the next major release, \
             use \"true\" or \"all\""
        ));
    }
    let figures = (!stats.is_empty()).then_some(&figures);
    with_missing(
        stream_json(ResultEncoder::new(value, figures, &warnings, &infos).lacking(&lacks.regions())),
        lacks,
    )
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Vector(samples) => samples.is_empty(),
        Value::Matrix(series) => series.is_empty(),
        Value::Scalar(_) | Value::String(..) => false,
    }
}

fn truncate(value: &mut Value, limit: usize) -> bool {
    match value {
        Value::Vector(samples) if samples.len() > limit => samples.truncate(limit),
        Value::Matrix(series) if series.len() > limit => series.truncate(limit),
        Value::Vector(_) | Value::Matrix(_) | Value::Scalar(_) | Value::String(..) => return false,
    }
    true
}

/// The texts of warnings and infos, at most ten of each and the number of the others.
fn notes(annotations: &[Annotation], text: &str) -> (Vec<String>, Vec<String>) {
    let of = |kind: AnnotationKind, word: &str| {
        let all: Vec<&Annotation> = annotations.iter().filter(|a| a.kind == kind).collect();
        let mut texts: Vec<String> = all.iter().take(MAX_NOTES).map(|a| a.render(text)).collect();
        if all.len() > MAX_NOTES {
            texts.push(format!("{} more {word} annotations omitted", all.len() - MAX_NOTES));
        }
        texts
    };
    (of(AnnotationKind::Warning, "warning"), of(AnnotationKind::Info, "info"))
}

/// What storage is asked for, so that a cut can be told from an exact fit.
fn one_more(limit: usize) -> usize {
    if limit == 0 { 0 } else { limit.saturating_add(1) }
}

fn list_answer<T>(
    all: impl ExactSizeIterator<Item = T> + Send + Unpin + 'static,
    limit: usize,
    options: &Options,
    one: impl Fn(&mut String, &T) + Send + Unpin + 'static,
) -> Result<Response, ApiError> {
    let mut warnings = Vec::new();
    let kept = if limit > 0 { limit } else { usize::MAX };
    if all.len() > kept {
        warnings.push(TRUNCATED.into());
    }
    let lacks = lacks(options);
    warnings.extend(lacks.list());
    let response = stream_json(ListEncoder::new(all.take(kept), one, &warnings, &lacks.regions()));
    held(with_missing(response, &lacks), &options.memory)
}

fn texts_answer(all: model::StringList, limit: usize, options: &Options) -> Result<Response, ApiError> {
    list_answer(0..all.len(), limit, options, move |out, at| push_string(out, &all[*at]))
}

pub(crate) async fn series(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    if params.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let limit = params.limit("limit")?;
    let range = params.range()?;
    let sets = selectors(&state, &params)?;
    let options = options(&params)?;
    let all = state.frontend.series(sets, range, one_more(limit), &options).await?;
    list_answer(all.into_iter(), limit, &options, push_labels)
}

pub(crate) async fn labels(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let limit = params.limit("limit")?;
    let range = params.range()?;
    let sets = parsed_selectors(&state, &params, true)?;
    let options = options(&params)?;
    let all = state.frontend.label_names(sets, range, one_more(limit), &options).await?;
    texts_answer(all, limit, &options)
}

pub(crate) async fn label_values(
    State(state): SharedState,
    Path(name): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let name = unescape_name(&name);
    if name.is_empty() {
        return Err(ApiError::bad_data("invalid label name: \"\""));
    }
    let limit = params.limit("limit")?;
    let range = params.range()?;
    let sets = parsed_selectors(&state, &params, true)?;
    let options = options(&params)?;
    let all = state.frontend.label_values(&name, sets, range, one_more(limit), &options).await?;
    texts_answer(all, limit, &options)
}

/// A name as clients escape UTF-8 names in paths: `U__` before it, `__` for `_`, `_<hex>_` for other characters. A
/// name that is not escaped rightly stands for itself, as upstream's `model.UnescapeName` has it.
fn unescape_name(name: &str) -> String {
    let Some(escaped) = name.strip_prefix("U__") else { return name.to_owned() };
    let mut out = String::with_capacity(escaped.len());
    let mut rest = escaped;
    while let Some(at) = rest.find('_') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('_') {
            out.push('_');
            rest = after;
            continue;
        }
        let Some(end) = rest.find('_') else { return name.to_owned() };
        let code = rest[..end].bytes().all(|b| b.is_ascii_hexdigit()).then_some(&rest[..end]);
        let Some(found) = code.and_then(|hex| u32::from_str_radix(hex, 16).ok()).and_then(char::from_u32)
        else {
            return name.to_owned();
        };
        out.push(found);
        rest = &rest[end + 1..];
    }
    out.push_str(rest);
    out
}

pub(crate) async fn metadata(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let limit = params.signed("limit")?;
    let per_metric = params.signed("limit_per_metric")?;
    let family = Some(params.get("metric")).filter(|name| !name.is_empty());
    let options = options(&params)?;
    let all = state.frontend.metadata(family, &options).await?;
    let mut families: BTreeMap<&str, Vec<&MetricMetadata>> = BTreeMap::new();
    for entry in &all {
        let entries = families.entry(&entry.family).or_default();
        if per_metric <= 0 || (entries.len() as i64) < per_metric {
            entries.push(entry);
        }
    }
    let shown = usize::try_from(limit).unwrap_or(usize::MAX);
    let response = success_lacking(&lacks(&options), Vec::new(), |out| {
        out.push('{');
        for (at, (family, entries)) in families.into_iter().take(shown).enumerate() {
            if at > 0 {
                out.push(',');
            }
            push_string(out, family);
            out.push(':');
            push_list(out, entries, |out, entry| {
                out.push_str(r#"{"type":"#);
                push_string(out, entry.kind.as_str());
                out.push_str(r#","unit":"#);
                push_string(out, &entry.unit);
                out.push_str(r#","help":"#);
                push_string(out, &entry.help);
                out.push('}');
            });
        }
        out.push('}');
    });
    held(response, &options.memory)
}

pub(crate) async fn format_query(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let text = state.frontend.format(params.get("query"))?;
    Ok(success(|out| push_string(out, &text)))
}

pub(crate) async fn parse_query(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let tree = state.frontend.syntax_tree(params.get("query"))?;
    Ok(success(|out| out.push_str(&tree.to_string())))
}

/// Over all regions, or with `own` over this cluster alone, for a frontend that asks several.
pub(crate) async fn query_exemplars(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let TimeRange { after, until } = params.range()?;
    if until < after.saturating_add(1) && after != i64::MIN {
        return Err(ApiError::bad_data("end timestamp must not be before start timestamp"));
    }
    let sets =
        state.frontend.selectors(params.get("query")).map_err(|e| ApiError::bad_data(e.to_string()))?;
    let memory = query::ResultMemory::default();
    let all = if sets.is_empty() {
        Vec::new()
    } else {
        let asked = for_frontend(&state, &params)?;
        let frontend = asked.unwrap_or(&state.frontend);
        let options = Options { for_frontend: asked.is_some(), memory: memory.clone(), ..options(&params)? };
        frontend.exemplars(sets, TimeRange { after, until }, &options).await?
    };
    held(stream_json(ListEncoder::new(all, push_exemplars, &[], &[])), &memory)
}

fn push_exemplars(out: &mut String, series: &SeriesExemplars) {
    out.push_str(r#"{"seriesLabels":"#);
    push_labels(out, &series.labels);
    out.push_str(r#","exemplars":"#);
    push_list(out, &series.exemplars, |out, exemplar| {
        out.push_str(r#"{"labels":"#);
        push_labels(out, &exemplar.labels);
        out.push_str(r#","value":"#);
        push_value(out, exemplar.value);
        out.push_str(r#","timestamp":"#);
        push_time(out, exemplar.timestamp);
        out.push('}');
    });
    out.push('}');
}

pub(crate) async fn active_queries(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let tenancy = state.settings.tenancy;
    let tenant = params.tenant();
    let all: Vec<_> =
        state.frontend.active().into_iter().filter(|q| !tenancy || q.tenant == tenant).collect();
    Ok(success(|out| {
        push_list(out, all, |out, active| {
            out.push_str(r#"{"id":"#);
            push_unsigned(out, active.id);
            out.push_str(r#","kind":"#);
            push_string(out, active.kind);
            out.push_str(r#","tenant":"#);
            push_string(out, active.tenant.as_str());
            out.push_str(r#","query":"#);
            push_string(out, &active.text);
            out.push_str(r#","startedAt":"#);
            push_string(out, &time::format_rfc3339(active.started_ms));
            out.push_str(r#","started":"#);
            push_time(out, active.started_ms);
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
    params: Params,
) -> Result<Response, ApiError> {
    let shown: String = id.chars().take(32).collect();
    let missing = || ApiError::new(ErrorKind::NotFound, format!("no active query with ID {shown:?}"));
    let id: u64 = id.parse().map_err(|_| missing())?;
    let tenant = params.tenant();
    let owned = |q: &query::ActiveQuery| q.id == id && (!state.settings.tenancy || q.tenant == tenant);
    if !state.frontend.active().iter().any(owned) || !state.frontend.cancel(id) {
        return Err(missing());
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

#[cfg(test)]
mod tests {
    use super::unescape_name;

    #[test]
    fn escaped_names_come_back() {
        for (escaped, name) in [
            ("job", "job"),
            ("U__http_2e_status", "http.status"),
            ("U__a__b", "a_b"),
            ("U___e9___", "é_"),
            ("U__bad_zz_", "U__bad_zz_"),
            ("U__open_2e", "U__open_2e"),
            ("U__surrogate_d800_", "U__surrogate_d800_"),
        ] {
            assert_eq!(unescape_name(escaped), name, "{escaped}");
        }
    }
}

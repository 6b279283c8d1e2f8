//! `changes` compares a period with a baseline and ranks what changed, and `entities` says what
//! series belong to.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use changes::{Change, Entity, Event, Fact, Period, RecordingRule, Report, Request, SignalSummary};
use model::Labels;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::query::{build_list_response, frontend_for_request, limit_to_detect_truncation};
use super::region::lists::recording_rules_of_regions;
use super::region::partial_success_response;
use crate::encode::labels_json;
use crate::error::ApiError;
use crate::options::{
    parse_evaluation_options, parse_query_options, parse_selectors,
    regions_missing_from_query_result,
};
use crate::params::{Params, ReadParams};
use crate::state::{ApiState, SharedState};

const DEFAULT_LIMIT: usize = 20;
const MAX_SIMILAR: usize = 10;
const MAX_QUERIES: usize = 20;
const RULES_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn find_changes(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let limit = match params.get("limit") {
        "" => DEFAULT_LIMIT,
        _ => Some(params.parse_limit("limit")?)
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX),
    };
    let mut request = parse_request(&state, &params)?;
    let mut options = parse_evaluation_options(&state, &params)?;
    let mut warnings = Vec::new();
    if !request.queries.is_empty() {
        let limit = state.frontend.query_timeout(&options.tenant);
        let (timeout, started) = (
            options.timeout.map_or(limit, |it| it.min(limit)),
            Instant::now(),
        );
        match tokio::time::timeout(
            (timeout / 4).min(RULES_TIMEOUT),
            recording_rules(&state, &params),
        )
        .await
        {
            Ok(rules) => request.recording_rules = rules?,
            Err(_) => warnings.push(
                "the recording rules were not followed, because a region did not list them in time"
                    .to_owned(),
            ),
        }
        options.timeout = Some(timeout.saturating_sub(started.elapsed()));
    }
    let frontend = frontend_for_request(&state, &params)?;
    let report = Box::pin(changes::find_changes(&frontend, &request, &options)).await?;

    warnings.extend(report.warnings.iter().cloned());
    let missing = regions_missing_from_query_result(&options);
    let is_complete = warnings.is_empty()
        && missing.missing_region_names().is_empty()
        && missing.incomplete_regions().is_empty();
    let data = report_json(&request, &report, limit, is_complete);
    Ok(partial_success_response(&missing, warnings, |out| {
        out.push_str(&data.to_string())
    }))
}

pub(crate) async fn list_entities(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    if params.get_all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let (limit, range) = (params.parse_limit("limit")?, params.parse_time_range()?);
    let (selectors, options) = (
        parse_selectors(&state, &params)?,
        parse_query_options(&params)?,
    );
    let (frontend, enough) = (
        frontend_for_request(&state, &params)?,
        limit_to_detect_truncation(limit),
    );
    let found = changes::find_entities(&frontend, selectors, range, enough, &options);
    let push = |out: &mut String, (labels, entity): &(Labels, Entity)| {
        let item = json!({"labels": labels_json(labels), "entity": labels_json(entity.fields())});
        out.push_str(&item.to_string());
    };
    build_list_response(Box::pin(found).await?.into_iter(), limit, &options, push)
}

fn parse_request(state: &ApiState, params: &Params) -> Result<Request, ApiError> {
    let start = params.parse_required_time("start")?;
    // All series would seem to have vanished in the future.
    let now = state.clock.now_ms();
    let end = params.parse_required_time("end")?.min(now);
    if start >= now {
        return Err(ApiError::invalid_parameter("start", "must be in the past"));
    }
    let queries = params.get_all("query").filter(|text| !text.is_empty());
    let queries = Vec::from_iter(queries.map(str::to_owned));
    if queries.len() > MAX_QUERIES {
        let reason = format!("must not be given more than {MAX_QUERIES} times");
        return Err(ApiError::invalid_parameter("query", reason));
    }
    let text = |name| Some(params.get(name).to_owned()).filter(|text| !text.is_empty());
    let time = |name| text(name).map(|_| params.parse_required_time(name));
    let filter = text("filter").map(|text| state.frontend.parse_selector(&text));
    let filter = (filter.transpose())
        .map_err(|error| ApiError::invalid_parameter("filter", error.to_string()))?;

    let period = Period { start, end };
    let baseline_start = time("baseline_start").transpose()?;
    Ok(Request {
        period,
        baseline: period.baseline(baseline_start, time("baseline_end").transpose()?),
        queries,
        filter: filter.unwrap_or_default(),
        selectors: parse_selectors(state, params)?,
        by: text("by"),
        recording_rules: Vec::new(),
    })
}

/// Returns the tenant's recording rules. Every node has loaded all rules of its cluster.
async fn recording_rules(
    state: &Arc<ApiState>,
    params: &Params,
) -> Result<Vec<RecordingRule>, ApiError> {
    if let Some(rules) = recording_rules_of_regions(state, params).await? {
        return Ok(rules);
    }
    let tenant = params.tenant();
    let is_own = |owner: &str| tenant.members().any(|member| member.as_str() == owner);
    let groups = state
        .rules
        .iter()
        .flat_map(|it| it.rules.local_group_views());
    let groups = groups.filter(|group| !state.settings.tenancy_enabled || is_own(&group.tenant));
    let rules = groups.flat_map(|group| group.rules);
    let rules = rules
        .filter(|rule| rule.alerting.is_none())
        .map(|rule| RecordingRule {
            name: rule.name,
            labels: Labels::from_pairs(rule.labels).unwrap_or_else(|_| Labels::empty()),
            expr: rule.query,
        });
    Ok(rules.collect())
}

fn seconds(ms: i64) -> Value {
    match ms % 1000 {
        0 => json!(ms / 1000),
        _ => json!(ms as f64 / 1000.0),
    }
}

/// Leaves out the digits that are only noise.
fn rounded(value: f64) -> f64 {
    format!("{value:.4e}").parse().unwrap_or(value)
}

fn report_json(request: &Request, report: &Report, limit: usize, is_complete: bool) -> Value {
    let list = |changes: &[Change]| Vec::from_iter(changes.iter().take(limit).map(change_json));
    let missing = report.missing_sources.iter();
    let missing = missing.map(|it| json!({"metric": it.metric, "shows": it.shows}));
    json!({
        "start": seconds(request.period.start),
        "end": seconds(request.period.end),
        "baselineStart": seconds(request.baseline.start),
        "baselineEnd": seconds(request.baseline.end),
        "step": seconds(report.step),
        "signal": report.signal.as_ref().map(signal_json),
        "subject": labels_json(report.subject.fields()),
        "facts": Vec::from_iter(report.facts.iter().map(fact_json)),
        "changes": list(&report.changes),
        "omittedChanges": report.changes.len().saturating_sub(limit),
        "daily": list(&report.daily),
        "events": Vec::from_iter(report.events.iter().map(event_json)),
        "searched": {
            "match": report.selectors,
            "series": report.series,
            "firstSample": report.first_sample.map(seconds),
            "isComplete": is_complete,
            "missingSources": Vec::from_iter(missing),
        },
    })
}

fn fact_json(fact: &Fact) -> Value {
    json!({
        "type": fact.kind.as_str(),
        "name": fact.name,
        "entity": labels_json(fact.entity.fields()),
        "relation": fact.relation.as_str(),
        "text": fact.text,
        "time": fact.time.map(seconds),
        "until": fact.until.map(seconds),
        "isLasting": fact.is_lasting,
        "isFailure": fact.is_failure,
    })
}

fn event_json(event: &Event) -> Value {
    json!({
        "time": seconds(event.time),
        "type": event.kind.as_str(),
        "labels": labels_json(&event.labels),
        "entity": labels_json(event.entity.fields()),
    })
}

fn signal_json(signal: &SignalSummary) -> Value {
    let trend = signal.trend.map(|trend| {
        let reaches = |(value, time)| json!({"value": value, "time": seconds(time)});
        json!({"perSecond": rounded(trend.per_second), "reaches": trend.reaches.map(reaches)})
    });
    let threshold =
        (signal.threshold).map(|it| json!({"operator": it.operator, "value": it.value}));
    json!({
        "expr": signal.expr,
        "labels": labels_json(&signal.labels),
        "threshold": threshold,
        "since": signal.since.map(seconds),
        "trend": trend,
        "meetsCondition": signal.meets_condition,
        "isDaily": signal.is_daily,
    })
}

fn change_json(change: &Change) -> Value {
    let similar = change.similar.iter().take(MAX_SIMILAR).map(change_json);
    json!({
        "labels": labels_json(&change.labels),
        "where": change.location,
        "entity": labels_json(change.entity.fields()),
        "relation": change.relation.as_str(),
        "measure": change.measure.as_str(),
        "change": change.direction.as_str(),
        "before": change.before.map(rounded),
        "after": change.after.map(rounded),
        "since": seconds(change.since),
        "until": change.until.map(seconds),
        "isComparedWithPeers": change.is_compared_with_peers,
        "isSignalInput": change.is_signal_input,
        "repeatsSignal": change.repeats_signal,
        "repeatsFact": change.repeats_fact,
        "expr": change.expr,
        "score": rounded(change.score),
        "similar": Vec::from_iter(similar),
        "omittedSimilar": change.similar.len().saturating_sub(MAX_SIMILAR),
    })
}

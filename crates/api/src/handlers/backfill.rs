//! Backfills recording rules: evaluates them at their past evaluation times and stores results where no samples exist yet.

use axum::extract::State;
use axum::response::Response;
use model::seam::{WriteBatch, WriteReport};
use model::{Sample, TenantId};
use query::{Options, Value};
use ruler::{Defaults, Group, Rule, RuleScope};

use crate::encode::{push_string, push_unsigned};
use crate::error::ApiError;
use crate::http::body::success;
use crate::params::{Params, parse_duration_ns};
use crate::state::{ApiState, SharedState};

/// Where groups say no interval, ms: promtool's default.
const INTERVAL: i64 = 60_000;
/// Samples that are written at once, about.
const BATCH: usize = 50_000;

/// What came of it.
#[derive(Debug, Default)]
struct Done {
    rules: u64,
    samples: u64,
    rejected: u64,
    first_reason: String,
}

impl Done {
    fn add(&mut self, report: &WriteReport) {
        self.samples += report.written.samples + report.written.histograms;
        self.rejected += report.rejected.values().sum::<u64>();
        if self.first_reason.is_empty() {
            self.first_reason = report.first_reasons.first().cloned().unwrap_or_default();
        }
    }
}

/// Takes the text of a rule file (`rules` or `global_rules`), `start`, `end` and `interval`, the interval of groups that say none.
pub(crate) async fn backfill(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let (start, end) = (params.time("start")?, params.time("end")?);
    if end < start {
        return Err(ApiError::parameter("end", "end timestamp must not be before start time"));
    }
    let interval = match params.get("interval") {
        "" => INTERVAL,
        text => parse_duration_ns(text).map_err(|why| ApiError::parameter("interval", why))? / 1_000_000,
    };
    if interval <= 0 {
        return Err(ApiError::parameter("interval", "must be positive"));
    }
    let options = &state.frontend.config().parser;
    let (name, scope) = match params.get("global_rules") {
        "" => ("rules", RuleScope::Local),
        _ if state.federation.regions().is_empty() => {
            return Err(ApiError::parameter("global_rules", "this node has no isobar.federation.regions"));
        }
        _ => ("global_rules", RuleScope::Global),
    };
    let file = ruler::parse(params.get(name), false, options)
        .map_err(|errors| ApiError::parameter(name, errors.join("; ")))?;
    let defaults = Defaults { interval, query_offset: 0 };
    let groups = Group::all_of(params.get("file"), &file, defaults, options).map_err(ApiError::bad_data)?;
    let groups: Vec<Group> = groups.into_iter().map(|group| group.in_scope(scope)).collect();
    ruler::check_global_names(&groups).map_err(ApiError::bad_data)?;
    let mut done = Done::default();
    for group in &groups {
        for rule in group.rules.iter().filter(|rule| !rule.is_alerting()) {
            record(&state, &params.tenant(), group, rule, (start, end), &mut done).await?;
            done.rules += 1;
        }
    }
    Ok(success(|out| {
        for (before, count) in
            [("{\"rules\":", done.rules), (",\"samples\":", done.samples), (",\"rejected\":", done.rejected)]
        {
            out.push_str(before);
            push_unsigned(out, count);
        }
        out.push_str(",\"firstReason\":");
        push_string(out, &done.first_reason);
        out.push('}');
    }))
}

async fn record(
    state: &ApiState,
    tenant: &TenantId,
    group: &Group,
    rule: &Rule,
    (start, end): (i64, i64),
    done: &mut Done,
) -> Result<(), ApiError> {
    let first = group.slot_before(start - 1) + group.interval;
    if first > end {
        return Ok(());
    }
    let local = state.own.for_rules(std::sync::Arc::clone(&state.federation));
    let frontend = if group.scope == RuleScope::Local { &local } else { &state.frontend };
    let found = frontend.range(&rule.expr, first, end, group.interval, &Options::of(tenant.clone())).await?;
    let Value::Matrix(matrix) = found.value else {
        return Err(ApiError::bad_data(format!("rule {:?} produces no series", rule.name)));
    };
    let new = || WriteBatch { backfill: true, ..WriteBatch::new(tenant.clone()) };
    let mut batch = new();
    for series in matrix {
        let labels = rule.recorded(&series.labels).map_err(ApiError::bad_data)?;
        let floats = series.floats.iter();
        let floats = floats.map(|point| Sample { timestamp: point.timestamp, value: point.value });
        let histograms = series.histograms.iter().map(|point| (point.timestamp, point.histogram.clone()));
        batch.push(&labels, floats, histograms);
        if batch.samples.len() + batch.histograms.len() >= BATCH {
            done.add(&state.sink.write(std::mem::replace(&mut batch, new())).await?);
        }
    }
    if !batch.series.is_empty() {
        done.add(&state.sink.write(batch).await?);
    }
    Ok(())
}

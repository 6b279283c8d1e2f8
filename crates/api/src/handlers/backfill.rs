//! Backfills recording rules: evaluates them at their past evaluation times and stores results
//! where no samples exist yet.

use axum::extract::State;
use axum::response::Response;
use model::seam::{WriteBatch, WriteReport};
use model::{Sample, TenantId};
use query::{Options, Value};
use ruler::{Defaults, Group, Rule, RuleScope};

use crate::encode::{push_json_string, push_unsigned};
use crate::error::ApiError;
use crate::http::body::success_response;
use crate::params::{Params, parse_duration_ns};
use crate::state::{ApiState, SharedState};

/// The evaluation interval in ms of rule groups that set none. This is promtool's default.
const DEFAULT_INTERVAL_MS: i64 = 60_000;
/// The approximate number of backfilled samples per write batch.
const BATCH_SAMPLES: usize = 50_000;

/// The numbers of rules evaluated and of samples written and rejected by a rule backfill.
#[derive(Debug, Default)]
struct BackfillReport {
    rules: u64,
    samples: u64,
    rejected: u64,
    first_reason: String,
}

impl BackfillReport {
    fn add_written_and_rejected_counts(&mut self, report: &WriteReport) {
        self.samples += report.written.samples + report.written.histograms;
        self.rejected += report.rejected.values().sum::<u64>();
        if self.first_reason.is_empty() {
            self.first_reason = report.first_reasons.first().cloned().unwrap_or_default();
        }
    }
}

/// Backfills the recording rules in the parameter `rules` or `global_rules`, the text of a rule
/// file, from `start` to `end`. `interval` applies to groups that set none.
pub(crate) async fn backfill_rules(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let start = params.parse_required_time("start")?;
    let end = params.parse_required_time("end")?;
    if end < start {
        return Err(ApiError::invalid_parameter(
            "end",
            "end timestamp must not be before start time",
        ));
    }
    let interval = match params.get("interval") {
        "" => DEFAULT_INTERVAL_MS,
        text => {
            parse_duration_ns(text)
                .map_err(|error| ApiError::invalid_parameter("interval", error))?
                / 1_000_000
        }
    };
    if interval <= 0 {
        return Err(ApiError::invalid_parameter("interval", "must be positive"));
    }

    let options = &state.frontend.config().parser;
    let (name, scope) = match params.get("global_rules") {
        "" => ("rules", RuleScope::Local),
        _ if state.federation.regions().is_empty() => {
            return Err(ApiError::invalid_parameter(
                "global_rules",
                "this node has no isobar.federation.regions",
            ));
        }
        _ => ("global_rules", RuleScope::Global),
    };
    let file = ruler::parse_rule_file(params.get(name), false, options)
        .map_err(|errors| ApiError::invalid_parameter(name, errors.join("; ")))?;
    if file.has_source_tenants() {
        let reason = "a group with source_tenants cannot be backfilled";
        return Err(ApiError::invalid_parameter(name, reason));
    }
    let defaults = Defaults {
        interval,
        query_offset: 0,
    };
    let groups = Group::from_rule_file(params.get("file"), &file, defaults, options)
        .map_err(ApiError::bad_data)?;
    let groups: Vec<Group> = groups
        .into_iter()
        .map(|group| group.with_region_scope(scope))
        .collect();
    ruler::check_global_rule_names(&groups).map_err(ApiError::bad_data)?;

    let mut report = BackfillReport::default();
    for group in &groups {
        for rule in group.rules.iter().filter(|rule| !rule.is_alerting()) {
            let tenant = params.tenant();
            Box::pin(backfill_rule(
                &state,
                &tenant,
                group,
                rule,
                (start, end),
                &mut report,
            ))
            .await?;
            report.rules += 1;
        }
    }

    Ok(success_response(|out| {
        for (prefix, count) in [
            ("{\"rules\":", report.rules),
            (",\"samples\":", report.samples),
            (",\"rejected\":", report.rejected),
        ] {
            out.push_str(prefix);
            push_unsigned(out, count);
        }
        out.push_str(",\"firstReason\":");
        push_json_string(out, &report.first_reason);
        out.push('}');
    }))
}

async fn backfill_rule(
    state: &ApiState,
    tenant: &TenantId,
    group: &Group,
    rule: &Rule,
    (start, end): (i64, i64),
    report: &mut BackfillReport,
) -> Result<(), ApiError> {
    let first = group.eval_time_at_or_before(start - 1) + group.interval;
    if first > end {
        return Ok(());
    }

    let local = state
        .local_frontend
        .frontend_for_local_rules(std::sync::Arc::clone(&state.federation));
    let frontend = if group.scope == RuleScope::Local {
        &local
    } else {
        &state.frontend
    };
    let outcome = frontend
        .range_query(
            &rule.expr,
            first,
            end,
            group.interval,
            &Options::for_tenant(tenant.clone()),
        )
        .await?;
    let Value::Matrix(matrix) = outcome.value else {
        return Err(ApiError::bad_data(format!(
            "rule {:?} produces no series",
            rule.name
        )));
    };

    let new_batch = || WriteBatch {
        backfill: true,
        ..WriteBatch::new(tenant.clone())
    };
    let mut batch = new_batch();
    for series in matrix {
        let labels = rule
            .recording_rule_output_labels(&series.labels)
            .map_err(ApiError::bad_data)?;
        let floats = series.floats.iter();
        let floats = floats.map(|point| Sample {
            timestamp: point.timestamp,
            value: point.value,
        });
        let histograms = series
            .histograms
            .iter()
            .map(|point| (point.timestamp, point.histogram.clone()));
        batch.push(&labels, floats, histograms);
        if batch.samples.len() + batch.histograms.len() >= BATCH_SAMPLES {
            report.add_written_and_rejected_counts(
                &state
                    .sink
                    .write(std::mem::replace(&mut batch, new_batch()))
                    .await?,
            );
        }
    }
    if !batch.series.is_empty() {
        report.add_written_and_rejected_counts(&state.sink.write(batch).await?);
    }
    Ok(())
}

//! `rules_preview`: returns the alerts that a rule group or an SLO would have produced in the past.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use model::seam::QueryBudget;
use model::time::format_rfc3339;
use model::{Failure, StepGrid};
use query::{Frontend, Options, QueryError, ResultMemory, Series};
use ruler::{Preview, PreviewRunner, PreviewedAlert, Slo, SloPeriod};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::encode::labels_json;
use crate::error::ApiError;
use crate::http::body::success_with_warnings;
use crate::options::parse_query_options;
use crate::params::Params;
use crate::state::{ApiState, RuleStore, SharedState};

/// The last millisecond of the year 9999. The bound keeps the arithmetic on times from overflowing.
const MAX_TIME_MS: i64 = 253_402_300_799_999;

/// Runs each part of a preview as a query of the user. All parts share one deadline.
struct Runner {
    frontend: Frontend,
    options: Options,
    deadline: Instant,
}

impl Runner {
    fn options_for_remaining_time(&self) -> Result<Options, Failure> {
        let remaining = self.deadline.checked_duration_since(Instant::now());
        let timed_out = || {
            let message =
                "the preview timed out; choose a shorter time range or a stricter condition";
            Failure::from(QueryError::Timeout(message.to_owned()))
        };
        Ok(Options {
            timeout: Some(remaining.ok_or_else(timed_out)?),
            ..self.options.clone()
        })
    }
}

impl PreviewRunner for Runner {
    async fn range_query(&self, text: &str, times: StepGrid) -> Result<Vec<Series>, Failure> {
        let (options, end) = (self.options_for_remaining_time()?, times.last_step_time());
        let query = (self.frontend).range_query(text, times.start, end, times.step, &options);
        match Box::pin(query).await?.value {
            query::Value::Matrix(series) => Ok(series),
            _ => Err(Failure::internal("a range query returned no matrix")),
        }
    }

    async fn compute<T: Send + 'static>(
        &self,
        text: &str,
        work: impl FnOnce(&QueryBudget) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        // A thread that is being cancelled still has the result, so it keeps that in the budget.
        let result_memory = self.options.memory.clone();
        let work = move |budget: &QueryBudget| {
            let _held = result_memory;
            work(budget)
        };
        let options = Options {
            memory: ResultMemory::default(),
            ..self.options_for_remaining_time()?
        };
        let outcome = (self.frontend).run_as_query("preview", text.to_owned(), &options, work);
        Ok(outcome.await?)
    }
}

/// Previews `group`, a rule group as the rule group API would store it in `namespace`, or `slo`, a
/// file with one SLO, from `start` to `end`.
pub(crate) async fn preview_rules(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let start = params.parse_required_time("start")?;
    let end = params.parse_required_time("end")?;
    if !(0 <= start && start <= end && end <= MAX_TIME_MS) {
        let reason = "the range must begin after 1970, and must not end before it begins";
        return Err(ApiError::invalid_parameter("end", reason));
    }
    let message = "this process evaluates no rules: send the request to a node of a region";
    let no_rules = || ApiError::new(crate::error::ErrorKind::NotImplemented, message);
    let rules = state.rules.as_ref().ok_or_else(no_rules)?;
    let preview = match (params.get("group"), params.get("slo")) {
        (group, "") if !group.is_empty() => prepare_group(&state, &*rules.store, &params)?,
        ("", slo) if !slo.is_empty() => prepare_slo(&state, &*rules.store, &params)?,
        _ => return Err(ApiError::bad_data("either group or slo is required")),
    };

    let frontend = (state.local_frontend).frontend_for_local_rules(Arc::clone(&state.federation));
    let options = parse_query_options(&params)?;
    let timeout = frontend.query_timeout(&options.tenant);
    let runner = Runner {
        deadline: Instant::now() + options.timeout.map_or(timeout, |it| it.min(timeout)),
        frontend,
        options,
    };
    let environment = rules.rules.preview_environment();
    let result = preview.run((start, end), &environment, &runner).await?;

    let data = json!({
        "interval": preview.interval() as f64 / 1000.0,
        "ruleLabels": Vec::from_iter(result.rule_labels.iter().map(labels_json)),
        "alerts": Vec::from_iter(result.alerts.iter().map(alert_json)),
    });
    Ok(success_with_warnings(&result.warnings, |out| {
        out.push_str(&data.to_string())
    }))
}

fn prepare_group(
    state: &ApiState,
    store: &dyn RuleStore,
    params: &Params,
) -> Result<Preview, ApiError> {
    let spec = ruler::parse_rule_group(params.get("group"), &state.frontend.config().parser)
        .map_err(|errors| ApiError::invalid_parameter("group", errors.join("; ")))?;
    let group = store.build_rule_group(&params.tenant(), params.get("namespace"), spec)?;
    Preview::for_group(group).map_err(|error| ApiError::invalid_parameter("group", error))
}

/// Parses the parameter `slo`.
pub(super) fn parse_single_slo(state: &ApiState, params: &Params) -> Result<Slo, ApiError> {
    let invalid = |reason: String| ApiError::invalid_parameter("slo", reason);
    let options = &state.frontend.config().parser;
    let slos = ruler::parse_slos(params.get("slo"), SloPeriod::default(), options)
        .map_err(|errors| invalid(errors.join("; ")))?;
    let [slo] = <[Slo; 1]>::try_from(slos)
        .map_err(|slos| invalid(format!("expected one SLO, found {}", slos.len())))?;
    Ok(slo)
}

fn prepare_slo(
    state: &ApiState,
    store: &dyn RuleStore,
    params: &Params,
) -> Result<Preview, ApiError> {
    let options = &state.frontend.config().parser;
    let preview =
        parse_single_slo(state, params)?.to_preview(store.rule_group_defaults()?, options);
    let preview = preview.map_err(|reason| ApiError::invalid_parameter("slo", reason))?;
    Ok(preview.with_tenant(params.tenant()))
}

fn alert_json(alert: &PreviewedAlert) -> Value {
    let mut value = String::new();
    model::number::append_float_in_api_format(&mut value, alert.value);
    json!({
        "labels": labels_json(&alert.labels),
        "activeAt": format_rfc3339(alert.active_at),
        "firedAt": format_rfc3339(alert.fired_at),
        "resolvedAt": alert.resolved_at.map(format_rfc3339),
        "value": value,
    })
}

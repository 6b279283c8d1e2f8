//! How often each metric was read, and VictoriaMetrics's `/api/v1/status/metric_names_stats`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use model::regex::Regex;
use model::{METRIC_NAME, TenantId, TimeRange};
use query::{Options, ReadCount};
use serde_json::{Value, json};

use super::{DAY_MS, top};
use crate::error::ApiError;
use crate::http::body::json_text;
use crate::http::offload::compute;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

const DEFAULT_RECORDS: usize = 1000;

#[derive(Default)]
pub(super) struct ReadsByName {
    /// ms.
    pub(super) since: i64,
    names: BTreeMap<String, ReadCount>,
    pub(super) warnings: Vec<String>,
}

impl ReadsByName {
    /// A selector without one metric name counts for the metrics that it matches in `range`.
    pub(super) async fn gather(
        state: &ApiState,
        tenant: &TenantId,
        range: TimeRange,
    ) -> Result<Self, ApiError> {
        let Some(source) = &state.cardinality else { return Ok(Self::default()) };
        let ((mut reads, mut warnings), options) = (source.reads(tenant).await?, Options::of(tenant.clone()));
        if reads.overflowed_at.is_some() {
            warnings.push(
                "queries used too many different selectors to record: a metric without reads may be in use"
                    .into(),
            );
        }
        for (text, (count, at)) in reads.selectors {
            let selectors = vec![state.own.parse_selector(&text)?];
            for name in state.own.label_values(METRIC_NAME, selectors, range, 0, &options).await?.iter() {
                let known = reads.names.entry(name.to_owned()).or_default();
                *known = (known.0 + count, known.1.max(at));
            }
        }
        Ok(Self { since: reads.since, names: reads.names, warnings })
    }

    pub(super) fn of(&self, name: &str) -> ReadCount {
        self.names.get(name).copied().unwrap_or_default()
    }
}

/// The metrics of today and yesterday, least read first.
pub(super) async fn statistics(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let limit = Some(params.limit("limit")?).filter(|limit| *limit > 0).unwrap_or(DEFAULT_RECORDS);
    let most = u64::try_from(params.signed("le")?).unwrap_or(u64::MAX);
    let pattern = Regex::anywhere(params.get("match_pattern"))
        .map_err(|error| ApiError::parameter("match_pattern", error))?;
    let range = TimeRange::closed((state.clock.now_ms().div_euclid(DAY_MS) - 1) * DAY_MS, i64::MAX);
    let reads = ReadsByName::gather(&state, &params.tenant(), range).await?;
    let names =
        state.own.label_values(METRIC_NAME, Vec::new(), range, 0, &Options::of(params.tenant())).await?;
    let response = compute(move || {
        let wanted = names.iter().filter(|name| reads.of(name).0 <= most && pattern.is_match(name));
        let records = top(wanted.map(|name| (name, Reverse(reads.of(name)))), limit).into_iter().map(|(name, Reverse((count, at)))| {
            json!({"metricName": name, "queryRequestsCount": count, "lastRequestTimestamp": at / 1000})
        });
        json!({
            "status": "success",
            "statsCollectedSince": reads.since / 1000,
            "statsCollectedRecordsTotal": names.len(),
            "records": Value::from_iter(records),
            "warnings": reads.warnings,
        })
    });
    Ok(json_text(response.await?.to_string()))
}

//! How often each metric was read, and VictoriaMetrics's `/api/v1/status/metric_names_stats`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use model::regex::Regex;
use model::{METRIC_NAME, TenantId, TimeRange};
use query::{Options, ReadCount};
use serde_json::{Value, json};

use super::{DAY_MS, top_names_by_descending_rank};
use crate::error::ApiError;
use crate::http::body::json_response;
use crate::http::offload::run_on_query_thread;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

const DEFAULT_RECORDS: usize = 1000;

#[derive(Default)]
pub(super) struct ReadsByName {
    /// The Unix time in ms since which metric reads have been recorded.
    pub(super) since: i64,
    names: BTreeMap<String, ReadCount>,
    pub(super) warnings: Vec<String>,
}

impl ReadsByName {
    /// Collects the read counts of all nodes. A selector without a single metric name counts as a
    /// read of every metric that it matches in `range`.
    pub(super) async fn collect_metric_reads(
        state: &ApiState,
        tenant: &TenantId,
        range: TimeRange,
    ) -> Result<Self, ApiError> {
        let Some(source) = &state.cardinality else {
            return Ok(Self::default());
        };
        let (mut reads, mut warnings) = source.metric_read_counts(tenant).await?;
        let options = Options::for_tenant(tenant.clone());
        if reads.overflowed_at.is_some() {
            warnings.push(
                "queries used too many different selectors to record: a metric without reads may be in use"
                    .into(),
            );
        }

        for (text, (count, last_read)) in reads.selectors {
            let selectors = vec![state.local_frontend.parse_selector(&text)?];
            for name in state
                .local_frontend
                .label_values(METRIC_NAME, selectors, range, 0, &options)
                .await?
                .iter()
            {
                let entry = reads.names.entry(name.to_owned()).or_default();
                *entry = (entry.0 + count, entry.1.max(last_read));
            }
        }
        Ok(Self {
            since: reads.since,
            names: reads.names,
            warnings,
        })
    }

    pub(super) fn metric_read_count(&self, name: &str) -> ReadCount {
        self.names.get(name).copied().unwrap_or_default()
    }
}

/// Returns the read statistics of today's and yesterday's metrics, least read first.
pub(super) async fn metric_names_stats(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = Some(params.parse_limit("limit")?)
        .filter(|limit| *limit > 0)
        .unwrap_or(DEFAULT_RECORDS);
    let max_reads = u64::try_from(params.parse_signed_int("le")?).unwrap_or(u64::MAX);
    let pattern = Regex::compile_unanchored(params.get("match_pattern"))
        .map_err(|error| ApiError::invalid_parameter("match_pattern", error))?;

    let range = TimeRange::from_inclusive_bounds(
        (state.clock.now_ms().div_euclid(DAY_MS) - 1) * DAY_MS,
        i64::MAX,
    );
    let reads = ReadsByName::collect_metric_reads(&state, &params.tenant(), range).await?;
    let names = state
        .local_frontend
        .label_values(
            METRIC_NAME,
            Vec::new(),
            range,
            0,
            &Options::for_tenant(params.tenant()),
        )
        .await?;

    let response = run_on_query_thread(move || {
        let matching = names
            .iter()
            .filter(|name| reads.metric_read_count(name).0 <= max_reads && pattern.is_match(name));
        let ranked = matching.map(|name| (name, Reverse(reads.metric_read_count(name))));
        let least_read = top_names_by_descending_rank(ranked, limit).into_iter();
        let records = least_read.map(|(name, Reverse((count, last_read)))| {
            json!({"metricName": name, "queryRequestsCount": count, "lastRequestTimestamp": last_read / 1000})
        });
        json!({
            "status": "success",
            "statsCollectedSince": reads.since / 1000,
            "statsCollectedRecordsTotal": names.len(),
            "records": Value::from_iter(records),
            "warnings": reads.warnings,
        })
    });
    Ok(json_response(response.await?.to_string()))
}

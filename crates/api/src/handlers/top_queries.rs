//! The slowest and most frequent recent queries of all nodes, with their clients.

use std::collections::HashMap;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use model::TenantId;
use model::text::first_chars;
use serde::Serialize;
use serde_json::json;

use crate::error::ApiError;
use crate::http::body::success_with_warnings;
use crate::params::{Params, visible_tenants};
use crate::peer_lists::decode_status_lists_from_nodes;
use crate::recent_queries::{Costs, QueryCost, QueryKey, RANKINGS, most_expensive_queries};
use crate::state::{ApiState, SharedState};

const MAX_QUERY_CHARS: usize = 4_000;
const MAX_SHOWN: usize = 50;

/// Times a query and records it on drop, so that a query whose client has disconnected is recorded
/// too.
pub(crate) struct QueryTimer<'s> {
    state: &'s ApiState,
    key: QueryKey,
    started: Duration,
    samples: Option<u64>,
}

impl<'s> QueryTimer<'s> {
    pub(crate) fn start_timing_query(state: &'s ApiState, params: &Params, range_ms: i64) -> Self {
        let query = first_chars(params.get("query"), MAX_QUERY_CHARS).to_owned();
        let key = QueryKey {
            tenant: params.tenant().to_string(),
            query,
            range_seconds: range_ms / 1_000,
            client: params.client.clone(),
        };
        Self {
            state,
            key,
            started: state.clock.monotonic_time(),
            samples: None,
        }
    }

    pub(crate) fn record_query_success(mut self, samples: u64) {
        self.samples = Some(samples);
    }
}

impl Drop for QueryTimer<'_> {
    fn drop(&mut self) {
        let now = self.state.clock.monotonic_time();
        let elapsed_us = now.saturating_sub(self.started).as_micros() as u64;
        let failures = self.samples.is_none().into();
        let max_samples = self.samples.unwrap_or(0);
        let cost = QueryCost {
            count: 1,
            failures,
            total_microseconds: elapsed_us,
            max_microseconds: elapsed_us,
            max_samples,
        };
        self.state
            .recent_queries
            .record_query(std::mem::take(&mut self.key), cost, now);
    }
}

pub(crate) async fn list_slowest_and_most_frequent_queries(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    #[derive(Serialize)]
    struct Row<'a> {
        #[serde(flatten)]
        key: &'a QueryKey,
        #[serde(flatten)]
        cost: &'a QueryCost,
    }

    let tenants = visible_tenants(&request.into_parts().0, &state)?;
    let nodes = match &state.recent_queries.peers {
        Some(peers) => peers.collect_status_lists_from_nodes().await,
        None => {
            vec![(
                String::new(),
                state
                    .recent_queries
                    .export_recent_queries(state.clock.monotonic_time()),
            )]
        }
    };
    let (lists, warnings) =
        decode_status_lists_from_nodes::<Vec<(QueryKey, QueryCost)>>(nodes, "queries");

    let mut costs = Costs::new();
    for (key, cost) in lists.into_iter().flat_map(|(_, entries)| entries) {
        if tenants.as_ref().is_none_or(|tenants| {
            tenants
                .iter()
                .map(TenantId::as_str)
                .any(|tenant| tenant == key.tenant)
        }) {
            costs.entry(key).or_default().add_query_cost(cost);
        }
    }

    let rows = |ranking| {
        most_expensive_queries(&costs, ranking, MAX_SHOWN)
            .into_iter()
            .map(|(key, cost)| Row { key, cost })
            .collect::<Vec<_>>()
    };
    let ranked = HashMap::from(RANKINGS.map(|(name, ranking)| (name, rows(ranking))));
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&json!(ranked).to_string())
    }))
}

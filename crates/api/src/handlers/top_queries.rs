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

fn reads_only_tenants_in(key: &QueryKey, tenants: &[TenantId]) -> bool {
    TenantId::parse_tenant_or_union(&key.tenant)
        .is_ok_and(|read| read.members().all(|tenant| tenants.contains(&tenant)))
}

/// Returns the part of a configuration file that blocks the query of `key`.
fn config_that_blocks_query(key: &QueryKey, has_tenancy: bool) -> String {
    // A query across tenants is blocked if one of them blocks it.
    let tenant = TenantId::parse_tenant_or_union(&key.tenant).ok();
    let tenant = tenant
        .and_then(|read| read.members().next())
        .filter(|_| has_tenancy);
    let mut lines = vec!["isobar:".to_owned(), "tenancy:".to_owned()];
    match tenant {
        Some(tenant) => lines.extend(["overrides:".to_owned(), format!("\"{tenant}\":")]),
        None => lines.push("limits:".to_owned()),
    }
    lines.push("blocked_queries:".to_owned());

    // Only the beginning of a long query is known. It is matched literally, between \Q and \E.
    lines.push(if key.query.chars().count() < MAX_QUERY_CHARS {
        format!("- pattern: {}", ruler::yaml_text(&key.query))
    } else {
        let beginning = key.query.trim_start().replace(r"\E", r"\E\\E\Q");
        format!(
            "- {{regex: true, pattern: {}}}",
            ruler::yaml_text(&format!(r"\Q{beginning}\E.*"))
        )
    });
    let indent = |(depth, line): (usize, &String)| format!("{}{line}\n", "  ".repeat(depth));
    lines.iter().enumerate().map(indent).collect()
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
        #[serde(rename = "blockConfig")]
        block_config: String,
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
        if tenants
            .as_ref()
            .is_none_or(|visible| reads_only_tenants_in(&key, visible))
        {
            costs.entry(key).or_default().add_query_cost(cost);
        }
    }

    let rows = |ranking| {
        most_expensive_queries(&costs, ranking, MAX_SHOWN)
            .into_iter()
            .map(|(key, cost)| Row {
                key,
                cost,
                block_config: config_that_blocks_query(key, state.settings.tenancy_enabled),
            })
            .collect::<Vec<_>>()
    };
    let ranked = HashMap::from(RANKINGS.map(|(name, ranking)| (name, rows(ranking))));
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&json!(ranked).to_string())
    }))
}

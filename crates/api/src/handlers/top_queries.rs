//! The slowest and most frequent recent queries of all nodes, with their clients.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use model::text::first_chars;
use model::{Failure, TenantId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::rejections::list::{PeerLists, visible_tenants};
use crate::error::ApiError;
use crate::http::body::success_with_warnings;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// The time span of one generation of entries. The current generation and the previous one are
/// reported.
const GENERATION: Duration = Duration::from_secs(1_800);
/// Entries per generation.
const CAPACITY: usize = 1_000;
const MAX_QUERY_CHARS: usize = 4_000;
const MAX_SHOWN: usize = 50;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueryKey {
    tenant: String,
    query: String,
    range_seconds: i64,
    #[serde(flatten)]
    client: Client,
}

/// The sender of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Client {
    address: String,
    user: String,
    user_agent: String,
    /// The dashboard UID that Grafana sends.
    dashboard: String,
}

impl Client {
    pub(crate) fn from_request(request: &http::request::Parts, address: &str) -> Self {
        let header = |name| {
            request
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .map(|text| first_chars(text, 120).to_owned())
        };
        let caller = request.extensions.get::<crate::http::access::Caller>();
        Self {
            address: header("x-forwarded-for")
                .map_or_else(|| address.to_owned(), |origin| format!("{origin} via {address}")),
            user: caller.map(|caller| caller.name.to_string()).unwrap_or_default(),
            user_agent: header("user-agent").unwrap_or_default(),
            dashboard: header("x-dashboard-uid").unwrap_or_default(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueryCost {
    count: u64,
    /// The number of failed queries, including those that their client cancelled.
    failures: u64,
    total_microseconds: u64,
    max_microseconds: u64,
    max_samples: u64,
}

impl QueryCost {
    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.failures += other.failures;
        self.total_microseconds += other.total_microseconds;
        self.max_microseconds = self.max_microseconds.max(other.max_microseconds);
        self.max_samples = self.max_samples.max(other.max_samples);
    }
}

type Costs = HashMap<QueryKey, QueryCost>;
type Ranking = fn(&QueryCost) -> u64;

const RANKINGS: [(&str, Ranking); 3] = [
    ("slowest", |cost| cost.max_microseconds),
    ("mostFrequent", |cost| cost.count),
    ("mostTime", |cost| cost.total_microseconds),
];

fn top_queries_by(costs: &Costs, ranking: Ranking, count: usize) -> Vec<(&QueryKey, &QueryCost)> {
    let mut entries: Vec<_> = costs.iter().collect();
    entries.sort_unstable_by_key(|(_, cost)| Reverse(ranking(cost)));
    entries.truncate(count);
    entries
}

/// The recent queries of this node.
#[derive(Default)]
pub struct RecentQueries {
    generations: Mutex<[(u64, Costs); 2]>,
    peers: Option<Arc<dyn PeerLists>>,
}

impl RecentQueries {
    /// Creates the list for a node that also reports the queries of its `peers`.
    pub fn with_peers(peers: Arc<dyn PeerLists>) -> Self {
        Self { peers: Some(peers), ..Self::default() }
    }

    fn record_query(&self, key: QueryKey, cost: QueryCost, now: Duration) {
        let generation = now.as_secs() / GENERATION.as_secs();
        let (stored_generation, costs) = &mut self.generations.lock()[usize::from(generation % 2 == 1)];
        if std::mem::replace(stored_generation, generation) != generation {
            costs.clear();
        }

        if costs.len() >= CAPACITY {
            let leaders =
                RANKINGS.iter().flat_map(|(_, ranking)| top_queries_by(costs, *ranking, CAPACITY / 5));
            let kept: HashSet<QueryKey> = leaders.map(|(key, _)| key.clone()).collect();
            costs.retain(|key, _| kept.contains(key));
        }
        costs.entry(key).or_default().add(cost);
    }

    /// Encodes the entries that are recent at the monotonic time `now`, for another node.
    pub fn export_entries(&self, now: Duration) -> Result<Vec<u8>, Failure> {
        let generations = self.generations.lock().clone();
        let recent =
            generations.into_iter().filter(|(number, _)| number + 1 >= now.as_secs() / GENERATION.as_secs());
        let entries: Vec<_> = recent.flat_map(|(_, costs)| costs).collect();
        serde_json::to_vec(&entries).map_err(|error| Failure::internal(error.to_string()))
    }
}

/// Times a query and records it on drop, so that a query whose client has disconnected is recorded
/// too.
pub(crate) struct QueryTimer<'s> {
    state: &'s ApiState,
    key: QueryKey,
    started: Duration,
    samples: Option<u64>,
}

impl<'s> QueryTimer<'s> {
    pub(crate) fn start(state: &'s ApiState, params: &Params, range_ms: i64) -> Self {
        let query = first_chars(params.get("query"), MAX_QUERY_CHARS).to_owned();
        let key = QueryKey {
            tenant: params.tenant().to_string(),
            query,
            range_seconds: range_ms / 1_000,
            client: params.client.clone(),
        };
        Self { state, key, started: state.clock.monotonic_time(), samples: None }
    }

    pub(crate) fn record_success(mut self, samples: u64) {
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
        self.state.recent_queries.record_query(std::mem::take(&mut self.key), cost, now);
    }
}

pub(crate) async fn list_top_queries(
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
        Some(peers) => peers.collect_lists().await,
        None => vec![(String::new(), state.recent_queries.export_entries(state.clock.monotonic_time()))],
    };
    let (lists, warnings) =
        super::rejections::list::decode_node_responses::<Vec<(QueryKey, QueryCost)>>(nodes, "queries");

    let mut costs = Costs::new();
    for (key, cost) in lists.into_iter().flat_map(|(_, entries)| entries) {
        if tenants
            .as_ref()
            .is_none_or(|tenants| tenants.iter().map(TenantId::as_str).any(|tenant| tenant == key.tenant))
        {
            costs.entry(key).or_default().add(cost);
        }
    }

    let rows = |ranking| {
        top_queries_by(&costs, ranking, MAX_SHOWN)
            .into_iter()
            .map(|(key, cost)| Row { key, cost })
            .collect::<Vec<_>>()
    };
    let ranked = HashMap::from(RANKINGS.map(|(name, ranking)| (name, rows(ranking))));
    Ok(success_with_warnings(&warnings, |out| out.push_str(&json!(ranked).to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_and_frequent_queries_survive_a_flood_and_expire() {
        let recent = RecentQueries::default();
        let record = |query: &str, max_microseconds| {
            let cost = QueryCost { count: 1, max_microseconds, ..QueryCost::default() };
            recent.record_query(
                QueryKey { query: query.into(), ..QueryKey::default() },
                cost,
                Duration::ZERO,
            );
        };

        [("slow", 9), ("frequent", 1), ("frequent", 1)]
            .into_iter()
            .for_each(|(query, took)| record(query, took));
        (0..10 * CAPACITY).for_each(|index| record(&index.to_string(), 2));

        let kept = String::from_utf8(recent.export_entries(GENERATION).unwrap()).unwrap();
        assert!(
            kept.contains("slow") && kept.contains("frequent") && kept.matches("count").count() <= CAPACITY
        );
        assert_eq!(recent.export_entries(2 * GENERATION).unwrap(), b"[]");
    }
}

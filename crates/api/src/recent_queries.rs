//! The recent queries of this node, with their clients and costs.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use model::Failure;
use model::text::first_chars;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::peer_lists::PeerLists;

/// The length of one time window of query statistics. The top queries are reported from the current
/// window and the previous one.
const STATS_WINDOW: Duration = Duration::from_secs(1_800);
/// The maximum number of distinct queries that are tracked per time window.
const MAX_QUERIES_PER_WINDOW: usize = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueryKey {
    pub(crate) tenant: String,
    pub(crate) query: String,
    pub(crate) range_seconds: i64,
    #[serde(flatten)]
    pub(crate) client: Client,
}

/// The client that sent a query, as shown in the list of top queries.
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
            address: header("x-forwarded-for").map_or_else(
                || address.to_owned(),
                |origin| format!("{origin} via {address}"),
            ),
            user: caller
                .map(|caller| caller.name.to_string())
                .unwrap_or_default(),
            user_agent: header("user-agent").unwrap_or_default(),
            dashboard: header("x-dashboard-uid").unwrap_or_default(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueryCost {
    pub(crate) count: u64,
    /// The number of failed queries, including those that their client cancelled.
    pub(crate) failures: u64,
    pub(crate) total_microseconds: u64,
    pub(crate) max_microseconds: u64,
    pub(crate) max_samples: u64,
}

impl QueryCost {
    pub(crate) fn add_query_cost(&mut self, other: Self) {
        self.count += other.count;
        self.failures += other.failures;
        self.total_microseconds += other.total_microseconds;
        self.max_microseconds = self.max_microseconds.max(other.max_microseconds);
        self.max_samples = self.max_samples.max(other.max_samples);
    }
}

pub(crate) type Costs = HashMap<QueryKey, QueryCost>;
pub(crate) type Ranking = fn(&QueryCost) -> u64;

pub(crate) const RANKINGS: [(&str, Ranking); 3] = [
    ("slowest", |cost| cost.max_microseconds),
    ("mostFrequent", |cost| cost.count),
    ("mostTime", |cost| cost.total_microseconds),
];

pub(crate) fn most_expensive_queries(
    costs: &Costs,
    ranking: Ranking,
    count: usize,
) -> Vec<(&QueryKey, &QueryCost)> {
    let mut entries: Vec<_> = costs.iter().collect();
    entries.sort_unstable_by_key(|(_, cost)| Reverse(ranking(cost)));
    entries.truncate(count);
    entries
}

/// The recent queries of this node.
#[derive(Default)]
pub struct RecentQueries {
    windows: Mutex<[(u64, Costs); 2]>,
    pub(crate) peers: Option<Arc<dyn PeerLists>>,
}

impl RecentQueries {
    /// Creates the statistics of recent queries for a node that also reports those of its `peers`.
    pub fn with_peers(peers: Arc<dyn PeerLists>) -> Self {
        Self {
            peers: Some(peers),
            ..Self::default()
        }
    }

    pub(crate) fn record_query(&self, key: QueryKey, cost: QueryCost, now: Duration) {
        let window = now.as_secs() / STATS_WINDOW.as_secs();
        let (stored_window, costs) = &mut self.windows.lock()[usize::from(window % 2 == 1)];
        if std::mem::replace(stored_window, window) != window {
            costs.clear();
        }

        if costs.len() >= MAX_QUERIES_PER_WINDOW {
            let top_queries = RANKINGS.iter().flat_map(|(_, ranking)| {
                most_expensive_queries(costs, *ranking, MAX_QUERIES_PER_WINDOW / 5)
            });
            let kept: HashSet<QueryKey> = top_queries.map(|(key, _)| key.clone()).collect();
            costs.retain(|key, _| kept.contains(key));
        }
        costs.entry(key).or_default().add_query_cost(cost);
    }

    /// Encodes the query statistics of the current and the previous time window at the monotonic
    /// time `now`, to be sent to another node.
    pub fn export_recent_queries(&self, now: Duration) -> Result<Vec<u8>, Failure> {
        let windows = self.windows.lock().clone();
        let recent = windows
            .into_iter()
            .filter(|(number, _)| number + 1 >= now.as_secs() / STATS_WINDOW.as_secs());
        let entries: Vec<_> = recent.flat_map(|(_, costs)| costs).collect();
        serde_json::to_vec(&entries).map_err(|error| Failure::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_and_frequent_queries_stay_in_full_query_statistics_until_they_expire() {
        let recent = RecentQueries::default();
        let record = |query: &str, max_microseconds| {
            let cost = QueryCost {
                count: 1,
                max_microseconds,
                ..QueryCost::default()
            };
            recent.record_query(
                QueryKey {
                    query: query.into(),
                    ..QueryKey::default()
                },
                cost,
                Duration::ZERO,
            );
        };

        [("slow", 9), ("frequent", 1), ("frequent", 1)]
            .into_iter()
            .for_each(|(query, took)| record(query, took));
        (0..10 * MAX_QUERIES_PER_WINDOW).for_each(|index| record(&index.to_string(), 2));

        let kept = String::from_utf8(recent.export_recent_queries(STATS_WINDOW).unwrap()).unwrap();
        assert!(
            kept.contains("slow")
                && kept.contains("frequent")
                && kept.matches("count").count() <= MAX_QUERIES_PER_WINDOW
        );
        assert_eq!(
            recent.export_recent_queries(2 * STATS_WINDOW).unwrap(),
            b"[]"
        );
    }
}

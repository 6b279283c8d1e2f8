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

/// The time span of one generation of entries. The current generation and the previous one are
/// reported.
const GENERATION: Duration = Duration::from_secs(1_800);
/// Entries per generation.
const CAPACITY: usize = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueryKey {
    pub(crate) tenant: String,
    pub(crate) query: String,
    pub(crate) range_seconds: i64,
    #[serde(flatten)]
    pub(crate) client: Client,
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
pub(crate) struct QueryCost {
    pub(crate) count: u64,
    /// The number of failed queries, including those that their client cancelled.
    pub(crate) failures: u64,
    pub(crate) total_microseconds: u64,
    pub(crate) max_microseconds: u64,
    pub(crate) max_samples: u64,
}

impl QueryCost {
    pub(crate) fn add(&mut self, other: Self) {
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

pub(crate) fn top_queries_by(costs: &Costs, ranking: Ranking, count: usize) -> Vec<(&QueryKey, &QueryCost)> {
    let mut entries: Vec<_> = costs.iter().collect();
    entries.sort_unstable_by_key(|(_, cost)| Reverse(ranking(cost)));
    entries.truncate(count);
    entries
}

/// The recent queries of this node.
#[derive(Default)]
pub struct RecentQueries {
    generations: Mutex<[(u64, Costs); 2]>,
    pub(crate) peers: Option<Arc<dyn PeerLists>>,
}

impl RecentQueries {
    /// Creates the list for a node that also reports the queries of its `peers`.
    pub fn with_peers(peers: Arc<dyn PeerLists>) -> Self {
        Self { peers: Some(peers), ..Self::default() }
    }

    pub(crate) fn record_query(&self, key: QueryKey, cost: QueryCost, now: Duration) {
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

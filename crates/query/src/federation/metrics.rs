//! Traffic metrics per region.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

type Label = [(&'static str, String); 1];

const COUNTERS: [(&str, &str); 8] = [
    ("isobar_region_requests", "Requests to a region"),
    (
        "isobar_region_failures",
        "Requests for which a region was not available or returned an error",
    ),
    (
        "isobar_region_hedges",
        "Requests that were hedged to another endpoint of a region because one did not respond",
    ),
    (
        "isobar_region_sent_bytes",
        "Bytes of request bodies sent to a region",
    ),
    (
        "isobar_region_received_bytes",
        "Bytes of response bodies received from a region",
    ),
    (
        "isobar_region_pushdown_fallbacks",
        "Query parts that a region could not evaluate, so that its raw series were fetched",
    ),
    (
        "isobar_region_replica_failures",
        "Reads of a Prometheus pair that went on without one of its replicas",
    ),
    (
        "isobar_region_repeats",
        "Requests that were sent to a region again because their connection was lost",
    ),
];

/// The request, failure and traffic counters of one region.
#[derive(Clone)]
pub(super) struct RegionCounters {
    pub(super) requests: Counter,
    pub(super) failures: Counter,
    pub(super) hedges: Counter,
    pub(super) sent: Counter,
    pub(super) received: Counter,
    pub(super) fallbacks: Counter,
    pub(super) replica_failures: Counter,
    pub(super) repeats: Counter,
}

/// The counter families of all regions, in the order of [`COUNTERS`].
pub(super) struct Metrics([Family<Label, Counter>; 8]);

fn region_label_set(region: &str) -> Label {
    [("region", region.to_owned())]
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        Self(COUNTERS.map(|(name, help)| {
            let family = Family::<Label, Counter>::default();
            registry.register(name, help, family.clone());
            family
        }))
    }

    pub(super) fn counters_for_region(&self, region: &str) -> RegionCounters {
        let [
            requests,
            failures,
            hedges,
            sent,
            received,
            fallbacks,
            replica_failures,
            repeats,
        ] = self
            .0
            .each_ref()
            .map(|family| family.get_or_create(&region_label_set(region)).clone());
        RegionCounters {
            requests,
            failures,
            hedges,
            sent,
            received,
            fallbacks,
            replica_failures,
            repeats,
        }
    }

    pub(super) fn remove_region_counters(&self, region: &str) {
        for family in &self.0 {
            family.remove(&region_label_set(region));
        }
    }
}

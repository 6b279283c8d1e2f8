//! Tracks which cluster is behind each endpoint of a region. Two clusters under one region name, or
//! one cluster under two names, would give wrong results.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderMap;
use model::Labels;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::config::RegionConfig;
use crate::headers::{CLUSTER, NAMED};

/// How long an endpoint that switched back to an earlier cluster ID is treated as a load balancer
/// in front of both clusters.
const ALTERNATION_TTL: Duration = Duration::from_secs(10 * 60);

/// How long a process identity is used to detect two regions as the same Prometheus. It must
/// expire, because requests to both fail in the meantime.
const PROCESS_IDENTITY_TTL: Duration = Duration::from_secs(30);

/// The identity that the status API of a Prometheus last reported. It is kept while the server is
/// down.
struct PrometheusIdentity {
    /// The external labels, without the replica label.
    labels: Labels,
    /// The start time and working directory that identify the Prometheus process, if known.
    process: Option<String>,
    observed_at: Instant,
}

/// The cluster identity that an endpoint last reported. It is kept while the endpoint is down,
/// because the other endpoints are used then.
#[derive(Clone, Copy)]
struct EndpointIdentity {
    /// The cluster ID, or `None` if the endpoint does not report it.
    cluster: Option<u64>,
    /// Whether the endpoint has verified that the configured region name is its own.
    has_verified_name: bool,
    previous_cluster: Option<u64>,
    alternated_at: Option<Instant>,
}

/// The observed cluster identities of all regions that a frontend queries.
pub(super) type Identities = Arc<Mutex<Vec<Weak<RegionIdentity>>>>;

/// The clusters or Prometheus servers that have been observed behind the endpoints of one region.
pub(super) struct RegionIdentity {
    config: RegionConfig,
    endpoints: Mutex<BTreeMap<usize, EndpointIdentity>>,
    servers: Mutex<BTreeMap<usize, PrometheusIdentity>>,
    all_regions: Identities,
}

impl RegionIdentity {
    /// Creates the record of which cluster is behind a region, and registers it in `identities`,
    /// replacing an earlier one with the same region name.
    pub(super) fn new(config: &RegionConfig, identities: &Identities) -> Arc<Self> {
        let this = Arc::new(Self {
            config: config.clone(),
            endpoints: Mutex::default(),
            servers: Mutex::default(),
            all_regions: Arc::clone(identities),
        });
        Self::unregister_region(identities, &config.name);
        identities.lock().push(Arc::downgrade(&this));
        this
    }

    /// Removes the region `name` from `identities` when it is no longer configured.
    pub(super) fn unregister_region(identities: &Identities, name: &str) {
        identities.lock().retain(|other| {
            other
                .upgrade()
                .is_some_and(|other| other.config.name != name)
        });
    }

    /// Records the cluster identity in the headers of a successful response from `endpoint`.
    pub(super) fn record_response_headers(&self, endpoint: usize, headers: &HeaderMap) {
        let cluster = headers
            .get(CLUSTER)
            .and_then(|id| id.to_str().ok()?.parse().ok());
        let mut endpoints = self.endpoints.lock();
        let identity = endpoints.entry(endpoint).or_insert(EndpointIdentity {
            cluster,
            has_verified_name: false,
            previous_cluster: None,
            alternated_at: None,
        });
        identity.has_verified_name = headers.contains_key(NAMED);

        if cluster.is_none() || cluster == identity.cluster {
            return;
        }
        if cluster == identity.previous_cluster {
            identity.alternated_at = Some(Instant::now());
        } else if identity.cluster.is_some() {
            tracing::warn!(region = %self.config.name, endpoint = %self.redacted_url(endpoint), "an endpoint now belongs to a different cluster");
        }
        identity.previous_cluster = std::mem::replace(&mut identity.cluster, cluster);
    }

    /// Records the external `labels` and the `process` identity of the Prometheus at `endpoint`.
    pub(super) fn record_prometheus_identity(
        &self,
        endpoint: usize,
        labels: Labels,
        process: Option<String>,
    ) {
        self.servers.lock().insert(
            endpoint,
            PrometheusIdentity {
                labels,
                process,
                observed_at: Instant::now(),
            },
        );
    }

    fn recent_process_ids(&self) -> Vec<String> {
        let servers = self.servers.lock();
        let recent = servers
            .values()
            .filter(|server| server.observed_at.elapsed() < PROCESS_IDENTITY_TTL);
        recent.filter_map(|server| server.process.clone()).collect()
    }

    /// Fails unless all Prometheus servers of the region have the same external labels, and so are
    /// replicas of each other.
    fn check_servers_are_replicas(&self) -> Result<(), String> {
        let servers = self.servers.lock();
        let Some((first, expected)) = servers.first_key_value() else {
            return Ok(());
        };
        let Some((endpoint, other)) = servers
            .iter()
            .find(|(_, other)| other.labels != expected.labels)
        else {
            return Ok(());
        };
        Err(format!(
            "its endpoints {} and {} are not replicas: their external labels are {:?} and {:?}; list them as two \
             regions, or set isobar.ha.replica_label",
            self.redacted_url(*first),
            self.redacted_url(*endpoint),
            expected.labels,
            other.labels
        ))
    }

    pub(super) fn config(&self) -> &RegionConfig {
        &self.config
    }

    /// Returns the indexes of the endpoints that have not responded yet.
    pub(super) fn endpoints_with_unknown_cluster(&self) -> Vec<usize> {
        let seen = self.endpoints.lock();
        (0..self.config.endpoints.len())
            .filter(|endpoint| !seen.contains_key(endpoint))
            .collect()
    }

    /// Returns the region's cluster ID and whether that cluster has verified the region name, or
    /// `None` until an endpoint has reported them.
    pub(super) fn reported_cluster_identity(&self) -> Option<(u64, bool)> {
        self.endpoints
            .lock()
            .values()
            .find_map(|seen| Some((seen.cluster?, seen.has_verified_name)))
    }

    pub(super) fn redacted_url(&self, endpoint: usize) -> String {
        http_client::redact_url(self.config.endpoints[endpoint].expose())
    }

    /// Fails if the region's endpoints belong to different clusters or to the same cluster as
    /// another region, so that its results cannot be trusted.
    pub(super) fn ensure_region_maps_to_one_cluster(&self) -> Result<(), String> {
        self.check_servers_are_replicas()?;

        let mut first = None;
        for (endpoint, seen) in &*self.endpoints.lock() {
            if seen
                .alternated_at
                .is_some_and(|when| when.elapsed() < ALTERNATION_TTL)
            {
                return Err(format!(
                    "its endpoint {} alternates between different clusters",
                    self.redacted_url(*endpoint)
                ));
            }
            let Some(cluster) = seen.cluster else {
                continue;
            };
            let (other, expected) = *first.get_or_insert((*endpoint, cluster));
            if cluster != expected {
                let first_url = self.redacted_url(other);
                let other = self.redacted_url(*endpoint);
                return Err(format!(
                    "its endpoints {first_url} and {other} belong to different clusters"
                ));
            }
        }

        let identities: Vec<Arc<Self>> = self
            .all_regions
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        match identities.iter().find(|other| self.is_duplicate_of(other)) {
            Some(other) => Err(format!(
                "it is the same cluster as region {}",
                other.config.name
            )),
            None => Ok(()),
        }
    }

    /// Whether this region and `other` return the same series under different region labels.
    /// Regions with different credentials or headers do not count, because those may select another
    /// tenant.
    fn is_duplicate_of(&self, other: &Self) -> bool {
        let a = &self.config;
        let b = &other.config;
        let same_access =
            a.kind == b.kind && a.http.auth == b.http.auth && a.http.headers == b.http.headers;
        // A cluster that was restored from another cluster's snapshot may have the same cluster ID.
        // So two regions with equal IDs count as different clusters if each has confirmed that the
        // configured region name is its own.
        let same_cluster = || matches!((self.reported_cluster_identity(), other.reported_cluster_identity()), (Some(a), Some(b)) if a.0 == b.0 && !(a.1 && b.1));
        let same_process = || {
            let others = other.recent_process_ids();
            self.recent_process_ids()
                .iter()
                .any(|process| others.contains(process))
        };

        a.name != b.name && a.label != b.label && same_access && (same_cluster() || same_process())
    }
}

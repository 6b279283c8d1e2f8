//! Which cluster is behind each endpoint of a region. Two clusters under one name, or one under two, would give wrong results.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderMap;
use model::Labels;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::config::RegionConfig;
use crate::headers::{CLUSTER, NAMED};

/// For how long an endpoint that went back to an earlier cluster counts as a load balancer over both.
const ALTERNATING_FOR: Duration = Duration::from_secs(10 * 60);

/// For how long two regions count as the same Prometheus. Requests to them fail meanwhile, so it has to expire.
const PROCESS_KNOWN_FOR: Duration = Duration::from_secs(30);

/// What the status API of a Prometheus showed last. It is kept while the server is down.
struct SeenPrometheus {
    /// Its external labels, without the replica label.
    labels: Labels,
    /// Identifies its process.
    process: Option<String>,
    at: Instant,
}

/// What an endpoint said last. It is kept while the endpoint is down: that is when the others are used.
#[derive(Clone, Copy)]
struct Seen {
    /// `None` for a version that does not tell.
    cluster: Option<u64>,
    /// It has checked the region's name against its own.
    is_named: bool,
    previous: Option<u64>,
    alternated: Option<Instant>,
}

/// The identities of all regions of a frontend.
pub(super) type Identities = Arc<Mutex<Vec<Weak<Identity>>>>;

/// What is known of the endpoints of one region.
pub(super) struct Identity {
    config: RegionConfig,
    seen: Mutex<BTreeMap<usize, Seen>>,
    servers: Mutex<BTreeMap<usize, SeenPrometheus>>,
    all: Identities,
}

impl Identity {
    /// The region takes the place of an earlier one of its name in `all`.
    pub(super) fn new(config: &RegionConfig, all: &Identities) -> Arc<Self> {
        let this = Arc::new(Self {
            config: config.clone(),
            seen: Mutex::default(),
            servers: Mutex::default(),
            all: Arc::clone(all),
        });
        Self::forget(all, &config.name);
        all.lock().push(Arc::downgrade(&this));
        this
    }

    /// The region `name` is not configured any more.
    pub(super) fn forget(all: &Identities, name: &str) {
        all.lock().retain(|other| other.upgrade().is_some_and(|other| other.config.name != name));
    }

    /// Notes the headers of a successful response of endpoint `at`.
    pub(super) fn note(&self, at: usize, headers: &HeaderMap) {
        let cluster = headers.get(CLUSTER).and_then(|id| id.to_str().ok()?.parse().ok());
        let mut seen = self.seen.lock();
        let seen =
            seen.entry(at).or_insert(Seen { cluster, is_named: false, previous: None, alternated: None });
        seen.is_named = headers.contains_key(NAMED);
        if cluster.is_none() || cluster == seen.cluster {
            return;
        }
        if cluster == seen.previous {
            seen.alternated = Some(Instant::now());
        } else if seen.cluster.is_some() {
            tracing::warn!(region = %self.config.name, endpoint = %self.url(at), "an endpoint now belongs to a different cluster");
        }
        seen.previous = std::mem::replace(&mut seen.cluster, cluster);
    }

    /// Notes the external `labels` of the Prometheus at endpoint `at`, and what identifies its `process`.
    pub(super) fn note_prometheus(&self, at: usize, labels: Labels, process: Option<String>) {
        self.servers.lock().insert(at, SeenPrometheus { labels, process, at: Instant::now() });
    }

    fn processes(&self) -> Vec<String> {
        let servers = self.servers.lock();
        let recent = servers.values().filter(|server| server.at.elapsed() < PROCESS_KNOWN_FOR);
        recent.filter_map(|server| server.process.clone()).collect()
    }

    /// Fails unless all Prometheus servers are replicas of each other.
    fn check_replicas(&self) -> Result<(), String> {
        let servers = self.servers.lock();
        let Some((first, expected)) = servers.first_key_value() else { return Ok(()) };
        let Some((at, other)) = servers.iter().find(|(_, other)| other.labels != expected.labels) else {
            return Ok(());
        };
        Err(format!(
            "its endpoints {} and {} are not replicas: their external labels are {:?} and {:?}; list them as two \
             regions, or set isobar.ha.replica_label",
            self.url(*first),
            self.url(*at),
            expected.labels,
            other.labels
        ))
    }

    pub(super) fn config(&self) -> &RegionConfig {
        &self.config
    }

    /// The endpoints that have not responded yet.
    pub(super) fn unknown(&self) -> Vec<usize> {
        let seen = self.seen.lock();
        (0..self.config.endpoints.len()).filter(|at| !seen.contains_key(at)).collect()
    }

    /// The region's cluster and whether that knows its name, as far as an endpoint has told.
    pub(super) fn cluster(&self) -> Option<(u64, bool)> {
        self.seen.lock().values().find_map(|seen| Some((seen.cluster?, seen.is_named)))
    }

    pub(super) fn url(&self, at: usize) -> String {
        http_client::redact_url(self.config.endpoints[at].expose())
    }

    /// Fails when the region's results cannot be trusted.
    pub(super) fn check(&self) -> Result<(), String> {
        self.check_replicas()?;
        let mut first = None;
        for (at, seen) in &*self.seen.lock() {
            if seen.alternated.is_some_and(|when| when.elapsed() < ALTERNATING_FOR) {
                return Err(format!("its endpoint {} alternates between different clusters", self.url(*at)));
            }
            let Some(cluster) = seen.cluster else { continue };
            let (other, expected) = *first.get_or_insert((*at, cluster));
            if cluster != expected {
                let (one, other) = (self.url(other), self.url(*at));
                return Err(format!("its endpoints {one} and {other} belong to different clusters"));
            }
        }
        let all: Vec<Arc<Self>> = self.all.lock().iter().filter_map(Weak::upgrade).collect();
        match all.iter().find(|other| self.duplicates(other)) {
            Some(other) => Err(format!("it is the same cluster as region {}", other.config.name)),
            None => Ok(()),
        }
    }

    /// Whether both give the same series under different labels. Other credentials or headers may select another tenant.
    fn duplicates(&self, other: &Self) -> bool {
        let (a, b) = (&self.config, &other.config);
        let same_access = a.kind == b.kind && a.http.auth == b.http.auth && a.http.headers == b.http.headers;
        // A cluster that was restored from another's snapshot may have its id.
        let same_cluster =
            || matches!((self.cluster(), other.cluster()), (Some(a), Some(b)) if a.0 == b.0 && !(a.1 && b.1));
        let same_process = || {
            let others = other.processes();
            self.processes().iter().any(|process| others.contains(process))
        };
        a.name != b.name && a.label != b.label && same_access && (same_cluster() || same_process())
    }
}

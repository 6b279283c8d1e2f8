//! A cache of Kubernetes objects, kept current by watches. Jobs that request the same objects from
//! a cluster share it.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use http_client::ConnectionContext;
use http_client::api::{Api, ApiError};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::access::{Access, Server};
use super::client::{Change, Resource, list_and_watch_kubernetes_resource};
use super::failures::WatchFailures;
use super::objects::Object;
use crate::SourceHealth;
use crate::metrics::{EventLabel, Metrics};

/// The timeout for the headers of a watch response, and for one page of a list.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Kubernetes objects, keyed by `namespace/name`.
pub(super) type Objects<T> = BTreeMap<Arc<str>, Arc<T>>;

/// The Kubernetes clusters that this node's jobs use.
#[derive(Default)]
pub(crate) struct Clusters {
    entries: Mutex<Vec<(Access, Weak<Cluster>)>>,
    pub(crate) failures: WatchFailures,
}

/// A connection to one Kubernetes cluster with one set of credentials.
pub(super) struct Cluster {
    server: Server,
    api: Arc<Api>,
    metrics: Metrics,
    failures: WatchFailures,
    watches: Mutex<HashMap<Resource, Weak<dyn Any + Send + Sync>>>,
}

/// A cache of Kubernetes objects, kept current by a watch that runs until this value is dropped.
pub(super) struct WatchedObjects<T> {
    cache: Arc<ObjectCache<T>>,
    _task: JoinSet<()>,
}

struct ObjectCache<T> {
    objects: RwLock<Arc<Objects<T>>>,
    /// The progress of the initial Kubernetes list request. Subscribers of this channel are also
    /// notified whenever a cached object changes.
    state: watch::Sender<ListState>,
    health: SourceHealth,
}

/// The progress of the initial request that lists the Kubernetes objects of a watched resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListState {
    /// The initial Kubernetes list request has not succeeded yet. Holds the number of failures so
    /// far.
    Pending(u8),
    /// The Kubernetes list request has failed repeatedly. It is still retried, but discovery no
    /// longer waits for it.
    Failing,
    /// Like [`ListState::Failing`], but the API server has denied the request.
    Forbidden,
    /// The initial Kubernetes list request has succeeded, so the cache is populated.
    Listed,
}

impl ListState {
    pub(super) fn is_initial_list_done_or_failing(&self) -> bool {
        !matches!(self, Self::Pending(_))
    }

    /// Returns the next state after a Kubernetes list request has failed. Discovery keeps waiting
    /// for the list after a single failure: giving up would publish an empty target list, which
    /// would drop the targets that the node that ran discovery before may have found.
    fn state_after_failed_list_request(self, error: &ApiError) -> Self {
        match self {
            Self::Listed => Self::Listed,
            _ if error.status() == Some(403) => Self::Forbidden,
            Self::Pending(failures @ ..2) => Self::Pending(failures + 1),
            Self::Pending(_) | Self::Failing | Self::Forbidden => Self::Failing,
        }
    }
}

impl Clusters {
    /// Returns the shared connection to the Kubernetes cluster of `access`, creating it if
    /// necessary.
    pub(super) async fn get_or_create_cluster_connection(
        &self,
        access: &Access,
        connection_context: &ConnectionContext,
        metrics: &Metrics,
    ) -> Result<Arc<Cluster>, ApiError> {
        if let Some(cluster) = find_open_cluster_connection(&self.entries.lock(), access) {
            return Ok(cluster);
        }

        let owned_access = access.clone();
        let server = tokio::task::spawn_blocking(move || owned_access.resolve_api_server()).await;
        let server = server.map_err(|error| ApiError::from_message(error.to_string()))??;
        let api = Arc::new(Api::new(&server.http, connection_context, TIMEOUT));
        let cluster = Arc::new(Cluster {
            server,
            api,
            metrics: metrics.clone(),
            failures: self.failures.clone(),
            watches: Mutex::default(),
        });

        let mut entries = self.entries.lock();
        // Check again: another scrape job may have connected to the same cluster while the lock was
        // released.
        if let Some(cluster) = find_open_cluster_connection(&entries, access) {
            return Ok(cluster);
        }
        entries.retain(|(_, cluster)| cluster.strong_count() > 0);
        entries.push((access.clone(), Arc::downgrade(&cluster)));
        Ok(cluster)
    }
}

fn find_open_cluster_connection(
    entries: &[(Access, Weak<Cluster>)],
    access: &Access,
) -> Option<Arc<Cluster>> {
    entries
        .iter()
        .filter(|(other, _)| other == access)
        .find_map(|(_, cluster)| cluster.upgrade())
}

impl Cluster {
    /// Returns the namespace that this node's pod is in.
    pub(super) fn own_namespace(&self) -> Option<&str> {
        self.server.namespace.as_deref()
    }

    /// Sends a GET request for `path` to the API server and parses the response.
    pub(super) async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.api
            .get_json(&format!("{}{path}", self.server.url))
            .await
    }

    /// Returns the shared watch of `resource`, starting it if necessary. `role` is the value of the
    /// `role` label in metrics.
    pub(super) fn watch_kubernetes_resource<T: Object + DeserializeOwned>(
        &self,
        resource: Resource,
        role: &'static str,
    ) -> Arc<WatchedObjects<T>> {
        let mut watches = self.watches.lock();
        let shared = watches.get(&resource).and_then(Weak::upgrade);
        if let Some(Ok(shared)) = shared.map(Arc::downcast::<WatchedObjects<T>>) {
            return shared;
        }

        let cache = Arc::new(ObjectCache {
            objects: RwLock::default(),
            state: watch::Sender::new(ListState::Pending(0)),
            health: SourceHealth::default(),
        });

        let mut task = JoinSet::new();
        let url = self.server.url.clone();
        let api = Arc::clone(&self.api);
        let metrics = self.metrics.clone();
        let task_resource = resource.clone();
        let task_cache = Arc::clone(&cache);
        let status = self.failures.status_of(match &resource.namespace {
            Some(namespace) => format!("{} in namespace {namespace}", resource.plural),
            None => resource.plural.to_owned(),
        });
        task.spawn(async move {
            let count_event = |event| metrics.kubernetes_events.get_or_create(&EventLabel { role, event }).inc();
            let on_failure = |error: &ApiError| {
                task_cache.health.record_discovery_failure();
                metrics.kubernetes_failures.inc();
                status.record_failure(error.status());
                task_cache.state.send_if_modified(|state| {
                    let next = state.state_after_failed_list_request(error);
                    std::mem::replace(state, next) != next
                });
                let resource = task_resource.plural;
                let namespace = task_resource.namespace.as_deref();
                tracing::error!(resource, namespace, %error, "failed to watch a Kubernetes resource; keeping its last known state");
            };
            let on_change = |change| {
                // A list that succeeds is not enough: the watch needs a permission of its own.
                if matches!(change, Change::Connected) {
                    status.record_start();
                }
                task_cache.apply_watch_event_to_cache(change, count_event);
            };
            list_and_watch_kubernetes_resource(&api, &url, &task_resource, on_change, on_failure).await;
        });

        let watched = Arc::new(WatchedObjects { cache, _task: task });
        let weak: Weak<WatchedObjects<T>> = Arc::downgrade(&watched);
        watches.retain(|_, other| other.strong_count() > 0);
        watches.insert(resource, weak);
        watched
    }
}

impl<T: Object> ObjectCache<T> {
    /// Applies a change to the cache. Subscribers are notified only if a field that discovery uses
    /// has changed.
    fn apply_watch_event_to_cache(
        &self,
        change: Change<T>,
        count_event: impl Fn(&'static str) -> u64,
    ) {
        self.health.record_discovery_success();
        let mut objects = self.objects.write();
        let changed = match change {
            Change::Connected => false,
            Change::Listed(listed) => {
                let mut relisted = Objects::new();
                for object in listed {
                    let key = kubernetes_object_cache_key(&object);
                    // Reuse the allocations of unchanged Kubernetes objects, so that they are in
                    // memory only once even while a reader holds the cache's previous snapshot.
                    let existing = objects
                        .get(&key)
                        .filter(|existing| ***existing == object)
                        .map(Arc::clone);
                    if existing.is_none() {
                        count_event(if objects.contains_key(&key) {
                            "update"
                        } else {
                            "add"
                        });
                    }
                    relisted.insert(key, existing.unwrap_or_else(|| Arc::new(object)));
                }

                objects
                    .keys()
                    .filter(|key| !relisted.contains_key(*key))
                    .for_each(|_| {
                        count_event("delete");
                    });
                let is_unchanged = relisted.len() == objects.len()
                    && relisted
                        .iter()
                        .zip(objects.iter())
                        .all(|(new, old)| Arc::ptr_eq(new.1, old.1));
                *objects = Arc::new(relisted);
                !is_unchanged || *self.state.borrow() != ListState::Listed
            }
            Change::Put(object) => {
                let key = kubernetes_object_cache_key(&object);
                let existing = objects.get(&key);
                count_event(if existing.is_some() { "update" } else { "add" });
                let changed = existing.is_none_or(|existing| **existing != object);
                if changed {
                    Arc::make_mut(&mut objects).insert(key, Arc::new(object));
                }
                changed
            }
            Change::Deleted(object) => {
                count_event("delete");
                Arc::make_mut(&mut objects)
                    .remove(&kubernetes_object_cache_key(&object))
                    .is_some()
            }
        };

        drop(objects);
        if changed {
            self.state.send_replace(ListState::Listed);
        }
    }
}

impl<T> WatchedObjects<T> {
    /// Returns a snapshot of the cached Kubernetes objects.
    pub(super) fn cached_kubernetes_objects(&self) -> Arc<Objects<T>> {
        Arc::clone(&self.cache.objects.read())
    }
}

/// A type-erased watch of Kubernetes objects of any kind.
pub(super) trait AnyWatch: Send + Sync {
    /// Returns the health of the watch: whether the API server responds.
    fn api_server_health(&self) -> SourceHealth;

    /// Returns a receiver that holds the progress of the initial Kubernetes list request, and is
    /// notified of every change to the cache.
    fn subscribe_to_cache_changes(&self) -> watch::Receiver<ListState>;

    fn has_initial_list_succeeded(&self) -> bool {
        *self.subscribe_to_cache_changes().borrow() == ListState::Listed
    }
}

impl<T: Send + Sync> AnyWatch for WatchedObjects<T> {
    fn api_server_health(&self) -> SourceHealth {
        self.cache.health.clone()
    }

    fn subscribe_to_cache_changes(&self) -> watch::Receiver<ListState> {
        self.cache.state.subscribe()
    }
}

/// Returns the cache key `namespace/name`.
pub(super) fn namespaced_name_key(namespace: &str, name: &str) -> Arc<str> {
    format!("{namespace}/{name}").into()
}

fn kubernetes_object_cache_key<T: Object>(object: &T) -> Arc<str> {
    namespaced_name_key(&object.metadata().namespace, &object.metadata().name)
}

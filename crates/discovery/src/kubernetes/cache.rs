//! A cache of Kubernetes objects, kept current by watches. Jobs that request the same objects from a cluster share it.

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
use super::client::{Change, Resource, follow};
use super::objects::Object;
use crate::SourceHealth;
use crate::metrics::{EventLabel, Metrics};

/// The longest time for the head of an answer, and for a page of a list.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Objects by `namespace/name`.
pub(super) type Objects<T> = BTreeMap<Arc<str>, Arc<T>>;

/// The clusters that jobs of this node ask.
#[derive(Default)]
pub(crate) struct Clusters {
    known: Mutex<Vec<(Access, Weak<Cluster>)>>,
}

/// One cluster, asked with one set of credentials.
pub(super) struct Cluster {
    server: Server,
    api: Arc<Api>,
    metrics: Metrics,
    followed: Mutex<HashMap<Resource, Weak<dyn Any + Send + Sync>>>,
}

/// Objects that are followed for as long as somebody holds this.
pub(super) struct WatchedObjects<T> {
    known: Arc<ObjectCache<T>>,
    _task: JoinSet<()>,
}

struct ObjectCache<T> {
    objects: RwLock<Arc<Objects<T>>>,
    /// Notified of every change.
    state: watch::Sender<ListState>,
    condition: SourceHealth,
}

/// How far the first list has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListState {
    /// In progress, after this many failures.
    Pending(u8),
    /// Forbidden, or failed repeatedly. It is still retried, but nothing waits for it.
    Failing,
    /// The objects are known.
    Listed,
}

impl ListState {
    pub(super) fn is_settled(&self) -> bool {
        !matches!(self, Self::Pending(_))
    }

    /// A single failure is no reason to go on without the objects: the node that discovered them before may have had them.
    fn after(self, error: &ApiError) -> Self {
        match self {
            Self::Pending(failures @ ..2) if error.status() != Some(403) => Self::Pending(failures + 1),
            Self::Pending(_) | Self::Failing => Self::Failing,
            Self::Listed => Self::Listed,
        }
    }
}

impl Clusters {
    /// The cluster that `access` leads to.
    pub(super) async fn get(
        &self,
        access: &Access,
        common: &ConnectionContext,
        metrics: &Metrics,
    ) -> Result<Arc<Cluster>, ApiError> {
        if let Some(cluster) = find(&self.known.lock(), access) {
            return Ok(cluster);
        }
        let from = access.clone();
        let server = tokio::task::spawn_blocking(move || from.server()).await;
        let server = server.map_err(|error| ApiError::other(error.to_string()))??;
        let api = Arc::new(Api::new(&server.http, common, TIMEOUT));
        let cluster = Arc::new(Cluster { server, api, metrics: metrics.clone(), followed: Mutex::default() });
        let mut known = self.known.lock();
        // Another job may have come here first.
        if let Some(cluster) = find(&known, access) {
            return Ok(cluster);
        }
        known.retain(|(_, cluster)| cluster.strong_count() > 0);
        known.push((access.clone(), Arc::downgrade(&cluster)));
        Ok(cluster)
    }
}

fn find(known: &[(Access, Weak<Cluster>)], access: &Access) -> Option<Arc<Cluster>> {
    known.iter().filter(|(other, _)| other == access).find_map(|(_, cluster)| cluster.upgrade())
}

impl Cluster {
    /// The namespace that this node's pod is in.
    pub(super) fn own_namespace(&self) -> Option<&str> {
        self.server.namespace.as_deref()
    }

    /// Asks for one thing.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.api.get(&format!("{}{path}", self.server.url)).await
    }

    /// The objects of `resource`; `role` is what figures call them.
    pub(super) fn follow<T: Object + DeserializeOwned>(
        &self,
        resource: Resource,
        role: &'static str,
    ) -> Arc<WatchedObjects<T>> {
        let mut followed = self.followed.lock();
        let shared = followed.get(&resource).and_then(Weak::upgrade);
        if let Some(Ok(shared)) = shared.map(Arc::downcast::<WatchedObjects<T>>) {
            return shared;
        }
        let known = Arc::new(ObjectCache {
            objects: RwLock::default(),
            state: watch::Sender::new(ListState::Pending(0)),
            condition: SourceHealth::default(),
        });
        let mut task = JoinSet::new();
        let (url, api, metrics) = (self.server.url.clone(), Arc::clone(&self.api), self.metrics.clone());
        let (asked, changed) = (resource.clone(), Arc::clone(&known));
        task.spawn(async move {
            let count = |event| metrics.kubernetes_events.get_or_create(&EventLabel { role, event }).inc();
            let failed = |error: &ApiError| {
                changed.condition.bad();
                metrics.kubernetes_failures.inc();
                changed.state.send_if_modified(|state| {
                    let next = state.after(error);
                    std::mem::replace(state, next) != next
                });
                let (resource, namespace) = (asked.plural, asked.namespace.as_deref());
                tracing::error!(resource, namespace, %error, "failed to watch a Kubernetes resource; keeping its last known state");
            };
            follow(&api, &url, &asked, |change| changed.take_in(change, count), failed).await;
        });
        let new = Arc::new(WatchedObjects { known, _task: task });
        let weak: Weak<WatchedObjects<T>> = Arc::downgrade(&new);
        followed.retain(|_, other| other.strong_count() > 0);
        followed.insert(resource, weak);
        new
    }
}

impl<T: Object> ObjectCache<T> {
    /// Applies a change; what does not change anything that discovery looks at is no change.
    fn take_in(&self, change: Change<T>, count: impl Fn(&'static str) -> u64) {
        self.condition.good();
        let mut objects = self.objects.write();
        let changed = match change {
            Change::Nothing => false,
            Change::All(all) => {
                let mut new = Objects::new();
                for object in all {
                    let key = key_of(&object);
                    // Equal objects are kept once, also while somebody looks at the old ones.
                    let known = objects.get(&key).filter(|known| ***known == object).map(Arc::clone);
                    if known.is_none() {
                        count(if objects.contains_key(&key) { "update" } else { "add" });
                    }
                    new.insert(key, known.unwrap_or_else(|| Arc::new(object)));
                }
                objects.keys().filter(|key| !new.contains_key(*key)).for_each(|_| {
                    count("delete");
                });
                let same = new.len() == objects.len()
                    && new.iter().zip(objects.iter()).all(|(new, old)| Arc::ptr_eq(new.1, old.1));
                *objects = Arc::new(new);
                !same || *self.state.borrow() != ListState::Listed
            }
            Change::Put(object) => {
                let key = key_of(&object);
                let known = objects.get(&key);
                count(if known.is_some() { "update" } else { "add" });
                let changed = known.is_none_or(|known| **known != object);
                if changed {
                    Arc::make_mut(&mut objects).insert(key, Arc::new(object));
                }
                changed
            }
            Change::Gone(object) => {
                count("delete");
                Arc::make_mut(&mut objects).remove(&key_of(&object)).is_some()
            }
        };
        drop(objects);
        if changed {
            self.state.send_replace(ListState::Listed);
        }
    }
}

impl<T> WatchedObjects<T> {
    /// The objects as they are now.
    pub(super) fn objects(&self) -> Arc<Objects<T>> {
        Arc::clone(&self.known.objects.read())
    }
}

/// Objects of any kind that are followed.
pub(super) trait AnyWatch: Send + Sync {
    /// Whether the server answers.
    fn condition(&self) -> SourceHealth;

    /// Notified of every change.
    fn state(&self) -> watch::Receiver<ListState>;

    fn is_listed(&self) -> bool {
        *self.state().borrow() == ListState::Listed
    }
}

impl<T: Send + Sync> AnyWatch for WatchedObjects<T> {
    fn condition(&self) -> SourceHealth {
        self.known.condition.clone()
    }

    fn state(&self) -> watch::Receiver<ListState> {
        self.known.state.subscribe()
    }
}

/// `namespace/name`.
pub(super) fn key(namespace: &str, name: &str) -> Arc<str> {
    format!("{namespace}/{name}").into()
}

fn key_of<T: Object>(object: &T) -> Arc<str> {
    key(&object.metadata().namespace, &object.metadata().name)
}

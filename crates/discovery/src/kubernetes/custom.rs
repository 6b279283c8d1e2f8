//! Complete Kubernetes objects of any kind, for consumers that need more than targets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt as _;
use futures::future::select_all;
use http_client::api::{ApiError, percent_encode};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use tokio::sync::watch;

use super::access::Access;
use super::cache::{AnyWatch, Cluster, ListState, WatchedObjects};
use super::client::{self, Resource};
use super::objects::{Metadata, Object};
use crate::context::Context;

/// How long to wait for the initial list of a kind of object before continuing with only the other
/// kinds.
const INITIAL_LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// A kind of object: its `group/version` and its plural name in API paths.
pub type Kind = (&'static str, &'static str);

/// A Kubernetes object of any kind, with its identity and its `spec`.
#[derive(Clone, Debug, PartialEq)]
pub struct CustomObject {
    /// The namespace of the Kubernetes object.
    pub namespace: String,
    /// The name of the Kubernetes object.
    pub name: String,
    /// The UID that Kubernetes assigned to the object.
    pub uid: String,
    /// When the object was created, in RFC 3339 and UTC, so that the texts sort by time.
    pub created_at: String,
    /// The `spec` field of the Kubernetes object, as JSON.
    pub spec: Value,
}

/// The cached form of an object. Fields that change on their own (`status`, versions) are omitted.
#[derive(Debug, PartialEq)]
struct CachedObject {
    metadata: Metadata,
    created_at: String,
    spec: Value,
}

impl Object for CachedObject {
    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

impl<'de> Deserialize<'de> for CachedObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct RawObject {
            metadata: RawMetadata,
            #[serde(default)]
            spec: Value,
        }
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        struct RawMetadata {
            name: Box<str>,
            namespace: Box<str>,
            uid: Box<str>,
            creation_timestamp: Option<String>,
        }
        let RawObject { metadata, spec } = RawObject::deserialize(deserializer)?;
        let created_at = metadata.creation_timestamp.unwrap_or_default();
        let metadata = Metadata {
            name: metadata.name,
            namespace: metadata.namespace,
            uid: metadata.uid,
            ..Metadata::default()
        };
        Ok(Self {
            metadata,
            created_at,
            spec,
        })
    }
}

impl From<&CachedObject> for CustomObject {
    fn from(
        CachedObject {
            metadata,
            created_at,
            spec,
        }: &CachedObject,
    ) -> Self {
        Self {
            namespace: metadata.namespace.to_string(),
            name: metadata.name.to_string(),
            uid: metadata.uid.to_string(),
            created_at: created_at.clone(),
            spec: spec.clone(),
        }
    }
}

/// The objects of one kind to watch.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The kind of the objects.
    pub kind: Kind,
    /// The namespaces of the objects. An empty list or an empty name means all.
    pub namespaces: Vec<String>,
    /// A label selector; empty selects all objects.
    pub label_selector: String,
    /// A field selector; empty selects all objects.
    pub field_selector: String,
    /// Whether to watch the kind even if the API server does not list it among its kinds, which one
    /// that is starting may fail to do.
    pub is_expected: bool,
}

impl Selection {
    fn resources(&self) -> impl Iterator<Item = Resource> {
        let namespaces = client::namespaces_to_watch(self.namespaces.iter().map(String::as_str));
        namespaces.into_iter().map(|namespace| Resource {
            version: self.kind.0,
            plural: self.kind.1,
            namespace,
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
        })
    }
}

/// What is known about the selected objects in one namespace, or in all.
#[derive(Clone, Debug, PartialEq)]
pub enum Listing {
    /// These are all the objects.
    Objects(Vec<CustomObject>),
    /// The API server has answered that the request is forbidden, or that there is no such kind.
    Denied,
    /// The API server has not answered yet.
    Unknown,
}

/// The watch of a [`Selection`] in one namespace.
struct Source {
    selection: usize,
    namespace: Option<String>,
    is_served: bool,
    objects: Option<Arc<WatchedObjects<CachedObject>>>,
}

/// A watch of several kinds of objects, which runs until it is dropped.
pub struct Watch {
    cluster: Arc<Cluster>,
    sources: Vec<Source>,
    states: Vec<watch::Receiver<ListState>>,
}

impl Watch {
    /// Starts watching those of `selections` whose kind the cluster serves. Returns once the objects
    /// are listed, except for those that cannot be listed.
    ///
    /// # Errors
    /// Fails if the API server cannot be queried.
    pub async fn start(
        context: &Context,
        access: &Access,
        selections: &[Selection],
    ) -> Result<Self, String> {
        let metrics = &context.metrics;
        let cluster = context
            .clusters
            .get_or_create_cluster_connection(access, &context.client.connection, metrics)
            .await
            .map_err(|e| e.to_string())?;

        let mut plurals_by_group = BTreeMap::new();
        let mut sources = Vec::new();
        for (index, selection) in selections.iter().enumerate() {
            let (group, plural) = selection.kind;
            if group.contains('/') && !plurals_by_group.contains_key(group) {
                let plurals = cluster.fetch_api_group_resources(group).await;
                plurals_by_group.insert(group, plurals.map_err(|error| error.to_string())?);
            }
            let is_served = (plurals_by_group.get(group))
                .is_none_or(|plurals| plurals.iter().any(|name| name == plural));
            sources.extend(selection.resources().map(|resource| {
                Source {
                    selection: index,
                    namespace: resource.namespace.clone(),
                    is_served,
                    objects: (is_served || selection.is_expected)
                        .then(|| cluster.watch_kubernetes_resource(resource, plural)),
                }
            }));
        }

        let all_watches = sources.iter().filter_map(|source| source.objects.as_ref());
        let mut states: Vec<_> = all_watches
            .map(|watch| watch.subscribe_to_cache_changes())
            .collect();
        let listed = async {
            for state in &mut states {
                // The wait cannot fail, because the channel's sender lives as long as the watch.
                let _ = state
                    .wait_for(ListState::is_initial_list_done_or_failing)
                    .await;
            }
        };

        if tokio::time::timeout(INITIAL_LIST_TIMEOUT, listed)
            .await
            .is_err()
        {
            tracing::warn!(
                "some kinds of objects are not listed yet; the others are used without them"
            );
        }
        states.iter_mut().for_each(watch::Receiver::mark_unchanged);
        Ok(Self {
            cluster,
            sources,
            states,
        })
    }

    /// Whether the cluster serves the kind of the selection at `index`.
    pub fn is_served(&self, index: usize) -> bool {
        (self.sources.iter()).any(|source| source.selection == index && source.is_served)
    }

    /// Waits until an object may have changed. Never returns if nothing is watched.
    pub async fn wait_for_object_change(&mut self) {
        if self.states.is_empty() {
            return std::future::pending().await;
        }
        // The wait cannot fail, because the channels' senders live as long as the watches.
        let _ = select_all(self.states.iter_mut().map(|state| state.changed().boxed())).await;
    }

    /// Returns what is known about the selection at `index`, for each of its namespaces. `None`
    /// stands for all namespaces.
    pub fn listings(&self, index: usize) -> Vec<(Option<&str>, Listing)> {
        let listing = |source: &Source| {
            let Some(watch) = &source.objects else {
                return Listing::Denied;
            };
            let state = *watch.subscribe_to_cache_changes().borrow();
            match state {
                ListState::Listed => {
                    let objects = watch.cached_kubernetes_objects();
                    Listing::Objects(objects.values().map(|it| (&**it).into()).collect())
                }
                _ if state == ListState::Forbidden || !source.is_served => Listing::Denied,
                _ => Listing::Unknown,
            }
        };
        let sources = self.sources.iter().filter(|it| it.selection == index);
        (sources.map(|source| (source.namespace.as_deref(), listing(source)))).collect()
    }

    /// Lists the objects of `selection` once.
    ///
    /// # Errors
    /// Fails if the API server does not respond, denies access or has no such kind.
    pub async fn fetch_objects(
        &self,
        selection: &Selection,
    ) -> Result<Vec<CustomObject>, ApiError> {
        #[derive(Deserialize)]
        struct List {
            items: Vec<CachedObject>,
        }
        let mut objects = Vec::new();
        for resource in selection.resources() {
            let path = resource.path_with_selectors();
            let list: List = (self.cluster.get_json(path.trim_end_matches(['?', '&']))).await?;
            objects.extend(list.items.iter().map(CustomObject::from));
        }
        Ok(objects)
    }

    /// Fetches the data of a Secret if `is_secret`, and of a ConfigMap otherwise. Returns `None` if
    /// the API server says that it does not exist.
    ///
    /// # Errors
    /// Fails if the API server does not respond or denies access.
    pub async fn fetch_secret_or_config_map(
        &self,
        is_secret: bool,
        namespace: &str,
        name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, ApiError> {
        #[derive(Deserialize)]
        struct DataObject {
            #[serde(default)]
            data: Option<BTreeMap<String, String>>,
        }

        let plural = if is_secret { "secrets" } else { "configmaps" };
        let path = format!(
            "/api/v1/namespaces/{}/{plural}/{}",
            percent_encode(namespace),
            percent_encode(name)
        );
        let object: DataObject = match self.cluster.get_json(&path).await {
            Err(error) if is_object_not_found(&error, name) => return Ok(None),
            outcome => outcome?,
        };

        let data = object.data.unwrap_or_default().into_iter();
        if !is_secret {
            return Ok(Some(data.collect()));
        }
        let decoded = |text: String| {
            STANDARD
                .decode(text)
                .ok()
                .and_then(|bytes| String::from_utf8(bytes).ok())
        };
        // Skip values that are not UTF-8 text, because they cannot be part of a configuration.
        Ok(Some(
            data.filter_map(|(key, text)| Some((key, decoded(text)?)))
                .collect(),
        ))
    }
}

/// Whether the API server has answered that there is no object `name`. A 404 alone may come from a
/// proxy, or from a server that does not serve the path yet.
fn is_object_not_found(error: &ApiError, name: &str) -> bool {
    let ApiError::Status { body, .. } = error else {
        return false;
    };
    serde_json::from_slice::<Value>(body)
        .is_ok_and(|status| status["reason"] == "NotFound" && status["details"]["name"] == name)
}

impl Cluster {
    /// Fetches the plural names of the kinds in `group` (`group/version`). Returns an empty list if
    /// the cluster does not serve the group.
    async fn fetch_api_group_resources(&self, group: &str) -> Result<Vec<String>, ApiError> {
        #[derive(Deserialize)]
        struct Named {
            name: String,
        }
        #[derive(Deserialize)]
        struct List {
            resources: Vec<Named>,
        }
        match self.get_json::<List>(&format!("/apis/{group}")).await {
            Ok(list) => Ok(list
                .resources
                .into_iter()
                .map(|resource| resource.name)
                .collect()),
            Err(error) if error.status() == Some(404) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

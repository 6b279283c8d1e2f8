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
    /// The `spec` field of the Kubernetes object, as JSON.
    pub spec: Value,
}

/// The cached form of an object. Fields that change on their own (`status`, versions) are omitted.
#[derive(Debug, PartialEq)]
struct CachedObject {
    metadata: Metadata,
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
            metadata: Metadata,
            #[serde(default)]
            spec: Value,
        }
        let RawObject { metadata, spec } = RawObject::deserialize(deserializer)?;
        let metadata = Metadata {
            name: metadata.name,
            namespace: metadata.namespace,
            uid: metadata.uid,
            ..Metadata::default()
        };
        Ok(Self { metadata, spec })
    }
}

/// A watch of several kinds of objects, which runs until it is dropped.
pub struct Watch {
    cluster: Arc<Cluster>,
    kinds: Vec<(Kind, Vec<Arc<WatchedObjects<CachedObject>>>)>,
    states: Vec<watch::Receiver<ListState>>,
}

impl Watch {
    /// Starts watching those of `kinds` that the cluster serves, in `namespaces` (empty means all)
    /// and with the label selector `selector`. Returns once the objects are listed, except for
    /// those that cannot be listed.
    ///
    /// # Errors
    /// Fails if the API server cannot be queried.
    pub async fn start(
        context: &Context,
        access: &Access,
        kinds: &[Kind],
        namespaces: &[String],
        selector: &str,
    ) -> Result<Self, String> {
        let metrics = &context.metrics;
        let cluster = context
            .clusters
            .get_or_create_cluster_connection(access, &context.client.connection, metrics)
            .await
            .map_err(|e| e.to_string())?;

        let mut served_kinds = Vec::new();
        let mut groups: Vec<&str> = kinds.iter().map(|(group, _)| *group).collect();
        groups.sort_unstable();
        groups.dedup();
        for group in groups {
            let plurals = cluster
                .fetch_api_group_resources(group)
                .await
                .map_err(|error| error.to_string())?;
            served_kinds.extend(kinds.iter().filter(|(kind_group, plural)| {
                *kind_group == group && plurals.iter().any(|name| name == plural)
            }));
        }

        let scopes = client::namespaces_to_watch(namespaces.iter().map(String::as_str));
        let watch_kind = |(version, plural): &Kind| {
            let resources = scopes.iter().map(|namespace| Resource {
                version,
                plural,
                namespace: namespace.clone(),
                label_selector: selector.to_owned(),
                field_selector: String::new(),
            });
            (
                (*version, *plural),
                resources
                    .map(|resource| cluster.watch_kubernetes_resource(resource, plural))
                    .collect::<Vec<_>>(),
            )
        };
        let kinds: Vec<_> = served_kinds.into_iter().map(watch_kind).collect();

        let all_watches = kinds.iter().flat_map(|(_, watches)| watches);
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
            kinds,
            states,
        })
    }

    /// Returns the requested kinds that the cluster serves.
    pub fn served_kubernetes_kinds(&self) -> Vec<Kind> {
        self.kinds.iter().map(|(kind, _)| *kind).collect()
    }

    /// Waits until an object may have changed. Never returns if nothing is watched.
    pub async fn wait_for_object_change(&mut self) {
        if self.states.is_empty() {
            return std::future::pending().await;
        }
        // The wait cannot fail, because the channels' senders live as long as the watches.
        let _ = select_all(self.states.iter_mut().map(|state| state.changed().boxed())).await;
    }

    /// Returns a snapshot of all watched objects.
    pub fn snapshot_objects(&self) -> Vec<(Kind, CustomObject)> {
        let mut snapshot = Vec::new();
        for (kind, watches) in &self.kinds {
            for objects in watches
                .iter()
                .map(|watch| watch.cached_kubernetes_objects())
            {
                snapshot.extend(objects.values().map(|object| {
                    let CachedObject { metadata, spec } = &**object;
                    let namespace = metadata.namespace.to_string();
                    let name = metadata.name.to_string();
                    (
                        *kind,
                        CustomObject {
                            namespace,
                            name,
                            uid: metadata.uid.to_string(),
                            spec: spec.clone(),
                        },
                    )
                }));
            }
        }
        snapshot
    }

    /// Fetches the data of a Secret if `is_secret`, and of a ConfigMap otherwise. Returns `None` if
    /// it does not exist.
    ///
    /// # Errors
    /// Fails if the API server does not respond or denies access.
    pub async fn fetch_secret_or_config_map(
        &self,
        is_secret: bool,
        namespace: &str,
        name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, String> {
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
            Err(error) if error.status() == Some(404) => return Ok(None),
            outcome => outcome.map_err(|error| error.to_string())?,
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

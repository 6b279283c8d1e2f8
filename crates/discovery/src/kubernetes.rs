//! Targets from a Kubernetes cluster (`kubernetes_sd_configs`).
//!
//! `access` finds the API server, `client` lists and watches any resource of it, `cache` keeps the
//! objects (in the form of `objects`) for all jobs together, and `labels` makes targets of them.
//! `failures` reports the watches that are not running.
//! Source of the behaviour: upstream `discovery/kubernetes`.

mod access;
mod cache;
mod client;
mod custom;
mod failures;
mod filter;
mod labels;
#[cfg(test)]
mod mock;
mod objects;
mod requests;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use http_client::api::ApiError;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::TargetGroup;
use crate::context::Context;
use crate::{Sender, SourceHealth};
pub use access::{Access, SERVICE_ACCOUNT_DIR};
pub(crate) use cache::Clusters;
use cache::{AnyWatch, Cluster, ListState, WatchedObjects};
use client::Resource;
pub use custom::{CustomObject, Kind as CustomKind, Listing, Selection, Watch};
pub use failures::{WatchFailures, WatchStatus};
pub use filter::ObjectFilter;
use labels::{View, Views};
use objects::{EndpointSlice, Endpoints, Ingress, MetadataOnly, Node, Object, Pod, Service};
pub use requests::ApiClient;

/// The delay before another connection attempt when the Kubernetes credentials cannot be used.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The minimum and maximum time for which object changes are batched before the targets are
/// rebuilt.
const DEBOUNCE_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// The delay between two target lists, as a multiple of the time that it took to build one.
const DEBOUNCE_FACTOR: u32 = 50;

/// The kind of Kubernetes object to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Discovers one target for the kubelet of each node.
    Node,
    /// Discovers one target for each port of each container.
    Pod,
    /// Discovers one target for each port of each service.
    Service,
    /// Discovers one target for each path of each ingress.
    Ingress,
    /// Discovers the addresses behind each service from its `Endpoints` object.
    Endpoints,
    /// Discovers the addresses behind each service from its endpoint slices, which works for
    /// services of any size.
    EndpointSlice,
}

impl Role {
    /// All roles of Kubernetes discovery.
    pub const ALL: [Self; 6] = [
        Self::Node,
        Self::Pod,
        Self::Service,
        Self::Ingress,
        Self::Endpoints,
        Self::EndpointSlice,
    ];

    /// Returns the name of the role in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Pod => "pod",
            Self::Service => "service",
            Self::Ingress => "ingress",
            Self::Endpoints => "endpoints",
            Self::EndpointSlice => "endpointslice",
        }
    }
}

/// Selectors that restrict which objects of one kind are watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// The kind of object that the selectors apply to.
    pub role: Role,
    /// A label selector in Kubernetes syntax; empty selects all.
    pub label: String,
    /// A field selector in Kubernetes syntax; empty selects all.
    pub field: String,
}

/// The metadata of related objects to attach to targets (`attach_metadata`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "five switches of the configuration"
)]
pub struct Attach {
    /// Whether to attach the labels and annotations of the target's node.
    pub node: bool,
    /// Whether to attach the labels and annotations of the target's namespace.
    pub namespace: bool,
    /// Whether to attach the name of the pod's deployment.
    pub deployment: bool,
    /// Whether to attach the name of the pod's job.
    pub job: bool,
    /// Whether to attach the name of the pod's cron job.
    pub cronjob: bool,
}

/// The settings of one `kubernetes_sd_configs` entry.
#[derive(Clone, PartialEq)]
pub struct Kubernetes {
    /// How the API server is reached.
    pub access: Access,
    /// The kind of object to discover.
    pub role: Role,
    /// The namespaces to watch. An empty list or an empty name means all namespaces.
    pub namespaces: Vec<String>,
    /// Whether to also watch the namespace of this node's pod.
    pub own_namespace: bool,
    /// Selectors that restrict which objects are watched.
    pub selectors: Vec<Selector>,
    /// The metadata of related objects to attach to targets.
    pub attach: Attach,
    /// The objects for which targets are built.
    pub filter: ObjectFilter,
}

/// Omits the filter, which follows from the job's relabelling. Nodes of different versions compare
/// this text.
impl std::fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kubernetes")
            .field("access", &self.access)
            .field("role", &self.role)
            .field("namespaces", &self.namespaces)
            .field("own_namespace", &self.own_namespace)
            .field("selectors", &self.selectors)
            .field("attach", &self.attach)
            .finish()
    }
}

/// A source that watches a Kubernetes cluster for targets.
pub(crate) struct KubernetesSource {
    config: Kubernetes,
    context: Context,
    pub(crate) health: SourceHealth,
}

/// The watches of one kind of Kubernetes object, by namespace (`None` means all namespaces). Empty
/// if the role does not need the kind.
struct Cache<T>(Vec<(Option<String>, Arc<WatchedObjects<T>>)>);

/// A watch of any kind of Kubernetes object, with the namespace that it covers.
type NamespacedWatch<'a> = (&'a Option<String>, &'a dyn AnyWatch);

impl<T: Object> Cache<T> {
    fn snapshot_objects(&self, skipped: &BTreeSet<Option<String>>) -> View<T> {
        let used = self
            .0
            .iter()
            .filter(|(namespace, _)| !skipped.contains(namespace));
        View(
            used.map(|(_, watch)| watch.cached_kubernetes_objects())
                .collect(),
        )
    }

    fn append_kubernetes_watches_to<'a>(&'a self, watches: &mut Vec<NamespacedWatch<'a>>) {
        watches.extend(
            self.0
                .iter()
                .map(|(namespace, watch)| (namespace, &**watch as &dyn AnyWatch)),
        );
    }
}

/// The caches of all object kinds that a role needs.
struct Caches {
    role: Role,
    attach: Attach,
    filter: ObjectFilter,
    pods: Cache<Pod>,
    services: Cache<Service>,
    ingresses: Cache<Ingress>,
    endpoints: Cache<Endpoints>,
    slices: Cache<EndpointSlice>,
    nodes: Cache<Node>,
    namespaces: Cache<MetadataOnly>,
    replica_sets: Cache<MetadataOnly>,
    jobs: Cache<MetadataOnly>,
}

impl KubernetesSource {
    pub(crate) fn new(config: &Kubernetes, context: &Context) -> Self {
        Self {
            config: config.clone(),
            context: context.clone(),
            health: SourceHealth::default(),
        }
    }

    /// Sends the targets once the objects are listed, and then after changes. Never returns.
    pub(crate) async fn watch_and_send_targets(self, sender: &Sender) {
        let cluster = self.connect_with_retries().await;
        self.health.record_discovery_success();
        let caches = Arc::new(Caches::start_kubernetes_watches(&cluster, &self.config));
        self.health
            .set_health_dependencies(caches.health_of_kubernetes_watches(&BTreeSet::new()));

        let mut states: Vec<_> = caches
            .all_kubernetes_watches()
            .iter()
            .map(|(_, watch)| watch.subscribe_to_cache_changes())
            .collect();
        for state in &mut states {
            // The wait cannot fail, because the channel's sender lives as long as the cache.
            let _ = state
                .wait_for(ListState::is_initial_list_done_or_failing)
                .await;
        }

        let mut last_hash = None;
        loop {
            states.iter_mut().for_each(watch::Receiver::mark_unchanged);
            if let Some(skipped) = caches.namespaces_awaiting_initial_list() {
                // Namespaces that cannot be listed do not count against the source's health,
                // because other nodes could not list them either.
                self.health
                    .set_health_dependencies(caches.health_of_kubernetes_watches(&skipped));
                let started_at = Instant::now();
                let current = Arc::clone(&caches);
                let Ok(groups) = tokio::task::spawn_blocking(move || {
                    current.build_kubernetes_target_groups(&skipped)
                })
                .await
                else {
                    tracing::error!("failed to build Kubernetes targets");
                    return;
                };

                let delay = (started_at.elapsed() * DEBOUNCE_FACTOR)
                    .clamp(DEBOUNCE_RANGE.0, DEBOUNCE_RANGE.1);
                let hash = hash_target_groups(&groups);
                if last_hash != Some(hash) {
                    last_hash = Some(hash);
                    sender.send_target_groups(groups).await;
                }
                // Sleep so that further object changes are batched into the next target list.
                tokio::time::sleep(delay).await;
            }

            let (changed, ..) =
                select_all(states.iter_mut().map(|state| state.changed().boxed())).await;
            // The channels cannot close, because their senders live in `caches`, which outlives
            // this loop.
            debug_assert!(changed.is_ok());
        }
    }

    async fn connect_with_retries(&self) -> Arc<Cluster> {
        let Context {
            client,
            clusters,
            metrics,
            ..
        } = &self.context;
        let status = (clusters.failures).status_of("the API server cannot be found".into());
        loop {
            let outcome = clusters
                .get_or_create_cluster_connection(&self.config.access, &client.connection, metrics)
                .await;
            let error = match outcome {
                Ok(cluster) if self.config.own_namespace && cluster.own_namespace().is_none() => {
                    ApiError::from_message("own_namespace is known only inside a cluster")
                }
                Ok(cluster) => return cluster,
                Err(error) => error,
            };
            self.health.record_discovery_failure();
            metrics.kubernetes_failures.inc();
            status.record_failure(None);
            tracing::error!(%error, "failed to find the Kubernetes API server");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Hashes a target list, so that changes can be detected without keeping the previous list.
fn hash_target_groups(groups: &[TargetGroup]) -> u64 {
    use std::hash::{DefaultHasher, Hash as _, Hasher as _};
    let mut hasher = DefaultHasher::new();
    for TargetGroup {
        targets,
        labels,
        source,
    } in groups
    {
        (targets, labels, source).hash(&mut hasher);
    }
    hasher.finish()
}

/// Opens the watches that a configuration needs.
struct CacheOpener<'a> {
    cluster: &'a Cluster,
    selectors: &'a [Selector],
}

impl CacheOpener<'_> {
    /// Returns a cache that watches the Kubernetes resource type `plural` (such as `pods`) in each
    /// of `namespaces`, or an empty cache unless `is_needed`. `name` is the discovery role used in
    /// selectors and metrics.
    fn open_kubernetes_object_cache<T: Object + DeserializeOwned>(
        &self,
        is_needed: bool,
        namespaces: &[Option<String>],
        (version, plural, name): (&'static str, &'static str, &'static str),
    ) -> Cache<T> {
        let selector = self
            .selectors
            .iter()
            .find(|selector| selector.role.as_str() == name);
        let watch_namespace = |namespace: &Option<String>| {
            let resource = Resource {
                version,
                plural,
                namespace: namespace.clone(),
                label_selector: selector
                    .map(|selector| selector.label.clone())
                    .unwrap_or_default(),
                field_selector: selector
                    .map(|selector| selector.field.clone())
                    .unwrap_or_default(),
            };
            (
                namespace.clone(),
                self.cluster.watch_kubernetes_resource(resource, name),
            )
        };
        Cache(
            namespaces
                .iter()
                .filter(|_| is_needed)
                .map(watch_namespace)
                .collect(),
        )
    }
}

impl Caches {
    fn start_kubernetes_watches(cluster: &Cluster, config: &Kubernetes) -> Self {
        let own_namespace = cluster.own_namespace().filter(|_| config.own_namespace);
        let scopes = client::namespaces_to_watch(
            config
                .namespaces
                .iter()
                .map(String::as_str)
                .chain(own_namespace),
        );
        let role = config.role;
        let attach = config.attach;
        let cluster_wide = [None];

        let is_slice = role == Role::EndpointSlice;
        let is_endpoint_role = is_slice || role == Role::Endpoints;
        let needs_pods = is_endpoint_role || role == Role::Pod;
        let needs_nodes = role == Role::Node || (needs_pods && attach.node);
        let needs_namespaces = role != Role::Node && attach.namespace;

        let opener = CacheOpener {
            cluster,
            selectors: &config.selectors,
        };
        Self {
            role,
            attach,
            filter: config.filter.clone(),
            pods: opener.open_kubernetes_object_cache(needs_pods, &scopes, ("v1", "pods", "pod")),
            services: opener.open_kubernetes_object_cache(
                is_endpoint_role || role == Role::Service,
                &scopes,
                ("v1", "services", "service"),
            ),
            ingresses: opener.open_kubernetes_object_cache(
                role == Role::Ingress,
                &scopes,
                ("networking.k8s.io/v1", "ingresses", "ingress"),
            ),
            endpoints: opener.open_kubernetes_object_cache(
                role == Role::Endpoints,
                &scopes,
                ("v1", "endpoints", "endpoints"),
            ),
            slices: opener.open_kubernetes_object_cache(
                is_slice,
                &scopes,
                ("discovery.k8s.io/v1", "endpointslices", "endpointslice"),
            ),
            nodes: opener.open_kubernetes_object_cache(
                needs_nodes,
                &cluster_wide,
                ("v1", "nodes", "node"),
            ),
            namespaces: opener.open_kubernetes_object_cache(
                needs_namespaces,
                &cluster_wide,
                ("v1", "namespaces", "namespace"),
            ),
            replica_sets: opener.open_kubernetes_object_cache(
                needs_pods && attach.deployment,
                &scopes,
                ("apps/v1", "replicasets", "replicaset"),
            ),
            jobs: opener.open_kubernetes_object_cache(
                needs_pods && attach.cronjob,
                &scopes,
                ("batch/v1", "jobs", "job"),
            ),
        }
    }

    /// Returns the namespaces in which some kind of object has not been listed yet, and which
    /// therefore yield no targets. Returns `None` if no usable namespace remains.
    fn namespaces_awaiting_initial_list(&self) -> Option<BTreeSet<Option<String>>> {
        let watches = self.all_kubernetes_watches();
        let unlisted = watches
            .iter()
            .filter(|(_, watch)| !watch.has_initial_list_succeeded());
        let unlisted: BTreeSet<_> = unlisted
            .map(|(namespace, _)| (*namespace).clone())
            .collect();
        let is_usable = |(namespace, _): &NamespacedWatch<'_>| {
            namespace.is_some() && !unlisted.contains(*namespace)
        };
        let has_targets =
            unlisted.is_empty() || (!unlisted.contains(&None) && watches.iter().any(is_usable));
        has_targets.then_some(unlisted)
    }

    fn health_of_kubernetes_watches(
        &self,
        skipped: &BTreeSet<Option<String>>,
    ) -> Vec<SourceHealth> {
        let used = self
            .all_kubernetes_watches()
            .into_iter()
            .filter(|(namespace, _)| !skipped.contains(*namespace));
        used.map(|(_, watch)| watch.api_server_health()).collect()
    }

    fn all_kubernetes_watches(&self) -> Vec<NamespacedWatch<'_>> {
        let mut watches = Vec::new();
        self.pods.append_kubernetes_watches_to(&mut watches);
        self.services.append_kubernetes_watches_to(&mut watches);
        self.ingresses.append_kubernetes_watches_to(&mut watches);
        self.endpoints.append_kubernetes_watches_to(&mut watches);
        self.slices.append_kubernetes_watches_to(&mut watches);
        self.nodes.append_kubernetes_watches_to(&mut watches);
        self.namespaces.append_kubernetes_watches_to(&mut watches);
        self.replica_sets.append_kubernetes_watches_to(&mut watches);
        self.jobs.append_kubernetes_watches_to(&mut watches);
        watches
    }

    fn build_kubernetes_target_groups(
        &self,
        skipped: &BTreeSet<Option<String>>,
    ) -> Vec<TargetGroup> {
        let views = Views {
            pods: self.pods.snapshot_objects(skipped),
            services: self.services.snapshot_objects(skipped),
            ingresses: self.ingresses.snapshot_objects(skipped),
            endpoints: self.endpoints.snapshot_objects(skipped),
            slices: self.slices.snapshot_objects(skipped),
            nodes: self.nodes.snapshot_objects(skipped),
            namespaces: self.namespaces.snapshot_objects(skipped),
            replica_sets: self.replica_sets.snapshot_objects(skipped),
            jobs: self.jobs.snapshot_objects(skipped),
            attach: self.attach,
            filter: self.filter.clone(),
            interner: Arc::default(),
        };
        views.build_targets(self.role)
    }
}

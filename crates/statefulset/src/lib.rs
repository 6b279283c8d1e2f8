//! `--cluster.statefulset`: a storage node that follows its Kubernetes StatefulSet.
//!
//! The StatefulSet controller is unaware of quorums: with `podManagementPolicy: Parallel` it
//! deletes a healthy pod while another is down, and all surplus pods at once. Helm hooks cannot
//! cover `kubectl` or Argo CD, so the nodes protect themselves: a deleted pod keeps serving during
//! its grace period until it is safe to stop (`shutdown`), and the members follow `spec.replicas`
//! (`scaling`).
//!
//! `quorum` computes the effect of stopping this node on its Raft groups, `peers` finds the nodes
//! that are stopping too, `zone` reads the pod's zone, and `running` checks for a restore
//! whether the cluster runs already.

mod peers;
mod quorum;
mod running;
mod scaling;
mod shutdown;
mod zone;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use discovery::kubernetes::ApiClient;
use http_client::api::{ApiError, percent_encode};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::Value;

pub use running::Overview;

/// Identifies a StatefulSet and this node's pod in it.
#[derive(Clone, Debug)]
pub struct StatefulSetOptions {
    /// The namespace of the StatefulSet.
    pub namespace: String,
    /// The name of the StatefulSet.
    pub name: String,
    /// The name of this node, which must be that of its pod.
    pub pod: String,
    /// The kubeconfig file; `None` selects the pod's service account.
    pub kubeconfig: Option<PathBuf>,
    /// The number of nodes that bootstrap the cluster if the StatefulSet cannot be read.
    pub bootstrap_expect: usize,
}

/// The StatefulSet of this node.
pub struct StatefulSet {
    client: Result<ApiClient, String>,
    namespace: String,
    name: String,
    pod: String,
    bootstrap_expect: usize,
    /// Whether `bootstrap_expect` was known to count all pods at startup.
    expects_all_pods: bool,
    /// The StatefulSet as this process last read it.
    last_spec: Mutex<Option<StatefulSetSpec>>,
    shutdown_delayed: Gauge,
    surplus_nodes: Gauge,
    errors: Counter,
}

/// The desired state of a StatefulSet.
#[derive(Clone)]
struct StatefulSetSpec {
    /// The desired number of pods; 0 if the StatefulSet is being deleted.
    replicas: usize,
    /// The ordinal of the first pod: `spec.ordinals.start`.
    first_ordinal: usize,
    selector: String,
}

impl StatefulSetSpec {
    fn from_object(set: &Value) -> Result<Self, ApiError> {
        let number = |value: &Value| usize::try_from(value.as_u64()?).ok();
        let replicas = number(&set["spec"]["replicas"])
            .ok_or_else(|| ApiError::from_message("the StatefulSet has no spec.replicas"))?;
        let labels = set["spec"]["selector"]["matchLabels"]
            .as_object()
            .into_iter()
            .flatten();
        let terms: Vec<_> = labels
            .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
            .collect();

        let is_deleted = set["metadata"]["deletionTimestamp"].is_string();
        Ok(Self {
            replicas: if is_deleted { 0 } else { replicas },
            first_ordinal: number(&set["spec"]["ordinals"]["start"]).unwrap_or(0),
            selector: terms.join(","),
        })
    }

    fn has_ordinal(&self, ordinal: usize) -> bool {
        (ordinal.checked_sub(self.first_ordinal)).is_some_and(|index| index < self.replicas)
    }
}

/// A pending deletion of a pod: when it was requested, and its grace period.
#[derive(Clone, Copy)]
struct PodDeletion {
    requested_ms: i64,
    grace_period: Duration,
}

/// The existing pods by name, each with its pending deletion if there is one.
type Pods = BTreeMap<String, Option<PodDeletion>>;

/// Repeats a request of the startup for up to ten seconds while the API server reports an overload.
async fn retry_while_overloaded<T, F: Future<Output = Result<T, ApiError>>>(
    request: impl Fn() -> F,
) -> Result<T, ApiError> {
    for _ in 0..10 {
        match request().await {
            Err(error) if matches!(error.status(), Some(429 | 500..)) => {
                tracing::info!(%error, "the Kubernetes API server is overloaded; retrying");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            outcome => return outcome,
        }
    }
    request().await
}

impl StatefulSet {
    /// Creates a client of the StatefulSet, without sending a request.
    pub fn new(options: StatefulSetOptions) -> Self {
        Self {
            client: ApiClient::from_environment(options.kubeconfig.as_deref())
                .map_err(|error| error.to_string()),
            namespace: options.namespace,
            name: options.name,
            pod: options.pod,
            bootstrap_expect: options.bootstrap_expect,
            expects_all_pods: false,
            last_spec: Mutex::default(),
            shutdown_delayed: Gauge::default(),
            surplus_nodes: Gauge::default(),
            errors: Counter::default(),
        }
    }

    /// Returns the StatefulSet that `options` name, if any. The metrics are registered in either
    /// case.
    pub async fn from_options_and_register_metrics(
        options: Option<StatefulSetOptions>,
        registry: &mut Registry,
    ) -> Result<Option<Self>> {
        let (shutdown_delayed, surplus_nodes, errors): (Gauge, Gauge, Counter) = Default::default();
        registry.register(
            "isobar_cluster_surplus_nodes",
            "Members that a scale-down of the StatefulSet has yet to remove",
            surplus_nodes.clone(),
        );
        registry.register(
            "isobar_cluster_statefulset_errors",
            "Failed attempts to read the StatefulSet or to follow its size",
            errors.clone(),
        );
        registry.register(
            "isobar_cluster_shutdown_delayed",
            "Whether this node's pod was deleted and keeps running, because a quorum depends on it or it is being drained",
            shutdown_delayed.clone(),
        );

        let Some(options) = options else {
            return Ok(None);
        };
        let mut set = Self {
            shutdown_delayed,
            surplus_nodes,
            errors,
            ..Self::new(options)
        };

        let ordinal = set.pod_ordinal(&set.pod);
        ensure!(
            ordinal.is_some(),
            "--cluster.statefulset: --node.name must be the pod's name, such as {}-0",
            set.name
        );

        // Ignore a failure to read the StatefulSet: storage must start even without the Kubernetes
        // API server. `reconcile_members_periodically` reports the error.
        if let Ok(spec) = retry_while_overloaded(|| set.fetch_statefulset_spec()).await {
            set.bootstrap_expect = spec.replicas.max(1);
            set.expects_all_pods = set.size_counts_all_pods(&spec).await;
        }
        Ok(Some(set))
    }

    /// Returns the number of nodes that bootstrap the cluster: the size of the StatefulSet at
    /// startup, or the configured number if the StatefulSet could not be read.
    pub fn bootstrap_expect(&self) -> usize {
        self.bootstrap_expect
    }

    /// Whether the number of nodes that bootstrap is known to count all pods. Otherwise another pod may be a
    /// member of the cluster.
    pub fn expects_all_pods(&self) -> bool {
        self.expects_all_pods
    }

    /// Returns whether this node bootstraps the cluster without other nodes. A pod without
    /// credentials for the API server will never learn more than its flags say.
    pub fn is_sole_bootstrap_node(&self) -> bool {
        let trusts_flags = self.client.is_err() && self.pod_ordinal(&self.pod) == Some(0);
        self.bootstrap_expect == 1 && (self.expects_all_pods || trusts_flags)
    }

    /// Whether the pods can be listed, and neither this nor another is beyond the size.
    async fn size_counts_all_pods(&self, spec: &StatefulSetSpec) -> bool {
        let is_surplus = |pod: &String| {
            self.pod_ordinal(pod)
                .is_some_and(|it| !spec.has_ordinal(it))
        };
        (self.fetch_pods(spec).await)
            .is_ok_and(|pods| !pods.keys().chain([&self.pod]).any(is_surplus))
    }

    fn pod_ordinal(&self, node: &str) -> Option<usize> {
        node.strip_prefix(&self.name)?
            .strip_prefix('-')?
            .parse()
            .ok()
    }

    /// Returns whether a scale-down removes `node`. Scaling to zero only stops the cluster.
    fn is_removed_by_scale_down(&self, node: &str, spec: &StatefulSetSpec) -> bool {
        spec.replicas > 0
            && self
                .pod_ordinal(node)
                .is_some_and(|ordinal| !spec.has_ordinal(ordinal))
    }

    async fn get_kubernetes_resource(&self, group: &str, path: &str) -> Result<Value, ApiError> {
        let client = self.client.as_ref().map_err(ApiError::from_message)?;
        client
            .get(&format!("/{group}/namespaces/{}/{path}", self.namespace))
            .await
    }

    async fn fetch_statefulset_spec(&self) -> Result<StatefulSetSpec, ApiError> {
        let set = self
            .get_kubernetes_resource("apis/apps/v1", &format!("statefulsets/{}", self.name))
            .await?;
        let spec = StatefulSetSpec::from_object(&set)?;
        *self.last_spec.lock() = Some(spec.clone());
        Ok(spec)
    }

    async fn list_pods(&self, spec: &StatefulSetSpec) -> Result<Value, ApiError> {
        let path = format!("pods?labelSelector={}", percent_encode(&spec.selector));
        self.get_kubernetes_resource("api/v1", &path).await
    }

    async fn fetch_pods(&self, spec: &StatefulSetSpec) -> Result<Pods, ApiError> {
        let list = self.list_pods(spec).await?;
        let deletion = |metadata: &Value| {
            // Kubernetes sets `deletionTimestamp` to the end of the grace period, not to the time
            // of the request.
            let deadline_ms = model::time::parse_rfc3339(metadata["deletionTimestamp"].as_str()?)?;
            let seconds = metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or(0);
            let requested_ms = deadline_ms.saturating_sub_unsigned(seconds.saturating_mul(1000));
            Some(PodDeletion {
                requested_ms,
                grace_period: Duration::from_secs(seconds),
            })
        };

        let pod_metadata = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|pod| &pod["metadata"]);
        Ok(pod_metadata
            .filter_map(|metadata| {
                Some((metadata["name"].as_str()?.to_owned(), deletion(metadata)))
            })
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_pods_are_those_outside_the_range_of_ordinals() {
        let set = StatefulSet::new(StatefulSetOptions {
            namespace: "ns".into(),
            name: "db".into(),
            pod: "db-1".into(),
            kubeconfig: Some("/dev/null".into()),
            bootstrap_expect: 1,
        });
        for (first_ordinal, expected) in [(0, [3, 4]), (1, [0, 4]), (2, [0, 1])] {
            let object =
                serde_json::json!({"spec": {"replicas": 3, "ordinals": {"start": first_ordinal}}});
            let spec = StatefulSetSpec::from_object(&object).unwrap();
            let surplus =
                (0..5).filter(|n| set.is_removed_by_scale_down(&format!("db-{n}"), &spec));
            assert_eq!(Vec::from_iter(surplus), expected);
        }
    }
}

//! Reads the pod's zone from its Node object. Kubernetes gives a pod that label only from 1.35 on.

use std::time::Duration;

use http_client::api::ApiError;

use super::{StatefulSet, StatefulSetSpec};

/// How often, and how far apart, the zone is requested from an overloaded API server.
const ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The zone of all machines without the label. Nothing says that they fail independently.
const UNLABELLED: &str = "unlabelled";

impl StatefulSet {
    /// Returns the zone of this pod, or an empty name if it cannot be read.
    pub async fn read_zone(&self) -> String {
        let Some(spec) = self.last_spec.lock().clone() else {
            tracing::warn!(
                "failed to read the zone of this pod's machine: the StatefulSet is unreadable"
            );
            return String::new();
        };
        let mut attempts = 1..;
        loop {
            match self.fetch_zone(&spec).await {
                Ok(zone) => return zone,
                Err(error)
                    if matches!(error.status(), Some(429 | 500..))
                        && attempts.next() < Some(ATTEMPTS) =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to read the zone of this pod's machine");
                    return String::new();
                }
            }
        }
    }

    async fn fetch_zone(&self, spec: &StatefulSetSpec) -> Result<String, ApiError> {
        let list = self.list_pods(spec).await?;
        let mut pods = list["items"].as_array().into_iter().flatten();
        let machine = pods
            .find(|pod| pod["metadata"]["name"] == *self.pod)
            .and_then(|pod| pod["spec"]["nodeName"].as_str())
            .ok_or_else(|| ApiError::from_message("the pod is not listed with a machine"))?;

        let client = self.client.as_ref().map_err(ApiError::from_message)?;
        let node = client.get(&format!("/api/v1/nodes/{machine}")).await?;
        let zone = node["metadata"]["labels"][ZONE_LABEL].as_str();
        Ok(zone
            .filter(|it| !it.is_empty())
            .unwrap_or(UNLABELLED)
            .to_owned())
    }
}

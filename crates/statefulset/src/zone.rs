//! Reads the pod's zone from its Node object. Kubernetes gives a pod that label only from 1.35 on.

use http_client::api::ApiError;

use super::{StatefulSet, retry_while_overloaded};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The zone of all machines without the label. Nothing says that they fail independently.
const UNLABELLED: &str = "unlabelled";

impl StatefulSet {
    /// Returns the zone of this pod, or an empty name if it cannot be read.
    pub async fn read_zone(&self) -> String {
        (retry_while_overloaded(|| self.fetch_zone()).await).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the zone of this pod's machine");
            String::new()
        })
    }

    async fn fetch_zone(&self) -> Result<String, ApiError> {
        let spec = self.last_spec.lock().clone();
        let spec = spec.ok_or_else(|| ApiError::from_message("the StatefulSet is unreadable"))?;
        let list = self.list_pods(&spec).await?;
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

//! Checks whether the pods of a StatefulSet form a running cluster already.

use http_client::api::ApiError;
use serde_json::Value;

use super::{StatefulSet, retry_while_overloaded};

impl StatefulSet {
    /// Returns the name of another pod that is ready, if there is one.
    pub async fn find_other_ready_pod(&self) -> Result<Option<String>, ApiError> {
        let list_pods = || async { self.list_pods(&self.fetch_statefulset_spec().await?).await };
        let list = retry_while_overloaded(list_pods).await?;
        let pods = list["items"].as_array().into_iter().flatten();
        let mut names = pods
            .filter(|pod| is_ready(pod))
            .filter_map(|pod| pod["metadata"]["name"].as_str());
        let other = names.find(|name| *name != self.pod && self.pod_ordinal(name).is_some());
        Ok(other.map(str::to_owned))
    }
}

/// A pod that is being deleted does not count: it may be left from an earlier release.
fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
        && pod["metadata"]["deletionTimestamp"].is_null()
}

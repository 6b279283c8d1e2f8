//! Checks whether the pods of a StatefulSet form a running cluster already.

use std::ops::Range;

use http_client::api::ApiError;
use serde_json::Value;

use super::{StatefulSet, retry_while_overloaded};

/// What a pod needs to know before it restores a backup.
#[derive(Clone, Debug)]
pub struct Overview {
    /// The ordinals of the StatefulSet's pods.
    pub ordinals: Range<usize>,
    /// The name of another pod that is ready, if there is one.
    pub other_ready_pod: Option<String>,
}

impl StatefulSet {
    /// Reads the StatefulSet and its pods.
    pub async fn fetch_overview(&self) -> Result<Overview, ApiError> {
        let spec = retry_while_overloaded(|| self.fetch_statefulset_spec()).await?;
        let list = retry_while_overloaded(|| self.list_pods(&spec)).await?;
        let pods = list["items"].as_array().into_iter().flatten();
        let mut names = pods
            .filter(|pod| is_ready(pod))
            .filter_map(|pod| pod["metadata"]["name"].as_str());
        let other = names.find(|name| *name != self.pod && self.pod_ordinal(name).is_some());
        Ok(Overview {
            ordinals: spec.first_ordinal..spec.first_ordinal + spec.replicas,
            other_ready_pod: other.map(str::to_owned),
        })
    }
}

/// A pod that is being deleted does not count: it may be left from an earlier release.
fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
        && pod["metadata"]["deletionTimestamp"].is_null()
}

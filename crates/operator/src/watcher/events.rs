//! Reports rejected Prometheus Operator objects as Kubernetes events, because the owners of the
//! objects look for problems there.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use discovery::kubernetes::{Access, ApiClient};
use http_client::api::{ApiError, percent_encode};
use model::seam::{Clock as _, SystemClock};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::OperatorConfig;
use crate::Kind;

/// How often the Kubernetes events are recreated. They expire, by default after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// The maximum number of characters of the reason in an event's message.
const MAX_REASON_CHARS: usize = 1000;

/// The identity of a Prometheus Operator object in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct ObjectRef {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind.as_str(), self.namespace, self.name)
    }
}

/// The rejected Prometheus Operator objects, each with the reason.
pub(super) type Rejections = BTreeMap<ObjectRef, String>;

/// Maintains a Kubernetes event for each rejected object. Never returns.
pub(super) async fn publish_kubernetes_events_for_rejected_objects(
    rejected: &watch::Sender<Rejections>,
    config: &watch::Sender<Option<OperatorConfig>>,
) -> ! {
    let mut rejected = rejected.subscribe();
    loop {
        let current = rejected.borrow_and_update().clone();
        let config = config.borrow().clone();
        if let Some(config) = config {
            for (object, reason) in &current {
                if let Err(error) = create_kubernetes_event(&config.access, object, reason).await {
                    tracing::warn!(%object, %error, "failed to create a Kubernetes event for a rejected object");
                }
            }
        }
        // Publish the events again when the rejections change or the repeat interval has passed.
        let _ = tokio::time::timeout(REPEAT_INTERVAL, rejected.changed()).await;
    }
}

/// Returns the hash that names the Kubernetes event for a rejected object. It depends on the order
/// of the fields of `object` and of the variants of its kind, but not on their names.
fn kubernetes_event_name_hash(object: &ObjectRef, reason: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((object, reason))
}

async fn create_kubernetes_event(
    access: &Access,
    object: &ObjectRef,
    reason: &str,
) -> Result<bool, ApiError> {
    let ObjectRef {
        kind,
        namespace,
        name,
        uid,
    } = object;
    // Every node computes the same event name, so that only one Kubernetes event is created.
    let hash = kubernetes_event_name_hash(object, reason);
    let now = model::time::format_rfc3339(SystemClock::new().now_ms());

    let event = json!({
        "apiVersion": "v1", "kind": "Event",
        "metadata": {"namespace": namespace, "name": format!("isobar.{hash:016x}")},
        "involvedObject": {"apiVersion": kind.api_resource().0, "kind": kind.as_str(), "namespace": namespace, "name": name, "uid": uid},
        "type": "Warning", "reason": "InvalidConfiguration",
        "message": format!("Isobar rejected this object: {reason:.MAX_REASON_CHARS$}"),
        "source": {"component": "isobar"}, "count": 1, "firstTimestamp": now, "lastTimestamp": now,
    });
    ApiClient::new(access)?
        .create_kubernetes_object(
            &format!("/api/v1/namespaces/{}/events", percent_encode(namespace)),
            &event,
        )
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_name_hash_is_stable() {
        let object = ObjectRef {
            kind: Kind::Probe,
            namespace: "a".into(),
            name: "b".into(),
            uid: "c".into(),
        };
        assert_eq!(
            kubernetes_event_name_hash(&object, "d"),
            5_270_859_359_141_849_314
        );
    }
}

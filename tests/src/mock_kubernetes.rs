//! A mock Kubernetes API server that serves the objects a test adds, mostly pods, and records its
//! requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};
use testkit::mock_http::{
    self, BackgroundServer, TestResponse, http_200_response, http_response, streamed_response,
};

/// How often a watch writes an empty line, so that it ends soon after its client disconnects.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A request that the mock API server received.
#[derive(Clone, Copy, Debug)]
pub struct RecordedRequest {
    /// The time at which the request arrived, in Unix milliseconds.
    pub at_ms: i64,
    /// The process that sent the request, see [`crate::scrape_targets::PID_HEADER_CONFIG`].
    pub process: u32,
}

/// All watch events for the objects of one kind, in order.
type Changes = Vec<(&'static str, Value)>;

#[derive(Default)]
struct State {
    /// The watch events of each kind, keyed by API group, version and plural name, such as
    /// `v1/pods`.
    kinds: BTreeMap<String, Changes>,
    requests: Vec<RecordedRequest>,
    /// The status with which all requests fail, if any.
    error_status: Option<u16>,
    /// Only paths with this text fail.
    failing_paths: &'static str,
}

/// Returns the objects that exist after all `changes`.
fn kubernetes_objects_after_watch_events(changes: &[(&str, Value)]) -> Vec<Value> {
    let key = |object: &Value| {
        let metadata = &object["metadata"];
        format!("{}/{}", metadata["namespace"], metadata["name"])
    };
    let mut objects = BTreeMap::new();
    for (change, object) in changes {
        match *change {
            "DELETED" => drop(objects.remove(&key(object))),
            _ => drop(objects.insert(key(object), object.clone())),
        }
    }
    objects.into_values().collect()
}

/// A mock Kubernetes API server.
#[derive(Clone)]
pub struct MockKubernetes {
    /// The address of the mock API server, `127.0.0.2:PORT`. It is the same for every node, and
    /// differs from the nodes' own loopback address.
    pub address: String,
    state: Arc<(Mutex<State>, Condvar)>,
}

impl MockKubernetes {
    /// Starts the mock Kubernetes API server without any objects.
    ///
    /// # Errors
    /// No port is free.
    pub fn start() -> Result<Self> {
        let mut api = Self {
            address: String::new(),
            state: Arc::default(),
        };
        let handle = api.clone();
        api.address =
            BackgroundServer::start_on_other_host(move |request| handle.respond(request))?.address;
        Ok(api)
    }

    /// Returns the text of a kubeconfig file for this server.
    pub fn kubeconfig(&self) -> String {
        json!({
            "current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [{"name": "a", "cluster": {"server": format!("http://{}", self.address)}}], "users": [{"name": "a", "user": {}}],
        })
        .to_string()
    }

    /// Adds a pod that listens at `address` (`ip:port`).
    ///
    /// # Errors
    /// The address has no port.
    pub fn add_pod(&self, name: &str, address: &str) -> Result<()> {
        let (ip, port) = address.rsplit_once(':').context("a port")?;
        let port: u16 = port.parse()?;
        self.put_object(
            "v1/pods",
            json!({
                "metadata": {"namespace": "shop", "name": name},
                "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": port}]}]},
                "status": {"podIP": ip, "phase": "Running"}
            }),
        );
        Ok(())
    }

    /// Adds an object of a kind (`group/version/plural`), or replaces the object with the same
    /// name.
    pub fn put_object(&self, kind: &str, object: Value) {
        self.record_watch_event(kind, "MODIFIED", object);
    }

    /// Deletes a Kubernetes object, and sends a `DELETED` event to the watches of its kind.
    pub fn delete_object(&self, kind: &str, namespace: &str, name: &str) {
        self.record_watch_event(
            kind,
            "DELETED",
            json!({"metadata": {"namespace": namespace, "name": name}}),
        );
    }

    fn record_watch_event(&self, kind: &str, change: &'static str, mut object: Value) {
        let mut state = self.state.0.lock();
        let changes = state.kinds.entry(kind.to_owned()).or_default();
        object["metadata"]["resourceVersion"] = (changes.len() + 1).to_string().into();
        changes.push((change, object));
        self.state.1.notify_all();
    }

    /// Returns the current objects of a kind.
    pub fn objects_of_kind(&self, kind: &str) -> Vec<Value> {
        self.state
            .0
            .lock()
            .kinds
            .get(kind)
            .map(|changes| kubernetes_objects_after_watch_events(changes))
            .unwrap_or_default()
    }

    /// Makes all further requests fail with `status`, or with `None` succeed again.
    pub fn fail_requests(&self, status: Option<u16>) {
        self.fail_requests_for("", status);
    }

    /// Like [`Self::fail_requests`], but only for the paths that contain `part`.
    pub fn fail_requests_for(&self, part: &'static str, status: Option<u16>) {
        let mut state = self.state.0.lock();
        (state.error_status, state.failing_paths) = (status, part);
    }

    /// Returns all requests that the mock API server has received so far.
    pub fn recorded_requests(&self) -> Vec<RecordedRequest> {
        self.state.0.lock().requests.clone()
    }

    fn respond(&self, request: &mock_http::RecordedRequest) -> Result<TestResponse> {
        let process = crate::scrape_targets::sender_pid(request)?;
        self.state.0.lock().requests.push(RecordedRequest {
            at_ms: SystemClock::new().now_ms(),
            process,
        });

        let state = self.state.0.lock();
        if let Some(status) = state.error_status
            && request.path().contains(state.failing_paths)
        {
            return Ok(http_response(status, &[], ""));
        }
        drop(state);

        let mut parts: Vec<&str> = request.path().split('/').skip(2).collect();
        // Ignore the namespace in a path such as `v1/namespaces/NAMESPACE/secrets/NAME`.
        if let Some(position) = parts.windows(2).position(|pair| pair[0] == "namespaces") {
            parts.drain(position..position + 2);
        }

        if request.method == "POST" {
            let object: Value = serde_json::from_slice(&request.body)?;
            let kind = parts.join("/");
            let exists = self
                .objects_of_kind(&kind)
                .iter()
                .any(|other| other["metadata"]["name"] == object["metadata"]["name"]);
            if !exists {
                self.put_object(&kind, object);
            }
            return Ok(http_response(if exists { 409 } else { 201 }, &[], ""));
        }

        if request.query_parameter("watch") == Some("true") {
            let version = request.query_parameter("resourceVersion");
            return Ok(self
                .clone()
                .watch(parts.join("/"), version.context("a version")?.parse()?));
        }

        Ok(match self.find_resource(&parts) {
            Some(resource) => http_200_response("application/json", resource.to_string()),
            None => {
                // Like the real server, it names the object only if the path leads to one.
                let details = match parts[..] {
                    ["v1", kind, name] | [_, _, kind, name] => json!({"name": name, "kind": kind}),
                    _ => json!({}),
                };
                let status = json!({
                    "kind": "Status", "apiVersion": "v1", "status": "Failure",
                    "reason": "NotFound", "details": details, "code": 404,
                });
                http_response(404, &[], status.to_string())
            }
        })
    }

    /// Returns the resource at a path: a list of objects, a single object, or the kinds of an API
    /// group.
    fn find_resource(&self, parts: &[&str]) -> Option<Value> {
        let state = self.state.0.lock();
        let path = parts.join("/");
        let list_kind = |kind: &str| {
            state.kinds.get(kind).map(|changes| {
                (
                    kubernetes_objects_after_watch_events(changes),
                    changes.len(),
                )
            })
        };
        if let Some((items, version)) =
            list_kind(&path).or_else(|| (path == "v1/pods").then(Default::default))
        {
            return Some(
                json!({"metadata": {"resourceVersion": version.to_string()}, "items": items}),
            );
        }

        let names = state
            .kinds
            .keys()
            .filter_map(|kind| kind.strip_prefix(&path)?.strip_prefix('/'));
        let names: Vec<Value> = names.map(|name| json!({"name": name})).collect();
        if !names.is_empty() {
            return Some(json!({"resources": names}));
        }

        let (name, kind) = parts.split_last()?;
        list_kind(&kind.join("/"))?
            .0
            .into_iter()
            .find(|object| object["metadata"]["name"] == *name)
    }

    /// Streams the watch events of a kind, skipping the first `sent` events, until the client
    /// disconnects.
    fn watch(self, kind: String, mut sent: usize) -> TestResponse {
        let next_events = move || {
            let mut state = self.state.0.lock();
            if state.kinds.get(&kind).map_or(0, Vec::len) == sent {
                self.state.1.wait_for(&mut state, HEARTBEAT_INTERVAL);
            }

            let mut lines = String::new();
            for (change, object) in state.kinds.get(&kind).into_iter().flatten().skip(sent) {
                lines += &format!("{}\n", json!({"type": change, "object": object}));
                sent += 1;
            }
            lines + "\n"
        };
        streamed_response("application/json", std::iter::repeat_with(next_events))
    }
}

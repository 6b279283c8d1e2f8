//! A mock API server: stores versioned objects, lists them in pages, sends changes to watches, and
//! expires old versions on demand. It follows the API's documentation.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::StreamBody;
use http_body_util::combinators::BoxBody;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::mock_http::{MockServer, RecordedRequest, TestResponse, http_200_response};
use tokio::sync::{mpsc, watch};

/// A mock Kubernetes API server and its objects.
pub(super) struct MockApiServer {
    pub(super) server: MockServer,
    state: Arc<Mutex<State>>,
    /// Incremented on every state change, to wake up the open watches.
    events: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    version: u64,
    /// The stored objects, keyed by the API path of their kind and then by `namespace/name`.
    objects: BTreeMap<String, BTreeMap<String, Value>>,
    /// The event log: version, path of the kind, event type and object.
    log: Vec<(u64, String, &'static str, Value)>,
    /// The oldest resource version that has not expired.
    oldest_version: u64,
    /// Incremented to close all watches that are open.
    watch_generation: u64,
    /// The maximum number of objects in a page.
    page_size: usize,
    /// If set, every request fails with this status.
    reject_all_status: Option<u16>,
    /// A text and an HTTP status: requests whose URI contains the text fail with the status.
    reject_rule: Option<(String, u16)>,
    /// A resource version and a response body: watches that start from this version get only this
    /// body.
    fixed_watch_response: Option<(u64, &'static str)>,
}

impl MockApiServer {
    pub(super) async fn start() -> Self {
        let state = Arc::new(Mutex::new(State {
            version: 10,
            page_size: 500,
            ..State::default()
        }));
        let events = watch::Sender::new(0);
        let server_state = Arc::clone(&state);
        let server_events = events.clone();
        let server = MockServer::start(move |request| {
            handle_mock_kubernetes_api_request(&server_state, &server_events, request)
        })
        .await;
        Self {
            server,
            state,
            events,
        }
    }

    fn update_state_and_wake_watches(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.events.send_modify(|count| *count += 1);
    }

    /// Creates or replaces an object of the kind at `path` (`/api/v1/pods`).
    pub(super) fn put_object(&self, path: &str, object: Value) {
        self.update_state_and_wake_watches(|state| {
            state.version += 1;
            let mut object = object;
            object["metadata"]["resourceVersion"] = json!(state.version.to_string());
            let objects = state.objects.entry(path.to_owned()).or_default();
            let previous = objects.insert(
                namespaced_name_of_kubernetes_object(&object),
                object.clone(),
            );
            let event = if previous.is_some() {
                "MODIFIED"
            } else {
                "ADDED"
            };
            state
                .log
                .push((state.version, path.to_owned(), event, object));
        });
    }

    /// Deletes the object with the key `name` (`namespace/name`) from the kind at `path`.
    pub(super) fn delete_object(&self, path: &str, name: &str) {
        self.update_state_and_wake_watches(|state| {
            state.version += 1;
            let mut object = state.objects.get_mut(path).unwrap().remove(name).unwrap();
            object["metadata"]["resourceVersion"] = json!(state.version.to_string());
            state
                .log
                .push((state.version, path.to_owned(), "DELETED", object));
        });
    }

    /// Expires all versions so far, as an API server does after a few minutes, and closes all
    /// watches.
    pub(super) fn expire_all_resource_versions(&self) {
        self.update_state_and_wake_watches(|state| {
            state.log.clear();
            state.version += 1;
            state.oldest_version = state.version;
            state.watch_generation += 1;
        });
    }

    /// Closes all open watch streams.
    pub(super) fn close_watches(&self) {
        self.update_state_and_wake_watches(|state| state.watch_generation += 1);
    }

    /// Rejects every request with `status`. `None` restores normal responses.
    pub(super) fn reject_all_requests_with_status(&self, status: Option<u16>) {
        self.update_state_and_wake_watches(|state| state.reject_all_status = status);
    }

    /// Rejects requests whose URI contains the rule's text with the rule's status. `None` removes
    /// the rule.
    pub(super) fn reject_requests_matching_uri(&self, rule: Option<(&str, u16)>) {
        self.update_state_and_wake_watches(|state| {
            state.reject_rule = rule.map(|(text, status)| (text.to_owned(), status))
        });
    }

    /// Makes watches that start from the current resource version get only `body` as their
    /// response.
    pub(super) fn set_fixed_watch_response(&self, body: &'static str) {
        self.update_state_and_wake_watches(|state| {
            state.fixed_watch_response = Some((state.version, body))
        });
    }

    /// Sets the maximum number of objects in a page.
    pub(super) fn set_page_size(&self, page_size: usize) {
        self.update_state_and_wake_watches(|state| state.page_size = page_size);
    }
}

fn namespaced_name_of_kubernetes_object(object: &Value) -> String {
    let part = |name: &str| object["metadata"][name].as_str().unwrap_or("").to_owned();
    format!("{}/{}", part("namespace"), part("name"))
}

fn error_response(code: u16, reason: &str) -> TestResponse {
    let status = json!({"kind": "Status", "status": "Failure", "reason": reason, "message": reason, "code": code});
    let mut response = http_200_response("application/json", status.to_string());
    *response.status_mut() = StatusCode::from_u16(code).unwrap();
    response
}

fn handle_mock_kubernetes_api_request(
    state: &Arc<Mutex<State>>,
    events: &watch::Sender<u64>,
    request: &RecordedRequest,
) -> TestResponse {
    let (path, query) = request.uri.split_once('?').unwrap_or((&request.uri, ""));
    let query: BTreeMap<&str, String> = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (name, value.replace("%3D", "=").replace("%2C", ",")))
        .collect();
    let (kind, namespace) = match path
        .split_once("/namespaces/")
        .and_then(|(a, b)| Some((a, b.split_once('/')?)))
    {
        Some((root, (namespace, plural))) => {
            (format!("{root}/{plural}"), Some(namespace.to_owned()))
        }
        None => (path.to_owned(), None),
    };

    let labels = query.get("labelSelector").cloned().unwrap_or_default();
    let is_selected = move |object: &Value| {
        let has_label = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap();
            object["metadata"]["labels"][name] == value
        };
        namespace
            .as_ref()
            .is_none_or(|namespace| object["metadata"]["namespace"] == **namespace)
            && labels
                .split(',')
                .filter(|pair| !pair.is_empty())
                .all(has_label)
    };

    let locked = state.lock();
    if let Some(status) = locked.reject_all_status {
        return error_response(status, "TooManyRequests");
    }
    if let Some((_, status)) = locked
        .reject_rule
        .as_ref()
        .filter(|(text, _)| request.uri.contains(text))
    {
        return error_response(*status, "Rejected");
    }
    if path == "/apis/example.com/v1" {
        return http_200_response("application/json", r#"{"resources": [{"name": "things"}]}"#);
    }

    if query.contains_key("watch") {
        let from: u64 = query["resourceVersion"].parse().unwrap();
        if let Some((_, body)) = locked
            .fixed_watch_response
            .filter(|(version, _)| *version == from)
        {
            return http_200_response("application/json", body);
        }
        let generation = locked.watch_generation;
        if from < locked.oldest_version {
            return error_response(410, "Expired");
        }
        drop(locked);
        return stream_kubernetes_watch_events(
            Arc::clone(state),
            events.subscribe(),
            (kind, from, generation),
            is_selected,
        );
    }

    let objects = locked
        .objects
        .get(&kind)
        .into_iter()
        .flat_map(BTreeMap::values);
    let objects: Vec<&Value> = objects.filter(|object| is_selected(object)).collect();
    // A continue token is `version:offset`, and is valid until that version expires.
    let next = query.get("continue").map(|next| next.replace("%3A", ":"));
    let (version, from): (u64, usize) = match next.as_deref().and_then(|next| next.split_once(':'))
    {
        Some((version, from)) => (version.parse().unwrap(), from.parse().unwrap()),
        None => (locked.version, 0),
    };
    if version < locked.oldest_version {
        return error_response(410, "Expired");
    }

    let limit = query.get("limit").map_or(usize::MAX, |limit| {
        limit.parse::<usize>().unwrap().min(locked.page_size)
    });
    let end = from.saturating_add(limit).min(objects.len());
    let mut metadata = json!({"resourceVersion": version.to_string()});
    if end < objects.len() {
        metadata["continue"] = json!(format!("{version}:{end}"));
    }
    http_200_response(
        "application/json",
        json!({"metadata": metadata, "items": objects[from..end]}).to_string(),
    )
}

/// Returns a streaming response with the changes after version `from`. Each batch of changes ends
/// with a bookmark.
fn stream_kubernetes_watch_events(
    state: Arc<Mutex<State>>,
    mut events: watch::Receiver<u64>,
    (kind, mut from, generation): (String, u64, u64),
    is_selected: impl Fn(&Value) -> bool + Send + Sync + 'static,
) -> TestResponse {
    let (lines, mut receiver) = mpsc::channel::<Bytes>(16);
    events.mark_changed();

    // The task ends when the server stops, the watch is closed, or the client disconnects.
    tokio::spawn(async move {
        while events.changed().await.is_ok() {
            let mut text = String::new();
            {
                let locked = state.lock();
                if locked.watch_generation != generation {
                    return;
                }
                let new_events = locked
                    .log
                    .iter()
                    .filter(|(version, path, ..)| *version > from && *path == kind);
                for (_, _, event, object) in new_events.filter(|(.., object)| is_selected(object)) {
                    text.push_str(&format!("{}\n", json!({"type": event, "object": object})));
                }
                from = locked.version;
                let bookmark = json!({"metadata": {"resourceVersion": from.to_string()}});
                text.push_str(&format!(
                    "{}\n",
                    json!({"type": "BOOKMARK", "object": bookmark})
                ));
            }
            if lines.send(text.into()).await.is_err() {
                return;
            }
        }
    });

    let frames = futures::stream::poll_fn(move |context| {
        receiver
            .poll_recv(context)
            .map(|bytes| bytes.map(|bytes| Ok::<_, !>(http_body::Frame::data(bytes))))
    });
    let mut response =
        http_200_response("application/json", "").map(|_| BoxBody::new(StreamBody::new(frames)));
    response.headers_mut().remove("content-length");
    response
}

//! A mock API server: stores versioned objects, lists them in pages, sends changes to watches, and expires old versions on
//! demand. It follows the API's documentation.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::StreamBody;
use http_body_util::combinators::BoxBody;
use http_client::test_server::{RecordedRequest, Server, TestResponse, answer};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

/// A server with its objects.
pub(super) struct Mock {
    pub(super) server: Server,
    state: Arc<Mutex<State>>,
    /// Counts events, and closed watches.
    events: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    version: u64,
    /// Objects by path of their kind, then by `namespace/name`.
    objects: BTreeMap<String, BTreeMap<String, Value>>,
    /// What has happened: version, path of the kind, event, object.
    log: Vec<(u64, String, &'static str, Value)>,
    /// Versions before this one are forgotten.
    oldest: u64,
    /// Watches begun before this one end.
    closed: u64,
    /// Objects in a page at most.
    page: usize,
    /// What requests are refused with.
    refuse: Option<u16>,
    /// Requests whose URI contains the text get the status.
    rejected: Option<(String, u16)>,
    /// Watches from this version get only this body.
    stuck: Option<(u64, &'static str)>,
}

impl Mock {
    pub(super) async fn start() -> Self {
        let state = Arc::new(Mutex::new(State { version: 10, page: 500, ..State::default() }));
        let events = watch::Sender::new(0);
        let (known, told) = (Arc::clone(&state), events.clone());
        let server = Server::start(move |asked| respond(&known, &told, asked)).await;
        Self { server, state, events }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.events.send_modify(|count| *count += 1);
    }

    /// Creates or replaces an object of the kind at `path` (`/api/v1/pods`).
    pub(super) fn put(&self, path: &str, object: Value) {
        self.change(|state| {
            state.version += 1;
            let mut object = object;
            object["metadata"]["resourceVersion"] = json!(state.version.to_string());
            let objects = state.objects.entry(path.to_owned()).or_default();
            let known = objects.insert(name_of(&object), object.clone());
            let event = if known.is_some() { "MODIFIED" } else { "ADDED" };
            state.log.push((state.version, path.to_owned(), event, object));
        });
    }

    /// Deletes `namespace/name`.
    pub(super) fn delete(&self, path: &str, name: &str) {
        self.change(|state| {
            state.version += 1;
            let mut object = state.objects.get_mut(path).unwrap().remove(name).unwrap();
            object["metadata"]["resourceVersion"] = json!(state.version.to_string());
            state.log.push((state.version, path.to_owned(), "DELETED", object));
        });
    }

    /// Forgets what has happened so far, as a server does after some minutes, and ends all watches.
    pub(super) fn forget(&self) {
        self.change(|state| {
            state.log.clear();
            state.version += 1;
            state.oldest = state.version;
            state.closed += 1;
        });
    }

    /// Ends all watches.
    pub(super) fn close(&self) {
        self.change(|state| state.closed += 1);
    }

    /// Answers every request with `status`, or as usual again.
    pub(super) fn refuse(&self, status: Option<u16>) {
        self.change(|state| state.refuse = status);
    }

    /// Rejects requests whose URI contains a text with a status, or none again.
    pub(super) fn reject(&self, rule: Option<(&str, u16)>) {
        self.change(|state| state.rejected = rule.map(|(text, status)| (text.to_owned(), status)));
    }

    /// Makes watches from the current version get only `body`.
    pub(super) fn block_version(&self, body: &'static str) {
        self.change(|state| state.stuck = Some((state.version, body)));
    }

    /// Gives at most so many objects at a time.
    pub(super) fn page(&self, page: usize) {
        self.change(|state| state.page = page);
    }
}

fn name_of(object: &Value) -> String {
    let part = |name: &str| object["metadata"][name].as_str().unwrap_or("").to_owned();
    format!("{}/{}", part("namespace"), part("name"))
}

fn refusal(code: u16, reason: &str) -> TestResponse {
    let status =
        json!({"kind": "Status", "status": "Failure", "reason": reason, "message": reason, "code": code});
    let mut refusal = answer("application/json", status.to_string());
    *refusal.status_mut() = StatusCode::from_u16(code).unwrap();
    refusal
}

fn respond(state: &Arc<Mutex<State>>, events: &watch::Sender<u64>, asked: &RecordedRequest) -> TestResponse {
    let (path, query) = asked.uri.split_once('?').unwrap_or((&asked.uri, ""));
    let query: BTreeMap<&str, String> = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (name, value.replace("%3D", "=").replace("%2C", ",")))
        .collect();
    let (kind, namespace) =
        match path.split_once("/namespaces/").and_then(|(a, b)| Some((a, b.split_once('/')?))) {
            Some((root, (namespace, plural))) => (format!("{root}/{plural}"), Some(namespace.to_owned())),
            None => (path.to_owned(), None),
        };
    let labels = query.get("labelSelector").cloned().unwrap_or_default();
    let wanted = move |object: &Value| {
        let is_there = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap();
            object["metadata"]["labels"][name] == value
        };
        namespace.as_ref().is_none_or(|namespace| object["metadata"]["namespace"] == **namespace)
            && labels.split(',').filter(|pair| !pair.is_empty()).all(is_there)
    };
    let known = state.lock();
    if let Some(status) = known.refuse {
        return refusal(status, "TooManyRequests");
    }
    if let Some((_, status)) = known.rejected.as_ref().filter(|(text, _)| asked.uri.contains(text)) {
        return refusal(*status, "Rejected");
    }
    if path == "/apis/example.com/v1" {
        return answer("application/json", r#"{"resources": [{"name": "things"}]}"#);
    }
    if query.contains_key("watch") {
        let from: u64 = query["resourceVersion"].parse().unwrap();
        if let Some((_, body)) = known.stuck.filter(|(version, _)| *version == from) {
            return answer("application/json", body);
        }
        let closed = known.closed;
        if from < known.oldest {
            return refusal(410, "Expired");
        }
        drop(known);
        return watched(Arc::clone(state), events.subscribe(), (kind, from, closed), wanted);
    }
    let objects = known.objects.get(&kind).into_iter().flat_map(BTreeMap::values);
    let objects: Vec<&Value> = objects.filter(|object| wanted(object)).collect();
    // A page continues at `version:place`, for as long as that version is known.
    let next = query.get("continue").map(|next| next.replace("%3A", ":"));
    let (version, from): (u64, usize) = match next.as_deref().and_then(|next| next.split_once(':')) {
        Some((version, from)) => (version.parse().unwrap(), from.parse().unwrap()),
        None => (known.version, 0),
    };
    if version < known.oldest {
        return refusal(410, "Expired");
    }
    let limit =
        query.get("limit").map_or(usize::MAX, |limit| limit.parse::<usize>().unwrap().min(known.page));
    let end = from.saturating_add(limit).min(objects.len());
    let mut metadata = json!({"resourceVersion": version.to_string()});
    if end < objects.len() {
        metadata["continue"] = json!(format!("{version}:{end}"));
    }
    answer("application/json", json!({"metadata": metadata, "items": objects[from..end]}).to_string())
}

/// A body that tells of changes after version `from`, and of the version itself where nothing else happened.
fn watched(
    state: Arc<Mutex<State>>,
    mut events: watch::Receiver<u64>,
    (kind, mut from, closed): (String, u64, u64),
    wanted: impl Fn(&Value) -> bool + Send + Sync + 'static,
) -> TestResponse {
    let (lines, mut written) = mpsc::channel::<Bytes>(16);
    events.mark_changed();
    // It ends with the server, with the watch, or when nobody listens any more.
    tokio::spawn(async move {
        while events.changed().await.is_ok() {
            let mut text = String::new();
            {
                let known = state.lock();
                if known.closed != closed {
                    return;
                }
                let news = known.log.iter().filter(|(version, of, ..)| *version > from && *of == kind);
                for (_, _, event, object) in news.filter(|(.., object)| wanted(object)) {
                    text.push_str(&format!("{}\n", json!({"type": event, "object": object})));
                }
                from = known.version;
                let bookmark = json!({"metadata": {"resourceVersion": from.to_string()}});
                text.push_str(&format!("{}\n", json!({"type": "BOOKMARK", "object": bookmark})));
            }
            if lines.send(text.into()).await.is_err() {
                return;
            }
        }
    });
    let frames = futures::stream::poll_fn(move |context| {
        written
            .poll_recv(context)
            .map(|bytes| bytes.map(|bytes| Ok::<_, Infallible>(http_body::Frame::data(bytes))))
    });
    let mut head = answer("application/json", "").map(|_| BoxBody::new(StreamBody::new(frames)));
    head.headers_mut().remove("content-length");
    head
}

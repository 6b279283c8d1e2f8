//! A mock Kubernetes API server that serves the objects a test adds, mostly pods, and records its
//! requests.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};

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
        let listener = TcpListener::bind("127.0.0.2:0")?;
        let server = Self {
            address: listener.local_addr()?.to_string(),
            state: Arc::default(),
        };
        let handle = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let handle = handle.clone();
                // The thread ends when the client disconnects.
                std::thread::spawn(move || handle.serve_connection(stream));
            }
        });
        Ok(server)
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

    /// Returns all requests that the mock API server has received so far.
    pub fn recorded_requests(&self) -> Vec<RecordedRequest> {
        self.state.0.lock().requests.clone()
    }

    fn serve_connection(&self, mut stream: TcpStream) -> Result<()> {
        let mut reader = BufReader::new(stream.try_clone()?);
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line)? == 0 {
                return Ok(());
            }

            let mut process = 0;
            let mut length = 0;
            loop {
                let mut header = String::new();
                reader.read_line(&mut header)?;
                let Some((name, value)) = header.trim().split_once(':') else {
                    break;
                };
                if name.eq_ignore_ascii_case("x-process") {
                    process = value.split_whitespace().next().context("an id")?.parse()?;
                } else if name.eq_ignore_ascii_case("content-length") {
                    length = value.trim().parse()?;
                }
            }
            self.state.0.lock().requests.push(RecordedRequest {
                at_ms: SystemClock::new().now_ms(),
                process,
            });

            let path = line.split([' ', '?']).nth(1).context("a path")?;
            let mut parts: Vec<&str> = path.split('/').skip(2).collect();
            if parts.contains(&"namespaces") {
                // Ignore the namespace in a path such as `v1/namespaces/NAMESPACE/secrets/NAME`.
                let position = parts
                    .iter()
                    .position(|part| *part == "namespaces")
                    .context("a namespace")?;
                parts.drain(position..position + 2);
            }

            if line.starts_with("POST ") {
                let object: Value = serde_json::from_reader((&mut reader).take(length))?;
                let kind = parts.join("/");
                let exists = self
                    .objects_of_kind(&kind)
                    .iter()
                    .any(|other| other["metadata"]["name"] == object["metadata"]["name"]);
                if !exists {
                    self.put_object(&kind, object);
                }
                write!(
                    stream,
                    "HTTP/1.1 {}\r\ncontent-length: 0\r\n\r\n",
                    if exists {
                        "409 Conflict"
                    } else {
                        "201 Created"
                    }
                )?;
                continue;
            }

            if line.contains("watch=true") {
                let resource_version = line.split_once("resourceVersion=").context("a version")?.1;
                let resource_version = resource_version
                    .split(['&', ' '])
                    .next()
                    .context("a version")?
                    .parse()?;
                return self.serve_watch(&mut stream, &parts.join("/"), resource_version);
            }

            let Some(resource) = self.find_resource(&parts) else {
                write!(
                    stream,
                    "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n"
                )?;
                continue;
            };
            let body = resource.to_string();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )?;
        }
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
    fn serve_watch(&self, stream: &mut TcpStream, kind: &str, mut sent: usize) -> Result<()> {
        write!(
            stream,
            "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n"
        )?;
        loop {
            let new_changes = {
                let mut state = self.state.0.lock();
                let count = |state: &State| state.kinds.get(kind).map_or(0, Vec::len);
                if count(&state) == sent {
                    self.state.1.wait_for(&mut state, HEARTBEAT_INTERVAL);
                }
                state
                    .kinds
                    .get(kind)
                    .map(|changes| changes[sent..].to_vec())
                    .unwrap_or_default()
            };

            sent += new_changes.len();
            for (change, object) in new_changes {
                writeln!(stream, "{}", json!({"type": change, "object": object}))?;
            }
            writeln!(stream)?;
        }
    }
}

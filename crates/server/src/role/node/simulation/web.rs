//! HTTP in memory: the connections that nodes open to each other's API and to a mock receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use api::{ClientAddress, ListenAddress};
use axum::Router;
use axum::body::{Body, Bytes};
use http::{HeaderMap, Request, Response, Uri};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tower::ServiceExt as _;

use super::cluster::now;
use super::note;

/// The host that accepts and records every request.
const RECEIVER: &str = "receiver";
/// The address from which every node connects.
const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// A request to the receiver.
#[derive(Clone, Debug)]
pub(super) struct Received {
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Value,
}

struct Web {
    /// The runtime and the API of each node that runs.
    servers: BTreeMap<String, (Handle, Router)>,
    /// The node whose tasks are running.
    caller: String,
    /// The clients and servers between which nothing passes.
    partitions: BTreeSet<(String, String)>,
    received: Vec<Received>,
}

static WEB: Mutex<Web> = Mutex::new(Web {
    servers: BTreeMap::new(),
    caller: String::new(),
    partitions: BTreeSet::new(),
    received: Vec::new(),
});

/// Serves `router` as `host`, on the current runtime.
pub(super) fn listen(host: &str, router: Router) {
    http_client::in_memory::replace_network(dial);
    (WEB.lock().servers).insert(host.to_owned(), (Handle::current(), router));
}

pub(super) fn close(host: &str) {
    WEB.lock().servers.remove(host);
}

pub(super) fn set_caller(host: &str) {
    host.clone_into(&mut WEB.lock().caller);
}

/// Holds the requests and responses between two hosts, or lets them pass again.
pub(super) fn set_partitioned(a: &str, b: &str, is_partitioned: bool) {
    let partitions = &mut WEB.lock().partitions;
    for link in [(a.to_owned(), b.to_owned()), (b.to_owned(), a.to_owned())] {
        match is_partitioned {
            true => partitions.insert(link),
            false => partitions.remove(&link),
        };
    }
}

/// Returns the requests that the receiver has got at `path`.
pub(super) fn received_at(path: &str) -> Vec<Received> {
    let web = WEB.lock();
    Vec::from_iter(web.received.iter().filter(|it| it.path == path).cloned())
}

/// Returns the API of `host`, if it runs.
pub(super) fn server(host: &str) -> Option<(Handle, Router)> {
    WEB.lock().servers.get(host).cloned()
}

/// Handles a request as the listener of a node would.
pub(super) async fn handle(
    router: Router,
    client: IpAddr,
    mut request: Request<Body>,
) -> Response<Body> {
    let extensions = request.extensions_mut();
    extensions.insert(ClientAddress((client, 50_000).into()));
    extensions.insert(ListenAddress((Ipv4Addr::UNSPECIFIED, 9090).into()));
    let Ok(response) = router.oneshot(request).await;
    response
}

async fn record(uri: Uri, headers: HeaderMap, body: Bytes) {
    let body = serde_json::from_slice(&body).unwrap_or_default();
    note(now(), format!("{RECEIVER}{uri}: {body}"));
    WEB.lock().received.push(Received {
        path: uri.path().to_owned(),
        headers,
        body,
    });
}

async fn wait_for_link(link: &(String, String)) {
    while WEB.lock().partitions.contains(link) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn dial(host: &str) -> io::Result<DuplexStream> {
    let (runtime, router) = match host {
        RECEIVER => (Handle::current(), Router::new().fallback(record)),
        _ => server(host).ok_or(io::ErrorKind::ConnectionRefused)?,
    };
    let link = (WEB.lock().caller.clone(), host.to_owned());
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (router, link) = (router.clone(), link.clone());
        async move {
            wait_for_link(&link).await;
            let response = handle(router, NODE_ADDRESS.into(), request.map(Body::new)).await;
            wait_for_link(&link).await;
            io::Result::Ok(response)
        }
    });
    let (client, server) = tokio::io::duplex(1 << 20);
    runtime.spawn(async move {
        let builder = auto::Builder::new(TokioExecutor::new());
        // The client sees how the connection ends.
        let _ = (builder.serve_connection(TokioIo::new(server), service)).await;
    });
    Ok(client)
}

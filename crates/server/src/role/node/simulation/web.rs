//! HTTP in memory: the connections that nodes open to each other's API and to a mock receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use api::{ApiState, ClientAddress, ListenAddress};
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use model::seam::BoxFuture;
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

type Body = UnsyncBoxBody<Bytes, io::Error>;
/// Responds to a request from a client address.
pub(super) type Handler =
    Arc<dyn Fn(IpAddr, Request<Bytes>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// A request to the receiver.
#[derive(Clone, Debug)]
pub(super) struct Received {
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Value,
}

struct Web {
    /// The runtime and the API of each node that runs.
    servers: BTreeMap<String, (Handle, Handler)>,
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

/// Serves the API as `host`, on the current runtime.
pub(super) fn listen(host: &str, state: ApiState) {
    http_client::in_memory::replace_network(dial);
    let router = api::build_router(state);
    let handler: Handler = Arc::new(move |client, mut request| {
        let extensions = request.extensions_mut();
        extensions.insert(ClientAddress((client, 50_000).into()));
        extensions.insert(ListenAddress((Ipv4Addr::UNSPECIFIED, 9090).into()));
        let response = router.clone().oneshot(request.map(Full::new));
        Box::pin(async {
            let Ok(response) = response.await;
            response.map(|body| body.map_err(io::Error::other).boxed_unsync())
        })
    });
    (WEB.lock().servers).insert(host.to_owned(), (Handle::current(), handler));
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
pub(super) fn server(host: &str) -> Option<(Handle, Handler)> {
    WEB.lock().servers.get(host).cloned()
}

fn record(_: IpAddr, request: Request<Bytes>) -> BoxFuture<'static, Response<Body>> {
    let (head, body) = request.into_parts();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    note(now(), format!("{RECEIVER}{}: {body}", head.uri));
    WEB.lock().received.push(Received {
        path: head.uri.path().to_owned(),
        headers: head.headers,
        body,
    });
    Box::pin(std::future::ready(Response::default()))
}

async fn wait_for_link(link: &(String, String)) {
    while WEB.lock().partitions.contains(link) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn dial(host: &str) -> io::Result<DuplexStream> {
    let (runtime, handler) = match host {
        RECEIVER => (Handle::current(), Arc::new(record) as Handler),
        _ => server(host).ok_or(io::ErrorKind::ConnectionRefused)?,
    };
    let link = (WEB.lock().caller.clone(), host.to_owned());
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (handler, link) = (Arc::clone(&handler), link.clone());
        async move {
            wait_for_link(&link).await;
            let (head, body) = request.into_parts();
            let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
            let response = handler(NODE_ADDRESS.into(), Request::from_parts(head, body)).await;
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

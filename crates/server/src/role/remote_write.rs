//! Remote write: the configured endpoints and the transport to them.
//!
//! `crates/remote` handles batching and retries; this module connects it to the HTTP client.

mod peers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use config::RemoteWrite;
use config::flags::ServeFlags;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_client::{OutboundRequest, Redactor, RequestClient, Secret};
use model::TenantId;
use model::seam::{BoxFuture, Clock, SampleSink};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use remote::{Destination, EndpointResponse, Forwarder, Limits, RemoteWriter, Request, Tap};
use replication::Replication;

/// Bytes of an answer's body that are read: as many as upstream shows.
const ANSWER_LIMIT: usize = 1024;

/// The receivers of this node.
pub(super) struct RemoteWriteRole {
    remote: Arc<RemoteWriter>,
    clock: Arc<dyn Clock>,
    /// The way to each, with what it was made from: a reload that changes neither keeps connections and queue.
    ways: Mutex<Vec<(RemoteWrite, Arc<Way>)>>,
}

/// Receivers that are checked; nothing of them is in force yet.
pub(super) struct PreparedEndpoints(Vec<(RemoteWrite, Arc<Way>)>);

impl RemoteWriteRole {
    /// Nobody gets anything yet. What waits is kept in `dir`. An agent has no `cluster`.
    pub(super) fn new(
        flags: &ServeFlags,
        (dir, cluster): (PathBuf, Option<&Arc<Replication>>),
        clock: &Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        http_client::auth::register_metrics(registry);
        let alone = cluster.is_none();
        let limits = Limits { dir, max_bytes: flags.queue_size.0, max_age: flags.queue_age.0, alone };
        let others = cluster.map(|cluster| Arc::new(peers::Cluster::new(cluster)) as _);
        // Nodes compare the times at which they received samples.
        let time = cluster.map_or_else(|| Arc::clone(clock), |cluster| cluster.agreed_clock());
        let remote = RemoteWriter::new(limits, others, time, registry);
        if let Some(cluster) = cluster {
            peers::serve(&cluster.duties(), &remote);
        }
        Self { remote, clock: Arc::clone(clock), ways: Mutex::default() }
    }

    /// Has everything that is written to `store` sent on, as far as it is of `tenant`. Without a store it is only sent.
    pub(super) fn tap(&self, store: Option<Arc<dyn SampleSink>>, tenant: TenantId) -> Arc<dyn SampleSink> {
        Arc::new(Tap::new(Arc::clone(&self.remote), store, tenant))
    }

    /// Has what is written to it sent on, and not stored.
    pub(super) fn forwarder(&self) -> Arc<dyn SampleSink> {
        Arc::new(Forwarder(Arc::clone(&self.remote)))
    }

    /// Makes the ways to receivers. Fails on headers that cannot be sent. Blocks.
    pub(super) fn prepare(&self, all: &[RemoteWrite]) -> Result<PreparedEndpoints, String> {
        let present = self.ways.lock().clone();
        let way = |to: &RemoteWrite| -> Result<(RemoteWrite, Arc<Way>), String> {
            let way = match present.iter().find(|(known, _)| known == to) {
                Some((_, way)) => Arc::clone(way),
                None => {
                    let way = Way::new(to, &self.clock);
                    Arc::new(way.map_err(|error| format!("remote_write to {}: {error}", to.settings.url))?)
                }
            };
            Ok((to.clone(), way))
        };
        all.iter().map(way).collect::<Result<_, String>>().map(PreparedEndpoints)
    }

    /// Makes them the ones that get everything from now on.
    pub(super) async fn apply(&self, PreparedEndpoints(ways): PreparedEndpoints) -> Result<(), String> {
        let to = |(to, way): &(RemoteWrite, Arc<Way>)| Destination {
            settings: to.settings.clone(),
            transport: Arc::clone(way) as _,
        };
        let destinations = ways.iter().map(to).collect();
        self.remote.apply(destinations).await.map_err(|error| format!("remote write queue: {error}"))?;
        *self.ways.lock() = ways;
        Ok(())
    }

    /// Stops; what is not sent by then is sent after the next start.
    pub(super) async fn shutdown(&self) {
        self.remote.shutdown().await;
    }
}

/// The way to one receiver.
struct Way {
    caller: RequestClient,
    url: Secret,
    redactor: Redactor,
    headers: Vec<(HeaderName, HeaderValue)>,
    timeout: Duration,
}

impl Way {
    fn new(to: &RemoteWrite, clock: &Arc<dyn Clock>) -> Result<Self, String> {
        let caller = RequestClient::new(&to.http, http_client::USER_AGENT, Arc::clone(clock));
        // A store goes on without its receivers: what is for them waits.
        if let Err(error) = caller.check() {
            tracing::error!(url = %to.settings.url, %error, "nothing is sent to this endpoint until this is fixed");
        }
        let mut redactor = Redactor::new([to.url.expose()], &to.http);
        to.headers.iter().for_each(|(_, value)| redactor.add(value.expose()));
        let header = |(name, value): &(String, Secret)| secret_header(name, value.expose());
        Ok(Self {
            caller,
            url: to.url.clone(),
            redactor,
            headers: to.headers.iter().map(header).collect::<Result<_, _>>()?,
            timeout: to.timeout,
        })
    }

    fn headers(&self, request: &Request) -> Vec<(HeaderName, HeaderValue)> {
        let Request { version, attempt, .. } = request;
        let media = version.content_type();
        let mut headers = vec![
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
            (CONTENT_TYPE, HeaderValue::from_static(media)),
            (
                HeaderName::from_static("x-prometheus-remote-write-version"),
                HeaderValue::from_static(version.number()),
            ),
        ];
        if *attempt > 0 {
            headers.push((HeaderName::from_static("retry-attempt"), HeaderValue::from(*attempt)));
        }
        headers.extend(self.headers.iter().cloned());
        headers
    }
}

fn secret_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), String> {
    let bad = |_| format!("header {name:?} contains invalid characters");
    let header = HeaderName::from_bytes(name.as_bytes())
        .map_err(|_| format!("{name:?} is not a valid header name"))?;
    let mut value = HeaderValue::from_str(value).map_err(bad)?;
    value.set_sensitive(true);
    Ok((header, value))
}

impl remote::Transport for Way {
    fn send(&self, request: Request) -> BoxFuture<'_, Result<EndpointResponse, String>> {
        Box::pin(async move {
            let call = OutboundRequest {
                method: Method::POST,
                url: &self.url,
                headers: self.headers(&request),
                body: request.body,
                answer_limit: ANSWER_LIMIT,
                timeout: self.timeout,
            };
            let delivered = self.caller.deliver(call).await;
            let (reply, credentials) = delivered.map_err(|error| self.redactor.redact(&error.to_string()))?;
            let mut text = String::from_utf8_lossy(&reply.body).into_owned();
            if !text.is_empty() {
                let mut redactor = self.redactor.clone();
                credentials.iter().for_each(|secret| redactor.add(secret.expose()));
                text = redactor.redact(&text);
            }
            let retry_after = reply.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
            Ok(EndpointResponse {
                status: reply.status,
                retry_after: retry_after.unwrap_or_default().to_owned(),
                written: written(&reply.headers),
                text,
            })
        })
    }
}

/// What a receiver says that it wrote; a header that is missing beside others means 0.
fn written(headers: &HeaderMap) -> Option<[u64; 3]> {
    let names = ["samples", "histograms", "exemplars"];
    let values = names.map(|kind| headers.get(format!("x-prometheus-remote-write-{kind}-written")));
    let number =
        |value: Option<&HeaderValue>| value.and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    values.iter().any(Option::is_some).then(|| values.map(number))
}

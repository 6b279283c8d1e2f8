//! Remote write: the configured endpoints and the transport to them.
//!
//! `crates/remote` handles batching and retries; this module connects it to the HTTP client.

mod peers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use config::RemoteWrite;
use config::flags::ServeFlags;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_client::{OutboundRequest, Redactor, RequestClient, Secret};
use model::TenantId;
use model::seam::{BoxFuture, Clock, SampleSink};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use remote::{Destination, EndpointResponse, Forwarder, Limits, RemoteWriter, Request, Tap};
use replication::Replication;

/// The maximum number of bytes read from a response body, which is as many as Prometheus shows.
const MAX_RESPONSE_BYTES: usize = 1024;

/// The remote write endpoints of this node.
pub(super) struct RemoteWriteRole {
    remote: Arc<RemoteWriter>,
    clock: Arc<dyn Clock>,
    /// Each endpoint's configuration and transport. A reload that leaves the configuration
    /// unchanged keeps the connections and the queue.
    endpoints: Mutex<Vec<(RemoteWrite, Arc<EndpointTransport>)>>,
}

/// Remote-write endpoints whose configuration has been validated, but not applied yet.
pub(super) struct PreparedEndpoints(Vec<(RemoteWrite, Arc<EndpointTransport>)>);

impl RemoteWriteRole {
    /// Creates the remote-write component without any endpoints. Its queue is stored in `dir`. For
    /// an agent, `cluster` is `None`.
    pub(super) fn new(
        flags: &ServeFlags,
        (dir, cluster): (PathBuf, Option<&Arc<Replication>>),
        clock: &Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        http_client::auth::register_credential_failure_metric(registry);
        let is_standalone = cluster.is_none();
        let limits = Limits {
            dir,
            max_bytes: flags.queue_size.0,
            max_age: flags.queue_age.0,
            is_sole_scraper: is_standalone,
        };
        let peer_cluster = cluster.map(|cluster| Arc::new(peers::ClusterPeers::new(cluster)) as _);

        // The remote write queue uses the cluster-wide clock, because nodes compare with each other
        // the times at which they received samples.
        let queue_clock =
            cluster.map_or_else(|| Arc::clone(clock), |cluster| cluster.cluster_wall_clock());
        let remote = RemoteWriter::new(limits, peer_cluster, queue_clock, registry);
        if let Some(cluster) = cluster {
            peers::register_remote_write_rpc_handlers(&cluster.coordinator(), &remote);
        }
        Self {
            remote,
            clock: Arc::clone(clock),
            endpoints: Mutex::default(),
        }
    }

    /// Returns a sink that writes to `store` and also forwards the samples of `tenant`. Without a
    /// store it only forwards.
    pub(super) fn storing_remote_write_sink(
        &self,
        store: Option<Arc<dyn SampleSink>>,
        tenant: TenantId,
    ) -> Arc<dyn SampleSink> {
        Arc::new(Tap::new(Arc::clone(&self.remote), store, tenant))
    }

    /// Returns a sink that forwards samples to the remote-write endpoints without storing them.
    pub(super) fn remote_write_only_sink(&self) -> Arc<dyn SampleSink> {
        Arc::new(Forwarder(Arc::clone(&self.remote)))
    }

    /// Builds the HTTP transports for the remote-write `configs`, reusing those whose configuration
    /// is unchanged. Fails on invalid headers. This call blocks.
    pub(super) fn build_remote_write_transports(
        &self,
        configs: &[RemoteWrite],
    ) -> Result<PreparedEndpoints, String> {
        let existing = self.endpoints.lock().clone();
        let prepare_endpoint =
            |config: &RemoteWrite| -> Result<(RemoteWrite, Arc<EndpointTransport>), String> {
                let transport = match existing
                    .iter()
                    .find(|(existing_config, _)| existing_config == config)
                {
                    Some((_, transport)) => Arc::clone(transport),
                    None => {
                        let transport = EndpointTransport::new(config, &self.clock);
                        Arc::new(transport.map_err(|error| {
                            format!("remote_write to {}: {error}", config.settings.url)
                        })?)
                    }
                };
                Ok((config.clone(), transport))
            };
        configs
            .iter()
            .map(prepare_endpoint)
            .collect::<Result<_, String>>()
            .map(PreparedEndpoints)
    }

    /// Activates the prepared remote-write endpoints, which receive all samples from now on.
    pub(super) async fn activate_remote_write_endpoints(
        &self,
        PreparedEndpoints(endpoints): PreparedEndpoints,
    ) -> Result<(), String> {
        let to = |(to, transport): &(RemoteWrite, Arc<EndpointTransport>)| Destination {
            settings: to.settings.clone(),
            transport: Arc::clone(transport) as _,
        };
        let destinations = endpoints.iter().map(to).collect();
        self.remote
            .apply_config(destinations)
            .await
            .map_err(|error| format!("remote write queue: {error}"))?;
        *self.endpoints.lock() = endpoints;
        Ok(())
    }

    /// Stops remote write. Samples that are still queued are sent after the next start.
    pub(super) async fn shutdown(&self) {
        self.remote.shutdown().await;
    }
}

/// The HTTP transport to one remote write endpoint.
struct EndpointTransport {
    client: RequestClient,
    url: Secret,
    redactor: Redactor,
    headers: Vec<(HeaderName, HeaderValue)>,
    timeout: Duration,
}

impl EndpointTransport {
    fn new(config: &RemoteWrite, clock: &Arc<dyn Clock>) -> Result<Self, String> {
        let client = RequestClient::new(&config.http, http_client::USER_AGENT, Arc::clone(clock));
        // An unusable endpoint must not stop a storage node; the samples for that endpoint stay
        // queued.
        if let Err(error) = client.check_config() {
            tracing::error!(url = %config.settings.url, %error, "nothing is sent to this endpoint until this is fixed");
        }

        let mut redactor = Redactor::new([config.url.expose()], &config.http);
        for token in http_client::tokens_in_url_path(config.url.expose()) {
            redactor.add_secret(token);
        }
        config
            .headers
            .iter()
            .for_each(|(_, value)| redactor.add_secret(value.expose()));
        let header = |(name, value): &(String, Secret)| secret_header(name, value.expose());
        Ok(Self {
            client,
            url: config.url.clone(),
            redactor,
            headers: config
                .headers
                .iter()
                .map(header)
                .collect::<Result<_, _>>()?,
            timeout: config.timeout,
        })
    }

    fn build_request_headers(&self, request: &Request) -> Vec<(HeaderName, HeaderValue)> {
        let Request {
            version, attempt, ..
        } = request;
        let content_type = version.content_type();
        let mut headers = vec![
            (
                CONTENT_ENCODING,
                HeaderValue::from_static(request.compression.name()),
            ),
            (CONTENT_TYPE, HeaderValue::from_static(content_type)),
            (
                HeaderName::from_static("x-prometheus-remote-write-version"),
                HeaderValue::from_static(version.version_header_value()),
            ),
        ];

        if *attempt > 0 {
            headers.push((
                HeaderName::from_static("retry-attempt"),
                HeaderValue::from(*attempt),
            ));
        }
        headers.extend(self.headers.iter().cloned());
        headers
    }
}

fn secret_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), String> {
    let invalid_value = |_| format!("header {name:?} contains invalid characters");
    let header = HeaderName::from_bytes(name.as_bytes())
        .map_err(|_| format!("{name:?} is not a valid header name"))?;
    let mut value = HeaderValue::from_str(value).map_err(invalid_value)?;
    value.set_sensitive(true);
    Ok((header, value))
}

impl remote::Transport for EndpointTransport {
    fn send_request(&self, request: Request) -> BoxFuture<'_, Result<EndpointResponse, String>> {
        Box::pin(async move {
            let outbound = OutboundRequest {
                method: Method::POST,
                url: &self.url,
                headers: self.build_request_headers(&request),
                body: request.body,
                response_limit: MAX_RESPONSE_BYTES,
                timeout: self.timeout,
            };
            let delivered = self
                .client
                .send_request_ignoring_body_errors(outbound)
                .await;
            let (response, credentials) =
                delivered.map_err(|error| self.redactor.redact_secrets(&error.to_string()))?;

            let mut text = String::from_utf8_lossy(&response.body).into_owned();
            if !text.is_empty() {
                let mut redactor = self.redactor.clone();
                credentials
                    .iter()
                    .for_each(|secret| redactor.add_secret(secret.expose()));
                text = redactor.redact_secrets(&text);
            }

            let retry_after = response
                .headers
                .get(RETRY_AFTER)
                .and_then(|value| value.to_str().ok());
            let encodings = response.headers.get_all(ACCEPT_ENCODING).iter();
            let encodings: Vec<&str> = encodings.filter_map(|value| value.to_str().ok()).collect();
            Ok(EndpointResponse {
                accept_encoding: encodings.join(","),
                status: response.status,
                retry_after: retry_after.unwrap_or_default().to_owned(),
                written: parse_written_count_headers(&response.headers),
                text,
            })
        })
    }
}

/// Returns the numbers of samples, histograms and exemplars that the endpoint reports as written. A
/// missing header counts as 0; returns `None` if all are missing.
fn parse_written_count_headers(headers: &HeaderMap) -> Option<[u64; 3]> {
    let names = ["samples", "histograms", "exemplars"];
    let values = names.map(|kind| headers.get(format!("x-prometheus-remote-write-{kind}-written")));
    let number = |value: Option<&HeaderValue>| {
        value
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .unwrap_or(0)
    };
    values
        .iter()
        .any(Option::is_some)
        .then(|| values.map(number))
}

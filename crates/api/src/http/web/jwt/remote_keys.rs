//! Fetches the keys of an issuer: periodically, so that withdrawn keys stop working, and when a
//! token names an unknown key. The known keys stay in use while the issuer is unreachable.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::Method;
use http_client::{OutboundRequest, RequestClient, Secret, Url};
use model::seam::SystemClock;
use model::text::truncate_for_message;
use prometheus_client::metrics::counter::Counter;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::JwtIssuer;
use super::keys::KeySet;

const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The time after a failed fetch during which no other is attempted.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);
/// The minimum time between two fetches, so that tokens with made-up key IDs cannot flood the
/// issuer.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Checks that keys may be fetched from `url`. Whoever can alter them in transit can log in as
/// anyone, so plain HTTP is accepted only on the loopback interface.
pub fn validate_key_url(url: &str) -> Result<(), String> {
    let url = Url::parse(url)?;
    let host = url.host();
    let is_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if url.is_https() || is_loopback {
        return Ok(());
    }
    Err(format!(
        "{} must use https, because keys are fetched from it",
        url.redacted()
    ))
}

/// The keys of an issuer that publishes them over HTTP.
pub(super) struct RemoteKeys {
    issuer: String,
    /// The URL of the key set; with `None`, it is discovered.
    url: Option<String>,
    client: RequestClient,
    known: ArcSwap<KeySet>,
    /// Held during a fetch, so that concurrent requests share its result.
    fetches: Mutex<Fetches>,
}

#[derive(Default)]
struct Fetches {
    /// The start of the last fetch, even if it was cancelled because its client disconnected.
    last_start: Option<Instant>,
    last_completed: Option<CompletedFetch>,
}

#[derive(Clone, Copy)]
struct CompletedFetch {
    start: Instant,
    end: Instant,
    succeeded: bool,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

impl RemoteKeys {
    pub(super) fn new(settings: &JwtIssuer, url: Option<String>) -> Result<Self, String> {
        let clock = Arc::new(SystemClock::new());
        let client = RequestClient::new(&settings.http, http_client::USER_AGENT, clock);
        client.check_config().map_err(|error| error.to_string())?;
        Ok(Self {
            issuer: settings.issuer.clone(),
            url,
            client,
            known: ArcSwap::default(),
            fetches: Mutex::default(),
        })
    }

    pub(super) fn known_keys(&self) -> Arc<KeySet> {
        self.known.load_full()
    }

    pub(super) fn set_known_keys(&self, keys: Arc<KeySet>) {
        self.known.store(keys);
    }

    /// Fetches the keys, unless a recent fetch has succeeded.
    pub(super) async fn refresh_if_due(&self, failures: &Counter) {
        let last = self.fetches.lock().await.last_completed;
        if !last.is_some_and(|last| last.succeeded && last.end.elapsed() < REFRESH_INTERVAL) {
            self.refresh_now(failures).await;
        }
    }

    /// Waits for a fetch that starts after this call, and returns whether it succeeded. An earlier
    /// fetch does not prove that a key is foreign, because the issuer may have added it since.
    pub(super) async fn refresh_now(&self, failures: &Counter) -> bool {
        let called = Instant::now();
        let mut fetches = self.fetches.lock().await;
        match fetches.last_completed {
            Some(last) if last.start > called => return last.succeeded,
            Some(last) if !last.succeeded && last.end.elapsed() < FAILURE_BACKOFF => return false,
            _ => {}
        }
        if let Some(last_start) = fetches.last_start {
            tokio::time::sleep_until(last_start + MIN_FETCH_INTERVAL).await;
        }

        let start = Instant::now();
        fetches.last_start = Some(start);
        let outcome = self.fetch_key_set().await;
        let succeeded = outcome.is_ok();
        let has_failed_before = fetches.last_completed.is_some_and(|last| !last.succeeded);
        let issuer = &self.issuer;
        match outcome {
            Ok(keys) => {
                if has_failed_before || keys.key_ids() != self.known_keys().key_ids() {
                    let ids = keys.key_ids().join(",");
                    tracing::info!(
                        issuer,
                        ids,
                        ignored = keys.ignored,
                        "fetched the keys of a JWT issuer"
                    );
                }
                self.set_known_keys(Arc::new(keys));
            }
            Err(error) => {
                failures.inc();
                tracing::warn!(
                    issuer,
                    error,
                    "failed to fetch the keys of a JWT issuer; keeping the known ones"
                );
            }
        }
        fetches.last_completed = Some(CompletedFetch {
            start,
            end: Instant::now(),
            succeeded,
        });
        succeeded
    }

    async fn fetch_key_set(&self) -> Result<KeySet, String> {
        let url = match &self.url {
            Some(url) => url.clone(),
            None => self.discover_key_set_url().await?,
        };
        KeySet::parse(&self.fetch_document(&url).await?)
    }

    async fn discover_key_set_url(&self) -> Result<String, String> {
        let base = self.issuer.trim_end_matches('/');
        let url = format!("{base}/.well-known/openid-configuration");
        let document: DiscoveryDocument = serde_json::from_slice(&self.fetch_document(&url).await?)
            .map_err(|error| format!("invalid discovery document: {error}"))?;
        if document.issuer != self.issuer {
            let other = truncate_for_message(&document.issuer);
            return Err(format!("the discovery document is for the issuer {other}"));
        }
        validate_key_url(&document.jwks_uri).map_err(|error| format!("jwks_uri: {error}"))?;
        Ok(document.jwks_uri)
    }

    async fn fetch_document(&self, url: &str) -> Result<Vec<u8>, String> {
        let request = OutboundRequest {
            method: Method::GET,
            url: &Secret::new(url.to_owned()),
            headers: Vec::new(),
            body: Bytes::new(),
            response_limit: MAX_RESPONSE_BYTES,
            timeout: REQUEST_TIMEOUT,
        };
        let response = self.client.send_request(request).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status != 200 {
            let url = http_client::redact_url(url);
            return Err(format!("{url}: HTTP status {}", response.status));
        }
        Ok(response.body)
    }
}

//! A small client of the Kubernetes API that lists a resource and watches it for changes.
//!
//! The client is generic: any object with `metadata` can be watched, and is decoded into the
//! caller's type. Source: the API's documentation, "Efficient detection of changes", "Retrieving
//! large results sets in chunks".

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use http::StatusCode;
use http_body_util::BodyExt as _;
use http_client::api::{Api, ApiError, Request, parse_json_response, percent_encode};
use http_client::redact_url;
use hyper::body::Incoming;
use model::Backoff;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

/// The number of objects requested per page.
const PAGE_SIZE: usize = 500;
/// How long the server keeps a watch open, in seconds. A new watch is opened afterwards.
const WATCH_TIMEOUT_SECONDS: u64 = 240;
/// The maximum size of a watch event in bytes. The API server stores objects of up to 1.5 MB.
const MAX_EVENT_BYTES: usize = 32 << 20;
/// A watch that stayed open longer than this counts as healthy and resets the backoff.
const HEALTHY_WATCH_DURATION: Duration = Duration::from_secs(10);
/// A watch that ends sooner than this without an event may be stuck at its resource version.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(1);
/// The initial and the maximum backoff after failures.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// The Kubernetes objects that one watch covers: those of one kind, optionally restricted by
/// namespace and selectors.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Resource {
    /// The API version of the kind: `v1`, or `group/version`.
    pub(crate) version: &'static str,
    /// The plural name used in API paths, such as `pods`.
    pub(crate) plural: &'static str,
    /// The namespace to watch; `None` means all.
    pub(crate) namespace: Option<String>,
    /// A Kubernetes label selector; empty selects all objects.
    pub(crate) label_selector: String,
    /// A Kubernetes field selector; empty selects all objects.
    pub(crate) field_selector: String,
}

/// Returns the distinct namespaces to watch for the configured `names`. An empty list or an empty
/// name gives a single `None`, which means all namespaces.
pub(super) fn namespaces_to_watch<'a>(
    names: impl IntoIterator<Item = &'a str>,
) -> Vec<Option<String>> {
    let names: BTreeSet<&str> = names.into_iter().collect();
    if names.is_empty() || names.contains("") {
        return vec![None];
    }
    names
        .into_iter()
        .map(|name| Some(name.to_owned()))
        .collect()
}

/// A change reported by a list or a watch.
#[derive(Debug)]
pub(crate) enum Change<T> {
    /// The complete list of objects, which replaces all earlier ones.
    Listed(Vec<T>),
    /// An object was added or modified.
    Put(T),
    /// An object was deleted; this is its last known state.
    Deleted(T),
    /// The server accepted the watch. No object has changed.
    Connected,
}

impl Resource {
    /// Returns the API path with the selectors. It ends in `?` or `&`, so that more parameters can
    /// be appended.
    pub(super) fn path_with_selectors(&self) -> String {
        let root = if self.version.contains('/') {
            "/apis"
        } else {
            "/api"
        };
        let namespace = self
            .namespace
            .as_ref()
            .map(|name| format!("/namespaces/{}", percent_encode(name)));
        let mut path = format!(
            "{root}/{}{}/{}?",
            self.version,
            namespace.unwrap_or_default(),
            self.plural
        );
        for (key, selector) in [
            ("labelSelector", &self.label_selector),
            ("fieldSelector", &self.field_selector),
        ] {
            if !selector.is_empty() {
                path.push_str(&format!("{key}={}&", percent_encode(selector)));
            }
        }
        path
    }
}

/// The part of an object that a watch needs: its resource version.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Versioned {
    metadata: ListMeta,
}

/// The Kubernetes `Status` that an `ERROR` event carries instead of an object.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    code: u16,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListMeta {
    resource_version: Option<String>,
    #[serde(rename = "continue")]
    next: Option<String>,
}

#[derive(Deserialize)]
struct List<T> {
    #[serde(default)]
    metadata: ListMeta,
    items: Option<Vec<T>>,
}

/// The type and resource version of a watch event, decoded before the rest of it.
#[derive(Deserialize)]
struct EventHeader {
    #[serde(rename = "type")]
    kind: String,
    object: Versioned,
}

#[derive(Deserialize)]
struct Event<T> {
    object: T,
}

/// The reason why a watch request has ended.
enum WatchEnd {
    /// The server closed the watch, which it does periodically.
    Closed,
    /// The connection to the API server broke during the watch.
    Broken(ApiError),
    /// The server rejected the watch, or sent an error or an event that cannot be decoded.
    Failed(ApiError),
}

/// Passes all objects of `resource` and then each change to `on_change`, and each failure to
/// `on_failure`. Never returns.
///
/// As in client-go's reflector, a watch resumes from its last version after a disconnect or a 429.
/// After any other error the objects are listed again, because the error may recur at that version.
pub(crate) async fn list_and_watch_kubernetes_resource<T: DeserializeOwned>(
    api: &Api,
    server: &str,
    resource: &Resource,
    mut on_change: impl FnMut(Change<T>),
    on_failure: impl Fn(&ApiError),
) {
    let path = format!("{server}{}", resource.path_with_selectors());
    let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
    loop {
        let mut version = match list_kubernetes_objects_paginated(api, &path).await {
            Ok((items, version)) => {
                on_change(Change::Listed(items));
                version
            }
            Err(error) => {
                on_failure(&error);
                sleep_before_retry(&mut backoff, Some(&error)).await;
                continue;
            }
        };

        loop {
            let started_at = Instant::now();
            let start_version = version.clone();
            let ended =
                watch_kubernetes_object_changes(api, &path, &mut version, &mut on_change).await;
            let is_stuck = started_at.elapsed() < MIN_WATCH_DURATION && version == start_version;

            let (can_resume, error) = match ended {
                WatchEnd::Closed => (!is_stuck, None),
                WatchEnd::Broken(error) => (!is_stuck, Some(error)),
                // An expired resource version (410 Gone) is routine, so list again without
                // reporting a failure.
                WatchEnd::Failed(error) if error.status() == Some(410) => (false, None),
                WatchEnd::Failed(error) => {
                    (is_api_server_overloaded_or_restarting(&error), Some(error))
                }
            };
            if let Some(error) = &error {
                on_failure(error);
            }

            let was_healthy = started_at.elapsed() > HEALTHY_WATCH_DURATION;
            if was_healthy {
                backoff.reset();
            }
            if !was_healthy || error.is_some() {
                sleep_before_retry(&mut backoff, error.as_ref()).await;
            }
            if !can_resume {
                break;
            }
        }
    }
}

/// Whether `error` means that the API server is overloaded or restarting. The watch is then
/// resumed, because a new list would only add load.
fn is_api_server_overloaded_or_restarting(error: &ApiError) -> bool {
    matches!(error, ApiError::Failed { reason, .. } if reason.contains("Connection refused"))
        || error.status() == Some(429)
}

/// Lists all objects page by page. Returns them with the resource version of the list.
async fn list_kubernetes_objects_paginated<T: DeserializeOwned>(
    api: &Api,
    path: &str,
) -> Result<(Vec<T>, String), ApiError> {
    let mut items = Vec::new();
    let mut continue_token = String::new();
    loop {
        let url = match continue_token.as_str() {
            "" => format!("{path}limit={PAGE_SIZE}"),
            continue_token => format!(
                "{path}limit={PAGE_SIZE}&continue={}",
                percent_encode(continue_token)
            ),
        };
        let list: List<T> = match api.get_json(&url).await {
            // Continue tokens expire after a few minutes. Fall back to an unpaginated list, which
            // needs none.
            Err(error) if error.status() == Some(410) && !continue_token.is_empty() => {
                items.clear();
                api.get_json(path.trim_end_matches(['?', '&'])).await?
            }
            outcome => outcome?,
        };

        items.extend(list.items.unwrap_or_default());
        match list
            .metadata
            .next
            .filter(|continue_token| !continue_token.is_empty())
        {
            Some(token) => continue_token = token,
            None => return Ok((items, list.metadata.resource_version.unwrap_or_default())),
        }
    }
}

/// Watches for changes after `version`, and advances `version` with each event.
async fn watch_kubernetes_object_changes<T: DeserializeOwned>(
    api: &Api,
    path: &str,
    version: &mut String,
    on_change: &mut impl FnMut(Change<T>),
) -> WatchEnd {
    let url = format!(
        "{path}watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_TIMEOUT_SECONDS}&resourceVersion={}",
        percent_encode(version)
    );
    let redacted_url = redact_url(&format!("{path}watch=true"));
    let failed = |reason: String| ApiError::from_message(format!("{redacted_url}: {reason}"));

    let response = match api.open_stream(Request::get(&url)).await {
        Ok(response) => response,
        Err(error) => return WatchEnd::Failed(error),
    };
    on_change(Change::Connected);

    let mut lines = LineReader {
        body: response.into_body(),
        buffer: Vec::new(),
        searched: 0,
    };
    let watch_timeout = Duration::from_secs(WATCH_TIMEOUT_SECONDS + 30);
    let read_events = async {
        loop {
            let line = match lines.next_line().await {
                Ok(Some(line)) => line,
                Ok(None) => return Ok(WatchEnd::Closed),
                Err(reason) if lines.searched > MAX_EVENT_BYTES => return Err(failed(reason)),
                Err(reason) => return Ok(WatchEnd::Broken(failed(reason))),
            };

            let EventHeader { kind, object } = parse_json_response(path, &line)?;
            match kind.as_str() {
                "ADDED" | "MODIFIED" => on_change(Change::Put(
                    parse_json_response::<Event<T>>(path, &line)?.object,
                )),
                "DELETED" => on_change(Change::Deleted(
                    parse_json_response::<Event<T>>(path, &line)?.object,
                )),
                "BOOKMARK" => {}
                "ERROR" => {
                    let Status { code, message } =
                        parse_json_response::<Event<Status>>(path, &line)?.object;
                    let status =
                        StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                    let url = redacted_url.clone();
                    let text = format!(": {message}");
                    return Err(ApiError::Status {
                        url,
                        status,
                        retry_after: None,
                        text,
                        body: Vec::new(),
                    });
                }
                other => return Err(failed(format!("unknown event {other:?}"))),
            }

            if let Some(new_version) = object
                .metadata
                .resource_version
                .filter(|version| !version.is_empty())
            {
                *version = new_version;
            }
        }
    };

    timeout(watch_timeout, read_events)
        .await
        .unwrap_or(Ok(WatchEnd::Closed))
        .unwrap_or_else(WatchEnd::Failed)
}

/// Splits a streaming response body into lines.
struct LineReader {
    body: Incoming,
    buffer: Vec<u8>,
    /// The number of bytes at the start of `buffer` that are known to contain no newline.
    searched: usize,
}

impl LineReader {
    async fn next_line(&mut self) -> Result<Option<Vec<u8>>, String> {
        loop {
            if let Some(offset) = self.buffer[self.searched..]
                .iter()
                .position(|byte| *byte == b'\n')
            {
                let remainder = self.buffer.split_off(self.searched + offset + 1);
                let line = std::mem::replace(&mut self.buffer, remainder);
                self.searched = 0;
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return Ok(Some(line));
            }

            self.searched = self.buffer.len();
            if self.searched > MAX_EVENT_BYTES {
                return Err(format!("an event is larger than {MAX_EVENT_BYTES} bytes"));
            }

            match self.body.frame().await {
                None => return Ok(None),
                Some(Err(error)) => return Err(http_client::format_error_chain(&error)),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
            }
        }
    }
}

/// Sleeps for the next delay of `backoff` with jitter, or longer if the API server requires it.
async fn sleep_before_retry(backoff: &mut Backoff, error: Option<&ApiError>) {
    let base = backoff.advance();
    let jitter = RandomState::new().hash_one(base) % 1000;
    let server_delay = match error {
        Some(ApiError::Status {
            retry_after: Some(wait),
            ..
        }) => (*wait).min(BACKOFF_RANGE.1),
        _ => Duration::ZERO,
    };
    tokio::time::sleep(server_delay.max(base / 2) + base.mul_f64(jitter as f64 / 2000.0)).await;
}

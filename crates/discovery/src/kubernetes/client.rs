//! A small client of the Kubernetes API: lists a resource and follows its changes.
//!
//! It knows no kind of object: whatever has `metadata` can be followed, in the form that the caller gives it. Source: the
//! API's documentation, "Efficient detection of changes", "Retrieving large results sets in chunks".

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use http::StatusCode;
use http_body_util::BodyExt as _;
use http_client::api::{Api, ApiError, Request, escape, parse};
use http_client::redact_url;
use hyper::body::Incoming;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

/// Objects asked for at a time.
const PAGE: usize = 500;
/// How long the server keeps a watch open, seconds; then another is opened.
const WATCH: u64 = 240;
/// The most bytes of an event. The server's store takes objects of 1.5 MB.
const MAX_EVENT: usize = 32 << 20;
/// A watch that was open for so long was a good one.
const LASTING: Duration = Duration::from_secs(10);
/// A watch that ends sooner without an event may be stuck at its version.
const VERY_SHORT: Duration = Duration::from_secs(1);
/// Waits after failures: the first, and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// All objects of a kind, or of a kind in a namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Resource {
    /// `v1`, or `group/version`.
    pub(crate) version: &'static str,
    /// As in paths: `pods`.
    pub(crate) plural: &'static str,
    /// Only those in this namespace.
    pub(crate) namespace: Option<String>,
    /// Only those with these labels; empty = all.
    pub(crate) label_selector: String,
    /// Only those with these fields; empty = all.
    pub(crate) field_selector: String,
}

/// The namespaces to watch for `names`; `None` is all of them. An empty list or an empty name means all.
pub(super) fn namespaces<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<Option<String>> {
    let names: BTreeSet<&str> = names.into_iter().collect();
    if names.is_empty() || names.contains("") {
        return vec![None];
    }
    names.into_iter().map(|name| Some(name.to_owned())).collect()
}

/// What has changed.
#[derive(Debug)]
pub(crate) enum Change<T> {
    /// These are all objects.
    All(Vec<T>),
    /// An object is new, or is this now.
    Put(T),
    /// An object is gone; this is the last that was seen of it.
    Gone(T),
    /// Nothing: the server answers.
    Nothing,
}

impl Resource {
    /// Its path with the selectors, and room for more of the query.
    fn path(&self) -> String {
        let root = if self.version.contains('/') { "/apis" } else { "/api" };
        let namespace = self.namespace.as_ref().map(|name| format!("/namespaces/{}", escape(name)));
        let mut path = format!("{root}/{}{}/{}?", self.version, namespace.unwrap_or_default(), self.plural);
        for (key, selector) in
            [("labelSelector", &self.label_selector), ("fieldSelector", &self.field_selector)]
        {
            if !selector.is_empty() {
                path.push_str(&format!("{key}={}&", escape(selector)));
            }
        }
        path
    }
}

/// The part of an object that following needs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Versioned {
    metadata: ListMeta,
}

/// What stands in the place of the object when something is wrong.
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

/// An event, as little of it as says what the rest is.
#[derive(Deserialize)]
struct Head {
    #[serde(rename = "type")]
    kind: String,
    object: Versioned,
}

#[derive(Deserialize)]
struct Event<T> {
    object: T,
}

/// Why a watch has ended.
enum Ended {
    /// The server closed it, as it does from time to time.
    Closed,
    /// The connection broke.
    Broken(ApiError),
    /// The server rejected it, or sent an error or an event that cannot be decoded.
    Failed(ApiError),
}

/// Passes all objects of `resource` and then each change to `on`, and each failure to `failed`. Never returns.
///
/// As in client-go's reflector, a watch resumes from its last version after a disconnect or a 429. After any other error the
/// objects are listed again, because the error may recur at that version.
pub(crate) async fn follow<T: DeserializeOwned>(
    api: &Api,
    server: &str,
    resource: &Resource,
    mut on: impl FnMut(Change<T>),
    failed: impl Fn(&ApiError),
) {
    let path = format!("{server}{}", resource.path());
    let mut pause = Pause::default();
    loop {
        let mut version = match list(api, &path).await {
            Ok((items, version)) => {
                on(Change::All(items));
                version
            }
            Err(error) => {
                failed(&error);
                pause.after(Some(&error)).await;
                continue;
            }
        };
        loop {
            let since = Instant::now();
            let before = version.clone();
            let ended = watch(api, &path, &mut version, &mut on).await;
            let is_stuck = since.elapsed() < VERY_SHORT && version == before;
            let (can_resume, error) = match ended {
                Ended::Closed => (!is_stuck, None),
                Ended::Broken(error) => (!is_stuck, Some(error)),
                // An expired version is routine.
                Ended::Failed(error) if error.status() == Some(410) => (false, None),
                Ended::Failed(error) => (is_retriable(&error), Some(error)),
            };
            if let Some(error) = &error {
                failed(error);
            }
            let was_lasting = since.elapsed() > LASTING;
            if was_lasting {
                pause = Pause::default();
            }
            if !was_lasting || error.is_some() {
                pause.after(error.as_ref()).await;
            }
            if !can_resume {
                break;
            }
        }
    }
}

/// Whether the server is overloaded or restarting: a list would only add to that.
fn is_retriable(error: &ApiError) -> bool {
    matches!(error, ApiError::Failed { reason, .. } if reason.contains("Connection refused"))
        || error.status() == Some(429)
}

/// All objects, page by page, and the version of the whole.
async fn list<T: DeserializeOwned>(api: &Api, path: &str) -> Result<(Vec<T>, String), ApiError> {
    let mut items = Vec::new();
    let mut next = String::new();
    loop {
        let url = match next.as_str() {
            "" => format!("{path}limit={PAGE}"),
            next => format!("{path}limit={PAGE}&continue={}", escape(next)),
        };
        let list: List<T> = match api.get(&url).await {
            // The place of a page is kept for some minutes only; without pages there is none to lose.
            Err(error) if error.status() == Some(410) && !next.is_empty() => {
                items.clear();
                api.get(path.trim_end_matches(['?', '&'])).await?
            }
            outcome => outcome?,
        };
        items.extend(list.items.unwrap_or_default());
        match list.metadata.next.filter(|next| !next.is_empty()) {
            Some(more) => next = more,
            None => return Ok((items, list.metadata.resource_version.unwrap_or_default())),
        }
    }
}

/// Follows changes since `version`, which moves along.
async fn watch<T: DeserializeOwned>(
    api: &Api,
    path: &str,
    version: &mut String,
    on: &mut impl FnMut(Change<T>),
) -> Ended {
    let url = format!(
        "{path}watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH}&resourceVersion={}",
        escape(version)
    );
    let shown = redact_url(&format!("{path}watch=true"));
    let failed = |reason: String| ApiError::other(format!("{shown}: {reason}"));
    let response = match api.open(Request::get(&url)).await {
        Ok(response) => response,
        Err(error) => return Ended::Failed(error),
    };
    on(Change::Nothing);
    let mut lines = Lines { body: response.into_body(), rest: Vec::new(), searched: 0 };
    let silence = Duration::from_secs(WATCH + 30);
    let ended = async {
        loop {
            let line = match lines.next().await {
                Ok(Some(line)) => line,
                Ok(None) => return Ok(Ended::Closed),
                Err(reason) if lines.searched > MAX_EVENT => return Err(failed(reason)),
                Err(reason) => return Ok(Ended::Broken(failed(reason))),
            };
            let Head { kind, object } = parse(path, &line)?;
            match kind.as_str() {
                "ADDED" | "MODIFIED" => on(Change::Put(parse::<Event<T>>(path, &line)?.object)),
                "DELETED" => on(Change::Gone(parse::<Event<T>>(path, &line)?.object)),
                "BOOKMARK" => {}
                "ERROR" => {
                    let Status { code, message } = parse::<Event<Status>>(path, &line)?.object;
                    let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                    let (url, text) = (shown.clone(), format!(": {message}"));
                    return Err(ApiError::Status { url, status, retry_after: None, text });
                }
                other => return Err(failed(format!("unknown event {other:?}"))),
            }
            if let Some(seen) = object.metadata.resource_version.filter(|version| !version.is_empty()) {
                *version = seen;
            }
        }
    };
    timeout(silence, ended).await.unwrap_or(Ok(Ended::Closed)).unwrap_or_else(Ended::Failed)
}

/// The lines of a body that goes on.
struct Lines {
    body: Incoming,
    rest: Vec<u8>,
    /// Bytes of `rest` that are known to hold no end of a line.
    searched: usize,
}

impl Lines {
    async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        loop {
            if let Some(at) = self.rest[self.searched..].iter().position(|byte| *byte == b'\n') {
                let after = self.rest.split_off(self.searched + at + 1);
                let line = std::mem::replace(&mut self.rest, after);
                self.searched = 0;
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return Ok(Some(line));
            }
            self.searched = self.rest.len();
            if self.searched > MAX_EVENT {
                return Err(format!("an event is larger than {MAX_EVENT} bytes"));
            }
            match self.body.frame().await {
                None => return Ok(None),
                Some(Err(error)) => return Err(http_client::chain(&error)),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.rest.extend_from_slice(&data);
                    }
                }
            }
        }
    }
}

/// Waits that grow from failure to failure, and differ from client to client.
#[derive(Default)]
struct Pause {
    failures: u32,
}

impl Pause {
    async fn after(&mut self, error: Option<&ApiError>) {
        let (first, longest) = PAUSES;
        let base = (first * 2_u32.pow(self.failures.min(10))).min(longest);
        self.failures += 1;
        let part = RandomState::new().hash_one(self.failures) % 1000;
        let wanted = match error {
            Some(ApiError::Status { retry_after: Some(wait), .. }) => (*wait).min(longest),
            _ => Duration::ZERO,
        };
        tokio::time::sleep(wanted.max(base / 2) + base.mul_f64(part as f64 / 2000.0)).await;
    }
}

//! A small client of the Kubernetes API: lists a resource and follows its changes.
//!
//! It knows no kind of object: whatever has `metadata` can be followed, in the form that the caller gives it. Source: the
//! API's documentation, "Efficient detection of changes", "Retrieving large results sets in chunks".

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use http_body_util::BodyExt as _;
use http_client::api::{Api, ApiError, Request, escape, parse};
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
    /// What happened since is not known any more: all must be listed again.
    Expired,
}

/// Tells `on` of all objects of `resource` and then of each change, for ever. Failures are told to `failed`, and what was
/// known stays: it goes on where it was, or lists anew when the server has forgotten that place.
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
            match watch(api, &path, &mut version, &mut on).await {
                Ok(Ended::Closed) if since.elapsed() > LASTING => pause = Pause::default(),
                // A server that closes at once must not be asked all the time.
                Ok(Ended::Closed) => pause.after(None).await,
                Ok(Ended::Expired) => break,
                Err(error) if error.status() == Some(410) => break,
                Err(error) => {
                    failed(&error);
                    pause.after(Some(&error)).await;
                }
            }
        }
    }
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
) -> Result<Ended, ApiError> {
    let url = format!(
        "{path}watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH}&resourceVersion={}",
        escape(version)
    );
    let failed = |reason: String| ApiError::other(format!("{path}watch=true: {reason}"));
    let response = api.open(Request::get(&url)).await?;
    on(Change::Nothing);
    let mut lines = Lines { body: response.into_body(), rest: Vec::new(), searched: 0 };
    let silence = Duration::from_secs(WATCH + 30);
    let ended = async {
        while let Some(line) = lines.next().await.map_err(failed)? {
            let Head { kind, object } = parse(path, &line)?;
            match kind.as_str() {
                "ADDED" | "MODIFIED" => on(Change::Put(parse::<Event<T>>(path, &line)?.object)),
                "DELETED" => on(Change::Gone(parse::<Event<T>>(path, &line)?.object)),
                "BOOKMARK" => {}
                "ERROR" => {
                    let Status { code, message } = parse::<Event<Status>>(path, &line)?.object;
                    // Too old a version.
                    return if code == 410 { Ok(Ended::Expired) } else { Err(failed(message)) };
                }
                other => return Err(failed(format!("unknown event {other:?}"))),
            }
            if let Some(seen) = object.metadata.resource_version.filter(|version| !version.is_empty()) {
                *version = seen;
            }
        }
        Ok(Ended::Closed)
    };
    timeout(silence, ended).await.unwrap_or(Ok(Ended::Closed))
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

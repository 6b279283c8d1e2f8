//! A request as the handler of a mock server sees it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;

/// A request that a mock server has received completely.
#[derive(Clone, Debug)]
pub struct RecordedRequest {
    /// The method, such as `GET`.
    pub method: String,
    /// The target as it was sent, with its query string.
    pub uri: String,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Vec<u8>,
    /// Its sender is dropped when the client no longer waits for a response.
    pub(super) client: Arc<Mutex<Receiver<()>>>,
}

impl RecordedRequest {
    /// Returns the value of a header, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().expect("an ASCII header"))
    }

    /// Returns the last value of each header, by its name in lower case.
    pub fn headers_by_name(&self) -> BTreeMap<String, String> {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        self.headers
            .iter()
            .map(|(name, value)| (name.to_string(), text(value.as_bytes())))
            .collect()
    }

    /// Returns the target without its query string.
    pub fn path(&self) -> &str {
        self.uri.split_once('?').map_or(&self.uri, |(path, _)| path)
    }

    /// Returns a parameter of the query string, still percent-encoded.
    pub fn query_parameter(&self, name: &str) -> Option<&str> {
        let (_, query) = self.uri.split_once('?')?;
        query
            .split('&')
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    /// Blocks until the client disconnects or `duration` has passed, and returns whether it has
    /// disconnected. Only the handler of a [`super::BackgroundServer`] may block.
    pub fn client_disconnects_within(&self, duration: Duration) -> bool {
        self.client.lock().recv_timeout(duration) == Err(RecvTimeoutError::Disconnected)
    }
}

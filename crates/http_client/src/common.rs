//! Helpers that all layers of the client use.

use std::sync::Arc;

use http::HeaderValue;
use model::seam::Clock;

use crate::error::ClientError;
use crate::secret::Source;

/// What each connection needs to know of the node.
#[derive(Clone)]
pub struct ConnectionContext {
    /// Value of `User-Agent`.
    pub user_agent: HeaderValue,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Where it may lead.
    pub firewall: crate::Firewall,
}

/// The value of `User-Agent`, where `text` can be one.
pub fn user_agent(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("isobar"))
}

pub(crate) fn header_value(name: &str, text: &str) -> Result<HeaderValue, ClientError> {
    let mut value = HeaderValue::from_str(text).map_err(|_| ClientError::Header(name.to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// The text of a source; of a file without white space around it, as upstream.
pub(crate) async fn load(source: &Source, what: &'static str) -> Result<String, ClientError> {
    match source {
        Source::Inline(secret) => Ok(secret.expose().to_owned()),
        Source::File(path) => {
            let error = |source| ClientError::File { what, path: path.clone(), source };
            let bytes = tokio::fs::read(path).await.map_err(error)?;
            Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
        }
    }
}

/// An error with all its causes, as Go prints wrapped errors.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let shown = cause.to_string();
        if !text.contains(&shown) {
            text.push_str(": ");
            text.push_str(&shown);
        }
        next = cause.source();
    }
    text
}

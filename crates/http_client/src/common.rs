//! Helpers that all layers of the client use.

use std::sync::Arc;

use http::HeaderValue;
use model::seam::Clock;

use crate::error::ClientError;
use crate::secret::Source;

/// The node-level settings that every connection needs.
#[derive(Clone)]
pub struct ConnectionContext {
    /// The value of the `User-Agent` header.
    pub user_agent: HeaderValue,
    /// The clock for signatures and for the expiry of cached values.
    pub clock: Arc<dyn Clock>,
    /// Restricts the addresses that connections may reach.
    pub firewall: crate::Firewall,
}

/// Returns a connection context for tests.
#[cfg(test)]
pub(crate) fn test_connection_context() -> ConnectionContext {
    ConnectionContext {
        firewall: crate::Firewall::default(),
        user_agent: user_agent("test"),
        clock: Arc::new(model::seam::SystemClock::new()),
    }
}

/// Converts `text` to a `User-Agent` value, falling back to `isobar` if it is not valid in a
/// header.
pub fn user_agent(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("isobar"))
}

pub(crate) fn sensitive_header_value(name: &str, text: &str) -> Result<HeaderValue, ClientError> {
    let mut value =
        HeaderValue::from_str(text).map_err(|_| ClientError::Header(name.to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the value of an inline or file-based setting. As in Prometheus, the content of a file is
/// trimmed of white space.
pub(crate) async fn load_inline_or_file_setting(
    source: &Source,
    what: &'static str,
) -> Result<String, ClientError> {
    match source {
        Source::Inline(secret) => Ok(secret.expose().to_owned()),
        Source::File(path) => {
            let error = |source| ClientError::File {
                what,
                path: path.clone(),
                source,
            };
            let bytes = tokio::fs::read(path).await.map_err(error)?;
            Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
        }
    }
}

/// Formats an error with all its causes, as Go prints wrapped errors.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let message = cause.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        next = cause.source();
    }
    text
}

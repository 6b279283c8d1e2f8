//! Values that must never be shown: passwords, tokens, keys.
//!
//! [`Secret`] prints as `<secret>` everywhere. Its value is available only through
//! [`Secret::expose`], which the HTTP client calls when it builds a request.

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::redact::redact_urls;

/// The placeholder that is shown instead of a secret, the same as in Prometheus.
pub const REDACTED: &str = "<secret>";

/// Redacts the user and password from the address of a target, into which users sometimes copy them
/// from URLs.
pub fn redacted_address(address: &str) -> Cow<'_, str> {
    match address.rsplit_once('@') {
        Some((_, host)) if !address.contains("://") => Cow::Owned(format!("xxxxx@{host}")),
        _ => redact_urls(address),
    }
}

/// A string that is never shown: `Debug`, `Display` and serialisation produce `<secret>`, or
/// nothing if it is empty.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps `value` as a secret.
    pub fn new(value: impl Into<String>) -> Self {
        Self(value.into())
    }

    /// Returns the secret in plain text, for the code that sends it to a server.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns whether the secret is the empty string.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "" } else { REDACTED })
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(if self.0.is_empty() { "" } else { REDACTED })
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self)
    }
}

/// Where a secret or other setting comes from: inline in the configuration, or a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The value is given in the configuration.
    Inline(Secret),
    /// The value is the content of a file, trimmed of white space and read again for each use.
    File(PathBuf),
}

impl Source {
    /// Returns the inline value, or the content of the file trimmed of white space. Performs
    /// blocking file I/O.
    pub fn load(&self) -> Result<String, String> {
        match self {
            Self::Inline(secret) => Ok(secret.expose().to_owned()),
            Self::File(path) => std::fs::read_to_string(path)
                .map(|text| text.trim().to_owned())
                .map_err(|error| format!("{}: {error}", path.display())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_redacted_in_display_debug_and_json_output() {
        let secret = Secret::new("canary");
        let shown = format!(
            "{secret} {secret:?} {:?} {}",
            Source::Inline(secret.clone()),
            serde_json::to_string(&secret).unwrap()
        );
        assert!(!shown.contains("canary"), "{shown}");
        assert!(shown.contains(REDACTED));
        assert_eq!(secret.expose(), "canary");
        assert_eq!(format!("{}", Secret::default()), "");
    }

    #[test]
    fn users_and_passwords_are_redacted_from_addresses() {
        assert_eq!(redacted_address("u:p@h:1"), "xxxxx@h:1");
        assert_eq!(redacted_address("https://u:p@h:1"), "https://u:xxxxx@h:1");
    }
}

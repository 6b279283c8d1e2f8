//! How far the inputs of an aggregation may expire. The aggregation publishes it in the coordination store, and retention rules
//! name the keys that they wait for.

use std::collections::BTreeSet;

use crate::{MatchOp, Matcher};

/// No series has this label, so a matcher that names a key selects them all.
const KEY_LABEL: &str = "__watermark__";

/// The progress of an aggregation, as retention needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watermark {
    /// The outputs of all inputs before this time are stored, ms.
    pub until: i64,
    /// The metrics that rules write, which never expire as inputs.
    pub protected_names: BTreeSet<String>,
}

impl Default for Watermark {
    /// Nothing may expire.
    fn default() -> Self {
        Self { until: i64::MIN, protected_names: BTreeSet::new() }
    }
}

impl Watermark {
    /// The time in eight bytes, then each name behind the byte 0xff, which UTF-8 does not use.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.until.to_le_bytes().to_vec();
        for name in &self.protected_names {
            bytes.push(0xff);
            bytes.extend_from_slice(name.as_bytes());
        }
        bytes
    }

    /// The inverse of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (until, names) = bytes.split_first_chunk()?;
        let names =
            names.split(|byte| *byte == 0xff).skip(1).map(|name| String::from_utf8(name.to_vec()).ok());
        Some(Self { until: i64::from_le_bytes(*until), protected_names: names.collect::<Option<_>>()? })
    }

    /// The matcher that makes a retention rule wait for the watermark at `key`.
    pub fn matcher(key: &str) -> Option<Matcher> {
        Matcher::new(KEY_LABEL, MatchOp::NotEqual, key).ok()
    }

    /// The key that `matcher` names, if it comes from [`Self::matcher`].
    pub fn key_of(matcher: &Matcher) -> Option<&str> {
        (matcher.name() == KEY_LABEL && matcher.op() == MatchOp::NotEqual).then(|| matcher.value())
    }
}

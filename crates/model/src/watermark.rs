//! The watermark up to which the inputs of an aggregation may expire. The aggregation publishes it
//! in the coordination store, and retention rules name the watermark keys that they wait for.

use std::collections::BTreeSet;

use crate::{MatchOp, Matcher};

/// The label name of the matcher that carries the coordination store key of an aggregation's
/// watermark. No series has this label, so the matcher selects all series.
const KEY_LABEL: &str = "__watermark__";

/// The progress of an aggregation rule, which decides which of its input samples retention may
/// delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watermark {
    /// The time in ms before which all inputs have been aggregated and the outputs stored.
    pub until: i64,
    /// The names of the metrics that rules write. Retention never deletes them merely because they
    /// are inputs of the aggregation.
    pub protected_names: BTreeSet<String>,
}

impl Default for Watermark {
    /// Returns a watermark at the earliest possible time, so that no input sample of the
    /// aggregation may expire.
    fn default() -> Self {
        Self {
            until: i64::MIN,
            protected_names: BTreeSet::new(),
        }
    }
}

impl Watermark {
    /// Encodes the watermark's time in eight bytes, followed by each protected metric name prefixed
    /// with the byte 0xff, which never occurs in UTF-8.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.until.to_le_bytes().to_vec();
        for name in &self.protected_names {
            bytes.push(0xff);
            bytes.extend_from_slice(name.as_bytes());
        }
        bytes
    }

    /// Decodes a watermark that [`Self::encode`] wrote. Returns `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (until, names) = bytes.split_first_chunk()?;
        let names = names
            .split(|byte| *byte == 0xff)
            .skip(1)
            .map(|name| String::from_utf8(name.to_vec()).ok());
        Some(Self {
            until: i64::from_le_bytes(*until),
            protected_names: names.collect::<Option<_>>()?,
        })
    }

    /// Returns the matcher that makes a retention rule keep samples until an aggregation has
    /// processed them, according to the watermark stored at `key`.
    pub fn matcher_for_watermark_key(key: &str) -> Option<Matcher> {
        Matcher::new(KEY_LABEL, MatchOp::NotEqual, key).ok()
    }

    /// Returns the watermark key of `matcher`, if it comes from
    /// [`Self::matcher_for_watermark_key`].
    pub fn watermark_key_from_matcher(matcher: &Matcher) -> Option<&str> {
        (matcher.name() == KEY_LABEL && matcher.match_op() == MatchOp::NotEqual)
            .then(|| matcher.value())
    }
}

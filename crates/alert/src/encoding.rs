//! Text encoding of labels, matchers, fingerprints and hashes, for records and messages.

use aws_lc_rs::digest::{SHA256, digest};

/// Returns the SHA-256 hash of `bytes` in hexadecimal.
pub(crate) fn sha256_hex(bytes: impl AsRef<[u8]>) -> String {
    digest(&SHA256, bytes.as_ref())
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Decodes annotations from a JSON object.
pub(crate) fn deserialize_annotations<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<model::Labels, D::Error> {
    crate::alert::build_annotations(&serde::Deserialize::deserialize(deserializer)?)
        .map_err(serde::de::Error::custom)
}

/// Serializes labels as a JSON object.
pub(crate) mod labels {
    use std::collections::BTreeMap;

    use model::Labels;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        labels: &Labels,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_map(labels)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Labels, D::Error> {
        let pairs = BTreeMap::<String, String>::deserialize(deserializer)?;
        Labels::from_pairs(pairs).map_err(D::Error::custom)
    }
}

/// Serializes each matcher as a list of name, operator and value.
pub(crate) mod matchers {
    use model::{MatchOp, Matcher};
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        matchers: &[Matcher],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(
            matchers
                .iter()
                .map(|matcher| (matcher.name(), matcher.match_op().as_str(), matcher.value())),
        )
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Matcher>, D::Error> {
        let triples = Vec::<(String, String, String)>::deserialize(deserializer)?;
        let to_matcher = |(name, text, value): (String, String, String)| {
            let ops = [
                MatchOp::Equal,
                MatchOp::NotEqual,
                MatchOp::Regex,
                MatchOp::NotRegex,
            ];
            let op = ops.into_iter().find(|op| op.as_str() == text);
            let op = op.ok_or_else(|| D::Error::custom(format!("operator {text:?}")))?;
            Matcher::new(name, op, value).map_err(D::Error::custom)
        };
        triples.into_iter().map(to_matcher).collect()
    }
}

/// Serializes fingerprints compactly, as one string with 16 hex digits for each, because a group
/// may have thousands.
pub(crate) mod fingerprints {
    use std::collections::BTreeSet;
    use std::fmt::Write as _;

    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        fingerprints: &BTreeSet<u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut text = String::with_capacity(fingerprints.len() * 16);
        for fingerprint in fingerprints {
            // Writing to a String cannot fail.
            let _ = write!(text, "{fingerprint:016x}");
        }
        serializer.serialize_str(&text)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeSet<u64>, D::Error> {
        let text = String::deserialize(deserializer)?;
        let parse_fingerprint = |digits: &[u8]| {
            let digits = std::str::from_utf8(digits).map_err(D::Error::custom)?;
            u64::from_str_radix(digits, 16).map_err(D::Error::custom)
        };
        text.as_bytes().chunks(16).map(parse_fingerprint).collect()
    }
}

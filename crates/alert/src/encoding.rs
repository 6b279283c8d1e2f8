//! Text encoding of labels, matchers, fingerprints and hashes, for records and messages.

use aws_lc_rs::digest::{SHA256, digest};

/// SHA-256 in hexadecimal digits.
pub(crate) fn hash(bytes: impl AsRef<[u8]>) -> String {
    digest(&SHA256, bytes.as_ref()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes annotations from a JSON object.
pub(crate) fn annotations<'de, D: serde::Deserializer<'de>>(from: D) -> Result<model::Labels, D::Error> {
    crate::alert::annotations(&serde::Deserialize::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Labels as a JSON object.
pub(crate) mod labels {
    use std::collections::BTreeMap;

    use model::Labels;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(labels: &Labels, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(labels)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Labels, D::Error> {
        let pairs = BTreeMap::<String, String>::deserialize(from)?;
        Labels::from_pairs(pairs).map_err(D::Error::custom)
    }
}

/// Matchers as lists of name, operator and value.
pub(crate) mod matchers {
    use model::{MatchOp, Matcher};
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(matchers: &[Matcher], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(
            matchers.iter().map(|matcher| (matcher.name(), matcher.op().as_str(), matcher.value())),
        )
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Matcher>, D::Error> {
        let all = Vec::<(String, String, String)>::deserialize(from)?;
        let matcher = |(name, text, value): (String, String, String)| {
            let ops = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
            let op = ops.into_iter().find(|op| op.as_str() == text);
            let op = op.ok_or_else(|| D::Error::custom(format!("operator {text:?}")))?;
            Matcher::new(name, op, value).map_err(D::Error::custom)
        };
        all.into_iter().map(matcher).collect()
    }
}

/// Fingerprints as one text of 16 digits each: groups may have thousands.
pub(crate) mod fingerprints {
    use std::collections::BTreeSet;
    use std::fmt::Write as _;

    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(all: &BTreeSet<u64>, to: S) -> Result<S::Ok, S::Error> {
        let mut text = String::with_capacity(all.len() * 16);
        for one in all {
            // Writing to a String cannot fail.
            let _ = write!(text, "{one:016x}");
        }
        to.serialize_str(&text)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<u64>, D::Error> {
        let text = String::deserialize(from)?;
        let one = |digits: &[u8]| {
            let digits = std::str::from_utf8(digits).map_err(D::Error::custom)?;
            u64::from_str_radix(digits, 16).map_err(D::Error::custom)
        };
        text.as_bytes().chunks(16).map(one).collect()
    }
}

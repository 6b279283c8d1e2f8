//! Label set helpers: formatting for messages as in Prometheus, and byte-level iteration for hot
//! paths.

use model::Labels;
use promql::quote::push_go_quoted_string;

/// Formats labels as `{a="1", b="2"}`. Names that are not valid legacy label names are quoted too.
pub(crate) fn format_labels(labels: &Labels) -> String {
    let mut out = String::from("{");
    for (index, (name, value)) in labels.iter().enumerate() {
        if index > 0 {
            out.push_str(", ");
        }
        let is_legacy_name = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
            && !name.as_bytes().first().is_some_and(u8::is_ascii_digit);
        if is_legacy_name {
            out.push_str(name);
        } else {
            push_go_quoted_string(&mut out, name);
        }
        out.push('=');
        push_go_quoted_string(&mut out, value);
    }
    out.push('}');
    out
}

/// Iterates over the pairs of a label set as bytes, without validating their UTF-8 again.
pub(crate) fn raw_label_pairs(labels: &Labels) -> RawPairs<'_> {
    RawPairs {
        rest: labels.as_bytes(),
    }
}

/// An iterator over the labels of a label set as byte slices: the name, the value and the canonical
/// encoding of the whole pair.
#[derive(Clone)]
pub(crate) struct RawPairs<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for RawPairs<'a> {
    type Item = (&'a [u8], &'a [u8], &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let start = self.rest;
        let (name, rest) = split_off_length_prefixed_bytes(start)?;
        let (value, rest) = split_off_length_prefixed_bytes(rest)?;
        self.rest = rest;
        Some((name, value, &start[..start.len() - rest.len()]))
    }
}

#[inline]
fn split_off_length_prefixed_bytes(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut len = 0usize;
    let mut position = 0;
    loop {
        let byte = *bytes.get(position)?;
        len |= usize::from(byte & 0x7f) << (7 * position as u32).min(56);
        position += 1;
        if byte & 0x80 == 0 {
            break;
        }
    }
    bytes[position..].split_at_checked(len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn raw_label_pairs_concatenate_to_the_encoded_label_set(a in prop::collection::btree_map("[a-c_é]{1,3}", "[a-cé]{1,200}", 0..4)) {
            let a = Labels::from_pairs(a).unwrap();
            let joined: Vec<u8> = raw_label_pairs(&a).flat_map(|(_, _, pair)| pair.to_vec()).collect();
            prop_assert_eq!(joined, a.as_bytes());
        }
    }
}

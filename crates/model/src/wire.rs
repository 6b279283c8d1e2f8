//! A binary encoding for the values that nodes exchange and keep in the coordination store.
//! Numbers are little endian, and strings and collections begin with a 32-bit length.

mod targets;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{Labels, NodeId};

/// A value with a binary encoding.
pub trait Wire: Sized {
    /// Appends the encoding of the value to `out`.
    fn write_to(&self, out: &mut Vec<u8>);

    /// Consumes a value from the front of `input`. Returns `None` if the bytes are corrupt.
    fn read_from(input: &mut &[u8]) -> Option<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Wire for $type {
            fn write_to(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            fn read_from(input: &mut &[u8]) -> Option<Self> {
                let (number, rest) = input.split_first_chunk()?;
                *input = rest;
                Some(Self::from_le_bytes(*number))
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64, i64, f64);

macro_rules! tuples {
    ($($name:ident)*) => {
        impl<$($name: Wire),*> Wire for ($($name,)*) {
            #[allow(non_snake_case, reason = "the macro uses the type names as variables")]
            fn write_to(&self, out: &mut Vec<u8>) {
                let ($($name,)*) = self;
                $($name.write_to(out);)*
            }

            fn read_from(input: &mut &[u8]) -> Option<Self> {
                Some(($($name::read_from(input)?,)*))
            }
        }
    };
}

tuples!(A B);
tuples!(A B C);

impl Wire for usize {
    fn write_to(&self, out: &mut Vec<u8>) {
        (*self as u64).write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        usize::try_from(u64::read_from(input)?).ok()
    }
}

impl Wire for NodeId {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.0.write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        u64::read_from(input).map(Self)
    }
}

fn write_length_prefixed_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    (bytes.len() as u32).write_to(out);
    out.extend_from_slice(bytes);
}

fn read_length_prefixed_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::read_from(input)? as usize;
    let (bytes, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(bytes)
}

impl Wire for String {
    fn write_to(&self, out: &mut Vec<u8>) {
        write_length_prefixed_bytes(self.as_bytes(), out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        std::str::from_utf8(read_length_prefixed_bytes(input)?)
            .ok()
            .map(str::to_owned)
    }
}

impl Wire for Labels {
    fn write_to(&self, out: &mut Vec<u8>) {
        write_length_prefixed_bytes(self.as_bytes(), out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        Labels::from_canonical_bytes(read_length_prefixed_bytes(input)?).ok()
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        (self.len() as u32).write_to(out);
        self.iter().for_each(|item| item.write_to(out));
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        // Do not preallocate: the length may be corrupt.
        (0..u32::read_from(input)?)
            .map(|_| T::read_from(input))
            .collect()
    }
}

impl<T: Wire> Wire for Arc<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        (**self).write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        T::read_from(input).map(Self::new)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        u8::from(self.is_some()).write_to(out);
        self.iter().for_each(|item| item.write_to(out));
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        match u8::read_from(input)? {
            0 => Some(None),
            1 => T::read_from(input).map(Some),
            _ => None,
        }
    }
}

impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn write_to(&self, out: &mut Vec<u8>) {
        (self.len() as u32).write_to(out);
        for (key, value) in self {
            key.write_to(out);
            value.write_to(out);
        }
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        (0..u32::read_from(input)?)
            .map(|_| Some((K::read_from(input)?, V::read_from(input)?)))
            .collect()
    }
}

/// Encodes `value`, prefixed with a version byte.
pub fn encode_with_version_byte(version: u8, value: &impl Wire) -> Vec<u8> {
    let mut out = vec![version];
    value.write_to(&mut out);
    out
}

/// Decodes the output of [`encode_with_version_byte`]. Returns `None` if it is corrupt or has
/// another version.
pub fn decode_with_version_byte<T: Wire>(version: u8, bytes: &[u8]) -> Option<T> {
    let mut rest = bytes.strip_prefix(&[version])?;
    T::read_from(&mut rest).filter(|_| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    type Value = (Option<u16>, Vec<String>, BTreeMap<u8, usize>);

    #[test]
    fn wire_encoding_is_stable_and_corrupt_bytes_are_rejected() {
        let value: Value = (Some(258), vec!["ab".to_owned()], BTreeMap::from([(7, 9)]));
        let bytes = encode_with_version_byte(3, &value);

        let option = [1, 2, 1];
        let strings = [1, 0, 0, 0, 2, 0, 0, 0, b'a', b'b'];
        let map = [1, 0, 0, 0, 7, 9, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(bytes, [&[3][..], &option, &strings, &map].concat());
        assert_eq!(decode_with_version_byte(3, &bytes), Some(value));

        assert_eq!(
            decode_with_version_byte::<Value>(4, &bytes),
            None,
            "another version"
        );
        assert_eq!(
            decode_with_version_byte::<Value>(3, &[&bytes[..], &[0]].concat()),
            None,
            "trailing bytes"
        );
        for length in 0..bytes.len() {
            assert_eq!(
                decode_with_version_byte::<Value>(3, &bytes[..length]),
                None,
                "truncated to {length} bytes"
            );
        }
    }
}

//! Encoding of group and alert views, for peers and for the records of `keep_firing`.

use std::collections::BTreeMap;

use model::Labels;

use crate::evaluation::AlertState;
use crate::view::{AlertView, AlertingView, GroupView, Health, RuleView};

/// The version of the encoding. Data with any other version is rejected.
const VERSION: u8 = 1;

/// A value with a binary encoding. `take` consumes it from the front of `input`, and returns `None`
/// if the bytes are corrupt.
pub(crate) trait Wire: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(input: &mut &[u8]) -> Option<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                let (number, rest) = input.split_first_chunk()?;
                *input = rest;
                Some(Self::from_le_bytes(*number))
            }
        }
    )*};
}

numbers!(u8, u32, u64, i64, f64);

macro_rules! structs {
    ($($type:ident { $($field:ident),* })*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Wire::take(input)?),* })
            }
        }
    )*};
}

structs! {
    GroupView { tenant, name, file, token, interval, limit, rules, last_evaluation, evaluation_time }
    RuleView { name, query, labels, health, last_error, last_evaluation, evaluation_time, alerting }
    AlertingView { state, duration, keep_firing_for, annotations, alerts }
    AlertView { labels, annotations, state, active_at, keep_firing_since, value }
}

/// Implements [`Wire`] for fieldless enums, which are encoded as the index of the variant.
macro_rules! choices {
    ($($type:ty: $($value:path),*;)*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend([$($value),*].iter().position(|value| value == self).map(|at| at as u8));
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                [$($value),*].get(usize::from(u8::take(input)?)).copied()
            }
        }
    )*};
}

choices! {
    Health: Health::Unknown, Health::Ok, Health::Err;
    AlertState: AlertState::Inactive, AlertState::Pending, AlertState::Firing;
}

impl Wire for usize {
    fn put(&self, out: &mut Vec<u8>) {
        (*self as u64).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        usize::try_from(u64::take(input)?).ok()
    }
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    (bytes.len() as u32).put(out);
    out.extend_from_slice(bytes);
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::take(input)? as usize;
    let (bytes, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(bytes)
}

impl Wire for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(self.as_bytes(), out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        std::str::from_utf8(take_bytes(input)?).ok().map(str::to_owned)
    }
}

impl Wire for Labels {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(self.as_bytes(), out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Labels::from_canonical(take_bytes(input)?).ok()
    }
}

impl Wire for BTreeMap<String, String> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u32).put(out);
        for (name, value) in self {
            name.put(out);
            value.put(out);
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        (0..u32::take(input)?).map(|_| Some((String::take(input)?, String::take(input)?))).collect()
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_some()));
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        match u8::take(input)? {
            0 => Some(None),
            _ => T::take(input).map(Some),
        }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u32).put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        // A corrupt count cannot cause a large allocation, because each value consumes at least one
        // byte.
        (0..u32::take(input)?).map(|_| T::take(input)).collect()
    }
}

/// Encodes `value`, preceded by the version byte.
pub(crate) fn encode(value: &impl Wire) -> Vec<u8> {
    let mut out = vec![VERSION];
    value.put(&mut out);
    out
}

/// Decodes the output of [`encode`]. Returns `None` if the bytes are corrupt or have another
/// version.
pub(crate) fn decode<T: Wire>(bytes: &[u8]) -> Option<T> {
    let (&VERSION, mut rest) = bytes.split_first()? else { return None };
    let value = T::take(&mut rest)?;
    rest.is_empty().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_round_trip_and_truncated_input_is_rejected() {
        let labels = Labels::from_pairs([("a", "b"), ("c", "ü")]).unwrap();
        let alert = AlertView {
            labels: labels.clone(),
            annotations: Labels::empty(),
            state: AlertState::Firing,
            active_at: -5,
            keep_firing_since: Some(7),
            value: 1.5,
        };
        let alerting = AlertingView {
            state: Some(AlertState::Pending),
            duration: 60.0,
            keep_firing_for: 0.0,
            annotations: labels.clone(),
            alerts: vec![alert],
        };
        let rule = |alerting| RuleView {
            name: "r".into(),
            query: "up".into(),
            labels: BTreeMap::from([("a".into(), String::new())]),
            health: Health::Err,
            last_error: "no".into(),
            last_evaluation: 5,
            evaluation_time: 0.25,
            alerting,
        };
        let group = GroupView {
            tenant: "t".into(),
            name: "g".into(),
            file: "f".into(),
            token: "t".into(),
            interval: 15.0,
            limit: 3,
            rules: vec![rule(None), rule(Some(alerting))],
            last_evaluation: 6,
            evaluation_time: 0.5,
        };

        let groups = vec![group.clone(), group];
        let bytes = encode(&groups);
        assert_eq!(decode(&bytes), Some(groups));

        for cut in 0..bytes.len() {
            assert_eq!(decode::<Vec<GroupView>>(&bytes[..cut]), None, "cut at {cut}");
        }
        // A huge element count is rejected without allocating.
        assert_eq!(decode::<Vec<GroupView>>(&[VERSION, 255, 255, 255, 255]), None);
    }
}

//! The histograms of one series that are not sealed into chunks yet.
//!
//! Only the newest is kept whole. Each older one is encoded against its successor, so a query
//! decodes no further back than it reads.

use std::sync::Arc;

use model::Histogram;

use crate::codec::Reader;
use crate::entry::{decode_histogram, encode_histogram};

#[derive(Clone, Debug, Default)]
pub(super) struct UnsealedHistograms {
    newest: Option<(i64, Arc<Histogram>)>,
    /// The timestamp of each older histogram and its offset in `encoded`, ascending.
    older: Vec<(i64, usize)>,
    encoded: Vec<u8>,
}

impl UnsealedHistograms {
    /// Appends a histogram that is newer than all others.
    pub(super) fn push(&mut self, timestamp: i64, histogram: Arc<Histogram>) {
        if let Some((previous_timestamp, previous)) = &self.newest {
            self.older.push((*previous_timestamp, self.encoded.len()));
            encode_histogram(Some(&histogram), previous, &mut self.encoded);
        }
        self.newest = Some((timestamp, histogram));
    }

    /// Returns the histograms from `oldest` on, the newest first.
    pub(super) fn newest_first(&self, oldest: i64) -> impl Iterator<Item = (i64, Arc<Histogram>)> {
        let newest = self.newest.clone().filter(|(at, _)| *at >= oldest);
        let mut successor = newest.as_ref().map(|(_, histogram)| Arc::clone(histogram));
        let older = self.older.iter().rev();
        let older = older.take_while(move |(at, _)| *at >= oldest);
        newest.into_iter().chain(older.map(move |&(at, offset)| {
            let mut reader = Reader::new(&self.encoded[offset..]);
            let histogram = decode_histogram(&mut reader, successor.as_deref())
                .expect("encoded against its successor");
            (at, Arc::clone(successor.insert(Arc::new(histogram))))
        }))
    }

    /// Keeps the histograms whose timestamps `keep` accepts.
    pub(super) fn retain(&mut self, keep: impl Fn(i64) -> bool) {
        let kept = Vec::from_iter(self.newest_first(i64::MIN).filter(|(at, _)| keep(*at)));
        *self = Self::default();
        for (timestamp, histogram) in kept.into_iter().rev() {
            self.push(timestamp, histogram);
        }
    }

    /// Returns the size of the histograms when they are decoded.
    pub(super) fn decoded_bytes(&self) -> usize {
        (self.newest_first(i64::MIN))
            .map(|(_, histogram)| histogram.memory_bytes())
            .sum()
    }

    /// Returns the memory use in bytes, without the newest histogram, which is shared.
    pub(super) fn memory_bytes(&self) -> usize {
        self.older.capacity() * size_of::<(i64, usize)>() + self.encoded.capacity()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::entry::arbitrary_histogram;

    proptest! {
        #[test]
        fn histograms_are_read_back_bit_for_bit(
            histograms in prop::collection::vec(arbitrary_histogram(), 0..6),
            oldest in 0..7_i64,
            removed in 0..7_i64,
        ) {
            let mut unsealed = UnsealedHistograms::default();
            let mut expected = Vec::from_iter((0..).zip(histograms));
            for (timestamp, histogram) in &expected {
                unsealed.push(*timestamp, Arc::new(histogram.clone()));
            }
            unsealed.retain(|timestamp| timestamp != removed);

            expected.retain(|(timestamp, _)| *timestamp != removed && *timestamp >= oldest);
            let read = Vec::from_iter(unsealed.newest_first(oldest));
            prop_assert_eq!(read.len(), expected.len());
            for (read, expected) in read.iter().rev().zip(&expected) {
                prop_assert!(read.0 == expected.0 && read.1.is_bitwise_equal(&expected.1));
            }
        }
    }
}

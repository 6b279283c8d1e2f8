//! Encodes the contents of a write batch other than float samples: start timestamps, histograms and
//! exemplars.
//!
//! Start timestamps precede the rows (the float samples of one target at one timestamp), so that a
//! row is applied together with them; a row that is not listed has none. A histogram is encoded
//! relative to the newest stored histogram of its series, or to the series' previous one in the
//! same log entry.

use std::sync::Arc;

use hashbrown::HashMap;
use model::{Exemplar, Histogram, Labels};
use xxhash_rust::xxh3::xxh3_64;

use super::histogram::{decode_histogram, encode_histogram};
use super::{SlotId, mix_number_into_hash};
use crate::codec::{DecodeError, Reader, put_length_prefixed_bytes, put_signed_varint, put_varint};

const BASE_NONE: u8 = 0;
const BASE_APPLIED: u8 = 1;
const BASE_ENTRY: u8 = 2;

/// The start timestamps of one row (the samples of one target at one timestamp).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowStarts {
    /// The index of the row (the samples of one target at one timestamp) in the write batch.
    pub(crate) row: u32,
    /// Whether a sample without an explicit start timestamp in `listed` inherits that of its
    /// series' newest sample. Otherwise it has none.
    pub(crate) inherit: bool,
    /// The start timestamps that are stored explicitly, each as (position of the sample in the row,
    /// start timestamp).
    pub(crate) listed: Vec<(u32, i64)>,
}

impl RowStarts {
    /// Returns the smallest representation of the start timestamps `starts`, or `None` if no sample
    /// has one. `inherited` has the start timestamp of the newest stored sample of each series.
    pub(crate) fn from_start_timestamps(
        row: u32,
        starts: &[i64],
        inherited: Option<&[i64]>,
    ) -> Option<Self> {
        let list_differing = |differs: &dyn Fn(usize, i64) -> bool| -> Vec<(u32, i64)> {
            let differing = starts
                .iter()
                .enumerate()
                .filter(|(at, start)| differs(*at, **start));
            differing.map(|(at, start)| (at as u32, *start)).collect()
        };

        let absolute = Self {
            row,
            inherit: false,
            listed: list_differing(&|_, start| start != 0),
        };
        if absolute.listed.is_empty() {
            return None;
        }

        let Some(inherited) = inherited else {
            return Some(absolute);
        };
        let relative = Self {
            row,
            inherit: true,
            listed: list_differing(&|at, start| inherited.get(at) != Some(&start)),
        };
        Some(if relative.listed.len() < absolute.listed.len() {
            relative
        } else {
            absolute
        })
    }

    /// Computes the start timestamp of the sample of each series in `slots`. `inherited` returns
    /// the start timestamp of a series' newest stored sample.
    pub(crate) fn resolve_start_timestamps(
        &self,
        slots: &[u32],
        inherited: impl Fn(u32) -> i64,
        out: &mut Vec<i64>,
    ) -> Result<(), DecodeError> {
        out.clear();
        if self.inherit {
            out.extend(slots.iter().map(|slot| inherited(*slot)));
        } else {
            out.resize(slots.len(), 0);
        }

        for (position, start) in &self.listed {
            let target = out.get_mut(*position as usize);
            *target.ok_or(DecodeError::Invalid {
                what: "position of a start timestamp",
                at: 0,
            })? = *start;
        }
        Ok(())
    }
}

/// A native histogram sample in a log entry.
#[derive(Clone, Debug)]
pub(crate) struct HistogramRecord {
    pub(crate) slot: SlotId,
    pub(crate) timestamp: i64,
    /// The start timestamp of the sample, or 0 if it is unknown.
    pub(crate) start: i64,
    pub(crate) histogram: Arc<Histogram>,
}

/// The newest histogram of each series within one log entry. The series' next histogram is
/// delta-encoded against it.
type PreviousHistograms = HashMap<SlotId, Arc<Histogram>>;

/// Encodes the start timestamps, histograms and exemplars of a batch. The delta encoding state
/// carries over to the later batches of the log entry.
#[derive(Debug, Default)]
pub(crate) struct RecordEncoder {
    starts: Vec<RowStarts>,
    histograms: Vec<u8>,
    n_histograms: u64,
    last_timestamp_and_start: (i64, i64),
    previous_histograms: PreviousHistograms,
    exemplars: Vec<u8>,
    n_exemplars: u64,
    last_exemplar_timestamp: i64,
    histogram_checksum: u64,
}

impl RecordEncoder {
    pub(crate) fn push_start_timestamps(&mut self, starts: RowStarts) {
        self.starts.push(starts);
    }

    /// Adds a histogram. `applied` is the newest histogram of its series in the shard state to
    /// which the log entry will be applied.
    pub(crate) fn push_histogram(&mut self, record: &HistogramRecord, applied: Option<&Histogram>) {
        self.n_histograms += 1;
        let HistogramRecord {
            slot,
            timestamp,
            start,
            histogram,
        } = record;
        let out = &mut self.histograms;
        put_varint(out, u64::from(slot.0));
        put_varint(out, u64::from(slot.1));
        put_signed_varint(out, timestamp.wrapping_sub(self.last_timestamp_and_start.0));
        put_signed_varint(out, start.wrapping_sub(self.last_timestamp_and_start.1));
        self.last_timestamp_and_start = (*timestamp, *start);

        let previous = self
            .previous_histograms
            .insert(*slot, Arc::clone(histogram));
        let (kind, base) = match (&previous, applied) {
            (Some(previous), _) => (BASE_ENTRY, Some(&**previous)),
            (None, Some(applied)) => (BASE_APPLIED, Some(applied)),
            (None, None) => (BASE_NONE, None),
        };
        out.push(kind);
        encode_histogram(base, histogram, out);
        self.histogram_checksum =
            mix_number_into_hash(self.histogram_checksum, hash_histogram_record(record));
    }

    pub(crate) fn push_exemplar(&mut self, slot: SlotId, exemplar: &Exemplar) {
        self.n_exemplars += 1;
        let out = &mut self.exemplars;
        put_varint(out, u64::from(slot.0));
        put_varint(out, u64::from(slot.1));
        put_signed_varint(
            out,
            exemplar
                .timestamp
                .wrapping_sub(self.last_exemplar_timestamp),
        );
        self.last_exemplar_timestamp = exemplar.timestamp;
        out.extend_from_slice(&exemplar.value.to_bits().to_le_bytes());
        put_length_prefixed_bytes(out, exemplar.labels.as_bytes());
    }

    /// Returns whether no histogram or exemplar was added to the current batch.
    pub(crate) fn is_empty(&self) -> bool {
        self.n_histograms == 0 && self.n_exemplars == 0
    }

    /// Returns the checksum of all histograms added to the log entry.
    pub(super) fn histogram_checksum(&self) -> u64 {
        self.histogram_checksum
    }

    /// Moves the collected start timestamps into `out`, encoded. In a log entry they precede the
    /// float samples.
    pub(super) fn drain_start_timestamps_into(&mut self, out: &mut Vec<u8>) {
        put_varint(out, self.starts.len() as u64);
        let mut last_row = 0;
        for RowStarts {
            row,
            inherit,
            listed,
        } in self.starts.drain(..)
        {
            put_varint(out, u64::from(row - last_row));
            last_row = row;
            out.push(u8::from(inherit));
            put_varint(out, listed.len() as u64);
            let mut last_position = 0;
            let mut last_start = 0i64;
            for (position, start) in listed {
                put_varint(out, u64::from(position - last_position));
                put_signed_varint(out, start.wrapping_sub(last_start));
                (last_position, last_start) = (position, start);
            }
        }
    }

    /// Moves the encoded histograms and exemplars into `out`. In a log entry they follow the float
    /// samples.
    pub(super) fn drain_histograms_and_exemplars(&mut self, out: &mut Vec<u8>) {
        put_varint(out, self.n_histograms);
        out.append(&mut self.histograms);
        put_varint(out, self.n_exemplars);
        out.append(&mut self.exemplars);
        (self.n_histograms, self.n_exemplars) = (0, 0);
    }
}

/// Decodes the histograms and exemplars of a log entry, batch after batch.
#[derive(Debug, Default)]
pub(crate) struct RecordReader {
    last_timestamp_and_start: (i64, i64),
    previous_histograms: PreviousHistograms,
    last_exemplar_timestamp: i64,
    histogram_checksum: u64,
}

impl RecordReader {
    /// Returns the checksum of all histograms read so far.
    pub(super) fn histogram_checksum(&self) -> u64 {
        self.histogram_checksum
    }

    /// Decodes the next histogram of a log entry. It may be delta-encoded against the newest stored
    /// histogram of its series, which `applied` returns. Pass the record to
    /// [`Self::finish_histogram`] before the next call.
    pub(super) fn next_histogram(
        &mut self,
        reader: &mut Reader<'_>,
        applied: impl Fn(SlotId) -> Option<Arc<Histogram>>,
    ) -> Result<HistogramRecord, DecodeError> {
        let slot = (
            reader.read_varint32("source")?,
            reader.read_varint32("slot")?,
        );
        let timestamp = self
            .last_timestamp_and_start
            .0
            .wrapping_add(reader.read_signed_varint()?);
        let start = self
            .last_timestamp_and_start
            .1
            .wrapping_add(reader.read_signed_varint()?);
        self.last_timestamp_and_start = (timestamp, start);

        let base = match reader.read_u8()? {
            BASE_NONE => None,
            BASE_APPLIED => applied(slot),
            BASE_ENTRY => self.previous_histograms.get(&slot).cloned(),
            _ => return Err(reader.invalid_field("base of a histogram")),
        };
        let histogram = Arc::new(decode_histogram(reader, base.as_deref())?);
        let record = HistogramRecord {
            slot,
            timestamp,
            start,
            histogram,
        };
        self.histogram_checksum =
            mix_number_into_hash(self.histogram_checksum, hash_histogram_record(&record));
        Ok(record)
    }

    /// Keeps a histogram as the base of the next one of its series. Until then it is not shared, so
    /// its reset hint can be changed without a copy.
    pub(super) fn finish_histogram(&mut self, record: HistogramRecord) {
        (self.previous_histograms).insert(record.slot, record.histogram);
    }

    pub(super) fn next_exemplar(
        &mut self,
        reader: &mut Reader<'_>,
    ) -> Result<(SlotId, Exemplar), DecodeError> {
        let slot = (
            reader.read_varint32("source")?,
            reader.read_varint32("slot")?,
        );
        let timestamp = self
            .last_exemplar_timestamp
            .wrapping_add(reader.read_signed_varint()?);
        self.last_exemplar_timestamp = timestamp;
        let value = f64::from_bits(reader.read_u64()?);
        let labels = Labels::from_canonical_bytes(reader.read_bytes()?)
            .map_err(|_| reader.invalid_field("labels of an exemplar"))?;
        Ok((
            slot,
            Exemplar {
                labels,
                value,
                timestamp,
            },
        ))
    }
}

/// Decodes the output of [`RecordEncoder::drain_start_timestamps_into`].
pub(super) fn read_start_timestamps(
    reader: &mut Reader<'_>,
) -> Result<Vec<RowStarts>, DecodeError> {
    let mut rows = Vec::new();
    let mut row = 0u32;
    for _ in 0..reader.read_count(3)? {
        row = row
            .checked_add(reader.read_varint32("row")?)
            .ok_or_else(|| reader.invalid_field("row"))?;
        let inherit = match reader.read_u8()? {
            0 => false,
            1 => true,
            _ => return Err(reader.invalid_field("kind of start timestamps")),
        };

        let count = reader.read_count(2)?;
        let mut listed = Vec::with_capacity(count);
        let mut position = 0u32;
        let mut start = 0i64;
        for _ in 0..count {
            let step = reader.read_varint32("position")?;
            position = position
                .checked_add(step)
                .ok_or_else(|| reader.invalid_field("position"))?;
            start = start.wrapping_add(reader.read_signed_varint()?);
            listed.push((position, start));
        }
        rows.push(RowStarts {
            row,
            inherit,
            listed,
        });
    }
    Ok(rows)
}

/// Hashes all fields of a histogram record.
fn hash_histogram_record(record: &HistogramRecord) -> u64 {
    let mut bytes = Vec::with_capacity(record.histogram.memory_bytes());
    encode_histogram(None, &record.histogram, &mut bytes);
    let packed_slot = u64::from(record.slot.0) << 32 | u64::from(record.slot.1);
    mix_number_into_hash(
        mix_number_into_hash(
            mix_number_into_hash(xxh3_64(&bytes), packed_slot),
            record.timestamp as u64,
        ),
        record.start as u64,
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::histogram::tests::arbitrary_histogram;
    use super::*;

    proptest! {
        #[test]
        fn histograms_exemplars_and_start_timestamps_round_trip_through_a_log_entry(
            batches in prop::collection::vec(
                (
                    prop::collection::vec((0u32..3, 0u32..3, any::<i64>(), any::<i64>(), arbitrary_histogram()), 0..6),
                    prop::collection::vec((any::<i64>(), any::<u64>(), "[a-z]{0,5}"), 0..4),
                    prop::collection::vec(prop::collection::vec(-3i64..4, 0..9), 0..4),
                ),
                1..4,
            ),
            applied in arbitrary_histogram(),
        ) {
            let applied = Arc::new(applied);
            let mut encoder = RecordEncoder::default();
            let mut bytes = Vec::new();
            let inherited = [0, 1, 2, 3, 1, 2, 3, 0, 1];
            for (histograms, exemplars, rows) in &batches {
                for (row, starts) in (0..).zip(rows) {
                    if let Some(starts) = RowStarts::from_start_timestamps(row, starts, Some(&inherited[..starts.len()])) {
                        encoder.push_start_timestamps(starts);
                    }
                }
                for (source, slot, timestamp, start, histogram) in histograms {
                    let record = HistogramRecord {
                        slot: (*source, *slot), timestamp: *timestamp, start: *start, histogram: Arc::new(histogram.clone()),
                    };
                    encoder.push_histogram(&record, (*slot == 1).then_some(&*applied));
                }
                for (timestamp, bits, id) in exemplars {
                    let labels = Labels::from_pairs([("id", id)]).unwrap();
                    let exemplar = Exemplar { labels, value: f64::from_bits(*bits), timestamp: *timestamp };
                    encoder.push_exemplar((7, 8), &exemplar);
                }
                encoder.drain_start_timestamps_into(&mut bytes);
                encoder.drain_histograms_and_exemplars(&mut bytes);
            }

            let mut reader = Reader::new(&bytes);
            let mut records = RecordReader::default();
            for (histograms, exemplars, rows) in &batches {
                let starts = read_start_timestamps(&mut reader).unwrap();
                for (row, expected) in (0..).zip(rows) {
                    let slots: Vec<u32> = (0..expected.len() as u32).collect();
                    let mut found = vec![0; expected.len()];
                    if let Some(row_starts) = starts.iter().find(|s| s.row == row) {
                        row_starts.resolve_start_timestamps(&slots, |slot| inherited[slot as usize], &mut found).unwrap();
                    }
                    prop_assert_eq!(&found, expected);
                }
                for _ in 0..reader.read_count(1).unwrap() {
                    let record = records.next_histogram(&mut reader, |slot| (slot.1 == 1).then(|| Arc::clone(&applied))).unwrap();
                    records.finish_histogram(record);
                }
                prop_assert_eq!(reader.read_varint().unwrap(), exemplars.len() as u64);
                for (timestamp, bits, _) in exemplars {
                    let (slot, exemplar) = records.next_exemplar(&mut reader).unwrap();
                    prop_assert_eq!((slot, exemplar.timestamp, exemplar.value.to_bits()), ((7, 8), *timestamp, *bits));
                }
                let _ = histograms;
            }
            prop_assert!(reader.is_empty());
            prop_assert_eq!(records.histogram_checksum(), encoder.histogram_checksum());
        }
    }

    #[test]
    fn unchanged_start_timestamps_are_not_stored_explicitly() {
        let same = RowStarts::from_start_timestamps(4, &[5, 5, 6], Some(&[5, 5, 6])).unwrap();
        assert_eq!((same.inherit, same.listed.len()), (true, 0));
        assert_eq!(
            RowStarts::from_start_timestamps(4, &[0, 0], Some(&[5, 5])),
            None
        );
        let fresh = RowStarts::from_start_timestamps(0, &[5, 0], None).unwrap();
        assert_eq!((fresh.inherit, fresh.listed), (false, vec![(0, 5)]));
    }
}

//! The contents of a queue record: definitions of the series that are new to the segment, and
//! samples that refer to series by number.
//!
//! Each item is a type byte followed by varints, length-prefixed strings and 8-byte floats. Series
//! numbers and timestamps are encoded as deltas from the previous item.

use model::{Exemplar, Labels, MetricKind, MetricMetadata, Sample, varint};

/// The error for a record that cannot be decoded although its checksum matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CorruptRecord;

/// One entry of a queue record: a series definition, a sample, an exemplar, metadata, or a scrape
/// or time marker.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Item<'a> {
    /// A series definition: for the rest of the segment, `number` stands for the series with these
    /// canonical label bytes.
    Series { number: u32, labels: &'a [u8] },
    /// A float sample. A `start` of 0 means that the start timestamp is unknown.
    Float {
        series: u32,
        sample: Sample,
        start: i64,
    },
    /// A native histogram as encoded by [`formats::remote_write::encode::encode_histogram`], which
    /// includes its timestamp.
    Histogram {
        series: u32,
        timestamp: i64,
        start: i64,
        encoded: &'a [u8],
    },
    /// An exemplar. `series` is the number that this queue segment assigned to its series.
    Exemplar { series: u32, exemplar: Exemplar },
    /// The metadata of a metric family.
    Metadata(MetricMetadata),
    /// Marks the end of a scrape: the preceding items of the record are everything that `target`
    /// exposed at `timestamp`. The series in `untracked` get no staleness markers.
    Scrape {
        target: u64,
        timestamp: i64,
        untracked: Vec<u32>,
    },
    /// The time at which the record was written, in milliseconds; always the first item. It is
    /// encoded as an empty scrape of target 0.
    Received(i64),
}

const SERIES: u8 = 1;
const FLOAT: u8 = 2;
const FLOAT_WITH_START: u8 = 3;
const HISTOGRAM: u8 = 4;
const EXEMPLAR: u8 = 5;
const METADATA: u8 = 6;
const SCRAPE: u8 = 7;

/// The previous series number and timestamp, from which deltas are computed.
#[derive(Debug, Default)]
struct DeltaBase {
    series: i64,
    timestamp: i64,
}

/// Encodes items into the payload of a queue record.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    /// The bytes of the record that have been encoded so far.
    pub(crate) out: Vec<u8>,
    previous: DeltaBase,
}

impl Writer {
    /// Creates a writer that reserves `len` bytes before the record.
    pub(crate) fn with_reserved_header_bytes(len: usize) -> Self {
        Self {
            out: vec![0; len],
            ..Self::default()
        }
    }

    pub(crate) fn write_item(&mut self, item: &Item<'_>) {
        match item {
            Item::Series { number, labels } => {
                self.out.push(SERIES);
                self.write_varint(u64::from(*number));
                self.write_length_prefixed(labels);
            }
            Item::Float {
                series,
                sample,
                start,
            } => {
                self.write_sample_header(
                    if *start == 0 { FLOAT } else { FLOAT_WITH_START },
                    *series,
                    sample.timestamp,
                );
                if *start != 0 {
                    self.write_signed_varint(sample.timestamp.wrapping_sub(*start));
                }
                self.out.extend_from_slice(&sample.value.to_le_bytes());
            }
            Item::Histogram {
                series,
                timestamp,
                start,
                encoded,
            } => {
                self.write_sample_header(HISTOGRAM, *series, *timestamp);
                self.write_signed_varint(*start);
                self.write_length_prefixed(encoded);
            }
            Item::Exemplar { series, exemplar } => {
                self.write_sample_header(EXEMPLAR, *series, exemplar.timestamp);
                self.out.extend_from_slice(&exemplar.value.to_le_bytes());
                self.write_length_prefixed(exemplar.labels.as_bytes());
            }
            Item::Metadata(metadata) => {
                self.out.extend_from_slice(&[METADATA, metadata.kind as u8]);
                for text in [&metadata.family, &metadata.help, &metadata.unit] {
                    self.write_length_prefixed(text.as_bytes());
                }
            }
            Item::Received(time) => self.write_item(&Item::Scrape {
                target: 0,
                timestamp: *time,
                untracked: Vec::new(),
            }),
            Item::Scrape {
                target,
                timestamp,
                untracked,
            } => {
                self.out.push(SCRAPE);
                self.out.extend_from_slice(&target.to_le_bytes());
                self.write_signed_varint(*timestamp);
                self.write_varint(untracked.len() as u64);
                untracked
                    .iter()
                    .for_each(|number| self.write_varint((*number).into()));
            }
        }
    }

    fn write_sample_header(&mut self, kind: u8, series: u32, timestamp: i64) {
        self.out.push(kind);
        self.write_signed_varint(i64::from(series) - self.previous.series);
        self.write_signed_varint(timestamp.wrapping_sub(self.previous.timestamp));
        self.previous = DeltaBase {
            series: series.into(),
            timestamp,
        };
    }

    fn write_varint(&mut self, value: u64) {
        varint::push_varint(&mut self.out, value);
    }

    fn write_signed_varint(&mut self, value: i64) {
        self.write_varint(varint::zigzag(value));
    }

    fn write_length_prefixed(&mut self, bytes: &[u8]) {
        self.write_varint(bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }
}

/// Decodes the items in the payload of a queue record.
pub(crate) struct ItemReader<'a> {
    rest: &'a [u8],
    previous: DeltaBase,
}

impl<'a> ItemReader<'a> {
    pub(crate) fn new(record: &'a [u8]) -> Self {
        Self {
            rest: record,
            previous: DeltaBase::default(),
        }
    }

    /// Decodes the next item, or returns `None` at the end of the record.
    pub(crate) fn decode_next_record_item(&mut self) -> Result<Option<Item<'a>>, CorruptRecord> {
        let Some((kind, rest)) = self.rest.split_first() else {
            return Ok(None);
        };
        self.rest = rest;

        let item = match *kind {
            SERIES => {
                let number = u32::try_from(self.read_varint()?).map_err(|_| CorruptRecord)?;
                Item::Series {
                    number,
                    labels: self.read_length_prefixed()?,
                }
            }
            kind @ (FLOAT | FLOAT_WITH_START) => {
                let (series, timestamp) = self.read_sample_header()?;
                let start = if kind == FLOAT {
                    0
                } else {
                    timestamp.wrapping_sub(self.read_signed_varint()?)
                };
                Item::Float {
                    series,
                    sample: Sample {
                        timestamp,
                        value: self.read_f64()?,
                    },
                    start,
                }
            }
            HISTOGRAM => {
                let (series, timestamp) = self.read_sample_header()?;
                Item::Histogram {
                    series,
                    timestamp,
                    start: self.read_signed_varint()?,
                    encoded: self.read_length_prefixed()?,
                }
            }
            EXEMPLAR => {
                let (series, timestamp) = self.read_sample_header()?;
                let value = self.read_f64()?;
                let labels = Labels::from_canonical_bytes(self.read_length_prefixed()?)
                    .map_err(|_| CorruptRecord)?;
                Item::Exemplar {
                    series,
                    exemplar: Exemplar {
                        labels,
                        value,
                        timestamp,
                    },
                }
            }
            METADATA => {
                let (kind, rest) = self.rest.split_first().ok_or(CorruptRecord)?;
                self.rest = rest;
                let kind = MetricKind::from_number(u64::from(*kind));
                let family = self.read_string()?;
                let help = self.read_string()?;
                let unit = self.read_string()?;
                Item::Metadata(MetricMetadata {
                    family,
                    kind,
                    help,
                    unit,
                })
            }
            SCRAPE => {
                let (target, rest) = self.rest.split_first_chunk().ok_or(CorruptRecord)?;
                self.rest = rest;
                let target = u64::from_le_bytes(*target);
                let timestamp = self.read_signed_varint()?;
                let count = self.read_varint()?;
                if (target, count) == (0, 0) {
                    return Ok(Some(Item::Received(timestamp)));
                }
                let number = |_| u32::try_from(self.read_varint()?).map_err(|_| CorruptRecord);
                Item::Scrape {
                    target,
                    timestamp,
                    untracked: (0..count).map(number).collect::<Result<_, _>>()?,
                }
            }
            _ => return Err(CorruptRecord),
        };
        Ok(Some(item))
    }

    fn read_sample_header(&mut self) -> Result<(u32, i64), CorruptRecord> {
        let series = self
            .previous
            .series
            .checked_add(self.read_signed_varint()?)
            .ok_or(CorruptRecord)?;
        let timestamp = self
            .previous
            .timestamp
            .wrapping_add(self.read_signed_varint()?);
        self.previous = DeltaBase { series, timestamp };
        Ok((u32::try_from(series).map_err(|_| CorruptRecord)?, timestamp))
    }

    fn read_varint(&mut self) -> Result<u64, CorruptRecord> {
        let (value, length) = varint::read_varint(self.rest).map_err(|_| CorruptRecord)?;
        self.rest = &self.rest[length..];
        Ok(value)
    }

    fn read_signed_varint(&mut self) -> Result<i64, CorruptRecord> {
        self.read_varint().map(varint::unzigzag)
    }

    fn read_length_prefixed(&mut self) -> Result<&'a [u8], CorruptRecord> {
        let length = usize::try_from(self.read_varint()?).map_err(|_| CorruptRecord)?;
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(CorruptRecord)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn read_string(&mut self) -> Result<String, CorruptRecord> {
        String::from_utf8(self.read_length_prefixed()?.to_vec()).map_err(|_| CorruptRecord)
    }

    fn read_f64(&mut self) -> Result<f64, CorruptRecord> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(CorruptRecord)?;
        self.rest = rest;
        Ok(f64::from_le_bytes(*bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_write_queue_records_round_trip_and_truncated_ones_do_not_panic() {
        let labels = Labels::from_pairs([("__name__", "up"), ("job", "a")]).unwrap();
        let sample = |timestamp, value| Sample { timestamp, value };
        let items = [
            Item::Received(1_700_000_000_001),
            Item::Series {
                number: 7,
                labels: labels.as_bytes(),
            },
            Item::Float {
                series: 7,
                sample: sample(1_700_000_000_000, 1.5),
                start: 0,
            },
            Item::Float {
                series: 3,
                sample: sample(1_700_000_000_000, -0.0),
                start: 1_600_000_000_000,
            },
            Item::Histogram {
                series: u32::MAX,
                timestamp: i64::MIN,
                start: 0,
                encoded: &[1, 2, 3],
            },
            Item::Exemplar {
                series: 0,
                exemplar: Exemplar {
                    labels: labels.clone(),
                    value: 3.0,
                    timestamp: i64::MAX,
                },
            },
            Item::Metadata(MetricMetadata {
                family: "up".into(),
                kind: MetricKind::Gauge,
                help: "ä".into(),
                unit: String::new(),
            }),
            Item::Scrape {
                target: u64::MAX,
                timestamp: -5,
                untracked: vec![3, u32::MAX],
            },
        ];

        let mut writer = Writer::default();
        items.iter().for_each(|item| writer.write_item(item));
        let mut reader = ItemReader::new(&writer.out);
        for item in &items {
            assert_eq!(
                reader.decode_next_record_item().as_ref(),
                Ok(&Some(item.clone()))
            );
        }
        assert_eq!(reader.decode_next_record_item(), Ok(None));

        for end in 0..writer.out.len() {
            let mut truncated = ItemReader::new(&writer.out[..end]);
            while let Ok(Some(_)) = truncated.decode_next_record_item() {}
        }
    }
}

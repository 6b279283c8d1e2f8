//! The contents of a queue record: series, as they are first used in a segment, then samples that name them
//! by number.
//!
//! Each item is a type byte, then varints, texts with their length, and floats of 8 bytes. Numbers of series
//! and timestamps are differences to the item before.

use model::{Exemplar, Labels, MetricKind, MetricMetadata, Sample};

/// Bytes that are no record, though their checksum fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CorruptRecord;

/// One item of a record.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Item<'a> {
    /// From here on in the segment, `number` is the series with these canonical label bytes.
    Series { number: u32, labels: &'a [u8] },
    /// A float; a `start` of 0 is not known.
    Float { series: u32, sample: Sample, start: i64 },
    /// A native histogram as [`formats::remote_write::encode::histogram`] gives it, which has its timestamp too.
    Histogram { series: u32, timestamp: i64, start: i64, encoded: &'a [u8] },
    /// An exemplar.
    Exemplar { series: u32, exemplar: Exemplar },
    /// What is known of a family.
    Metadata(MetricMetadata),
    /// What stands before it in the record is all that this target had at that time; the numbers in `untracked` do not end with it.
    Scrape { target: u64, timestamp: i64, untracked: Vec<u32> },
    /// When the record was written, ms; its first item. It is coded as an empty scrape of target 0, which earlier versions pass over.
    Received(i64),
}

const SERIES: u8 = 1;
const FLOAT: u8 = 2;
const STARTED_FLOAT: u8 = 3;
const HISTOGRAM: u8 = 4;
const EXEMPLAR: u8 = 5;
const METADATA: u8 = 6;
const SCRAPE: u8 = 7;

/// What differences are to.
#[derive(Debug, Default)]
struct Before {
    series: i64,
    timestamp: i64,
}

/// Writes a record.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    /// The bytes so far.
    pub(crate) out: Vec<u8>,
    before: Before,
}

impl Writer {
    /// A writer that leaves so many bytes free before the record.
    pub(crate) fn behind(free: usize) -> Self {
        Self { out: vec![0; free], ..Self::default() }
    }

    pub(crate) fn put(&mut self, item: &Item<'_>) {
        match item {
            Item::Series { number, labels } => {
                self.out.push(SERIES);
                self.varint(u64::from(*number));
                self.bytes(labels);
            }
            Item::Float { series, sample, start } => {
                self.at(if *start == 0 { FLOAT } else { STARTED_FLOAT }, *series, sample.timestamp);
                if *start != 0 {
                    self.signed(sample.timestamp.wrapping_sub(*start));
                }
                self.out.extend_from_slice(&sample.value.to_le_bytes());
            }
            Item::Histogram { series, timestamp, start, encoded } => {
                self.at(HISTOGRAM, *series, *timestamp);
                self.signed(*start);
                self.bytes(encoded);
            }
            Item::Exemplar { series, exemplar } => {
                self.at(EXEMPLAR, *series, exemplar.timestamp);
                self.out.extend_from_slice(&exemplar.value.to_le_bytes());
                self.bytes(exemplar.labels.as_bytes());
            }
            Item::Metadata(metadata) => {
                self.out.extend_from_slice(&[METADATA, metadata.kind as u8]);
                for text in [&metadata.family, &metadata.help, &metadata.unit] {
                    self.bytes(text.as_bytes());
                }
            }
            Item::Received(time) => {
                self.put(&Item::Scrape { target: 0, timestamp: *time, untracked: Vec::new() })
            }
            Item::Scrape { target, timestamp, untracked } => {
                self.out.push(SCRAPE);
                self.out.extend_from_slice(&target.to_le_bytes());
                self.signed(*timestamp);
                self.varint(untracked.len() as u64);
                untracked.iter().for_each(|number| self.varint((*number).into()));
            }
        }
    }

    fn at(&mut self, kind: u8, series: u32, timestamp: i64) {
        self.out.push(kind);
        self.signed(i64::from(series) - self.before.series);
        self.signed(timestamp.wrapping_sub(self.before.timestamp));
        self.before = Before { series: series.into(), timestamp };
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.out.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.out.push(value as u8);
    }

    fn signed(&mut self, value: i64) {
        self.varint((value << 1 ^ value >> 63) as u64);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }
}

/// Reads the items of a record.
pub(crate) struct Items<'a> {
    rest: &'a [u8],
    before: Before,
}

impl<'a> Items<'a> {
    pub(crate) fn new(record: &'a [u8]) -> Self {
        Self { rest: record, before: Before::default() }
    }

    /// The next item; `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<Item<'a>>, CorruptRecord> {
        let Some((kind, rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        let item = match *kind {
            SERIES => {
                let number = u32::try_from(self.varint()?).map_err(|_| CorruptRecord)?;
                Item::Series { number, labels: self.bytes()? }
            }
            kind @ (FLOAT | STARTED_FLOAT) => {
                let (series, timestamp) = self.at()?;
                let start = if kind == FLOAT { 0 } else { timestamp.wrapping_sub(self.signed()?) };
                Item::Float { series, sample: Sample { timestamp, value: self.float()? }, start }
            }
            HISTOGRAM => {
                let (series, timestamp) = self.at()?;
                Item::Histogram { series, timestamp, start: self.signed()?, encoded: self.bytes()? }
            }
            EXEMPLAR => {
                let (series, timestamp) = self.at()?;
                let value = self.float()?;
                let labels = Labels::from_canonical(self.bytes()?).map_err(|_| CorruptRecord)?;
                Item::Exemplar { series, exemplar: Exemplar { labels, value, timestamp } }
            }
            METADATA => {
                let (kind, rest) = self.rest.split_first().ok_or(CorruptRecord)?;
                self.rest = rest;
                let kind = MetricKind::from_number(u64::from(*kind));
                let (family, help, unit) = (self.text()?, self.text()?, self.text()?);
                Item::Metadata(MetricMetadata { family, kind, help, unit })
            }
            SCRAPE => {
                let (target, rest) = self.rest.split_first_chunk().ok_or(CorruptRecord)?;
                self.rest = rest;
                let (target, timestamp, count) =
                    (u64::from_le_bytes(*target), self.signed()?, self.varint()?);
                if (target, count) == (0, 0) {
                    return Ok(Some(Item::Received(timestamp)));
                }
                let number = |_| u32::try_from(self.varint()?).map_err(|_| CorruptRecord);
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

    fn at(&mut self) -> Result<(u32, i64), CorruptRecord> {
        let series = self.before.series.checked_add(self.signed()?).ok_or(CorruptRecord)?;
        let timestamp = self.before.timestamp.wrapping_add(self.signed()?);
        self.before = Before { series, timestamp };
        Ok((u32::try_from(series).map_err(|_| CorruptRecord)?, timestamp))
    }

    fn varint(&mut self) -> Result<u64, CorruptRecord> {
        let (mut value, mut shift) = (0, 0);
        loop {
            let (byte, rest) = self.rest.split_first().ok_or(CorruptRecord)?;
            self.rest = rest;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
            shift += 7;
            if shift > 63 {
                return Err(CorruptRecord);
            }
        }
    }

    fn signed(&mut self) -> Result<i64, CorruptRecord> {
        let value = self.varint()?;
        Ok((value >> 1) as i64 ^ -((value & 1) as i64))
    }

    fn bytes(&mut self) -> Result<&'a [u8], CorruptRecord> {
        let length = usize::try_from(self.varint()?).map_err(|_| CorruptRecord)?;
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(CorruptRecord)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn text(&mut self) -> Result<String, CorruptRecord> {
        String::from_utf8(self.bytes()?.to_vec()).map_err(|_| CorruptRecord)
    }

    fn float(&mut self) -> Result<f64, CorruptRecord> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(CorruptRecord)?;
        self.rest = rest;
        Ok(f64::from_le_bytes(*bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_come_back_and_cut_records_do_not_panic() {
        let labels = Labels::from_pairs([("__name__", "up"), ("job", "a")]).unwrap();
        let sample = |timestamp, value| Sample { timestamp, value };
        let items = [
            Item::Received(1_700_000_000_001),
            Item::Series { number: 7, labels: labels.as_bytes() },
            Item::Float { series: 7, sample: sample(1_700_000_000_000, 1.5), start: 0 },
            Item::Float { series: 3, sample: sample(1_700_000_000_000, -0.0), start: 1_600_000_000_000 },
            Item::Histogram { series: u32::MAX, timestamp: i64::MIN, start: 0, encoded: &[1, 2, 3] },
            Item::Exemplar {
                series: 0,
                exemplar: Exemplar { labels: labels.clone(), value: 3.0, timestamp: i64::MAX },
            },
            Item::Metadata(MetricMetadata {
                family: "up".into(),
                kind: MetricKind::Gauge,
                help: "ä".into(),
                unit: String::new(),
            }),
            Item::Scrape { target: u64::MAX, timestamp: -5, untracked: vec![3, u32::MAX] },
        ];
        let mut writer = Writer::default();
        items.iter().for_each(|item| writer.put(item));
        let mut read = Items::new(&writer.out);
        for item in &items {
            assert_eq!(read.next().as_ref(), Ok(&Some(item.clone())));
        }
        assert_eq!(read.next(), Ok(None));
        for end in 0..writer.out.len() {
            let mut cut = Items::new(&writer.out[..end]);
            while let Ok(Some(_)) = cut.next() {}
        }
    }
}

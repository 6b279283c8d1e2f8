//! Remote write 2.0: `io.prometheus.write.v2.Request`. Labels come as references into a table of symbols
//! (`symbols.rs`); repeated symbols count at their expanded size.

use std::sync::Arc;

use hashbrown::HashSet;
use model::seam::{BatchSeries, LabelResolver as _, WriteBatch};
use model::{
    Exemplar, Labels, METRIC_NAME, MetricKind, MetricMetadata, Sample, TYPE_LABEL, TenantId, UNIT_LABEL,
};

use super::symbols::{DIGEST, Pair, Symbols};
use super::v1::{MAX_EXEMPLAR_LABELS, NO_LABEL_SET, TOO_LONG, fast_sample};
use super::{DecodedRequest, SkippedItems, histogram};
use crate::limits::DecodedSize;
use crate::wire::{Kind, Wire, short_varint};
use crate::{DecodeError, RequestLimits, check_limit};

pub(super) fn decode(
    body: &[u8],
    tenant: TenantId,
    limits: &RequestLimits,
    typed: bool,
) -> Result<DecodedRequest, DecodeError> {
    check_limit("body in bytes", body.len(), i32::MAX as usize)?;
    let mut decoder = Decoder {
        size: DecodedSize::new(limits),
        typed,
        symbols: Symbols::default(),
        batch: WriteBatch::new(tenant),
        buffer: Vec::new(),
        all: Vec::new(),
        has_starts: false,
        has_histogram_starts: false,
        families: HashSet::new(),
        refs: Vec::new(),
        last_family: None,
        left_out: SkippedItems::default(),
    };
    // Symbols may stand behind the series that use them.
    let mut series = Vec::new();
    let mut wire = Wire::new(body, "request");
    while !wire.is_done() {
        match wire.tag()? {
            (4, Kind::Bytes) => {
                let symbol = &body[wire.bytes()?];
                if decoder.symbols.count() == 0 && !symbol.is_empty() {
                    return Err(wire.error("first symbol that is not empty"));
                }
                decoder.size.add(SYMBOL_BYTES + symbol.len())?;
                decoder.symbols.push(symbol);
            }
            (5, Kind::Bytes) => {
                decoder.size.add(DecodedSize::SERIES)?;
                series.push(wire.bytes()?);
            }
            (4 | 5, _) => return Err(wire.error("wrong wire type for the field")),
            // Reserved, so that a request of the other version is not taken for an empty one.
            (1..=3, _) => return Err(wire.error("field of a 1.0 request")),
            (_, kind) => wire.skip(kind)?,
        }
    }
    let room = series.len().min(MAX_RESERVED);
    decoder.all.reserve(room);
    decoder.buffer.reserve(room * DIGEST);
    decoder.batch.samples.reserve(room);
    decoder.batch.starts.reserve(room);
    for (number, range) in series.into_iter().enumerate() {
        decoder.series(number, Wire::part(body, range, "timeseries"))?;
    }
    Ok(decoder.finish())
}

/// Far more names and values than a series may have; each costs 4 bytes here.
const MAX_REFERENCES: usize = 1 << 18;

/// Series for which room is taken before they are decoded.
const MAX_RESERVED: usize = 1 << 16;

/// What a symbol takes in memory beside its text.
const SYMBOL_BYTES: usize = 32;

/// The reference of a metric's name, its kind, the references of help and unit.
type Family = (u32, MetricKind, u32, u32);

struct Decoder {
    size: DecodedSize,
    /// Labels for types and units are wanted.
    typed: bool,
    symbols: Symbols,
    batch: WriteBatch,
    /// The batch's buffer and series: there they may be shared, which each change would have to look at.
    buffer: Vec<u8>,
    all: Vec<BatchSeries>,
    /// Whether any sample had a start timestamp.
    has_starts: bool,
    /// Whether any histogram had one.
    has_histogram_starts: bool,
    /// The metadata taken so far.
    families: HashSet<Family>,
    last_family: Option<Family>,
    refs: Vec<u32>,
    left_out: SkippedItems,
}

impl Decoder {
    fn series(&mut self, number: usize, mut wire: Wire<'_>) -> Result<(), DecodeError> {
        let first = (self.batch.samples.len(), self.batch.histograms.len(), self.batch.exemplars.len());
        self.refs.clear();
        let mut metadata = None;
        let mut created = 0;
        while !wire.is_done() {
            if let Some((sample, next)) = fast_sample(wire.buf, wire.at, wire.end) {
                self.size.add(DecodedSize::SAMPLE)?;
                self.batch.samples.push(sample);
                self.batch.starts.push(0);
                wire.at = next;
                continue;
            }
            match wire.tag()? {
                (1, kind) => references(&mut wire, kind, &mut self.refs)?,
                (2, Kind::Bytes) => {
                    let (sample, start) = sample(wire.message("timeseries.samples")?)?;
                    self.size.add(DecodedSize::SAMPLE)?;
                    self.batch.samples.push(sample);
                    self.batch.starts.push(start);
                    self.has_starts |= start != 0;
                }
                (3, Kind::Bytes) => {
                    let (histogram, timestamp, start) =
                        histogram::decode(wire.message("timeseries.histograms")?)?;
                    self.size.add_histogram(&histogram)?;
                    self.batch.histograms.push((timestamp, Arc::new(histogram)));
                    self.batch.histogram_starts.push(start);
                    self.has_histogram_starts |= start != 0;
                }
                (4, Kind::Bytes) => match self.exemplar(wire.message("timeseries.exemplars")?)? {
                    Ok(exemplar) => {
                        self.size.add_exemplar(&exemplar)?;
                        self.batch.exemplars.push(exemplar);
                    }
                    Err(problem) => {
                        self.left_out.exemplars += 1;
                        self.left_out.tell(number, problem);
                    }
                },
                (5, Kind::Bytes) => metadata = Some(wire.message("timeseries.metadata")?),
                // The release candidates of 2.0 had one for the whole series.
                (6, Kind::Varint) => created = timestamp(&mut wire)?,
                (2..=6, _) => return Err(wire.error("wrong wire type for the field")),
                (_, kind) => wire.skip(kind)?,
            }
        }
        let n_samples = self.batch.samples.len() + self.batch.histograms.len();
        let readable = match self.symbols.check(&self.refs) {
            Ok(()) => metadata.map_or(Ok(Ok(())), |message| self.metadata(message))?,
            Err(problem) => Err(problem),
        };
        if let Err(problem) = readable {
            let lost = n_samples - first.0 - first.1;
            self.left_out.samples += lost.max(1) as u64;
            self.left_out.tell(number, problem);
            self.batch.samples.truncate(first.0);
            self.batch.starts.truncate(first.0);
            self.batch.histograms.truncate(first.1);
            self.batch.histogram_starts.truncate(first.1);
            self.batch.exemplars.truncate(first.2);
            return Ok(());
        }
        if created != 0 {
            self.created(created, first.0, first.1);
        }
        let before = self.symbols.bytes();
        self.buffer.extend(self.symbols.add_series(self.refs.as_chunks().0));
        self.size.add(self.symbols.bytes() - before)?;
        let range = |first: usize, end: usize| first as u32..end as u32;
        self.all.push(BatchSeries {
            labels: range(self.buffer.len() - DIGEST, self.buffer.len()),
            samples: range(first.0, self.batch.samples.len()),
            histograms: range(first.1, self.batch.histograms.len()),
            exemplars: range(first.2, self.batch.exemplars.len()),
            untracked: false,
        });
        Ok(())
    }

    /// Gives samples from `sample` on and histograms from `histogram` on that say no start the one of their series.
    fn created(&mut self, start: i64, sample: usize, histogram: usize) {
        for own in &mut self.batch.starts[sample..] {
            self.has_starts = true;
            *own = if *own == 0 { start } else { *own };
        }
        for own in &mut self.batch.histogram_starts[histogram..] {
            self.has_histogram_starts = true;
            *own = if *own == 0 { start } else { *own };
        }
    }

    /// An exemplar, or what is wrong with its labels.
    fn exemplar(&mut self, mut wire: Wire<'_>) -> Result<Result<Exemplar, &'static str>, DecodeError> {
        let series_refs = std::mem::take(&mut self.refs);
        let (mut value, mut timestamp) = (0.0, 0);
        while !wire.is_done() {
            match wire.tag()? {
                (1, kind) => references(&mut wire, kind, &mut self.refs)?,
                (2, Kind::Fixed64) => value = wire.double()?,
                (3, Kind::Varint) => timestamp = wire.varint()? as i64,
                (2 | 3, _) => return Err(wire.error("wrong wire type for the field")),
                (_, kind) => wire.skip(kind)?,
            }
        }
        let labels = self.symbols.check(&self.refs).and_then(|()| {
            let text = |at: u32| self.symbols.text(at);
            if self.refs.iter().map(|at| text(*at).len()).sum::<usize>() > MAX_EXEMPLAR_LABELS {
                return Err(TOO_LONG);
            }
            let pairs = self.refs.as_chunks().0.iter().map(|[name, value]| (text(*name), text(*value)));
            Labels::from_pairs(pairs).map_err(|_| NO_LABEL_SET)
        });
        self.refs = series_refs;
        Ok(labels.map(|labels| Exemplar { labels, value, timestamp }))
    }

    /// Takes the metadata of the series whose labels are in `self.refs`, unless the same was there before; or says what
    /// is wrong with it.
    fn metadata(&mut self, mut wire: Wire<'_>) -> Result<Result<(), &'static str>, DecodeError> {
        let (mut kind, mut help, mut unit) = (MetricKind::Unknown, 0, 0);
        while !wire.is_done() {
            match wire.tag()? {
                (1, Kind::Varint) => kind = MetricKind::from_number(wire.varint()?),
                (3, Kind::Varint) => help = wire.varint()?,
                (4, Kind::Varint) => unit = wire.varint()?,
                (1 | 3 | 4, _) => return Err(wire.error("wrong wire type for the field")),
                (_, kind) => wire.skip(kind)?,
            }
        }
        // A request without symbols may still say "no help, no unit".
        if help.max(unit) >= self.symbols.count().max(1) as u64 {
            return Ok(Err("metadata reference beyond the symbols"));
        }
        let (help, unit) = (help as u32, unit as u32);
        let is_name = |[name, _]: &&Pair| self.symbols.text(*name) == METRIC_NAME;
        let name = self.refs.as_chunks().0.iter().find(is_name).map(|[_, value]| *value);
        if self.typed {
            self.add_type(kind, unit);
        }
        let Some(name) = name else { return Ok(Ok(())) };
        let key = (name, kind, help, unit);
        let is_empty = kind == MetricKind::Unknown && help == 0 && unit == 0;
        if is_empty || self.last_family.replace(key) == Some(key) || !self.families.insert(key) {
            return Ok(Ok(()));
        }
        let [name, help_text, unit_text] = [name, help, unit].map(|at| self.symbols.text(at));
        let family = family_of(name, kind);
        if !family.is_empty() {
            let (family, help, unit) = (family.to_owned(), help_text.to_owned(), unit_text.to_owned());
            let entry = MetricMetadata { family, kind, help, unit };
            self.size.add_metadata(&entry)?;
            self.batch.metadata.push(entry);
        }
        Ok(Ok(()))
    }

    /// Puts the labels of types and units to `self.refs`; what the sender says under their names gives way.
    fn add_type(&mut self, kind: MetricKind, unit: u32) {
        // Reference 0 is empty also in a request without symbols, where it comes to name one of ours.
        let has_unit = unit != 0 && !self.symbols.text(unit).is_empty();
        if kind == MetricKind::Unknown && !has_unit {
            return;
        }
        let stays = |[name, _]: &&Pair| ![TYPE_LABEL, UNIT_LABEL].contains(&self.symbols.text(*name));
        self.refs = self.refs.as_chunks().0.iter().filter(stays).flatten().copied().collect();
        if kind != MetricKind::Unknown {
            self.refs.extend([TYPE_LABEL, kind.as_str()].map(|text| self.symbols.own(text)));
        }
        if has_unit {
            self.refs.extend([self.symbols.own(UNIT_LABEL), unit]);
        }
    }

    fn finish(mut self) -> DecodedRequest {
        if !self.has_starts {
            self.batch.starts = Vec::new();
        }
        if !self.has_histogram_starts {
            self.batch.histogram_starts = Vec::new();
        }
        (self.batch.buffer, self.batch.series) = (self.buffer.into(), self.all.into());
        self.batch.spelling = Some(Arc::new(self.symbols));
        DecodedRequest { batch: self.batch, left_out: self.left_out, bytes: self.size.bytes }
    }
}

fn references(wire: &mut Wire<'_>, kind: Kind, refs: &mut Vec<u32>) -> Result<(), DecodeError> {
    wire.try_varints(kind, |value| {
        check_limit("label references of a series", refs.len() + 1, MAX_REFERENCES)?;
        // No request has so many symbols that the largest number names one.
        refs.push(u32::try_from(value).unwrap_or(u32::MAX));
        Ok(())
    })
}

/// The family of a series of a classic histogram or summary is its name without the suffix.
fn family_of(name: &str, kind: MetricKind) -> &str {
    let suffixes: &[&str] = match kind {
        MetricKind::Histogram | MetricKind::GaugeHistogram => &["_bucket", "_sum", "_count"],
        MetricKind::Summary => &["_sum", "_count"],
        _ => &[],
    };
    suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

fn sample(mut wire: Wire<'_>) -> Result<(Sample, i64), DecodeError> {
    let (mut sample, mut start) = (Sample { timestamp: 0, value: 0.0 }, 0);
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Fixed64) => sample.value = wire.double()?,
            (2, Kind::Varint) => sample.timestamp = timestamp(&mut wire)?,
            (3, Kind::Varint) => start = timestamp(&mut wire)?,
            (1..=3, _) => return Err(wire.error("wrong wire type for the field")),
            (_, kind) => wire.skip(kind)?,
        }
    }
    Ok((sample, start))
}

#[inline]
fn timestamp(wire: &mut Wire<'_>) -> Result<i64, DecodeError> {
    let window = wire.buf[..wire.end].get(wire.at..wire.at + 8).and_then(|b| <[u8; 8]>::try_from(b).ok());
    match window.and_then(short_varint) {
        Some((value, length)) => {
            wire.at += length;
            Ok(value as i64)
        }
        None => wire.varint().map(|value| value as i64),
    }
}

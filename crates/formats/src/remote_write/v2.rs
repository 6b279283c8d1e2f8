//! Remote write 2.0: `io.prometheus.write.v2.Request`. Labels come as references into a table of
//! symbols (`symbols.rs`); repeated symbols count at their expanded size.

use std::sync::Arc;

use hashbrown::HashSet;
use model::seam::{BatchSeries, LabelResolver as _, WriteBatch};
use model::{
    Exemplar, Labels, METRIC_NAME, MetricKind, MetricMetadata, Sample, TYPE_LABEL, TenantId,
    UNIT_LABEL,
};

use super::symbols::{DIGEST_BYTES, LabelRefs, Symbols};
use super::v1::{
    EXEMPLAR_TOO_LONG, INVALID_EXEMPLAR_LABELS, MAX_EXEMPLAR_LABEL_BYTES, decode_sample_fast,
};
use super::{DecodedRequest, SkippedItems, histogram};
use crate::limits::DecodedSize;
use crate::wire::{Kind, WireReader, decode_short_varint};
use crate::{DecodeError, RequestLimits, fail_if_over_decode_limit};

pub(super) fn decode_remote_write_v2_request(
    body: &[u8],
    tenant: TenantId,
    limits: &RequestLimits,
    type_and_unit_labels: bool,
) -> Result<DecodedRequest, DecodeError> {
    fail_if_over_decode_limit("body in bytes", body.len(), i32::MAX as usize)?;
    let mut decoder = Decoder {
        size: DecodedSize::new(limits),
        type_and_unit_labels,
        symbols: Symbols::default(),
        batch: WriteBatch::new(tenant),
        buffer: Vec::new(),
        series: Vec::new(),
        has_starts: false,
        has_histogram_starts: false,
        families: HashSet::new(),
        refs: Vec::new(),
        last_family: None,
        skipped: SkippedItems::default(),
    };

    // Collect all symbols first, since they may follow the series that use them.
    let mut series = Vec::new();
    let mut wire = WireReader::new(body, "request");
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (4, Kind::Bytes) => {
                let symbol = &body[wire.read_byte_range()?];
                if decoder.symbols.request_symbol_count() == 0 && !symbol.is_empty() {
                    return Err(wire.error_at_position("first symbol that is not empty"));
                }
                decoder
                    .size
                    .count_decoded_bytes(SYMBOL_BYTES + symbol.len())?;
                decoder.symbols.add_request_symbol(symbol);
            }
            (5, Kind::Bytes) => {
                decoder
                    .size
                    .count_decoded_bytes(DecodedSize::SERIES_BYTES)?;
                series.push(wire.read_byte_range()?);
            }
            (4 | 5, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            // These fields are reserved in 2.0, so that a 1.0 request is not mistaken for an empty
            // 2.0 request.
            (1..=3, _) => return Err(wire.error_at_position("field of a 1.0 request")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    let capacity = series.len().min(MAX_PREALLOCATED_SERIES);
    decoder.series.reserve(capacity);
    decoder.buffer.reserve(capacity * DIGEST_BYTES);
    decoder.batch.samples.reserve(capacity);
    decoder.batch.starts.reserve(capacity);

    for (index, range) in series.into_iter().enumerate() {
        decoder.read_series(index, WireReader::with_range(body, range, "timeseries"))?;
    }
    Ok(decoder.into_decoded_request())
}

/// The maximum number of label references per series, far more than a valid series has. Each takes
/// 4 bytes.
const MAX_REFERENCES: usize = 1 << 18;

/// The maximum number of series to preallocate for.
const MAX_PREALLOCATED_SERIES: usize = 1 << 16;

/// The memory overhead of a symbol in bytes, excluding its text.
const SYMBOL_BYTES: usize = 32;

/// The key for deduplicating metadata: the metric name's reference, the type, and the references of
/// help and unit.
type MetadataKey = (u32, MetricKind, u32, u32);

struct Decoder {
    size: DecodedSize,
    /// Whether to add the `__type__` and `__unit__` labels.
    type_and_unit_labels: bool,
    symbols: Symbols,
    batch: WriteBatch,
    /// The buffer for the labels of the write batch. It and `series` are moved into the batch only
    /// at the end, because the batch holds them as shared data and would have to check for other
    /// owners on every change.
    buffer: Vec<u8>,
    series: Vec<BatchSeries>,
    /// Whether any float sample of the request has a start timestamp.
    has_starts: bool,
    /// Whether any histogram sample of the request has a start timestamp.
    has_histogram_starts: bool,
    /// The keys of the metadata entries already added to the batch, used to skip duplicates.
    families: HashSet<MetadataKey>,
    last_family: Option<MetadataKey>,
    refs: Vec<u32>,
    skipped: SkippedItems,
}

impl Decoder {
    fn read_series(&mut self, index: usize, mut wire: WireReader<'_>) -> Result<(), DecodeError> {
        let first = (
            self.batch.samples.len(),
            self.batch.histograms.len(),
            self.batch.exemplars.len(),
        );
        self.refs.clear();
        let mut metadata = None;
        let mut created_timestamp = 0;

        while !wire.is_at_end() {
            if let Some((sample, next)) = decode_sample_fast(wire.buf, wire.position, wire.end) {
                self.size.count_decoded_bytes(DecodedSize::SAMPLE_BYTES)?;
                self.batch.samples.push(sample);
                self.batch.starts.push(0);
                wire.position = next;
                continue;
            }

            match wire.read_tag()? {
                (1, kind) => read_label_references(&mut wire, kind, &mut self.refs)?,
                (2, Kind::Bytes) => {
                    let (sample, start) = decode_sample(wire.read_message("timeseries.samples")?)?;
                    self.size.count_decoded_bytes(DecodedSize::SAMPLE_BYTES)?;
                    self.batch.samples.push(sample);
                    self.batch.starts.push(start);
                    self.has_starts |= start != 0;
                }
                (3, Kind::Bytes) => {
                    let (histogram, timestamp, start) =
                        histogram::decode_native_histogram_protobuf(
                            wire.read_message("timeseries.histograms")?,
                        )?;
                    self.size.add_histogram(&histogram)?;
                    self.batch.histograms.push((timestamp, Arc::new(histogram)));
                    self.batch.histogram_starts.push(start);
                    self.has_histogram_starts |= start != 0;
                }
                (4, Kind::Bytes) => {
                    match self.read_exemplar(wire.read_message("timeseries.exemplars")?)? {
                        Ok(exemplar) => {
                            self.size.add_exemplar(&exemplar)?;
                            self.batch.exemplars.push(exemplar);
                        }
                        Err(problem) => {
                            self.skipped.exemplars += 1;
                            self.skipped.record_error(index, problem);
                        }
                    }
                }
                (5, Kind::Bytes) => metadata = Some(wire.read_message("timeseries.metadata")?),
                // The release candidates of remote write 2.0 had one created timestamp for the
                // whole series.
                (6, Kind::Varint) => created_timestamp = read_timestamp(&mut wire)?,
                (2..=6, _) => return Err(wire.error_at_position("wrong wire type for the field")),
                (_, kind) => wire.skip_value(kind)?,
            }
        }

        let n_samples = self.batch.samples.len() + self.batch.histograms.len();
        let validation = match self.symbols.validate_label_symbol_references(&self.refs) {
            Ok(()) => metadata.map_or(Ok(Ok(())), |message| self.read_metadata(message))?,
            Err(problem) => Err(problem),
        };
        if let Err(problem) = validation {
            let skipped_samples = n_samples - first.0 - first.1;
            self.skipped.samples += skipped_samples.max(1) as u64;
            self.skipped.record_error(index, problem);
            self.batch.samples.truncate(first.0);
            self.batch.starts.truncate(first.0);
            self.batch.histograms.truncate(first.1);
            self.batch.histogram_starts.truncate(first.1);
            self.batch.exemplars.truncate(first.2);
            return Ok(());
        }

        if created_timestamp != 0 {
            self.fill_missing_start_timestamps(created_timestamp, first.0, first.1);
        }
        let previous_bytes = self.symbols.total_label_bytes();
        self.buffer
            .extend(self.symbols.add_series(self.refs.as_chunks().0));
        self.size
            .count_decoded_bytes(self.symbols.total_label_bytes() - previous_bytes)?;

        let range = |first: usize, end: usize| first as u32..end as u32;
        self.series.push(BatchSeries {
            labels: range(self.buffer.len() - DIGEST_BYTES, self.buffer.len()),
            samples: range(first.0, self.batch.samples.len()),
            histograms: range(first.1, self.batch.histograms.len()),
            exemplars: range(first.2, self.batch.exemplars.len()),
            untracked: false,
        });
        Ok(())
    }

    /// Sets `start` as the start timestamp of the samples from `first_sample` and the histograms
    /// from `first_histogram` that have none.
    fn fill_missing_start_timestamps(
        &mut self,
        start: i64,
        first_sample: usize,
        first_histogram: usize,
    ) {
        for existing in &mut self.batch.starts[first_sample..] {
            self.has_starts = true;
            *existing = if *existing == 0 { start } else { *existing };
        }
        for existing in &mut self.batch.histogram_starts[first_histogram..] {
            self.has_histogram_starts = true;
            *existing = if *existing == 0 { start } else { *existing };
        }
    }

    /// Decodes a remote write 2.0 exemplar. The inner error means that its labels are invalid or
    /// too long, so that only the exemplar is skipped.
    fn read_exemplar(
        &mut self,
        mut wire: WireReader<'_>,
    ) -> Result<Result<Exemplar, &'static str>, DecodeError> {
        let series_refs = std::mem::take(&mut self.refs);
        let mut value = 0.0;
        let mut timestamp = 0;
        while !wire.is_at_end() {
            match wire.read_tag()? {
                (1, kind) => read_label_references(&mut wire, kind, &mut self.refs)?,
                (2, Kind::Fixed64) => value = wire.read_double()?,
                (3, Kind::Varint) => timestamp = wire.read_varint()? as i64,
                (2 | 3, _) => return Err(wire.error_at_position("wrong wire type for the field")),
                (_, kind) => wire.skip_value(kind)?,
            }
        }

        let labels = self
            .symbols
            .validate_label_symbol_references(&self.refs)
            .and_then(|()| {
                let text = |at: u32| self.symbols.resolve_symbol(at);
                if self.refs.iter().map(|at| text(*at).len()).sum::<usize>()
                    > MAX_EXEMPLAR_LABEL_BYTES
                {
                    return Err(EXEMPLAR_TOO_LONG);
                }
                let pairs = self
                    .refs
                    .as_chunks()
                    .0
                    .iter()
                    .map(|[name, value]| (text(*name), text(*value)));
                Labels::from_pairs(pairs).map_err(|_| INVALID_EXEMPLAR_LABELS)
            });
        self.refs = series_refs;
        Ok(labels.map(|labels| Exemplar {
            labels,
            value,
            timestamp,
        }))
    }

    /// Adds the metadata of the series being decoded to the write batch, unless it is a duplicate.
    /// The inner error describes an invalid reference into the request's symbol table.
    fn read_metadata(
        &mut self,
        mut wire: WireReader<'_>,
    ) -> Result<Result<(), &'static str>, DecodeError> {
        let mut kind = MetricKind::Unknown;
        let mut help = 0;
        let mut unit = 0;
        while !wire.is_at_end() {
            match wire.read_tag()? {
                (1, Kind::Varint) => kind = MetricKind::from_number(wire.read_varint()?),
                (3, Kind::Varint) => help = wire.read_varint()?,
                (4, Kind::Varint) => unit = wire.read_varint()?,
                (1 | 3 | 4, _) => {
                    return Err(wire.error_at_position("wrong wire type for the field"));
                }
                (_, kind) => wire.skip_value(kind)?,
            }
        }

        // Symbol reference 0 (no help text, no unit) is valid even in a request with an empty
        // symbol table.
        if help.max(unit) >= self.symbols.request_symbol_count().max(1) as u64 {
            return Ok(Err("metadata reference beyond the symbols"));
        }
        let help = help as u32;
        let unit = unit as u32;

        let is_name = |[name, _]: &&LabelRefs| self.symbols.resolve_symbol(*name) == METRIC_NAME;
        let name = self
            .refs
            .as_chunks()
            .0
            .iter()
            .find(is_name)
            .map(|[_, value]| *value);
        if self.type_and_unit_labels {
            self.add_type_and_unit_labels(kind, unit);
        }

        let Some(name) = name else { return Ok(Ok(())) };
        let key = (name, kind, help, unit);
        let is_empty = kind == MetricKind::Unknown && help == 0 && unit == 0;
        if is_empty || self.last_family.replace(key) == Some(key) || !self.families.insert(key) {
            return Ok(Ok(()));
        }

        let [name, help_text, unit_text] =
            [name, help, unit].map(|at| self.symbols.resolve_symbol(at));
        let family = metric_family_name(name, kind);
        if !family.is_empty() {
            let family = family.to_owned();
            let help = help_text.to_owned();
            let unit = unit_text.to_owned();
            let entry = MetricMetadata {
                family,
                kind,
                help,
                unit,
            };
            self.size.count_metadata_bytes(&entry)?;
            self.batch.metadata.push(entry);
        }
        Ok(Ok(()))
    }

    /// Adds the `__type__` and `__unit__` labels to `self.refs`, replacing any that the sender set.
    fn add_type_and_unit_labels(&mut self, kind: MetricKind, unit: u32) {
        // Symbol reference 0 always means no unit. In a request with an empty symbol table, it may
        // otherwise resolve to a symbol that Isobar itself added.
        let has_unit = unit != 0 && !self.symbols.resolve_symbol(unit).is_empty();
        if kind == MetricKind::Unknown && !has_unit {
            return;
        }

        let is_kept = |[name, _]: &&LabelRefs| {
            ![TYPE_LABEL, UNIT_LABEL].contains(&self.symbols.resolve_symbol(*name))
        };
        self.refs = self
            .refs
            .as_chunks()
            .0
            .iter()
            .filter(is_kept)
            .flatten()
            .copied()
            .collect();
        if kind != MetricKind::Unknown {
            self.refs.extend(
                [TYPE_LABEL, kind.as_str()].map(|text| self.symbols.intern_static_symbol(text)),
            );
        }
        if has_unit {
            self.refs
                .extend([self.symbols.intern_static_symbol(UNIT_LABEL), unit]);
        }
    }

    fn into_decoded_request(mut self) -> DecodedRequest {
        if !self.has_starts {
            self.batch.starts = Vec::new();
        }
        if !self.has_histogram_starts {
            self.batch.histogram_starts = Vec::new();
        }
        (self.batch.buffer, self.batch.series) = (self.buffer.into(), self.series.into());
        self.batch.label_resolver = Some(Arc::new(self.symbols));
        DecodedRequest {
            batch: self.batch,
            skipped: self.skipped,
            bytes: self.size.bytes,
        }
    }
}

fn read_label_references(
    wire: &mut WireReader<'_>,
    kind: Kind,
    refs: &mut Vec<u32>,
) -> Result<(), DecodeError> {
    wire.try_read_varints(kind, |value| {
        fail_if_over_decode_limit(
            "label references of a series",
            refs.len() + 1,
            MAX_REFERENCES,
        )?;
        // Map an oversized symbol reference to `u32::MAX`, which is never valid, since no request
        // has that many symbols.
        refs.push(u32::try_from(value).unwrap_or(u32::MAX));
        Ok(())
    })
}

/// Returns the family name of a series. For classic histograms and summaries, that is the metric
/// name without its suffix.
fn metric_family_name(name: &str, kind: MetricKind) -> &str {
    let suffixes: &[&str] = match kind {
        MetricKind::Histogram | MetricKind::GaugeHistogram => &["_bucket", "_sum", "_count"],
        MetricKind::Summary => &["_sum", "_count"],
        _ => &[],
    };
    suffixes
        .iter()
        .find_map(|suffix| name.strip_suffix(suffix))
        .unwrap_or(name)
}

fn decode_sample(mut wire: WireReader<'_>) -> Result<(Sample, i64), DecodeError> {
    let mut sample = Sample {
        timestamp: 0,
        value: 0.0,
    };
    let mut start = 0;
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Fixed64) => sample.value = wire.read_double()?,
            (2, Kind::Varint) => sample.timestamp = read_timestamp(&mut wire)?,
            (3, Kind::Varint) => start = read_timestamp(&mut wire)?,
            (1..=3, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok((sample, start))
}

#[inline]
fn read_timestamp(wire: &mut WireReader<'_>) -> Result<i64, DecodeError> {
    let window = wire.buf[..wire.end]
        .get(wire.position..wire.position + 8)
        .and_then(|b| <[u8; 8]>::try_from(b).ok());
    match window.and_then(decode_short_varint) {
        Some((value, length)) => {
            wire.position += length;
            Ok(value as i64)
        }
        None => wire.read_varint().map(|value| value as i64),
    }
}

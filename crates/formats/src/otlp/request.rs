//! Walks the resources, scopes, metrics and data points of an OTLP request by byte offset. A
//! protobuf message is read twice if one of its fields is needed to process fields that may precede
//! it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{BatchSeries, DeltaOrigin, WriteBatch};
use model::text::truncate_for_message;
use model::{
    Exemplar, Histogram, MetricKind, MetricMetadata, Sample, TYPE_LABEL, UNIT_LABEL, stale_nan,
};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::histogram::{to_custom_buckets_histogram, to_exponential_histogram};
use super::labels::{
    LabelSet, Resource, Scope, build_otlp_data_point_labels, push_canonical_labels,
};
use super::names::{SuffixKind, translate_metric_name, translate_otlp_unit};
use super::point::{Point, PointType};
use super::value::Attributes;
use super::{Context, DeltaMode, Settings, TranslatedRequest};
use crate::DecodeError;
use crate::limits::DecodedSize;
use crate::wire::{Kind, WireReader};

/// The maximum number of error messages kept per request.
const MAX_ERROR_MESSAGES: usize = 5;
/// The maximum number of `target_info` samples per resource and request, about two days at the
/// default step.
const MAX_TARGET_INFO_SAMPLES: i64 = 1000;
/// Exemplars more than this many milliseconds in the future are dropped.
const MAX_EXEMPLAR_FUTURE_MS: i64 = 10 * 60 * 1000;
const TARGET_INFO: &str = "target_info";
/// The values of OTLP's `AggregationTemporality` enum for delta and cumulative metrics.
const DELTA: u64 = 1;
const CUMULATIVE: u64 = 2;

pub(super) fn translate_protobuf_request(
    body: &[u8],
    context: &Context,
    settings: &Settings,
) -> Result<TranslatedRequest, DecodeError> {
    let batch = WriteBatch::new(context.tenant.clone());
    let deltas = WriteBatch {
        is_delta: true,
        ..batch.clone()
    };
    let mut translator = Translator {
        settings,
        context,
        out: TranslatedRequest {
            batch,
            deltas,
            points: 0,
            rejected: 0,
            reasons: Vec::new(),
            skipped: BTreeMap::new(),
            bytes: 0,
        },
        point: Point::new(),
        seen_metadata_hashes: HashSet::new(),
        target_infos: HashSet::new(),
        size: DecodedSize::new(&context.limits),
        time_bounds: None,
        resource_hash: 0,
        scope_hash: 0,
        delta_occurrences: HashMap::new(),
    };

    let mut wire = WireReader::new(body, "request");
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                let message = wire.read_message("resource metrics")?;
                translator.translate_resource(message)?;
            }
            (1, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    let mut out = TranslatedRequest {
        bytes: translator.size.bytes,
        ..translator.out
    };
    for batch in [&mut out.batch, &mut out.deltas] {
        for starts in [&mut batch.starts, &mut batch.histogram_starts] {
            if starts.iter().all(|start| *start == 0) {
                *starts = Vec::new();
            }
        }
    }
    Ok(out)
}

struct Translator<'a> {
    settings: &'a Settings,
    context: &'a Context,
    out: TranslatedRequest,
    point: Point<'a>,
    seen_metadata_hashes: HashSet<u128>,
    /// The (label hash, timestamp) of each `target_info` sample added so far.
    target_infos: HashSet<(u128, i64)>,
    size: DecodedSize,
    /// The earliest and latest timestamp of the current resource's points, in milliseconds.
    time_bounds: Option<(i64, i64)>,
    /// The hash of the current resource, which `scope_hash` extends with the current scope. The two
    /// identify the sender of a delta, including by attributes that do not become labels.
    resource_hash: u64,
    scope_hash: u64,
    /// The number of times that each delta point has occurred in the request, by a hash of its
    /// sender, metric and encoded data point.
    delta_occurrences: HashMap<u64, u64>,
}

/// The properties shared by all data points of an OTLP metric.
struct Metric<'a, 'b> {
    /// The OTLP metric name, before translation to a Prometheus name.
    original_name: &'a str,
    /// The translated metric name, or the reason for rejecting the metric.
    name: Result<String, String>,
    point_type: PointType,
    /// The values of the `__type__` and `__unit__` labels, if those are enabled.
    type_and_unit: Option<(MetricKind, String)>,
    /// Whether the metric is a sum. Exemplars are kept for sums but not for gauges.
    is_sum: bool,
    is_monotonic: bool,
    /// How the metric's delta points are handled, or `None` if the metric does not have delta
    /// temporality.
    delta_mode: Option<DeltaMode>,
    is_temporality_accepted: bool,
    resource: &'b Result<Resource<'a>, String>,
    scope: &'b Result<Scope<'a>, String>,
}

/// The top-level fields of an OTLP `Metric` message, with its data points still encoded.
#[derive(Default)]
struct MetricFields<'a> {
    name: &'a str,
    description: &'a str,
    unit: &'a str,
    data: Option<(u32, WireReader<'a>)>,
}

impl<'a> Translator<'a> {
    fn translate_resource(&mut self, wire: WireReader<'a>) -> Result<(), DecodeError> {
        let mut attributes = Attributes::new();
        self.resource_hash = 0;
        let mut reader = wire;
        while !reader.is_at_end() {
            match reader.read_tag()? {
                (1, Kind::Bytes) => {
                    let mut message = reader.read_message("resource")?;
                    self.resource_hash = hash_encoded_message(message, self.resource_hash);
                    while !message.is_at_end() {
                        match message.read_tag()? {
                            (1, Kind::Bytes) => attributes
                                .read_attribute(message.read_message("resource attribute")?)?,
                            (_, kind) => message.skip_value(kind)?,
                        }
                    }
                }
                (_, kind) => reader.skip_value(kind)?,
            }
        }

        let resource = Resource::new(&attributes, self.settings);
        self.time_bounds = None;
        let mut reader = wire;
        while !reader.is_at_end() {
            match reader.read_tag()? {
                (2, Kind::Bytes) => {
                    let message = reader.read_message("scope metrics")?;
                    self.translate_scope(message, &resource)?;
                }
                (2, _) => return Err(reader.error_at_position("wrong wire type for the field")),
                (_, kind) => reader.skip_value(kind)?,
            }
        }

        match (&resource, self.time_bounds) {
            (Ok(resource), Some(times)) => self.add_target_info(resource, &attributes, times),
            _ => Ok(()),
        }
    }

    fn translate_scope(
        &mut self,
        wire: WireReader<'a>,
        resource: &Result<Resource<'a>, String>,
    ) -> Result<(), DecodeError> {
        let mut name = "";
        let mut version = "";
        let mut schema_url = "";
        self.scope_hash = self.resource_hash;
        let mut attributes = Attributes::new();
        let mut reader = wire;
        while !reader.is_at_end() {
            match reader.read_tag()? {
                (1, Kind::Bytes) => {
                    let mut message = reader.read_message("scope")?;
                    self.scope_hash = hash_encoded_message(message, self.scope_hash);
                    while !message.is_at_end() {
                        match message.read_tag()? {
                            (1, Kind::Bytes) => name = message.read_string()?,
                            (2, Kind::Bytes) => version = message.read_string()?,
                            (3, Kind::Bytes) => attributes
                                .read_attribute(message.read_message("scope attribute")?)?,
                            (_, kind) => message.skip_value(kind)?,
                        }
                    }
                }
                (3, Kind::Bytes) => schema_url = reader.read_string()?,
                (_, kind) => reader.skip_value(kind)?,
            }
        }

        let scope = Scope::new((name, version, schema_url), &attributes, self.settings);
        let mut reader = wire;
        while !reader.is_at_end() {
            match reader.read_tag()? {
                (2, Kind::Bytes) => {
                    let message = reader.read_message("metric")?;
                    self.translate_metric(message, resource, &scope)?;
                }
                (2, _) => return Err(reader.error_at_position("wrong wire type for the field")),
                (_, kind) => reader.skip_value(kind)?,
            }
        }
        Ok(())
    }

    fn translate_metric(
        &mut self,
        wire: WireReader<'a>,
        resource: &Result<Resource<'a>, String>,
        scope: &Result<Scope<'a>, String>,
    ) -> Result<(), DecodeError> {
        let fields = decode_otlp_metric_fields(wire)?;
        let Some((field, data)) = fields.data else {
            return Ok(());
        };
        let (temporality, monotonic) = if matches!(field, 7 | 9 | 10) {
            decode_otlp_temporality_and_monotonicity(data)?
        } else {
            (CUMULATIVE, false)
        };
        let (point_type, kind, suffix_kind) = match field {
            5 => (PointType::Number, MetricKind::Gauge, SuffixKind::Gauge),
            7 if monotonic => (PointType::Number, MetricKind::Counter, SuffixKind::Counter),
            7 => (PointType::Number, MetricKind::Gauge, SuffixKind::Other),
            9 => (
                PointType::Histogram,
                MetricKind::Histogram,
                SuffixKind::Other,
            ),
            10 => (
                PointType::Exponential,
                MetricKind::Histogram,
                SuffixKind::Other,
            ),
            _ => (PointType::Summary, MetricKind::Summary, SuffixKind::Other),
        };

        let delta_mode = (temporality == DELTA).then_some(self.settings.delta_mode);
        let rejection = match delta_mode {
            Some(DeltaMode::Reject) => {
                Some("an agent cannot accumulate delta temporality, send cumulative points")
            }
            None if temporality != CUMULATIVE => Some("aggregation temporality is unspecified"),
            _ => None,
        };
        let name = match rejection {
            None => translate_metric_name(
                fields.name,
                fields.unit,
                suffix_kind,
                self.settings.strategy,
            ),
            Some(reason) => Err(format!(
                "metric {:?}: {reason}",
                truncate_for_message(fields.name)
            )),
        };

        let kind = if delta_mode == Some(DeltaMode::Native) {
            MetricKind::Unknown
        } else {
            kind
        };
        let metric = Metric {
            original_name: fields.name,
            name,
            point_type,
            type_and_unit: self
                .settings
                .type_and_unit_labels
                .then(|| (kind, translate_otlp_unit(fields.unit))),
            is_sum: field == 7,
            is_monotonic: monotonic,
            delta_mode,
            is_temporality_accepted: rejection.is_none(),
            resource,
            scope,
        };

        let mut has_stored_points = false;
        let mut reader = data;
        while !reader.is_at_end() {
            match reader.read_tag()? {
                (1, Kind::Bytes) => {
                    let message = reader.read_message("data point")?;
                    has_stored_points |= self.translate_otlp_data_point(message, &metric)?;
                }
                (1, _) => return Err(reader.error_at_position("wrong wire type for the field")),
                (_, kind) => reader.skip_value(kind)?,
            }
        }

        match (&metric.name, has_stored_points) {
            (Ok(name), true) => self.add_metric_metadata(name, kind, &fields),
            _ => Ok(()),
        }
    }

    /// Decodes a data point and adds it to the output. Returns `false` if the point was rejected.
    fn translate_otlp_data_point(
        &mut self,
        wire: WireReader<'a>,
        metric: &Metric<'a, '_>,
    ) -> Result<bool, DecodeError> {
        let mut point = std::mem::replace(&mut self.point, Point::new());
        let read = point.read_data_point(metric.point_type, wire);
        let outcome = read.and_then(|()| {
            self.out.points += 1;
            if point.time_nanos != 0 {
                let timestamp = point.timestamp();
                let (first, last) = self.time_bounds.unwrap_or((timestamp, timestamp));
                self.time_bounds = Some((first.min(timestamp), last.max(timestamp)));
            }
            if metric.delta_mode == Some(DeltaMode::Accumulate) {
                return self.add_delta_to_batch(&mut point, wire, metric);
            }
            self.add_data_point_to_batch(&mut point, metric)
        });
        self.point = point;

        match outcome? {
            Ok(()) => Ok(true),
            Err(reason) => {
                self.out.rejected += 1;
                let kind = match (
                    metric.is_temporality_accepted,
                    self.point.is_number_point_without_value(metric.point_type),
                ) {
                    (false, _) => "temporality",
                    (true, true) => "no_value",
                    (true, false) => "invalid_point",
                };
                self.record_dropped_otlp_data(kind, reason);
                Ok(false)
            }
        }
    }

    fn record_dropped_otlp_data(&mut self, category: &'static str, reason: String) {
        self.out
            .skipped
            .entry(category)
            .or_insert_with(|| (0, reason.clone()))
            .0 += 1;
        if self.out.reasons.len() < MAX_ERROR_MESSAGES && !self.out.reasons.contains(&reason) {
            self.out.reasons.push(reason);
        }
    }

    /// Adds a delta point to the batch of deltas, as [`Self::add_data_point_to_batch`] does for
    /// other points. `wire` is the encoded point; its hash identifies the delta, because a retry
    /// sends the same bytes.
    fn add_delta_to_batch(
        &mut self,
        point: &mut Point<'a>,
        wire: WireReader<'a>,
        metric: &Metric<'a, '_>,
    ) -> Result<Result<(), String>, DecodeError> {
        // A point without a recorded value adds nothing, and a staleness marker would reset the
        // running total.
        if point.has_no_recorded_value_flag() {
            return Ok(Ok(()));
        }

        let problem = match point.value.or(point.sum) {
            Some(value) if !value.is_finite() => Some("a delta is NaN or infinite"),
            Some(value) if value < 0.0 && metric.is_sum && metric.is_monotonic => {
                Some("a delta of a monotonic sum is negative")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            return Ok(Err(format!(
                "metric {:?}: {problem}",
                truncate_for_message(metric.original_name)
            )));
        }

        let previous_lens = (
            self.out.deltas.starts.len(),
            self.out.deltas.histogram_starts.len(),
        );
        std::mem::swap(&mut self.out.batch, &mut self.out.deltas);
        let outcome = self.add_data_point_to_batch(point, metric);
        std::mem::swap(&mut self.out.batch, &mut self.out.deltas);

        // Include the occurrence count in the delta's hash: identical points within one request, as
        // after a collector has removed an attribute, are not retries of each other.
        let metric_hash = xxh3_64_with_seed(metric.original_name.as_bytes(), self.scope_hash);
        let occurrences = self
            .delta_occurrences
            .entry(hash_encoded_message(wire, metric_hash))
            .or_default();
        let seed = self.scope_hash.wrapping_add(*occurrences);
        *occurrences += 1;
        let origin = DeltaOrigin::new(
            point.start_timestamp(),
            point.timestamp(),
            hash_encoded_message(wire, seed),
        )
        .to_start_timestamp();
        self.out.deltas.starts[previous_lens.0..].fill(origin);
        self.out.deltas.histogram_starts[previous_lens.1..].fill(origin);
        outcome
    }

    /// Adds an OTLP data point to the write batch, or rejects the whole point and returns the
    /// reason as the inner error.
    fn add_data_point_to_batch(
        &mut self,
        point: &mut Point<'a>,
        metric: &Metric<'a, '_>,
    ) -> Result<Result<(), String>, DecodeError> {
        let parts = (&metric.name, metric.resource, metric.scope);
        let (name, resource, scope) = match parts {
            (Ok(name), Ok(resource), Ok(scope)) => (name, resource, scope),
            (Err(reason), ..) | (_, Err(reason), _) | (_, _, Err(reason)) => {
                return Ok(Err(reason.clone()));
            }
        };

        let with_metric_name = |reason: String| {
            format!(
                "metric {:?}: {reason}",
                truncate_for_message(metric.original_name)
            )
        };
        if point.is_number_point_without_value(metric.point_type) {
            return Ok(Err(with_metric_name(
                "a data point has no value (JSON null stands for NaN or an infinity)".into(),
            )));
        }

        let mut labels =
            match build_otlp_data_point_labels(&point.attributes, resource, scope, self.settings) {
                Ok(labels) => labels,
                Err(reason) => return Ok(Err(with_metric_name(reason))),
            };
        // Count the labels against the request's decoded size limit before the data point can be
        // rejected. This bounds the work spent on rejected points that inherit many labels from
        // their OTLP resource.
        self.size.count_decoded_bytes(4 * labels.len())?;
        if let Some((kind, unit)) = &metric.type_and_unit {
            if *kind != MetricKind::Unknown {
                labels.insert(TYPE_LABEL.into(), kind.as_str().into());
            }
            if !unit.is_empty() {
                labels.insert(UNIT_LABEL.into(), unit.clone().into());
            }
        }

        let exemplars = self.take_exemplars(point, metric);
        match metric.point_type {
            PointType::Number => {
                let exemplars = if metric.is_sum { exemplars } else { Vec::new() };
                self.add_float_series(
                    point,
                    &labels,
                    name,
                    None,
                    point.value.unwrap_or(stale_nan()),
                    exemplars,
                )?;
            }
            PointType::Summary => self.add_summary_metric_series(point, &labels, name)?,
            _ if point
                .counts
                .iter()
                .try_fold(0u64, |sum, count| sum.checked_add(*count))
                .is_none() =>
            {
                return Ok(Err(with_metric_name("bucket counts overflow".into())));
            }
            PointType::Histogram if !self.settings.convert_histograms => {
                self.add_classic_histogram(point, &labels, name, exemplars)?
            }
            PointType::Histogram | PointType::Exponential => {
                let convert = if metric.point_type == PointType::Histogram {
                    to_custom_buckets_histogram
                } else {
                    to_exponential_histogram
                };
                let mut histogram = match convert(point) {
                    Ok(histogram) => histogram,
                    Err(reason) => return Ok(Err(with_metric_name(reason))),
                };
                if metric.delta_mode == Some(DeltaMode::Native) {
                    histogram.reset_hint = ResetHint::Gauge;
                }
                self.add_native_histogram(point, &labels, name, histogram, exemplars)?;
            }
        }
        Ok(Ok(()))
    }

    /// Removes and returns the exemplars of a point, sorted by time. Invalid exemplars and those
    /// too far in the future are dropped, and the reason is recorded.
    fn take_exemplars(&mut self, point: &mut Point<'_>, metric: &Metric<'_, '_>) -> Vec<Exemplar> {
        let point_timestamp = point.timestamp();
        let max_timestamp = self.context.now_ms.saturating_add(MAX_EXEMPLAR_FUTURE_MS);
        let mut kept = Vec::new();
        for exemplar in point.exemplars.drain(..) {
            match exemplar {
                Some(mut exemplar) if exemplar.timestamp <= max_timestamp => {
                    if exemplar.timestamp == 0 {
                        exemplar.timestamp = point_timestamp;
                    }
                    kept.push(exemplar);
                }
                other => {
                    let reason = if other.is_some() {
                        "is too far in the future"
                    } else {
                        "has no value or no label set"
                    };
                    let name = truncate_for_message(metric.original_name);
                    self.record_dropped_otlp_data(
                        "invalid_exemplar",
                        format!("metric {name:?}: an exemplar {reason}"),
                    );
                }
            }
        }

        kept.sort_by_key(|exemplar| exemplar.timestamp);
        kept
    }

    /// Adds a float series for a gauge, a sum, or one series of a classic histogram or summary.
    fn add_float_series(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
        extra: Option<(&str, &str)>,
        value: f64,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        let value = if point.has_no_recorded_value_flag() {
            stale_nan()
        } else {
            value
        };
        let sample = Sample {
            timestamp: point.timestamp(),
            value,
        };
        self.add_sample(
            labels,
            (name, extra),
            sample,
            point.start_timestamp(),
            exemplars,
        )
    }

    fn add_sample(
        &mut self,
        labels: &LabelSet<'_>,
        (name, extra): (&str, Option<(&str, &str)>),
        sample: Sample,
        start: i64,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        let first = self.out.batch.samples.len() as u32;
        self.out.batch.samples.push(sample);
        self.out.batch.starts.push(start);
        let series = BatchSeries {
            samples: first..first + 1,
            ..BatchSeries::default()
        };
        self.add_series_to_write_batch(labels, (name, extra), series, exemplars)
    }

    fn add_native_histogram(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
        histogram: Histogram,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        let histogram = if point.has_no_recorded_value_flag() {
            Histogram::stale_marker()
        } else {
            histogram
        };
        self.size.add_histogram(&histogram)?;
        let first = self.out.batch.histograms.len() as u32;
        self.out
            .batch
            .histograms
            .push((point.timestamp(), Arc::new(histogram)));
        self.out
            .batch
            .histogram_starts
            .push(point.start_timestamp());
        let series = BatchSeries {
            histograms: first..first + 1,
            ..BatchSeries::default()
        };
        self.add_series_to_write_batch(labels, (name, None), series, exemplars)
    }

    fn add_series_to_write_batch(
        &mut self,
        labels: &LabelSet<'_>,
        (name, extra): (&str, Option<(&str, &str)>),
        mut series: BatchSeries,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        exemplars
            .iter()
            .try_for_each(|exemplar| self.size.add_exemplar(exemplar))?;
        let batch = &mut self.out.batch;
        let buffer: &mut Vec<u8> = &mut batch.buffer;
        let start = buffer.len();
        push_canonical_labels(buffer, labels, name, extra);
        series.labels = start as u32..buffer.len() as u32;

        let first = batch.exemplars.len() as u32;
        batch.exemplars.extend(exemplars);
        series.exemplars = first..batch.exemplars.len() as u32;
        batch.series.push(series);
        self.size.count_decoded_bytes(
            DecodedSize::SERIES_BYTES + DecodedSize::SAMPLE_BYTES + batch.buffer.len() - start,
        )
    }

    fn add_classic_histogram(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        if let Some(sum) = point.sum {
            self.add_float_series(point, labels, &format!("{name}_sum"), None, sum, Vec::new())?;
        }
        let count = point.count as f64;
        self.add_float_series(
            point,
            labels,
            &format!("{name}_count"),
            None,
            count,
            Vec::new(),
        )?;

        // Assign each exemplar to its bucket. The input is sorted by time, so each bucket's
        // exemplars stay sorted.
        let mut bucket_exemplars: Vec<Vec<Exemplar>> = vec![Vec::new(); point.bounds.len() + 1];
        for exemplar in exemplars {
            let bucket = point
                .bounds
                .partition_point(|bound| exemplar.value > *bound);
            bucket_exemplars[bucket].push(exemplar);
        }

        let bucket_name = format!("{name}_bucket");
        let mut cumulative = 0u64;
        let mut bucket_exemplars = bucket_exemplars.into_iter();
        let mut inf_exemplars = Vec::new();
        for (bound, bucket_count) in point.bounds.iter().zip(&point.counts) {
            cumulative += bucket_count;
            let mut exemplars = bucket_exemplars.next().unwrap_or_default();
            if *bound == f64::INFINITY {
                inf_exemplars.append(&mut exemplars);
                continue;
            }
            self.add_float_series(
                point,
                labels,
                &bucket_name,
                Some(("le", &format_bound_or_quantile(*bound))),
                cumulative as f64,
                exemplars,
            )?;
        }

        inf_exemplars.extend(bucket_exemplars.flatten());
        self.add_float_series(
            point,
            labels,
            &bucket_name,
            Some(("le", "+Inf")),
            count,
            inf_exemplars,
        )
    }

    fn add_summary_metric_series(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
    ) -> Result<(), DecodeError> {
        let sum = point.sum.unwrap_or(0.0);
        self.add_float_series(point, labels, &format!("{name}_sum"), None, sum, Vec::new())?;
        self.add_float_series(
            point,
            labels,
            &format!("{name}_count"),
            None,
            point.count as f64,
            Vec::new(),
        )?;
        for (quantile, value) in &point.quantiles {
            self.add_float_series(
                point,
                labels,
                name,
                Some(("quantile", &format_bound_or_quantile(*quantile))),
                *value,
                Vec::new(),
            )?;
        }
        Ok(())
    }

    fn add_metric_metadata(
        &mut self,
        name: &str,
        kind: MetricKind,
        fields: &MetricFields<'_>,
    ) -> Result<(), DecodeError> {
        let metadata = MetricMetadata {
            family: name.to_owned(),
            kind,
            help: fields.description.to_owned(),
            unit: translate_otlp_unit(fields.unit),
        };
        self.add_metadata_once(metadata)
    }

    fn add_metadata_once(&mut self, metadata: MetricMetadata) -> Result<(), DecodeError> {
        let MetricMetadata {
            family,
            kind,
            help,
            unit,
        } = &metadata;
        let key = [
            family.as_bytes(),
            &[0xff, *kind as u8],
            help.as_bytes(),
            &[0xff],
            unit.as_bytes(),
        ]
        .concat();
        if self.seen_metadata_hashes.insert(xxh3_128(&key)) {
            self.size.count_metadata_bytes(&metadata)?;
            self.out.batch.metadata.push(metadata);
        }
        Ok(())
    }

    /// Adds `target_info` samples from the resource's first to its last timestamp, spaced closely
    /// enough that a query at any time in between finds one.
    fn add_target_info(
        &mut self,
        resource: &Resource<'a>,
        attributes: &Attributes<'a>,
        (first, last): (i64, i64),
    ) -> Result<(), DecodeError> {
        let labels = match resource.target_info_labels(attributes, self.settings) {
            Ok(Some(labels)) => labels,
            Ok(None) => return Ok(()),
            Err(reason) => {
                self.record_dropped_otlp_data(
                    "invalid_target_info",
                    format!("{TARGET_INFO}: {reason}"),
                );
                return Ok(());
            }
        };

        let mut bytes = Vec::new();
        push_canonical_labels(&mut bytes, &labels, TARGET_INFO, None);
        let hash = xxh3_128(&bytes);

        let step = i64::try_from(self.settings.lookback.as_millis() / 2)
            .unwrap_or(i64::MAX)
            .max(1);
        let mut next_timestamp =
            first.max(last.saturating_sub(step.saturating_mul(MAX_TARGET_INFO_SAMPLES)));
        loop {
            let timestamp = next_timestamp.min(last);
            if self.target_infos.insert((hash, timestamp)) {
                let sample = Sample {
                    timestamp,
                    value: 1.0,
                };
                self.add_sample(&labels, (TARGET_INFO, None), sample, 0, Vec::new())?;
            }
            if next_timestamp >= last {
                break;
            }
            next_timestamp = next_timestamp.saturating_add(step);
        }

        self.add_metadata_once(MetricMetadata {
            family: TARGET_INFO.into(),
            kind: MetricKind::Gauge,
            help: "Target metadata".into(),
            unit: String::new(),
        })
    }
}

fn hash_encoded_message(message: WireReader<'_>, seed: u64) -> u64 {
    xxh3_64_with_seed(&message.buf[message.position..message.end], seed)
}

/// Formats a bucket bound or quantile as a label value, without an exponent.
fn format_bound_or_quantile(number: f64) -> String {
    if number.is_finite() {
        format!("{number}")
    } else {
        crate::format_float(number)
    }
}

fn decode_otlp_metric_fields(mut wire: WireReader<'_>) -> Result<MetricFields<'_>, DecodeError> {
    let mut fields = MetricFields::default();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => fields.name = wire.read_string()?,
            (2, Kind::Bytes) => fields.description = wire.read_string()?,
            (3, Kind::Bytes) => fields.unit = wire.read_string()?,
            (field @ (5 | 7 | 9 | 10 | 11), Kind::Bytes) => {
                fields.data = Some((field, wire.read_message("metric data")?));
            }
            (1 | 2 | 3 | 5 | 7 | 9 | 10 | 11, _) => {
                return Err(wire.error_at_position("wrong wire type for the field"));
            }
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(fields)
}

/// Returns the aggregation temporality and whether a sum is monotonic.
fn decode_otlp_temporality_and_monotonicity(
    mut wire: WireReader<'_>,
) -> Result<(u64, bool), DecodeError> {
    let mut out = (0, false);
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (2, Kind::Varint) => out.0 = wire.read_varint()?,
            (3, Kind::Varint) => out.1 = wire.read_varint()? != 0,
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(out)
}

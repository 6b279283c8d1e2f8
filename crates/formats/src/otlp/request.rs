//! Walks a request by offset: resources, scopes, metrics, points. A message is read twice where one of its fields is
//! needed before those that stand in front of it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{BatchSeries, DeltaOrigin, WriteBatch};
use model::text::shortened;
use model::{Exemplar, Histogram, MetricKind, MetricMetadata, Sample, TYPE_LABEL, UNIT_LABEL, stale_nan};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::histogram::{custom_histogram, exponential_histogram};
use super::labels::{LabelSet, Resource, Scope, of_point, push_canonical};
use super::names::{NamedKind, metric_name, unit_name};
use super::point::{Point, Shape};
use super::value::Attributes;
use super::{Context, DeltaMode, Settings, TranslatedRequest};
use crate::DecodeError;
use crate::limits::DecodedSize;
use crate::wire::{Kind, Wire};

/// Texts of rejections that are kept.
const MAX_REASONS: usize = 5;
/// Samples of `target_info` for one resource of a request: two days of them at the default step.
const MAX_TARGET_INFO: i64 = 1000;
/// Exemplars further ahead than this are left out, ms.
const MAX_AHEAD_MS: i64 = 10 * 60 * 1000;
const TARGET_INFO: &str = "target_info";
/// Values of `AggregationTemporality`.
const DELTA: u64 = 1;
const CUMULATIVE: u64 = 2;

pub(super) fn translate(
    body: &[u8],
    context: &Context,
    settings: &Settings,
) -> Result<TranslatedRequest, DecodeError> {
    let batch = WriteBatch::new(context.tenant.clone());
    let deltas = WriteBatch { is_delta: true, ..batch.clone() };
    let mut walk = Walk {
        settings,
        context,
        out: TranslatedRequest {
            batch,
            deltas,
            points: 0,
            rejected: 0,
            reasons: Vec::new(),
            left_out: BTreeMap::new(),
            bytes: 0,
        },
        point: Point::new(),
        families: HashSet::new(),
        target_infos: HashSet::new(),
        size: DecodedSize::new(&context.limits),
        times: None,
        resource_hash: 0,
        scope_hash: 0,
        equal_deltas: HashMap::new(),
    };
    let mut wire = Wire::new(body, "request");
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Bytes) => {
                let message = wire.message("resource metrics")?;
                walk.resource(message)?;
            }
            (1, _) => return Err(wire.error("wrong wire type for the field")),
            (_, kind) => wire.skip(kind)?,
        }
    }
    let mut out = TranslatedRequest { bytes: walk.size.bytes, ..walk.out };
    for batch in [&mut out.batch, &mut out.deltas] {
        for starts in [&mut batch.starts, &mut batch.histogram_starts] {
            if starts.iter().all(|start| *start == 0) {
                *starts = Vec::new();
            }
        }
    }
    Ok(out)
}

struct Walk<'a> {
    settings: &'a Settings,
    context: &'a Context,
    out: TranslatedRequest,
    point: Point<'a>,
    families: HashSet<u128>,
    /// Samples of `target_info` that are there: (hash of the labels, timestamp).
    target_infos: HashSet<(u128, i64)>,
    size: DecodedSize,
    /// The first and last time of the points of the resource, ms.
    times: Option<(i64, i64)>,
    /// Of the current resource, and of it with the current scope. They identify the sender of a delta, also by attributes that
    /// become no labels.
    resource_hash: u64,
    scope_hash: u64,
    /// How often each delta has occurred, by a hash of its sender, metric and data point.
    equal_deltas: HashMap<u64, u64>,
}

/// What the points of a metric have in common.
struct Metric<'a, 'b> {
    /// As sent.
    sent_name: &'a str,
    /// As stored, or why it cannot be.
    name: Result<String, String>,
    shape: Shape,
    /// The label `__type__` and the label `__unit__`, where they are wanted.
    typed: Option<(MetricKind, String)>,
    /// A sum, whose exemplars count.
    is_sum: bool,
    is_monotonic: bool,
    /// For delta temporality.
    delta_mode: Option<DeltaMode>,
    is_temporality_accepted: bool,
    resource: &'b Result<Resource<'a>, String>,
    scope: &'b Result<Scope<'a>, String>,
}

/// The fields of a metric's message.
#[derive(Default)]
struct MetricFields<'a> {
    name: &'a str,
    description: &'a str,
    unit: &'a str,
    data: Option<(u32, Wire<'a>)>,
}

impl<'a> Walk<'a> {
    fn resource(&mut self, wire: Wire<'a>) -> Result<(), DecodeError> {
        let mut attributes = Attributes::new();
        self.resource_hash = 0;
        let mut pass = wire;
        while !pass.is_done() {
            match pass.tag()? {
                (1, Kind::Bytes) => {
                    let mut message = pass.message("resource")?;
                    self.resource_hash = hash_of(message, self.resource_hash);
                    while !message.is_done() {
                        match message.tag()? {
                            (1, Kind::Bytes) => attributes.read(message.message("resource attribute")?)?,
                            (_, kind) => message.skip(kind)?,
                        }
                    }
                }
                (_, kind) => pass.skip(kind)?,
            }
        }
        let resource = Resource::new(&attributes, self.settings);
        self.times = None;
        let mut pass = wire;
        while !pass.is_done() {
            match pass.tag()? {
                (2, Kind::Bytes) => {
                    let message = pass.message("scope metrics")?;
                    self.scope(message, &resource)?;
                }
                (2, _) => return Err(pass.error("wrong wire type for the field")),
                (_, kind) => pass.skip(kind)?,
            }
        }
        match (&resource, self.times) {
            (Ok(resource), Some(times)) => self.target_info(resource, &attributes, times),
            _ => Ok(()),
        }
    }

    fn scope(&mut self, wire: Wire<'a>, resource: &Result<Resource<'a>, String>) -> Result<(), DecodeError> {
        let (mut name, mut version, mut schema_url) = ("", "", "");
        self.scope_hash = self.resource_hash;
        let mut attributes = Attributes::new();
        let mut pass = wire;
        while !pass.is_done() {
            match pass.tag()? {
                (1, Kind::Bytes) => {
                    let mut message = pass.message("scope")?;
                    self.scope_hash = hash_of(message, self.scope_hash);
                    while !message.is_done() {
                        match message.tag()? {
                            (1, Kind::Bytes) => name = message.text()?,
                            (2, Kind::Bytes) => version = message.text()?,
                            (3, Kind::Bytes) => attributes.read(message.message("scope attribute")?)?,
                            (_, kind) => message.skip(kind)?,
                        }
                    }
                }
                (3, Kind::Bytes) => schema_url = pass.text()?,
                (_, kind) => pass.skip(kind)?,
            }
        }
        let scope = Scope::new((name, version, schema_url), &attributes, self.settings);
        let mut pass = wire;
        while !pass.is_done() {
            match pass.tag()? {
                (2, Kind::Bytes) => {
                    let message = pass.message("metric")?;
                    self.metric(message, resource, &scope)?;
                }
                (2, _) => return Err(pass.error("wrong wire type for the field")),
                (_, kind) => pass.skip(kind)?,
            }
        }
        Ok(())
    }

    fn metric(
        &mut self,
        wire: Wire<'a>,
        resource: &Result<Resource<'a>, String>,
        scope: &Result<Scope<'a>, String>,
    ) -> Result<(), DecodeError> {
        let fields = metric_fields(wire)?;
        let Some((field, data)) = fields.data else { return Ok(()) };
        let (temporality, monotonic) =
            if matches!(field, 7 | 9 | 10) { temporality(data)? } else { (CUMULATIVE, false) };
        let (shape, kind, named) = match field {
            5 => (Shape::Number, MetricKind::Gauge, NamedKind::Gauge),
            7 if monotonic => (Shape::Number, MetricKind::Counter, NamedKind::Counter),
            7 => (Shape::Number, MetricKind::Gauge, NamedKind::Other),
            9 => (Shape::Histogram, MetricKind::Histogram, NamedKind::Other),
            10 => (Shape::Exponential, MetricKind::Histogram, NamedKind::Other),
            _ => (Shape::Summary, MetricKind::Summary, NamedKind::Other),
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
            None => metric_name(fields.name, fields.unit, named, self.settings.strategy),
            Some(reason) => Err(format!("metric {:?}: {reason}", shortened(fields.name))),
        };
        let kind = if delta_mode == Some(DeltaMode::Native) { MetricKind::Unknown } else { kind };
        let metric = Metric {
            sent_name: fields.name,
            name,
            shape,
            typed: self.settings.type_and_unit_labels.then(|| (kind, unit_name(fields.unit))),
            is_sum: field == 7,
            is_monotonic: monotonic,
            delta_mode,
            is_temporality_accepted: rejection.is_none(),
            resource,
            scope,
        };
        let mut stored = false;
        let mut pass = data;
        while !pass.is_done() {
            match pass.tag()? {
                (1, Kind::Bytes) => {
                    let message = pass.message("data point")?;
                    stored |= self.point(message, &metric)?;
                }
                (1, _) => return Err(pass.error("wrong wire type for the field")),
                (_, kind) => pass.skip(kind)?,
            }
        }
        match (&metric.name, stored) {
            (Ok(name), true) => self.metadata(name, kind, &fields),
            _ => Ok(()),
        }
    }

    /// Reads a point and stores it; false when it was rejected.
    fn point(&mut self, wire: Wire<'a>, metric: &Metric<'a, '_>) -> Result<bool, DecodeError> {
        let mut point = std::mem::replace(&mut self.point, Point::new());
        let read = point.read(metric.shape, wire);
        let outcome = read.and_then(|()| {
            self.out.points += 1;
            if point.nanos != 0 {
                let at = point.timestamp();
                let (first, last) = self.times.unwrap_or((at, at));
                self.times = Some((first.min(at), last.max(at)));
            }
            if metric.delta_mode == Some(DeltaMode::Accumulate) {
                return self.store_delta(&mut point, wire, metric);
            }
            self.store(&mut point, metric)
        });
        self.point = point;
        match outcome? {
            Ok(()) => Ok(true),
            Err(reason) => {
                self.out.rejected += 1;
                let kind = match (metric.is_temporality_accepted, self.point.lacks_value(metric.shape)) {
                    (false, _) => "temporality",
                    (true, true) => "no_value",
                    (true, false) => "invalid_point",
                };
                self.reason(kind, reason);
                Ok(false)
            }
        }
    }

    fn reason(&mut self, kind: &'static str, reason: String) {
        self.out.left_out.entry(kind).or_insert_with(|| (0, reason.clone())).0 += 1;
        if self.out.reasons.len() < MAX_REASONS && !self.out.reasons.contains(&reason) {
            self.out.reasons.push(reason);
        }
    }

    /// As [`Self::store`], into the batch of deltas. `wire` is the message of the point, which a retry repeats exactly.
    fn store_delta(
        &mut self,
        point: &mut Point<'a>,
        wire: Wire<'a>,
        metric: &Metric<'a, '_>,
    ) -> Result<Result<(), String>, DecodeError> {
        // There is nothing to add, and a staleness marker would restart the total.
        if point.is_empty() {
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
            return Ok(Err(format!("metric {:?}: {problem}", shortened(metric.sent_name))));
        }
        let before = (self.out.deltas.starts.len(), self.out.deltas.histogram_starts.len());
        std::mem::swap(&mut self.out.batch, &mut self.out.deltas);
        let outcome = self.store(point, metric);
        std::mem::swap(&mut self.out.batch, &mut self.out.deltas);

        // Equal points of one request, as after a collector has removed an attribute, are not retries of each other.
        let name = xxh3_64_with_seed(metric.sent_name.as_bytes(), self.scope_hash);
        let earlier = self.equal_deltas.entry(hash_of(wire, name)).or_default();
        let seed = self.scope_hash.wrapping_add(*earlier);
        *earlier += 1;
        let origin = DeltaOrigin::new(point.start(), point.timestamp(), hash_of(wire, seed)).pack();
        self.out.deltas.starts[before.0..].fill(origin);
        self.out.deltas.histogram_starts[before.1..].fill(origin);
        outcome
    }

    /// Stores a point wholly, or rejects it with a reason and stores nothing of it.
    fn store(
        &mut self,
        point: &mut Point<'a>,
        metric: &Metric<'a, '_>,
    ) -> Result<Result<(), String>, DecodeError> {
        let parts = (&metric.name, metric.resource, metric.scope);
        let (name, resource, scope) = match parts {
            (Ok(name), Ok(resource), Ok(scope)) => (name, resource, scope),
            (Err(reason), ..) | (_, Err(reason), _) | (_, _, Err(reason)) => return Ok(Err(reason.clone())),
        };
        let about = |reason: String| format!("metric {:?}: {reason}", shortened(metric.sent_name));
        if point.lacks_value(metric.shape) {
            return Ok(Err(about(
                "a data point has no value (JSON null stands for NaN or an infinity)".into(),
            )));
        }
        let mut labels = match of_point(&point.attributes, resource, scope, self.settings) {
            Ok(labels) => labels,
            Err(reason) => return Ok(Err(about(reason))),
        };
        // Bounds the work for points that have many labels of their resource and are then rejected.
        self.size.add(4 * labels.len())?;
        if let Some((kind, unit)) = &metric.typed {
            if *kind != MetricKind::Unknown {
                labels.insert(TYPE_LABEL.into(), kind.as_str().into());
            }
            if !unit.is_empty() {
                labels.insert(UNIT_LABEL.into(), unit.clone().into());
            }
        }
        let exemplars = self.exemplars(point, metric);
        match metric.shape {
            Shape::Number => {
                let exemplars = if metric.is_sum { exemplars } else { Vec::new() };
                self.float(point, &labels, name, None, point.value.unwrap_or(stale_nan()), exemplars)?;
            }
            Shape::Summary => self.summary(point, &labels, name)?,
            _ if point.counts.iter().try_fold(0u64, |sum, count| sum.checked_add(*count)).is_none() => {
                return Ok(Err(about("bucket counts overflow".into())));
            }
            Shape::Histogram if !self.settings.convert_histograms => {
                self.classic(point, &labels, name, exemplars)?
            }
            Shape::Histogram | Shape::Exponential => {
                let convert =
                    if metric.shape == Shape::Histogram { custom_histogram } else { exponential_histogram };
                let mut histogram = match convert(point) {
                    Ok(histogram) => histogram,
                    Err(reason) => return Ok(Err(about(reason))),
                };
                if metric.delta_mode == Some(DeltaMode::Native) {
                    histogram.reset_hint = ResetHint::Gauge;
                }
                self.histogram(point, &labels, name, histogram, exemplars)?;
            }
        }
        Ok(Ok(()))
    }

    /// The exemplars of a point, by time; those that make no sense or lie too far ahead are left out with a reason.
    fn exemplars(&mut self, point: &mut Point<'_>, metric: &Metric<'_, '_>) -> Vec<Exemplar> {
        let (at, latest) = (point.timestamp(), self.context.now_ms.saturating_add(MAX_AHEAD_MS));
        let mut kept = Vec::new();
        for exemplar in point.exemplars.drain(..) {
            match exemplar {
                Some(mut exemplar) if exemplar.timestamp <= latest => {
                    if exemplar.timestamp == 0 {
                        exemplar.timestamp = at;
                    }
                    kept.push(exemplar);
                }
                other => {
                    let why = if other.is_some() {
                        "is too far in the future"
                    } else {
                        "has no value or no label set"
                    };
                    let name = shortened(metric.sent_name);
                    self.reason("invalid_exemplar", format!("metric {name:?}: an exemplar {why}"));
                }
            }
        }
        kept.sort_by_key(|exemplar| exemplar.timestamp);
        kept
    }

    /// A gauge, a sum, or one series of a histogram or summary.
    fn float(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
        extra: Option<(&str, &str)>,
        value: f64,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        let value = if point.is_empty() { stale_nan() } else { value };
        let sample = Sample { timestamp: point.timestamp(), value };
        self.sample(labels, (name, extra), sample, point.start(), exemplars)
    }

    fn sample(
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
        let series = BatchSeries { samples: first..first + 1, ..BatchSeries::default() };
        self.series(labels, (name, extra), series, exemplars)
    }

    fn histogram(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
        histogram: Histogram,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        let histogram = if point.is_empty() { Histogram::stale() } else { histogram };
        self.size.add_histogram(&histogram)?;
        let first = self.out.batch.histograms.len() as u32;
        self.out.batch.histograms.push((point.timestamp(), Arc::new(histogram)));
        self.out.batch.histogram_starts.push(point.start());
        let series = BatchSeries { histograms: first..first + 1, ..BatchSeries::default() };
        self.series(labels, (name, None), series, exemplars)
    }

    fn series(
        &mut self,
        labels: &LabelSet<'_>,
        (name, extra): (&str, Option<(&str, &str)>),
        mut series: BatchSeries,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        exemplars.iter().try_for_each(|exemplar| self.size.add_exemplar(exemplar))?;
        let batch = &mut self.out.batch;
        let buffer: &mut Vec<u8> = &mut batch.buffer;
        let start = buffer.len();
        push_canonical(buffer, labels, name, extra);
        series.labels = start as u32..buffer.len() as u32;
        let first = batch.exemplars.len() as u32;
        batch.exemplars.extend(exemplars);
        series.exemplars = first..batch.exemplars.len() as u32;
        batch.series.push(series);
        self.size.add(DecodedSize::SERIES + DecodedSize::SAMPLE + batch.buffer.len() - start)
    }

    fn classic(
        &mut self,
        point: &Point<'_>,
        labels: &LabelSet<'_>,
        name: &str,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), DecodeError> {
        if let Some(sum) = point.sum {
            self.float(point, labels, &format!("{name}_sum"), None, sum, Vec::new())?;
        }
        let count = point.count as f64;
        self.float(point, labels, &format!("{name}_count"), None, count, Vec::new())?;
        // Sorted by time, so each bucket's exemplars are too.
        let mut of_bucket: Vec<Vec<Exemplar>> = vec![Vec::new(); point.bounds.len() + 1];
        for exemplar in exemplars {
            let bucket = point.bounds.partition_point(|bound| exemplar.value > *bound);
            of_bucket[bucket].push(exemplar);
        }
        let bucket_name = format!("{name}_bucket");
        let mut cumulative = 0u64;
        let mut of_bucket = of_bucket.into_iter();
        let mut last = Vec::new();
        for (bound, own) in point.bounds.iter().zip(&point.counts) {
            cumulative += own;
            let mut exemplars = of_bucket.next().unwrap_or_default();
            if *bound == f64::INFINITY {
                last.append(&mut exemplars);
                continue;
            }
            self.float(
                point,
                labels,
                &bucket_name,
                Some(("le", &label_value(*bound))),
                cumulative as f64,
                exemplars,
            )?;
        }
        last.extend(of_bucket.flatten());
        self.float(point, labels, &bucket_name, Some(("le", "+Inf")), count, last)
    }

    fn summary(&mut self, point: &Point<'_>, labels: &LabelSet<'_>, name: &str) -> Result<(), DecodeError> {
        let sum = point.sum.unwrap_or(0.0);
        self.float(point, labels, &format!("{name}_sum"), None, sum, Vec::new())?;
        self.float(point, labels, &format!("{name}_count"), None, point.count as f64, Vec::new())?;
        for (quantile, value) in &point.quantiles {
            self.float(point, labels, name, Some(("quantile", &label_value(*quantile))), *value, Vec::new())?;
        }
        Ok(())
    }

    fn metadata(
        &mut self,
        name: &str,
        kind: MetricKind,
        fields: &MetricFields<'_>,
    ) -> Result<(), DecodeError> {
        let metadata = MetricMetadata {
            family: name.to_owned(),
            kind,
            help: fields.description.to_owned(),
            unit: unit_name(fields.unit),
        };
        self.add_metadata(metadata)
    }

    fn add_metadata(&mut self, metadata: MetricMetadata) -> Result<(), DecodeError> {
        let MetricMetadata { family, kind, help, unit } = &metadata;
        let key =
            [family.as_bytes(), &[0xff, *kind as u8], help.as_bytes(), &[0xff], unit.as_bytes()].concat();
        if self.families.insert(xxh3_128(&key)) {
            self.size.add_metadata(&metadata)?;
            self.out.batch.metadata.push(metadata);
        }
        Ok(())
    }

    /// Adds `target_info` from the first time of the resource's points to the last, close enough together that a query
    /// between them finds one.
    fn target_info(
        &mut self,
        resource: &Resource<'a>,
        attributes: &Attributes<'a>,
        (first, last): (i64, i64),
    ) -> Result<(), DecodeError> {
        let labels = match resource.target_info(attributes, self.settings) {
            Ok(Some(labels)) => labels,
            Ok(None) => return Ok(()),
            Err(reason) => {
                self.reason("invalid_target_info", format!("{TARGET_INFO}: {reason}"));
                return Ok(());
            }
        };
        let mut bytes = Vec::new();
        push_canonical(&mut bytes, &labels, TARGET_INFO, None);
        let hash = xxh3_128(&bytes);
        let step = i64::try_from(self.settings.lookback.as_millis() / 2).unwrap_or(i64::MAX).max(1);
        let mut at = first.max(last.saturating_sub(step.saturating_mul(MAX_TARGET_INFO)));
        loop {
            let timestamp = at.min(last);
            if self.target_infos.insert((hash, timestamp)) {
                let sample = Sample { timestamp, value: 1.0 };
                self.sample(&labels, (TARGET_INFO, None), sample, 0, Vec::new())?;
            }
            if at >= last {
                break;
            }
            at = at.saturating_add(step);
        }
        self.add_metadata(MetricMetadata {
            family: TARGET_INFO.into(),
            kind: MetricKind::Gauge,
            help: "Target metadata".into(),
            unit: String::new(),
        })
    }
}

fn hash_of(message: Wire<'_>, seed: u64) -> u64 {
    xxh3_64_with_seed(&message.buf[message.at..message.end], seed)
}

/// A bound or quantile, without an exponent.
fn label_value(number: f64) -> String {
    if number.is_finite() { format!("{number}") } else { crate::format_float(number) }
}

fn metric_fields(mut wire: Wire<'_>) -> Result<MetricFields<'_>, DecodeError> {
    let mut fields = MetricFields::default();
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Bytes) => fields.name = wire.text()?,
            (2, Kind::Bytes) => fields.description = wire.text()?,
            (3, Kind::Bytes) => fields.unit = wire.text()?,
            (field @ (5 | 7 | 9 | 10 | 11), Kind::Bytes) => {
                fields.data = Some((field, wire.message("metric data")?));
            }
            (1 | 2 | 3 | 5 | 7 | 9 | 10 | 11, _) => return Err(wire.error("wrong wire type for the field")),
            (_, kind) => wire.skip(kind)?,
        }
    }
    Ok(fields)
}

/// Aggregation temporality, and whether a sum is monotonic.
fn temporality(mut wire: Wire<'_>) -> Result<(u64, bool), DecodeError> {
    let mut out = (0, false);
    while !wire.is_done() {
        match wire.tag()? {
            (2, Kind::Varint) => out.0 = wire.varint()?,
            (3, Kind::Varint) => out.1 = wire.varint()? != 0,
            (_, kind) => wire.skip(kind)?,
        }
    }
    Ok(out)
}

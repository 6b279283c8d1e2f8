//! Turns the body of one scrape into series and samples: cache, target labels, metric relabelling
//! and limits.
//!
//! The module keeps no state of its own. Its counts, and the errors that fail a scrape, follow
//! upstream's `scrapeLoop.append`.

use std::sync::Arc;

use formats::buckets::{
    MAX_SCHEMA, histogram_schema_for_growth_factor, reduce_histogram_resolution,
    reduce_histogram_to_bucket_limit,
};
use formats::negotiate::ExpositionFormat;
use formats::protobuf::{self, HistogramOptions, Item, ParsedExemplar, Value};
use formats::text::custom::{ConvertedEntry, CustomBucketsParser};
use formats::text::{
    CreatedLines, Entry, ExemplarEntry, Parser, SeriesEntry, TextFormat, decode_series_labels,
};
use model::relabel::{NameScheme, apply_relabel_rules};
use model::seam::{BatchSeries, Shared};
use model::{
    Exemplar, Histogram, Labels, LabelsBuilder, METRIC_NAME, MetricKind, MetricMetadata, Sample,
    TYPE_LABEL, UNIT_LABEL,
};

use crate::cache::{MAX_LABEL_BYTES, NoRoom, SeriesCache, SeriesResolution};
use crate::config::JobConfig;
use crate::fast_path::{CachedBody, SampleLines};
use crate::options::Features;

/// How far a sample's timestamp may be ahead of the scrape time, in milliseconds. Later samples are
/// rejected.
pub(crate) const MAX_AHEAD_MS: i64 = 10 * 60 * 1000;

/// An error that fails a scrape, so that none of its samples is stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AppendError {
    /// The body cannot be parsed.
    #[error(transparent)]
    Parse(#[from] formats::DecodeError),
    /// The labels of a series are not a valid label set.
    #[error("{error} in series {series}")]
    Labels {
        /// The series as it appears in the scrape body, truncated to 200 characters.
        series: String,
        /// The reason why the labels are invalid.
        error: model::LabelError,
    },
    /// A series has no name after relabelling.
    #[error("missing metric name (__name__ label)")]
    NoName,
    /// A metric or label name is invalid under the job's name scheme.
    #[error("invalid metric name or label names: {0}")]
    BadName(String),
    /// A series exceeds a limit on the number or length of its labels.
    #[error("{0}")]
    LabelLimit(String),
    /// The scrape has more samples than `sample_limit`.
    #[error("sample limit exceeded")]
    SampleLimit,
    /// A native histogram exceeds `native_histogram_bucket_limit` even at the lowest resolution.
    #[error("histogram bucket limit exceeded")]
    BucketLimit,
    /// The labels of the scrape's series exceed the given number of bytes.
    #[error(
        "labels of all series exceed {0} bytes, which is {LABEL_BYTES_PER_BODY_BYTE} times body_size_limit, but from 256 MiB to 1 GiB"
    )]
    LabelBytes(usize),
}

/// The series, samples and counts parsed from one scrape body.
#[derive(Debug, Default)]
pub(crate) struct AppendStats {
    /// The scraped series. Their labels are byte ranges into the scrape cache's label buffer.
    pub(crate) series: Shared<BatchSeries>,
    /// Whether only sample values were parsed, reusing the previous scrape's labels. If so,
    /// `series` already includes the report series such as `up`.
    pub(crate) used_fast_path: bool,
    /// The scrape body without its sample values, with which the next scrape can skip parsing
    /// labels (the fast path).
    pub(crate) cached_body: Option<CachedBody>,
    /// The float samples of all scraped series.
    pub(crate) samples: Vec<Sample>,
    /// The start timestamp of each of `samples`; 0 if the target exposes none.
    pub(crate) starts: Vec<i64>,
    /// The native histogram samples of all scraped series, with their timestamps.
    pub(crate) histograms: Vec<(i64, Arc<Histogram>)>,
    /// The start timestamp of each of `histograms`; empty if the target exposes none.
    pub(crate) histogram_starts: Vec<i64>,
    /// The exemplars of all scraped series.
    pub(crate) exemplars: Vec<Exemplar>,
    /// The number of samples in the scrape body, before metric relabelling.
    pub(crate) scraped: u64,
    /// The number of samples that remain after metric relabelling.
    pub(crate) after_relabelling: u64,
    /// The number of series that the previous scrape did not have.
    pub(crate) series_added: u64,
    /// The number of samples skipped because their series already appeared in this scrape.
    pub(crate) duplicates: u64,
    /// The number of samples skipped because their timestamp is too far in the future.
    pub(crate) out_of_bounds: u64,
    /// The number of samples skipped because the scraper has no memory for their new series.
    pub(crate) without_memory: u64,
}

/// The samples of a successful scrape that are not sent to storage, as in [`AppendStats`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Skipped {
    pub(crate) duplicates: u64,
    pub(crate) out_of_bounds: u64,
    pub(crate) without_memory: u64,
}

impl Skipped {
    pub(crate) fn total(self) -> u64 {
        self.duplicates + self.out_of_bounds + self.without_memory
    }
}

impl AppendStats {
    pub(crate) fn skipped(&self) -> Skipped {
        Skipped {
            duplicates: self.duplicates,
            out_of_bounds: self.out_of_bounds,
            without_memory: self.without_memory,
        }
    }
}

/// A scraped body and the settings of the target that it came from.
pub(crate) struct ScrapeInput<'a> {
    /// The decompressed response body.
    pub(crate) body: &'a [u8],
    /// The exposition format of the body.
    pub(crate) format: ExpositionFormat,
    /// The scrape time in milliseconds.
    pub(crate) timestamp: i64,
    /// Selects whether the target's histograms are ingested as native, classic or converted
    /// histograms.
    pub(crate) histograms: HistogramOptions,
    /// The target's labels.
    pub(crate) target: &'a Labels,
    /// The feature flags that change which samples the body yields.
    pub(crate) features: Features,
}

/// Parses a scraped body into samples. Starts a new scrape in the target's series `cache`, unless
/// only the sample values have changed since the previous scrape. On an error, the sample counts
/// cover the text parsed so far, and no sample may be stored.
pub(crate) fn parse_scrape_into_samples(
    input: &ScrapeInput<'_>,
    job: &JobConfig,
    cache: &mut SeriesCache,
) -> (AppendStats, Result<(), AppendError>) {
    if let Some(parsed) = cache
        .previous_scrape_for_fast_parsing()
        .and_then(|parsed| parsed.try_parse_sample_values_only(input))
    {
        return (parsed, Ok(()));
    }

    cache.begin_scrape();
    let capacity = cache.series_count_hint() + 16;
    let out = AppendStats {
        samples: Vec::with_capacity(capacity),
        ..AppendStats::default()
    };
    let has_created_lines =
        input.features.created_lines_as_starts && input.format == ExpositionFormat::OpenMetrics;
    let mut reader = BodyReader {
        job,
        input,
        max_schema: histogram_schema_for_growth_factor(job.native_histogram_min_bucket_factor),
        cache,
        out,
        series: Vec::with_capacity(capacity),
        lines: None,
        builder: LabelsBuilder::new(),
        family: input.features.type_and_unit_labels.then(Family::default),
        created: has_created_lines
            .then(|| CreatedLines::collect(input.body))
            .flatten(),
        limit_error: None,
        label_bytes: 0,
    };

    let result = match input.format {
        ExpositionFormat::Prometheus => reader.append_text_body(TextFormat::Prometheus),
        ExpositionFormat::OpenMetrics => reader.append_text_body(TextFormat::OpenMetrics),
        ExpositionFormat::Protobuf => reader.append_protobuf_body(),
    };
    let result = result.and(reader.limit_error.map_or(Ok(()), Err));

    let mut out = reader.out;
    out.series = reader.series.into();
    if out.starts.iter().all(|start| *start == 0) {
        out.starts = Vec::new();
    }
    if out.histogram_starts.iter().all(|start| *start == 0) {
        out.histogram_starts = Vec::new();
    }

    // Series without memory must be tried again, which the fast path would not do.
    if let Some(lines) = (reader.lines).filter(|_| result.is_ok() && out.without_memory == 0) {
        out.cached_body = CachedBody::new(input, lines, &out);
    }
    (out, result)
}

/// Target labels are added to every series, so a small body could otherwise exhaust the memory.
const LABEL_BYTES_PER_BODY_BYTE: u64 = 4;

/// Returns the maximum total size of the labels of one scrape.
fn max_label_bytes(job: &JobConfig) -> usize {
    let body_limit = job.body_size_limit.max(crate::DEFAULT_BODY_LIMIT);
    (body_limit.saturating_mul(LABEL_BYTES_PER_BODY_BYTE)).min(MAX_LABEL_BYTES as u64) as usize
}

struct BodyReader<'a> {
    /// The size of the labels of the series so far.
    label_bytes: usize,
    job: &'a JobConfig,
    input: &'a ScrapeInput<'a>,
    max_schema: i8,
    cache: &'a mut SeriesCache,
    out: AppendStats,
    series: Vec<BatchSeries>,
    /// The sample lines parsed so far, kept so that the next scrape can skip parsing labels if only
    /// the values change; `None` once a sample has a timestamp or an exemplar.
    lines: Option<SampleLines>,
    builder: LabelsBuilder,
    /// The metric family of the latest metadata; `None` unless type and unit labels are enabled.
    family: Option<Family>,
    /// The body's `_created` lines; `None` if it has none, or if they count as samples.
    created: Option<CreatedLines>,
    /// The error of a sample or bucket limit that was exceeded. It fails the scrape, but the body
    /// is still parsed to the end.
    limit_error: Option<AppendError>,
}

/// The metric family that supplies the labels `__type__` and `__unit__` for the following series.
#[derive(Debug, Default)]
struct Family {
    name: String,
    /// The declared metric type. It applies until the next type declaration, even across families,
    /// as in Prometheus.
    kind: MetricKind,
    unit: String,
    /// A reusable buffer for building cache keys.
    key: String,
}

impl Family {
    /// Makes `name` the current family, and clears the unit if the family has changed.
    fn switch_to_metric_family(&mut self, name: &str) -> &mut Self {
        if self.name != name {
            name.clone_into(&mut self.name);
            self.unit.clear();
        }
        self
    }

    /// Sets the type and unit labels, overriding exposed labels of the same names.
    fn set_type_and_unit_labels(&self, builder: &mut LabelsBuilder) {
        if self.kind != MetricKind::Unknown {
            builder.set(TYPE_LABEL, self.kind.as_str());
        }
        if !self.unit.is_empty() {
            builder.set(UNIT_LABEL, &self.unit);
        }
    }
}

/// A sample from a text or protobuf exposition.
struct ScrapedSample<'a> {
    series: &'a str,
    /// The type of the sample's metric family, which decides how the `le` and `quantile` labels are
    /// normalised.
    kind: MetricKind,
    value: Value,
    timestamp: Option<i64>,
    start: i64,
    exemplars: Exemplars<'a>,
}

/// The exemplars of a sample. Text exemplars are decoded only if the sample is kept.
enum Exemplars<'a> {
    Text(Option<ExemplarEntry<'a>>),
    /// The exemplars of a classic histogram that was converted to a native one. Exemplars without a
    /// timestamp are ignored.
    Texts(Vec<ExemplarEntry<'a>>),
    Decoded(Vec<ParsedExemplar>),
}

impl BodyReader<'_> {
    fn append_text_body(&mut self, format: TextFormat) -> Result<(), AppendError> {
        let parser = Parser::new(self.input.body, format);
        let HistogramOptions {
            convert,
            keep_classic,
            ..
        } = self.input.histograms;
        if convert {
            return self.append_text_body_converting_classic_histograms(CustomBucketsParser::new(
                parser,
                keep_classic,
            ));
        }

        let mut parser = parser;
        // The fast path reads only values, so it would lose start timestamps.
        let has_starts = self.created.is_some() || self.input.features.synthesize_starts;
        self.lines = (!has_starts).then(SampleLines::default);
        while let Some(entry) = parser.next()? {
            let samples_before = self.out.samples.len();
            self.append_exposition_entry(&entry)?;
            if let (Entry::Series(series), Some(lines)) = (entry, &mut self.lines) {
                lines.ends.push(parser.byte_offset() as u32);
                lines.appended.push(self.out.samples.len() > samples_before);
                if series.timestamp.is_some() || series.exemplar.is_some() {
                    self.lines = None;
                }
            }
        }
        Ok(())
    }

    fn append_text_body_converting_classic_histograms(
        &mut self,
        mut parser: CustomBucketsParser<'_>,
    ) -> Result<(), AppendError> {
        while let Some(converted) = parser.next()? {
            match converted {
                ConvertedEntry::Entry(entry) => self.append_exposition_entry(&entry)?,
                ConvertedEntry::Histogram {
                    series,
                    histogram,
                    timestamp,
                    exemplars,
                } => {
                    let start = self.created.as_mut().map_or(0, |created| {
                        created.start_timestamp(&series, MetricKind::Histogram)
                    });
                    self.append_sample(ScrapedSample {
                        series: &series,
                        kind: MetricKind::Unknown,
                        value: Value::Histogram(Arc::new(histogram)),
                        timestamp,
                        start,
                        exemplars: Exemplars::Texts(exemplars),
                    })?;
                }
            }
        }
        Ok(())
    }

    fn append_exposition_entry(&mut self, entry: &Entry<'_>) -> Result<(), AppendError> {
        match entry {
            Entry::Series(entry) => return self.append_sample_line(entry),
            Entry::Type { family, kind } => {
                let name = family.to_unescaped();
                if self.input.features.synthesize_starts {
                    self.cache.start_synthesis.begin_family(&name, *kind);
                }
                if let Some(family) = &mut self.family {
                    family.switch_to_metric_family(&name).kind = *kind;
                }
                self.cache
                    .record_metadata(&name, |m| m.kind == *kind, |m| m.kind = *kind);
            }
            Entry::Help { family, help } => {
                let help = help.to_unescaped();
                if let Some(current_family) = &mut self.family {
                    current_family.switch_to_metric_family(&family.to_unescaped());
                }
                self.cache.record_metadata(
                    &family.to_unescaped(),
                    |m| m.help == help,
                    |m| m.help = help.to_string(),
                );
            }
            Entry::Unit { family, unit } => {
                if let Some(current_family) = &mut self.family {
                    (*unit).clone_into(
                        &mut current_family
                            .switch_to_metric_family(&family.to_unescaped())
                            .unit,
                    );
                }
                self.cache.record_metadata(
                    &family.to_unescaped(),
                    |m| m.unit == *unit,
                    |m| m.unit = (*unit).to_owned(),
                );
            }
        }
        Ok(())
    }

    fn append_sample_line(&mut self, entry: &SeriesEntry<'_>) -> Result<(), AppendError> {
        let mut start = 0;
        if let Some(created) = &mut self.created {
            if created.is_created_line(entry) {
                return Ok(());
            }
            start = created.start_timestamp(entry.series, entry.kind);
        }
        self.append_sample(ScrapedSample {
            series: entry.series,
            kind: entry.kind,
            value: Value::Float(entry.value),
            timestamp: entry.timestamp,
            start,
            exemplars: Exemplars::Text(entry.exemplar),
        })
    }

    fn append_protobuf_body(&mut self) -> Result<(), AppendError> {
        protobuf::parse_exposition(self.input.body, self.input.histograms, |item| match item {
            Item::Family {
                name,
                kind,
                help,
                unit,
            } => {
                if self.input.features.synthesize_starts {
                    self.cache.start_synthesis.begin_family(name, kind);
                }
                if let Some(family) = &mut self.family {
                    family.switch_to_metric_family(name).kind = kind;
                    unit.clone_into(&mut family.unit);
                }
                let is_current =
                    |m: &MetricMetadata| m.kind == kind && m.help == help && m.unit == unit;
                self.cache.record_metadata(name, is_current, |m| {
                    m.kind = kind;
                    help.clone_into(&mut m.help);
                    unit.clone_into(&mut m.unit);
                });
                Ok(())
            }
            Item::Sample(protobuf::ParsedSample {
                series,
                value,
                timestamp,
                start,
                exemplars,
            }) => {
                let exemplars = Exemplars::Decoded(exemplars);
                self.append_sample(ScrapedSample {
                    series,
                    kind: MetricKind::Unknown,
                    value,
                    timestamp,
                    start,
                    exemplars,
                })
            }
        })
    }

    fn append_sample(&mut self, sample: ScrapedSample<'_>) -> Result<(), AppendError> {
        let Some(family) = &mut self.family else {
            return self.append_sample_with_cache_key(sample.series, sample);
        };

        // The same series text with a different type or unit is a different series.
        let mut key = std::mem::take(&mut family.key);
        key.clear();
        for part in [
            sample.series,
            "\0",
            family.kind.as_str(),
            "\0",
            &family.unit,
        ] {
            key.push_str(part);
        }

        let result = self.append_sample_with_cache_key(&key, sample);
        if let Some(family) = &mut self.family {
            family.key = key;
        }
        result
    }

    /// Appends a sample whose series has the cache key `key`.
    fn append_sample_with_cache_key(
        &mut self,
        key: &str,
        sample: ScrapedSample<'_>,
    ) -> Result<(), AppendError> {
        self.out.scraped += 1;
        let exposed_timestamp = if self.job.honor_timestamps {
            sample.timestamp
        } else {
            None
        };
        let cached = self.cache.get(key, sample.kind);
        let labels = match cached {
            Some(SeriesResolution::Dropped) => return Ok(()),
            Some(SeriesResolution::Kept { repeated: true, .. }) if exposed_timestamp.is_none() => {
                self.out.after_relabelling += 1;
                self.out.duplicates += 1;
                return Ok(());
            }
            Some(SeriesResolution::Kept { start, end, .. }) => Some(start..end),
            None => None,
        };

        // A new series whose sample is rejected is not added to the scrape cache: nothing was
        // stored for it, so it needs no staleness marker.
        let new_labels = match &labels {
            Some(_) => None,
            None => match self.build_series_labels(sample.series, sample.kind)? {
                Some(labels) => Some(labels),
                // Without room, the series is only relabelled again in the next scrape.
                None => match self.cache.insert(key, sample.kind, None, 0) {
                    Ok(_) => return Ok(()),
                    Err(_) => {
                        self.lines = None;
                        return Ok(());
                    }
                },
            },
        };

        self.out.after_relabelling += 1;
        let timestamp = exposed_timestamp.unwrap_or(self.input.timestamp);
        let appended_count = self.out.samples.len() + self.out.histograms.len();
        if self.job.sample_limit > 0
            && appended_count as u64 + self.out.out_of_bounds >= self.job.sample_limit
        {
            self.limit_error = Some(AppendError::SampleLimit);
            return Ok(());
        }
        if timestamp > self.input.timestamp.saturating_add(MAX_AHEAD_MS) {
            self.out.out_of_bounds += 1;
            return Ok(());
        }
        let Some(value) = self.apply_bucket_limit(sample.value) else {
            self.limit_error.get_or_insert(AppendError::BucketLimit);
            return Ok(());
        };

        let labels = match (labels, new_labels) {
            (Some(labels), _) => labels,
            (None, new) => {
                let histogram_bytes = match &value {
                    Value::Float(_) => 0,
                    Value::Histogram(histogram) => histogram.memory_bytes(),
                };
                // After the first miss, shorter series are not tried: they would be arbitrary parts
                // of classic histograms.
                let inserted = match self.out.without_memory {
                    0 => (self.cache).insert(key, sample.kind, new.as_ref(), histogram_bytes),
                    _ => Err(NoRoom),
                };
                let Ok(labels) = inserted else {
                    self.out.without_memory += 1;
                    return Ok(());
                };
                self.out.series_added += 1;
                labels
            }
        };
        self.label_bytes += labels.len();
        if self.label_bytes > max_label_bytes(self.job) {
            return Err(AppendError::LabelBytes(max_label_bytes(self.job)));
        }

        let is_untracked = exposed_timestamp.is_some() && !self.job.track_timestamps_staleness;
        let (value, start) = if self.input.features.synthesize_starts && sample.start == 0 {
            match self.cache.synthesize_start(&labels, timestamp, value) {
                Some(adjusted) => adjusted,
                None => {
                    // The series is listed without a sample, so that it is not marked stale.
                    self.series.push(BatchSeries {
                        labels,
                        samples: 0..0,
                        histograms: 0..0,
                        exemplars: 0..0,
                        untracked: is_untracked,
                    });
                    return Ok(());
                }
            }
        } else {
            (value, sample.start)
        };

        let first_sample = self.out.samples.len();
        let first_histogram = self.out.histograms.len();
        match value {
            Value::Float(value) => {
                self.out.samples.push(Sample { timestamp, value });
                self.out.starts.push(start);
            }
            Value::Histogram(histogram) => {
                self.out.histograms.push((timestamp, histogram));
                self.out.histogram_starts.push(start);
            }
        }

        let first_exemplar = self.out.exemplars.len();
        self.append_exemplars(sample.exemplars, timestamp);
        let range = |first: usize, end: usize| first as u32..end as u32;
        self.series.push(BatchSeries {
            labels,
            samples: range(first_sample, self.out.samples.len()),
            histograms: range(first_histogram, self.out.histograms.len()),
            exemplars: range(first_exemplar, self.out.exemplars.len()),
            untracked: is_untracked,
        });
        Ok(())
    }

    /// Reduces the resolution of a histogram to fit the job's limits. Returns `None` if it has too
    /// many buckets at every resolution.
    fn apply_bucket_limit(&self, value: Value) -> Option<Value> {
        let limit = usize::try_from(self.job.native_histogram_bucket_limit).unwrap_or(usize::MAX);
        if limit == 0 && self.max_schema == MAX_SCHEMA {
            return Some(value);
        }
        let Value::Histogram(mut histogram) = value else {
            return Some(value);
        };
        let inner = Arc::make_mut(&mut histogram);
        if limit > 0 && !reduce_histogram_to_bucket_limit(inner, limit) {
            return None;
        }
        reduce_histogram_resolution(inner, self.max_schema);
        Some(Value::Histogram(histogram))
    }

    /// Appends the exemplars of a sample. As in upstream, an invalid one does not fail the scrape.
    fn append_exemplars(&mut self, exemplars: Exemplars<'_>, default_timestamp: i64) {
        let out = &mut self.out.exemplars;
        let first_new = out.len();

        match exemplars {
            Exemplars::Text(entry) => {
                out.extend(entry.and_then(|entry| entry.decode(default_timestamp).ok()))
            }
            Exemplars::Texts(entries) => {
                let timestamped = entries
                    .into_iter()
                    .filter(|entry| entry.timestamp.is_some());
                out.extend(timestamped.filter_map(|entry| entry.decode(default_timestamp).ok()));
            }
            Exemplars::Decoded(parsed) => {
                out.extend(parsed.into_iter().map(
                    |ParsedExemplar {
                         labels,
                         value,
                         timestamp,
                     }| Exemplar {
                        labels,
                        value,
                        timestamp: timestamp.unwrap_or(default_timestamp),
                    },
                ));
            }
        }

        out[first_new..].sort_by_key(|exemplar| exemplar.timestamp);
    }

    /// Builds and validates the labels of an uncached series. Returns `None` if relabelling drops
    /// it.
    fn build_series_labels(
        &mut self,
        series: &str,
        kind: MetricKind,
    ) -> Result<Option<Labels>, AppendError> {
        let error = |error| AppendError::Labels {
            series: series.chars().take(200).collect(),
            error,
        };
        decode_series_labels(series, kind, &mut self.builder).map_err(error)?;
        if let Some(family) = &self.family {
            family.set_type_and_unit_labels(&mut self.builder);
        }
        let exposed = self.builder.build().map_err(error)?;

        let labels =
            add_target_labels_and_relabel(&exposed, &self.builder, self.input.target, self.job);
        let Some(labels) = labels.map_err(error)? else {
            return Ok(None);
        };
        validate_metric_and_label_names(&labels, self.job.name_scheme)?;
        check_label_limits(&labels, self.job)?;
        Ok(Some(labels))
    }
}

/// Adds the target's labels to the exposed ones and applies metric relabelling. Returns `None` if
/// the series is dropped. `raw_exposed` also has the exposed labels with empty values: these count
/// as absent, but with `honor_labels` they suppress the target's label of that name.
fn add_target_labels_and_relabel(
    exposed: &Labels,
    raw_exposed: &LabelsBuilder,
    target: &Labels,
    job: &JobConfig,
) -> Result<Option<Labels>, model::LabelError> {
    let mut builder = LabelsBuilder::from_labels(exposed);
    let mut conflicts: Vec<(&str, &str)> = Vec::new();
    for (name, value) in target {
        if job.honor_labels && raw_exposed.get(name).is_some() {
            continue;
        }
        conflicts.extend(exposed.get(name).map(|exposed_value| (name, exposed_value)));
        builder.set(name, value);
    }

    // Rename conflicting labels shortest name first, so that `x` can take `exported_x` before a
    // conflicting `exported_x` needs a new name.
    conflicts.sort_by_key(|(name, _)| name.len());
    for (name, value) in conflicts {
        let mut renamed = format!("exported_{name}");
        while builder.get(&renamed).is_some() {
            renamed.insert_str(0, "exported_");
        }
        builder.set(&renamed, value);
    }

    if !apply_relabel_rules(&job.metric_relabel, &mut builder) {
        return Ok(None);
    }
    let labels = builder.build()?;
    Ok((!labels.is_empty()).then_some(labels))
}

fn validate_metric_and_label_names(labels: &Labels, scheme: NameScheme) -> Result<(), AppendError> {
    let name = labels.get(METRIC_NAME).ok_or(AppendError::NoName)?;
    let valid = scheme.is_valid_metric_name(name)
        && labels
            .iter()
            .all(|(name, _)| scheme.is_valid_label_name(name));
    if !valid {
        let mut shown = format!("{labels:?}");
        shown.truncate(
            shown
                .char_indices()
                .nth(200)
                .map_or(shown.len(), |(at, _)| at),
        );
        return Err(AppendError::BadName(shown));
    }
    Ok(())
}

fn check_label_limits(labels: &Labels, job: &JobConfig) -> Result<(), AppendError> {
    let truncate = |text: &str| text.chars().take(50).collect::<String>();
    let metric = || truncate(labels.metric_name());
    let exceeds = |len: usize, limit: u64| limit > 0 && len as u64 > limit;

    if exceeds(labels.len(), job.label_limit) {
        return Err(AppendError::LabelLimit(format!(
            "label_limit exceeded (metric: {}, number of labels: {}, limit: {})",
            metric(),
            labels.len(),
            job.label_limit
        )));
    }

    for (name, value) in labels {
        if exceeds(name.len(), job.label_name_length_limit) {
            return Err(AppendError::LabelLimit(format!(
                "label_name_length_limit exceeded (metric: {}, label name: {}, length: {}, limit: {})",
                metric(),
                truncate(name),
                name.len(),
                job.label_name_length_limit
            )));
        }
        if exceeds(value.len(), job.label_value_length_limit) {
            return Err(AppendError::LabelLimit(format!(
                "label_value_length_limit exceeded (metric: {}, label name: {}, value: {:?}, length: {}, limit: {})",
                metric(),
                truncate(name),
                truncate(value),
                value.len(),
                job.label_value_length_limit
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;

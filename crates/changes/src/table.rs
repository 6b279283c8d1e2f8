//! The values of all searched series on the grid, within a bound on memory.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use model::histogram::ResetHint;
use model::seam::SeriesData;
use model::{Labels, MetricKind, MetricMetadata, TYPE_LABEL};

use crate::grid::{Grid, Window};
use crate::resample::{Part, Samples, split_native_histograms};
use crate::targets::Clues;

/// The memory of a row besides its labels and values, including that of its analysis.
const ROW_OVERHEAD: usize = 320;

/// One series, or one part of a series of native histograms.
pub(crate) struct Row {
    pub(crate) labels: Labels,
    pub(crate) part: Part,
    pub(crate) values: Box<[f32]>,
    pub(crate) is_counter: bool,
    /// Whether it is a counter of whole numbers.
    pub(crate) counts_events: bool,
    /// The usual time between its samples in ms.
    pub(crate) interval: i64,
    /// The steps in which a counter was reset.
    pub(crate) resets: Vec<u16>,
}

/// The rows of one metric name.
#[derive(Default)]
pub(crate) struct Metric {
    pub(crate) rows: Vec<Row>,
    /// The positions in `rows` of each series' parts.
    positions: HashMap<Labels, Vec<usize>>,
    bytes: usize,
}

/// Tells counters from gauges, by their metadata or else by their names.
#[derive(Clone, Default)]
pub(crate) struct MetricTypes {
    names: BTreeSet<String>,
    declared: BTreeMap<String, MetricKind>,
}

impl MetricTypes {
    pub(crate) fn new(metadata: Vec<MetricMetadata>) -> Self {
        let declared = metadata.into_iter().map(|it| (it.family, it.kind));
        let is_known = |(_, kind): &(String, MetricKind)| *kind != MetricKind::Unknown;
        Self {
            names: BTreeSet::new(),
            declared: declared.filter(is_known).collect(),
        }
    }

    pub(crate) fn declare_counters(&mut self, names: &BTreeSet<String>) {
        for name in names {
            self.declared
                .entry(name.clone())
                .or_insert(MetricKind::Counter);
        }
    }

    fn is_counter(&self, labels: &Labels) -> bool {
        let name = labels.metric_name();
        match (labels.get(TYPE_LABEL), self.declared.get(name)) {
            (Some("counter"), _) | (_, Some(MetricKind::Counter)) => return true,
            (Some("gauge"), _) | (_, Some(MetricKind::Gauge)) => return false,
            _ => {}
        }
        let Some((base, suffix)) = name.rsplit_once('_') else {
            return false;
        };
        let has = |suffix: &str| self.names.contains(&format!("{base}_{suffix}"));
        let is_declared_distribution = || {
            let kind = self.declared.get(base);
            matches!(kind, Some(MetricKind::Histogram | MetricKind::Summary))
        };
        match suffix {
            "total" => true,
            "bucket" => labels.get("le").is_some(),
            // Gauges such as `thread_count` have no sibling.
            "count" => has("sum") || has("bucket") || is_declared_distribution(),
            "sum" => has("count") || is_declared_distribution(),
            _ => false,
        }
    }
}

/// Whether a metric says nothing by its value, or changes with every new target.
fn is_never_news(name: &str) -> bool {
    let suffixes = ["_info", "_created", "_start_time_seconds", "_last_seen"];
    suffixes.iter().any(|suffix| name.ends_with(suffix))
        || name.starts_with("ALERTS")
        || name == "scrape_series_added"
}

/// Returns the name of the histogram or summary that a metric may be a part of.
pub(crate) fn base_name(name: &str) -> &str {
    let suffixes = ["_bucket", "_sum", "_count"];
    let mut bases = suffixes.iter().filter_map(|it| name.strip_suffix(it));
    bases.next().unwrap_or(name)
}

/// Collects series. If they exceed its capacity, it drops the metrics that take the most memory,
/// because a sum over some of a metric's series would be wrong.
pub(crate) struct Table {
    pub(crate) grid: Grid,
    pub(crate) metrics: BTreeMap<String, Metric>,
    pub(crate) clues: Clues,
    /// The base names of the metrics that were dropped for lack of memory.
    pub(crate) too_large: BTreeSet<String>,
    /// The names of the native gauge histograms, which are not searched.
    pub(crate) gauge_histograms: BTreeSet<String>,
    pub(crate) types: MetricTypes,
    /// The base names of the metrics that are dropped last.
    preferred: BTreeSet<String>,
    windows: Vec<Window>,
    capacity: usize,
    bytes: usize,
    peak_bytes: usize,
}

impl Table {
    pub(crate) fn new(
        grid: Grid,
        types: MetricTypes,
        preferred: BTreeSet<String>,
        capacity: usize,
    ) -> Self {
        Self {
            grid,
            metrics: BTreeMap::new(),
            clues: Clues::default(),
            too_large: BTreeSet::new(),
            gauge_histograms: BTreeSet::new(),
            types,
            preferred,
            windows: grid.windows(),
            capacity,
            bytes: 0,
            peak_bytes: 0,
        }
    }

    /// Announces the metric names of the series that will be added.
    pub(crate) fn expect_names<'a>(&mut self, names: impl Iterator<Item = &'a str>) {
        self.types.names.extend(names.map(str::to_owned));
    }

    pub(crate) fn series_count(&self) -> usize {
        self.metrics.values().map(|it| it.positions.len()).sum()
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.metrics.values().flat_map(|metric| &metric.rows)
    }

    /// Adds the samples that a series has in a window of the grid. Returns by how many bytes the
    /// peak of the table's memory has grown.
    pub(crate) fn add(&mut self, window: usize, series: &SeriesData) -> usize {
        let name = series.labels.metric_name();
        let samples = Samples {
            times: &series.timestamps,
            values: &series.values,
        };
        self.bytes += self.clues.note(series, &self.windows[window]);
        let is_gauge_histogram =
            (series.histograms.first()).is_some_and(|(_, it)| it.reset_hint == ResetHint::Gauge);
        if is_never_news(name) || self.too_large.contains(base_name(name)) {
            // Only its clues are kept.
        } else if is_gauge_histogram {
            self.gauge_histograms.insert(name.to_owned());
        } else if series.histograms.is_empty() {
            self.add_row(window, &series.labels, Part::Whole, samples);
        } else {
            let (times, parts) = split_native_histograms(series);
            for (part, values) in &parts {
                let times = &times;
                self.add_row(window, &series.labels, *part, Samples { times, values });
            }
        }

        while self.bytes > self.capacity && self.drop_largest_metric() {}
        let growth = self.bytes.saturating_sub(self.peak_bytes);
        self.peak_bytes += growth;
        growth
    }

    fn add_row(&mut self, window: usize, labels: &Labels, part: Part, samples: Samples<'_>) {
        let name = labels.metric_name();
        let metric = match self.metrics.get_mut(name) {
            Some(metric) => metric,
            None => self.metrics.entry(name.to_owned()).or_default(),
        };
        let positions = metric.positions.entry(labels.clone()).or_default();
        let known = positions.iter().find(|it| metric.rows[**it].part == part);
        let position = known.copied().unwrap_or(metric.rows.len());
        if position == metric.rows.len() {
            let is_counter = part != Part::Whole || self.types.is_counter(labels);
            positions.push(position);
            metric.rows.push(Row {
                labels: labels.clone(),
                part,
                values: vec![f32::NAN; self.grid.len()].into(),
                is_counter,
                counts_events: is_counter,
                interval: 0,
                resets: Vec::new(),
            });
            let bytes = ROW_OVERHEAD + labels.as_bytes().len() + 4 * self.grid.len();
            metric.bytes += bytes;
            self.bytes += bytes;
        }

        let (row, window) = (&mut metric.rows[position], &self.windows[window]);
        row.interval = row.interval.max(samples.interval());
        if !row.is_counter {
            return samples.write_means(window, &mut row.values);
        }
        let mut latest = samples.values.iter().rev().take(8);
        row.counts_events &= !latest.any(|value| value.fract() > 0.0);
        (row.resets).extend(samples.write_rates(window, &mut row.values));
        row.resets.sort_unstable();
        row.resets.dedup();
    }

    /// Returns false if no metric is left.
    fn drop_largest_metric(&mut self) -> bool {
        let largest = (self.metrics.iter())
            .max_by_key(|(name, metric)| (!self.preferred.contains(base_name(name)), metric.bytes));
        let Some(base) = largest.map(|(name, _)| base_name(name).to_owned()) else {
            return false;
        };
        self.metrics.retain(|name, metric| {
            let is_kept = base_name(name) != base;
            self.bytes -= if is_kept { 0 } else { metric.bytes };
            is_kept
        });
        self.too_large.insert(base);
        true
    }
}

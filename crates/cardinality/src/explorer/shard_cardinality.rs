//! Series counts per shard, and their sum. The same label value can occur in several shards, so
//! distinct values are sent as 64-bit hashes and merged as sets.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use model::seam::{CardinalityReport, SelectRequest};
use model::{Failure, METRIC_NAME};
use serde::{Deserialize, Serialize};
use storage::Shard;
use storage::index::LabelTable;

const MAX_EXAMPLES: usize = 5;
/// The approximate number of bytes that one series takes in the index of a day.
const INDEX_BYTES: u64 = 16;

/// The options of a [`model::seam::CardinalityRequest`] that select which series counts and sizes
/// are computed.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CountingOptions {
    pub(super) count_by: Vec<String>,
    pub(super) with_labels: bool,
    pub(super) with_bytes: bool,
    pub(super) focus: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ShardCardinality {
    series: u64,
    by_value: Vec<(String, Vec<(String, u64)>)>,
    /// For each label name: the name, the number of series that have the label, and the hashes of
    /// its values.
    labels: Vec<(String, u64, Vec<u64>)>,
    bytes_by_metric: Vec<(String, u64)>,
    without_focus: Vec<u64>,
    focus_by_job: Vec<(String, Vec<u64>)>,
    examples: BTreeSet<String>,
}

/// Estimates the disk size of a metric from its 1st, 4th, 16th, … series, because measuring every
/// series would read all data of the day.
#[derive(Default)]
struct SizeEstimate {
    series: u64,
    measured: u32,
    bytes: u64,
}

impl ShardCardinality {
    /// Counts the series of `shard` that match `selection`. Blocks the calling thread.
    pub(super) fn count_shard_series(
        shard: &Shard,
        selection: &SelectRequest,
        options: &CountingOptions,
    ) -> Result<Self, Failure> {
        let mut tally = Self::default();
        let mut series_by_label = Vec::<u64>::new();
        let mut name_indexes = None;
        let mut sizes = HashMap::<String, SizeEstimate>::new();
        let mut by_job = HashMap::<String, Vec<u64>>::new();
        let mut without_focus = HashSet::new();

        let table = shard.visit_series(selection, &mut |table, row, stored_bytes| {
            let [metric, job, focus] = *name_indexes.get_or_insert_with(|| {
                series_by_label = vec![0; table.labels.len()];
                [
                    METRIC_NAME,
                    "job",
                    options.focus.as_deref().unwrap_or_default(),
                ]
                .map(|wanted| table.names.iter().position(|name| name == wanted))
            });

            let find_label = |name: Option<usize>| {
                row.iter()
                    .map(|number| &table.labels[*number as usize])
                    .find(|label| Some(label.name) == name)
            };
            let value = |name| find_label(name).map_or("", |label| table.label_value(label));

            tally.series += 1;
            row.iter()
                .for_each(|number| series_by_label[*number as usize] += 1);
            if options.focus.is_some() {
                let focus = find_label(focus);
                without_focus.insert(
                    table
                        .label_set_hash(row)
                        .wrapping_sub(focus.map_or(0, |label| label.hash)),
                );
                by_job
                    .entry_ref(value(job))
                    .or_default()
                    .extend(focus.map(|label| label.hash));
            }
            if options.with_bytes {
                let size = sizes.entry_ref(value(metric)).or_default();
                size.series += 1;
                if size.series == 1 << (2 * size.measured) {
                    size.measured += 1;
                    size.bytes += stored_bytes()? + INDEX_BYTES;
                }
            }
            Ok(())
        })?;

        tally.add_series_counts_per_label(&table, series_by_label, options);
        Ok(Self {
            bytes_by_metric: sizes
                .into_iter()
                .map(|(name, size)| (name, size.bytes * size.series / u64::from(size.measured)))
                .collect(),
            without_focus: Vec::from_iter(without_focus),
            focus_by_job: by_job
                .into_iter()
                .map(|(job, values)| (job, sort_and_dedup_hashes(values)))
                .collect(),
            ..tally
        })
    }

    /// Adds this shard's series counts per label name and value. The same label value may be added
    /// more than once; [`CardinalitySum`] merges the duplicates.
    fn add_series_counts_per_label(
        &mut self,
        table: &LabelTable,
        series_by_label: Vec<u64>,
        options: &CountingOptions,
    ) {
        let mut by_name = vec![Vec::new(); table.names.len()];
        for (label, series) in table
            .labels
            .iter()
            .zip(series_by_label)
            .filter(|(_, series)| *series > 0)
        {
            by_name[label.name].push((label, series));
        }

        for (name, labels) in table
            .names
            .iter()
            .zip(by_name)
            .filter(|(_, labels)| !labels.is_empty())
        {
            let values = labels
                .iter()
                .map(|(label, series)| (table.label_value(label).to_owned(), *series));
            if options.focus.as_ref() == Some(name) {
                // The first in alphabetical order do not depend on how series are divided into shards.
                for (value, _) in values.clone() {
                    self.examples.insert(value);
                    if self.examples.len() > MAX_EXAMPLES {
                        self.examples.pop_last();
                    }
                }
            }
            if options.count_by.contains(name) {
                self.by_value.push((name.clone(), values.collect()));
            }
            if options.with_labels {
                let hashes = labels.iter().map(|(label, _)| label.hash).collect();
                self.labels.push((
                    name.clone(),
                    labels.iter().map(|(_, series)| series).sum(),
                    hashes,
                ));
            }
        }
    }
}

fn sort_and_dedup_hashes(mut hashes: Vec<u64>) -> Vec<u64> {
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

#[derive(Default)]
pub(super) struct CardinalitySum {
    report: CardinalityReport,
    by_value: HashMap<String, HashMap<String, u64>>,
    labels: HashMap<String, (u64, Vec<u64>)>,
    without_focus: Vec<u64>,
    focus_by_job: HashMap<String, Vec<u64>>,
    examples: BTreeSet<String>,
}

impl CardinalitySum {
    pub(super) fn add_shard_cardinality(mut self, shard: ShardCardinality) -> Self {
        self.report.series += shard.series;
        for (name, values) in shard.by_value {
            let sum = self.by_value.entry(name).or_default();
            sum.reserve(values.len());
            values
                .into_iter()
                .for_each(|(value, series)| *sum.entry(value).or_default() += series);
        }

        for (name, series, values) in shard.labels {
            let sum = self.labels.entry(name).or_default();
            sum.0 += series;
            sum.1.extend(values);
        }

        for (name, bytes) in shard.bytes_by_metric {
            *self.report.bytes_by_metric.entry(name).or_default() += bytes;
        }
        for (job, values) in shard.focus_by_job {
            self.focus_by_job.entry(job).or_default().extend(values);
        }

        self.without_focus.extend(shard.without_focus);
        self.examples.extend(shard.examples);
        self
    }

    pub(super) fn into_report(self) -> CardinalityReport {
        let mut report = self.report;
        let count_distinct = |hashes| sort_and_dedup_hashes(hashes).len() as u64;
        report.by_value = self
            .by_value
            .into_iter()
            .map(|(name, values)| (name, Vec::from_iter(values)))
            .collect();
        report.labels = self
            .labels
            .into_iter()
            .map(|(name, (series, values))| (name, (series, count_distinct(values))))
            .collect();
        report.focus.series_without = count_distinct(self.without_focus);
        report.focus.values_by_job = self
            .focus_by_job
            .into_iter()
            .map(|(job, values)| (job, count_distinct(values)))
            .collect();
        report.focus.examples = self.examples.into_iter().take(MAX_EXAMPLES).collect();
        report
    }
}

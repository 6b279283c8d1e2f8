//! The counts of one shard, and their sum. Shards share label values, so distinct values travel as 64-bit hashes and are
//! merged as sets.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use model::seam::{CardinalityReport, SelectRequest};
use model::{Failure, METRIC_NAME};
use serde::{Deserialize, Serialize};
use storage::Shard;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const EXAMPLES: usize = 5;
/// About what a series takes in a day's index, bytes.
const INDEX_BYTES: u64 = 16;

/// As in [`model::seam::CardinalityRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct TallyOptions {
    pub(super) count_by: Vec<String>,
    pub(super) with_labels: bool,
    pub(super) with_bytes: bool,
    pub(super) focus: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Tally {
    series: u64,
    by_value: Vec<(String, Vec<(String, u64)>)>,
    /// Name, series and values.
    labels: Vec<(String, u64, Vec<u64>)>,
    bytes_by_metric: Vec<(String, u64)>,
    without_focus: Vec<u64>,
    focus_by_job: Vec<(String, Vec<u64>)>,
    examples: BTreeSet<String>,
}

/// The size of a metric, from the 1st, 4th, 16th, … of its series: measuring all would read the whole day.
#[derive(Default)]
struct SizeEstimate {
    series: u64,
    measured: u32,
    bytes: u64,
}

/// The counts of one label name.
#[derive(Default)]
struct LabelTally {
    name: String,
    /// Of the hashes of its values, so that they identify the name too.
    seed: u64,
    is_focus: bool,
    series: u64,
    last: u64,
    values: HashSet<u64>,
    by_value: Option<HashMap<String, u64>>,
}

/// Finds the tally of a label. Neighbouring series mostly have the same names, which saves the lookup.
#[derive(Default)]
struct LabelTallies {
    all: Vec<LabelTally>,
    by_name: HashMap<String, usize>,
    by_position: Vec<usize>,
}

impl LabelTallies {
    fn get(&mut self, position: usize, name: &str, options: &TallyOptions) -> &mut LabelTally {
        if self.by_position.get(position).is_none_or(|at| self.all[*at].name != name) {
            let at = *self.by_name.entry_ref(name).or_insert(self.all.len());
            if at == self.all.len() {
                self.all.push(LabelTally {
                    name: name.to_owned(),
                    seed: xxh3_64(name.as_bytes()),
                    is_focus: options.focus.as_deref() == Some(name),
                    by_value: options.count_by.iter().any(|wanted| wanted == name).then(HashMap::new),
                    ..LabelTally::default()
                });
            }
            self.by_position.resize(position + 1, at);
            self.by_position[position] = at;
        }
        &mut self.all[self.by_position[position]]
    }
}

impl Tally {
    /// Blocks.
    pub(super) fn of(
        shard: &Shard,
        selection: &SelectRequest,
        options: &TallyOptions,
    ) -> Result<Self, Failure> {
        let (mut tally, mut tallies) = (Self::default(), LabelTallies::default());
        let mut sizes = HashMap::<String, SizeEstimate>::new();
        let (mut by_job, mut without) = (HashMap::<String, Vec<u64>>::new(), HashSet::new());
        shard.visit_series(selection, &mut |labels, stored_bytes| {
            tally.series += 1;
            let (mut rest, mut focus, mut metric, mut job) = (0u64, None, "", "");
            for (position, (name, value)) in labels.iter().enumerate() {
                let label = tallies.get(position, name, options);
                let hash = xxh3_64_with_seed(value.as_bytes(), label.seed);
                label.series += 1;
                if let Some(by_value) = &mut label.by_value {
                    *by_value.entry_ref(value).or_default() += 1;
                }
                if options.with_labels && std::mem::replace(&mut label.last, hash) != hash {
                    label.values.insert(hash);
                }
                match name {
                    METRIC_NAME => metric = value,
                    "job" => job = value,
                    _ => {}
                }
                if label.is_focus {
                    focus = Some((hash, value));
                } else {
                    rest = rest.wrapping_add(hash);
                }
            }
            if let Some((hash, value)) = focus {
                by_job.entry_ref(job).or_default().push(hash);
                if tally.examples.len() < EXAMPLES && !tally.examples.contains(value) {
                    tally.examples.insert(value.to_owned());
                }
            }
            if options.focus.is_some() {
                without.insert(rest);
            }
            if options.with_bytes {
                let size = sizes.entry_ref(metric).or_default();
                size.series += 1;
                if size.series == 1 << (2 * size.measured) {
                    size.measured += 1;
                    size.bytes += stored_bytes()? + INDEX_BYTES;
                }
            }
            Ok(())
        })?;
        for LabelTally { name, series, values, by_value, .. } in tallies.all {
            tally.by_value.extend(by_value.map(|values| (name.clone(), Vec::from_iter(values))));
            tally.labels.extend(options.with_labels.then(|| (name, series, Vec::from_iter(values))));
        }
        Ok(Self {
            bytes_by_metric: sizes
                .into_iter()
                .map(|(name, size)| (name, size.bytes * size.series / u64::from(size.measured)))
                .collect(),
            without_focus: Vec::from_iter(without),
            focus_by_job: by_job.into_iter().map(|(job, values)| (job, distinct(values))).collect(),
            ..tally
        })
    }
}

fn distinct(mut hashes: Vec<u64>) -> Vec<u64> {
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

#[derive(Default)]
pub(super) struct TallySum {
    report: CardinalityReport,
    by_value: HashMap<String, HashMap<String, u64>>,
    labels: HashMap<String, (u64, Vec<u64>)>,
    without_focus: Vec<u64>,
    focus_by_job: HashMap<String, Vec<u64>>,
    examples: BTreeSet<String>,
}

impl TallySum {
    pub(super) fn with(mut self, tally: Tally) -> Self {
        self.report.series += tally.series;
        for (name, values) in tally.by_value {
            let sum = self.by_value.entry(name).or_default();
            sum.reserve(values.len());
            values.into_iter().for_each(|(value, series)| *sum.entry(value).or_default() += series);
        }
        for (name, series, values) in tally.labels {
            let sum = self.labels.entry(name).or_default();
            sum.0 += series;
            sum.1.extend(values);
        }
        for (name, bytes) in tally.bytes_by_metric {
            *self.report.bytes_by_metric.entry(name).or_default() += bytes;
        }
        for (job, values) in tally.focus_by_job {
            self.focus_by_job.entry(job).or_default().extend(values);
        }
        self.without_focus.extend(tally.without_focus);
        self.examples.extend(tally.examples);
        self
    }

    pub(super) fn finish(self) -> CardinalityReport {
        let (mut report, count) = (self.report, |hashes| distinct(hashes).len() as u64);
        report.by_value =
            self.by_value.into_iter().map(|(name, values)| (name, Vec::from_iter(values))).collect();
        report.labels =
            self.labels.into_iter().map(|(name, (series, values))| (name, (series, count(values)))).collect();
        report.focus.series_without = count(self.without_focus);
        report.focus.values_by_job =
            self.focus_by_job.into_iter().map(|(job, values)| (job, count(values))).collect();
        report.focus.examples = self.examples.into_iter().take(EXAMPLES).collect();
        report
    }
}

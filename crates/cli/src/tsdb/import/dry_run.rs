//! Implements `isobar tsdb import --dry-run`: reads and checks all selected chunks, and counts
//! their series and samples.

use std::collections::HashSet;

use model::time::format_rfc3339;
use model::{Labels, TimeRange};

use super::merge::MergeReport;
use super::progress::Progress;
use super::selection::format_series;
use super::source::{Plan, Source, time_range_covering_both};

/// The maximum number of series hashes kept in memory.
const MAX_HASHES: usize = 1 << 21;

/// Counts distinct hashes. The count is exact up to a limit; beyond it, it is estimated from a
/// sample of one in 2^`level` hashes.
#[derive(Default)]
struct DistinctCount {
    hashes: HashSet<u64>,
    level: u32,
}

impl DistinctCount {
    fn add_hash(&mut self, hash: u64, limit: usize) {
        if hash.trailing_zeros() >= self.level
            && self.hashes.insert(hash)
            && self.hashes.len() > limit
        {
            self.level += 1;
            self.hashes
                .retain(|hash| hash.trailing_zeros() >= self.level);
        }
    }

    fn estimated_distinct_count(&self) -> usize {
        self.hashes.len() << self.level
    }
}

pub(super) fn run_tsdb_import_dry_run(source: &mut dyn Source, plan: &Plan) -> Result<(), String> {
    let mut progress = Progress::new("reading", plan);
    let mut series = DistinctCount::default();
    let mut samples = 0;
    let mut histograms = 0;
    let mut range: Option<TimeRange> = None;
    let mut common_labels: Option<Labels> = None;

    for window in &plan.windows {
        progress.begin_import_time_window(window);
        source.read_series_in_time_window(window.range, &mut |data, work| {
            progress.record_progress(work, data.timestamps.len());
            let Some((first, last)) = data.timestamps.first().zip(data.timestamps.last()) else {
                return Ok(());
            };
            let series_range = TimeRange::from_inclusive_bounds(*first, *last);
            range = Some(range.map_or(series_range, |so_far| {
                time_range_covering_both(so_far, series_range)
            }));

            series.add_hash(data.labels.hash128() as u64, MAX_HASHES);
            (samples, histograms) = (
                samples + data.timestamps.len(),
                histograms + data.histograms.len(),
            );
            let shared = common_labels.get_or_insert_with(|| data.labels.clone());
            *shared =
                shared.filter_labels_by_name(|name| shared.get(name) == data.labels.get(name));
            Ok(())
        })?;
    }
    progress.finish_progress_report();

    let (range, common_labels) = range
        .zip(common_labels)
        .ok_or(super::source::NOTHING_SELECTED)?;
    println!(
        "series:        {}{}",
        if series.level > 0 { "about " } else { "" },
        series.estimated_distinct_count()
    );
    println!("samples:       {samples}, of which {histograms} are native histograms");
    println!(
        "time range:    {} to {}",
        format_rfc3339(range.after + 1),
        format_rfc3339(range.until)
    );
    println!("common labels: {}", format_series(&common_labels));
    for omission in source
        .replace_merge_report(MergeReport::default())
        .into_omission_messages()
    {
        eprintln!("warning: {omission}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_counted_exactly_and_then_estimated() {
        let count = |series: u32| {
            let mut distinct = DistinctCount::default();
            for number in (0..series).chain(0..series) {
                distinct.add_hash(
                    Labels::from_pairs([("a", number.to_string())])
                        .unwrap()
                        .hash128() as u64,
                    2_000,
                );
            }
            assert!(distinct.hashes.len() <= 2_000);
            distinct.estimated_distinct_count()
        };
        assert_eq!(count(2_000), 2_000);
        assert!((18_000..22_000).contains(&count(20_000)));
    }
}

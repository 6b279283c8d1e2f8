//! Checks a merged series against the replicas that it was made of.
//!
//! The server is compared with the merged series, so an error in merging would pass unnoticed. This check shares no logic with
//! the merging: it only counts samples and counter resets.

use formats::import::{counter_resets, is_stale_at};
use model::seam::SeriesData;
use model::time::format_rfc3339;

/// Among that many consecutive samples of a replica, the merged series must have one.
const GAP_SAMPLES: usize = 4;
/// Runs of that many samples are compared for density.
const DENSITY_SAMPLES: usize = 8;

fn value_timestamps(data: &SeriesData) -> Vec<i64> {
    (0..data.stamps.len()).filter(|at| !is_stale_at(data, *at)).map(|at| data.stamps[at]).collect()
}

fn count_during(timestamps: &[i64], run: &[i64]) -> usize {
    timestamps.partition_point(|at| *at <= run[run.len() - 1]) - timestamps.partition_point(|at| *at < run[0])
}

/// Whether no sample is missing, so that no other replica has anything to add.
fn is_regular(run: &[i64]) -> bool {
    let first = run[1].abs_diff(run[0]);
    run.windows(2).all(|pair| pair[1].abs_diff(pair[0]).abs_diff(first) <= first / 10)
}

/// The time of a counter reset in `merged` while no replica has one.
fn find_false_reset(merged: &SeriesData, replicas: &[&SeriesData]) -> Option<i64> {
    let resets = counter_resets(merged);
    if resets.is_empty() {
        return None;
    }

    let real: Vec<(i64, i64)> = replicas.iter().flat_map(|replica| counter_resets(replica)).collect();
    let is_real = |(from, until): (i64, i64)| real.iter().any(|other| other.0 <= until && other.1 >= from);
    resets.into_iter().find(|reset| !is_real(*reset)).map(|(_, timestamp)| timestamp)
}

/// Describes the first false counter reset, gap or doubling of `merged`.
pub(super) fn find_error(merged: &SeriesData, replicas: &[&SeriesData]) -> Option<String> {
    if let Some(timestamp) = find_false_reset(merged, replicas) {
        return Some(format!("has a counter reset at {} that no replica has", format_rfc3339(timestamp)));
    }

    let merged = value_timestamps(merged);
    let replicas: Vec<Vec<i64>> = replicas.iter().map(|replica| value_timestamps(replica)).collect();

    for replica in &replicas {
        if let Some(run) = replica.windows(GAP_SAMPLES).find(|run| count_during(&merged, run) == 0) {
            return Some(format!("has a gap at {} that a replica could fill", format_rfc3339(run[0])));
        }
        for run in replica.as_chunks::<DENSITY_SAMPLES>().0.iter().filter(|run| is_regular(*run)) {
            let densest = replicas.iter().map(|other| count_during(other, run)).max()?;
            if count_during(&merged, run) > densest + densest * 3 / 4 {
                return Some(format!("is doubled at {}", format_rfc3339(run[0])));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(stamps: impl Iterator<Item = i64>) -> SeriesData {
        let stamps: Vec<i64> = stamps.collect();
        SeriesData { values: vec![1.0; stamps.len()], stamps, ..SeriesData::default() }
    }

    #[test]
    fn gaps_and_doubled_samples_are_found() {
        let [a, b] = [0, 5].map(|offset| series((offset..200).step_by(10)));

        assert_eq!(find_error(&a, &[&a, &b]), None);
        assert!(find_error(&series((0..200).step_by(5)), &[&a, &b]).unwrap().contains("doubled"));
        assert!(find_error(&series((0..150).step_by(10)), &[&a, &b]).unwrap().contains("gap"));
    }
}

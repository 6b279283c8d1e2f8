//! Checks a merged series against the replicas that it was merged from.
//!
//! Verification compares the server with the merged series, so it would not notice an error in
//! merging. This check shares no logic with the merge: it only counts samples and counter resets.

use formats::import::{find_counter_resets, is_staleness_marker_at_position};
use model::seam::SeriesData;
use model::time::format_rfc3339;

/// The merged series must have a sample within every run of this many consecutive samples of a
/// replica.
const GAP_SAMPLES: usize = 4;
/// The number of consecutive samples of a replica over which its sample density is compared with
/// that of the merged series.
const DENSITY_SAMPLES: usize = 8;

fn non_stale_timestamps(data: &SeriesData) -> Vec<i64> {
    (0..data.timestamps.len())
        .filter(|index| !is_staleness_marker_at_position(data, *index))
        .map(|index| data.timestamps[index])
        .collect()
}

fn count_timestamps_between_first_and_last(timestamps: &[i64], run: &[i64]) -> usize {
    timestamps.partition_point(|timestamp| *timestamp <= run[run.len() - 1])
        - timestamps.partition_point(|timestamp| *timestamp < run[0])
}

/// Whether the timestamps in `run` are evenly spaced. If so, no sample is missing, and no other
/// replica has a sample to add.
fn is_evenly_spaced(run: &[i64]) -> bool {
    let first_interval = run[1].abs_diff(run[0]);
    run.windows(2)
        .all(|pair| pair[1].abs_diff(pair[0]).abs_diff(first_interval) <= first_interval / 10)
}

/// Returns the time of the first counter reset in `merged` that no replica has.
fn find_false_counter_reset(merged: &SeriesData, replicas: &[&SeriesData]) -> Option<i64> {
    let resets = find_counter_resets(merged);
    if resets.is_empty() {
        return None;
    }

    let real: Vec<(i64, i64)> = replicas
        .iter()
        .flat_map(|replica| find_counter_resets(replica))
        .collect();
    let is_real =
        |(from, until): (i64, i64)| real.iter().any(|other| other.0 <= until && other.1 >= from);
    resets
        .into_iter()
        .find(|reset| !is_real(*reset))
        .map(|(_, timestamp)| timestamp)
}

/// Describes the first error that merging the `replicas` introduced into `merged`: a false counter
/// reset, a gap, or doubled samples. Returns `None` if there is no such error.
pub(super) fn find_ha_replica_merge_error(
    merged: &SeriesData,
    replicas: &[&SeriesData],
) -> Option<String> {
    if let Some(timestamp) = find_false_counter_reset(merged, replicas) {
        return Some(format!(
            "has a counter reset at {} that no replica has",
            format_rfc3339(timestamp)
        ));
    }

    let merged = non_stale_timestamps(merged);
    let replicas: Vec<Vec<i64>> = replicas
        .iter()
        .map(|replica| non_stale_timestamps(replica))
        .collect();

    for replica in &replicas {
        if let Some(run) = replica
            .windows(GAP_SAMPLES)
            .find(|run| count_timestamps_between_first_and_last(&merged, run) == 0)
        {
            return Some(format!(
                "has a gap at {} that a replica could fill",
                format_rfc3339(run[0])
            ));
        }
        for run in replica
            .as_chunks::<DENSITY_SAMPLES>()
            .0
            .iter()
            .filter(|run| is_evenly_spaced(*run))
        {
            let densest = replicas
                .iter()
                .map(|other| count_timestamps_between_first_and_last(other, run))
                .max()?;
            if count_timestamps_between_first_and_last(&merged, run) > densest + densest * 3 / 4 {
                return Some(format!("is doubled at {}", format_rfc3339(run[0])));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series_with_timestamps(timestamps: impl Iterator<Item = i64>) -> SeriesData {
        let timestamps: Vec<i64> = timestamps.collect();
        SeriesData {
            values: vec![1.0; timestamps.len()],
            timestamps,
            ..SeriesData::default()
        }
    }

    #[test]
    fn gaps_and_doubled_samples_from_merging_ha_replicas_are_detected() {
        let [a, b] = [0, 5].map(|offset| series_with_timestamps((offset..200).step_by(10)));

        assert_eq!(find_ha_replica_merge_error(&a, &[&a, &b]), None);
        assert!(
            find_ha_replica_merge_error(&series_with_timestamps((0..200).step_by(5)), &[&a, &b])
                .unwrap()
                .contains("doubled")
        );
        assert!(
            find_ha_replica_merge_error(&series_with_timestamps((0..150).step_by(10)), &[&a, &b])
                .unwrap()
                .contains("gap")
        );
    }
}

//! Merges the samples that two replicas have of one series: the servers of an HA pair, or a region
//! and its `copies_of`.
//!
//! Replicas scrape at different times and by different clocks, so interleaving their samples would
//! double them and make counters fall. The preferred replica's samples are kept, and the other
//! replica only fills their gaps, by the same rules as in an import.

mod counter;
#[cfg(test)]
mod random_tests;

use engine::distribute::{RecordedGaps, merge_samples_from_other_region};
use formats::import::{
    copy_samples_at_positions, fill_gaps_from_other_replica,
    fill_gaps_from_replica_without_counter_reset_check, is_staleness_marker_at_position,
};
use model::seam::SeriesData;

use self::counter::{CounterMatch, ReplicaCounter};

/// The relative tolerance for rounding: VictoriaMetrics keeps 12 significant digits of a value.
const ROUNDING_TOLERANCE: f64 = 1e-11;

/// Adds the samples of the replica `other` where the series `preferred` has gaps.
pub(crate) fn merge_replica_samples(preferred: &mut SeriesData, mut other: SeriesData) {
    let lacks_regions =
        RecordedGaps::from_series(preferred).is_some_and(|gaps| !gaps.in_any.is_empty());
    if lacks_regions || model::scope::has_global_rule_scope_label(&preferred.labels) {
        // Each region evaluates a global rule at the same times, so for each time the sample that
        // was computed from more regions is kept.
        return merge_samples_from_other_region(preferred, &other);
    }

    if preferred.timestamps.is_empty() {
        *preferred = other;
        return;
    }

    remove_rounding_differences_between_replicas(preferred, &mut other);
    let merged = fill_gaps_without_false_counter_resets(preferred, &other);

    // If the merged series has fewer than the two samples that `rate` needs and the replica `other`
    // has them, use `other`. Gap filling misses this case, because a scrape that is missing at the
    // edge of a short range does not look like a gap.
    let other_has_rate =
        count_non_stale_samples(&other) == other.timestamps.len() && other.timestamps.len() > 1;
    *preferred = if other_has_rate && count_non_stale_samples(&merged) < 2 {
        other
    } else {
        merged
    };
}

/// Returns the number of samples in `data` that are not staleness markers.
fn count_non_stale_samples(data: &SeriesData) -> usize {
    (0..data.timestamps.len())
        .filter(|index| !is_staleness_marker_at_position(data, *index))
        .count()
}

/// Fills the gaps of `preferred` with samples of `other`. If the series is a counter, samples that
/// would be out of order by value are left out.
fn fill_gaps_without_false_counter_resets(
    preferred: &SeriesData,
    other: &SeriesData,
) -> SeriesData {
    let merged = fill_gaps_from_replica_without_counter_reset_check(preferred, other);
    if merged.timestamps == preferred.timestamps && merged.values == preferred.values {
        return merged;
    }

    let preferred_counter = ReplicaCounter::from_series(preferred);
    let other_counter = ReplicaCounter::from_series(other);
    let merged = match preferred_counter.compare_counter_with_replica(&other_counter) {
        CounterMatch::Same => merged,
        CounterMatch::Unknown => fill_gaps_from_other_replica(preferred, other),
        CounterMatch::Different => {
            // The replicas scraped different counters, so values of `other` inside a gap would show
            // as a jump and a reset. Use only those outside the time span of `preferred`.
            let span =
                preferred.timestamps[0]..=preferred.timestamps[preferred.timestamps.len() - 1];
            let outside = (0..other.timestamps.len())
                .filter(|index| !span.contains(&other.timestamps[*index]));
            fill_gaps_from_other_replica(preferred, &copy_samples_at_positions(other, outside))
        }
    };

    let is_in_order = |index: &usize| {
        !preferred_counter
            .is_out_of_order_by_counter_value(&other_counter, merged.timestamps[*index])
    };
    copy_samples_at_positions(&merged, (0..merged.timestamps.len()).filter(is_in_order))
}

/// Replaces each value of `other` with a neighbouring value of `preferred` if they differ only by
/// rounding. An idle counter would otherwise decrease where the two replicas meet.
fn remove_rounding_differences_between_replicas(preferred: &SeriesData, other: &mut SeriesData) {
    for (timestamp, value) in other.timestamps.iter().zip(&mut other.values) {
        let next = preferred
            .timestamps
            .partition_point(|candidate| candidate < timestamp);
        let neighbours =
            &preferred.values[next.saturating_sub(1)..preferred.values.len().min(next + 1)];
        let is_close = |candidate: &&f64| {
            candidate.is_finite()
                && (**candidate - *value).abs() <= candidate.abs() * ROUNDING_TOLERANCE
        };
        if !neighbours.contains(value)
            && let Some(candidate) = neighbours.iter().find(is_close)
        {
            *value = *candidate;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use formats::import::find_counter_resets;
    use model::Labels;

    use super::*;

    const INTERVAL: i64 = 15_000;

    /// Returns scrapes 0 to 99 except those in `gap`, with timestamps `offset` ms after each full
    /// interval.
    fn build_scraped_series_with_gap(
        offset: i64,
        gap: Range<i64>,
        value: impl Fn(i64) -> f64,
    ) -> SeriesData {
        let timestamps: Vec<i64> = (0..100)
            .filter(|n| !gap.contains(n))
            .map(|n| n * INTERVAL + offset)
            .collect();
        SeriesData {
            labels: Labels::from_pairs([("__name__", "orders_total")]).unwrap(),
            values: timestamps
                .iter()
                .map(|timestamp| value(*timestamp))
                .collect(),
            timestamps,
            ..SeriesData::default()
        }
    }

    fn merge_series_of_two_replicas(mut preferred: SeriesData, other: SeriesData) -> SeriesData {
        merge_replica_samples(&mut preferred, other);
        preferred
    }

    #[test]
    fn gaps_are_filled_without_resets_or_duplicates_at_any_scrape_offset_and_clock_skew() {
        for offset in (0..INTERVAL).step_by(1_000) {
            for skew in [-20_000, -7_000, -2_000, 0, 2_000, 7_000, 20_000] {
                for gap in [0..0, 0..30, 40..60, 70..100] {
                    let preferred = build_scraped_series_with_gap(0, gap.clone(), |timestamp| {
                        1e6 + timestamp as f64
                    });
                    let other = build_scraped_series_with_gap(offset, 32..38, |timestamp| {
                        1e6 + (timestamp + skew) as f64
                    });
                    let merged = merge_series_of_two_replicas(preferred, other);

                    let case = format!("offset {offset}, skew {skew}, gap {gap:?}");
                    assert_eq!(find_counter_resets(&merged), [], "{case}");
                    assert!(
                        (97..=101).contains(&merged.timestamps.len()),
                        "{case}: {}",
                        merged.timestamps.len()
                    );
                }
            }
        }
    }

    #[test]
    fn rounded_values_of_one_replica_do_not_reset_an_idle_counter() {
        for rounded in [1_234.567_890_12, 1_234.567_890_13] {
            for gap in [0..30, 40..60, 70..100] {
                let merged = merge_series_of_two_replicas(
                    build_scraped_series_with_gap(0, gap, |_| 1_234.567_890_123_456),
                    build_scraped_series_with_gap(1_000, 0..0, |_| rounded),
                );
                assert_eq!(find_counter_resets(&merged), []);
                assert!(merged.timestamps.len() >= 99);
            }
        }
    }

    #[test]
    fn gap_is_not_filled_from_a_replica_that_scraped_a_different_counter() {
        let restarted = build_scraped_series_with_gap(0, 40..60, |timestamp| {
            (timestamp % (60 * INTERVAL)) as f64
        });
        let merged = merge_series_of_two_replicas(
            restarted.clone(),
            build_scraped_series_with_gap(1_000, 0..0, |timestamp| 1e9 + timestamp as f64),
        );
        assert_eq!(merged.values, restarted.values);
    }

    #[test]
    fn long_gap_with_a_counter_reset_is_filled_completely() {
        let value = |timestamp| ((timestamp + 1_000 * INTERVAL) % (1_088 * INTERVAL)) as f64;
        let merged = merge_series_of_two_replicas(
            build_scraped_series_with_gap(0, 10..90, value),
            build_scraped_series_with_gap(1_000, 0..0, value),
        );
        assert_eq!(merged.timestamps.len(), 100);
        assert_eq!(find_counter_resets(&merged).len(), 1);
    }

    #[test]
    fn merging_replicas_keeps_two_samples_for_rate_if_only_one_replica_has_two() {
        for offset in (0..INTERVAL).step_by(1_000) {
            for gap in [1..100, 0..99] {
                let both = if gap.start == 0 { 0..98 } else { 2..100 };
                let merged = merge_series_of_two_replicas(
                    build_scraped_series_with_gap(7_000, gap, |_| 1.0),
                    build_scraped_series_with_gap(offset, both, |_| 1.0),
                );
                assert_eq!(merged.timestamps.len(), 2, "offset {offset}");
            }
        }
    }

    #[test]
    fn merged_series_goes_stale_only_if_stale_on_both_replicas() {
        let ending = |offset| {
            let mut data = build_scraped_series_with_gap(offset, 51..100, |_| 1.0);
            data.values[50] = model::stale_nan();
            data
        };
        let count_stale_markers = |data: SeriesData| {
            (0..data.timestamps.len())
                .filter(|index| is_staleness_marker_at_position(&data, *index))
                .count()
        };

        assert_eq!(
            count_stale_markers(merge_series_of_two_replicas(
                ending(0),
                build_scraped_series_with_gap(1_000, 0..0, |_| 1.0)
            )),
            0
        );
        assert_eq!(
            count_stale_markers(merge_series_of_two_replicas(
                build_scraped_series_with_gap(0, 0..0, |_| 1.0),
                ending(1_000)
            )),
            0
        );
        assert_eq!(
            count_stale_markers(merge_series_of_two_replicas(ending(0), ending(1_000))),
            1
        );
    }
}

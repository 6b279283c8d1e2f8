//! Merges the samples that two replicas have of one series: the servers of an HA pair, or a region and its `copies_of`.
//!
//! Replicas scrape at different times and by different clocks, so interleaving their samples would double them and make
//! counters fall. The first is followed and the second only fills its gaps, by the rules of the import.

mod counter;
#[cfg(test)]
mod random_tests;

use engine::distribute::{RecordedGaps, merge_recordings};
use formats::import::{fill_gaps, fill_gaps_unguarded, is_stale_at, pick};
use model::seam::SeriesData;

use self::counter::{Counter, Relation};

/// VictoriaMetrics keeps 12 significant digits of a value.
const ROUNDING: f64 = 1e-11;

/// Adds the samples of `other` where `preferred` has gaps.
pub(crate) fn merge(preferred: &mut SeriesData, mut other: SeriesData) {
    let lacks_regions = RecordedGaps::of(preferred).is_some_and(|gaps| !gaps.in_any.is_empty());
    if lacks_regions || model::scope::is_global(&preferred.labels) {
        // Each region evaluates a global rule at the same times, and the more complete sample counts.
        return merge_recordings(preferred, &other);
    }
    if preferred.stamps.is_empty() {
        *preferred = other;
        return;
    }

    undo_rounding(preferred, &mut other);
    let merged = fill_gaps_in_order(preferred, &other);

    // A scrape that is missing at the edge of a short range does not show as a gap, but a rate needs two samples.
    let has_rate = count_values(&other) == other.stamps.len() && other.stamps.len() > 1;
    *preferred = if has_rate && count_values(&merged) < 2 { other } else { merged };
}

/// The number of samples that are not staleness markers.
fn count_values(data: &SeriesData) -> usize {
    (0..data.stamps.len()).filter(|at| !is_stale_at(data, *at)).count()
}

/// Fills the gaps of `preferred` with those samples of `other` that continue its counter, if it is one.
fn fill_gaps_in_order(preferred: &SeriesData, other: &SeriesData) -> SeriesData {
    let merged = fill_gaps_unguarded(preferred, other);
    if merged.stamps == preferred.stamps && merged.values == preferred.values {
        return merged;
    }

    let preferred_counter = Counter::of(preferred);
    let other_counter = Counter::of(other);
    let merged = match preferred_counter.relation_to(&other_counter) {
        Relation::Same => merged,
        Relation::Unknown => fill_gaps(preferred, other),
        Relation::Different => {
            // Its values inside a gap would show as a jump and a reset.
            let span = preferred.stamps[0]..=preferred.stamps[preferred.stamps.len() - 1];
            let outside = (0..other.stamps.len()).filter(|at| !span.contains(&other.stamps[*at]));
            fill_gaps(preferred, &pick(other, outside))
        }
    };

    let is_in_order = |at: &usize| !preferred_counter.is_out_of_order(&other_counter, merged.stamps[*at]);
    pick(&merged, (0..merged.stamps.len()).filter(is_in_order))
}

/// Gives each value of `other` that of a neighbour in `preferred` from which it differs only by rounding. An idle counter
/// would otherwise fall where the two meet.
fn undo_rounding(preferred: &SeriesData, other: &mut SeriesData) {
    for (timestamp, value) in other.stamps.iter().zip(&mut other.values) {
        let next = preferred.stamps.partition_point(|known| known < timestamp);
        let neighbours = &preferred.values[next.saturating_sub(1)..preferred.values.len().min(next + 1)];
        let is_close = |known: &&f64| known.is_finite() && (**known - *value).abs() <= known.abs() * ROUNDING;
        if !neighbours.contains(value)
            && let Some(known) = neighbours.iter().find(is_close)
        {
            *value = *known;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use formats::import::counter_resets;
    use model::Labels;

    use super::*;

    const INTERVAL: i64 = 15_000;

    /// Scrapes 0 to 99 without those in `gap`, stamped `offset` ms after the full interval.
    fn scraped(offset: i64, gap: Range<i64>, value: impl Fn(i64) -> f64) -> SeriesData {
        let stamps: Vec<i64> = (0..100).filter(|n| !gap.contains(n)).map(|n| n * INTERVAL + offset).collect();
        SeriesData {
            labels: Labels::from_pairs([("__name__", "orders_total")]).unwrap(),
            values: stamps.iter().map(|timestamp| value(*timestamp)).collect(),
            stamps,
            ..SeriesData::default()
        }
    }

    fn merged(mut preferred: SeriesData, other: SeriesData) -> SeriesData {
        merge(&mut preferred, other);
        preferred
    }

    #[test]
    fn gaps_are_filled_without_resets_or_doubled_samples_at_any_phase_and_skew() {
        for offset in (0..INTERVAL).step_by(1_000) {
            for skew in [-20_000, -7_000, -2_000, 0, 2_000, 7_000, 20_000] {
                for gap in [0..0, 0..30, 40..60, 70..100] {
                    let preferred = scraped(0, gap.clone(), |timestamp| 1e6 + timestamp as f64);
                    let other = scraped(offset, 32..38, |timestamp| 1e6 + (timestamp + skew) as f64);
                    let all = merged(preferred, other);

                    let case = format!("offset {offset}, skew {skew}, gap {gap:?}");
                    assert_eq!(counter_resets(&all), [], "{case}");
                    assert!((97..=101).contains(&all.stamps.len()), "{case}: {}", all.stamps.len());
                }
            }
        }
    }

    #[test]
    fn a_store_that_rounds_does_not_reset_an_idle_counter() {
        for rounded in [1_234.567_890_12, 1_234.567_890_13] {
            for gap in [0..30, 40..60, 70..100] {
                let all =
                    merged(scraped(0, gap, |_| 1_234.567_890_123_456), scraped(1_000, 0..0, |_| rounded));
                assert_eq!(counter_resets(&all), []);
                assert!(all.stamps.len() >= 99);
            }
        }
    }

    #[test]
    fn the_counter_of_another_process_does_not_fill_a_restart() {
        let restarted = scraped(0, 40..60, |timestamp| (timestamp % (60 * INTERVAL)) as f64);
        let all = merged(restarted.clone(), scraped(1_000, 0..0, |timestamp| 1e9 + timestamp as f64));
        assert_eq!(all.values, restarted.values);
    }

    #[test]
    fn a_restart_inside_a_long_gap_keeps_the_samples_before_it() {
        let value = |timestamp| ((timestamp + 1_000 * INTERVAL) % (1_088 * INTERVAL)) as f64;
        let all = merged(scraped(0, 10..90, value), scraped(1_000, 0..0, value));
        assert_eq!(all.stamps.len(), 100);
        assert_eq!(counter_resets(&all).len(), 1);
    }

    #[test]
    fn a_range_of_two_scrapes_has_a_rate_if_one_replica_has_both() {
        for offset in (0..INTERVAL).step_by(1_000) {
            for gap in [1..100, 0..99] {
                let both = if gap.start == 0 { 0..98 } else { 2..100 };
                let all = merged(scraped(7_000, gap, |_| 1.0), scraped(offset, both, |_| 1.0));
                assert_eq!(all.stamps.len(), 2, "offset {offset}");
            }
        }
    }

    #[test]
    fn a_series_ends_only_when_it_ends_on_both_replicas() {
        let ending = |offset| {
            let mut data = scraped(offset, 51..100, |_| 1.0);
            data.values[50] = model::stale_nan();
            data
        };
        let markers = |data: SeriesData| (0..data.stamps.len()).filter(|at| is_stale_at(&data, *at)).count();

        assert_eq!(markers(merged(ending(0), scraped(1_000, 0..0, |_| 1.0))), 0);
        assert_eq!(markers(merged(scraped(0, 0..0, |_| 1.0), ending(1_000))), 0);
        assert_eq!(markers(merged(ending(0), ending(1_000))), 1);
    }
}

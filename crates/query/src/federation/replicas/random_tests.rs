//! Merges replicas that scrape one counter with random gaps, restarts and clock offsets, and
//! compares the result with the true counter.

use formats::import::find_counter_resets;
use model::Labels;
use model::seam::SeriesData;
use testkit::Random;

use super::merge_replica_samples;

const SEEDS: u64 = 15_000;
const INTERVAL: i64 = 15_000;
const MAX_SKEW: i64 = 25_000;

/// A target whose counter is the time since its last start, in ms.
struct Target {
    starts: Vec<i64>,
    /// The length in ms of the time range over which the target is scraped.
    duration: i64,
}

impl Target {
    fn with_random_restarts(random: &mut Random) -> Self {
        let duration = INTERVAL * [8, 20, 80, 200][random.in_range(0..4) as usize];
        let mut starts = vec![-1_000_000_000];
        let mut start = random.in_range(0..duration);
        for _ in 0..random.in_range(0..4) {
            starts.push(start);
            start += 10 * INTERVAL + random.in_range(0..duration / 2);
        }
        Self { starts, duration }
    }

    fn counter_value_at(&self, time: i64) -> f64 {
        (time - self.starts.iter().rfind(|start| **start <= time).unwrap()) as f64
    }

    /// Generates the true times of a replica's scrapes, with random gaps.
    fn scrape_times(&self, random: &mut Random) -> Vec<i64> {
        let mut times: Vec<i64> = (random.in_range(0..INTERVAL)..self.duration)
            .step_by(INTERVAL as usize)
            .collect();
        for _ in 0..random.in_range(0..4) {
            let longest =
                [2 * INTERVAL, self.duration / 4, self.duration][random.in_range(0..3) as usize];
            let length = random.in_range(0..longest);
            let from = random.in_range(0..self.duration + length) - length;
            times.retain(|time| !(from..from + length).contains(time));
        }
        times
    }

    fn scraped_series(&self, times: &[i64], skew: i64) -> SeriesData {
        SeriesData {
            labels: Labels::from_pairs([("__name__", "orders_total")]).unwrap(),
            timestamps: times.iter().map(|time| time + skew).collect(),
            values: times
                .iter()
                .map(|time| self.counter_value_at(*time))
                .collect(),
            ..SeriesData::default()
        }
    }
}

/// Computes the increase of a counter as PromQL's `increase` does, without extrapolation.
fn counter_increase_without_extrapolation(data: &SeriesData) -> f64 {
    data.values
        .windows(2)
        .map(|pair| {
            if pair[1] < pair[0] {
                pair[1]
            } else {
                pair[1] - pair[0]
            }
        })
        .sum()
}

#[test]
fn merged_counter_has_no_false_resets_and_preserves_the_increase() {
    for seed in testkit::vary_seeds(0..SEEDS) {
        let mut random = Random::new(seed);
        let target = Target::with_random_restarts(&mut random);
        let first = target.scrape_times(&mut random);
        let second = target.scrape_times(&mut random);
        let skew = if seed % 2 == 0 {
            0
        } else {
            random.in_range(0..2 * MAX_SKEW) - MAX_SKEW
        };

        let mut merged = target.scraped_series(&first, 0);
        merge_replica_samples(&mut merged, target.scraped_series(&second, skew));

        let mut times = [first.as_slice(), &second].concat();
        times.sort_unstable();
        let all_scrapes = target.scraped_series(&times, 0);
        let resets = find_counter_resets(&all_scrapes).len();
        assert!(find_counter_resets(&merged).len() <= resets, "seed {seed}");

        // The merge may leave out a few scrapes at each end of a stretch between counter resets. If
        // each replica has at most one sample, the scrape interval is unknown and the tolerance
        // does not apply.
        let tolerance = (resets as i64 + 1) * 2 * (2 * INTERVAL + skew.abs());
        let loss = counter_increase_without_extrapolation(&all_scrapes)
            - counter_increase_without_extrapolation(&merged);
        let has_interval = first.len().max(second.len()) > 1;
        assert!(
            loss >= 0.0 && (loss <= tolerance as f64 || !has_interval),
            "seed {seed}: {loss}"
        );
    }
}

//! Compares all aggregated series with a naive computation, over random arrival orders, delays,
//! resets, outages, crashes, limits and configuration edits.

use super::*;
use AggregationOutput as Output;
use testkit::Random;

const GROUPS: [&str; 3] = ["a", "b", "c"];
/// The time range of the generated input samples, in minutes from the first evaluation of the
/// stream aggregation. Negative minutes are backfilled.
const MINUTES: std::ops::Range<i64> = -300..120;

struct Input {
    labels: Labels,
    /// The timestamp, value and arrival time of each sample. NaN stands for a staleness marker.
    samples: Vec<(i64, f64, i64)>,
}

fn random_aggregation_input_series(random: &mut Random, number: usize) -> Input {
    let labels = test_series_labels_with_pod(&number.to_string())
        .with_label("job", GROUPS[random.in_range(0..3) as usize]);
    let mut time =
        START + MINUTES.start * MINUTE + random.in_range(0..(MINUTES.end - MINUTES.start) * MINUTE);
    let step = [15_000, 40_000, 130_000][random.in_range(0..3) as usize];
    let lag = random.in_range(0..4);
    let mut value = 0;
    let mut samples = Vec::new();

    for _ in 0..=random.in_range(0..100) {
        value = if random.in_range(0..15) == 0 {
            random.in_range(0..5)
        } else {
            value + random.in_range(0..10)
        };
        let arrival = match lag {
            0 => time,
            1 => time + random.in_range(0..2 * HOUR),
            2 => time + number as i64 * 4 * MINUTE,
            // Simulates a sender that delivers its buffered samples every two hours.
            _ => time + 2 * HOUR - time % (2 * HOUR),
        };
        samples.push((
            time,
            if random.in_range(0..25) == 0 {
                f64::NAN
            } else {
                value as f64
            },
            arrival,
        ));
        time += if random.in_range(0..30) == 0 {
            35 * MINUTE
        } else {
            step
        };
    }

    samples.retain(|(time, ..)| *time <= START + MINUTES.end * MINUTE);
    Input { labels, samples }
}

/// Computes the value of the aggregation `output` at the end of an interval directly from its
/// definition.
fn compute_reference_aggregation_value(output: Output, series: &[&Input], end: i64) -> Option<f64> {
    let is_inside = |time: i64| end - MINUTE < time && time <= end;
    let mut samples = Vec::new();
    let mut rates = Vec::new();
    let mut gauges = Vec::new();
    let mut increase = 0.0;
    let mut series_count = 0;
    for input in series {
        let samples_so_far: Vec<(i64, f64)> = input
            .samples
            .iter()
            .map(|sample| (sample.0, sample.1))
            .filter(|s| s.0 <= end)
            .collect();
        gauges.extend(
            samples_so_far
                .last()
                .filter(|(time, value)| end - time < 5 * MINUTE && !value.is_nan())
                .map(|s| s.1),
        );

        let non_stale: Vec<(i64, f64)> = samples_so_far
            .into_iter()
            .filter(|(_, value)| !value.is_nan())
            .collect();
        let mut own_increase = 0.0;
        let mut elapsed = 0;
        for (position, (time, value)) in non_stale.iter().copied().enumerate() {
            let previous = position.checked_sub(1).map(|position| non_stale[position]);
            let step = match previous {
                Some((_, before)) if value >= before => value - before,
                None if matches!(output, Output::TotalPrometheus | Output::IncreasePrometheus) => {
                    0.0
                }
                _ => value,
            };
            increase += if output.is_running_total() || is_inside(time) {
                step
            } else {
                0.0
            };
            if let Some((before, _)) = previous
                .filter(|(before, _)| is_inside(time) && time - before <= TOTAL_IDLE_TIMEOUT)
            {
                own_increase += step;
                elapsed += time - before;
            }
            samples.extend(is_inside(time).then_some((time, value)));
        }
        series_count += i32::from(non_stale.last().is_some_and(|(time, _)| is_inside(*time)));
        rates.extend((elapsed > 0).then(|| own_increase / (elapsed as f64 / 1000.0)));
    }

    let mut values: Vec<f64> = samples.iter().map(|(_, value)| *value).collect();
    values.sort_by(f64::total_cmp);
    let sum = |values: &[f64]| values.iter().copied().reduce(|a, b| a + b);
    let if_any = |value: f64| (!values.is_empty()).then_some(value);
    match output {
        Output::Total | Output::TotalPrometheus => Some(increase),
        Output::Increase | Output::IncreasePrometheus => if_any(increase),
        Output::RateSum => sum(&rates),
        Output::RateAvg => sum(&rates).map(|sum| sum / rates.len() as f64),
        Output::SumSamples => sum(&values),
        Output::CountSamples => if_any(values.len() as f64),
        Output::CountSeries => if_any(f64::from(series_count)),
        Output::Min => values.first().copied(),
        Output::Max => values.last().copied(),
        Output::Avg => sum(&values).map(|sum| sum / values.len() as f64),
        Output::Last => samples
            .into_iter()
            .max_by(|a, b| a.partial_cmp(b).unwrap())
            .map(|(_, value)| value),
        Output::SumLast => sum(&gauges),
        Output::Quantiles => values.get(values.len() / 2).copied(),
    }
}

fn compare_stream_aggregation_with_reference_values(
    world: &Harness,
    inputs: &[Input],
    output: Output,
    job: &str,
    last_minute: i64,
) -> Result<usize, String> {
    let series: Vec<&Input> = inputs
        .iter()
        .filter(|input| input.labels.get("job") == Some(job))
        .collect();
    let labels = Labels::empty()
        .with_label(METRIC_NAME, &format!("m:1m_without_pod_{}", output.name()))
        .with_label("job", job);
    let labels = if output == Output::Quantiles {
        labels.with_label("quantile", "0.5")
    } else {
        labels
    };
    let stored: BTreeMap<i64, f64> = world
        .stored_non_stale_samples_of_series(&labels)
        .into_iter()
        .collect();

    for end in (MINUTES.start..=last_minute).map(|minute| START + minute * MINUTE) {
        let is_recent = |(time, value, _): &(i64, f64, i64)| {
            !value.is_nan() && (0..TOTAL_IDLE_TIMEOUT).contains(&(end - time))
        };
        let is_required = !output.is_running_total()
            || series
                .iter()
                .any(|input| input.samples.iter().any(is_recent));
        let actual = stored.get(&end).copied();
        let expected = compute_reference_aggregation_value(output, &series, end);
        let is_correct = match (actual, expected) {
            (Some(actual), Some(expected)) => (actual - expected).abs() < 1e-9,
            (None, Some(_)) => !is_required,
            (actual, None) => actual.is_none(),
        };
        if !is_correct {
            return Err(format!(
                "{labels:?} is {actual:?} instead of {expected:?} in minute {}",
                (end - START) / MINUTE
            ));
        }
    }
    Ok(stored.len())
}

#[tokio::test]
async fn aggregated_series_equal_a_naive_computation() {
    let mut compared = 0;
    let mut crashes = 0;
    let mut rejections = 0;
    for seed in testkit::vary_seeds(1..7) {
        let mut random = Random::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let inputs: Vec<Input> = (0..30)
            .map(|number| random_aggregation_input_series(&mut random, number))
            .collect();
        let has_histograms = seed % 5 == 0;
        let mut outputs = Vec::from(Output::ALL.map(|(output, _)| output));
        outputs.retain(|output| !(has_histograms && output.requires_float_samples()));
        // A simulated configuration change switches between these two stream aggregations. The
        // selectors of the second overlap those of the first, and its regex would also match the
        // output series.
        let specs = [
            aggregation_dropping_pod_label(&["m"], &outputs),
            aggregation_dropping_pod_label(&["m{pod='1'}", "{__name__=~'m.*'}"], &outputs),
        ];

        let mut pending: Vec<_> = inputs
            .iter()
            .flat_map(|input| input.samples.iter().map(move |s| (&input.labels, *s)))
            .collect();
        let mut world = Harness::default();
        let mut version = 0;
        let outage_start = random.in_range(0..100);
        let limit_start = random.in_range(0..150);
        let last_minute = MINUTES.end + 140;
        for minute in 0..=last_minute {
            if seed % 2 == 0 && (outage_start..outage_start + 110).contains(&minute) {
                world.cache = AggregationCache::default();
                continue;
            }

            for (labels, (time, value, _)) in
                pending.extract_if(.., |(_, sample)| sample.2 <= START + minute * MINUTE)
            {
                let value = match value {
                    _ if value.is_nan() => Float(model::stale_nan()),
                    _ if has_histograms => histogram_with_count(value),
                    _ => Float(value),
                };
                world.insert_sample(labels, time, value);
            }

            let has_faults = minute < last_minute - 30;
            if has_faults && random.in_range(0..60) == 0 {
                (version, world.cache) = (1 - version, AggregationCache::default());
            }
            let contents = world.store.0.get_mut();
            contents.steps_before_crash =
                (has_faults && random.in_range(0..6) == 0).then(|| random.in_range(0..30) as u64);
            contents.rejects_writes =
                seed % 3 == 0 && (limit_start..limit_start + 40).contains(&minute);

            world
                .evaluate_aggregation_at_minute(&specs[version], minute)
                .await;
            match world.error.as_deref() {
                Some("crashed") => {
                    (crashes, world.cache) = (crashes + 1, AggregationCache::default())
                }
                Some("over the limit") => rejections += 1,
                Some(other) => {
                    assert!(
                        other.starts_with("catching up"),
                        "seed {seed}, minute {minute}: {other}"
                    )
                }
                None => {}
            }
        }

        assert_eq!(
            (&world.error, world.late_samples, pending.len()),
            (&None, 0, 0),
            "seed {seed}"
        );
        for (output, job) in outputs
            .iter()
            .flat_map(|output| GROUPS.map(|job| (*output, job)))
        {
            compared += compare_stream_aggregation_with_reference_values(
                &world,
                &inputs,
                output,
                job,
                last_minute,
            )
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
    }
    assert!(
        compared > 20_000 && crashes > 50 && rejections > 10,
        "{compared} {crashes} {rejections}"
    );
}

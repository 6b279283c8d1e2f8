//! The summary `prometheus_engine_query_duration_seconds`, from which Prometheus's dashboards take
//! the query rate and the duration of each stage.
//!
//! The metrics library has no summaries, so the quantiles, sums and counts are exported as three
//! untyped families, which yield the same series.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use tokio::time::Instant;

const NAME: &str = "prometheus_engine_query_duration_seconds";
/// The values of the label `slice`.
const STAGES: [&str; 3] = ["queue_time", "prepare_time", "inner_eval"];
const QUANTILES: [f64; 3] = [0.5, 0.9, 0.99];
/// The quantiles cover the queries of this period, as in Prometheus, up to `MAX_RECENT` of them.
const WINDOW: Duration = Duration::from_secs(600);
const MAX_RECENT: usize = 1024;

/// The durations of the stages of successful queries. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct StageDurations(Arc<Mutex<Observations>>);

#[derive(Clone, Debug, Default)]
struct Observations {
    count: u64,
    sums: [f64; STAGES.len()],
    recent: VecDeque<(Instant, [f64; STAGES.len()])>,
}

impl StageDurations {
    /// Records how long a query waited in the queue, was prepared and was evaluated.
    pub(crate) fn observe(&self, durations: [Duration; STAGES.len()]) {
        let seconds = durations.map(|duration| duration.as_secs_f64());
        let now = Instant::now();
        let mut observations = self.0.lock();
        observations.count += 1;
        for (sum, seconds) in observations.sums.iter_mut().zip(seconds) {
            *sum += seconds;
        }
        if observations.recent.len() == MAX_RECENT {
            observations.recent.pop_front();
        }
        observations.recent.push_back((now, seconds));
    }
}

impl Observations {
    /// Returns the `QUANTILES` of the stage with the index `stage`; NaN without recent queries.
    fn quantiles(&self, stage: usize) -> [f64; QUANTILES.len()] {
        let recent = self
            .recent
            .iter()
            .filter(|(time, _)| time.elapsed() < WINDOW);
        let mut sorted: Vec<f64> = recent.map(|(_, seconds)| seconds[stage]).collect();
        sorted.sort_by(f64::total_cmp);
        QUANTILES.map(|quantile| {
            let rank = (quantile * sorted.len() as f64).ceil() as usize;
            sorted
                .get(rank.saturating_sub(1))
                .copied()
                .unwrap_or(f64::NAN)
        })
    }
}

impl Collector for StageDurations {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let observations = self.0.lock().clone();
        let help = "Duration of the stages of queries";
        let mut family = encoder.encode_descriptor(NAME, help, None, MetricType::Unknown)?;
        for (index, stage) in STAGES.into_iter().enumerate() {
            for (quantile, seconds) in QUANTILES.iter().zip(observations.quantiles(index)) {
                let quantile = quantile.to_string();
                let labels = [("slice", stage), ("quantile", quantile.as_str())];
                family.encode_family(&labels)?.encode_gauge(&seconds)?;
            }
        }

        let counts = [observations.count as f64; STAGES.len()];
        for (suffix, values) in [("sum", observations.sums), ("count", counts)] {
            let name = format!("{NAME}_{suffix}");
            let mut family = encoder.encode_descriptor(&name, help, None, MetricType::Unknown)?;
            for (stage, value) in STAGES.into_iter().zip(values) {
                family
                    .encode_family(&[("slice", stage)])?
                    .encode_gauge(&value)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quantiles_cover_recent_queries_and_sums_cover_all() {
        let durations = StageDurations::default();
        for seconds in (1..=100).rev() {
            durations.observe([0, 0, seconds].map(Duration::from_secs));
        }
        assert_eq!(
            durations
                .0
                .lock()
                .quantiles(2)
                .map(|seconds| seconds as u64),
            [50, 90, 99]
        );

        tokio::time::advance(WINDOW).await;
        let observations = durations.0.lock();
        assert!(observations.quantiles(2)[0].is_nan());
        assert_eq!(
            (observations.count, observations.sums[2] as u64),
            (100, 5050)
        );
    }
}

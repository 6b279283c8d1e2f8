//! Generates weeks of history for the targets of [`super::Generator`], with churn. Each request
//! holds an hour or more of each of its series, which is much faster to send than single scrapes.

use testkit::Random;

use super::{Request, SERIES_PER_TARGET, Series, WorkloadShape, generate_series, put_varint};

/// The default number of samples per series in one request.
const STEPS_PER_REQUEST: usize = 60;
/// The fraction of targets replaced per hour. The first target is never replaced.
const HOURLY_CHURN: f64 = 0.01;

/// Generates historical samples. Each item holds one remote write request per target, covering the
/// next 60 scrapes by default.
pub struct HistoryGenerator {
    shape: WorkloadShape,
    targets: Vec<Vec<Series>>,
    targets_created: usize,
    rng: Random,
    step: usize,
    steps_per_request: usize,
}

impl HistoryGenerator {
    /// Creates a generator of historical samples that starts at the workload's first scrape.
    pub fn new(shape: &WorkloadShape) -> Self {
        let mut generator = Self {
            shape: shape.clone(),
            targets: Vec::new(),
            targets_created: 0,
            rng: Random::xorshift(shape.seed),
            step: 0,
            steps_per_request: STEPS_PER_REQUEST,
        };
        generator.targets = (0..(shape.series / SERIES_PER_TARGET).max(1))
            .map(|_| generator.create_target())
            .collect();
        generator
    }

    /// Sets the number of samples per series in one request.
    #[must_use]
    pub fn with_steps_per_request(self, steps_per_request: usize) -> Self {
        Self {
            steps_per_request,
            ..self
        }
    }

    /// Creates the series of a new target. Two of its gauges get fixed names, so that the generated
    /// data has metrics with exactly one series per target.
    fn create_target(&mut self) -> Vec<Series> {
        self.targets_created += 1;
        let name = |number: usize| {
            ["heap_bytes", "working_set_bytes"]
                .get(number.checked_sub(40)?)
                .copied()
        };
        (0..SERIES_PER_TARGET)
            .map(|number| {
                generate_series(
                    self.targets_created,
                    number,
                    name(number),
                    &[],
                    &mut self.rng,
                )
            })
            .collect()
    }

    fn encode_request(&mut self, target: usize, steps: std::ops::Range<usize>) -> Request {
        let WorkloadShape {
            start_ms,
            interval_ms,
            ..
        } = self.shape;
        let scrape = |step: usize| {
            let jitter = self.rng.below_u64(4) * (target as u64 % 2);
            (
                (start_ms + step as i64 * interval_ms) as u64 + jitter,
                1.0 + 0.5 * (step as f64 / 40.0).sin(),
            )
        };
        let scrapes: Vec<(u64, f64)> = steps.map(scrape).collect();

        let mut raw = Vec::new();
        let mut message = Vec::new();
        for series in &mut self.targets[target] {
            message.clone_from(&series.labels);
            for (timestamp, load) in &scrapes {
                series.generate_next_sample_value(*load, &mut self.rng);
                let start = message.len();
                message.extend_from_slice(&[0x12, 0, 0x09]);
                message.extend_from_slice(&series.value.to_le_bytes());
                message.push(0x10);
                put_varint(&mut message, *timestamp);
                message[start + 1] = (message.len() - start - 2) as u8;
            }

            raw.push(0x0a);
            put_varint(&mut raw, message.len() as u64);
            raw.extend_from_slice(&message);
        }

        let body = snap::raw::Encoder::new()
            .compress_vec(&raw)
            .expect("a body is far below snappy's 4 GiB");
        Request {
            body,
            samples: (scrapes.len() * SERIES_PER_TARGET) as u64,
        }
    }
}

impl Iterator for HistoryGenerator {
    type Item = Vec<Request>;

    fn next(&mut self) -> Option<Vec<Request>> {
        self.next_requests_up_to(i64::MAX)
    }
}

impl HistoryGenerator {
    /// Returns the requests with the next scrapes, or `None` if no more are due at `time_ms`.
    pub fn next_requests_up_to(&mut self, time_ms: i64) -> Option<Vec<Request>> {
        let due =
            (time_ms.saturating_sub(self.shape.start_ms) / self.shape.interval_ms + 1) as usize;
        let steps = Some(
            self.step
                ..self
                    .shape
                    .steps
                    .min(due)
                    .min(self.step + self.steps_per_request),
        )
        .filter(|steps| !steps.is_empty())?;
        self.step = steps.end;

        let hours = (steps.len() as i64 * self.shape.interval_ms) as f64 / 3_600_000.0;
        for target in 1..self.targets.len() {
            if self.rng.fraction() < HOURLY_CHURN * hours {
                self.targets[target] = self.create_target();
            }
        }

        Some(
            (0..self.targets.len())
                .map(|target| self.encode_request(target, steps.clone()))
                .collect(),
        )
    }
}

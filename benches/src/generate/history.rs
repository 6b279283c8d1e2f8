//! Weeks of the same targets with churn. A request has an hour or more of each of its series, which takes a fraction of the time
//! to send.

use super::{Noise, Request, SERIES_PER_TARGET, Series, Shape, make_series, put_varint};

/// Samples of a series in a request.
const STEPS: usize = 60;
/// The share of the targets that is replaced in an hour. The first target stays.
const HOURLY_CHURN: f64 = 0.01;

/// Yields one request for each target and 60 steps.
pub struct HistoryGenerator {
    shape: Shape,
    targets: Vec<Vec<Series>>,
    created: usize,
    noise: Noise,
    step: usize,
}

impl HistoryGenerator {
    /// At its first step.
    pub fn new(shape: &Shape) -> Self {
        let mut new = Self {
            shape: shape.clone(),
            targets: Vec::new(),
            created: 0,
            noise: Noise(shape.seed | 1),
            step: 0,
        };
        new.targets = (0..(shape.series / SERIES_PER_TARGET).max(1)).map(|_| new.target()).collect();
        new
    }

    /// Two of its gauges are metrics with one series per target.
    fn target(&mut self) -> Vec<Series> {
        self.created += 1;
        let name = |number: usize| ["heap_bytes", "working_set_bytes"].get(number.checked_sub(40)?).copied();
        (0..SERIES_PER_TARGET)
            .map(|number| make_series(self.created, number, name(number), &[], &mut self.noise))
            .collect()
    }

    fn request(&mut self, target: usize, steps: std::ops::Range<usize>) -> Request {
        let Shape { start_ms, interval_ms, .. } = self.shape;
        let scrape = |step: usize| {
            let jitter = self.noise.next() % 4 * (target as u64 % 2);
            ((start_ms + step as i64 * interval_ms) as u64 + jitter, 1.0 + 0.5 * (step as f64 / 40.0).sin())
        };
        let scrapes: Vec<(u64, f64)> = steps.map(scrape).collect();
        let (mut raw, mut message) = (Vec::new(), Vec::new());
        for series in &mut self.targets[target] {
            message.clone_from(&series.labels);
            for (timestamp, load) in &scrapes {
                series.advance(*load, &mut self.noise);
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
        let body = snap::raw::Encoder::new().compress_vec(&raw).expect("a body is far below snappy's 4 GiB");
        Request { body, samples: (scrapes.len() * SERIES_PER_TARGET) as u64 }
    }
}

impl Iterator for HistoryGenerator {
    type Item = Vec<Request>;

    fn next(&mut self) -> Option<Vec<Request>> {
        let steps =
            Some(self.step..self.shape.steps.min(self.step + STEPS)).filter(|steps| !steps.is_empty())?;
        self.step = steps.end;
        let hours = (STEPS as i64 * self.shape.interval_ms) as f64 / 3_600_000.0;
        for target in 1..self.targets.len() {
            if self.noise.unit() < HOURLY_CHURN * hours {
                self.targets[target] = self.target();
            }
        }
        Some((0..self.targets.len()).map(|target| self.request(target, steps.clone())).collect())
    }
}

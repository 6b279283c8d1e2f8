//! Generates remote-write 1.0 bodies for a fleet of targets from a fixed seed. The same arguments
//! produce the same bytes.
//!
//! Every target has counters, gauges and classic histograms with 9 to 10 labels. Nearly every
//! counter changes at every scrape, so the resulting sizes are not representative of production
//! data. Use them only to compare servers with each other.

use testkit::Random;

mod history;
mod kubernetes;
mod native_histograms;
mod request_writer;

pub use history::HistoryGenerator;
pub use kubernetes::{KubernetesGenerator, SERIES_PER_POD};
pub use native_histograms::generate_native_histograms;
pub use request_writer::{RequestWriter, encode_labels, stale_marker};

/// The parameters of a generated workload.
#[derive(Clone, Debug)]
pub struct WorkloadShape {
    /// The number of series to generate. It is rounded down to a multiple of [`SERIES_PER_TARGET`].
    pub series: usize,
    /// The number of scrapes of each series.
    pub steps: usize,
    /// The scrape interval in ms.
    pub interval_ms: i64,
    /// The Unix time of the first scrape, in milliseconds.
    pub start_ms: i64,
    /// The number of samples per request.
    pub batch_size: usize,
    /// The seed of the random number generator.
    pub seed: u64,
}

impl WorkloadShape {
    /// Returns the same workload, shifted so that it ends at the current time.
    #[allow(
        clippy::disallowed_methods,
        reason = "a benchmark needs the system clock"
    )]
    pub fn ending_now(&self) -> anyhow::Result<Self> {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
        Ok(Self {
            start_ms: now.as_millis() as i64 - self.steps as i64 * self.interval_ms,
            ..self.clone()
        })
    }
}

/// The number of series that each generated target exposes.
pub const SERIES_PER_TARGET: usize = 100;

/// The Prometheus staleness marker.
const STALE_NAN: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

/// A generated remote write request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The remote write request body: snappy-compressed protobuf.
    pub body: Vec<u8>,
    /// The number of samples in the request body.
    pub samples: u64,
}

/// A generated series: its protobuf-encoded labels, how its value changes, and its current value.
struct Series {
    labels: Vec<u8>,
    kind: ValuePattern,
    value: f64,
}

#[derive(Clone, Copy)]
enum ValuePattern {
    Counter { rate: f64 },
    Seconds { rate: f64 },
    Gauge { mean: f64 },
    Bucket { share: f64 },
}

/// Generates the requests of a workload one scrape step at a time, in target order.
pub struct Generator {
    shape: WorkloadShape,
    series: Vec<Series>,
    rng: Random,
    step: usize,
    queues: usize,
}

impl Generator {
    /// Creates a generator of remote write requests that starts at the workload's first scrape.
    pub fn new(shape: &WorkloadShape) -> Self {
        Self::with_external_labels(shape, &[])
    }

    /// Creates a generator that adds the `external` labels to every series.
    pub fn with_external_labels(shape: &WorkloadShape, external: &[(&str, &str)]) -> Self {
        let mut rng = Random::xorshift(shape.seed);
        let targets = (shape.series / SERIES_PER_TARGET).max(1);
        let mut series = Vec::with_capacity(targets * SERIES_PER_TARGET);
        for target in 0..targets {
            for number in 0..SERIES_PER_TARGET {
                series.push(generate_series(target, number, None, external, &mut rng));
            }
        }
        Self {
            shape: shape.clone(),
            series,
            rng,
            step: 0,
            queues: 1,
        }
    }

    /// Deals the series out to `queues` in turn, as Prometheus does, so that each request has series
    /// of many targets.
    #[must_use]
    pub fn with_queues(self, queues: usize) -> Self {
        Self { queues, ..self }
    }

    /// Returns the remote write requests for the next scrape of all targets, or `None` after the
    /// last scrape.
    pub fn next_scrape_requests(&mut self) -> Option<Vec<Request>> {
        (self.step < self.shape.steps).then(|| self.encode_next_scrape(None))
    }

    /// Returns the remote write requests for an extra scrape that marks every series as stale.
    pub fn next_stale_marker_requests(&mut self) -> Vec<Request> {
        self.encode_next_scrape(Some(STALE_NAN))
    }

    /// Advances all series by one step and encodes the samples. `value_override`, if set, replaces
    /// every sample value.
    fn encode_next_scrape(&mut self, value_override: Option<f64>) -> Vec<Request> {
        let step_ms = self.shape.start_ms + self.step as i64 * self.shape.interval_ms;
        let load = 1.0 + 0.5 * (self.step as f64 / 40.0).sin();
        let mut requests = Vec::new();
        let mut raw = Vec::with_capacity(self.shape.batch_size * 320);
        let mut samples = 0u64;
        let mut encoder = snap::raw::Encoder::new();
        let n_series = self.series.len();

        let queues = self.queues;
        let order = (0..queues).flat_map(|queue| (queue..n_series).step_by(queues));
        for (i, index) in order.enumerate() {
            let series = &mut self.series[index];
            let target = (index / SERIES_PER_TARGET) as i64;
            // Half of the targets are scraped exactly on time, the others with up to 3 ms of
            // jitter.
            let jitter = if target % 2 == 0 {
                0
            } else {
                (target * 7 + self.step as i64 * 3) % 7 - 3
            };
            let timestamp = step_ms + target % 1000 * 10 + jitter;

            series.generate_next_sample_value(load, &mut self.rng);
            encode_time_series(
                &mut raw,
                &series.labels,
                value_override.unwrap_or(series.value),
                timestamp,
            );
            samples += 1;

            if samples as usize >= self.shape.batch_size || i + 1 == n_series {
                let body = encoder
                    .compress_vec(&raw)
                    .expect("a body is far below snappy's 4 GiB");
                requests.push(Request { body, samples });
                raw.clear();
                samples = 0;
            }
        }

        self.step += 1;
        requests
    }
}

impl Series {
    fn generate_next_sample_value(&mut self, load: f64, rng: &mut Random) {
        match self.kind {
            ValuePattern::Counter { rate } => {
                self.value += (rate * load * (0.5 + rng.fraction())).round()
            }
            ValuePattern::Seconds { rate } => {
                self.value =
                    ((self.value + rate * load * rng.fraction()) * 1000.0).round() / 1000.0;
            }
            ValuePattern::Gauge { mean } => {
                let drift = (rng.fraction() - 0.5) * mean * 0.1;
                self.value = (self.value * 0.95 + mean * 0.05 + drift).round();
            }
            ValuePattern::Bucket { share } => {
                self.value += (40.0 * load * share * (0.8 + 0.4 * rng.fraction())).round()
            }
        }
    }
}

/// Creates the series with index `number` among those of `target`. `name_override`, if set,
/// replaces the metric name.
fn generate_series(
    target: usize,
    number: usize,
    name_override: Option<&str>,
    external: &[(&str, &str)],
    rng: &mut Random,
) -> Series {
    let (name, extra, kind) = match number {
        0..20 => {
            let method = ["GET", "POST", "PUT", "DELETE"][number % 4];
            let status = ["200", "201", "400", "404", "500"][number / 4];
            let rate = 60.0 * rng.fraction();
            (
                "http_requests_total",
                vec![("method", method.to_owned()), ("status", status.to_owned())],
                ValuePattern::Counter { rate },
            )
        }
        20..40 => {
            let mode = ["idle", "user", "system", "iowait", "irq"][number % 5];
            let cpu = (number - 20) / 5;
            (
                "node_cpu_seconds_total",
                vec![("cpu", cpu.to_string()), ("mode", mode.to_owned())],
                ValuePattern::Seconds { rate: 15.0 },
            )
        }
        40..70 => {
            let mean = 10f64.powf(2.0 + 6.0 * rng.fraction()).round();
            (
                "container_memory_bytes",
                vec![("container", format!("c{}", number - 40))],
                ValuePattern::Gauge { mean },
            )
        }
        _ => {
            let bucket = (number - 70) % 10;
            let le = [
                "0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "+Inf",
            ][bucket];
            let handler = ["/api", "/login", "/static"][(number - 70) / 10];
            let labels = vec![("handler", handler.to_owned()), ("le", le.to_owned())];
            (
                "http_request_duration_seconds_bucket",
                labels,
                ValuePattern::Bucket {
                    share: (bucket + 1) as f64 / 10.0,
                },
            )
        }
    };

    let namespace = if target.is_multiple_of(20) {
        "payments".to_owned()
    } else {
        format!("shop-{}", target % 13)
    };
    let mut pairs: Vec<(&str, String)> = vec![
        ("__name__", name_override.unwrap_or(name).to_owned()),
        ("cluster", "bench".to_owned()),
        (
            "instance",
            format!(
                "10.{}.{}.{}:8080",
                target / 65536,
                target / 256 % 256,
                target % 256
            ),
        ),
        ("job", format!("service-{}", target % 15)),
        ("namespace", namespace),
        ("node", format!("node-{:04}", target / 10)),
        (
            "pod",
            format!(
                "service-{}-{:08x}",
                target % 15,
                (target as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
            ),
        ),
        ("region", ["eu-west-1", "us-east-1"][target % 2].to_owned()),
    ];
    pairs.extend(extra);
    pairs.extend(
        external
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned())),
    );
    pairs.sort();

    let mut labels = Vec::new();
    for (name, value) in &pairs {
        let length = name.len() + value.len() + 4;
        labels.extend_from_slice(&[0x0a, length as u8, 0x0a, name.len() as u8]);
        labels.extend_from_slice(name.as_bytes());
        labels.extend_from_slice(&[0x12, value.len() as u8]);
        labels.extend_from_slice(value.as_bytes());
    }

    Series {
        labels,
        kind,
        value: (1000.0 * rng.fraction()).round(),
    }
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn encode_time_series(out: &mut Vec<u8>, labels: &[u8], value: f64, timestamp: i64) {
    let mut sample = vec![0x09];
    sample.extend_from_slice(&value.to_le_bytes());
    sample.push(0x10);
    put_varint(&mut sample, timestamp as u64);

    out.push(0x0a);
    put_varint(out, (labels.len() + 2 + sample.len()) as u64);
    out.extend_from_slice(labels);
    out.extend_from_slice(&[0x12, sample.len() as u8]);
    out.extend_from_slice(&sample);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generator_is_deterministic_and_emits_all_samples() {
        let shape = WorkloadShape {
            series: 1000,
            steps: 3,
            interval_ms: 15_000,
            start_ms: 0,
            batch_size: 300,
            seed: 7,
        };
        let generate = || {
            let mut generator = Generator::new(&shape);
            let mut all_requests = Vec::new();
            while let Some(requests) = generator.next_scrape_requests() {
                all_requests.extend(requests);
            }
            all_requests
        };

        let a = generate();
        let b = generate();
        assert_eq!(a.iter().map(|r| r.samples).sum::<u64>(), 3000);
        assert!(a.iter().zip(&b).all(|(x, y)| x.body == y.body));
    }
}

//! Generates past samples of the example services and the cluster, so that the demo starts with
//! filled charts, an error budget and an incident.

use std::collections::BTreeMap;

use crate::kubernetes::{self, Cluster};
use crate::{SERVICES, State, unix_seconds};

/// The NaN with which Prometheus marks the end of a series.
const STALENESS_MARKER: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

fn encode_varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// Encodes a length-delimited protobuf field.
fn encode_protobuf_field(number: u8, content: &[u8]) -> Vec<u8> {
    [
        &[number << 3 | 2],
        &encode_varint(content.len() as u64)[..],
        content,
    ]
    .concat()
}

fn encode_sample(unix_time: u64, value: f64) -> Vec<u8> {
    let sample = [
        &[0x09],
        &value.to_le_bytes()[..],
        &[0x10],
        &encode_varint(unix_time * 1_000),
    ];
    encode_protobuf_field(2, &sample.concat())
}

#[derive(Default)]
struct Series {
    encoded_samples: Vec<u8>,
    /// The time of its last sample, unless it is stale.
    scraped_at: Option<u64>,
}

/// The series that scrapes of one target would have stored, by their text in the exposition.
#[derive(Default)]
struct Scrapes(BTreeMap<String, Series>);

impl Scrapes {
    /// Adds the samples of one scrape, and marks the series that it lacks as stale.
    fn record(&mut self, unix_time: u64, exposition: &str) -> std::io::Result<()> {
        let lines = exposition.lines().filter(|line| !line.starts_with('#'));
        for (series, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
            let value = value.parse().map_err(std::io::Error::other)?;
            let series = self.0.entry(series.to_owned()).or_default();
            (series.encoded_samples).extend(encode_sample(unix_time, value));
            series.scraped_at = Some(unix_time);
        }
        for series in self.0.values_mut() {
            if series.scraped_at.take_if(|at| *at < unix_time).is_some() {
                (series.encoded_samples).extend(encode_sample(unix_time, STALENESS_MARKER));
            }
        }
        Ok(())
    }

    /// Appends the series to a write request. As with `honor_labels`, a series' own `job` and
    /// `instance` win over those of the target.
    fn encode_into(self, body: &mut Vec<u8>, job: &str, port: u16) {
        for (text, series) in self.0 {
            // Match the scraped series, which store the bucket bound `1` as `1.0`.
            let text = text.replace(r#"le="1""#, "le=1.0").replace('"', "");
            let text = format!("job={job},instance=localhost:{port},__name__={text}");
            let labels: BTreeMap<_, _> = text
                .split(['{', ',', '}'])
                .filter_map(|pair| pair.split_once('='))
                .collect();
            let labels = labels.iter().flat_map(|(name, value)| {
                encode_protobuf_field(
                    1,
                    &[
                        encode_protobuf_field(1, name.as_bytes()),
                        encode_protobuf_field(2, value.as_bytes()),
                    ]
                    .concat(),
                )
            });
            body.extend(encode_protobuf_field(
                1,
                &labels.chain(series.encoded_samples).collect::<Vec<_>>(),
            ));
        }
    }
}

/// Builds the body of a remote write request with the samples of `seconds` up to the Unix time `now`.
pub(crate) fn build_demo_history_write_request(now: u64, seconds: u64) -> std::io::Result<Vec<u8>> {
    let mut body = Vec::new();
    for (number, service) in SERVICES.iter().enumerate() {
        let mut state = State {
            simulated_until: -(seconds as f64),
            ..State::new(number)
        };
        let mut scrapes = Scrapes::default();
        for ago in (0..seconds)
            .rev()
            .filter(|ago| ago % if *ago < 7_200 { 5 } else { 60 } == 0)
        {
            state.simulate_until(service, -(ago as f64));
            scrapes.record(now - ago, &state.render_metrics(service))?;
        }
        scrapes.encode_into(&mut body, service.job, service.port);
    }

    let mut cluster = Cluster::new(now);
    let (mut scrapes, mut old_batch) = (Scrapes::default(), Scrapes::default());
    let first = kubernetes::SIMULATED_FROM.max(-(seconds as i64));
    // Simulating days of the services takes a while, which would leave a gap in the incident.
    let last = unix_seconds() as i64 - now as i64;
    for time in (first..=last).filter(|time| time % 5 == 0) {
        cluster.simulate_until(time);
        let unix_time = now.saturating_add_signed(time);
        // Without a history of `up`, the cluster would seem to have appeared during the incident,
        // and the demo's silenced target to have failed then.
        scrapes.record(unix_time, &(cluster.render_metrics() + "up 1\n"))?;
        old_batch.record(unix_time, "up 0")?;
    }
    scrapes.encode_into(&mut body, kubernetes::JOB, kubernetes::PORT);
    old_batch.encode_into(&mut body, "old-batch", 8003);

    Ok(snap::raw::Encoder::new().compress_vec(&body)?)
}

//! Builds remote-write 1.0 requests from series with any number of samples.

use super::{Request, put_varint};

/// Requests end at this size before compression, or at Prometheus's default number of samples.
const MAX_REQUEST_BYTES: usize = 4 << 20;
const MAX_REQUEST_SERIES: usize = 2000;

/// Returns the value of a staleness marker.
pub fn stale_marker() -> f64 {
    f64::from_bits(0x7ff0_0000_0000_0002)
}

pub(super) fn put_message(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    out.push(field << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Returns the label fields of a `TimeSeries`, sorted by name.
pub fn encode_labels(labels: &[(&str, &str)]) -> Vec<u8> {
    let mut sorted = labels.to_vec();
    sorted.sort_unstable();
    let mut out = Vec::new();
    for (name, value) in sorted {
        let mut label = Vec::new();
        put_message(&mut label, 1, name.as_bytes());
        put_message(&mut label, 2, value.as_bytes());
        put_message(&mut out, 1, &label);
    }
    out
}

/// Collects series into requests.
#[derive(Debug, Default)]
pub struct RequestWriter {
    requests: Vec<Request>,
    body: Vec<u8>,
    series: usize,
    samples: u64,
}

impl RequestWriter {
    /// Adds a series with the result of [`encode_labels`], and its timestamps and values.
    pub fn add_floats(&mut self, labels: &[u8], samples: impl IntoIterator<Item = (i64, f64)>) {
        let (mut series, mut sample) = (labels.to_vec(), Vec::new());
        for (timestamp, value) in samples {
            sample.clear();
            sample.push(0x09);
            sample.extend_from_slice(&value.to_le_bytes());
            sample.push(0x10);
            put_varint(&mut sample, timestamp as u64);
            put_message(&mut series, 2, &sample);
            self.samples += 1;
        }
        self.add_series(&series);
    }

    pub(super) fn add_histogram(&mut self, labels: &[u8], histogram: &[u8]) {
        let mut series = labels.to_vec();
        put_message(&mut series, 4, histogram);
        self.samples += 1;
        self.add_series(&series);
    }

    fn add_series(&mut self, series: &[u8]) {
        put_message(&mut self.body, 1, series);
        self.series += 1;
        if self.series == MAX_REQUEST_SERIES || self.body.len() >= MAX_REQUEST_BYTES {
            self.end_request();
        }
    }

    fn end_request(&mut self) {
        let body = snap::raw::Encoder::new()
            .compress_vec(&self.body)
            .expect("a body is far below snappy's 4 GiB");
        let samples = std::mem::take(&mut self.samples);
        self.requests.push(Request { body, samples });
        self.body.clear();
        self.series = 0;
    }

    /// Returns the requests.
    pub fn finish(mut self) -> Vec<Request> {
        if self.series > 0 {
            self.end_request();
        }
        self.requests
    }
}

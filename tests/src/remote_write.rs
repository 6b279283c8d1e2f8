//! The sender's side of remote write: encodes series as 2.0 and 1.0 request bodies, and sends them.
//! Invalid bodies (symbols out of range, contradictions) are built by the tests themselves.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use model::histogram::Span;
use model::seam::fake::MemorySource;
use model::seam::{QueryBudget, SelectRequest, SeriesData, SeriesSource as _};
use model::{Exemplar, Histogram, Labels, MetricKind, TenantId, TimeRange};
use testkit::http::Client;

/// The data of one series in a write request.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// The labels of the series, including the metric name.
    pub labels: Labels,
    /// The float samples, each as timestamp, value and start timestamp (0 = none).
    pub samples: Vec<(i64, f64, i64)>,
    /// The histogram samples, each as timestamp, histogram and start timestamp (0 = none).
    pub histograms: Vec<(i64, Arc<Histogram>, i64)>,
    /// The exemplars attached to the series.
    pub exemplars: Vec<Exemplar>,
    /// The metric type, help and unit. They are only encoded for remote write 2.0.
    pub metadata: Option<(MetricKind, String, String)>,
}

impl Series {
    /// Creates a series without samples. Panics if `pairs` is not a valid label set.
    pub fn from_labels(pairs: &[(&str, &str)]) -> Self {
        let labels = Labels::from_pairs(pairs.iter().copied()).expect("a test names valid labels");
        Self {
            labels,
            ..Self::default()
        }
    }

    /// Appends a float sample.
    #[must_use]
    pub fn with_float(mut self, timestamp: i64, value: f64) -> Self {
        self.samples.push((timestamp, value, 0));
        self
    }

    /// Appends a histogram sample.
    #[must_use]
    pub fn with_histogram(mut self, timestamp: i64, histogram: Histogram) -> Self {
        self.histograms.push((timestamp, Arc::new(histogram), 0));
        self
    }

    /// Appends an exemplar.
    #[must_use]
    pub fn with_exemplar(mut self, timestamp: i64, value: f64, labels: &[(&str, &str)]) -> Self {
        let labels = Labels::from_pairs(labels.iter().copied()).expect("a test names valid labels");
        self.exemplars.push(Exemplar {
            labels,
            value,
            timestamp,
        });
        self
    }
}

/// Converts all series of `source` into series for a remote write request.
///
/// # Errors
/// Fails if `source` cannot be read.
pub fn memory_source_to_remote_write_series(source: &MemorySource) -> Result<Vec<Series>> {
    let request = SelectRequest {
        tenant: TenantId::anonymous(),
        matchers: Vec::new(),
        range: TimeRange::ALL,
        budget: QueryBudget::unlimited(),
    };

    let mut iter = source.select(&request)?;
    let mut data = SeriesData::default();
    let mut all_series = Vec::new();
    while iter.next_series(&mut data)? {
        let mut series = Series {
            labels: data.labels.clone(),
            ..Series::default()
        };
        let mut histograms = data.histograms.iter().peekable();
        for (row, timestamp) in data.timestamps.iter().enumerate() {
            let start = data.starts.get(row).copied().unwrap_or(0);
            match histograms.next_if(|(histogram_row, _)| *histogram_row as usize == row) {
                Some((_, histogram)) => {
                    series
                        .histograms
                        .push((*timestamp, Arc::clone(histogram), start))
                }
                None => series.samples.push((*timestamp, data.values[row], start)),
            }
        }
        all_series.push(series);
    }
    Ok(all_series)
}

/// Writes protobuf fields.
#[derive(Clone, Debug, Default)]
pub struct ProtoWriter(pub Vec<u8>);

impl ProtoWriter {
    fn put_raw_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    /// Appends a varint as field `number`.
    pub fn put_varint(&mut self, number: u64, value: u64) -> &mut Self {
        self.put_raw_varint(number << 3);
        self.put_raw_varint(value);
        self
    }

    /// Appends a zigzag-encoded varint as field `number`.
    pub fn put_signed_varint(&mut self, number: u64, value: i64) -> &mut Self {
        self.put_varint(number, ((value << 1) ^ (value >> 63)) as u64)
    }

    /// Appends a double as field `number`.
    pub fn put_double(&mut self, number: u64, value: f64) -> &mut Self {
        self.put_raw_varint(number << 3 | 1);
        self.0.extend_from_slice(&value.to_bits().to_le_bytes());
        self
    }

    /// Appends bytes, a string or an embedded message as field `number`.
    pub fn put_bytes(&mut self, number: u64, bytes: &[u8]) -> &mut Self {
        self.put_raw_varint(number << 3 | 2);
        self.put_raw_varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends packed varints as field `number`.
    pub fn put_packed_varints(
        &mut self,
        number: u64,
        values: impl IntoIterator<Item = u64>,
    ) -> &mut Self {
        let mut inner = Self::default();
        values
            .into_iter()
            .for_each(|value| inner.put_raw_varint(value));
        self.put_bytes(number, &inner.0)
    }
}

/// The symbol table of a remote write 2.0 request. Symbol 0 is the empty string.
#[derive(Debug)]
struct Symbols {
    strings: Vec<String>,
    indexes: HashMap<String, u64>,
}

impl Symbols {
    fn intern_symbol(&mut self, text: &str) -> u64 {
        if let Some(index) = self.indexes.get(text) {
            return *index;
        }
        let index = self.strings.len() as u64;
        self.strings.push(text.to_owned());
        self.indexes.insert(text.to_owned(), index);
        index
    }

    fn label_refs(&mut self, labels: &Labels) -> Vec<u64> {
        let mut refs = Vec::new();
        for (name, value) in labels {
            refs.push(self.intern_symbol(name));
            refs.push(self.intern_symbol(value));
        }
        refs
    }
}

/// Encodes series as an uncompressed `io.prometheus.write.v2.Request`.
pub fn encode_remote_write_v2(all_series: &[Series]) -> Vec<u8> {
    let mut symbols = Symbols {
        strings: vec![String::new()],
        indexes: HashMap::from([(String::new(), 0)]),
    };
    let mut encoded_series = ProtoWriter::default();

    for series in all_series {
        let mut out = ProtoWriter::default();
        out.put_packed_varints(1, symbols.label_refs(&series.labels));
        for (timestamp, value, start) in &series.samples {
            let mut sample = ProtoWriter::default();
            sample
                .put_double(1, *value)
                .put_varint(2, *timestamp as u64);
            if *start != 0 {
                sample.put_varint(3, *start as u64);
            }
            out.put_bytes(2, &sample.0);
        }

        for (timestamp, histogram, start) in &series.histograms {
            out.put_bytes(3, &encode_histogram(histogram, *timestamp, *start).0);
        }

        for exemplar in &series.exemplars {
            let mut message = ProtoWriter::default();
            message.put_packed_varints(1, symbols.label_refs(&exemplar.labels));
            message
                .put_double(2, exemplar.value)
                .put_varint(3, exemplar.timestamp as u64);
            out.put_bytes(4, &message.0);
        }

        if let Some((kind, help, unit)) = &series.metadata {
            let help = symbols.intern_symbol(help);
            let unit = symbols.intern_symbol(unit);
            out.put_bytes(
                5,
                &ProtoWriter::default()
                    .put_varint(1, *kind as u64)
                    .put_varint(3, help)
                    .put_varint(4, unit)
                    .0,
            );
        }
        encoded_series.put_bytes(5, &out.0);
    }

    let mut request = ProtoWriter::default();
    for symbol in &symbols.strings {
        request.put_bytes(4, symbol.as_bytes());
    }
    request.0.extend_from_slice(&encoded_series.0);
    request.0
}

/// Encodes series as an uncompressed `prometheus.WriteRequest`.
pub fn encode_remote_write_v1(all_series: &[Series]) -> Vec<u8> {
    let put_labels = |out: &mut ProtoWriter, put_labels: &Labels| {
        for (name, value) in put_labels {
            out.put_bytes(
                1,
                &ProtoWriter::default()
                    .put_bytes(1, name.as_bytes())
                    .put_bytes(2, value.as_bytes())
                    .0,
            );
        }
    };

    let mut request = ProtoWriter::default();
    for series in all_series {
        let mut out = ProtoWriter::default();
        put_labels(&mut out, &series.labels);
        for (timestamp, value, _) in &series.samples {
            out.put_bytes(
                2,
                &ProtoWriter::default()
                    .put_double(1, *value)
                    .put_varint(2, *timestamp as u64)
                    .0,
            );
        }

        for exemplar in &series.exemplars {
            let mut message = ProtoWriter::default();
            put_labels(&mut message, &exemplar.labels);
            message
                .put_double(2, exemplar.value)
                .put_varint(3, exemplar.timestamp as u64);
            out.put_bytes(3, &message.0);
        }

        for (timestamp, histogram, _) in &series.histograms {
            out.put_bytes(4, &encode_histogram(histogram, *timestamp, 0).0);
        }
        request.put_bytes(1, &out.0);
    }
    request.0
}

/// Encodes a histogram message, whose field numbers are the same in remote write 1.0 and 2.0.
pub fn encode_histogram(h: &Histogram, timestamp: i64, start: i64) -> ProtoWriter {
    let mut out = ProtoWriter::default();
    if h.integer {
        out.put_varint(1, h.count as u64)
            .put_varint(6, h.zero_count as u64);
    } else {
        out.put_double(2, h.count).put_double(7, h.zero_count);
    }
    out.put_double(3, h.sum)
        .put_signed_varint(4, i64::from(h.schema))
        .put_double(5, h.zero_threshold);

    for (spans_field, spans, buckets) in [
        (8, &h.negative_spans, &h.negative_buckets),
        (11, &h.positive_spans, &h.positive_buckets),
    ] {
        for Span { offset, length } in spans {
            let mut span = ProtoWriter::default();
            span.put_signed_varint(1, i64::from(*offset))
                .put_varint(2, u64::from(*length));
            out.put_bytes(spans_field, &span.0);
        }

        if h.integer {
            let mut last = 0;
            let deltas = buckets.iter().map(|count| {
                let delta = *count as i64 - std::mem::replace(&mut last, *count as i64);
                ((delta << 1) ^ (delta >> 63)) as u64
            });
            out.put_packed_varints(spans_field + 1, deltas.collect::<Vec<_>>());
        } else {
            let counts: Vec<u8> = buckets
                .iter()
                .flat_map(|count| count.to_bits().to_le_bytes())
                .collect();
            out.put_bytes(spans_field + 2, &counts);
        }
    }

    out.put_varint(14, h.reset_hint as u64)
        .put_varint(15, timestamp as u64);
    if let Some(bounds) = &h.custom_values {
        let bytes: Vec<u8> = bounds
            .iter()
            .flat_map(|bound| bound.to_bits().to_le_bytes())
            .collect();
        out.put_bytes(16, &bytes);
    }
    if start != 0 {
        out.put_varint(17, start as u64);
    }
    out
}

/// A version of the remote write protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Remote write 1.0.
    V1,
    /// Remote write 2.0.
    V2,
}

impl Version {
    /// Returns the values of the `Content-Type` and `X-Prometheus-Remote-Write-Version` headers.
    pub fn header_values(self) -> (&'static str, &'static str) {
        match self {
            Self::V1 => ("application/x-protobuf", "0.1.0"),
            Self::V2 => (
                "application/x-protobuf;proto=io.prometheus.write.v2.Request",
                "2.0.0",
            ),
        }
    }
}

/// The response to a write request.
#[derive(Clone, Debug)]
pub struct WriteResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The response body, without trailing whitespace.
    pub text: String,
    /// The numbers of samples, histograms and exemplars that the response headers report as
    /// written.
    pub written: Option<[u64; 3]>,
}

/// Compresses `body` and sends it as a write request, for `tenant` if one is set.
pub fn send_write_request(
    client: &mut Client,
    version: Version,
    tenant: Option<&str>,
    body: &[u8],
) -> Result<WriteResponse> {
    let compressed = snap::raw::Encoder::new()
        .compress_vec(body)
        .context("compressing")?;
    let (content_type, version_header) = version.header_values();
    let mut headers = vec![
        ("Content-Type", content_type),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", version_header),
    ];
    headers.extend(tenant.map(|tenant| ("X-Scope-OrgID", tenant)));

    let response = client.send_request("POST", "/api/v1/write", &headers, &compressed)?;
    let count = |kind: &str| {
        let name = format!("x-prometheus-remote-write-{kind}-written");
        response.header(&name).and_then(|value| value.parse().ok())
    };
    let written = match (count("samples"), count("histograms"), count("exemplars")) {
        (Some(samples), Some(histograms), Some(exemplars)) => {
            Some([samples, histograms, exemplars])
        }
        _ => None,
    };

    Ok(WriteResponse {
        status: response.status,
        text: String::from_utf8_lossy(&response.body)
            .trim_end()
            .to_owned(),
        written,
    })
}

//! Encodes remote write requests for senders. Samples are appended one at a time to a single
//! buffer.

use std::collections::{BTreeMap, HashMap};

use model::varint::read_varint;
use model::{Exemplar, Histogram, Labels, METRIC_NAME, MetricMetadata, Sample};

use crate::remote_read::write_histogram_fields;
use crate::wire::WireReader;
use crate::wire_write::WireWriter;

/// The version of the remote write protocol that a sender uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// Remote write 1.0, whose message is `prometheus.WriteRequest`.
    #[default]
    V1,
    /// Remote write 2.0, whose message is `io.prometheus.write.v2.Request`.
    V2,
}

impl Version {
    /// Returns the name of the protobuf message, as used in configuration files.
    pub fn protobuf_message_name(self) -> &'static str {
        match self {
            Self::V1 => "prometheus.WriteRequest",
            Self::V2 => "io.prometheus.write.v2.Request",
        }
    }

    /// Returns the `Content-Type` of a remote write request in this version.
    pub fn content_type(self) -> &'static str {
        match self {
            // Remote write 1.0 specifies a content type without the `proto` parameter.
            Self::V1 => "application/x-protobuf",
            Self::V2 => "application/x-protobuf;proto=io.prometheus.write.v2.Request",
        }
    }

    /// Returns the value of the `X-Prometheus-Remote-Write-Version` header.
    pub fn version_header_value(self) -> &'static str {
        match self {
            Self::V1 => "0.1.0",
            Self::V2 => "2.0.0",
        }
    }
}

/// Encodes a native histogram with its timestamp. The encoding is the same in both protocol
/// versions.
pub fn encode_histogram(timestamp: i64, histogram: &Histogram) -> Vec<u8> {
    let mut writer = WireWriter::default();
    write_histogram_fields(&mut writer, timestamp, histogram);
    writer.out
}

/// Decodes the output of [`encode_histogram`]. Returns `None` if it is corrupt.
pub fn decode_histogram(encoded: &[u8]) -> Option<Histogram> {
    super::histogram::decode_native_histogram_protobuf(WireReader::new(encoded, "histogram"))
        .ok()
        .map(|(histogram, ..)| histogram)
}

/// The position of a `TimeSeries` in a request that is being built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesPosition(usize);

/// Builds a remote write request incrementally.
#[derive(Debug, Default)]
pub struct RequestBuilder {
    version: Version,
    series: WireWriter,
    /// The index of each string in the symbol table of a remote write 2.0 request. The empty string
    /// has index 0.
    symbols: HashMap<Box<str>, u32>,
    symbol_table: WireWriter,
    /// A reusable buffer for the label references of a series.
    refs: Vec<u64>,
    /// The encoded exemplars that join a `TimeSeries` when the request is finished.
    exemplars: BTreeMap<SeriesPosition, WireWriter>,
}

impl RequestBuilder {
    /// Creates a builder for an empty remote write request of `version`.
    pub fn new(version: Version) -> Self {
        let mut builder = Self {
            version,
            ..Self::default()
        };
        if version == Version::V2 {
            // Remote write 2.0 requires the first symbol to be the empty string.
            builder.symbol_table.write_bytes(4, b"");
        }
        builder
    }

    /// Returns whether the request has no samples, histograms, exemplars or metadata yet.
    pub fn is_empty(&self) -> bool {
        self.series.out.is_empty()
    }

    /// Adds a float sample. `start` is its start timestamp (0 if unknown), and `metadata` belongs
    /// to the series' family.
    pub fn add_sample(
        &mut self,
        labels: &Labels,
        sample: Sample,
        start: i64,
        metadata: Option<&MetricMetadata>,
    ) -> SeriesPosition {
        let is_v2 = self.version == Version::V2;
        self.add_series(labels, metadata, |series| {
            series.write_message(2, |out| {
                out.write_double_always(1, sample.value);
                out.write_uint_always(2, sample.timestamp as u64);
                if is_v2 {
                    out.write_uint(3, start as u64);
                }
            });
        })
    }

    /// Adds a native histogram that was encoded with [`encode_histogram`].
    pub fn add_histogram(
        &mut self,
        labels: &Labels,
        encoded: &[u8],
        start: i64,
        metadata: Option<&MetricMetadata>,
    ) -> SeriesPosition {
        let is_v2 = self.version == Version::V2;
        self.add_series(labels, metadata, |series| {
            series.write_message(if is_v2 { 3 } else { 4 }, |out| {
                out.out.extend_from_slice(encoded);
                if is_v2 {
                    out.write_uint(17, start as u64);
                }
            });
        })
    }

    /// Adds `exemplar` to the `TimeSeries` at `position`, which this request must have returned.
    pub fn attach_exemplar(&mut self, position: SeriesPosition, exemplar: &Exemplar) {
        let refs = (self.version == Version::V2).then(|| self.intern_labels(&exemplar.labels));
        write_exemplar(self.exemplars.entry(position).or_default(), exemplar, refs);
    }

    /// Adds `exemplar` to a 1.0 request, in a `TimeSeries` without samples. 2.0 forbids those.
    pub fn add_exemplar_alone(&mut self, labels: &Labels, exemplar: &Exemplar) {
        debug_assert_eq!(self.version, Version::V1);
        self.add_series(labels, None, |series| {
            write_exemplar(series, exemplar, None)
        });
    }

    /// Adds the metadata of a family to a 1.0 request. In 2.0, metadata is attached to each series
    /// instead.
    pub fn add_metadata(&mut self, metadata: &MetricMetadata) {
        self.series.write_message(3, |out| {
            out.write_uint(1, metadata.kind as u64);
            out.write_bytes(2, metadata.family.as_bytes());
            out.write_bytes(4, metadata.help.as_bytes());
            out.write_bytes(5, metadata.unit.as_bytes());
        });
    }

    /// Returns the uncompressed request and resets the builder.
    pub fn take_encoded_request(&mut self) -> Vec<u8> {
        let finished = std::mem::replace(self, Self::new(self.version));
        let (mut request, series) = (finished.symbol_table, finished.series.out);
        let mut copied = 0;
        for (SeriesPosition(at), exemplars) in finished.exemplars {
            // The position is that of a one-byte tag, which the length of the message follows.
            let Ok((len, len_bytes)) = read_varint(&series[at + 1..]) else {
                continue;
            };
            let content = &series[at + 1 + len_bytes..][..len as usize];
            request.out.extend_from_slice(&series[copied..=at]);
            request.write_varint(len + exemplars.out.len() as u64);
            request.out.extend_from_slice(content);
            request.out.extend_from_slice(&exemplars.out);
            copied = at + 1 + len_bytes + content.len();
        }
        request.out.extend_from_slice(&series[copied..]);
        request.out
    }

    /// Appends a `TimeSeries` message. `write` adds the fields that follow the labels.
    fn add_series(
        &mut self,
        labels: &Labels,
        metadata: Option<&MetricMetadata>,
        write: impl FnOnce(&mut WireWriter),
    ) -> SeriesPosition {
        let position = SeriesPosition(self.series.out.len());
        if self.version == Version::V1 {
            self.series.write_message(1, |series| {
                write_labels(series, labels);
                write(series);
            });
            return position;
        }

        let refs = self.intern_labels(labels);
        let metadata = metadata.map(|metadata| {
            (
                metadata.kind,
                self.intern_symbol(&metadata.help),
                self.intern_symbol(&metadata.unit),
            )
        });
        self.series.write_message(5, |series| {
            series.write_packed_varints(1, refs.iter().copied());
            write(series);
            if let Some((kind, help, unit)) = metadata {
                series.write_message(5, |out| {
                    out.write_uint(1, kind as u64);
                    out.write_uint(3, help);
                    out.write_uint(4, unit);
                });
            }
        });
        self.refs = refs;
        position
    }

    fn intern_labels(&mut self, labels: &Labels) -> Vec<u64> {
        let mut refs = std::mem::take(&mut self.refs);
        refs.clear();
        for (name, value) in labels {
            refs.push(self.intern_symbol(name));
            refs.push(self.intern_symbol(value));
        }
        refs
    }

    fn intern_symbol(&mut self, text: &str) -> u64 {
        if text.is_empty() {
            return 0;
        }
        if let Some(number) = self.symbols.get(text) {
            return u64::from(*number);
        }
        let number = self.symbols.len() as u32 + 1;
        self.symbols.insert(text.into(), number);
        self.symbol_table.write_bytes(4, text.as_bytes());
        u64::from(number)
    }
}

/// Writes an exemplar of a `TimeSeries`: in 2.0 if it has `label_refs`, and else in 1.0.
fn write_exemplar(series: &mut WireWriter, exemplar: &Exemplar, label_refs: Option<Vec<u64>>) {
    series.write_message(if label_refs.is_some() { 4 } else { 3 }, |out| {
        match label_refs {
            Some(refs) => out.write_packed_varints(1, refs),
            None => write_labels(out, &exemplar.labels),
        }
        out.write_double(2, exemplar.value);
        out.write_uint(3, exemplar.timestamp as u64);
    });
}

fn write_labels(writer: &mut WireWriter, labels: &Labels) {
    for (name, value) in labels {
        writer.write_message(1, |out| {
            out.write_bytes(1, name.as_bytes());
            out.write_bytes(2, value.as_bytes());
        });
    }
}

/// Looks up the metadata for a series with `find`, first by its metric name and then by the name
/// without a known suffix.
pub fn find_metric_family_metadata<'a>(
    labels: &Labels,
    find: impl Fn(&str) -> Option<&'a MetricMetadata>,
) -> Option<&'a MetricMetadata> {
    let name = labels.get(METRIC_NAME)?;
    let suffixes = [
        "", "_bucket", "_sum", "_count", "_total", "_info", "_created",
    ];
    suffixes
        .iter()
        .find_map(|suffix| find(name.strip_suffix(suffix)?))
}

#[cfg(test)]
mod tests {
    use model::histogram::Span;
    use model::seam::WriteBatch;
    use model::{LabelsBuilder, MetricKind, TenantId};

    use super::*;
    use crate::RequestLimits;
    use crate::remote_write::{decode_remote_write_v1, decode_remote_write_v2};

    fn series_labels_at_index(batch: &WriteBatch, index: usize) -> Labels {
        batch
            .series_labels(&batch.series[index], &mut LabelsBuilder::new())
            .unwrap()
    }

    /// Checks that a request of `version` decodes to the data that was added to it.
    #[track_caller]
    fn assert_remote_write_request_round_trips(version: Version) {
        let labels =
            Labels::from_pairs([("__name__", "rpc_sum"), ("job", "a"), ("z", "ä")]).unwrap();
        let series = labels.clone();
        let metadata = MetricMetadata {
            family: "rpc".into(),
            kind: MetricKind::Histogram,
            help: "Calls.".into(),
            unit: "s".into(),
        };
        let native = Histogram {
            integer: true,
            count: 5.0,
            sum: 2.5,
            schema: 1,
            positive_spans: vec![Span {
                offset: 2,
                length: 2,
            }],
            positive_buckets: vec![2.0, 3.0],
            ..Histogram::default()
        };
        let exemplar = Exemplar {
            labels: Labels::from_pairs([("trace", "1")]).unwrap(),
            value: 0.5,
            timestamp: 7,
        };

        let mut builder = RequestBuilder::new(version);
        assert!(builder.is_empty());
        for value in [0.0, f64::from_bits(model::STALE_NAN_BITS)] {
            builder.add_sample(
                &series,
                Sample {
                    timestamp: 1_700_000_000_000,
                    value,
                },
                9,
                Some(&metadata),
            );
        }
        let position =
            builder.add_histogram(&series, &encode_histogram(8, &native), 6, Some(&metadata));
        builder.add_histogram(&series, &encode_histogram(9, &native), 6, Some(&metadata));
        builder.attach_exemplar(position, &exemplar);

        let tenant = TenantId::anonymous();
        let batch = match version {
            Version::V1 => {
                builder.add_metadata(&metadata);
                decode_remote_write_v1(builder.take_encoded_request(), tenant).unwrap()
            }
            Version::V2 => {
                let decoded = decode_remote_write_v2(
                    &builder.take_encoded_request(),
                    tenant,
                    &RequestLimits::default(),
                    false,
                )
                .unwrap();
                assert_eq!(
                    (
                        &decoded.batch.starts[..],
                        &decoded.batch.histogram_starts[..]
                    ),
                    (&[9, 9][..], &[6, 6][..])
                );
                decoded.batch
            }
        };

        assert_eq!(batch.series.len(), 4);
        assert!((0..4).all(|at| series_labels_at_index(&batch, at) == labels));
        assert_eq!(batch.samples[1].value.to_bits(), model::STALE_NAN_BITS);
        assert!(
            batch.histograms[0].0 == 8 && batch.histograms[0].1.is_bitwise_equal(&native),
            "{version:?}"
        );
        assert_eq!(batch.exemplars, [exemplar]);
        assert_eq!(batch.series[2].exemplars, 0..1);
        assert_eq!(batch.metadata, [metadata]);
        assert!(builder.is_empty());
    }

    #[test]
    fn remote_write_v1_and_v2_requests_round_trip() {
        assert_remote_write_request_round_trips(Version::V1);
        assert_remote_write_request_round_trips(Version::V2);
    }

    #[test]
    fn metadata_is_found_by_the_name_of_the_family() {
        let metadata = |family: &str, kind| MetricMetadata {
            family: family.into(),
            kind,
            ..MetricMetadata::default()
        };
        let families = [
            metadata("a", MetricKind::Histogram),
            metadata("b_total", MetricKind::Counter),
        ];
        let find = |name: &str| {
            let labels = Labels::from_pairs([(METRIC_NAME, name)]).unwrap();
            find_metric_family_metadata(&labels, |family| {
                families.iter().find(|entry| entry.family == family)
            })
            .map(|m| &*m.family)
        };
        assert_eq!(find("a_bucket"), Some("a"));
        assert_eq!(find("b_total"), Some("b_total"));
        assert_eq!(find("c_total"), None);
    }
}

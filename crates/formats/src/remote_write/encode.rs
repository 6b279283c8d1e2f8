//! Requests of remote write, as a sender puts them together: sample by sample into one buffer, from series that are encoded
//! once.

use std::collections::HashMap;

use model::{Exemplar, Histogram, Labels, METRIC_NAME, MetricMetadata, Sample};

use crate::remote_read::put_histogram;
use crate::wire::Wire;
use crate::wire_write::WireWriter;

/// The version of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// `prometheus.WriteRequest`.
    #[default]
    V1,
    /// `io.prometheus.write.v2.Request`.
    V2,
}

impl Version {
    /// The name of the message, as configurations have it.
    pub fn message(self) -> &'static str {
        match self {
            Self::V1 => "prometheus.WriteRequest",
            Self::V2 => "io.prometheus.write.v2.Request",
        }
    }

    /// `Content-Type` of a request.
    pub fn content_type(self) -> &'static str {
        match self {
            // As the specification of 1.0 has it: without the message's name.
            Self::V1 => "application/x-protobuf",
            Self::V2 => "application/x-protobuf;proto=io.prometheus.write.v2.Request",
        }
    }

    /// `X-Prometheus-Remote-Write-Version` of a request.
    pub fn number(self) -> &'static str {
        match self {
            Self::V1 => "0.1.0",
            Self::V2 => "2.0.0",
        }
    }
}

/// A native histogram with its timestamp, as both versions code it.
pub fn histogram(timestamp: i64, histogram: &Histogram) -> Vec<u8> {
    let mut writer = WireWriter::default();
    put_histogram(&mut writer, timestamp, histogram);
    writer.out
}

/// Reads back what [`histogram`] gave; `None` when it is damaged.
pub fn read_histogram(encoded: &[u8]) -> Option<Histogram> {
    super::histogram::decode(Wire::new(encoded, "histogram")).ok().map(|(histogram, ..)| histogram)
}

/// A series, ready to be put into requests of one version.
#[derive(Clone, Debug)]
pub struct SentSeries {
    labels: Labels,
    /// The label fields of 1.0; empty for 2.0, where a request has its own numbers for texts.
    fields: Box<[u8]>,
}

impl SentSeries {
    /// The series with `labels`, for requests of `version`.
    pub fn new(labels: Labels, version: Version) -> Self {
        let mut writer = WireWriter::default();
        if version == Version::V1 {
            put_labels(&mut writer, &labels);
        }
        Self { labels, fields: writer.out.into() }
    }

    /// Its labels.
    pub fn labels(&self) -> &Labels {
        &self.labels
    }
}

/// A request that is being put together.
#[derive(Debug, Default)]
pub struct RequestBuilder {
    version: Version,
    series: WireWriter,
    /// The number of each text of a 2.0 request; the empty text is 0.
    symbols: HashMap<Box<str>, u32>,
    texts: WireWriter,
    /// Scratch for the references of a series.
    refs: Vec<u64>,
}

impl RequestBuilder {
    /// An empty request.
    pub fn new(version: Version) -> Self {
        let mut builder = Self { version, ..Self::default() };
        if version == Version::V2 {
            // The first symbol must be the empty text.
            builder.texts.bytes(4, b"");
        }
        builder
    }

    /// Whether nothing was put in.
    pub fn is_empty(&self) -> bool {
        self.series.out.is_empty()
    }

    /// Adds a float; `start` is its start timestamp, 0 = not known. `about` is known of the series' family.
    pub fn sample(&mut self, of: &SentSeries, sample: Sample, start: i64, about: Option<&MetricMetadata>) {
        let is_v2 = self.version == Version::V2;
        self.series(of, about, |series| {
            series.message(2, |out| {
                out.double_always(1, sample.value);
                out.number_always(2, sample.timestamp as u64);
                if is_v2 {
                    out.number(3, start as u64);
                }
            });
        });
    }

    /// Adds a native histogram that [`histogram`] has encoded.
    pub fn histogram(&mut self, of: &SentSeries, encoded: &[u8], start: i64, about: Option<&MetricMetadata>) {
        let is_v2 = self.version == Version::V2;
        self.series(of, about, |series| {
            series.message(if is_v2 { 3 } else { 4 }, |out| {
                out.out.extend_from_slice(encoded);
                if is_v2 {
                    out.number(17, start as u64);
                }
            });
        });
    }

    /// Adds an exemplar.
    pub fn exemplar(&mut self, of: &SentSeries, exemplar: &Exemplar, about: Option<&MetricMetadata>) {
        let refs = match self.version {
            Version::V1 => Vec::new(),
            Version::V2 => self.references(&exemplar.labels),
        };
        let is_v2 = self.version == Version::V2;
        self.series(of, about, |series| {
            series.message(if is_v2 { 4 } else { 3 }, |out| {
                if is_v2 {
                    out.packed(1, refs);
                } else {
                    put_labels(out, &exemplar.labels);
                }
                out.double(2, exemplar.value);
                out.number(3, exemplar.timestamp as u64);
            });
        });
    }

    /// Adds metadata of a family to a request of 1.0; those of 2.0 have it at their series.
    pub fn metadata(&mut self, metadata: &MetricMetadata) {
        self.series.message(3, |out| {
            out.number(1, metadata.kind as u64);
            out.bytes(2, metadata.family.as_bytes());
            out.bytes(4, metadata.help.as_bytes());
            out.bytes(5, metadata.unit.as_bytes());
        });
    }

    /// The request, before compression. The builder is empty again.
    pub fn take(&mut self) -> Vec<u8> {
        let done = std::mem::replace(self, Self::new(self.version));
        let mut out = done.texts.out;
        out.extend_from_slice(&done.series.out);
        out
    }

    /// A `TimeSeries` with what `write` puts behind the labels.
    fn series(
        &mut self,
        of: &SentSeries,
        about: Option<&MetricMetadata>,
        write: impl FnOnce(&mut WireWriter),
    ) {
        if self.version == Version::V1 {
            self.series.message(1, |series| {
                series.out.extend_from_slice(&of.fields);
                write(series);
            });
            return;
        }
        let refs = self.references(&of.labels);
        let about = about.map(|about| (about.kind, self.symbol(&about.help), self.symbol(&about.unit)));
        self.series.message(5, |series| {
            series.packed(1, refs.iter().copied());
            write(series);
            if let Some((kind, help, unit)) = about {
                series.message(5, |out| {
                    out.number(1, kind as u64);
                    out.number(3, help);
                    out.number(4, unit);
                });
            }
        });
        self.refs = refs;
    }

    fn references(&mut self, labels: &Labels) -> Vec<u64> {
        let mut refs = std::mem::take(&mut self.refs);
        refs.clear();
        for (name, value) in labels {
            refs.push(self.symbol(name));
            refs.push(self.symbol(value));
        }
        refs
    }

    fn symbol(&mut self, text: &str) -> u64 {
        if text.is_empty() {
            return 0;
        }
        if let Some(number) = self.symbols.get(text) {
            return u64::from(*number);
        }
        let number = self.symbols.len() as u32 + 1;
        self.symbols.insert(text.into(), number);
        self.texts.bytes(4, text.as_bytes());
        u64::from(number)
    }
}

fn put_labels(writer: &mut WireWriter, labels: &Labels) {
    for (name, value) in labels {
        writer.message(1, |out| {
            out.bytes(1, name.as_bytes());
            out.bytes(2, value.as_bytes());
        });
    }
}

/// What `find` knows of the family of the series with `labels`: under its name, or under that without a suffix.
pub fn metadata_of<'a>(
    labels: &Labels,
    find: impl Fn(&str) -> Option<&'a MetricMetadata>,
) -> Option<&'a MetricMetadata> {
    let name = labels.get(METRIC_NAME)?;
    let suffixes = ["", "_bucket", "_sum", "_count", "_total", "_info", "_created"];
    suffixes.iter().find_map(|suffix| find(name.strip_suffix(suffix)?))
}

#[cfg(test)]
mod tests {
    use model::histogram::Span;
    use model::seam::WriteBatch;
    use model::{LabelsBuilder, MetricKind, TenantId};

    use super::*;
    use crate::RequestLimits;
    use crate::remote_write::{decode_v1, decode_v2};

    fn labels(batch: &WriteBatch, at: usize) -> Labels {
        batch.labels(&batch.series[at], &mut LabelsBuilder::new()).unwrap()
    }

    /// What a receiver reads is what was put in, in both versions.
    #[track_caller]
    fn check(version: Version) {
        let up = Labels::from_pairs([("__name__", "rpc_sum"), ("job", "a"), ("z", "ä")]).unwrap();
        let series = SentSeries::new(up.clone(), version);
        let about = MetricMetadata {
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
            positive_spans: vec![Span { offset: 2, length: 2 }],
            positive_buckets: vec![2.0, 3.0],
            ..Histogram::default()
        };
        let exemplar =
            Exemplar { labels: Labels::from_pairs([("trace", "1")]).unwrap(), value: 0.5, timestamp: 7 };
        let mut builder = RequestBuilder::new(version);
        assert!(builder.is_empty());
        for value in [0.0, f64::from_bits(model::STALE_NAN_BITS)] {
            builder.sample(&series, Sample { timestamp: 1_700_000_000_000, value }, 9, Some(&about));
        }
        builder.histogram(&series, &histogram(8, &native), 6, Some(&about));
        builder.exemplar(&series, &exemplar, None);
        let tenant = TenantId::anonymous();
        let batch = match version {
            Version::V1 => {
                builder.metadata(&about);
                decode_v1(builder.take(), tenant).unwrap()
            }
            Version::V2 => {
                let decoded = decode_v2(&builder.take(), tenant, &RequestLimits::default(), false).unwrap();
                assert_eq!(
                    (&decoded.batch.starts[..], &decoded.batch.histogram_starts[..]),
                    (&[9, 9][..], &[6][..])
                );
                decoded.batch
            }
        };
        assert_eq!(batch.series.len(), 4);
        assert!((0..4).all(|at| labels(&batch, at) == up));
        assert_eq!(batch.samples[1].value.to_bits(), model::STALE_NAN_BITS);
        assert!(batch.histograms[0].0 == 8 && batch.histograms[0].1.same_bits(&native), "{version:?}");
        assert_eq!(batch.exemplars, [exemplar]);
        assert_eq!(batch.metadata, [about]);
        assert!(builder.is_empty());
    }

    #[test]
    fn requests_are_read_as_they_were_written() {
        check(Version::V1);
        check(Version::V2);
    }

    #[test]
    fn metadata_is_found_by_the_name_of_the_family() {
        let known =
            |family: &str, kind| MetricMetadata { family: family.into(), kind, ..MetricMetadata::default() };
        let all = [known("a", MetricKind::Histogram), known("b_total", MetricKind::Counter)];
        let find = |name: &str| {
            let labels = Labels::from_pairs([(METRIC_NAME, name)]).unwrap();
            metadata_of(&labels, |family| all.iter().find(|known| known.family == family)).map(|m| &*m.family)
        };
        assert_eq!(find("a_bucket"), Some("a"));
        assert_eq!(find("b_total"), Some("b_total"));
        assert_eq!(find("c_total"), None);
    }
}

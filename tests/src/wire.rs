//! Builds compressed request bodies for remote write 1.0 and remote read, as a third-party client
//! would send them.

use super::remote_write::{ProtoWriter, Series, encode_remote_write_v1};

/// A builder for a remote write 1.0 request.
#[derive(Debug, Default)]
pub struct WriteRequest(Vec<u8>);

impl WriteRequest {
    /// Adds a series with samples of (timestamp in ms, value). If `exemplar` is set, each sample
    /// gets an exemplar with those labels.
    pub fn with_series(
        mut self,
        pairs: &[(&str, &str)],
        samples: &[(i64, f64)],
        exemplar: Option<&[(&str, &str)]>,
    ) -> Self {
        let mut series = Series::from_labels(pairs);
        for (timestamp, value) in samples {
            series = series.with_float(*timestamp, *value);
            if let Some(labels) = exemplar {
                series = series.with_exemplar(*timestamp, *value, labels);
            }
        }
        self.0.extend(encode_remote_write_v1(&[series]));
        self
    }

    /// Adds gauge metadata with the text `help` for the metric family `family`.
    pub fn with_metadata(mut self, family: &str, help: &str) -> Self {
        let mut entry = ProtoWriter::default();
        entry
            .put_varint(1, 2)
            .put_bytes(2, family.as_bytes())
            .put_bytes(4, help.as_bytes());
        let mut request = ProtoWriter(self.0);
        request.put_bytes(3, &entry.0);
        self.0 = request.0;
        self
    }

    /// Returns the request body as a snappy block.
    pub fn compressed_body(&self) -> Vec<u8> {
        compress_snappy(&self.0)
    }
}

/// Returns the body of a remote read request for the series whose label `name` matches the regular
/// expression `value`.
pub fn encode_read_request(
    start: i64,
    end: i64,
    name: &str,
    value: &str,
    streamed: bool,
) -> Vec<u8> {
    let mut matcher = ProtoWriter::default();
    matcher
        .put_varint(1, 2)
        .put_bytes(2, name.as_bytes())
        .put_bytes(3, value.as_bytes());
    let mut query = ProtoWriter::default();
    query
        .put_varint(1, start as u64)
        .put_varint(2, end as u64)
        .put_bytes(3, &matcher.0);
    let mut request = ProtoWriter::default();
    request.put_bytes(1, &query.0);
    if streamed {
        request.put_varint(2, 1);
    }
    compress_snappy(&request.0)
}

/// Compresses `bytes` into a snappy block. Panics on more than 4 GiB.
pub fn compress_snappy(bytes: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new()
        .compress_vec(bytes)
        .expect("a block of less than 4 GiB")
}

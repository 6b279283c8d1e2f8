//! Size limits of a write request. Only bytes count, both of the body and of its decoded form, since symbols,
//! shared attributes and empty messages let a small body expand greatly.

use model::{Exemplar, Histogram, MetricMetadata};

use crate::DecodeError;

/// The size limit of one write request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Bytes of its body, before and after decompression.
    pub max_bytes: usize,
}

impl RequestLimits {
    /// How many times as large as [`Self::max_bytes`] a decoded request may be.
    pub const EXPANSION: usize = 8;

    /// Bytes of a decoded request, with all labels written out; no more than offsets of 32 bits reach.
    pub fn decoded_bytes(&self) -> usize {
        self.max_bytes.saturating_mul(Self::EXPANSION).min(i32::MAX as usize)
    }
}

impl Default for RequestLimits {
    /// 32 MiB.
    fn default() -> Self {
        Self { max_bytes: 32 << 20 }
    }
}

/// Counts the memory of a request while it is decoded.
#[derive(Debug)]
pub(crate) struct DecodedSize {
    pub(crate) bytes: usize,
    limit: usize,
}

impl DecodedSize {
    /// Of a series beside its labels, with what routing it takes.
    pub(crate) const SERIES: usize = 96;
    /// Of a float with its start timestamp.
    pub(crate) const SAMPLE: usize = 24;

    pub(crate) fn new(limits: &RequestLimits) -> Self {
        Self { bytes: 0, limit: limits.decoded_bytes() }
    }

    #[inline]
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.bytes += bytes;
        if self.bytes > self.limit { Err(DecodeError::Expansion { limit: self.limit }) } else { Ok(()) }
    }

    pub(crate) fn add_histogram(&mut self, histogram: &Histogram) -> Result<(), DecodeError> {
        let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
        let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
        let bounds = histogram.custom_values.as_ref().map_or(0, |bounds| bounds.len());
        self.add(Self::SAMPLE + size_of::<Histogram>() + 8 * (spans + buckets + bounds))
    }

    pub(crate) fn add_exemplar(&mut self, exemplar: &Exemplar) -> Result<(), DecodeError> {
        self.add(size_of::<Exemplar>() + exemplar.labels.as_bytes().len())
    }

    pub(crate) fn add_metadata(&mut self, item: &MetricMetadata) -> Result<(), DecodeError> {
        self.add(size_of::<MetricMetadata>() + item.family.len() + item.help.len() + item.unit.len())
    }
}

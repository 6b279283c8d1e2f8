//! Size limits of a write request. Only bytes count, both of the body and of its decoded form,
//! since symbols, shared attributes and empty messages let a small body expand greatly.

use model::{Exemplar, Histogram, MetricMetadata};

use crate::DecodeError;

/// The size limit of one write request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The maximum size of the body in bytes, both before and after decompression.
    pub max_bytes: usize,
    /// The most memory that the node can give one decoded request, in bytes.
    pub memory_bytes: usize,
}

impl RequestLimits {
    /// The maximum size of a decoded request, as a multiple of [`Self::max_bytes`].
    pub const MAX_EXPANSION: usize = 8;

    /// Creates the limits for a body of `max_bytes` on a node with enough memory.
    pub const fn for_body(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            memory_bytes: usize::MAX,
        }
    }

    /// Returns the maximum size in bytes of a decoded request with all labels expanded, capped to
    /// fit 32-bit offsets.
    pub fn max_decoded_bytes(&self) -> usize {
        self.max_bytes
            .saturating_mul(Self::MAX_EXPANSION)
            .min(self.memory_bytes)
            .min(i32::MAX as usize)
    }
}

impl Default for RequestLimits {
    /// Returns the default limit on the size of a request body, 32 MiB.
    fn default() -> Self {
        Self::for_body(32 << 20)
    }
}

/// Tracks the memory size of a request during decoding and enforces its limit.
#[derive(Debug)]
pub(crate) struct DecodedSize {
    pub(crate) bytes: usize,
    limit: usize,
}

impl DecodedSize {
    /// The estimated memory size of a decoded series in bytes, excluding its labels and including
    /// the overhead of routing it.
    pub(crate) const SERIES_BYTES: usize = 96;
    /// The size of a float sample with its start timestamp, in bytes.
    pub(crate) const SAMPLE_BYTES: usize = 24;

    pub(crate) fn new(limits: &RequestLimits) -> Self {
        Self {
            bytes: 0,
            limit: limits.max_decoded_bytes(),
        }
    }

    #[inline]
    pub(crate) fn count_decoded_bytes(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.bytes += bytes;
        if self.bytes > self.limit {
            Err(DecodeError::Expansion { limit: self.limit })
        } else {
            Ok(())
        }
    }

    pub(crate) fn add_histogram(&mut self, histogram: &Histogram) -> Result<(), DecodeError> {
        let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
        let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
        let bounds = histogram
            .custom_values
            .as_ref()
            .map_or(0, |bounds| bounds.len());
        self.count_decoded_bytes(
            Self::SAMPLE_BYTES + size_of::<Histogram>() + 8 * (spans + buckets + bounds),
        )
    }

    pub(crate) fn add_exemplar(&mut self, exemplar: &Exemplar) -> Result<(), DecodeError> {
        self.count_decoded_bytes(size_of::<Exemplar>() + exemplar.labels.as_bytes().len())
    }

    pub(crate) fn count_metadata_bytes(
        &mut self,
        item: &MetricMetadata,
    ) -> Result<(), DecodeError> {
        self.count_decoded_bytes(
            size_of::<MetricMetadata>() + item.family.len() + item.help.len() + item.unit.len(),
        )
    }
}

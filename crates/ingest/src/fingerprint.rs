//! Maps a decoder's key for a series (its label bytes, or a digest of its symbols) to a 128-bit
//! fingerprint: xxh3 with a per-process secret, so that clients cannot craft collisions. One series
//! can have several fingerprints.

use std::hash::{BuildHasher, Hasher, RandomState};

use model::TenantId;
use model::seam::DecodeLabels;
use xxhash_rust::xxh3::xxh3_128_with_secret;

const SECRET_BYTES: usize = 192;

/// Computes the fingerprints of series with a random secret.
pub(crate) struct Fingerprinter {
    secret: [u8; SECRET_BYTES],
}

/// The hash of the fingerprint inputs other than the label bytes: tenant, label decoder and
/// settings version. It is constant within a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FingerprintContext(u128);

impl Fingerprinter {
    pub(crate) fn new() -> Self {
        let mut secret = [0; SECRET_BYTES];
        for (index, chunk) in secret.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            // `RandomState` serves as the source of randomness: each instance has random keys.
            let mut hasher = RandomState::new().build_hasher();
            hasher.write_usize(index);
            chunk.copy_from_slice(&hasher.finish().to_le_bytes());
        }
        Self { secret }
    }

    /// Hashes the inputs of a series fingerprint that are the same for a whole write batch: the
    /// `tenant`, the label decoder `decode` and `settings_version`.
    pub(crate) fn hash_batch_wide_fingerprint_inputs(
        &self,
        tenant: &TenantId,
        decode: DecodeLabels,
        settings_version: u64,
    ) -> FingerprintContext {
        let mut bytes = Vec::with_capacity(32 + tenant.as_str().len());
        bytes.extend_from_slice(&(decode as usize).to_le_bytes());
        bytes.extend_from_slice(&settings_version.to_le_bytes());
        bytes.extend_from_slice(tenant.as_str().as_bytes());
        // Hash twice, because a series' fingerprint is this result XORed with the hash of its
        // labels. With a single hash, label bytes equal to `bytes` would cancel it out.
        let once = xxh3_128_with_secret(&bytes, &self.secret);
        FingerprintContext(xxh3_128_with_secret(&once.to_le_bytes(), &self.secret))
    }

    #[inline]
    pub(crate) fn compute_fingerprint(&self, context: FingerprintContext, labels: &[u8]) -> u128 {
        xxh3_128_with_secret(labels, &self.secret) ^ context.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::LabelError;
    use model::seam::decode_canonical_labels;

    fn failing_label_decoder(_: &[u8], _: &mut model::LabelsBuilder) -> Result<(), LabelError> {
        Err(LabelError::EmptyName)
    }

    #[test]
    fn series_fingerprint_depends_on_tenant_decoder_settings_labels_and_secret() {
        let fingerprinter = Fingerprinter::new();
        let tenant = |name| TenantId::new(name).unwrap();
        let base = fingerprinter.hash_batch_wide_fingerprint_inputs(
            &tenant("a"),
            decode_canonical_labels,
            0,
        );
        assert_eq!(
            base,
            fingerprinter.hash_batch_wide_fingerprint_inputs(
                &tenant("a"),
                decode_canonical_labels,
                0
            )
        );
        assert_ne!(
            base,
            fingerprinter.hash_batch_wide_fingerprint_inputs(
                &tenant("b"),
                decode_canonical_labels,
                0
            )
        );
        assert_ne!(
            base,
            fingerprinter.hash_batch_wide_fingerprint_inputs(
                &tenant("a"),
                decode_canonical_labels,
                1
            )
        );
        assert_ne!(
            base,
            fingerprinter.hash_batch_wide_fingerprint_inputs(
                &tenant("a"),
                failing_label_decoder,
                0
            )
        );
        assert_ne!(
            fingerprinter.compute_fingerprint(base, b"x"),
            fingerprinter.compute_fingerprint(base, b"y")
        );
        assert_ne!(
            fingerprinter.compute_fingerprint(base, b"x"),
            Fingerprinter::new().compute_fingerprint(base, b"x")
        );
    }
}

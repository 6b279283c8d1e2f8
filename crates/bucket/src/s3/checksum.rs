//! The checksums that `AWS_CHECKSUM_ALGORITHM` adds to uploads.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::destination::ChecksumAlgorithm;

/// The CRC-64/NVME polynomial in reversed bit order.
const CRC64_NVME_POLYNOMIAL: u64 = 0x9a6c_9329_ac4b_c9b5;

/// Returns the name and value of the checksum header for `body`.
pub(super) fn checksum_header(algorithm: ChecksumAlgorithm, body: &[u8]) -> (&'static str, String) {
    match algorithm {
        ChecksumAlgorithm::Sha256 => (
            "x-amz-checksum-sha256",
            BASE64_STANDARD.encode(http_client::auth::aws::sha256_digest(body)),
        ),
        ChecksumAlgorithm::Crc64Nvme => (
            "x-amz-checksum-crc64nvme",
            BASE64_STANDARD.encode(crc64_nvme(body).to_be_bytes()),
        ),
    }
}

fn crc64_nvme(bytes: &[u8]) -> u64 {
    let shift_bit = |crc: u64| (crc >> 1) ^ ((crc & 1) * CRC64_NVME_POLYNOMIAL);
    let table: [u64; 256] =
        std::array::from_fn(|byte| (0..8).fold(byte as u64, |crc, _| shift_bit(crc)));

    !bytes.iter().fold(u64::MAX, |crc, byte| {
        (crc >> 8) ^ table[usize::from(crc as u8 ^ byte)]
    })
}

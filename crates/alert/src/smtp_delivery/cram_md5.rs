//! HMAC-MD5 (RFC 2104) for SMTP's `CRAM-MD5`, which the TLS library does not provide.

use md5::{Digest as _, Md5};

const BLOCK_SIZE: usize = 64;

/// Returns the HMAC-MD5 of `text` with `key`, in hexadecimal.
pub(super) fn hmac_md5(key: &[u8], text: &[u8]) -> String {
    let mut block = [0; BLOCK_SIZE];
    if key.len() > BLOCK_SIZE {
        block[..16].copy_from_slice(&Md5::digest(key));
    } else {
        block[..key.len()].copy_from_slice(key);
    }
    let digest_with_pad =
        |pad: u8, rest: &[u8]| Md5::digest([&block.map(|byte| byte ^ pad), rest].concat());
    digest_with_pad(0x5c, &digest_with_pad(0x36, text))
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hmac_matches_the_rfc_test_vectors() {
        // The CRAM-MD5 example from RFC 2195.
        let challenge = b"<1896.697170952@postoffice.reston.mci.net>";
        assert_eq!(
            hmac_md5(b"tanstaaftanstaaf", challenge),
            "b913a602c7eda7a495b4e6e7334d3890"
        );
        // A test vector from RFC 2202, whose key is longer than an MD5 block.
        let text = b"Test Using Larger Than Block-Size Key - Hash Key First";
        assert_eq!(
            hmac_md5(&[0xaa; 80], text),
            "6b1ab7fe4bd7bf8f0b62e6ce61b9d0cd"
        );
    }
}

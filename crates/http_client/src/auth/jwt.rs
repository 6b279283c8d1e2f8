//! JSON Web Tokens signed with an RSA key (RFC 7515).

use aws_lc_rs::rand::{self, SystemRandom};
use aws_lc_rs::signature::{self, KeyPair as _, RsaEncoding, RsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::Value;

/// The grant type of RFC 7523.
pub const JWT_BEARER: &str = "urn:ietf:params:oauth:grant-type:jwt-bearer";

/// Signs `claims` with the first key in `pem`. `header` holds the fields besides `alg` and `typ`.
pub(super) fn sign_jwt(
    algorithm: &str,
    mut header: Value,
    claims: &Value,
    pem: &str,
) -> Result<String, String> {
    let encoding: &'static dyn RsaEncoding = match algorithm {
        "RS256" => &signature::RSA_PKCS1_SHA256,
        "RS384" => &signature::RSA_PKCS1_SHA384,
        "RS512" => &signature::RSA_PKCS1_SHA512,
        "PS256" => &signature::RSA_PSS_SHA256,
        other => return Err(format!("unknown signature algorithm {other:?}")),
    };

    let pair = parse_rsa_key_pair(pem)?;
    (header["alg"], header["typ"]) = (algorithm.into(), "JWT".into());
    let encoded = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let text = format!("{}.{}", encoded(&header), encoded(claims));
    let mut signature = vec![0; pair.public_modulus_len()];
    pair.sign(
        encoding,
        &SystemRandom::new(),
        text.as_bytes(),
        &mut signature,
    )
    .map_err(|_| "failed to sign with the private key")?;
    Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

fn parse_rsa_key_pair(pem: &str) -> Result<RsaKeyPair, String> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| "found no unencrypted PEM private key")?;
    let pair = match &key {
        PrivateKeyDer::Pkcs8(key) => RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()),
        key => RsaKeyPair::from_der(key.secret_der()),
    };
    pair.map_err(|error| format!("the private key is not an RSA key of 2048 bits or more: {error}"))
}

/// Returns the public part of the first key in `pem`, encoded as in a certificate.
pub(super) fn public_key_from_pem(pem: &str) -> Result<Vec<u8>, String> {
    Ok(parse_rsa_key_pair(pem)?.public_key().as_ref().to_vec())
}

/// Returns a random UUID, for the claim `jti`.
pub(super) fn random_uuid() -> Result<String, String> {
    let mut bytes = [0; 16];
    rand::fill(&mut bytes).map_err(|_| "failed to generate random bytes")?;
    (bytes[6], bytes[8]) = ((bytes[6] & 0x0f) | 0x40, (bytes[8] & 0x3f) | 0x80);
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    Ok([
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ]
    .join("-"))
}

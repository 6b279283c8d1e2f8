//! Loads the certificate that the local side of a TLS connection presents, with its private key.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::parsed::ParsedCert;

/// Loads the certificate chain `cert` and its private key `key`, both PEM, for rustls's
/// `with_cert_resolver` and `with_client_cert_resolver`. Unlike the other rustls methods, this
/// accepts version 1 certificates.
///
/// Fails if either cannot be parsed or if they do not match. The error message reveals nothing
/// about the key.
pub fn load_cert_and_key(
    cert: &str,
    key: &str,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert.as_bytes()).collect();
    let chain = chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or("cert: no certificate in PEM")?;

    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| "key: not a private key in PEM")?;
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| format!("key: {error} (RSA keys need 2048 to 8192 bits)"))?;

    let key_matches = ParsedCert::new(&chain[0])
        .map(|leaf| {
            key.public_key()
                .is_none_or(|public| public.as_ref() == leaf.public_key_info())
        })
        .ok_or("cert: failed to parse the first certificate")?;
    if !key_matches {
        return Err("certificate and key do not match".into());
    }
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
        chain, key,
    ))))
}

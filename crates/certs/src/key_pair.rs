//! The certificate that this side presents, with its key.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::parsed::Parsed;

/// The certificate chain `cert` with the private key `key`, both PEM, for the TLS library's `with_cert_resolver` and
/// `with_client_cert_resolver`: certificates of version 1 too, which its other ways refuse. Fails when one cannot be read or
/// they do not belong together; the text shows nothing of the key.
pub fn own_certificate(
    cert: &str,
    key: &str,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or("cert: no certificate in PEM")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| "key: not a private key in PEM")?;
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| format!("key: {error} (RSA keys need 2048 to 8192 bits)"))?;
    let fits = Parsed::new(&chain[0])
        .map(|leaf| key.public_key().is_none_or(|public| public.as_ref() == leaf.key_info()))
        .ok_or("cert: failed to parse the first certificate")?;
    if !fits {
        return Err("certificate and key do not match".into());
    }
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
}

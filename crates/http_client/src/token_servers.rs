//! Derives the settings for token servers from those of the service that needs the tokens.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::CertificateDer;

use crate::config::{HttpConfig, Pem, TlsConfig};
use crate::error::ClientError;
use crate::tls::read_pem_file;

impl HttpConfig {
    /// Returns the settings for the token servers of this service. They are behind the same proxy,
    /// which may inspect TLS, so the service's CA is trusted in addition to the system's. What
    /// identifies the service or its client does not apply to them. Reads the CA file, so it blocks.
    pub fn for_token_servers(&self) -> Result<Self, ClientError> {
        self.for_token_servers_with_roots(|| rustls_native_certs::load_native_certs().certs)
    }

    pub(crate) fn for_token_servers_with_roots(
        &self,
        system_roots: impl FnOnce() -> Vec<CertificateDer<'static>>,
    ) -> Result<Self, ClientError> {
        let ca = match &self.tls.ca {
            None => None,
            Some(Pem::Inline(text)) => Some(text.clone()),
            Some(Pem::File(path)) => Some(read_pem_file(path, "CA cert")?),
        };
        Ok(Self {
            tls: TlsConfig {
                ca: ca.map(|ca| Pem::Inline(append_roots(ca, &system_roots()))),
                min_version: self.tls.min_version,
                max_version: self.tls.max_version,
                ..TlsConfig::default()
            },
            proxy: self.proxy.clone(),
            follow_redirects: false,
            ..Self::default()
        })
    }
}

fn append_roots(mut bundle: String, roots: &[CertificateDer<'_>]) -> String {
    for root in roots {
        let encoded = STANDARD.encode(root);
        let pem = format!("\n-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n");
        // One malformed certificate of the system would make the whole bundle unusable.
        if certs::Roots::from_pem(&pem).is_ok() {
            bundle.push_str(&pem);
        }
    }
    bundle
}

//! The TLS library's verifiers for the other side's certificate.

use std::fmt;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};

use crate::chain::Roots;
use crate::parsed::{Parsed, Usage, alternative_names};

/// Why a certificate is refused.
#[derive(Debug)]
struct Refused(String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

fn refused(why: impl Into<String>) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(Refused(why.into())))))
}

/// Verifies certificates of clients: by `roots` where there are some, else any will do. With `mandatory`, a client without
/// one is refused.
#[derive(Debug)]
struct Clients {
    strict: Option<(Roots, Arc<dyn ClientCertVerifier>)>,
    mandatory: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Takes clients with a certificate that leads to one of `roots`; with `mandatory`, only those.
///
/// # Errors
/// Never for what a file of authorities may hold.
pub fn client_verifier(
    roots: Roots,
    mandatory: bool,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let library: Arc<dyn ClientCertVerifier> = if roots.known.is_empty() {
        any_client(mandatory, provider)
    } else {
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots.known), Arc::clone(provider))
            .build()
            .map_err(|error| error.to_string())?
    };
    let algorithms = provider.signature_verification_algorithms;
    Ok(Arc::new(Clients { strict: Some((roots, library)), mandatory, algorithms }))
}

/// Takes clients with any certificate whose key they have; with `mandatory`, none without one.
pub fn any_client(mandatory: bool, provider: &Arc<CryptoProvider>) -> Arc<dyn ClientCertVerifier> {
    let algorithms = provider.signature_verification_algorithms;
    Arc::new(Clients { strict: None, mandatory, algorithms })
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // None: clients choose by these, and a pinned certificate is issued by somebody else.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some((roots, library)) = &self.strict else { return Ok(ClientCertVerified::assertion()) };
        if !roots.known.is_empty()
            && let Ok(verified) = library.verify_client_cert(leaf, between, now)
        {
            return Ok(verified);
        }
        roots
            .verify(leaf, between, now, Usage::Client, self.algorithms.all)
            .map(|()| ClientCertVerified::assertion())
            .map_err(refused)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signed_in_tls12(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signed_in_tls13(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies certificates of servers: by `roots` and the server's name where there are some, else any will do.
#[derive(Debug)]
struct Servers {
    strict: Option<(Roots, Option<Arc<WebPkiServerVerifier>>)>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Takes servers with a certificate that has the name asked for and leads to one of `roots`.
///
/// # Errors
/// Never for what a file of authorities may hold.
pub fn server_verifier(
    roots: Roots,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let library = if roots.known.is_empty() {
        None
    } else {
        let builder =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots.known), Arc::clone(provider));
        Some(builder.build().map_err(|error| error.to_string())?)
    };
    let algorithms = provider.signature_verification_algorithms;
    Ok(Arc::new(Servers { strict: Some((roots, library)), algorithms }))
}

/// Takes every server (`insecure_skip_verify`). Whoever stands between could show a certificate of their own, so the
/// signature of the handshake proves nothing and is not looked at: keys and versions that the library does not know are fine.
pub fn any_server(provider: &Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Servers { strict: None, algorithms: provider.signature_verification_algorithms })
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some((roots, library)) = &self.strict else { return Ok(ServerCertVerified::assertion()) };
        if let Some(library) = library
            && let Ok(verified) = library.verify_server_cert(leaf, between, name, ocsp, now)
        {
            return Ok(verified);
        }
        check_name(leaf, name).map_err(refused)?;
        roots
            .verify(leaf, between, now, Usage::Server, self.algorithms.all)
            .map(|()| ServerCertVerified::assertion())
            .map_err(refused)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.strict {
            None => Ok(HandshakeSignatureValid::assertion()),
            Some(_) => signed_in_tls12(message, certificate, signed, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.strict {
            None => Ok(HandshakeSignatureValid::assertion()),
            Some(_) => signed_in_tls13(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether one of the certificate's alternative names is `name`. Common names do not count, as in Go.
fn check_name(leaf: &[u8], name: &ServerName<'_>) -> Result<(), String> {
    let names = alternative_names(leaf);
    let wanted = name.to_str();
    let matches = |known: &String| match name {
        ServerName::DnsName(_) => is_host(known, &wanted),
        _ => *known == wanted,
    };
    if names.iter().any(matches) {
        return Ok(());
    }
    Err(if names.is_empty() {
        format!(
            "certificate has no subject alternative names (the common name is ignored), expected {wanted}"
        )
    } else {
        format!("certificate is valid for {}, not {wanted}", names.join(", "))
    })
}

/// Whether the name `known` of a certificate, whose first part may be `*`, is that of `host`.
fn is_host(known: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    known.eq_ignore_ascii_case(host)
        || known.strip_prefix("*.").is_some_and(|parent| {
            host.split_once('.')
                .is_some_and(|(first, rest)| !first.is_empty() && rest.eq_ignore_ascii_case(parent))
        })
}

/// Whether the certificate's key signed the handshake; also for certificates that the library does not read.
fn signed_in_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let first = verify_tls12_signature(message, certificate, signed, algorithms);
    let (Err(error), Some(parsed)) = (&first, Parsed::new(certificate)) else { return first };
    let fitting = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let found = fitting
        .flat_map(|(_, known)| known.iter())
        .any(|one| parsed.has_signed(message, signed.signature(), *one));
    if found { Ok(HandshakeSignatureValid::assertion()) } else { Err(error.clone()) }
}

fn signed_in_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let first = verify_tls13_signature(message, certificate, signed, algorithms);
    let (Err(_), Some(parsed)) = (&first, Parsed::new(certificate)) else { return first };
    let key = SubjectPublicKeyInfoDer::from(parsed.key_info());
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms).or(first)
}

//! Implementations of the rustls verifiers for client and server certificates.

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
use crate::parsed::{
    ParsedCert, Usage, certificate_dns_names_and_ip_addresses, certificate_subject_alt_names,
};

/// The reason why a certificate is rejected.
#[derive(Debug)]
struct Refused(String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

fn invalid_certificate_error(reason: impl Into<String>) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(Refused(
        reason.into(),
    )))))
}

/// Returns the text of a verifier's error, without the wrapping of the TLS library.
pub fn describe_rejection(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(reason)) => reason.to_string(),
        _ => error.to_string(),
    }
}

/// Verifies client certificates against the roots, or accepts any certificate if there are no
/// roots. With `mandatory`, a client without a certificate is rejected.
#[derive(Debug)]
struct ClientVerifier {
    trust: Option<(Roots, Arc<CryptoProvider>)>,
    mandatory: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Returns a verifier that accepts client certificates that chain to one of `roots`. With
/// `mandatory`, clients without a certificate are rejected.
pub fn client_verifier(
    roots: Roots,
    mandatory: bool,
    provider: &Arc<CryptoProvider>,
) -> Arc<dyn ClientCertVerifier> {
    Arc::new(ClientVerifier {
        trust: Some((roots, Arc::clone(provider))),
        mandatory,
        algorithms: provider.signature_verification_algorithms,
    })
}

/// Returns a verifier that accepts any client certificate whose private key the client holds. With
/// `mandatory`, clients without a certificate are rejected.
pub fn accept_any_client_cert(
    mandatory: bool,
    provider: &Arc<CryptoProvider>,
) -> Arc<dyn ClientCertVerifier> {
    let algorithms = provider.signature_verification_algorithms;
    Arc::new(ClientVerifier {
        trust: None,
        mandatory,
        algorithms,
    })
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no CA name hints: clients select their certificate by them, and the issuer of a
        // pinned certificate is not among the roots.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some((roots, provider)) = &self.trust else {
            return Ok(ClientCertVerified::assertion());
        };
        // Building fails only if there are no anchors.
        let anchors = roots.trust_anchors_at(now);
        if let Ok(library) =
            WebPkiClientVerifier::builder_with_provider(anchors, Arc::clone(provider)).build()
            && let Ok(verified) = library.verify_client_cert(leaf, intermediates, now)
        {
            return Ok(verified);
        }

        roots
            .verify_chain(leaf, intermediates, now, Usage::Client, self.algorithms.all)
            .map(|()| ClientCertVerified::assertion())
            .map_err(invalid_certificate_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies server certificates against the roots and the server name, or accepts any certificate
/// if there are no roots.
#[derive(Debug)]
struct ServerVerifier {
    trust: Option<(Roots, Arc<CryptoProvider>)>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Returns a verifier that accepts server certificates that match the requested name and chain to
/// one of `roots`.
pub fn server_verifier(
    roots: Roots,
    provider: &Arc<CryptoProvider>,
) -> Arc<dyn ServerCertVerifier> {
    Arc::new(ServerVerifier {
        trust: Some((roots, Arc::clone(provider))),
        algorithms: provider.signature_verification_algorithms,
    })
}

/// Returns a verifier that accepts every server (`insecure_skip_verify`). A man in the middle could
/// present any certificate, so the handshake signature proves nothing and is not checked. Key types
/// and certificate versions that rustls does not support are therefore accepted too.
pub fn accept_any_server_cert(provider: &Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier> {
    Arc::new(ServerVerifier {
        trust: None,
        algorithms: provider.signature_verification_algorithms,
    })
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some((roots, provider)) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        // Building fails only if there are no anchors.
        let anchors = roots.trust_anchors_at(now);
        let by_library = WebPkiServerVerifier::builder_with_provider(anchors, Arc::clone(provider))
            .build()
            .map_err(|_| Error::from(CertificateError::UnknownIssuer))
            .and_then(|library| library.verify_server_cert(leaf, intermediates, name, ocsp, now));
        if by_library.is_ok() || roots.is_from_system() {
            return by_library;
        }

        check_server_name(leaf, name).map_err(invalid_certificate_error)?;
        roots
            .verify_chain(leaf, intermediates, now, Usage::Server, self.algorithms.all)
            .map(|()| ServerCertVerified::assertion())
            .map_err(invalid_certificate_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            None => Ok(HandshakeSignatureValid::assertion()),
            Some(_) => check_tls12_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            None => Ok(HandshakeSignatureValid::assertion()),
            Some(_) => check_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Checks that `name` matches one of the certificate's alternative names. As in Go, the common name
/// is ignored.
fn check_server_name(leaf: &[u8], name: &ServerName<'_>) -> Result<(), String> {
    let (hosts, addresses) = certificate_dns_names_and_ip_addresses(leaf);
    let expected = name.to_str();
    let is_match = match name {
        ServerName::IpAddress(address) => addresses.contains(&(*address).into()),
        _ => hosts
            .iter()
            .any(|host| certificate_name_matches_host(host, &expected)),
    };
    if is_match {
        return Ok(());
    }

    let names = certificate_subject_alt_names(leaf);
    Err(if names.is_empty() {
        format!(
            "certificate has no subject alternative names (the common name is ignored), expected {expected}"
        )
    } else {
        format!(
            "certificate is valid for {}, not {expected}",
            names.join(", ")
        )
    })
}

/// Whether `host` matches the certificate name `pattern`, whose first label may be `*`.
fn certificate_name_matches_host(pattern: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    pattern.eq_ignore_ascii_case(host)
        || pattern.strip_prefix("*.").is_some_and(|parent| {
            host.split_once('.')
                .is_some_and(|(first, rest)| !first.is_empty() && rest.eq_ignore_ascii_case(parent))
        })
}

/// Verifies the TLS 1.2 handshake signature with the certificate's key, even if rustls cannot parse
/// the certificate.
fn check_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let rustls_result = verify_tls12_signature(message, certificate, signed, algorithms);
    let (Err(error), Some(parsed)) = (&rustls_result, ParsedCert::new(certificate)) else {
        return rustls_result;
    };
    let matching_schemes = algorithms
        .mapping
        .iter()
        .filter(|(scheme, _)| *scheme == signed.scheme);
    let is_valid = matching_schemes
        .flat_map(|(_, candidates)| candidates.iter())
        .any(|algorithm| parsed.is_valid_signature(message, signed.signature(), *algorithm));
    if is_valid {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(error.clone())
    }
}

fn check_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let rustls_result = verify_tls13_signature(message, certificate, signed, algorithms);
    let (Err(_), Some(parsed)) = (&rustls_result, ParsedCert::new(certificate)) else {
        return rustls_result;
    };
    let key = SubjectPublicKeyInfoDer::from(parsed.public_key_info());
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms).or(rustls_result)
}

//! Parses a certificate into the fields that verification needs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::X509Version;

/// An X.509 certificate, with the raw algorithm identifiers that signature checks need.
pub(crate) struct ParsedCert<'a> {
    pub(crate) der: &'a [u8],
    certificate: X509Certificate<'a>,
    /// The DER content of the `AlgorithmIdentifier` of the certificate's signature.
    signature_algorithm: &'a [u8],
    /// The DER content of the `AlgorithmIdentifier` of the certificate's public key.
    key_algorithm: &'a [u8],
}

/// The purpose for which a certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
}

/// Splits off the first DER element. Returns its content and the remaining bytes.
fn split_der_element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (_, rest) = der.split_first()?;
    let (first, mut rest) = rest.split_first()?;
    let mut length = usize::from(*first);
    if length >= 0x80 {
        let (length_bytes, after) = rest
            .split_at_checked(length & 0x7f)
            .filter(|(length_bytes, _)| (1..=4).contains(&length_bytes.len()))?;
        length = length_bytes
            .iter()
            .fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        rest = after;
    }
    rest.split_at_checked(length)
}

impl<'a> ParsedCert<'a> {
    /// Parses `der`. Returns `None` if it is not a certificate.
    pub(crate) fn new(der: &'a [u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let (content, _) = split_der_element(der)?;
        let (_, after_tbs) = split_der_element(content)?;
        let (signature_algorithm, _) = split_der_element(after_tbs)?;
        let (key, _) = split_der_element(certificate.tbs_certificate.subject_pki.raw)?;
        let (key_algorithm, _) = split_der_element(key)?;
        Some(Self {
            der,
            certificate,
            signature_algorithm,
            key_algorithm,
        })
    }

    /// Returns the validity period in Unix seconds.
    pub(crate) fn validity_period(&self) -> RangeInclusive<i64> {
        let validity = self.certificate.validity();
        validity.not_before.timestamp()..=validity.not_after.timestamp()
    }

    pub(crate) fn check_validity_period(&self, now_seconds: i64) -> Result<(), String> {
        let validity = self.certificate.validity();
        if now_seconds < validity.not_before.timestamp() {
            return Err(format!(
                "certificate is not yet valid: it begins at {}",
                validity.not_before
            ));
        }
        if now_seconds > validity.not_after.timestamp() {
            return Err(format!("certificate has expired at {}", validity.not_after));
        }
        Ok(())
    }

    /// Returns the public key as a DER `SubjectPublicKeyInfo`.
    pub(crate) fn public_key_info(&self) -> &'a [u8] {
        self.certificate.tbs_certificate.subject_pki.raw
    }

    /// Returns the subject name as DER.
    pub(crate) fn subject_der(&self) -> &[u8] {
        self.certificate.subject().as_raw()
    }

    /// Whether this certificate's subject is the issuer named in `child`.
    pub(crate) fn is_named_as_issuer(&self, child: &Self) -> bool {
        self.subject_der() == child.certificate.issuer().as_raw()
    }

    /// Whether the basic constraints declare this certificate a CA.
    pub(crate) fn is_declared_ca(&self) -> bool {
        self.certificate
            .basic_constraints()
            .ok()
            .flatten()
            .is_some_and(|found| found.value.ca)
    }

    /// Whether this certificate may sign others if it is trusted. Version 3 must declare that it is
    /// a CA; X.509 versions 1 and 2 cannot declare it and are allowed.
    pub(crate) fn can_sign_certificates(&self) -> bool {
        let is_authority = self.is_declared_ca() || self.certificate.version() != X509Version::V3;
        let usage = self.certificate.key_usage().ok().flatten();
        is_authority && usage.is_none_or(|usage| usage.value.key_cert_sign())
    }

    /// Whether the path length constraint allows `intermediates` intermediate certificates below
    /// this certificate.
    pub(crate) fn allows_intermediate_cert_count(&self, intermediates: usize) -> bool {
        let constraints = self.certificate.basic_constraints().ok().flatten();
        let max_path_len = constraints.and_then(|found| found.value.path_len_constraint);
        max_path_len.is_none_or(|max_path_len| intermediates <= max_path_len as usize)
    }

    /// Whether the extended key usage allows `usage`. A certificate without that extension allows
    /// any usage.
    pub(crate) fn allows_extended_key_usage(&self, usage: Usage) -> bool {
        let Ok(key_usage) = self.certificate.extended_key_usage() else {
            return false;
        };
        key_usage.is_none_or(|key_usage| {
            key_usage.value.any
                || match usage {
                    Usage::Server => key_usage.value.server_auth,
                    Usage::Client => key_usage.value.client_auth,
                }
        })
    }

    /// Whether the certificate has extensions that must be enforced but are not supported here:
    /// name constraints, or unknown critical extensions.
    pub(crate) fn has_unsupported_extensions(&self) -> bool {
        let is_supported = |parsed: &ParsedExtension<'_>| {
            matches!(
                parsed,
                ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
            )
        };
        self.certificate.extensions().iter().any(|extension| {
            let parsed = extension.parsed_extension();
            matches!(parsed, ParsedExtension::NameConstraints(_))
                || (extension.critical && !is_supported(parsed))
        })
    }

    /// Whether the key of `issuer` signed this certificate with one of `algorithms`.
    pub(crate) fn is_signed_by(
        &self,
        issuer: &Self,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        let message = self.certificate.tbs_certificate.as_ref();
        let signature = &self.certificate.signature_value.data;
        let key = &issuer
            .certificate
            .tbs_certificate
            .subject_pki
            .subject_public_key
            .data;
        algorithms
            .iter()
            .filter(|algorithm| algorithm.signature_alg_id().as_ref() == self.signature_algorithm)
            .filter(|algorithm| algorithm.public_key_alg_id().as_ref() == issuer.key_algorithm)
            .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
    }

    /// Whether `signature` is a valid signature of `message` by this certificate's key, using
    /// `algorithm`.
    pub(crate) fn is_valid_signature(
        &self,
        message: &[u8],
        signature: &[u8],
        algorithm: &dyn SignatureVerificationAlgorithm,
    ) -> bool {
        let key = &self
            .certificate
            .tbs_certificate
            .subject_pki
            .subject_public_key
            .data;
        algorithm.public_key_alg_id().as_ref() == self.key_algorithm
            && algorithm.verify_signature(key, message, signature).is_ok()
    }

    fn subject_alt_names(&self) -> Vec<String> {
        let Ok(Some(names)) = self.certificate.subject_alternative_name() else {
            return Vec::new();
        };
        let text = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => {
                Some((*text).to_owned())
            }
            GeneralName::IPAddress(bytes) => {
                ip_address_from_octets(bytes).map(|address| address.to_string())
            }
            _ => None,
        };
        names.value.general_names.iter().filter_map(text).collect()
    }
}

fn ip_address_from_octets(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
        return Some(Ipv4Addr::from(octets).into());
    }
    <[u8; 16]>::try_from(bytes)
        .ok()
        .map(|octets| Ipv6Addr::from(octets).into())
}

/// Returns the DNS names and the IP addresses among the subject alternative names of the
/// certificate `der`. Only these identify a server.
pub(crate) fn certificate_dns_names_and_ip_addresses(der: &[u8]) -> (Vec<String>, Vec<IpAddr>) {
    let mut hosts = Vec::new();
    let mut addresses = Vec::new();

    if let Some(parsed) = ParsedCert::new(der)
        && let Ok(Some(names)) = parsed.certificate.subject_alternative_name()
    {
        for name in &names.value.general_names {
            match name {
                GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => addresses.extend(ip_address_from_octets(bytes)),
                _ => {}
            }
        }
    }
    (hosts, addresses)
}

/// Returns the subject alternative names (DNS names, email addresses, URIs and IP addresses) of the
/// certificate `der`. The list is empty if `der` is not a certificate.
pub fn certificate_subject_alt_names(der: &[u8]) -> Vec<String> {
    ParsedCert::new(der)
        .map(|parsed| parsed.subject_alt_names())
        .unwrap_or_default()
}

/// Returns when the first of the certificates in `pem` expires, in Unix seconds.
pub fn earliest_certificate_expiry(pem: &str) -> Option<i64> {
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    chain
        .filter_map(|der| Some(*ParsedCert::new(&der)?.validity_period().end()))
        .min()
}

/// Returns a human-readable name for the certificate `der`: its common name, else its first
/// alternative name, else its subject.
pub fn certificate_display_name(der: &[u8]) -> String {
    let Some(parsed) = ParsedCert::new(der) else {
        return String::new();
    };
    let subject = parsed.certificate.subject();
    let common = subject
        .iter_common_name()
        .find_map(|name| name.as_str().ok())
        .map(str::to_owned);
    common
        .or_else(|| parsed.subject_alt_names().into_iter().next())
        .unwrap_or_else(|| subject.to_string())
}

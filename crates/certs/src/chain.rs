//! Certificate chain verification by the rules of Go's `Certificate.Verify`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};

use crate::parsed::{ParsedCert, Usage};

/// The maximum length of a chain, including the leaf and the root.
const MAX_CHAIN_LEN: usize = 10;

/// The maximum number of signature checks per verification. It bounds the work, because the peer
/// chooses which certificates to send.
const MAX_SIGNATURE_CHECKS: usize = 100;

/// The trusted certificates from a file such as `ca_file`: CAs and pinned certificates.
#[derive(Clone, Debug)]
pub struct Roots {
    certificates: Arc<[CertificateDer<'static>]>,
    authorities: Arc<[Authority]>,
}

/// A trusted certificate that may sign others.
#[derive(Debug)]
struct Authority {
    /// Has only the name and the key. The TLS library checks nothing else of a trust anchor.
    anchor: TrustAnchor<'static>,
    /// The validity period in Unix seconds.
    validity: RangeInclusive<i64>,
}

fn select_authorities(certificates: &[CertificateDer<'_>]) -> Arc<[Authority]> {
    let authority = |der: &CertificateDer<'_>| {
        let parsed = ParsedCert::new(der).filter(ParsedCert::can_sign_certificates)?;
        let mut store = RootCertStore::empty();
        store.add(der.clone()).ok()?;
        Some(Authority {
            anchor: store.roots.pop()?,
            validity: parsed.validity_period(),
        })
    };
    certificates.iter().filter_map(authority).collect()
}

fn unix_seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

impl Roots {
    /// Parses the certificates in `pem`. Fails if there are none, or if one cannot be parsed.
    pub fn from_pem(pem: &str) -> Result<Self, String> {
        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let certificates =
            certificates.map_err(|error| format!("no certificates in PEM: {error}"))?;
        if certificates.is_empty() {
            return Err("no certificate in PEM".into());
        }
        if let Some(index) = certificates
            .iter()
            .position(|der| ParsedCert::new(der).is_none())
        {
            return Err(format!(
                "failed to parse certificate {} of {}",
                index + 1,
                certificates.len()
            ));
        }

        Ok(Self {
            authorities: select_authorities(&certificates),
            certificates: certificates.into(),
        })
    }

    /// Trusts the CAs among the certificates of the operating system, by the rules of the TLS
    /// library alone.
    pub fn from_system(certificates: &[CertificateDer<'_>]) -> Self {
        Self {
            authorities: select_authorities(certificates),
            certificates: Arc::default(),
        }
    }

    /// Whether these are the roots of [`Roots::from_system`].
    pub(crate) fn is_from_system(&self) -> bool {
        self.certificates.is_empty()
    }

    /// Returns when each CA expires, in Unix seconds.
    pub fn authority_expiries(&self) -> impl Iterator<Item = i64> {
        self.authorities.iter().map(|ca| *ca.validity.end())
    }

    /// Returns the CAs that are valid at `now`, for the TLS library.
    pub(crate) fn trust_anchors_at(&self, now: UnixTime) -> Arc<RootCertStore> {
        let valid = (self.authorities.iter()).filter(|ca| ca.validity.contains(&unix_seconds(now)));
        Arc::new(valid.map(|ca| ca.anchor.clone()).collect())
    }

    /// Verifies that `leaf` is valid for `usage` at `now`, and that it is one of these roots or
    /// chains to one through `intermediates`. Error messages match Go's where Go has an equivalent.
    pub(crate) fn verify_chain(
        &self,
        leaf: &[u8],
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), String> {
        let leaf = ParsedCert::new(leaf).ok_or("malformed certificate")?;
        let now_seconds = unix_seconds(now);
        leaf.check_validity_period(now_seconds)?;
        if !leaf.allows_extended_key_usage(usage) {
            return Err("certificate specifies an incompatible key usage".into());
        }

        let roots: Vec<ParsedCert<'_>> = self
            .certificates
            .iter()
            .filter_map(|der| ParsedCert::new(der))
            .collect();
        if roots.iter().any(|root| root.der == leaf.der) {
            return Ok(());
        }

        let intermediates: Vec<ParsedCert<'_>> = intermediates
            .iter()
            .filter_map(|der| ParsedCert::new(der))
            .collect();
        let mut search = ChainSearch {
            roots: &roots,
            intermediates: &intermediates,
            now_seconds,
            usage,
            algorithms,
            signature_checks: 0,
        };
        let mut chain = vec![&leaf];
        if leaf.has_unsupported_extensions() || !search.can_extend_chain_to_root_ca(&mut chain) {
            return Err("certificate signed by unknown authority".into());
        }
        Ok(())
    }
}

struct ChainSearch<'a, 'c> {
    roots: &'a [ParsedCert<'c>],
    intermediates: &'a [ParsedCert<'c>],
    now_seconds: i64,
    usage: Usage,
    algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    signature_checks: usize,
}

impl<'a, 'c> ChainSearch<'a, 'c> {
    /// Whether the last certificate of `chain` is signed by a root, or by an intermediate that
    /// chains to a root.
    fn can_extend_chain_to_root_ca(&mut self, chain: &mut Vec<&'a ParsedCert<'c>>) -> bool {
        let roots = self.roots;
        let intermediates = self.intermediates;
        if roots.iter().any(|root| self.is_valid_issuer(chain, root)) {
            return true;
        }
        if chain.len() + 1 >= MAX_CHAIN_LEN {
            return false;
        }

        // Accept only intermediates that are declared CAs, as Go does. Otherwise the holder of any
        // version 1 certificate could issue further certificates.
        for intermediate in intermediates
            .iter()
            .filter(|intermediate| intermediate.is_declared_ca())
        {
            if chain.iter().any(|seen| seen.der == intermediate.der)
                || !self.is_valid_issuer(chain, intermediate)
            {
                continue;
            }
            chain.push(intermediate);
            if self.can_extend_chain_to_root_ca(chain) {
                return true;
            }
            chain.pop();
        }
        false
    }

    /// Whether `issuer` is allowed to sign the last certificate of `chain`, and did sign it.
    fn is_valid_issuer(&mut self, chain: &[&'a ParsedCert<'c>], issuer: &ParsedCert<'c>) -> bool {
        let Some(last) = chain.last() else {
            return false;
        };
        let is_eligible = issuer.is_named_as_issuer(last)
            && issuer.can_sign_certificates()
            && issuer.allows_intermediate_cert_count(chain.len() - 1)
            && issuer.allows_extended_key_usage(self.usage)
            && !issuer.has_unsupported_extensions()
            && issuer.check_validity_period(self.now_seconds).is_ok();
        if !is_eligible || self.signature_checks == MAX_SIGNATURE_CHECKS {
            return false;
        }

        self.signature_checks += 1;
        last.is_signed_by(issuer, self.algorithms)
    }
}

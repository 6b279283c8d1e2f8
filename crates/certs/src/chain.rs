//! Whether a certificate leads to an authority, by the rules of Go's `Certificate.Verify`.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};

use crate::parsed::{Parsed, Usage};

/// Longest way from a certificate to its authority, both counted.
const MAX_CHAIN: usize = 10;

/// Most signatures that are checked for one certificate: clients choose what they send.
const MAX_SIGNATURES: usize = 100;

/// The authorities of a file such as `ca_file`, and certificates that are pinned in it.
#[derive(Clone, Debug)]
pub struct Roots {
    all: Arc<[CertificateDer<'static>]>,
    /// Those that the TLS library takes for authorities.
    pub(crate) known: Arc<RootCertStore>,
}

impl Roots {
    /// The certificates in `pem`. Fails when there is none, or one that cannot be read.
    pub fn from_pem(pem: &str) -> Result<Self, String> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let all = all.map_err(|error| format!("no certificates in PEM: {error}"))?;
        if all.is_empty() {
            return Err("no certificate in PEM".into());
        }
        if let Some(at) = all.iter().position(|der| Parsed::new(der).is_none()) {
            return Err(format!("failed to parse certificate {} of {}", at + 1, all.len()));
        }
        let mut known = RootCertStore::empty();
        known.add_parsable_certificates(all.iter().cloned());
        Ok(Self { all: all.into(), known: Arc::new(known) })
    }

    /// Whether `leaf` is good for `usage` at `now`: it is one of these, or leads to one of them by `between`. The error is
    /// in Go's words where Go has some.
    pub(crate) fn verify(
        &self,
        leaf: &[u8],
        between: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), String> {
        let leaf = Parsed::new(leaf).ok_or("malformed certificate")?;
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        leaf.is_valid_at(seconds)?;
        if !leaf.serves(usage) {
            return Err("certificate specifies an incompatible key usage".into());
        }
        let roots: Vec<Parsed<'_>> = self.all.iter().filter_map(|der| Parsed::new(der)).collect();
        if roots.iter().any(|root| root.der == leaf.der) {
            return Ok(());
        }
        let between: Vec<Parsed<'_>> = between.iter().filter_map(|der| Parsed::new(der)).collect();
        let mut search =
            Search { roots: &roots, between: &between, seconds, usage, algorithms, signatures: 0 };
        let mut chain = vec![&leaf];
        if leaf.demands_more() || !search.leads_to_root(&mut chain) {
            return Err("certificate signed by unknown authority".into());
        }
        Ok(())
    }
}

struct Search<'a, 'c> {
    roots: &'a [Parsed<'c>],
    between: &'a [Parsed<'c>],
    seconds: i64,
    usage: Usage,
    algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    signatures: usize,
}

impl<'a, 'c> Search<'a, 'c> {
    /// Whether the last of `chain` is signed by an authority, or by another certificate that leads to one.
    fn leads_to_root(&mut self, chain: &mut Vec<&'a Parsed<'c>>) -> bool {
        let (roots, between) = (self.roots, self.between);
        if roots.iter().any(|root| self.signed(chain, root)) {
            return true;
        }
        if chain.len() + 1 >= MAX_CHAIN {
            return false;
        }
        for next in between {
            if chain.iter().any(|seen| seen.der == next.der) || !self.signed(chain, next) {
                continue;
            }
            chain.push(next);
            if self.leads_to_root(chain) {
                return true;
            }
            chain.pop();
        }
        false
    }

    /// Whether `by` may have signed the last of `chain`, and has.
    fn signed(&mut self, chain: &[&'a Parsed<'c>], by: &Parsed<'c>) -> bool {
        let Some(last) = chain.last() else { return false };
        let fits = by.is_named_as_issuer(last)
            && by.may_sign()
            && by.allows_below(chain.len() - 1)
            && by.serves(self.usage)
            && !by.demands_more()
            && by.is_valid_at(self.seconds).is_ok();
        if !fits || self.signatures == MAX_SIGNATURES {
            return false;
        }
        self.signatures += 1;
        last.is_signed_by(by, self.algorithms)
    }
}

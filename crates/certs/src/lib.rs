//! Certificate verification compatible with Go. It accepts certificates that Prometheus, its
//! exporters and their users have used for years, but that the TLS library rejects by its own
//! rules.
//!
//! The library verifies first, and is given only the trusted certificates that are CAs and valid at
//! that time. If it rejects a certificate, [`Roots`] checks again by the rules of Go's
//! `crypto/x509`: a certificate that is itself in the CA file (self-signed or pinned) is valid, and
//! so is a version 1 certificate signed by a CA. The same properties are verified: dates,
//! signatures, signing authority, usage and the server's name.
//!
//! This crate does not read files or select TLS versions and cipher suites.
//!
//! Only `accept_any_client_cert` and `accept_any_server_cert` accept a certificate unverified.

mod chain;
mod key_pair;
mod parsed;
#[cfg(test)]
mod tests;
mod verifiers;

pub use chain::Roots;
pub use key_pair::load_cert_and_key;
pub use parsed::{
    certificate_display_name, certificate_subject_alt_names, earliest_certificate_expiry,
};
pub use verifiers::{
    accept_any_client_cert, accept_any_server_cert, client_verifier, describe_rejection,
    server_verifier,
};

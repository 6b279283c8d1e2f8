//! Credentials that are obtained from a service, and request signatures.
//!
//! [`aws`], [`azure`] and [`google`] find credentials as each cloud's SDK does. Service discovery
//! calls them directly; other requests use them through [`cloud`]. A credential source that is
//! configured but fails or is not supported is an error, because the next source in the chain could
//! yield another identity.

pub mod aws;
pub mod azure;
pub(crate) mod cache;
pub mod cloud;
pub mod environment;
pub mod google;
pub(crate) mod jwt;
#[cfg(test)]
mod mock;
pub(crate) mod oauth2;
pub(crate) mod sigv4;
mod token;

pub use cache::register_credential_failure_metric;

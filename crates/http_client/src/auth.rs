//! Credentials that are obtained from a service, and request signatures.

pub mod aws;
pub mod azure;
pub mod environment;
pub mod google;
pub(crate) mod oauth2;
pub mod sigv4;

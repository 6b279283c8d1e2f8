//! Programs that know which services there are: each is a server of the user's own.

pub mod eureka;
pub mod kuma;
pub mod marathon;
pub mod puppetdb;
pub mod triton;
pub mod uyuni;

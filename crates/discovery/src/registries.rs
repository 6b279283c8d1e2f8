//! Discovery from self-hosted service registries.

pub mod eureka;
pub mod kuma;
pub mod marathon;
pub mod puppetdb;
pub mod triton;
pub mod uyuni;

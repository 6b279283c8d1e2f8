//! The Isobar binary: command line, configuration, wiring of the roles, telemetry and shutdown.
//!
//! Algorithms for samples and queries live in the crates that own them. A node starts in the order `flags` → `config` →
//! `role`.

pub mod role;

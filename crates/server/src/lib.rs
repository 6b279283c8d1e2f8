//! The node: builds the components that its roles need, starts them, applies reloads,
//! and stops them in order.
//!
//! `cli` parses the command line, and `config` the flags and files.
//!
//! Besides the wiring, `role/` implements the traits through which crates reach each other, mostly
//! on top of the coordination store. These modules need several crates at once:
//!
//! - `rules.rs` runs a rule's queries over all shards or fails them, and passes alerts to the
//!   holder of the alerting lease. `rules/file_aliases.rs` records the identities of rule files.
//! - `rules/built_in_alerts.rs` sends the built-in alerts through a second dispatcher that needs
//!   neither lease nor storage.
//! - `node/wiring.rs` connects the crate `outages`, which decides how long rules wait for senders.
//! - `alerting/regions.rs` polls the notification logs and silences of other regions.
//! - `restore_guard.rs` holds the notifications of a restored cluster.

pub mod role;

//! The node: builds the components that its roles need, starts them, applies reloads,
//! and stops them in order.
//!
//! `cli` parses the command line, and `config` the flags and files. `build.rs` embeds `docs/` as
//! the manual.
//!
//! Besides the wiring, `role/` contains logic that spans crates:
//!
//! - `config_comparison.rs` publishes the settings that must agree and compares them with those of
//!   other nodes. A difference in tenancy makes the node reject requests; any other is reported as
//!   drift.
//! - `statefulset.rs` follows a storage node's StatefulSet. It defers SIGTERM while a quorum
//!   depends on the node, and the meta group's leader drains and removes the members beyond
//!   `spec.replicas`.
//! - `operator.rs` watches Prometheus Operator objects.
//! - `rules.rs` runs a rule's queries over all shards or fails them, and passes alerts to the
//!   holder of the alerting lease. `rules/identity.rs` determines which rule files are the same on
//!   all nodes.
//! - `rules/quorum_alert.rs` sends `IsobarQuorumLost` through a second dispatcher that needs
//!   neither lease nor storage.
//! - `availability.rs` records when ingestion was available, for missed rule evaluations.
//! - `alerting/inbox.rs` queues alerts for the lease holder, and `alerting/regions.rs` polls the
//!   notification logs and silences of other regions.
//! - `node/backups.rs` schedules backups, and `restore_guard.rs` holds the notifications of a
//!   restored cluster.

pub mod role;

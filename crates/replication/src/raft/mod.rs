//! Raft groups over the node log and storage: openraft with our log, state machine and network. Knows no cluster.
//!
//! Reading order: [`types`] and [`coding`] (what openraft is told of ours, and its bytes), [`log_store`] (the log), [`machine`]
//! and [`apply`] (committed entries), [`wire`] and [`network`] (messages), [`group`] (a group that runs), [`purge`] (its log).

pub(crate) mod apply;
pub(crate) mod coding;
pub(crate) mod command;
pub(crate) mod full_disks;
pub(crate) mod group;
pub(crate) mod hibernate;
pub(crate) mod install;
pub(crate) mod last_contact;
pub(crate) mod lazy_commit;
mod lead;
pub(crate) mod log_store;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod purge;
#[cfg(feature = "seeded_bugs")]
pub(crate) mod seeded;
#[cfg(test)]
mod suite_test;
pub(crate) mod target;
pub(crate) mod thrift;
pub(crate) mod types;
pub(crate) mod wire;

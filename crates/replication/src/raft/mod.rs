//! Runs Raft groups with openraft, using Isobar's WAL, state machines and network. This module
//! knows nothing about the cluster that the groups form.
//!
//! Reading order: [`types`] and [`encoding`] (our types and their encoding), [`log_store`],
//! [`state_machine`] and [`apply`] (committed entries), [`wire`] and [`network`] (messages),
//! [`group`] (a running group), [`purge`] (log truncation), [`heartbeat`] and [`term_check`]
//! (keeping and confirming leadership).

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod commit_announcement;
pub(crate) mod encoding;
pub(crate) mod full_disks;
pub(crate) mod group;
mod heartbeat;
pub(crate) mod hibernate;
pub(crate) mod install;
pub(crate) mod last_contact;
pub(crate) mod lazy_commit;
pub(crate) mod lazy_replication;
mod leader;
mod log_retention;
pub(crate) mod log_store;
pub(crate) mod network;
pub(crate) mod participation;
pub(crate) mod purge;
#[cfg(feature = "seeded_bugs")]
pub(crate) mod seeded_bugs;
pub(crate) mod state_machine;
#[cfg(test)]
mod suite_test;
pub(crate) mod target;
pub(crate) mod term_check;
pub(crate) mod types;
pub(crate) mod wire;

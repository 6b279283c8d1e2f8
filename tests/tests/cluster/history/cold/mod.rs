//! Tests cold storage.

mod azurite;
mod changes;
mod collection;
mod crashes;
pub(crate) mod deployment;
mod lifecycle;
mod mock;
pub(crate) mod objects;
mod ownership;
mod providers;
mod repair;

//! Tests cold storage.

mod azurite;
mod background_restore;
mod changes;
mod collection;
mod conditions;
mod crashes;
pub(crate) mod deployment;
mod lifecycle;
mod manual;
mod mock;
pub(crate) mod objects;
mod ownership;
mod providers;
mod recovery;
mod repair;

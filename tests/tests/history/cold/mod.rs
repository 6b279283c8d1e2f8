//! Tests cold storage.

mod azurite;
mod changes;
mod collection;
mod crashes;
mod deployment;
mod lifecycle;
mod mock;
mod objects;
mod ownership;
mod providers;
mod repair;

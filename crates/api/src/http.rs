//! Request processing around the handlers: connections, TLS, authentication, middleware, bodies.

pub(crate) mod access;
pub(crate) mod admission;
mod alertmanager_conventions;
pub(crate) mod anonymous;
pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod connection_shares;
pub(crate) mod connections;
pub(crate) mod drain_body;
pub(crate) mod form;
pub(crate) mod layers;
pub mod listen;
pub(crate) mod memory_pool;
pub(crate) mod offload;
pub(crate) mod operator_token;
pub(crate) mod raw_urls;
pub(crate) mod response_memory;
pub(crate) mod token_bucket;
pub mod web;
pub(crate) mod work_bounds;

//! Request processing around the handlers: connections, TLS, authentication, middleware, bodies.

pub(crate) mod access;
pub(crate) mod body;
pub(crate) mod bucket;
pub(crate) mod connections;
pub(crate) mod form;
pub(crate) mod guard;
pub(crate) mod held;
pub(crate) mod layers;
pub(crate) mod linger;
pub mod listen;
pub(crate) mod offload;
pub(crate) mod raw_urls;
pub mod web;

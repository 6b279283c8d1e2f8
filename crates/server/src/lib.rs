//! The wiring of a node: builds the components that its roles need, starts them, applies reloads,
//! and stops them in order.
//!
//! Algorithms live in the crates that own them. `cli` parses the command line, and `config` the flags and files.

pub mod role;

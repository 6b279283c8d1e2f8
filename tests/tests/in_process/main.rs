//! Tests that span several crates or the whole repository, and start no node.

mod distributed;
mod loss_counters;
mod naive;
mod narrowing;
mod workspace;

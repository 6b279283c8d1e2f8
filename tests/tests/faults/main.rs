//! Tests under injected faults, and the production scenario. See `docs/internals/faults.md`.

mod cpu_limit;
mod failover;
mod faults;
mod full_logs;
mod heal;
mod largest_requests;
mod production;
mod query_memory;
mod series_memory;
mod zones;

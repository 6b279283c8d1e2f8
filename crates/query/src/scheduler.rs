//! When and where queries run: permits, threads, the CPU throttle, and the table of active queries.

pub(crate) mod active_queries;
pub(crate) mod cpu_limit;
pub(crate) mod inline;
pub(crate) mod pool;
pub(crate) mod region_reads;
pub(crate) mod tenant_permits;
pub(crate) mod threads;
pub(crate) mod throttle;

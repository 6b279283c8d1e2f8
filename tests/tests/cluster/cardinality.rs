//! Tests cardinality control and the isolation of tenants on real processes.

mod across_tenants;
mod aggregation;
mod explorer;
mod isolation;
mod limits;
mod query_limits;
mod relabeling;
mod reserves;
mod support;

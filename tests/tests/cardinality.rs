//! Tests cardinality control and the isolation of tenants on real processes.

#[path = "cardinality/across_tenants.rs"]
mod across_tenants;
#[path = "cardinality/aggregation.rs"]
mod aggregation;
#[path = "cardinality/explorer.rs"]
mod explorer;
#[path = "cardinality/isolation.rs"]
mod isolation;
#[path = "cardinality/limits.rs"]
mod limits;
#[path = "cardinality/query_limits.rs"]
mod query_limits;
#[path = "cardinality/relabeling.rs"]
mod relabeling;
#[path = "cardinality/reserves.rs"]
mod reserves;
#[path = "cardinality/support.rs"]
mod support;

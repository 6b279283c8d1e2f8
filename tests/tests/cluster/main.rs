//! Tests of features on several nodes and regions.

mod agent;
mod alerting_nodes;
mod anonymous;
mod bootstrap;
mod cardinality;
mod cluster;
mod cluster_kinds;
mod cluster_snapshot;
mod config_drift;
mod fan_out;
mod history;
mod moves;
mod promql_nodes;
mod regions;
mod replace;
mod restrictions;
mod rules_nodes;
mod scrape_shards;
mod security_guides;
mod slos;
mod statefulset;
mod stored_state;

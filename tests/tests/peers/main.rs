//! Tests beside third-party software, such as Prometheus and Helm, and of the packages.

mod default_templates;
mod deploy;
mod dump;
mod end_to_end;
mod ha_pairs;
mod ha_relay;
mod image;
mod import;
mod migration;
mod promql_newer;
mod promql_peer;
mod query_compare;
mod rules_peer;
mod stack;

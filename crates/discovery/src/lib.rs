//! Service discovery: targets from the configuration, files, HTTP servers and clusters.
//!
//! Each discovery configuration of a job runs as one task that sends its whole list of target
//! groups on every change. If discovery fails, its last target groups are kept.

mod address;
pub mod aws;
pub mod azure;
mod config;
pub mod consul;
mod context;
pub mod dns;
pub mod docker;
mod file;
pub mod gce;
mod groups;
pub mod hosting;
mod http;
pub mod kubernetes;
mod labels;
mod lookups;
mod meta_labels;
mod metrics;
pub mod nomad;
pub mod openstack;
mod pages;
mod refresh;
pub mod registries;
mod shared_sources;
mod source;
mod source_health;
mod subscription;

pub use address::{check_target_address, is_loopback_address, is_loopback_host};
pub use config::{Discovery, TargetGroup};
pub use context::Context;
pub use groups::{
    GroupsError, parse_target_groups_json, parse_target_groups_yaml, read_target_groups_file,
};
pub use labels::GroupLabels;
pub use refresh::{Filter, Kind, Refreshed};
use source::Sender;
pub use source::{MissingPart, Source, Update};
pub use source_health::SourceHealth;

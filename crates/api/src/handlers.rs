//! One module per family of endpoints.

pub(crate) mod admin;
pub(crate) mod alertmanager;
pub(crate) mod backfill;
pub(crate) mod backup;
pub(crate) mod cardinality;
pub(crate) mod cluster;
pub(crate) mod explain;
pub(crate) mod features;
pub(crate) mod federate;
pub(crate) mod ha;
pub(crate) mod import;
pub(crate) mod management;
pub(crate) mod notifications;
pub(crate) mod otlp;
pub(crate) mod query;
pub(crate) mod read;
pub(crate) mod region;
pub(crate) mod rejections;
pub(crate) mod rule_files;
pub(crate) mod rules;
pub(crate) mod search;
pub(crate) mod status;
pub(crate) mod targets;
pub(crate) mod ui;
pub(crate) mod unimplemented;
pub(crate) mod write;

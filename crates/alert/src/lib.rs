//! The built-in Alertmanager: routing, grouping, muting and notifications.
//!
//! Path of an alert: `alert` → `state` (grouped by `route`; muted by `silence`, `interval` and
//! inhibition; deduplicated by the notification log) → `notify` (builds requests from `templates`
//! and `template_data`) → `deliver` (sends and retries), driven by `dispatch` behind `manager`.
//! `config` reads alertmanager.yml. `inbox` queues the alerts of a node's rules for the holder of
//! the alerting lease, which it reaches through a [`LeaseHolderClient`].
//!
//! State, routing and messages are functions of their arguments, including time. This crate
//! contains no PromQL, series storage, HTTP clients (see [`Transport`]) or servers.
//!
//! # State
//!
//! Each notification is persisted before it is sent, and its outcome afterwards (`state_store.rs`).
//! A resend that only extends an alert's end is not persisted. All work on the state runs on a
//! blocking thread (`dispatch.rs`). An alert from a rule expires only while the node sees a quorum
//! (`state/expiry.rs`).
//!
//! An integration with `send_resolved` is owed the end of each group that it was notified of, until
//! it has accepted that end itself (`state/incidents.rs`).
//!
//! Tenants share one state, in which the owner of an alert, not its labels, decides routing and
//! visibility (`tenants.rs`).
//!
//! # Regions
//!
//! Regions share no lease. They poll each other's notification logs and silences, and a standby
//! region sends the missing notifications after a wait (`state/peers.rs`). If regions disagree
//! about an alert, the region with the better [`Evidence`] decides (`state/peer_alert_states.rs`).

mod address;
mod alert;
mod config;
mod date_time;
mod deliver;
mod dispatch;
mod dropped;
mod encoding;
mod file_store;
mod inbox;
mod interval;
mod manager;
mod matcher;
mod metrics;
mod notification;
pub mod notify;
mod order;
mod redact;
mod region;
mod route;
mod route_labels;
mod schedule;
mod silence;
mod smtp_delivery;
mod snapshot;
mod standby;
mod state;
mod state_store;
mod template_data;
mod templates;
mod tenants;
mod yaml_reader;

pub use address::{EmailAddress, parse_email_address_list};
pub use alert::{
    Alert, Evidence, Expiry, WATCHDOG_NAMES, build_annotations, fingerprint_alert_labels,
};
pub use config::{
    Config, ConfigError, Extras, HttpConfigYaml, InhibitRule, Integration, Receiver, Service,
};
pub use date_time::parse_date_time;
pub use deliver::{Transport, TransportFailure};
pub use dropped::DropReason;
pub use inbox::{Inbox, LeaseHolderClient};
pub use interval::Interval;
pub use manager::RegionSilencesResponse;
pub use manager::{
    Alerting, AlertingDependencies, GlobalAlerts, IntakeReport, PeerResponse, random_uuid,
};
pub use matcher::{
    format_matcher, format_matchers, matches_label_value, parse_matcher, parse_matchers,
};
pub use notify::{MAX_RESPONSE_BYTES, Request, ServiceResponse};
pub use region::RegionName;
pub use route::{GroupTimers, Route};
pub use schedule::Schedule;
pub use silence::{
    LatestSilences, RegionSilences, Silence, SilenceScope, SilenceState, matcher_for_values,
};
#[doc(hidden)]
pub use smtp_delivery::fuzz_smtp_codec as fuzz_smtp;
pub use snapshot::{AlertStatus, GroupStatus, Snapshot};
pub use standby::Standby;
pub use state::QuorumSpan;
pub use state::{
    COPIED_FROM, Notification, NotifyReason, Overflow, SharedState, State, Suppression,
};
pub use state::{
    Delivery, Group, GroupId, LogEntry, LogKey, NotificationIntent, RecordChange, TrackedMap,
    decode_firing_rule_alerts,
};
pub use state_store::{AlertStateStore, Records, WriteError};
pub use template_data::TemplateData;
pub use templates::NotificationTemplates;
pub use tenants::{TenantConfig, Tenants};

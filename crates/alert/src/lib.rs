//! The built-in Alertmanager: routing, grouping, muting and notifications.
//!
//! Path of an alert: `alert` → `state` (grouped by `route`; muted by `silence`, `interval` and inhibition; deduplicated by
//! the notification log) → `notify` (builds requests from `templates` and `data`) → `deliver` (sends and retries), driven by
//! `dispatch` behind `manager`. `config` reads alertmanager.yml.
//!
//! State, routing and messages are functions of their arguments, including time. Not here: PromQL, series, HTTP clients (see
//! [`Transport`]) and servers.

mod address;
mod alert;
mod config;
mod cram_md5;
mod data;
mod deliver;
mod dispatch;
mod dropped;
mod encoding;
mod fields;
mod interval;
mod mail;
mod manager;
mod matcher;
mod metrics;
mod notification;
pub mod notify;
mod redact;
mod route;
mod schedule;
mod silence;
mod snapshot;
mod state;
mod state_store;
mod templates;

pub use address::{EmailAddress, parse_addresses};
pub use alert::{Alert, Expiry, fingerprint};
pub use config::{Config, ConfigError, Extras, Http, InhibitRule, Integration, Receiver, Service};
pub use data::TemplateData;
pub use deliver::{NoReply, Transport};
pub use dropped::DropReason;
pub use interval::Interval;
pub use manager::{Alerting, Around, Taken};
pub use matcher::{matcher_text, matchers_text, parse_matcher, parse_matchers};
pub use notify::{MAX_REPLY, Reply, Request};
pub use route::{Route, Timers};
pub use schedule::Schedule;
pub use silence::{Silence, SilenceState};
pub use snapshot::{AlertStatus, GroupStatus, Snapshot};
pub use state::{Change, Delivery, Group, GroupId, Intent, Kept, LogEntry, LogKey};
pub use state::{Notification, Overflow, Reason, State, Suppressed};
pub use state_store::{Memory, Unwritten};
pub use templates::Texts;

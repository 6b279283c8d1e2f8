//! Rules: files, groups, and what each evaluation does.
//!
//! The way of a rule: `file` (YAML, checked as promtool checks it) → `rule` (parsed) → `order` (what may run side by side) →
//! `step` (one evaluation, a pure function of state, moment and query result) → `group` (the shell around it: asks queries) →
//! `store` (samples and alerts) at its `turn`, under `manager` (which groups run). `share` says which node evaluates what;
//! `resume`, `restore` and `keep_firing` bring back what was remembered elsewhere or before; `renew` keeps alerts firing while
//! their rule cannot be evaluated.
//!
//! Not here: how queries are spread, where samples go, how alerts are delivered: see [`Queries`], [`AlertSink`] and
//! `model::seam::SampleSink`.

mod check;
mod emit;
mod file;
mod group;
mod keep_firing;
mod manager;
mod metrics;
pub mod notifier;
mod order;
mod renew;
mod restore;
mod resume;
mod rule;
mod sample;
mod seam;
mod share;
mod step;
mod store;
mod templates;
mod turn;
pub mod unit;
mod view;
mod wire;

pub use check::{Checked, check_files, check_text, problems};
pub use emit::quoted as yaml_text;
pub use file::{GroupSpec, RuleFile, RuleSpec, parse, parse_group};
pub use group::Settings;
pub use manager::{LoadError, Manager, load_text};
pub use restore::{GRACE_PERIOD, GroupState, LastSample, OUTAGE_TOLERANCE, restore, wanted};
pub use rule::{Defaults, Group, Rule, RuleKind};
pub use sample::{Sample, SampleValue, vector};
pub use seam::{AlertSink, Answer, Board, Queries};
pub use share::Peer;
pub use step::{Alert, AlertState, Moment, Notice, Outcome, RuleState, Step, step};
pub use templates::{Answers, Surroundings, Text};
pub use view::{AlertView, AlertingView, GroupView, Health, RuleView};

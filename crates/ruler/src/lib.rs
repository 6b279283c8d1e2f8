//! Recording and alerting rules: files, groups and evaluation.
//!
//! Path of a rule: `file` (YAML, checked as promtool does) → `rule` (parsed) → `batching`
//! (concurrency) → `evaluation` (one evaluation, a pure function of state, time and query result) →
//! `group` (runs the queries) → `output` (samples and alerts). `scheduler` schedules evaluations,
//! `manager` decides which groups run, and `assignment` on which node. `resume`, `restore` and
//! `keep_firing` recover state from another node or an earlier run; `resend` keeps alerts firing
//! while their rule cannot be evaluated. `preview` replays evaluations over stored samples.
//!
//! This crate does not distribute queries, store samples or deliver alerts; see [`Queries`],
//! [`AlertSink`] and `model::seam::SampleSink`.
//!
//! # Failover
//!
//! Every node computes the same owner for a group from the published groups and the reachable
//! nodes. The owner records each evaluation before and after it runs, so a successor neither
//! repeats nor skips one. Alerts are restored from the series that the rules wrote. A missed
//! evaluation is caught up only if some node saw ingestion available at that time
//! (see the crate `outages`).
//!
//! [`identity`] determines which rule files are the same file on all nodes.
//!
//! # Outages
//!
//! `catch_up` postpones evaluations while the backlog of an outage arrives, and fills the gap
//! afterwards. [`built_in`] defines the alerts for failures that no rule could report.
//!
//! # Global rules
//!
//! Global groups query all regions and mark their output (`scope.rs`), which queries then merge
//! across regions. Alerts and recorded samples carry the regions that they are based on or lack
//! (`global.rs`).
//!
//! # SLOs
//!
//! An SLO is expanded to one group when the configuration loads (`slo.rs`). Its queries are
//! rewritten to count exactly the stored events (`slo/indicator.rs`, `slo/counting.rs`). The
//! group's owner computes the past from stored samples and replaces the results that differ
//! (`slo/recompute.rs`): the whole period after an edit, and the last day regularly. A recorded
//! revision keeps the counts of other queries out of the budget without deleting them.
//!
//! # Stream aggregation
//!
//! An aggregation is a rule group that computes its outputs from raw samples and writes those that
//! differ from the stored ones (`aggregation.rs`). To detect changes, a checkpoint in the
//! coordination store summarises the inputs behind them.

mod adoption;
mod aggregation;
mod assignment;
mod batching;
pub mod built_in;
mod catch_up;
mod check;
mod denied;
mod evaluation;
mod file;
mod fixed_labels;
mod global;
mod group;
pub mod identity;
mod keep_firing;
mod manager;
mod metrics;
pub mod notifier;
mod output;
mod preview;
mod progress;
mod resend;
mod restore;
mod resume;
mod rule;
mod sample;
mod scheduler;
mod scope;
mod seam;
mod slo;
mod templates;
mod twins;
pub mod unit;
mod view;
mod wire;
mod yaml_output;

pub use aggregation::{Aggregation, AggregationOutput, warnings_for_rules_reading_expired_inputs};
pub use assignment::Peer;
pub use catch_up::{
    Hold, Outage, OutageCause, RecoveryPhase, has_group_caught_up, read_last_evaluation_time,
    wait_end_key,
};
pub use check::{CheckReport, check_rule_file_text, check_rule_files, lint_duplicate_rules};
pub use evaluation::{
    Alert, AlertState, EvaluationTime, Outcome, OutgoingAlert, RuleState, Step, evaluate_rule,
};
pub use file::{
    GroupSpec, RuleFile, RuleSpec, parse_rule_file, parse_rule_group, read_rule_file_text,
};
pub use global::{Coverage, Evidence, Outages};
pub use group::Settings;
pub use manager::{LoadError, Manager, load_rule_groups_from_text};
pub use preview::{Preview, PreviewEnvironment, PreviewResult, PreviewRunner, PreviewedAlert};
pub use restore::{
    GRACE_PERIOD, GroupState, LastSample, OUTAGE_TOLERANCE, alerts_for_state_matchers,
    restore_pending_alert_start_times,
};
pub use rule::{Defaults, Group, Rule, RuleKind};
pub use sample::{Sample, SampleValue, to_instant_vector};
pub use scope::{RuleScope, check_global_rule_names};
pub use seam::{
    AlertSink, CoordinationStore, Queries, RegionFilter, RegionalResult, SeriesVisitor,
    TimedQueryResult,
};
pub use slo::{SLO_ID_LABEL, SLO_RETENTION, Slo, SloPeriod, parse_slos};
pub use templates::{TemplateEnvironment, TemplateQueryResults, TemplateText};
pub use view::{AlertView, AlertingView, GroupView, Health, RuleView};
pub use yaml_output::yaml_scalar as yaml_text;

//! Finds what changed in a period, compared with a baseline, and where.
//!
//! [`find_changes`] runs these stages, each under the limits of the user's query (`reader.rs`):
//!
//! 1. `signal.rs` evaluates the expression to explain.
//! 2. `context.rs` finds what that is about (`entity.rs`, `subject.rs`) and what it calls
//!    (`calls.rs`), and selects the related series (`scope.rs`).
//! 3. `table.rs` reads each series once, and keeps one value per step of the `grid.rs`
//!    (`resample.rs`). `coverage.rs` reports what is missing.
//! 4. `facts.rs` lists what happened to the workloads and nodes, and `targets.rs` derives when
//!    targets started, restarted and stopped, and their versions.
//! 5. `family.rs` groups the series of one metric and service. `locate.rs` tests their groups
//!    (`curve.rs`, `shift.rs`), and narrows each change down to the labels that it is confined to
//!    (`effect.rs`).
//! 6. `describe.rs` names and scores the changes, `daily.rs` finds those of every day, and
//!    `rank.rs` merges and orders them.
//!
//! The result depends only on the stored samples, not on the order in which they are read.

mod calls;
mod context;
mod coverage;
mod curve;
mod daily;
mod describe;
mod effect;
mod entity;
mod facts;
mod family;
mod grid;
mod locate;
mod rank;
mod reader;
mod report;
mod resample;
mod scope;
mod search;
mod shift;
mod signal;
mod subject;
mod table;
mod targets;

pub use entity::{Entity, Field, find_entities};
pub use grid::Period;
pub use report::{
    Change, Direction, Event, EventKind, Fact, FactKind, Measure, MissingSource, Relation, Report,
    SignalSummary, Threshold, Trend,
};
pub use search::{RecordingRule, Request, find_changes};

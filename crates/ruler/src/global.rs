//! The evaluation of global rules, whose results may lack regions.
//!
//! | module | job |
//! |---|---|
//! | `region_coverage` | which regions an evaluation read, and which an alert depends on |
//! | `outages` | regions that have recovered, but may still be receiving their backlog |
//! | `evaluate` | one rule at one evaluation time |
//! | `schedule` | runs the rules of a group so that none waits for a region that only another rule reads |
//! | `records` | firing alerts in the coordination store, for the node that resumes the group |

mod evaluate;
mod outages;
mod records;
mod region_coverage;
mod schedule;
#[cfg(test)]
mod simulation;

pub use self::outages::Outages;
pub(crate) use self::records::key_of_all_regions_evaluated_marker;
pub use self::region_coverage::{Coverage, Evidence};
pub(crate) use self::schedule::ScheduledRule;

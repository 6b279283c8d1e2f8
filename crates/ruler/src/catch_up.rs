//! What rules do during and after an outage. The crate `outages` decides how long they wait.
//!
//! Evaluations within an outage are skipped, and their recorded series are filled later. Those after
//! it are postponed while a backlog arrives, and then run in order. Nothing waits for a series that
//! is absent, because series end all the time.
//!
//! | module | job |
//! |---|---|
//! | `outage` | an outage, and the times that follow from it |
//! | `recovery` | decides whether an evaluation runs, waits or is skipped |
//! | `watchdog` | evaluates the watchdog meanwhile |
//! | `hold` | the outputs that must not change in one evaluation |
//! | `unscraped` | finds the jobs that have a gap, and holds their outputs |
//! | `inputs` | the raw series and the groups behind a rule |
//! | `sensitivity` | how missing samples can change the result of an expression |
//! | `fill` | records afterwards what was held or skipped |
//! | `records` | the state in the coordination store, for the next owner of the group |

mod fill;
mod hold;
mod inputs;
mod outage;
mod records;
mod recovery;
mod sensitivity;
mod unscraped;
mod watchdog;

pub use self::hold::Hold;
pub(crate) use self::hold::Outputs;
pub(crate) use self::inputs::{Inputs, RecordingRules};
pub(crate) use self::outage::format_time;
pub use self::outage::{Outage, OutageCause, RecoveryPhase};
pub use self::records::{has_group_caught_up, read_last_evaluation_time, wait_end_key};
pub(crate) use self::recovery::{Plan, Recovery};
pub(crate) use self::sensitivity::keeps_label_separate;
pub(crate) use self::unscraped::format_selector;

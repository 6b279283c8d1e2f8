//! What rules do while their data is incomplete because of an outage of this cluster or of a region.
//!
//! Senders have no reliable identity, so the data itself shows who has caught up: a target lags
//! while a series that it had before the outage has neither a fresh sample nor a staleness marker.
//! Only the outputs that a lagging target could change are held.
//!
//! | module | job |
//! |---|---|
//! | `outage` | the cause and period of an outage |
//! | `inputs` | the raw series behind a rule, through the recording rules that it reads |
//! | `sensitivity` | how missing samples can change the result of an expression |
//! | `warm_up` | how long a gap lowers its value |
//! | `selector` | one set of series that a rule waits for |
//! | `check` | the queries that find its lagging targets |
//! | `resumed` | the targets that have no backlog, because their scraper was down too |
//! | `backlog` | what they have shown so far |
//! | `wait` | follows one outage until its targets have caught up |
//! | `hold` | the outputs of a rule that must not change in one evaluation |
//! | `recovery` | a group's waits for the outages of this cluster |
//! | `records` | their state in the coordination store, for the next owner of the group |
//! | `fill` | records afterwards what was held or skipped |

mod backlog;
mod check;
mod fill;
mod hold;
mod inputs;
mod outage;
mod records;
mod recovery;
mod resumed;
mod selector;
mod sensitivity;
mod wait;
mod warm_up;

pub use self::hold::Hold;
pub(crate) use self::inputs::{Inputs, RecordingRules};
pub use self::outage::{Outage, OutageCause};
pub use self::records::{has_group_caught_up, read_missing_senders};
pub(crate) use self::recovery::Recovery;
pub(crate) use self::sensitivity::keeps_label_separate;
pub(crate) use self::wait::Wait;

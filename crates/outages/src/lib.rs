//! Tracks the outages of this cluster and of other regions, decides how long each tenant's rules
//! wait afterwards, and sends the built-in alerts. The ruler's `catch_up` applies the waits.
//!
//! Rules wait for a backlog that is arriving, never for a series that is absent.
//!
//! | module | job |
//! |---|---|
//! | `tracker` | observes whether the cluster works, and reports its outages |
//! | `periods`, `scraping` | the periods in which it stored and scraped |
//! | `history` | learns of the periods that this node has not seen |
//! | `senders` | observes which tenants have senders, and their backlogs |
//! | `unauthorized` | shares which senders are rejected for lack of a role |
//! | `waits` | computes the wait after each outage from all that |
//! | `records` | what nodes share through the coordination store |
//! | `regions` | probes other regions |
//! | `built_in_alerts` | pages for the failures that no rule could report |
//! | `clock_steps` | waits until the cluster has judged a step of this node's clock |
//! | `alert_copy` | keeps the firing alerts for a start without a quorum |

mod alert_copy;
mod built_in_alerts;
mod clock_steps;
mod history;
mod periods;
mod records;
mod regions;
mod scraping;
mod senders;
mod tracker;
mod unauthorized;
mod waits;

pub use built_in_alerts::{AlertDestinations, AlertingRole, start_built_in_alerts};
pub use regions::RegionOutages;
pub use tracker::{Dependencies, Tracker};

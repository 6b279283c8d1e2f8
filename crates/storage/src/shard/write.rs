//! The write path. The leader turns write batches into one log entry (`planner`, `plan_*`, `ha_*`,
//! `plan_decisions`); every replica applies it (`apply`) and encodes closed tiles (up to 32 scrapes
//! of a target) into storage pages (`seal`).

pub(super) mod apply;
pub(super) mod apply_write;
mod delta_receipt;
mod ha_batch;
mod ha_churn;
mod ha_dedup;
mod ha_failed_scrapes;
mod ha_pair;
mod ha_scrapes;
mod ha_series;
pub(super) mod lookup;
pub(super) mod outcome;
pub(super) mod plan_batch;
pub(super) mod plan_decisions;
pub(super) mod plan_deltas;
pub(super) mod plan_extras;
mod plan_ha_pairs;
pub(super) mod plan_order;
mod plan_zeros;
pub(super) mod planner;
mod prefetch;
pub(super) mod seal;

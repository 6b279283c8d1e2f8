//! The labels that say where a series or an alert belongs: to one region, or to all of them.

use crate::Labels;

/// The region of a series. It is added on read and never stored.
pub const REGION_LABEL: &str = "__region__";
/// What [`REGION_LABEL`] becomes in the output of a global rule.
pub const SOURCE_REGION_LABEL: &str = "source_region";
/// Has the value [`GLOBAL`] on the series and alerts of global rules.
pub const SCOPE_LABEL: &str = "__scope__";
/// See [`SCOPE_LABEL`].
pub const GLOBAL: &str = "global";

/// Whether a series or an alert comes from a global rule.
pub fn is_global(labels: &Labels) -> bool {
    labels.get(SCOPE_LABEL) == Some(GLOBAL)
}

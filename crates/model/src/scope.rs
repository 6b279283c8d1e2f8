//! The labels that mark a series or an alert as regional or global.

use crate::Labels;

/// The label that holds the region of a series. It is added on read and never stored.
pub const REGION_LABEL: &str = "__region__";
/// The name that replaces [`REGION_LABEL`] in the output of a global rule.
pub const SOURCE_REGION_LABEL: &str = "source_region";
/// The label that has the value [`GLOBAL`] on the series and alerts of global rules.
pub const SCOPE_LABEL: &str = "__scope__";
/// The value of [`SCOPE_LABEL`] on the output of global rules.
pub const GLOBAL: &str = "global";

/// Whether a series or an alert comes from a global rule.
pub fn has_global_rule_scope_label(labels: &Labels) -> bool {
    labels.get(SCOPE_LABEL) == Some(GLOBAL)
}

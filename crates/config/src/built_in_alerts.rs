//! `isobar.built_in_alerts`: the settings of the alerts that nodes send from their own memory.

use crate::section::Section;

/// The validated `isobar.built_in_alerts` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltInAlerts {
    /// The value of the alerts' `severity` label.
    pub severity: String,
    /// How long a fault lasts before its alert fires, in milliseconds.
    pub for_duration: i64,
}

impl Default for BuiltInAlerts {
    fn default() -> Self {
        Self {
            severity: "critical".to_owned(),
            for_duration: 60_000,
        }
    }
}

pub(crate) fn read_built_in_alerts(block: &mut Section<'_>) -> BuiltInAlerts {
    let defaults = BuiltInAlerts::default();
    let Some(mut section) = block.subsection("built_in_alerts") else {
        return defaults;
    };
    let settings = BuiltInAlerts {
        severity: section.read_text_or("severity", &defaults.severity),
        for_duration: section.read_exact_duration_or("for", defaults.for_duration),
    };
    if settings.severity.trim().is_empty() {
        section.report_validation_error("severity", "severity must not be empty");
    }

    let effective = section.into_effective_config();
    block.record_effective_value("built_in_alerts", effective);
    settings
}

//! Reads `isobar.alerting`: the fallbacks for unreachable receivers, whether each receiver may get
//! duplicate notifications, and the form of incident keys.

use alert::Extras;

use crate::section::Section;

/// The default time for which a receiver is retried before its fallback receivers are notified, in
/// ms.
const DEFAULT_FALLBACK_AFTER_MS: i64 = 120_000;

/// Reads `isobar.alerting`. The receiver names are validated later, against the Alertmanager
/// configuration.
pub(crate) fn read_receiver_fallback_and_delivery_config(block: &mut Section<'_>) -> Extras {
    let mut extras = Extras {
        fallback_after: DEFAULT_FALLBACK_AFTER_MS,
        ..Extras::default()
    };
    let Some(mut section) = block.subsection("alerting") else {
        return extras;
    };

    if let Some(mut fallback) = section.subsection("fallback") {
        extras.fallback_after =
            fallback.read_positive_duration_or("after", DEFAULT_FALLBACK_AFTER_MS);
        for name in fallback.keys_matching(|name| name != "after") {
            let fallback_receivers = fallback.read_text_list(name);
            if fallback_receivers.is_empty() {
                fallback
                    .report_validation_error(name, format!("{name:?} lists no fallback receiver"));
            }
            extras.fallback.insert(name.to_owned(), fallback_receivers);
        }
        let out = fallback.into_effective_config();
        section.record_effective_value("fallback", out);
    }

    if let Some(mut delivery) = section.subsection("delivery") {
        for name in delivery.keys_matching(|_| true) {
            let mode = delivery.read_enum_string(name, &["fail_open", "no_duplicate"]);
            if mode.as_deref() == Some("no_duplicate") {
                extras.no_duplicate.insert(name.to_owned());
            }
        }
        let out = delivery.into_effective_config();
        section.record_effective_value("delivery", out);
    }

    let keys = section.read_enum_string("incident_keys", &["region", "alertmanager"]);
    extras.keeps_alertmanager_keys = keys.as_deref() == Some("alertmanager");

    let out = section.into_effective_config();
    block.record_effective_value("alerting", out);
    extras
}

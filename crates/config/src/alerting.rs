//! `isobar.alerting`: fallbacks for unreachable receivers, and receivers that may be notified twice.

use alert::Extras;

use crate::section::Section;

/// For how long a receiver is tried before others are told, ms.
const AFTER: i64 = 120_000;

/// Reads the block. Whether the receivers exist is seen with the alertmanager file.
pub(crate) fn alerting(block: &mut Section<'_>) -> Extras {
    let mut extras = Extras { fallback_after: AFTER, ..Extras::default() };
    let Some(mut section) = block.section("alerting") else { return extras };
    if let Some(mut fallback) = section.section("fallback") {
        extras.fallback_after = fallback.duration_or("after", AFTER);
        for name in fallback.keys(|name| name != "after") {
            let others = fallback.texts(name);
            if others.is_empty() {
                fallback.problem(name, format!("{name:?} lists no fallback receiver"));
            }
            extras.fallback.insert(name.to_owned(), others);
        }
        let out = fallback.finish();
        section.put("fallback", out);
    }
    if let Some(mut delivery) = section.section("delivery") {
        for name in delivery.keys(|_| true) {
            let how = delivery.one_of(name, &["fail_open", "no_duplicate"]);
            if how.as_deref() == Some("no_duplicate") {
                extras.no_duplicate.insert(name.to_owned());
            }
        }
        let out = delivery.finish();
        section.put("delivery", out);
    }
    let out = section.finish();
    block.put("alerting", out);
    extras
}

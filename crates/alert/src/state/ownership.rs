//! Keeps alerts of different tenants apart when their labels are equal.
//!
//! Receivers and the notification log identify an alert by its labels, and the operator's alerts
//! may carry any tenant's name. The alert that arrives second therefore gets an additional label.
//! All other alerts keep their labels and fingerprints.

use super::State;
use crate::alert::{Alert, fingerprint_alert_labels};
use crate::config::Config;

/// The label that distinguishes otherwise equal alerts. Its value is always the alert's owner, so
/// no two tenants can produce the same labels with it.
const OWNER_LABEL: &str = "isobar_owner";

impl State {
    /// Adds the owner label to an incoming alert if another tenant's alert has the same labels.
    /// Returns the resulting fingerprint.
    pub(super) fn add_owner_label_on_collision(
        &self,
        config: &Config,
        alert: &mut Alert,
        now: i64,
    ) -> u64 {
        let Some(owner) = alert.owner.as_deref().filter(|_| config.tenants.is_enabled) else {
            return alert.fingerprint();
        };
        if alert.labels.get(OWNER_LABEL).is_some() {
            alert.labels = alert.labels.with_label(OWNER_LABEL, owner);
            return alert.fingerprint();
        }

        let plain_fingerprint = alert.fingerprint();
        let existing = self.alerts.get(&plain_fingerprint);
        // A stored alert without an owning tenant is assumed to be the same alert as the incoming
        // one.
        let is_foreign = existing
            .and_then(|existing| existing.owner.as_deref())
            .is_some_and(|other| other != owner);
        if !is_foreign && existing.is_some_and(|existing| !existing.is_resolved(now)) {
            return plain_fingerprint;
        }

        let labels = alert.labels.with_label(OWNER_LABEL, owner);
        let labeled_fingerprint = fingerprint_alert_labels(&labels);
        // An alert keeps the owner label while it fires, even after the other tenant's alert is
        // gone.
        if !is_foreign
            && self
                .alerts
                .get(&labeled_fingerprint)
                .is_none_or(|existing| existing.is_resolved(now))
        {
            return plain_fingerprint;
        }
        alert.labels = labels;
        labeled_fingerprint
    }
}

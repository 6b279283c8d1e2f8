//! Keeps alerts of different tenants apart when their labels are equal.
//!
//! An alert is known by its labels, to receivers and in the notification log, and the operator's alerts may carry any tenant's
//! name. The alert that comes second therefore gets a further label. All others keep their labels and fingerprints.

use super::State;
use crate::alert::{Alert, fingerprint};
use crate::config::Config;

/// Its value is always the alert's owner, so no two tenants can produce the same labels with it.
const OWNER_LABEL: &str = "isobar_owner";

impl State {
    /// Gives an incoming alert labels that no other tenant's alert has, and returns their fingerprint.
    pub(super) fn identify(&self, config: &Config, alert: &mut Alert, now: i64) -> u64 {
        let Some(owner) = alert.owner.as_deref().filter(|_| config.tenants.is_enabled) else {
            return alert.fingerprint();
        };
        if alert.labels.get(OWNER_LABEL).is_some() {
            alert.labels = alert.labels.with(OWNER_LABEL, owner);
            return alert.fingerprint();
        }
        let plain = alert.fingerprint();
        let known = self.alerts.get(&plain);
        // An alert without an owner was recorded by an earlier version, and is taken to be this one.
        let is_foreign = known.and_then(|known| known.owner.as_deref()).is_some_and(|other| other != owner);
        if !is_foreign && known.is_some_and(|known| !known.is_resolved(now)) {
            return plain;
        }
        let labels = alert.labels.with(OWNER_LABEL, owner);
        let distinct = fingerprint(&labels);
        // It keeps the label while it fires, even after the other alert is gone.
        if !is_foreign && self.alerts.get(&distinct).is_none_or(|known| known.is_resolved(now)) {
            return plain;
        }
        alert.labels = labels;
        distinct
    }
}

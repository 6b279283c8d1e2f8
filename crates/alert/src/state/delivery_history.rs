//! The delivery history: receiver, content, time and response of each notification.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Labels;
use serde::{Deserialize, Serialize};

use super::{LogKey, NotifyReason, State};
use crate::encoding::labels;

/// The maximum number of entries in the delivery history.
const MAX_DELIVERIES: usize = 10_000;
/// When the delivery history is full, a tenant with more entries than this evicts its own oldest
/// entry.
const TENANT_SHARE: usize = MAX_DELIVERIES / 10;
/// How long deliveries are kept, in ms.
const RETENTION_MS: i64 = 30 * 24 * 3_600_000;
/// The maximum size of a stored delivery error, in bytes.
const MAX_ERROR_BYTES: usize = 1000;

/// An entry of the delivery history: the outcome of one notification to one integration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delivery {
    /// The time at which the delivery ended, in ms.
    pub at: i64,
    /// The delivered notification's group key, receiver and integration.
    pub key: LogKey,
    /// The change or timer that triggered the notification.
    pub reason: NotifyReason,
    /// The `group_by` labels that the group's alerts share.
    #[serde(with = "labels")]
    pub labels: Labels,
    /// The number of firing alerts in the notification.
    pub firing: usize,
    /// The number of resolved alerts in the notification.
    pub resolved: usize,
    /// The number of delivery attempts.
    pub attempts: u32,
    /// The delivery error, or empty on success.
    pub error: String,
    /// For a fallback delivery, the original receiver that was unreachable. Otherwise empty.
    #[serde(default)]
    pub instead_of: String,
    /// The numbers of firing and resolved alerts by tenant. Empty without multi-tenancy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, [usize; 2]>,
}

impl State {
    /// Adds an entry to the delivery history, evicting an old entry if it is full.
    pub fn record_delivery(&mut self, mut delivery: Delivery) {
        delivery
            .error
            .truncate(delivery.error.floor_char_boundary(MAX_ERROR_BYTES));
        let number = self
            .journal
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        if self.journal.len() >= MAX_DELIVERIES {
            let mut same_tenants = self
                .journal
                .iter()
                .filter(|(_, other)| other.tenants.keys().eq(delivery.tenants.keys()));
            let oldest = same_tenants
                .next()
                .filter(|_| same_tenants.nth(TENANT_SHARE).is_some())
                .or(self.journal.first_key_value());
            if let Some(oldest) = oldest.map(|(number, _)| *number) {
                self.journal.remove(&oldest);
            }
        }
        self.journal.insert(number, Arc::new(delivery));
    }

    pub(super) fn remove_old_deliveries(&mut self, now: i64) {
        self.journal
            .retain(|_, delivery| delivery.at + RETENTION_MS > now);
    }
}

//! The delivery history: receiver, content, time and response of each notification.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Labels;
use serde::{Deserialize, Serialize};

use super::{LogKey, NotifyReason, State};
use crate::encoding::labels;

/// Deliveries that are remembered.
const MOST: usize = 10_000;
/// In a full journal, a tenant with more deliveries than this replaces its own.
const SHARE: usize = MOST / 10;
/// For how long, ms.
const RETENTION: i64 = 30 * 24 * 3_600_000;
/// Bytes of an error.
const MAX_ERROR: usize = 1000;

/// A delivery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delivery {
    /// When it ended, ms.
    pub at: i64,
    /// Who was told of which group.
    pub key: LogKey,
    /// Why.
    pub reason: NotifyReason,
    /// What the group's alerts have in common by the route.
    #[serde(with = "labels")]
    pub labels: Labels,
    /// How many of its alerts fired.
    pub firing: usize,
    /// How many had ended.
    pub resolved: usize,
    /// How often it was tried.
    pub attempts: u32,
    /// Why it was not delivered; empty = it was.
    pub error: String,
    /// The receiver that could not be reached, when this one was told instead.
    #[serde(default)]
    pub instead_of: String,
    /// With multi-tenancy: `firing` and `resolved` by tenant.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, [usize; 2]>,
}

impl State {
    /// Adds a delivery to the journal.
    pub fn note(&mut self, mut delivery: Delivery) {
        delivery.error.truncate(delivery.error.floor_char_boundary(MAX_ERROR));
        let number = self.journal.last_key_value().map_or(0, |(last, _)| last + 1);
        if self.journal.len() >= MOST {
            let mut own =
                self.journal.iter().filter(|(_, other)| other.tenants.keys().eq(delivery.tenants.keys()));
            let oldest = own.next().filter(|_| own.nth(SHARE).is_some()).or(self.journal.first_key_value());
            if let Some(oldest) = oldest.map(|(number, _)| *number) {
                self.journal.remove(&oldest);
            }
        }
        self.journal.insert(number, Arc::new(delivery));
    }

    pub(super) fn clean_journal(&mut self, now: i64) {
        self.journal.retain(|_, delivery| delivery.at + RETENTION > now);
    }
}

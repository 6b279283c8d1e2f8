//! Isobar's additions to alertmanager.yml: fallback receivers, and receivers that may be notified twice.

use std::collections::{BTreeMap, BTreeSet};

use super::Config;

/// Settings by the names of receivers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extras {
    /// Who is told instead when a receiver cannot be reached: the first of them that can.
    pub fallback: BTreeMap<String, Vec<String>>,
    /// For how long a receiver is tried before, ms.
    pub fallback_after: i64,
    /// Receivers that are rather told never than twice, when nobody knows whether a notification has arrived.
    pub no_duplicate: BTreeSet<String>,
}

/// The least time for each receiver that stands in for another, ms.
pub(crate) const STAND_IN: i64 = 30_000;

impl Extras {
    /// For how long it is tried to tell a receiver or who stands in for it, if it is `usual` for others.
    pub(crate) fn time_for(&self, receiver: &str, usual: i64) -> i64 {
        let others = self.fallback.get(receiver).map_or(0, Vec::len) as i64;
        if others == 0 { usual } else { usual.max(self.fallback_after + others * STAND_IN) }
    }
}

impl Config {
    /// Adds `extras`. Fails with everything that names no receiver.
    pub fn with(self, extras: Extras) -> Result<Self, String> {
        let named = extras.fallback.iter().flat_map(|(name, others)| std::iter::once(name).chain(others));
        let unknown: BTreeSet<&String> =
            named.chain(&extras.no_duplicate).filter(|name| !self.receivers.contains_key(*name)).collect();
        if let Some(name) = unknown.first() {
            let others =
                if unknown.len() > 1 { format!(" (and {} more)", unknown.len() - 1) } else { String::new() };
            return Err(format!(
                "isobar.alerting: undefined receiver {name:?}{others} in the Alertmanager configuration file"
            ));
        }
        if let Some((name, _)) = extras.fallback.iter().find(|(name, others)| others.contains(name)) {
            return Err(format!("isobar.alerting.fallback: {name:?} cannot be its own fallback"));
        }
        Ok(Self { extras, ..self })
    }
}

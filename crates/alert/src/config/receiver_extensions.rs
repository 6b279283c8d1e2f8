//! Isobar's additions to alertmanager.yml: fallback receivers, and the choice of which receivers
//! may get a duplicate notification.

use std::collections::{BTreeMap, BTreeSet};

use super::Config;

/// Isobar's additional receiver settings, by receiver name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extras {
    /// The fallbacks of each receiver. If the receiver is unreachable, the first reachable fallback
    /// is notified instead.
    pub fallback: BTreeMap<String, Vec<String>>,
    /// How long a receiver is tried before its fallbacks, in milliseconds.
    pub fallback_after: i64,
    /// The receivers with at-most-once delivery: a notification whose outcome is unknown is not
    /// sent again.
    pub no_duplicate: BTreeSet<String>,
    /// Whether the keys of new incidents lack the region, as Alertmanager's do.
    pub keeps_alertmanager_keys: bool,
}

/// The minimum time allowed for each fallback receiver, in milliseconds.
pub(crate) const FALLBACK_TIMEOUT_MS: i64 = 30_000;

impl Extras {
    /// Returns the time in milliseconds allowed for notifying `receiver` and its fallbacks; at
    /// least `default_timeout`.
    pub(crate) fn delivery_timeout(&self, receiver: &str, default_timeout: i64) -> i64 {
        let fallback_count = self.fallback.get(receiver).map_or(0, Vec::len) as i64;
        if fallback_count == 0 {
            default_timeout
        } else {
            default_timeout.max(self.fallback_after + fallback_count * FALLBACK_TIMEOUT_MS)
        }
    }
}

impl Config {
    /// Adds Isobar's additional receiver settings to the configuration. Fails if they name an
    /// undefined receiver, or make a receiver its own fallback.
    pub fn with_receiver_extensions(self, extras: Extras) -> Result<Self, String> {
        let referenced = extras
            .fallback
            .iter()
            .flat_map(|(name, others)| std::iter::once(name).chain(others));
        let unknown: BTreeSet<&String> = referenced
            .chain(&extras.no_duplicate)
            .filter(|name| !self.receivers.contains_key(*name))
            .collect();
        if let Some(name) = unknown.first() {
            let others = if unknown.len() > 1 {
                format!(" (and {} more)", unknown.len() - 1)
            } else {
                String::new()
            };
            return Err(format!(
                "isobar.alerting: undefined receiver {name:?}{others} in the Alertmanager configuration file"
            ));
        }
        if let Some((name, _)) = extras
            .fallback
            .iter()
            .find(|(name, others)| others.contains(name))
        {
            return Err(format!(
                "isobar.alerting.fallback: {name:?} cannot be its own fallback"
            ));
        }
        Ok(Self { extras, ..self })
    }
}

//! Saves how many series each tenant has created today. Shards cannot recount that, so a new ledger
//! reads it from the coordination store. No write waits for the save.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use model::Failure;
use parking_lot::Mutex;
use replication::coordination::keys::LIMITS_PREFIX;
use serde::{Deserialize, Serialize};
use storage::head::DAY_MS;
use tokio::sync::Notify;

use super::usage::TOLERANCE_DIVISOR;
use super::{Limiter, REQUEST_TIMEOUT};
use crate::{
    RETRY_AFTER, decode_json_message, encode_json_message, upgrade_weak_ref_unless_node_is_stopping,
};

/// How long a count may stay unsaved while the difference is within the tolerance.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of series that a tenant created on one day.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DailyCount {
    pub(super) day: i64,
    pub(super) series: u64,
}

/// The counts that the coordination store may lack, by tenant.
#[derive(Default)]
pub(super) struct UnsavedCounts {
    counts: Mutex<HashMap<String, DailyCount>>,
    exceeds_tolerance: Notify,
}

impl UnsavedCounts {
    /// Schedules the save of `count`, of which `stored` series are saved.
    pub(super) fn insert(&self, tenant: &str, count: DailyCount, stored: u64, limit: u64) {
        if count.series > stored {
            self.counts.lock().insert(tenant.to_owned(), count);
        }
        if count.series - stored > limit / TOLERANCE_DIVISOR {
            self.exceeds_tolerance.notify_one();
        }
    }
}

fn key(tenant: &str) -> Vec<u8> {
    format!("{LIMITS_PREFIX}created/{tenant}").into_bytes()
}

impl Limiter {
    fn read_daily_count(&self, tenant: &str) -> Result<DailyCount, Failure> {
        let store = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?.coordinator();
        (store.get(&key(tenant))?).map_or(Ok(DailyCount::default()), |it| decode_json_message(&it))
    }

    /// Resets `created` if it is from another day, and raises it to at least today's count in the
    /// coordination store. Returns that stored count.
    pub(super) fn restore_series_created_today(
        &self,
        tenant: &str,
        created: &mut DailyCount,
    ) -> Result<u64, Failure> {
        let day = self.clock.now_ms().div_euclid(DAY_MS);
        let todays_series = |count: DailyCount| if count.day == day { count.series } else { 0 };
        let stored = todays_series(self.read_daily_count(tenant)?);
        *created = DailyCount {
            day,
            series: todays_series(*created).max(stored),
        };
        Ok(stored)
    }

    pub(super) async fn save_daily_counts_periodically(self: Arc<Self>) {
        while self.replication.strong_count() > 0 {
            let urgent = self.unsaved_counts.exceeds_tolerance.notified();
            // A timeout is the periodic save.
            let _ = tokio::time::timeout(SAVE_INTERVAL, urgent).await;
            self.save_daily_counts().await;
        }
    }

    pub(super) async fn save_daily_counts(&self) {
        let counts = self.unsaved_counts.counts.lock().clone();
        let timed_out = |_| {
            Err(Failure::unavailable(
                "no quorum responded in time",
                RETRY_AFTER,
            ))
        };
        let saved = tokio::time::timeout(REQUEST_TIMEOUT, self.write_daily_counts(&counts)).await;
        match saved.unwrap_or_else(timed_out) {
            Ok(()) => (self.unsaved_counts.counts.lock())
                .retain(|tenant, count| counts.get(tenant) != Some(count)),
            Err(error) => {
                tracing::warn!(%error, "failed to save the number of series created today")
            }
        }
    }

    async fn write_daily_counts(
        &self,
        counts: &HashMap<String, DailyCount>,
    ) -> Result<(), Failure> {
        let mut writes = Vec::new();
        for (tenant, count) in counts {
            // A later ledger may have saved a higher count.
            let stored = self.read_daily_count(tenant)?;
            if stored.day != count.day || stored.series < count.series {
                writes.push((key(tenant), Some(encode_json_message(count)?)));
            }
        }
        if !writes.is_empty() {
            let store = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?.coordinator();
            store.compare_and_set(Vec::new(), writes).await?;
        }
        Ok(())
    }
}

//! Records when nodes took buckets over and when they stopped, so that a node that was cut off can
//! tell in which periods no other node scraped its targets.
//!
//! Storage's fences cannot tell: they have no end, and after a few changes of owner they reject all
//! scrapes of a former one. An owner that vanished counts as still scraping, because it may be cut
//! off too and return with a buffer of its own.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use model::seam::{Fence, FencingToken, KeyValueStore};
use model::wire::{Wire, decode_with_version_byte, encode_with_version_byte};
use model::{Failure, NodeId};
use topology::buckets::BUCKETS;

use super::{CLOCK_UNCERTAINTY_MS, CoordinationStore, RETRY_DELAY};
use crate::shared::Shared;

/// The prefix of the keys of the events, which sort by time.
const EVENTS_PREFIX: &str = "history/events/";
/// The key with, for each bucket, the epoch after which all takeovers are recorded.
const HORIZON_KEY: &str = "history/horizon";
/// The key with a recent time. A node that sees it also sees all events from before that time.
const BARRIER_KEY: &str = "history/barrier";
const VERSION: u8 = 1;
/// Beyond this number of events, the older half is deleted.
const MAX_EVENTS: usize = 512;
/// How long a stopping node tries to record that.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A node, a time, and the epoch and bitmap of the buckets that it took over; `None` if it stopped.
type Event = (NodeId, i64, Option<(u64, Vec<u8>)>);

fn has_bucket(bitmap: &[u8], bucket: usize) -> bool {
    bitmap
        .get(bucket / 8)
        .is_some_and(|byte| byte & (1 << (bucket % 8)) != 0)
}

fn decode<T: Wire>(bytes: &[u8]) -> Result<T, Failure> {
    decode_with_version_byte(VERSION, bytes).ok_or_else(|| {
        Failure::internal("the history of target owners is corrupt or from a newer version")
    })
}

fn decode_horizon(bytes: Option<&[u8]>) -> Result<Vec<u64>, Failure> {
    bytes.map_or_else(|| Ok(vec![0; BUCKETS]), decode)
}

fn outdated_view() -> Failure {
    Failure::unavailable(
        "this node's history of target owners is not up to date",
        RETRY_DELAY,
    )
}

async fn record_event(records: &dyn KeyValueStore, event: Event) -> Result<(), Failure> {
    let (node, at, takeover) = &event;
    let epoch = takeover.as_ref().map_or(0, |(epoch, _)| *epoch);
    let key = format!("{EVENTS_PREFIX}{at:016x}-{:016x}-{epoch:x}", node.0);
    let value = encode_with_version_byte(VERSION, &event);
    // If the key exists, it has this event already.
    records
        .compare_and_set(key, None, Some(value))
        .await
        .map(drop)
}

pub(super) async fn record_takeover(
    records: &dyn KeyValueStore,
    node: NodeId,
    fence: &Fence,
) -> Result<(), Failure> {
    let mut bitmap = vec![0u8; BUCKETS / 8];
    for bucket in &fence.buckets {
        bitmap[usize::from(bucket / 8)] |= 1 << (bucket % 8);
    }
    record_event(records, (node, fence.from, Some((fence.epoch, bitmap)))).await
}

/// Records that this node's scrape loops have ended.
pub(crate) async fn record_stop(shared: &Shared) {
    let store = shared.coordination_store.get();
    let Some(store) = store.filter(|_| shared.metrics.scrapes.get() > 0) else {
        return;
    };
    let event = (store.node_id(), shared.clock.now_ms(), None);
    let outcome = tokio::time::timeout(STOP_TIMEOUT, record_event(store.records(), event)).await;
    if !matches!(outcome, Ok(Ok(()))) {
        tracing::info!(
            ?outcome,
            "failed to record that this node has stopped scraping"
        );
    }
}

/// The history as this node last read it.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The time up to which the events are known.
    read_at: i64,
    horizon: Vec<u64>,
    events: Vec<Event>,
}

impl History {
    /// Reads a history that has all events up to `due`.
    async fn read(records: &dyn KeyValueStore, due: i64, now: i64) -> Result<Self, Failure> {
        let time = |bytes: &Option<Vec<u8>>| bytes.as_deref().map_or(Ok(i64::MIN), decode);
        let barrier = records.get(BARRIER_KEY)?;
        if time(&barrier)? <= due {
            let value = encode_with_version_byte(VERSION, &now);
            // Another node's time serves as well.
            records
                .compare_and_set(BARRIER_KEY.into(), barrier, Some(value))
                .await
                .map_err(|error| Failure::unavailable(error.to_string(), RETRY_DELAY))?;
        }
        let read_at = time(&records.get(BARRIER_KEY)?)?.min(now);
        if read_at <= due {
            return Err(outdated_view());
        }

        let events = records.list_prefix(EVENTS_PREFIX)?;
        Ok(Self {
            read_at,
            events: events
                .iter()
                .map(|(_, bytes)| decode(bytes))
                .collect::<Result<_, _>>()?,
            // This comes last, because it is raised before events are deleted.
            horizon: decode_horizon(records.get(HORIZON_KEY)?.as_deref())?,
        })
    }

    fn had_no_other_owner(&self, token: &FencingToken) -> bool {
        let bucket = usize::from(token.bucket);
        let is_successor =
            |(epoch, bitmap): &(u64, Vec<u8>)| *epoch > token.epoch && has_bucket(bitmap, bucket);
        let mut successors = self
            .events
            .iter()
            .filter(|(_, _, takeover)| takeover.as_ref().is_some_and(is_successor))
            .peekable();
        let has_stopped = |owner: &NodeId, from: i64| {
            self.events.iter().any(|(node, at, takeover)| {
                node == owner
                    && takeover.is_none()
                    && (from..token.due - CLOCK_UNCERTAINTY_MS).contains(at)
            })
        };
        self.horizon.get(bucket).is_some_and(|epoch| *epoch <= token.epoch)
            // Without a successor, storage knows of a takeover that is missing here.
            && successors.peek().is_some()
            && successors.all(|(node, from, _)| token.due < *from || has_stopped(node, *from))
    }
}

/// Returns whether it is certain that no later owner has made the scrape that storage fenced off.
pub(crate) async fn had_no_other_owner(
    shared: &Shared,
    token: &FencingToken,
) -> Result<bool, Failure> {
    let now = shared.clock.now_ms();
    // Waiting for a time that a wrong clock gave would hold up the target's later scrapes.
    let Some(store) = shared.coordination_store.get().filter(|_| token.due < now) else {
        return Ok(false);
    };
    let mut history = shared.share.history.lock().await;
    if history.read_at <= token.due {
        *history = History::read(store.records(), token.due, now).await?;
    }
    Ok(history.had_no_other_owner(token))
}

/// Records that the takeovers of the given buckets up to the given epochs are unknown.
async fn raise_horizon(records: &dyn KeyValueStore, epochs: Vec<u64>) -> Result<(), Failure> {
    let stored = records.get(HORIZON_KEY)?;
    let old = decode_horizon(stored.as_deref())?;
    let new: Vec<u64> = old
        .iter()
        .zip(epochs)
        .map(|(old, new)| new.max(*old))
        .collect();
    let value = Some(encode_with_version_byte(VERSION, &new));
    if new == old
        || records
            .compare_and_set(HORIZON_KEY.into(), stored, value)
            .await?
    {
        return Ok(());
    }
    Err(outdated_view())
}

async fn delete_old_events(records: &dyn KeyValueStore) -> Result<(), Failure> {
    let mut events = records.list_prefix(EVENTS_PREFIX)?;
    if events.len() <= MAX_EVENTS {
        return Ok(());
    }
    events.truncate(events.len() - MAX_EVENTS / 2);
    let mut epochs = vec![0; BUCKETS];
    for (_, bytes) in &events {
        if let (_, _, Some((epoch, bitmap))) = decode::<Event>(bytes)? {
            for bucket in (0..BUCKETS).filter(|bucket| has_bucket(&bitmap, *bucket)) {
                epochs[bucket] = epoch.max(epochs[bucket]);
            }
        }
    }
    raise_horizon(records, epochs).await?;
    let deletions = events
        .into_iter()
        .map(|(key, bytes)| records.compare_and_set(key, Some(bytes), None));
    try_join_all(deletions).await.map(drop)
}

/// Bounds the history whenever the owners of targets change.
pub(crate) async fn maintain_history(shared: Arc<Shared>, store: Arc<dyn CoordinationStore>) {
    let mut owned = shared.share.subscribe_owned_buckets();
    while owned.changed().await.is_ok() {
        if let Err(error) = delete_old_events(store.records()).await {
            tracing::debug!(%error, "failed to update the history of target owners; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
            owned.mark_changed();
        }
    }
}

#[cfg(test)]
mod tests {
    use model::seam::fake::MemoryKeyValueStore;

    use super::*;

    async fn take_over(records: &MemoryKeyValueStore, node: u64, epoch: u64, from: i64) {
        let fence = Fence {
            buckets: vec![9],
            epoch,
            from,
        };
        record_takeover(records, NodeId(node), &fence)
            .await
            .unwrap();
    }

    async fn may_store(records: &MemoryKeyValueStore, epoch: u64, due: i64) -> bool {
        let history = History::read(records, due, due + 1).await.unwrap();
        history.had_no_other_owner(&FencingToken {
            bucket: 9,
            epoch,
            due,
        })
    }

    #[tokio::test]
    async fn only_periods_without_a_later_owner_are_free() {
        let records = MemoryKeyValueStore::default();
        take_over(&records, 1, 1, 0).await;
        assert!(
            !may_store(&records, 1, 500).await,
            "the fence is unexplained"
        );

        take_over(&records, 2, 2, 1000).await;
        record_event(&records, (NodeId(2), 2000, None))
            .await
            .unwrap();
        // A storage node keeps its ID and can keep its epoch over a restart.
        take_over(&records, 2, 2, 3000).await;
        take_over(&records, 3, 3, 4000).await;
        record_event(&records, (NodeId(3), 5000, None))
            .await
            .unwrap();
        for (due, is_free) in [
            (999, true),
            (1000, false),
            (2000, false),
            (2500, true),
            (3000, false),
            (6000, false),
        ] {
            assert_eq!(may_store(&records, 1, due).await, is_free, "{due}");
        }
        assert!(may_store(&records, 2, 6000).await);

        records.set_lagging(true);
        take_over(&records, 4, 4, 7000).await;
        assert!(History::read(&records, 8000, 9000).await.is_err());
    }

    #[tokio::test]
    async fn deleted_takeovers_free_nothing() {
        let records = MemoryKeyValueStore::default();
        for epoch in 1..=600 {
            take_over(&records, 2, epoch, epoch as i64 * 1000).await;
        }
        delete_old_events(&records).await.unwrap();
        assert_eq!(
            records.list_prefix(EVENTS_PREFIX).unwrap().len(),
            MAX_EVENTS / 2
        );
        assert!(!may_store(&records, 1, 2500).await);
        assert!(may_store(&records, 500, 500_500).await);
    }
}

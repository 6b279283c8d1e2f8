//! Scrapes through an outage of storage.

use std::sync::atomic::{AtomicBool, Ordering};

use model::seam::fake::{ManualClock, RecordingSink};
use model::seam::{BoxFuture, FencingToken, SampleSink, ScrapeMark};
use model::{Labels, Sample, TenantId};
use prometheus_client::registry::Registry;

use super::*;
use crate::manager::Manager;
use crate::options::Options;

/// Storage that takes 10 s to fail while it is down, as a shard without a leader does.
#[derive(Default)]
struct Storage {
    is_down: AtomicBool,
    stored: RecordingSink,
}

impl SampleSink for Storage {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(async move {
            if !self.is_down.load(Ordering::SeqCst) {
                return self.stored.write(batch).await;
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
            Err(Failure::unavailable("no leader", Duration::from_secs(1)))
        })
    }
}

struct World {
    storage: Arc<Storage>,
    receiver: Arc<RecordingSink>,
    manager: Manager,
}

impl World {
    fn new(buffer_bytes: usize, is_down: bool) -> Self {
        let storage = Arc::new(Storage { is_down: is_down.into(), ..Storage::default() });
        let receiver = Arc::new(RecordingSink::default());
        let options = Options { buffer_bytes, forward: Some(receiver.clone()), ..Options::default() };
        let clock = Arc::new(ManualClock::new(0));
        let manager = Manager::new(options, storage.clone(), clock, &mut Registry::default());
        Self { storage, receiver, manager }
    }

    /// A scrape with `series` series; without any it is the end of the target.
    async fn scrape(&self, target: u64, timestamp: i64, series: usize) -> Delivery {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark { target, timestamp });
        batch.token = Some(FencingToken { bucket: 1, epoch: 2, due: timestamp });
        for number in 0..series {
            let labels = Labels::from_pairs([("__name__", format!("m{number}"))]).unwrap();
            batch.push(&labels, [Sample { timestamp, value: 1.0 }], []);
        }
        deliver(&self.manager.shared_for_tests(), target, batch, Duration::from_secs(1)).await
    }

    async fn recover(&self) {
        self.storage.is_down.store(false, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(self.manager.shared_for_tests().metrics.buffer_bytes.get(), 0);
    }

    fn dropped(&self, reason: DropReason) -> u64 {
        self.manager.shared_for_tests().metrics.dropped(reason).get()
    }
}

/// The timestamps of the scrapes of `target`, each of which has kept its token.
fn timestamps(batches: &[WriteBatch], target: u64) -> Vec<i64> {
    assert!(batches.iter().all(|batch| batch.token.unwrap().due == batch.scrape.unwrap().timestamp));
    let marks = batches.iter().filter_map(|batch| batch.scrape).filter(|mark| mark.target == target);
    marks.map(|mark| mark.timestamp).collect()
}

#[tokio::test(start_paused = true)]
async fn held_scrapes_are_forwarded_at_once_and_stored_later_in_order() {
    let world = World::new(1 << 20, true);
    for timestamp in 0..30 {
        for target in [1, 2] {
            assert!(matches!(world.scrape(target, timestamp, 3).await, Delivery::Held(_)));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let (all, forwarded): (Vec<i64>, _) = ((0..30).collect(), world.receiver.take());
    assert_eq!((timestamps(&forwarded, 1), timestamps(&forwarded, 2)), (all.clone(), all.clone()));
    assert!(
        world.storage.stored.take().is_empty()
            && world.manager.shared_for_tests().metrics.write_failures.get() > 0
    );
    world.recover().await;
    let stored = world.storage.stored.take();
    assert_eq!((timestamps(&stored, 1), timestamps(&stored, 2)), (all.clone(), all));
    assert!(world.receiver.take().is_empty(), "nothing is forwarded twice");
}

#[tokio::test(start_paused = true)]
async fn what_overflows_is_counted_and_the_end_of_a_target_is_kept() {
    let world = World::new(20_000, true);
    for timestamp in 0..50 {
        world.scrape(1, timestamp, 20).await;
    }
    assert!(world.manager.shared_for_tests().metrics.buffer_bytes.get() <= 20_000);
    world.scrape(1, 50, 0).await;
    assert_eq!(world.receiver.take().len(), 51);
    world.recover().await;
    let dropped = world.dropped(DropReason::BufferFull) as i64;
    assert!((1..49).contains(&dropped), "{dropped}");
    assert_eq!(
        timestamps(&world.storage.stored.take(), 1),
        (0..50 - dropped).chain([50]).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn a_fenced_scrape_is_not_forwarded_and_a_rejected_one_is_not_retried() {
    let world = World::new(1 << 20, false);
    let fenced = WriteReport { rejected: [(RejectReason::Fenced, 1)].into(), ..WriteReport::default() };
    world.storage.stored.answer_next(Ok(fenced));
    assert!(matches!(world.scrape(1, 0, 1).await, Delivery::Fenced));
    world.storage.stored.answer_next(Err(Failure::invalid("never")));
    assert!(matches!(world.scrape(1, 1, 1).await, Delivery::Dropped(_)));
    assert!(matches!(world.scrape(1, 2, 1).await, Delivery::Stored(_)));
    assert_eq!(timestamps(&world.storage.stored.take(), 1), [0, 1, 2]);
    assert_eq!(timestamps(&world.receiver.take(), 1), [1, 2]);
    assert_eq!(world.dropped(DropReason::Rejected), 1);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_stores_what_it_can_and_counts_the_rest() {
    for (is_down, stored, dropped) in [(false, 4, 0), (true, 0, 3)] {
        let world = World::new(1 << 20, is_down);
        world.storage.stored.answer_next(Err(Failure::unavailable("no leader", Duration::ZERO)));
        for timestamp in 0..3 {
            assert!(matches!(world.scrape(1, timestamp, 1).await, Delivery::Held(_)));
        }
        world.manager.shutdown().await;
        assert_eq!(
            (world.storage.stored.take().len(), world.dropped(DropReason::Shutdown)),
            (stored, dropped)
        );
    }
}

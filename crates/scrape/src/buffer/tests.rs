//! Tests of scrape buffering during a storage outage.

use std::sync::atomic::{AtomicBool, Ordering};

use model::seam::fake::{ManualClock, RecordingSink};
use model::seam::{BoxFuture, FencingToken, SampleSink, ScrapeMark};
use model::{Labels, Sample, TenantId};
use prometheus_client::registry::Registry;

use super::*;
use crate::manager::Manager;
use crate::options::Options;

/// A mock storage whose writes take 10 s to fail while it is down, like those to a shard without a
/// leader.
#[derive(Default)]
struct MockStorage {
    is_down: AtomicBool,
    stored: RecordingSink,
}

impl SampleSink for MockStorage {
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

struct Fixture {
    storage: Arc<MockStorage>,
    forwarded: Arc<RecordingSink>,
    manager: Manager,
}

impl Fixture {
    fn new(buffer_bytes: usize, is_down: bool) -> Self {
        Self::with_state_dir(buffer_bytes, is_down, None)
    }

    fn with_state_dir(buffer_bytes: usize, is_down: bool, dir: Option<&std::path::Path>) -> Self {
        let storage = Arc::new(MockStorage {
            is_down: is_down.into(),
            ..MockStorage::default()
        });
        let forwarded = Arc::new(RecordingSink::default());
        let options = Options {
            buffer_bytes,
            state_dir: dir.map(Into::into),
            forward: Some(forwarded.clone()),
            ..Options::default()
        };
        let clock = Arc::new(ManualClock::new(0));
        let manager = Manager::new(options, storage.clone(), clock, &mut Registry::default());
        Self {
            storage,
            forwarded,
            manager,
        }
    }

    /// Delivers a scrape with `series_count` series. A scrape without series marks the target as
    /// ended.
    async fn deliver_test_scrape(
        &self,
        target: u64,
        timestamp: i64,
        series_count: usize,
    ) -> Delivery {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark { target, timestamp });
        batch.token = Some(FencingToken {
            bucket: 1,
            epoch: 2,
            due: timestamp,
        });
        for number in 0..series_count {
            let labels = Labels::from_pairs([("__name__", format!("m{number}"))]).unwrap();
            batch.push(
                &labels,
                [Sample {
                    timestamp,
                    value: 1.0,
                }],
                [],
            );
        }
        store_and_forward_scraped_samples(
            &self.manager.shared_scrape_state_for_tests(),
            target,
            batch,
            Duration::from_secs(1),
        )
        .await
    }

    async fn end_mock_storage_outage(&self) {
        self.storage.is_down.store(false, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(
            self.manager
                .shared_scrape_state_for_tests()
                .metrics
                .buffer_bytes
                .get(),
            0
        );
    }

    fn dropped_count(&self, reason: DropReason) -> u64 {
        self.manager
            .shared_scrape_state_for_tests()
            .metrics
            .dropped_scrapes_counter(reason)
            .get()
    }
}

/// Returns the timestamps of the scrapes of `target`, and asserts that each batch kept its fencing
/// token.
fn scrape_timestamps(batches: &[WriteBatch], target: u64) -> Vec<i64> {
    assert!(
        batches
            .iter()
            .all(|batch| batch.token.unwrap().due == batch.scrape.unwrap().timestamp)
    );
    let marks = batches
        .iter()
        .filter_map(|batch| batch.scrape)
        .filter(|mark| mark.target == target);
    marks.map(|mark| mark.timestamp).collect()
}

#[tokio::test(start_paused = true)]
async fn buffered_scrapes_are_forwarded_immediately_and_stored_later_in_order() {
    let fixture = Fixture::new(1 << 20, true);
    for timestamp in 0..30 {
        for target in [1, 2] {
            assert!(matches!(
                fixture.deliver_test_scrape(target, timestamp, 3).await,
                Delivery::Buffered(_)
            ));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    let expected: Vec<i64> = (0..30).collect();
    let forwarded = fixture.forwarded.take_batches();
    assert_eq!(
        (
            scrape_timestamps(&forwarded, 1),
            scrape_timestamps(&forwarded, 2)
        ),
        (expected.clone(), expected.clone())
    );
    assert!(
        fixture.storage.stored.take_batches().is_empty()
            && fixture
                .manager
                .shared_scrape_state_for_tests()
                .metrics
                .write_failures
                .get()
                > 0
    );

    fixture.end_mock_storage_outage().await;
    let stored = fixture.storage.stored.take_batches();
    assert_eq!(
        (scrape_timestamps(&stored, 1), scrape_timestamps(&stored, 2)),
        (expected.clone(), expected)
    );
    assert!(
        fixture.forwarded.take_batches().is_empty(),
        "nothing is forwarded twice"
    );
}

#[tokio::test(start_paused = true)]
async fn full_scrape_buffer_counts_dropped_scrapes_and_keeps_the_end_of_target_marker() {
    let fixture = Fixture::new(20_000, true);
    for timestamp in 0..50 {
        fixture.deliver_test_scrape(1, timestamp, 20).await;
    }
    assert!(
        fixture
            .manager
            .shared_scrape_state_for_tests()
            .metrics
            .buffer_bytes
            .get()
            <= 20_000
    );

    fixture.deliver_test_scrape(1, 50, 0).await;
    assert_eq!(fixture.forwarded.take_batches().len(), 51);

    fixture.end_mock_storage_outage().await;
    let dropped = fixture.dropped_count(DropReason::BufferFull) as i64;
    assert!((1..49).contains(&dropped), "{dropped}");
    assert_eq!(
        scrape_timestamps(&fixture.storage.stored.take_batches(), 1),
        (0..50 - dropped).chain([50]).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn fenced_and_rejected_scrapes_are_neither_forwarded_nor_retried() {
    let fixture = Fixture::new(1 << 20, false);
    let fenced = WriteReport {
        rejected: [(RejectReason::Fenced, 1)].into(),
        ..WriteReport::default()
    };
    fixture.storage.stored.set_next_result(Ok(fenced));
    assert!(matches!(
        fixture.deliver_test_scrape(1, 0, 1).await,
        Delivery::Fenced
    ));
    fixture
        .storage
        .stored
        .set_next_result(Err(Failure::invalid("never")));
    assert!(matches!(
        fixture.deliver_test_scrape(1, 1, 1).await,
        Delivery::Dropped(_)
    ));
    assert!(matches!(
        fixture.deliver_test_scrape(1, 2, 1).await,
        Delivery::Stored(_)
    ));
    assert_eq!(
        scrape_timestamps(&fixture.storage.stored.take_batches(), 1),
        [0, 1, 2]
    );
    assert_eq!(scrape_timestamps(&fixture.forwarded.take_batches(), 1), [2]);
    assert_eq!(fixture.dropped_count(DropReason::Rejected), 1);

    fixture.storage.stored.set_next_result(Ok(WriteReport {
        rejections: vec![(0, 3, RejectReason::SeriesLimit)],
        ..WriteReport::default()
    }));
    fixture.deliver_test_scrape(1, 3, 5).await;
    assert_eq!(fixture.forwarded.take_batches()[0].samples.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn shutdown_flushes_the_scrape_buffer_and_counts_unstored_scrapes() {
    for (is_down, stored, dropped) in [(false, 4, 0), (true, 0, 3)] {
        let fixture = Fixture::new(1 << 20, is_down);
        fixture
            .storage
            .stored
            .set_next_result(Err(Failure::unavailable("no leader", Duration::ZERO)));
        for timestamp in 0..3 {
            assert!(matches!(
                fixture.deliver_test_scrape(1, timestamp, 1).await,
                Delivery::Buffered(_)
            ));
        }
        fixture.manager.shutdown().await;
        assert_eq!(
            (
                fixture.storage.stored.take_batches().len(),
                fixture.dropped_count(DropReason::Shutdown)
            ),
            (stored, dropped)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn next_process_stores_the_buffer_and_counts_what_was_lost() {
    for is_truncated in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let before = Fixture::with_state_dir(10_000, true, Some(dir.path()));
        for (timestamp, series) in [(1, 2), (2, 2), (3, 1000)] {
            before.deliver_test_scrape(7, timestamp, series).await;
        }
        before.manager.shutdown().await;
        let path = dir.path().join("buffer");
        let bytes = std::fs::read(&path).unwrap();
        std::fs::write(&path, &bytes[..bytes.len() - usize::from(is_truncated)]).unwrap();

        let after = Fixture::with_state_dir(10_000, true, Some(dir.path()));
        after.manager.restore_buffered_scrapes().await;
        after.deliver_test_scrape(7, 4, 2).await;
        after.end_mock_storage_outage().await;
        let (stored, lost) = if is_truncated {
            (vec![4], 2)
        } else {
            (vec![1, 2, 4], 0)
        };
        assert_eq!(
            scrape_timestamps(&after.storage.stored.take_batches(), 7),
            stored
        );
        assert_eq!(scrape_timestamps(&after.forwarded.take_batches(), 7), [4]);
        assert_eq!(
            DropReason::ALL.map(|reason| after.dropped_count(reason)),
            [1, 0, lost]
        );
        assert!(!path.try_exists().unwrap());
        assert_eq!(
            path.with_extension("unreadable").try_exists().unwrap(),
            is_truncated
        );
    }
}

#[tokio::test(start_paused = true)]
async fn saved_scrapes_outlive_any_end_of_the_process_that_replays_them() {
    for (end, stored, lost) in [
        ("stop", &[1, 2, 3][..], 0),
        ("crash", &[1, 2], 1),
        ("failed save", &[1, 2], 1),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let new_process = || Fixture::with_state_dir(10_000, true, Some(dir.path()));
        let start = async || {
            let process = new_process();
            process.manager.restore_buffered_scrapes().await;
            process
        };
        let first = start().await;
        first.deliver_test_scrape(7, 1, 2).await;
        first.deliver_test_scrape(7, 2, 2).await;
        first.manager.shutdown().await;

        let second = start().await;
        second.deliver_test_scrape(7, 3, 2).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        if end == "failed save" {
            std::fs::create_dir(dir.path().join("buffer.tmp")).unwrap();
        }
        if end == "crash" {
            second.manager.shared.shutdown.cancel();
        } else {
            second.manager.shutdown().await;
        }
        // This one stops before it has joined its cluster.
        new_process().manager.shutdown().await;

        for (stored, lost) in [(stored, lost), (&[], 0)] {
            let next = start().await;
            next.end_mock_storage_outage().await;
            assert_eq!(
                scrape_timestamps(&next.storage.stored.take_batches(), 7),
                stored,
                "{end}"
            );
            assert_eq!(next.dropped_count(DropReason::Shutdown), lost, "{end}");
            next.manager.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_buffered_scrapes_are_exempt_from_the_out_of_order_window() {
    for (is_down, expected) in [(false, &[false][..]), (true, &[false, true])] {
        let fixture = Fixture::new(1 << 20, is_down);
        fixture.storage.stored.set_next_result(Ok(WriteReport {
            rejected: [(RejectReason::OutOfOrder, 1)].into(),
            ..WriteReport::default()
        }));
        fixture.deliver_test_scrape(1, 0, 1).await;
        fixture.end_mock_storage_outage().await;
        let writes = fixture.storage.stored.take_batches();
        assert!(writes.iter().map(|batch| &batch.backfill).eq(expected));
    }
}

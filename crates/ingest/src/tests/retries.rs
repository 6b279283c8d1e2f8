//! Tests that a retryable failure never reaches the sender as a rejection, and that large batches
//! keep their order.

use super::*;
use crate::plan::MAX_PART_SERIES;

fn single_shard_fixture() -> Fixture {
    Fixture::with_shard_map(
        ShardMap::new_with_equal_key_ranges(1),
        Limits::default(),
        true,
    )
}

/// Injects one fault into the shard of [`single_shard_fixture`].
fn inject_shard_write_fault(fixture: &Fixture, fault: Fault) {
    fixture.inject_faults(
        shard_for_series(
            &ShardMap::new_with_equal_key_ranges(1),
            &labels_with_name_and_instance("up", "a"),
        ),
        [fault],
    );
}

#[tokio::test(start_paused = true)]
async fn write_fenced_by_epoch_change_is_retried() {
    let fixture = single_shard_fixture();
    inject_shard_write_fault(&fixture, Fault::Rejects(RejectReason::Fenced));
    let report = fixture
        .write_batch(batch_of_up_samples(3, NOW))
        .await
        .unwrap();
    assert_eq!(
        (
            report.has_no_rejections(),
            report.written.samples,
            fixture.take_received_batches().len()
        ),
        (true, 3, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn write_batch_that_a_peer_cannot_decode_fails_as_unavailable() {
    let fixture = single_shard_fixture();
    inject_shard_write_fault(
        &fixture,
        Fault::Failed(Failure::invalid("a batch has unknown flags")),
    );
    assert_eq!(
        fixture
            .write_batch(batch_of_up_samples(1, NOW))
            .await
            .unwrap_err()
            .code,
        Code::Unavailable
    );
}

#[tokio::test(start_paused = true)]
async fn only_backfills_are_retried_without_the_out_of_order_window() {
    for (backfill, exemptions) in [(false, &[false][..]), (true, &[false, true])] {
        let fixture = single_shard_fixture();
        inject_shard_write_fault(&fixture, Fault::Rejects(RejectReason::OutOfOrder));
        let report = fixture
            .write_batch(WriteBatch {
                backfill,
                ..batch_of_up_samples(1, NOW)
            })
            .await
            .unwrap();
        assert_eq!(report.has_no_rejections(), backfill);
        let shards = fixture.shards.shards.lock();
        let sent = shards
            .values()
            .flat_map(|shard| &shard.writes)
            .map(|batch| batch.ignores_window);
        assert_eq!(sent.collect::<Vec<_>>(), exemptions);
    }
}

#[tokio::test(start_paused = true)]
async fn large_batch_is_split_and_stays_in_order_across_a_retry() {
    let fixture = single_shard_fixture();
    let labels = labels_with_name_and_instance("up", "a");
    let count = 2 * MAX_PART_SERIES + 1;
    let mut request = WriteBatch::new(TenantId::anonymous());
    for i in 0..count as i64 {
        request.push(
            &labels,
            [Sample {
                timestamp: NOW + i,
                value: 1.0,
            }],
            [],
        );
    }

    inject_shard_write_fault(
        &fixture,
        Fault::Failed(Failure::unavailable(
            "waiting for a flush",
            Duration::from_secs(1),
        )),
    );
    assert_eq!(
        fixture.write_batch(request).await.unwrap().written.samples,
        count as u64
    );

    let shards = fixture.shards.shards.lock();
    let writes = shards.values().flat_map(|shard| &shard.writes);
    let sent: Vec<_> = writes
        .map(|batch| {
            (
                (batch.samples[0].timestamp - NOW) as usize,
                batch.series.len(),
            )
        })
        .collect();
    let limit = MAX_PART_SERIES;
    assert_eq!(
        sent,
        [(0, limit), (0, limit), (limit, limit), (2 * limit, 1)]
    );
}

#[tokio::test(start_paused = true)]
async fn scrape_timestamp_and_metadata_missed_by_an_unavailable_shard_are_sent_with_a_later_scrape()
{
    let fixture = Fixture::new(Limits::default());
    let labels = labels_with_name_and_instance("up", "a");
    let other_shard = shard_for_series(&ShardMap::new_with_equal_key_ranges(4), &labels) % 4 + 1;
    let scrape = |timestamp: i64| WriteBatch {
        scrape: Some(ScrapeMark {
            target: 7,
            timestamp,
        }),
        ..build_write_batch(&[(labels.clone(), &[(timestamp, 1.0)][..])])
    };
    let received = || {
        fixture.shards.shards.lock()[&ShardId(other_shard)]
            .writes
            .clone()
    };

    fixture.inject_faults(other_shard, [Fault::Hang]);
    let metadata = (0..40).map(|n| MetricMetadata {
        family: format!("m{n}"),
        ..MetricMetadata::default()
    });
    let first = WriteBatch {
        metadata: metadata.collect(),
        ..scrape(NOW)
    };
    assert_eq!(fixture.write_batch(first).await.unwrap().written.samples, 1);
    assert_eq!(
        fixture
            .write_batch(scrape(NOW + 1))
            .await
            .unwrap()
            .written
            .samples,
        1
    );
    assert_eq!(received().len(), 1, "the shard is skipped");

    tokio::time::sleep(Duration::from_secs(15)).await;
    fixture.write_batch(scrape(NOW + 2)).await.unwrap();
    fixture.write_batch(scrape(NOW + 3)).await.unwrap();
    let [failed, repeated] = &received()[..] else {
        panic!("{:?}", received())
    };
    assert_eq!(repeated.scrape.map(|mark| mark.timestamp), Some(NOW + 2));
    assert!(!failed.metadata.is_empty() && repeated.metadata == failed.metadata);
}

#[tokio::test(start_paused = true)]
async fn request_with_several_ha_replicas_is_flagged_as_relayed_on_every_shard() {
    for (names, is_relayed) in [(["a", "a"], false), (["a", "b"], true)] {
        let fixture = Fixture::new(Limits::default());
        fixture.ingest.set_ha_config(&HaConfig {
            enabled: true,
            ..HaConfig::default()
        });
        let mut request = WriteBatch {
            is_remote_write: true,
            ..WriteBatch::new(TenantId::anonymous())
        };
        for host in 0..20 {
            let instance = format!("host-{host}");
            let replica = names[usize::from(host == 0)];
            let labels = [
                ("__name__", "up"),
                ("__replica__", replica),
                ("instance", &instance),
            ];
            request.push(
                &Labels::from_pairs(labels).unwrap(),
                [Sample {
                    timestamp: NOW,
                    value: 1.0,
                }],
                [],
            );
        }

        fixture.write_batch(request).await.unwrap();
        let shards = fixture.shards.shards.lock();
        assert!(shards.len() > 1);
        assert!(
            shards
                .values()
                .flat_map(|shard| &shard.writes)
                .all(|part| part.is_relayed == is_relayed)
        );
    }
}

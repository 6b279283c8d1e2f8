//! A retryable failure never reaches the sender as a rejection, and large batches keep their order.

use super::*;
use crate::plan::MAX_PART_SERIES;

fn single_shard_fixture() -> Fixture {
    Fixture::with_map(ShardMap::initial(1), Limits::default(), true)
}

/// Injects one fault into the shard of [`single_shard_fixture`].
fn inject_fault(fixture: &Fixture, fault: Fault) {
    fixture.inject_faults(shard_of(&ShardMap::initial(1), &series_labels("up", "a"), NOW), [fault]);
}

#[tokio::test(start_paused = true)]
async fn write_fenced_by_epoch_change_is_retried() {
    let fixture = single_shard_fixture();
    inject_fault(&fixture, Fault::Rejects(RejectReason::Fenced));
    let report = fixture.write(targets_batch(3, NOW)).await.unwrap();
    assert_eq!((report.is_complete(), report.written.samples, fixture.take_writes().len()), (true, 3, 2));
}

#[tokio::test(start_paused = true)]
async fn batch_unreadable_by_peer_fails_as_unavailable() {
    let fixture = single_shard_fixture();
    inject_fault(&fixture, Fault::Failed(Failure::invalid("a batch has unknown flags")));
    assert_eq!(fixture.write(targets_batch(1, NOW)).await.unwrap_err().code, Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn only_a_backfill_that_the_window_rejected_is_exempt_from_it() {
    for (backfill, exemptions) in [(false, &[false][..]), (true, &[false, true])] {
        let fixture = single_shard_fixture();
        inject_fault(&fixture, Fault::Rejects(RejectReason::OutOfOrder));
        let report = fixture.write(WriteBatch { backfill, ..targets_batch(1, NOW) }).await.unwrap();
        assert_eq!(report.is_complete(), backfill);
        let shards = fixture.shards.shards.lock();
        let sent = shards.values().flat_map(|shard| &shard.writes).map(|batch| batch.ignores_window);
        assert_eq!(sent.collect::<Vec<_>>(), exemptions);
    }
}

#[tokio::test(start_paused = true)]
async fn large_batch_is_sent_in_bounded_ordered_parts_despite_retry() {
    let fixture = single_shard_fixture();
    let labels = series_labels("up", "a");
    let count = 2 * MAX_PART_SERIES + 1;
    let mut request = WriteBatch::new(TenantId::anonymous());
    for i in 0..count as i64 {
        request.push(&labels, [Sample { timestamp: NOW + i, value: 1.0 }], []);
    }

    inject_fault(
        &fixture,
        Fault::Failed(Failure::unavailable("waiting for a flush", Duration::from_secs(1))),
    );
    assert_eq!(fixture.write(request).await.unwrap().written.samples, count as u64);

    let shards = fixture.shards.shards.lock();
    let writes = shards.values().flat_map(|shard| &shard.writes);
    let sent: Vec<_> =
        writes.map(|batch| ((batch.samples[0].timestamp - NOW) as usize, batch.series.len())).collect();
    let limit = MAX_PART_SERIES;
    assert_eq!(sent, [(0, limit), (0, limit), (limit, limit), (2 * limit, 1)]);
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_shard_gets_its_mark_and_metadata_with_a_later_scrape() {
    let fixture = Fixture::new(Limits::default());
    let labels = series_labels("up", "a");
    let other_shard = shard_of(&ShardMap::initial(4), &labels, NOW) % 4 + 1;
    let scrape = |timestamp: i64| WriteBatch {
        scrape: Some(ScrapeMark { target: 7, timestamp }),
        ..make_batch(&[(labels.clone(), &[(timestamp, 1.0)][..])])
    };
    let received = || fixture.shards.shards.lock()[&ShardId(other_shard)].writes.clone();

    fixture.inject_faults(other_shard, [Fault::Hang]);
    let metadata = (0..40).map(|n| MetricMetadata { family: format!("m{n}"), ..MetricMetadata::default() });
    let first = WriteBatch { metadata: metadata.collect(), ..scrape(NOW) };
    assert_eq!(fixture.write(first).await.unwrap().written.samples, 1);
    assert_eq!(fixture.write(scrape(NOW + 1)).await.unwrap().written.samples, 1);
    assert_eq!(received().len(), 1, "the shard is skipped");

    tokio::time::sleep(Duration::from_secs(15)).await;
    fixture.write(scrape(NOW + 2)).await.unwrap();
    fixture.write(scrape(NOW + 3)).await.unwrap();
    let [failed, repeated] = &received()[..] else { panic!("{:?}", received()) };
    assert_eq!(repeated.scrape.map(|mark| mark.timestamp), Some(NOW + 2));
    assert!(!failed.metadata.is_empty() && repeated.metadata == failed.metadata);
}

#[tokio::test(start_paused = true)]
async fn every_shard_learns_that_a_request_has_several_replicas() {
    for (names, is_relayed) in [(["a", "a"], false), (["a", "b"], true)] {
        let fixture = Fixture::new(Limits::default());
        fixture.ingest.set_ha(&HaConfig { enabled: true, ..HaConfig::default() });
        let mut request = WriteBatch { is_remote_write: true, ..WriteBatch::new(TenantId::anonymous()) };
        for host in 0..20 {
            let instance = format!("host-{host}");
            let replica = names[usize::from(host == 0)];
            let labels = [("__name__", "up"), ("__replica__", replica), ("instance", &instance)];
            request.push(&Labels::from_pairs(labels).unwrap(), [Sample { timestamp: NOW, value: 1.0 }], []);
        }

        fixture.write(request).await.unwrap();
        let shards = fixture.shards.shards.lock();
        assert!(shards.len() > 1);
        assert!(shards.values().flat_map(|shard| &shard.writes).all(|part| part.is_relayed == is_relayed));
    }
}

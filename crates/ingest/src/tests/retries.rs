//! A retryable failure never reaches the sender as a rejection, and large batches keep their order.

use super::*;
use crate::plan::MAX_PART_SERIES;

fn one_shard() -> World {
    World::with_map(ShardMap::initial(1), Limits::default(), true)
}

/// Makes the shard of [`one_shard`] fail once.
fn fail(world: &World, fault: Fault) {
    world.fail(shard_of(&ShardMap::initial(1), &target("up", "a"), NOW), [fault]);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_an_epoch_overtook_is_sent_again() {
    let world = one_shard();
    fail(&world, Fault::Rejects(RejectReason::Fenced));
    let report = world.write(targets_batch(3, NOW)).await.unwrap();
    assert_eq!((report.is_complete(), report.written.samples, world.writes().len()), (true, 3, 2));
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_a_peer_cannot_read_is_not_the_fault_of_the_sender() {
    let world = one_shard();
    fail(&world, Fault::Failed(Failure::invalid("a batch has unknown flags")));
    assert_eq!(world.write(targets_batch(1, NOW)).await.unwrap_err().code, Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn only_a_backfill_that_the_window_rejected_is_exempt_from_it() {
    for (backfill, exemptions) in [(false, &[false][..]), (true, &[false, true])] {
        let world = one_shard();
        fail(&world, Fault::Rejects(RejectReason::OutOfOrder));
        let report = world.write(WriteBatch { backfill, ..targets_batch(1, NOW) }).await.unwrap();
        assert_eq!(report.is_complete(), backfill);
        let shards = world.shards.shards.lock();
        let sent = shards.values().flat_map(|shard| &shard.writes).map(|batch| batch.ignores_window);
        assert_eq!(sent.collect::<Vec<_>>(), exemptions);
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_batch_goes_in_bounded_parts_and_in_order_also_when_one_has_to_wait() {
    let (world, labels) = (one_shard(), target("up", "a"));
    let count = 2 * MAX_PART_SERIES + 1;
    let mut request = WriteBatch::new(TenantId::anonymous());
    for at in 0..count as i64 {
        request.push(&labels, [Sample { timestamp: NOW + at, value: 1.0 }], []);
    }
    fail(&world, Fault::Failed(Failure::unavailable("waiting for a flush", Duration::from_secs(1))));
    assert_eq!(world.write(request).await.unwrap().written.samples, count as u64);
    let shards = world.shards.shards.lock();
    let writes = shards.values().flat_map(|shard| &shard.writes);
    let sent: Vec<_> =
        writes.map(|batch| ((batch.samples[0].timestamp - NOW) as usize, batch.series.len())).collect();
    let most = MAX_PART_SERIES;
    assert_eq!(sent, [(0, most), (0, most), (most, most), (2 * most, 1)]);
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_shard_gets_its_mark_and_metadata_with_a_later_scrape() {
    let world = World::new(Limits::default());
    let labels = target("up", "a");
    let foreign = shard_of(&ShardMap::initial(4), &labels, NOW) % 4 + 1;
    let scrape = |timestamp: i64| WriteBatch {
        scrape: Some(ScrapeMark { target: 7, timestamp }),
        ..batch(&[(labels.clone(), &[(timestamp, 1.0)][..])])
    };
    let received = || world.shards.shards.lock()[&ShardId(foreign)].writes.clone();

    world.fail(foreign, [Fault::Hang]);
    let metadata = (0..40).map(|n| MetricMetadata { family: format!("m{n}"), ..MetricMetadata::default() });
    let first = WriteBatch { metadata: metadata.collect(), ..scrape(NOW) };
    assert_eq!(world.write(first).await.unwrap().written.samples, 1);
    assert_eq!(world.write(scrape(NOW + 1)).await.unwrap().written.samples, 1);
    assert_eq!(received().len(), 1, "the shard is skipped");

    tokio::time::sleep(Duration::from_secs(15)).await;
    world.write(scrape(NOW + 2)).await.unwrap();
    world.write(scrape(NOW + 3)).await.unwrap();
    let [failed, repeated] = &received()[..] else { panic!("{:?}", received()) };
    assert_eq!(repeated.scrape.map(|mark| mark.timestamp), Some(NOW + 2));
    assert!(!failed.metadata.is_empty() && repeated.metadata == failed.metadata);
}

#[tokio::test(start_paused = true)]
async fn every_shard_learns_that_a_request_has_several_replicas() {
    for (names, is_relayed) in [(["a", "a"], false), (["a", "b"], true)] {
        let world = World::new(Limits::default());
        world.ingest.set_ha(&HaConfig { enabled: true, ..HaConfig::default() });
        let mut request = WriteBatch { is_remote_write: true, ..WriteBatch::new(TenantId::anonymous()) };
        for host in 0..20 {
            let (instance, replica) = (format!("host-{host}"), names[usize::from(host == 0)]);
            let labels = [("__name__", "up"), ("__replica__", replica), ("instance", &instance)];
            request.push(&Labels::from_pairs(labels).unwrap(), [Sample { timestamp: NOW, value: 1.0 }], []);
        }
        world.write(request).await.unwrap();
        let shards = world.shards.shards.lock();
        assert!(shards.len() > 1);
        assert!(shards.values().flat_map(|shard| &shard.writes).all(|part| part.is_relayed == is_relayed));
    }
}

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

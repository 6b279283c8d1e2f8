//! Tests of writes by scrapers that no longer own their targets.

use model::TimeRange;
use model::seam::{Fence, FencingToken, RejectReason, ScrapeMark};

use super::*;

/// Returns a scrape batch with one series, whose fencing token has the ownership `epoch`.
pub(super) fn build_scrape_batch_with_fencing_epoch(timestamp: i64, epoch: u64) -> ShardBatch {
    let mark = ScrapeMark {
        target: 9,
        timestamp,
    };
    let token = Some(FencingToken {
        bucket: 70,
        epoch,
        due: timestamp,
    });
    ShardBatch {
        token,
        ..build_shard_write_batch(&[(0, vec![(timestamp, 5)])], Some(mark))
    }
}

pub(super) fn is_write_rejected_by_fencing(report: &ShardReport) -> bool {
    (
        report.written.samples,
        report.rejected.get(&RejectReason::Fenced),
    ) == (0, Some(&1))
}

#[test]
fn former_scraper_of_a_target_cannot_write_from_the_handover_time_on() {
    let mut node = Node::new();
    assert_eq!(
        node.write_batch(build_scrape_batch_with_fencing_epoch(START, 1))
            .written
            .samples,
        1
    );
    let fence = Fence {
        buckets: vec![69, 70],
        epoch: 2,
        from: START + 10,
    };
    let entry = node.shard.build_scrape_fence_entry(&fence, START);
    assert!(
        is_write_rejected_by_fencing(
            &node.write_batch(build_scrape_batch_with_fencing_epoch(START + 10, 1))
        ),
        "the fence holds even before it is applied"
    );
    node.append_and_apply_log_entry(entry);
    assert!(
        node.shard
            .build_scrape_fence_entry(&fence, START)
            .is_empty(),
        "the fence already exists"
    );

    for round in 0..3 {
        let timestamp = START + 20 + round * 10;
        assert!(is_write_rejected_by_fencing(&node.write_batch(
            build_scrape_batch_with_fencing_epoch(timestamp, 1)
        )));
        assert!(!is_write_rejected_by_fencing(&node.write_batch(
            build_scrape_batch_with_fencing_epoch(timestamp, 2)
        )));
        // The former scraper must stay locked out after a crash. The three rounds recover that
        // state from the Raft log, then from the flushed database, then from both.
        if round == 1 {
            node.shard.flush().unwrap();
        }
        node.crash_and_recover();
    }

    assert_eq!(
        node.write_batch(build_scrape_batch_with_fencing_epoch(START + 5, 1))
            .written
            .samples,
        1,
        "a scrape due before the handover is accepted"
    );
    let mut without_token = build_scrape_batch_with_fencing_epoch(START + 60, 0);
    without_token.token = None;
    assert_eq!(
        node.write_batch(without_token).written.samples,
        1,
        "a scrape without a fencing token is accepted"
    );

    let stored = node.query_samples(all_series_matchers(), TimeRange::ALL);
    let timestamps: Vec<i64> = stored[&series_labels(0)]
        .iter()
        .map(|(timestamp, _)| timestamp - START)
        .collect();
    assert_eq!(timestamps, [0, 5, 20, 30, 40, 60]);
}

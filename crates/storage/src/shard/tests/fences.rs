//! Tests of writes by scrapers that no longer own their targets.

use model::TimeRange;
use model::seam::{Fence, FencingToken, RejectReason, ScrapeMark};

use super::*;

/// A scrape of target 9 that finds series 0 alone, as the owner of `epoch`.
fn scrape(timestamp: i64, epoch: u64) -> ShardBatch {
    let mark = ScrapeMark { target: 9, timestamp };
    let token = Some(FencingToken { bucket: 70, epoch, due: timestamp });
    ShardBatch { token, ..batch(&[(0, vec![(timestamp, 5)])], Some(mark)) }
}

fn is_refused(report: &ShardReport) -> bool {
    (report.written.samples, report.rejected.get(&RejectReason::Fenced)) == (0, Some(&1))
}

#[test]
fn a_former_owner_stores_nothing_of_the_time_of_the_next() {
    let mut node = Node::new();
    assert_eq!(node.write(scrape(START, 1)).written.samples, 1);
    let fence = Fence { buckets: vec![69, 70], epoch: 2, from: START + 10 };
    let entry = node.shard.plan_fence(&fence, START);
    assert!(is_refused(&node.write(scrape(START + 10, 1))), "before the fence is applied, too");
    node.commit(entry);
    assert!(node.shard.plan_fence(&fence, START).is_empty(), "it is there");

    for round in 0..3 {
        let at = START + 20 + round * 10;
        assert!(is_refused(&node.write(scrape(at, 1))));
        assert!(!is_refused(&node.write(scrape(at, 2))));
        // First from the log, then from the database, then from both.
        if round == 1 {
            node.shard.flush().unwrap();
        }
        node.crash();
    }
    assert_eq!(node.write(scrape(START + 5, 1)).written.samples, 1, "what was due before is its own");
    let mut free = scrape(START + 60, 0);
    free.token = None;
    assert_eq!(node.write(free).written.samples, 1, "what has no other owner");
    let stored = node.read(any_series(), TimeRange::ALL);
    let stamps: Vec<i64> = stored[&labels(0)].iter().map(|(stamp, _)| stamp - START).collect();
    assert_eq!(stamps, [0, 5, 20, 30, 40, 60]);
}

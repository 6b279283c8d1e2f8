//! Tests of `shard::legacy`.

use model::TimeRange;

use super::format::node_with_histogram_and_exemplar;
use super::*;

/// Older data directories key exemplars by their position in a ring buffer. Such exemplars are
/// still read, and the next flush moves them to the current keys.
#[test]
fn legacy_exemplar_keys_are_migrated() {
    use crate::kv::Batch;
    let mut node = node_with_histogram_and_exemplar();
    let query_exemplars = |node: &Node| {
        let found = node
            .shard
            .series_reader()
            .exemplars(&build_series_select_request(
                all_series_matchers(),
                TimeRange::ALL,
            ))
            .unwrap();
        found
            .into_iter()
            .map(|s| (s.labels, s.exemplars))
            .collect::<Vec<_>>()
    };
    let before = query_exemplars(&node);
    assert_eq!(before.len(), 1);

    let keys = |node: &Node| -> Vec<Vec<u8>> {
        node.kv
            .list_keys(Family::State)
            .into_iter()
            .filter(|key| key[4] == 6)
            .collect()
    };
    let new_key = keys(&node).remove(0);
    let old_key = [&new_key[..9], &[0, 0, 0, 0]].concat();
    let mut batch = Batch::default();
    batch.put(
        Family::State,
        old_key.clone(),
        node.kv.get(Family::State, &new_key).unwrap().unwrap(),
    );
    batch.delete(Family::State, new_key.clone());
    node.kv.write(batch).unwrap();
    node.kv.flush().unwrap();

    node.crash_and_recover();
    assert_eq!(
        (query_exemplars(&node), keys(&node)),
        (before.clone(), vec![old_key])
    );

    node.advance_shard_clock();
    node.shard.flush().unwrap();
    assert_eq!(keys(&node), [new_key]);
    node.crash_and_recover();
    assert_eq!(query_exemplars(&node), before);
}

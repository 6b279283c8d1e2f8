//! Tests that this crate writes and reads the example bytes of FORMAT.md.

use model::seam::ScrapeMark;
use model::{Exemplar, Labels, Matcher, TenantId, TimeRange};

use super::*;
use crate::entry::{self, Entry};
use crate::page::example::read_example_bytes_from_format_doc;

/// Returns a test replica that has flushed two scrapes of a target with two series.
fn node_with_two_scrapes() -> Node {
    let mut node = Node::new();
    node.set_series_times(false);
    for k in 0..2 {
        node.now = START + k * 15_000;
        let mark = ScrapeMark {
            target: 9,
            timestamp: node.now,
        };
        let series = [
            (0, vec![(node.now, (3.0 + k as f64).to_bits())]),
            (1, vec![(node.now, 0.5f64.to_bits())]),
        ];
        node.write_batch(build_shard_write_batch(&series, Some(mark)));
    }
    node.shard.flush().unwrap();
    node
}

fn assert_bytes_match_storage_format_docs(examples: &[(&str, &[u8])]) {
    let mut mismatches = String::new();
    for (name, found) in examples {
        if read_example_bytes_from_format_doc(name) != *found {
            let hex: Vec<String> = found.iter().map(|b| format!("{b:02x}")).collect();
            let lines: Vec<String> = hex.chunks(16).map(|line| line.join(" ")).collect();
            mismatches += &format!("EXAMPLE {name}\n{}\n", lines.join("\n"));
        }
    }
    assert!(
        mismatches.is_empty(),
        "the encoding differs from FORMAT.md; the actual bytes are:\n{mismatches}"
    );
}

/// Returns the replica of `node_with_two_scrapes` after also writing a histogram with a start
/// timestamp and an exemplar.
pub(super) fn node_with_histogram_and_exemplar() -> Node {
    let mut node = node_with_two_scrapes();
    node.now = START + 30_000;
    let mut request = build_shard_write_batch(&[(0, vec![(node.now, HISTOGRAM | 8)])], None);
    let labels = Labels::from_pairs([("id", "a")]).unwrap();
    request.exemplars = vec![(
        0,
        Exemplar {
            labels,
            value: 1.0,
            timestamp: node.now,
        },
    )];
    node.write_batch(request);
    node.shard.flush().unwrap();
    node
}

#[test]
fn log_entries_match_the_format_examples() {
    let node = node_with_histogram_and_exemplar();
    let matchers = vec![Matcher::equal("__name__", "m1")];
    let range = TimeRange::from_inclusive_bounds(START, START + 1);
    let delete = node
        .shard
        .build_delete_samples_entry(&TenantId::anonymous(), &[matchers], range, START + 20_000)
        .unwrap();
    assert_bytes_match_storage_format_docs(&[
        ("shard write entry", &node.log[0]),
        ("shard write entry, the second", &node.log[1]),
        ("shard write entry, the third", &node.log[2]),
        ("shard delete entry", &delete),
    ]);
    let bytes = read_example_bytes_from_format_doc("shard write entry");
    let (head, Entry::Write(write)) = entry::decode_log_entry(&bytes).unwrap() else {
        panic!("not a write")
    };
    assert_eq!(
        (head.now_ms, write.n_batches, write.series.len()),
        (START, 1, 2)
    );
}

#[test]
fn shard_state_records_match_the_storage_format_docs() {
    let node = node_with_two_scrapes();
    let later = node_with_histogram_and_exemplar();
    let exemplar = later
        .kv
        .get(Family::State, &[&[0, 0, 0, 3, 6][..], &[0; 12]].concat())
        .unwrap()
        .unwrap();
    let value = |kind: u8, rest: &[u8]| {
        let key = [&[0, 0, 0, 3, kind][..], rest].concat();
        node.kv.get(Family::State, &key).unwrap().unwrap()
    };
    assert_bytes_match_storage_format_docs(&[
        ("mark record", &value(0, &[])),
        ("source record", &value(1, &[0, 0, 0, 0])),
        ("series record", &value(2, &[0, 0, 0, 0, 0, 0, 0, 1])),
        ("exemplar record", &exemplar),
    ]);
    open_shard(&later.kv).unwrap();
    open_shard(&node.kv).unwrap();
}

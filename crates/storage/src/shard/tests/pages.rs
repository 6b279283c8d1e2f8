use super::*;

/// Pages of the source.
const PAGES: i64 = 40;
/// Rows of each.
const ROWS: i64 = 32;
/// Series of the source.
const OF_SOURCE: usize = 5;

fn time(row: i64) -> i64 {
    START + 60_000 + row * 1000
}

fn value(series: usize, row: i64) -> u64 {
    ((series as i64 + row * row % 1009) as f64).to_bits()
}

fn write_row(node: &mut Node, row: i64) -> ShardReport {
    let series: Vec<_> = (0..OF_SOURCE).map(|i| (i, vec![(time(row), value(i, row))])).collect();
    node.write(batch(&series, None))
}

/// With stored pages that are not merged, and one row in memory.
fn node() -> Node {
    let mut node = Node::new();
    node.now = time(PAGES * ROWS);
    for row in 0..=PAGES * ROWS {
        write_row(&mut node, row);
    }
    node.shard.flush().unwrap();
    assert_eq!(node.kv.keys(Family::Pages).len() as i64, PAGES);
    node
}

/// Checks the samples of a series in `rows`, and gives the number of keys that were read for them.
fn keys_read(node: &Node, series: usize, rows: std::ops::RangeInclusive<i64>) -> u64 {
    let before = node.kv.visited();
    let name = Matcher::new("__name__", MatchOp::Equal, format!("m{series}")).unwrap();
    let found = node.read(vec![name], TimeRange::closed(time(*rows.start()), time(*rows.end())));
    assert_eq!(found[&labels(series)], rows.map(|row| (time(row), value(series, row))).collect::<Vec<_>>());
    node.kv.visited() - before
}

#[test]
fn the_thread_that_seals_gets_the_tiles_of_one_entry_and_apply_those_it_leaves() {
    let mut node = Node::new();
    node.now = time(ROWS);
    node.shard.seal_for_apply();
    let closed = |node: &Node| node.shard.state.read().head.closed.len();
    let mut rows = 0..=PAGES * ROWS;
    let mut until_closed = |node: &mut Node| {
        rows.find(|row| {
            write_row(node, *row);
            closed(node) == 1
        })
    };
    let row = until_closed(&mut node).unwrap();
    // Returns, since this thread was woken.
    std::thread::park();
    assert_eq!(keys_read(&node, 0, 0..=row), 0);
    node.shard.seal_for_apply();
    assert_eq!(closed(&node), 0);
    let row = until_closed(&mut node).unwrap();
    write_row(&mut node, row + 1);
    assert_eq!((closed(&node), keys_read(&node, 0, 0..=row + 1)), (0, 0));
}

#[test]
fn a_short_range_reads_its_own_pages_and_not_the_whole_day() {
    let (node, end) = (node(), PAGES * ROWS);
    assert_eq!(keys_read(&node, 0, end..=end), 0);
    assert_eq!(keys_read(&node, 0, end - 5..=end), 1);
    assert_eq!(keys_read(&node, 0, end - ROWS - 1..=end), 2);
    assert_eq!(keys_read(&node, 0, 10 * ROWS..=10 * ROWS + 5), 2, "and the one behind it");
}

#[test]
fn samples_that_are_sent_again_are_looked_up_from_their_page_on() {
    let mut node = node();
    let (before, entries) = (node.kv.visited(), node.log.len());
    write_row(&mut node, PAGES * ROWS - 5);
    assert_eq!(node.kv.visited() - before, 1);
    let newer_first: Vec<_> = (0..OF_SOURCE)
        .zip((0..PAGES * ROWS).step_by(100).collect::<Vec<_>>().into_iter().rev())
        .map(|(i, row)| (i, vec![(time(row), value(i, row))]))
        .collect();
    node.write(batch(&newer_first, None));
    assert_eq!(node.log.len(), entries, "all were found");
}

#[test]
fn pages_are_found_after_a_start_a_merge_and_late_samples() {
    let (mut node, end) = (node(), PAGES * ROWS);
    node.crash();
    assert_eq!(keys_read(&node, 0, end - 5..=end), PAGES as u64, "nothing is known of them yet");
    node.shard.merge_step(u64::MAX).unwrap();
    assert_eq!(node.kv.keys(Family::Pages).len(), 3);
    assert_eq!(keys_read(&node, 0, end - 200..=end), 1);
    node.write(batch(&[(0, vec![(time(7) + 1, value(0, 0))])], None));
    node.shard.flush().unwrap();
    let found = node.read(any_series(), TimeRange::closed(time(7), time(7) + 1));
    assert_eq!(found[&labels(0)], [(time(7), value(0, 7)), (time(7) + 1, value(0, 0))]);
}

#[test]
fn one_series_is_kept_alone_and_its_neighbours_once_another_is_wanted() {
    let (node, all) = (node(), 0..=PAGES * ROWS);
    let read = |series| keys_read(&node, series, all.clone());
    assert_eq!([read(1), read(1)], [PAGES as u64, 0]);
    let alone = node.shard.page_cache.memory();
    assert_eq!([2, 0, 1, 3, 4].map(read), [PAGES as u64, 0, 0, 0, 0]);
    assert!(node.shard.page_cache.memory() > alone * 3 / 2);
}

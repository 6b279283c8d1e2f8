//! Replacing stored samples.

use super::*;

fn write(node: &mut Node, name: &str, samples: &[(i64, f64)]) {
    let report = node.write(floats([(name.to_owned(), "a".to_owned(), samples.to_vec())]));
    assert_eq!(report.written.samples, samples.len() as u64, "{report:?}");
}

fn values(source: &dyn SeriesSource, name: &str) -> Vec<f64> {
    let request = request(vec![Matcher::equal("__name__", name)], TimeRange::ALL);
    let (mut series, mut data, mut all) =
        (source.select(&request).unwrap(), SeriesData::default(), Vec::new());
    while series.next_series(&mut data).unwrap() {
        all.extend(&data.values);
    }
    all
}

fn begin(node: &mut Node, id: u64, labels: &[(&str, &str)], range: TimeRange) {
    let series = [Labels::from_pairs(labels.iter().copied()).unwrap()];
    let entry = node.shard.plan_begin_replacement(id, &TenantId::anonymous(), &series, range, node.now);
    node.commit(entry.unwrap());
}

fn end(node: &mut Node, id: u64) {
    node.commit(node.shard.plan_end_replacement(id, node.now));
}

#[test]
fn repeated_replacements_survive_flushes_crashes_cleaning_and_sealing() {
    let mut node = Node::new();
    let mut expected = Vec::new();
    for round in 0..120_usize {
        let time = |position: usize| START - 200_000 + position as i64 * 1000;
        write(&mut node, "m", &[(time(round), 0.5)]);
        expected.push(0.5);

        let first = round.saturating_sub(round * 7 % 50);
        let range = TimeRange::closed(time(first), time(round));
        begin(&mut node, round as u64, &[("__name__", "m"), ("instance", "a")], range);
        write(&mut node, "m", &Vec::from_iter((first..=round).map(|at| (time(at), round as f64))));
        end(&mut node, round as u64);
        expected[first..].fill(round as f64);

        match round % 11 {
            2 | 7 => drop(node.shard.flush().unwrap()),
            4 => node.crash(),
            8 => assert_eq!(node.shard.clean_deleted().unwrap().left, 0),
            9 => node.compact(),
            _ => {}
        }
        assert_eq!(values(&*node.shard.reader(), "m"), expected, "round {round}");
    }
    assert_eq!(values(&*node.follower().shard.reader(), "m"), expected);

    node.now += DAY_MS;
    node.seal();
    node.shard.clean_deleted().unwrap();
    assert_eq!(values(&*node.shard.reader(), "m"), expected);
    assert!(node.shard.state.read().head.tombstones.is_empty());
}

#[test]
fn a_read_during_a_replacement_returns_the_new_samples() {
    let mut node = Node::new();
    write(&mut node, "m", &[(START, 1.0)]);
    write(&mut node, "other", &[(START, 5.0)]);
    begin(&mut node, 1, &[("__name__", "m"), ("instance", "a")], TimeRange::ALL);

    let reader = node.shard.reader();
    let in_place = request(vec![Matcher::equal("__name__", "m")], TimeRange::ALL);
    let has_failed = in_place.budget.in_place(u64::MAX - 1, || reader.select(&in_place).is_err());
    assert_ne!(has_failed, Some(false), "it has to wait");
    assert_eq!(values(&*reader, "other"), [5.0]);

    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| values(&*reader, "m"));
        write(&mut node, "m", &[(START, 2.0)]);
        end(&mut node, 1);
        assert_eq!(waiting.join().unwrap(), [2.0]);
    });
}

#[test]
fn a_series_with_more_labels_is_not_replaced() {
    let mut node = Node::new();
    write(&mut node, "m", &[(START, 1.0)]);
    begin(&mut node, 1, &[("__name__", "m")], TimeRange::ALL);
    end(&mut node, 1);
    assert_eq!(values(&*node.shard.reader(), "m"), [1.0]);
}

#[test]
fn a_staleness_marker_among_the_new_samples_is_stored() {
    let mut node = Node::new();
    write(&mut node, "m", &[(START - 2000, 1.0), (START - 1000, 1.0), (START, 1.0)]);
    begin(&mut node, 1, &[("__name__", "m"), ("instance", "a")], TimeRange::closed(START - 1000, START));
    let samples = vec![(START - 1000, model::stale_nan()), (START, 2.0)];
    let batch = floats([("m".to_owned(), "a".to_owned(), samples)]);
    node.write(ShardBatch { origin: model::seam::WriteOrigin::Rule, ..batch });
    end(&mut node, 1);
    let stored = values(&*node.shard.reader(), "m");
    assert!(matches!(stored[..], [1.0, marker, 2.0] if model::is_stale(marker)), "{stored:?}");
}

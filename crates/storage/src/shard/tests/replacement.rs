//! Tests of replacing stored samples without showing a gap to queries.

use super::*;

fn write_floats(node: &mut Node, name: &str, samples: &[(i64, f64)]) {
    let report = node.write_batch(float_batch([(
        name.to_owned(),
        "a".to_owned(),
        samples.to_vec(),
    )]));
    assert_eq!(report.written.samples, samples.len() as u64, "{report:?}");
}

fn stored_values(source: &dyn SeriesSource, name: &str) -> Vec<f64> {
    let request =
        build_series_select_request(vec![Matcher::equal("__name__", name)], TimeRange::ALL);
    let mut series = source.select(&request).unwrap();
    let mut data = SeriesData::default();
    let mut values = Vec::new();
    while series.next_series(&mut data).unwrap() {
        values.extend(&data.values);
    }
    values
}

fn begin_sample_replacement(node: &mut Node, id: u64, labels: &[(&str, &str)], range: TimeRange) {
    let series = [Labels::from_pairs(labels.iter().copied()).unwrap()];
    let entry = node.shard.build_sample_replacement_begin_entry(
        id,
        &TenantId::anonymous(),
        &series,
        range,
        node.now,
    );
    node.append_and_apply_log_entry(entry.unwrap());
}

fn end_sample_replacement(node: &mut Node, id: u64) {
    node.append_and_apply_log_entry(node.shard.build_sample_replacement_end_entry(id, node.now));
}

#[test]
fn repeated_sample_replacements_survive_flushes_crashes_purges_and_compaction() {
    let mut node = Node::new();
    let mut expected = Vec::new();
    for round in 0..120_usize {
        let time = |position: usize| START - 200_000 + position as i64 * 1000;
        write_floats(&mut node, "m", &[(time(round), 0.5)]);
        expected.push(0.5);

        let first = round.saturating_sub(round * 7 % 50);
        let range = TimeRange::from_inclusive_bounds(time(first), time(round));
        begin_sample_replacement(
            &mut node,
            round as u64,
            &[("__name__", "m"), ("instance", "a")],
            range,
        );
        write_floats(
            &mut node,
            "m",
            &Vec::from_iter((first..=round).map(|at| (time(at), round as f64))),
        );
        end_sample_replacement(&mut node, round as u64);
        expected[first..].fill(round as f64);

        match round % 11 {
            2 | 7 => drop(node.shard.flush().unwrap()),
            4 => node.crash_and_recover(),
            8 => assert_eq!(node.shard.purge_deleted_samples().unwrap().skipped_pages, 0),
            9 => node.run_all_shard_maintenance_steps(),
            _ => {}
        }
        assert_eq!(
            stored_values(&*node.shard.series_reader(), "m"),
            expected,
            "round {round}"
        );
    }
    assert_eq!(
        stored_values(
            &*node.new_replica_from_log_replay().shard.series_reader(),
            "m"
        ),
        expected
    );

    node.now += DAY_MS;
    node.write_past_days_to_day_files();
    node.shard.purge_deleted_samples().unwrap();
    assert_eq!(stored_values(&*node.shard.series_reader(), "m"), expected);
    assert!(node.shard.state.read().head.tombstones.is_empty());
}

#[test]
fn a_read_during_a_sample_replacement_waits_for_the_new_samples() {
    let mut node = Node::new();
    write_floats(&mut node, "m", &[(START, 1.0)]);
    write_floats(&mut node, "other", &[(START, 5.0)]);
    begin_sample_replacement(
        &mut node,
        1,
        &[("__name__", "m"), ("instance", "a")],
        TimeRange::ALL,
    );

    let reader = node.shard.series_reader();
    let inline_request =
        build_series_select_request(vec![Matcher::equal("__name__", "m")], TimeRange::ALL);
    let has_failed = inline_request
        .budget
        .try_run_on_shared_thread(u64::MAX - 1, || reader.select(&inline_request).is_err());
    assert_ne!(has_failed, Some(false), "the read has to wait");
    assert_eq!(stored_values(&*reader, "other"), [5.0]);

    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| stored_values(&*reader, "m"));
        write_floats(&mut node, "m", &[(START, 2.0)]);
        end_sample_replacement(&mut node, 1);
        assert_eq!(waiting.join().unwrap(), [2.0]);
    });
}

#[test]
fn sample_replacement_affects_only_series_with_exactly_the_given_labels() {
    let mut node = Node::new();
    write_floats(&mut node, "m", &[(START, 1.0)]);
    begin_sample_replacement(&mut node, 1, &[("__name__", "m")], TimeRange::ALL);
    end_sample_replacement(&mut node, 1);
    assert_eq!(stored_values(&*node.shard.series_reader(), "m"), [1.0]);
}

#[test]
fn staleness_marker_among_replacement_samples_is_stored() {
    let mut node = Node::new();
    write_floats(
        &mut node,
        "m",
        &[(START - 2000, 1.0), (START - 1000, 1.0), (START, 1.0)],
    );
    begin_sample_replacement(
        &mut node,
        1,
        &[("__name__", "m"), ("instance", "a")],
        TimeRange::from_inclusive_bounds(START - 1000, START),
    );
    let samples = vec![(START - 1000, model::stale_nan()), (START, 2.0)];
    let batch = float_batch([("m".to_owned(), "a".to_owned(), samples)]);
    node.write_batch(ShardBatch {
        origin: model::seam::WriteOrigin::Rule,
        ..batch
    });
    end_sample_replacement(&mut node, 1);
    let stored = stored_values(&*node.shard.series_reader(), "m");
    assert!(
        matches!(stored[..], [1.0, marker, 2.0] if model::is_stale(marker)),
        "{stored:?}"
    );
}

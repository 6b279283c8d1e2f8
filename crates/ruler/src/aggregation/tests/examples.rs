//! Single situations with their right values.

use super::*;
use AggregationOutput::{Increase, Max, Total};

const DAY_MINUTES: i64 = DAY / MINUTE;

fn with(spec: &Aggregation, change: impl FnOnce(&mut Aggregation)) -> Arc<Aggregation> {
    let mut spec = spec.clone();
    change(&mut spec);
    Arc::new(spec)
}

#[tokio::test]
async fn outputs_of_floats_and_histograms() {
    for value in [Float, histogram] {
        let mut world = World::default();
        // The first pod is older than the aggregation, and the second is new.
        let samples = [
            ("a", -7200, 5000.0),
            ("a", 0, 5000.0),
            ("a", 30, 5030.0),
            ("a", 60, 30.0),
            ("b", 20, 5.0),
            ("b", 40, 15.0),
        ];
        for (name, second, number) in samples {
            world.put(&pod(name), START + second * 1000, value(number));
        }
        world.put(&pod("c"), START + 1000, value(f64::NAN));
        let outputs = AggregationOutput::ALL.map(|(output, _)| output);
        world.run_all(&spec(&["m"], &outputs), 1..2).await;

        let found: Vec<f64> = AggregationOutput::ALL
            .iter()
            .filter_map(|(_, name)| world.output(name).last().copied())
            .collect();
        let (extremes, ignored) =
            if matches!(value(0.0), Float(_)) { (&[5.0, 5030.0][..], 1) } else { (&[][..], 5) };
        assert_eq!(
            found,
            [&[75.0, 70.0, 75.0, 70.0, 1.5, 0.75, 5080.0, 4.0, 2.0], extremes, &[1270.0, 30.0, 45.0]]
                .concat()
        );
        assert_eq!(world.ignored, ignored);
    }
}

#[tokio::test]
async fn a_first_value_counts_only_if_the_counter_is_new() {
    let new = pod("a").with("instance", "i").with("zone", "eu");
    let (replica, renamed) = (new.with("replica", "0"), new.with("zone", "old"));
    let other_id = new.with("zone", "third");
    for (ended, old_samples, first, second, rise, skipped) in [
        (vec![], 0, 900.0, 901.0, 901.0, 0),
        (vec![], 0, 1e6, 1e6 + 15.0, 15.0, 1),
        (vec![], 0, 5e4, 1e5, 1e5, 0),
        (vec![&replica], 3, 900.0, 901.0, 21.0, 0),
        (vec![&renamed], 3, 900.0, 901.0, 21.0, 0),
        // A sender that pushes now and then, and a label that tells series apart.
        (vec![&replica], 1, 900.0, 901.0, 901.0, 0),
        (vec![&renamed, &other_id], 3, 900.0, 901.0, 901.0, 0),
    ] {
        let spec = with(&spec(&["m"], &[Total]), |spec| spec.by = Some(Vec::new()));
        let mut world = World::default();
        for (labels, age) in ended.iter().flat_map(|labels| (0..old_samples).map(move |age| (labels, age))) {
            world.put(labels, START + 55_000 - age * 15_000, Float(880.0));
        }
        world.run_all(&spec, 1..2).await;
        let before = world.total().max(0.0);
        world.put(&new, START + 70_000, Float(first));
        world.put(&new, START + 85_000, Float(second));
        world.run_all(&spec, 2..3).await;
        assert_eq!((world.total() - before, world.skipped), (rise, skipped), "{ended:?} {first}");
    }
}

#[tokio::test]
async fn a_counter_that_continues_after_its_deletion_is_not_new() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    world.count(&pod("a"), -99..1);
    world.run_all(&spec, 0..1).await;
    world.store.0.get_mut().series.remove(&pod("a"));
    world.run_all(&spec, 1..2).await;
    world.put(&pod("a"), START + 90_000, Float(100.0));
    world.count(&pod("a"), 3..5);
    world.count(&pod("new"), 3..4);
    world.run_all(&spec, 2..5).await;
    assert_eq!(world.total(), 103.0);
}

#[tokio::test]
async fn an_entry_with_other_inputs_for_the_same_output_lowers_nothing_and_keeps_its_history() {
    for is_edit in [true, false] {
        let (blue, mut world) = (spec(&["m{pod='blue'}"], &[Total]), World::default());
        world.count(&pod("blue"), -3 * DAY_MINUTES + 1..1);
        world.count(&pod("green"), -2 * DAY_MINUTES..-2 * DAY_MINUTES + 9);
        world.put(&pod("green"), START - 5000, Float(9.0));
        world.put(&pod("green"), START - 2 * DAY + 30_000, Float(50.0));
        world.run_all(&blue, 0..5).await;

        let green = with(&spec(&["m{pod='green'}"], &[Total]), |spec| {
            spec.siblings.extend((!is_edit).then(|| blue.id()))
        });
        world.run_all(&green, 5..10).await;
        assert!(world.total() >= 4320.0 && world.kept_days(&green) >= 2, "{is_edit}");
    }
}

#[tokio::test]
async fn a_large_first_value_counts_in_the_interval_of_the_sample_that_proves_it() {
    let (spec, mut world) = (spec(&["m"], &[Increase]), World::default());
    world.put(&pod("a"), START - 1000, Float(5e4));
    world.run_all(&spec, 0..1).await;
    world.put(&pod("a"), START + 14_000, Float(1e5));
    world.run_all(&spec, 1..2).await;
    assert_eq!(world.output("increase"), [0.0, 1e5]);
}

#[tokio::test]
async fn inputs_expire_only_behind_stored_outputs() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    world.count(&pod("a"), -5 * DAY_MINUTES..1);
    world.store.0.get_mut().rejects = true;
    world.run(&spec, 0).await;
    assert_eq!(world.error.as_deref(), Some("over the limit"));
    assert!(world.kept_days(&spec) > 5);

    world.store.0.get_mut().rejects = false;
    for minute in 1..15 {
        world.run(&spec, minute).await;
    }
    assert_eq!((&world.error, world.total(), world.kept_days(&spec)), (&None, 7201.0, 0));
    assert_eq!(world.output("total").len(), 7200 + 15);
}

#[tokio::test]
async fn samples_that_are_too_late_are_counted_and_kept_until_settle_is_raised() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    world.count(&pod("a"), -DAY_MINUTES..1);
    world.run_all(&spec, 0..1).await;
    world.count(&pod("late"), -300..-290);
    world.count(&pod("imported"), -3 * DAY_MINUTES..-3 * DAY_MINUTES + 5);
    world.run_all(&spec, 1..10).await;
    assert_eq!((world.total(), world.late, world.kept_days(&spec)), (1441.0, 15, 3));

    let spec = with(&spec, |spec| spec.settle = 4 * DAY);
    world.run_all(&spec, 10..12).await;
    assert_eq!((world.total(), world.late, world.kept_days(&spec)), (1456.0, 15, 0));
}

#[tokio::test]
async fn the_backlog_of_an_outage_that_is_longer_than_settle_counts() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    world.count(&pod("a"), 0..1);
    world.run_all(&spec, 0..1).await;
    world.run_all(&spec, 300..320).await;
    world.count(&pod("a"), 1..321);
    world.run_all(&spec, 320..321).await;
    assert_eq!((world.total(), world.late, world.output("total").len()), (321.0, 0, 321));
}

#[tokio::test]
async fn deleting_inputs_leaves_their_outputs() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    world.count(&pod("a"), -99..1);
    world.count(&pod("b"), -99..1);
    world.run_all(&spec, 0..1).await;
    world.store.0.get_mut().series.remove(&pod("b"));
    for minute in 1..4 {
        world.count(&pod("a"), minute..minute + 1);
        world.run_all(&spec, minute..minute + 1).await;
    }
    assert_eq!(world.total(), 203.0);
}

#[tokio::test]
async fn a_narrowed_entry_continues_its_total_and_counts_what_lagged_at_the_edit() {
    let (wide, narrow, mut world) =
        (spec(&["m"], &[Total]), spec(&["m{pod='a'}"], &[Total]), World::default());
    world.count(&pod("a"), -999..-9);
    world.count(&pod("b"), -999..1);
    world.run_all(&wide, 0..1).await;
    assert_eq!(world.total(), 1990.0);

    world.count(&pod("a"), -9..6);
    world.count(&pod("b"), 1..6);
    world.run_all(&narrow, 1..6).await;
    assert_eq!((world.total(), world.late, world.kept_days(&narrow)), (2005.0, 0, 0));
}

fn relabel_rule(action: relabel::Action, source: &str, regex: &str) -> RelabelRule {
    let mut config = relabel::RelabelConfig { action, regex: regex.into(), ..Default::default() };
    config.source_labels = vec![source.into()];
    if action == relabel::Action::Replace {
        (config.target_label, config.replacement) = ("team".into(), "new".into());
    }
    RelabelRule::new(config, relabel::NameScheme::Utf8).unwrap()
}

#[tokio::test]
async fn samples_that_lag_across_an_edit_of_the_relabeling_count_as_they_would_have() {
    let plain = spec(&["m"], &[Total, Increase]);
    let dropping =
        with(&plain, |spec| spec.input_relabeling = vec![relabel_rule(relabel::Action::Drop, "pod", "b")]);
    let mut world = World::default();
    world.count(&pod("a"), -999..-99);
    world.count(&pod("b"), -999..-9);
    world.run_all(&plain, 0..1).await;
    world.run_all(&dropping, 1..6).await;
    // The edit is reverted, and then both senders catch up.
    world.run_all(&plain, 6..9).await;
    assert_eq!(world.total(), 1890.0);

    world.count(&pod("a"), -99..12);
    world.count(&pod("b"), -9..12);
    world.run_all(&plain, 9..12).await;
    assert_eq!((world.total(), world.late), (1011.0 + 1006.0, 0));
    let increases = world.output("increase");
    assert_eq!(increases.len(), 1011);
    assert_eq!(increases[998..1007], [2.0, 2.0, 1.0, 1.0, 1.0, 1.0, 1.0, 2.0, 2.0]);
}

#[tokio::test]
async fn an_output_that_relabeling_renames_ends_with_what_lagged() {
    let plain = spec(&["m"], &[Total]);
    let renaming = with(&plain, |spec| {
        spec.output_relabeling = vec![relabel_rule(relabel::Action::Replace, "team", "")]
    });
    let mut world = World::default();
    world.count(&pod("a"), -999..-59);
    world.run_all(&plain, 0..1).await;
    world.run_all(&renaming, 1..4).await;
    world.count(&pod("a"), -59..6);
    world.run_all(&renaming, 4..6).await;

    let renamed =
        world.values(&Labels::empty().with(METRIC_NAME, "m:1m_without_pod_total").with("team", "new"));
    assert_eq!((world.total(), renamed.len(), renamed[1004].1, world.late), (1000.0, 1005, 1005.0, 0));
    assert_eq!(world.kept_days(&renaming), 0);
}

#[tokio::test]
async fn inputs_that_an_earlier_relabeling_dropped_do_not_expire() {
    let plain = spec(&["m"], &[Total]);
    let dropping =
        with(&plain, |spec| spec.input_relabeling = vec![relabel_rule(relabel::Action::Drop, "pod", "b")]);
    let mut world = World::default();
    world.count(&pod("a"), -2 * DAY_MINUTES + 1..1);
    world.count(&pod("b"), -2 * DAY_MINUTES + 1..1);
    world.run_all(&dropping, 0..1).await;
    world.run_all(&plain, 1..4).await;
    assert_eq!((world.total(), world.kept_days(&plain)), (2880.0, 2));
}

#[tokio::test]
async fn a_widened_entry_keeps_the_history_that_its_outputs_lack() {
    let (narrow, mut world) = (spec(&["m{pod='a'}"], &[Total]), World::default());
    let other = pod("a").with(METRIC_NAME, "n");
    for labels in [pod("a"), pod("b"), other] {
        world.count(&labels, -2 * DAY_MINUTES + 1..1);
    }
    world.run_all(&narrow, 0..1).await;

    let more_metrics = spec(&["m{pod='a'}", "n"], &[Total]);
    world.run_all(&more_metrics, 1..4).await;
    let added = world.values(&Labels::empty().with(METRIC_NAME, "n:1m_without_pod_total"));
    assert_eq!((world.total(), added.last().unwrap().1, world.kept_days(&more_metrics)), (2880.0, 2880.0, 0));

    let more_pods = spec(&["m", "n"], &[Total]);
    world.run_all(&more_pods, 4..7).await;
    assert_eq!((world.total(), world.kept_days(&more_pods)), (2880.0 + 177.0, 2));
}

#[tokio::test]
async fn a_total_of_an_earlier_version_continues_from_its_final_part() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    let output = |suffix: &str| Labels::empty().with(METRIC_NAME, &format!("m:1m_without_pod_total{suffix}"));
    world.count(&pod("a"), -29..1);
    for minute in -30..0 {
        world.put(&output(""), START + minute * MINUTE, Float(5028.0 + minute as f64));
    }
    world.put(&output(SETTLED), START - 16 * MINUTE, Float(5014.0));
    world
        .store
        .0
        .get_mut()
        .keys
        .insert("legacy".into(), format!("[{}, []]", START - 16 * MINUTE).into_bytes());
    world.run_all(&spec, 0..1).await;
    assert_eq!(world.total(), 5030.0);
}

#[tokio::test]
async fn an_aggregation_of_outputs_follows_their_revisions() {
    let first = spec(&["m"], &[Total]);
    let second = with(&spec(&["m:1m_without_pod_total"], &[Max]), |spec| spec.without.clear());
    let (mut world, mut memory) = (World::default(), Memory::default());
    world.count(&pod("a"), -9..1);
    for minute in 0..3 {
        world.count(&pod("b"), minute - 9..minute - 8);
        world.run_all(&first, minute..minute + 1).await;
        std::mem::swap(&mut world.memory, &mut memory);
        world.run_all(&second, minute..minute + 1).await;
        std::mem::swap(&mut world.memory, &mut memory);
    }
    let maxima = world.values(&Labels::empty().with(METRIC_NAME, "m:1m_without_pod_total:1m_max"));
    assert_eq!(Vec::from_iter(maxima.into_iter().map(|(_, value)| value)), world.output("total"));
}

#[tokio::test]
async fn an_output_that_has_another_writer_is_an_error_and_keeps_its_inputs() {
    let (spec, mut world) = (spec(&["m"], &[Total]), World::default());
    world.count(&pod("a"), 0..2);
    world.run_all(&spec, 0..1).await;
    world.put(&Labels::empty().with(METRIC_NAME, "m:1m_without_pod_total"), START + MINUTE, Float(9.0));
    world.run(&spec, 1).await;
    assert!(
        world.error.as_ref().is_some_and(|error| error.starts_with("another entry")),
        "{:?}",
        world.error
    );
    world.run_all(&spec, 2 * DAY_MINUTES..2 * DAY_MINUTES + 1).await;
    let checkpoint = world.store.get(&spec.checkpoint_key(&TenantId::anonymous())).unwrap().unwrap();
    assert_eq!(checkpoint::Checkpoint::decode(&checkpoint).unwrap().first_gap(), Some(START));
}

#[test]
fn by_keeps_the_buckets_of_classic_histograms() {
    let spec =
        Aggregation { by: Some(vec!["job".into()]), interval_text: "60s".into(), ..Aggregation::default() };
    let kept = Labels::empty().with(METRIC_NAME, "m_bucket").with("job", "a").with("le", "1");
    assert_eq!((spec.group_of(&kept.with("pod", "b")), spec.suffix()), (Some(kept), ":60s_by_job".into()));
}

#[test]
fn a_rule_that_reads_expired_inputs_gets_a_warning() {
    let entry =
        with(&spec(&["m"], &[Total]), |spec| (spec.name, spec.keep_input_for) = ("entry".into(), DAY));
    for (expr, warnings) in [
        ("rate(m[1d])", 0),
        ("rate(m[3d])", 1),
        ("m offset 1w", 1),
        ("max_over_time(rate(m[1h])[1d:])", 1),
        ("rate(other[3d])", 0),
    ] {
        let text = format!("groups: [{{name: g, rules: [{{alert: A, expr: '{expr}'}}]}}]");
        let defaults = Defaults { interval: MINUTE, query_offset: 0 };
        let mut groups = crate::load_text("f", &text, defaults, &ParseOptions::default()).unwrap();
        groups.push(entry.group(&TenantId::anonymous()).unwrap());
        assert_eq!(retention_warnings(&groups).len(), warnings, "{expr}");
    }
}

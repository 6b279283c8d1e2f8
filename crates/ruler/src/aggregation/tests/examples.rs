//! Tests of individual aggregation scenarios with known results.

use super::*;
use AggregationOutput::{Increase, Max, Total};

const DAY_MINUTES: i64 = DAY / MINUTE;

fn clone_aggregation_with_edit(
    spec: &Aggregation,
    change: impl FnOnce(&mut Aggregation),
) -> Arc<Aggregation> {
    let mut spec = spec.clone();
    change(&mut spec);
    Arc::new(spec)
}

#[tokio::test]
async fn all_aggregation_outputs_are_computed_for_floats_and_histograms() {
    for value in [Float, histogram_with_count] {
        let mut world = Harness::default();
        // Pod `a` has samples from before the aggregation existed, and pod `b` is new.
        let samples = [
            ("a", -7200, 5000.0),
            ("a", 0, 5000.0),
            ("a", 30, 5030.0),
            ("a", 60, 30.0),
            ("b", 20, 5.0),
            ("b", 40, 15.0),
        ];
        for (name, second, number) in samples {
            world.insert_sample(
                &test_series_labels_with_pod(name),
                START + second * 1000,
                value(number),
            );
        }
        world.insert_sample(
            &test_series_labels_with_pod("c"),
            START + 1000,
            value(f64::NAN),
        );

        let outputs = AggregationOutput::ALL.map(|(output, _)| output);
        world
            .evaluate_aggregation_each_minute(
                &aggregation_dropping_pod_label(&["m"], &outputs),
                1..2,
            )
            .await;

        let actual: Vec<f64> = AggregationOutput::ALL
            .iter()
            .filter_map(|(_, name)| world.aggregation_output_values(name).last().copied())
            .collect();
        let (extremes, ignored) = if matches!(value(0.0), Float(_)) {
            (&[5.0, 5030.0][..], 1)
        } else {
            (&[][..], 5)
        };
        assert_eq!(
            actual,
            [
                &[75.0, 70.0, 75.0, 70.0, 1.5, 0.75, 5080.0, 4.0, 2.0],
                extremes,
                &[1270.0, 30.0, 45.0]
            ]
            .concat()
        );
        assert_eq!(world.ignored_samples, ignored);
    }
}

#[tokio::test]
async fn aggregation_counts_a_first_sample_as_increase_only_if_the_counter_is_new() {
    let new = test_series_labels_with_pod("a")
        .with_label("instance", "i")
        .with_label("zone", "eu");
    let replica = new.with_label("replica", "0");
    let renamed = new.with_label("zone", "old");
    let other_id = new.with_label("zone", "third");
    for (ended, old_samples, first, second, rise, skipped) in [
        (vec![], 0, 900.0, 901.0, 901.0, 0),
        (vec![], 0, 1e6, 1e6 + 15.0, 15.0, 1),
        (vec![], 0, 5e4, 1e5, 1e5, 0),
        (vec![&replica], 3, 900.0, 901.0, 21.0, 0),
        (vec![&renamed], 3, 900.0, 901.0, 21.0, 0),
        // The aggregation does not treat the new counter as a renamed continuation of an ended
        // series if that series was written irregularly, or if the label that differs has three
        // values.
        (vec![&replica], 1, 900.0, 901.0, 901.0, 0),
        (vec![&renamed, &other_id], 3, 900.0, 901.0, 901.0, 0),
    ] {
        let spec = clone_aggregation_with_edit(
            &aggregation_dropping_pod_label(&["m"], &[Total]),
            |spec| spec.by = Some(Vec::new()),
        );
        let mut world = Harness::default();
        for (labels, age) in ended
            .iter()
            .flat_map(|labels| (0..old_samples).map(move |age| (labels, age)))
        {
            world.insert_sample(labels, START + 55_000 - age * 15_000, Float(880.0));
        }
        world.evaluate_aggregation_each_minute(&spec, 1..2).await;
        let before = world.last_value_of_total_output().max(0.0);

        world.insert_sample(&new, START + 70_000, Float(first));
        world.insert_sample(&new, START + 85_000, Float(second));
        world.evaluate_aggregation_each_minute(&spec, 2..3).await;
        assert_eq!(
            (
                world.last_value_of_total_output() - before,
                world.skipped_first_values
            ),
            (rise, skipped),
            "{ended:?} {first}"
        );
    }
}

#[tokio::test]
async fn aggregation_does_not_treat_a_counter_that_continues_after_its_deletion_as_new() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -99..1);
    world.evaluate_aggregation_each_minute(&spec, 0..1).await;
    world
        .store
        .0
        .get_mut()
        .series
        .remove(&test_series_labels_with_pod("a"));
    world.evaluate_aggregation_each_minute(&spec, 1..2).await;

    world.insert_sample(
        &test_series_labels_with_pod("a"),
        START + 90_000,
        Float(100.0),
    );
    world.write_counter_samples(&test_series_labels_with_pod("a"), 3..5);
    world.write_counter_samples(&test_series_labels_with_pod("new"), 3..4);
    world.evaluate_aggregation_each_minute(&spec, 2..5).await;
    assert_eq!(world.last_value_of_total_output(), 103.0);
}

#[tokio::test]
async fn switching_aggregation_inputs_never_lowers_the_total_and_protects_the_new_inputs_from_expiry()
 {
    for is_edit in [true, false] {
        let blue = aggregation_dropping_pod_label(&["m{pod='blue'}"], &[Total]);
        let mut world = Harness::default();
        world.write_counter_samples(
            &test_series_labels_with_pod("blue"),
            -3 * DAY_MINUTES + 1..1,
        );
        world.write_counter_samples(
            &test_series_labels_with_pod("green"),
            -2 * DAY_MINUTES..-2 * DAY_MINUTES + 9,
        );
        world.insert_sample(
            &test_series_labels_with_pod("green"),
            START - 5000,
            Float(9.0),
        );
        world.insert_sample(
            &test_series_labels_with_pod("green"),
            START - 2 * DAY + 30_000,
            Float(50.0),
        );
        world.evaluate_aggregation_each_minute(&blue, 0..5).await;

        let green = clone_aggregation_with_edit(
            &aggregation_dropping_pod_label(&["m{pod='green'}"], &[Total]),
            |spec| {
                spec.siblings
                    .extend((!is_edit).then(|| blue.output_settings_hash()))
            },
        );
        world.evaluate_aggregation_each_minute(&green, 5..10).await;
        assert!(
            world.last_value_of_total_output() >= 4320.0
                && world.input_days_protected_from_expiry(&green) >= 2,
            "{is_edit}"
        );
    }
}

#[tokio::test]
async fn aggregation_counts_a_large_first_counter_value_in_the_interval_of_the_second_sample() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Increase]);
    let mut world = Harness::default();
    world.insert_sample(&test_series_labels_with_pod("a"), START - 1000, Float(5e4));
    world.evaluate_aggregation_each_minute(&spec, 0..1).await;
    world.insert_sample(
        &test_series_labels_with_pod("a"),
        START + 14_000,
        Float(1e5),
    );
    world.evaluate_aggregation_each_minute(&spec, 1..2).await;
    assert_eq!(world.aggregation_output_values("increase"), [0.0, 1e5]);
}

#[tokio::test]
async fn aggregation_inputs_expire_only_after_their_outputs_are_stored() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -5 * DAY_MINUTES..1);
    world.store.0.get_mut().rejects_writes = true;
    world.evaluate_aggregation_at_minute(&spec, 0).await;
    assert_eq!(world.error.as_deref(), Some("over the limit"));
    assert!(world.input_days_protected_from_expiry(&spec) > 5);

    world.store.0.get_mut().rejects_writes = false;
    for minute in 1..15 {
        world.evaluate_aggregation_at_minute(&spec, minute).await;
    }
    assert_eq!(
        (
            &world.error,
            world.last_value_of_total_output(),
            world.input_days_protected_from_expiry(&spec)
        ),
        (&None, 7201.0, 0)
    );
    assert_eq!(world.aggregation_output_values("total").len(), 7200 + 15);
}

#[tokio::test]
async fn samples_too_late_for_aggregation_are_counted_and_kept_until_the_lateness_limit_is_raised()
{
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -DAY_MINUTES..1);
    world.evaluate_aggregation_each_minute(&spec, 0..1).await;
    world.write_counter_samples(&test_series_labels_with_pod("late"), -300..-290);
    world.write_counter_samples(
        &test_series_labels_with_pod("imported"),
        -3 * DAY_MINUTES..-3 * DAY_MINUTES + 5,
    );
    world.evaluate_aggregation_each_minute(&spec, 1..10).await;
    assert_eq!(
        (
            world.last_value_of_total_output(),
            world.late_samples,
            world.input_days_protected_from_expiry(&spec)
        ),
        (1441.0, 15, 3)
    );

    let spec = clone_aggregation_with_edit(&spec, |spec| spec.settle = 4 * DAY);
    world.evaluate_aggregation_each_minute(&spec, 10..12).await;
    assert_eq!(
        (
            world.last_value_of_total_output(),
            world.late_samples,
            world.input_days_protected_from_expiry(&spec)
        ),
        (1456.0, 15, 0)
    );
}

#[tokio::test]
async fn backlog_is_aggregated_after_an_outage_longer_than_the_lateness_limit() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), 0..1);
    world.evaluate_aggregation_each_minute(&spec, 0..1).await;
    world
        .evaluate_aggregation_each_minute(&spec, 300..320)
        .await;
    world.write_counter_samples(&test_series_labels_with_pod("a"), 1..321);
    world
        .evaluate_aggregation_each_minute(&spec, 320..321)
        .await;
    assert_eq!(
        (
            world.last_value_of_total_output(),
            world.late_samples,
            world.aggregation_output_values("total").len()
        ),
        (321.0, 0, 321)
    );
}

#[tokio::test]
async fn deleting_aggregation_inputs_does_not_change_their_outputs() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -99..1);
    world.write_counter_samples(&test_series_labels_with_pod("b"), -99..1);
    world.evaluate_aggregation_each_minute(&spec, 0..1).await;
    world
        .store
        .0
        .get_mut()
        .series
        .remove(&test_series_labels_with_pod("b"));
    for minute in 1..4 {
        world.write_counter_samples(&test_series_labels_with_pod("a"), minute..minute + 1);
        world
            .evaluate_aggregation_each_minute(&spec, minute..minute + 1)
            .await;
    }
    assert_eq!(world.last_value_of_total_output(), 203.0);
}

#[tokio::test]
async fn narrowed_aggregation_continues_its_total_and_counts_late_samples() {
    let wide = aggregation_dropping_pod_label(&["m"], &[Total]);
    let narrow = aggregation_dropping_pod_label(&["m{pod='a'}"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -999..-9);
    world.write_counter_samples(&test_series_labels_with_pod("b"), -999..1);
    world.evaluate_aggregation_each_minute(&wide, 0..1).await;
    assert_eq!(world.last_value_of_total_output(), 1990.0);

    world.write_counter_samples(&test_series_labels_with_pod("a"), -9..6);
    world.write_counter_samples(&test_series_labels_with_pod("b"), 1..6);
    world.evaluate_aggregation_each_minute(&narrow, 1..6).await;
    assert_eq!(
        (
            world.last_value_of_total_output(),
            world.late_samples,
            world.input_days_protected_from_expiry(&narrow)
        ),
        (2005.0, 0, 0)
    );
}

fn build_test_relabel_rule(action: relabel::Action, source: &str, regex: &str) -> RelabelRule {
    let mut config = relabel::RelabelConfig {
        action,
        regex: regex.into(),
        ..Default::default()
    };
    config.source_labels = vec![source.into()];
    if action == relabel::Action::Replace {
        (config.target_label, config.replacement) = ("team".into(), "new".into());
    }
    RelabelRule::new(config, relabel::NameScheme::Utf8).unwrap()
}

#[tokio::test]
async fn aggregation_of_late_samples_uses_the_relabeling_that_applied_at_their_timestamp() {
    let plain = aggregation_dropping_pod_label(&["m"], &[Total, Increase]);
    let dropping = clone_aggregation_with_edit(&plain, |spec| {
        spec.input_relabeling = vec![build_test_relabel_rule(relabel::Action::Drop, "pod", "b")]
    });

    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -999..-99);
    world.write_counter_samples(&test_series_labels_with_pod("b"), -999..-9);
    world.evaluate_aggregation_each_minute(&plain, 0..1).await;
    world
        .evaluate_aggregation_each_minute(&dropping, 1..6)
        .await;
    // The relabeling edit is reverted, and then the senders of both pods deliver their late
    // samples.
    world.evaluate_aggregation_each_minute(&plain, 6..9).await;
    assert_eq!(world.last_value_of_total_output(), 1890.0);

    world.write_counter_samples(&test_series_labels_with_pod("a"), -99..12);
    world.write_counter_samples(&test_series_labels_with_pod("b"), -9..12);
    world.evaluate_aggregation_each_minute(&plain, 9..12).await;
    assert_eq!(
        (world.last_value_of_total_output(), world.late_samples),
        (1011.0 + 1006.0, 0)
    );
    let increases = world.aggregation_output_values("increase");
    assert_eq!(increases.len(), 1011);
    assert_eq!(
        increases[998..1007],
        [2.0, 2.0, 1.0, 1.0, 1.0, 1.0, 1.0, 2.0, 2.0]
    );
}

#[tokio::test]
async fn late_samples_update_the_aggregation_output_series_from_before_a_relabeling_edit() {
    let plain = aggregation_dropping_pod_label(&["m"], &[Total]);
    let renaming = clone_aggregation_with_edit(&plain, |spec| {
        spec.output_relabeling = vec![build_test_relabel_rule(
            relabel::Action::Replace,
            "team",
            "",
        )]
    });

    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -999..-59);
    world.evaluate_aggregation_each_minute(&plain, 0..1).await;
    world
        .evaluate_aggregation_each_minute(&renaming, 1..4)
        .await;

    world.write_counter_samples(&test_series_labels_with_pod("a"), -59..6);
    world
        .evaluate_aggregation_each_minute(&renaming, 4..6)
        .await;

    let renamed = world.stored_non_stale_samples_of_series(
        &Labels::empty()
            .with_label(METRIC_NAME, "m:1m_without_pod_total")
            .with_label("team", "new"),
    );
    assert_eq!(
        (
            world.last_value_of_total_output(),
            renamed.len(),
            renamed[1004].1,
            world.late_samples
        ),
        (1000.0, 1005, 1005.0, 0)
    );
    assert_eq!(world.input_days_protected_from_expiry(&renaming), 0);
}

#[tokio::test]
async fn aggregation_inputs_that_an_earlier_relabeling_dropped_do_not_expire() {
    let plain = aggregation_dropping_pod_label(&["m"], &[Total]);
    let dropping = clone_aggregation_with_edit(&plain, |spec| {
        spec.input_relabeling = vec![build_test_relabel_rule(relabel::Action::Drop, "pod", "b")]
    });
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -2 * DAY_MINUTES + 1..1);
    world.write_counter_samples(&test_series_labels_with_pod("b"), -2 * DAY_MINUTES + 1..1);
    world
        .evaluate_aggregation_each_minute(&dropping, 0..1)
        .await;
    world.evaluate_aggregation_each_minute(&plain, 1..4).await;
    assert_eq!(
        (
            world.last_value_of_total_output(),
            world.input_days_protected_from_expiry(&plain)
        ),
        (2880.0, 2)
    );
}

#[tokio::test]
async fn aggregation_inputs_added_by_an_edit_are_retained_if_past_outputs_omit_them() {
    let narrow = aggregation_dropping_pod_label(&["m{pod='a'}"], &[Total]);
    let mut world = Harness::default();
    let other = test_series_labels_with_pod("a").with_label(METRIC_NAME, "n");
    for labels in [
        test_series_labels_with_pod("a"),
        test_series_labels_with_pod("b"),
        other,
    ] {
        world.write_counter_samples(&labels, -2 * DAY_MINUTES + 1..1);
    }
    world.evaluate_aggregation_each_minute(&narrow, 0..1).await;

    let more_metrics = aggregation_dropping_pod_label(&["m{pod='a'}", "n"], &[Total]);
    world
        .evaluate_aggregation_each_minute(&more_metrics, 1..4)
        .await;
    let added = world.stored_non_stale_samples_of_series(
        &Labels::empty().with_label(METRIC_NAME, "n:1m_without_pod_total"),
    );
    assert_eq!(
        (
            world.last_value_of_total_output(),
            added.last().unwrap().1,
            world.input_days_protected_from_expiry(&more_metrics)
        ),
        (2880.0, 2880.0, 0)
    );

    let more_pods = aggregation_dropping_pod_label(&["m", "n"], &[Total]);
    world
        .evaluate_aggregation_each_minute(&more_pods, 4..7)
        .await;
    assert_eq!(
        (
            world.last_value_of_total_output(),
            world.input_days_protected_from_expiry(&more_pods)
        ),
        (2880.0 + 177.0, 2)
    );
}

#[tokio::test]
async fn chained_aggregation_is_recomputed_when_upstream_outputs_change() {
    let first = aggregation_dropping_pod_label(&["m"], &[Total]);
    let second = clone_aggregation_with_edit(
        &aggregation_dropping_pod_label(&["m:1m_without_pod_total"], &[Max]),
        |spec| spec.without.clear(),
    );
    let mut world = Harness::default();
    let mut other_cache = AggregationCache::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), -9..1);

    for minute in 0..3 {
        world.write_counter_samples(&test_series_labels_with_pod("b"), minute - 9..minute - 8);
        world
            .evaluate_aggregation_each_minute(&first, minute..minute + 1)
            .await;
        std::mem::swap(&mut world.cache, &mut other_cache);
        world
            .evaluate_aggregation_each_minute(&second, minute..minute + 1)
            .await;
        std::mem::swap(&mut world.cache, &mut other_cache);
    }

    let maxima = world.stored_non_stale_samples_of_series(
        &Labels::empty().with_label(METRIC_NAME, "m:1m_without_pod_total:1m_max"),
    );
    assert_eq!(
        Vec::from_iter(maxima.into_iter().map(|(_, value)| value)),
        world.aggregation_output_values("total")
    );
}

#[tokio::test]
async fn aggregation_fails_and_retains_its_inputs_if_its_output_series_has_another_writer() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    world.write_counter_samples(&test_series_labels_with_pod("a"), 0..2);
    world.evaluate_aggregation_each_minute(&spec, 0..1).await;

    world.insert_sample(
        &Labels::empty().with_label(METRIC_NAME, "m:1m_without_pod_total"),
        START + MINUTE,
        Float(9.0),
    );
    world.evaluate_aggregation_at_minute(&spec, 1).await;
    assert!(
        world
            .error
            .as_ref()
            .is_some_and(|error| error.starts_with("another entry")),
        "{:?}",
        world.error
    );

    world
        .evaluate_aggregation_each_minute(&spec, 2 * DAY_MINUTES..2 * DAY_MINUTES + 1)
        .await;
    let checkpoint = world
        .store
        .get(&spec.checkpoint_key(&TenantId::anonymous()))
        .unwrap()
        .unwrap();
    assert_eq!(
        checkpoint::Checkpoint::decode(&checkpoint)
            .unwrap()
            .earliest_time_with_missing_output(),
        Some(START)
    );
}

#[test]
fn aggregation_by_labels_keeps_the_le_label_of_classic_histograms() {
    let spec = Aggregation {
        by: Some(vec!["job".into()]),
        interval_text: "60s".into(),
        ..Aggregation::default()
    };
    let kept = Labels::empty()
        .with_label(METRIC_NAME, "m_bucket")
        .with_label("job", "a")
        .with_label("le", "1");
    assert_eq!(
        (
            spec.grouping_labels_of_input(&kept.with_label("pod", "b")),
            spec.output_metric_name_suffix()
        ),
        (Some(kept), ":60s_by_job".into())
    );
}

#[test]
fn rule_that_reads_expired_aggregation_inputs_gets_a_warning() {
    let aggregation =
        clone_aggregation_with_edit(&aggregation_dropping_pod_label(&["m"], &[Total]), |spec| {
            (spec.name, spec.keep_input_for) = ("entry".into(), DAY)
        });

    for (expr, warnings) in [
        ("rate(m[1d])", 0),
        ("rate(m[3d])", 1),
        ("m offset 1w", 1),
        ("max_over_time(rate(m[1h])[1d:])", 1),
        ("rate(other[3d])", 0),
    ] {
        let text = format!("groups: [{{name: g, rules: [{{alert: A, expr: '{expr}'}}]}}]");
        let defaults = Defaults {
            interval: MINUTE,
            query_offset: 0,
        };
        let mut groups =
            crate::load_rule_groups_from_text("f", &text, defaults, &ParseOptions::default())
                .unwrap();
        groups.push(aggregation.to_rule_group(&TenantId::anonymous()).unwrap());
        assert_eq!(
            warnings_for_rules_reading_expired_inputs(&groups).len(),
            warnings,
            "{expr}"
        );
    }
}

#[tokio::test]
async fn new_labels_of_a_target_add_nothing_to_a_total() {
    // The labels of the old and the new target; the old target's requests; the new one's first
    // requests, if they are an input; the age of its process; and the expected rise of the errors.
    type Target = &'static [(&'static str, &'static str)];
    let old: Target = &[("instance", "address"), ("pod", "a")];
    let renamed: Target = &[("instance", "name"), ("pod", "a")];
    let other_pod: Target = &[("instance", "name"), ("pod", "b")];
    let (old_host, new_host): (Target, Target) = (&[("instance", "x")], &[("instance", "y")]);
    let other_job: Target = &[("instance", "y"), ("job", "other")];
    let pod_of_other_job: Target = &[("instance", "y"), ("job", "other"), ("pod", "a")];
    let staging: Target = &[("env", "staging"), ("instance", "x"), ("team", "a")];
    let test: Target = &[("env", "test"), ("instance", "x"), ("team", "b")];
    let test_host: Target = &[("env", "test"), ("instance", "y"), ("team", "a")];
    for (old, new, requests, process_age, rise) in [
        // Both targets expose this start time.
        (old, renamed, None, Some(4 * MINUTE), 0.0),
        (old, renamed, None, None, 0.0),
        (old_host, new_host, None, None, 0.0),
        (old_host, other_job, None, None, 0.0),
        (staging, test, None, None, 0.0),
        (staging, test_host, None, None, 0.0),
        (old_host, new_host, Some((50.0, 51.0)), None, 0.0),
        (old, other_pod, Some((1e6, 1e6)), None, 0.0),
        (old, other_pod, None, Some(DAY), 0.0),
        // These are new processes.
        (old, other_pod, None, None, 7.0),
        (old_host, pod_of_other_job, None, None, 7.0),
        (old_host, new_host, Some((50.0, 9.0)), None, 7.0),
        (old_host, new_host, Some((1e6, 1e6)), Some(MINUTE), 7.0),
    ] {
        let spec = clone_aggregation_with_edit(
            &aggregation_dropping_pod_label(&["m", "requests"], &[Total]),
            |spec| {
                spec.without = Vec::from(["env", "instance", "job", "pod", "team"].map(Into::into))
            },
        );
        let labels = |target: Target, name| {
            let labels = Labels::from_pairs(target.iter().copied()).unwrap();
            labels.with_label(METRIC_NAME, name)
        };
        let mut world = Harness::default();
        // The new target's first scrape is the last of its interval.
        let change = START + 2 * MINUTE - 5_000;
        for scrape in 0..12 {
            let (before, after) = (change - 10_000 - scrape * 15_000, change + scrape * 15_000);
            world.insert_sample(&labels(old, "m"), before, Float(7.0));
            world.insert_sample(&labels(new, "m"), after, Float(7.0));
            if old == staging {
                world.insert_sample(&labels(new, "up"), after, Float(1.0));
            }
            if let Some((old_value, new_value)) = requests {
                world.insert_sample(&labels(old, "requests"), before, Float(old_value));
                world.insert_sample(&labels(new, "requests"), after, Float(new_value));
            }
            if let Some(age) = process_age {
                let start = Float((change - age) as f64 / 1000.0);
                world.insert_sample(
                    &labels(new, "process_start_time_seconds"),
                    after,
                    start.clone(),
                );
                if new == renamed {
                    world.insert_sample(&labels(old, "process_start_time_seconds"), before, start);
                }
            }
        }

        world.evaluate_aggregation_each_minute(&spec, 1..5).await;
        let total =
            Labels::empty().with_label(METRIC_NAME, "m:1m_without_env_instance_job_pod_team_total");
        let totals = world.stored_non_stale_samples_of_series(&total);
        let at_minute = |minute| {
            totals
                .iter()
                .find(|(time, _)| *time == START + minute * MINUTE)
        };
        assert_eq!(
            at_minute(4).unwrap().1 - at_minute(1).unwrap().1,
            rise,
            "{new:?} {requests:?} {process_age:?}"
        );
        assert!(rise > 0.0 || world.skipped_first_values > 0, "{new:?}");
    }
}

#[test]
fn total_between_alternating_custom_buckets_restarts_only_with_a_visible_reset() {
    let increase = |bounds: &[f64]| {
        let Histogram(mut histogram) = histogram_with_count(10.0) else {
            unreachable!()
        };
        let layout = Arc::make_mut(&mut histogram);
        layout.schema = model::histogram::CUSTOM_BUCKETS_SCHEMA;
        layout.custom_values = Some(bounds.into());
        Histogram(histogram)
    };
    let layouts = [increase(&[0.1, 1.0, 10.0]), increase(&[0.1, 0.5, 10.0])];
    let mut total = layouts[1].clone();
    let counts = [0, 1, 0, 1].map(|layout| {
        total = total.total_after(&layouts[layout]);
        total.value_or_count()
    });
    assert_eq!(counts, [20.0, 10.0, 20.0, 10.0]);
}

#[tokio::test]
async fn total_of_histograms_takes_the_buckets_of_its_current_inputs() {
    let with_layout = |count: f64, (schema, zero_threshold, bounds): (i8, f64, &[f64])| {
        let Histogram(mut histogram) = histogram_with_count(count) else {
            unreachable!()
        };
        let layout = Arc::make_mut(&mut histogram);
        (layout.schema, layout.zero_threshold) = (schema, zero_threshold);
        layout.custom_values = (!bounds.is_empty()).then(|| bounds.into());
        Histogram(histogram)
    };
    let custom = |bounds| (model::histogram::CUSTOM_BUCKETS_SCHEMA, 0.0, bounds);
    let fine = (5, 0.0, &[][..]);
    for (old, new) in [
        ((0, 0.0, &[][..]), fine),
        ((5, 0.25, &[]), fine),
        (custom(&[1.0][..]), custom(&[0.2, 1.0][..])),
        (custom(&[1.0][..]), fine),
    ] {
        // Both as the samples arrive, and as history.
        for first_minute in [1, 8] {
            let mut world = Harness::default();
            for minute in 1..=4 {
                let value = |layout| with_layout(10.0 * minute as f64, layout);
                let time = START + minute * MINUTE - 1_000;
                world.insert_sample(&test_series_labels_with_pod("a"), time, value(old));
                world.insert_sample(
                    &test_series_labels_with_pod("b"),
                    time + 4 * MINUTE,
                    value(new),
                );
            }
            let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
            world
                .evaluate_aggregation_each_minute(&spec, first_minute..9)
                .await;

            let totals = world.aggregation_output_values("total");
            assert_eq!(totals, [10.0, 20.0, 30.0, 40.0].repeat(2), "{old:?}");
            let name = Labels::empty().with_label(METRIC_NAME, "m:1m_without_pod_total");
            let last = world.store.0.lock().series[&name][&(START + 8 * MINUTE)].clone();
            assert!(last.is_close_to(&with_layout(40.0, new)), "{last:?}");
            assert_eq!(world.ignored_samples, 0);
        }
    }
}

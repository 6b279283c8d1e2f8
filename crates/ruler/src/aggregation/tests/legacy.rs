//! Tests of the state that earlier versions stored.

use super::*;
use AggregationOutput::Total;

#[tokio::test]
async fn aggregated_total_continues_from_state_stored_by_an_earlier_version() {
    let spec = aggregation_dropping_pod_label(&["m"], &[Total]);
    let mut world = Harness::default();
    let output = |suffix: &str| {
        Labels::empty().with_label(METRIC_NAME, &format!("m:1m_without_pod_total{suffix}"))
    };
    world.write_counter_samples(&test_series_labels_with_pod("a"), -29..1);
    for minute in -30..0 {
        world.insert_sample(
            &output(""),
            START + minute * MINUTE,
            Float(5028.0 + minute as f64),
        );
    }
    world.insert_sample(&output(SETTLED_SUFFIX), START - 16 * MINUTE, Float(5014.0));
    world.store.0.get_mut().keys.insert(
        "legacy".into(),
        format!("[{}, []]", START - 16 * MINUTE).into_bytes(),
    );

    world.evaluate_aggregation_each_minute(&spec, 0..1).await;
    assert_eq!(world.last_value_of_total_output(), 5030.0);
}

#[test]
fn aggregation_digest_is_compatible_with_earlier_versions() {
    for (is_settle_set, settle) in [(false, 900_000), (true, 10_800_000)] {
        let aggregation = Aggregation {
            name: "n".to_owned(),
            selectors: vec![("m".to_owned(), Vec::new())],
            interval: 60_000,
            interval_text: "1m".to_owned(),
            outputs: vec![Total],
            settle: 10_800_000,
            is_settle_set,
            staleness_interval: 7,
            ..Aggregation::default()
        };
        let group = format!(
            r#"("isobar.stream_aggregation", "n", 60000, 0, {}, [("*:1m_total", "m", [], None, [])])"#,
            usize::MAX
        );
        let digest = aggregation
            .to_rule_group(&TenantId::anonymous())
            .unwrap()
            .content_digest();
        assert_eq!(
            digest,
            Labels::empty()
                .with_label("group", &format!("{group}{settle} 7"))
                .hash128()
        );
    }
}

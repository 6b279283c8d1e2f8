//! In remote write 2.0, an exemplar is sent with a sample of its series.

use model::Exemplar;

use super::*;

async fn node_that_sends_exemplars(version: Version) -> (TestNode, Arc<MockEndpoint>) {
    let (node, endpoint) = (TestNode::new(LARGE_QUEUE_BYTES), Arc::default());
    let settings = Settings {
        version,
        send_exemplars: true,
        convert_nhcb_to_classic: true,
        max_samples_per_send: 3,
        ..remote_write_endpoint_settings("one")
    };
    node.configure_endpoints(&[(&endpoint, settings)]).await;
    (node, endpoint)
}

/// Gives the last series of `batch` an exemplar.
fn add_exemplar(batch: &mut WriteBatch, value: f64) {
    let index = batch.exemplars.len() as u32;
    batch.exemplars.push(Exemplar {
        labels: Labels::empty().with_label("trace_id", &"a".repeat(100)),
        value,
        timestamp: NOW,
    });
    batch.series.last_mut().unwrap().exemplars = index..index + 1;
}

#[tokio::test(start_paused = true)]
async fn every_exemplar_arrives_with_its_series_wherever_a_batch_ends() {
    for version in [Version::V1, Version::V2] {
        let (node, endpoint) = node_that_sends_exemplars(version).await;
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.push(&series_named("h"), [], [(NOW, test_histogram(true))]);
        add_exemplar(&mut batch, -1.0);
        let mut expected = vec![(series_named("h_bucket").with_label("le", "1.0"), -1.0)];
        for value in (0..20).map(f64::from) {
            let labels = series_named(&format!("f{value}"));
            batch.push(
                &labels,
                [Sample {
                    timestamp: NOW,
                    value,
                }],
                [],
            );
            add_exemplar(&mut batch, value);
            expected.push((labels, value));
        }
        node.tap.write(batch).await.unwrap();
        endpoint.wait_for_samples(25).await;
        tokio::time::sleep(Duration::from_secs(5)).await;

        let mut found = endpoint.exemplars.lock().clone();
        found.sort_by(|a, b| a.1.total_cmp(&b.1));
        assert_eq!(found, expected, "{version:?}");
        node.assert_metrics_contain_line(
            r#"exemplars_total{remote_name="one",url="http://receiver/"} 21"#,
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_exemplar_without_a_sample_waits_for_the_next_or_is_counted() {
    let (node, endpoint) = node_that_sends_exemplars(Version::V2).await;
    let mut batch = WriteBatch::new(TenantId::anonymous());
    for name in ["continues", "has_ended"] {
        batch.push(&series_named(name), [], []);
        add_exemplar(&mut batch, 1.0);
    }
    node.tap.write(batch).await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(endpoint.attempts.lock().is_empty());

    node.write_samples(&["continues"], 0).await;
    endpoint.wait_for_samples(1).await;
    assert_eq!(
        *endpoint.exemplars.lock(),
        [(series_named("continues"), 1.0)]
    );
    tokio::time::sleep(Duration::from_secs(300)).await;
    node.assert_metrics_contain_line(
        r#"exemplars_dropped_total{remote_name="one",url="http://receiver/",reason="no_sample"} 1"#,
    );
}

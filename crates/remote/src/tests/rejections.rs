//! What storage or an endpoint rejects costs no other sample.

use model::seam::fake::RecordingSink;
use model::seam::{RejectReason, WriteReport};

use super::*;

async fn node_with_one_shard(
    endpoint: MockEndpoint,
    compression: Option<Compression>,
) -> (TestNode, Arc<MockEndpoint>) {
    let (node, endpoint) = (TestNode::new(LARGE_QUEUE_BYTES), Arc::new(endpoint));
    let settings = Settings {
        min_shards: 1,
        max_shards: 1,
        compression,
        ..remote_write_endpoint_settings("one")
    };
    node.configure_endpoints(&[(&endpoint, settings)]).await;
    (node, endpoint)
}

#[tokio::test(start_paused = true)]
async fn only_samples_that_storage_accepted_are_forwarded() {
    let (node, endpoint) = node_with_one_shard(MockEndpoint::default(), None).await;
    let store = Arc::new(RecordingSink::default());
    store.set_next_result(Ok(WriteReport {
        rejections: vec![
            (0, NOW + 1, RejectReason::DuplicateTimestamp),
            (1, 0, RejectReason::SeriesLimit),
        ],
        ..WriteReport::default()
    }));
    let mut batch = WriteBatch::new(TenantId::anonymous());
    for name in ["a", "b", "c"] {
        let samples = [NOW, NOW + 1].map(|timestamp| Sample {
            timestamp,
            value: 1.0,
        });
        batch.push(&Labels::empty().with_label("__name__", name), samples, []);
    }
    let tap = Tap::new(Arc::clone(&node.remote), Some(store), TenantId::anonymous());
    tap.write(batch).await.unwrap();

    endpoint.wait_for_samples(3).await;
    let forwarded = ["a", "b", "c"].map(|name| endpoint.accepted_timestamps(name));
    assert_eq!(forwarded, [vec![0], vec![], vec![0, 1]]);
}

#[tokio::test(start_paused = true)]
async fn a_sample_behind_that_of_another_node_does_not_cost_the_others() {
    let strict = MockEndpoint {
        is_strict: true,
        ..MockEndpoint::default()
    };
    let (other_node, endpoint) = node_with_one_shard(strict, None).await;
    other_node.write_samples(&["late"], 20).await;
    endpoint.wait_for_samples(1).await;

    let node = TestNode::new(LARGE_QUEUE_BYTES);
    let settings = Settings {
        max_shards: 1,
        min_shards: 1,
        ..remote_write_endpoint_settings("one")
    };
    node.configure_endpoints(&[(&endpoint, settings)]).await;
    let names = ["a", "b", "late", "c", "d"];
    node.write_samples(&names, 10).await;
    endpoint.wait_for_samples(5).await;

    let accepted = names.map(|name| endpoint.accepted_timestamps(name));
    assert_eq!(accepted, [[10], [10], [20], [10], [10]]);
    node.assert_metrics_contain_line(
        r#"samples_failed_total{remote_name="one",url="http://receiver/"} 1"#,
    );
    // Requests with five and three samples were halved.
    node.assert_metrics_contain_line(
        r#"samples_retried_total{remote_name="one",url="http://receiver/"} 8"#,
    );
}

#[tokio::test(start_paused = true)]
async fn old_and_unordered_samples_do_not_cost_the_others() {
    let strict = MockEndpoint {
        is_strict: true,
        ..MockEndpoint::default()
    };
    let (node, endpoint) = node_with_one_shard(strict, None).await;
    node.write_samples(&["a", "b"], 10).await;
    node.write_samples(&["a"], 5).await;
    node.write_samples(&["b"], 10).await;
    node.write_samples(&["old"], -7_200_000).await;
    node.write_samples(&["a", "b"], 20).await;
    endpoint.wait_for_samples(4).await;

    // An old sample is still sent before the newer ones of its series.
    node.write_samples(&["c"], -3_300_000).await;
    node.write_samples(&["c"], 0).await;
    endpoint.wait_for_samples(6).await;

    let accepted = ["a", "b", "c"].map(|name| endpoint.accepted_timestamps(name));
    assert_eq!(accepted, [[10, 20], [10, 20], [-3_300_000, 0]]);
    node.assert_metrics_contain_line(
        r#"samples_failed_total{remote_name="one",url="http://receiver/"} 3"#,
    );
}

#[tokio::test(start_paused = true)]
async fn zstd_is_sent_if_offered_or_configured_and_falls_back_without_loss() {
    use Compression::{Snappy, Zstd};
    for (offer, configured, zstd_status, expected) in [
        ("", None, None, &[Snappy, Snappy, Snappy][..]),
        ("snappy, zstd", None, None, &[Snappy, Zstd, Zstd]),
        ("zstd", Some(Snappy), None, &[Snappy, Snappy, Snappy]),
        ("", Some(Zstd), None, &[Zstd, Zstd, Zstd]),
        ("", Some(Zstd), Some(415), &[Zstd, Snappy, Snappy, Snappy]),
        ("", Some(Zstd), Some(422), &[Zstd, Snappy, Snappy, Snappy]),
        // The connection is closed.
        ("", Some(Zstd), Some(0), &[Zstd, Snappy, Snappy, Snappy]),
        ("zstd", None, Some(400), &[Snappy, Zstd, Snappy, Snappy]),
    ] {
        let endpoint = MockEndpoint {
            accept_encoding: offer.into(),
            zstd_status: Mutex::new(zstd_status),
            ..MockEndpoint::default()
        };
        let (node, endpoint) = node_with_one_shard(endpoint, configured).await;
        for offset in 0..3 {
            node.write_samples(&["a"], offset).await;
            endpoint.wait_for_samples(offset as usize + 1).await;
        }
        assert_eq!(endpoint.accepted_timestamps("a"), [0, 1, 2]);
        assert_eq!(
            *endpoint.compressions.lock(),
            expected,
            "{offer:?} {configured:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn histograms_that_an_endpoint_cannot_store_do_not_cost_the_others() {
    type Check = fn(&Histogram) -> Option<&'static str>;
    let no_custom_buckets: Check = |histogram| {
        let error =
            "custom buckets: only 0 custom bounds defined: histogram custom bounds are too few";
        histogram.has_custom_buckets().then_some(error)
    };
    let invalid: Check = |histogram| {
        let error = "positive side: histogram has a span whose offset is negative";
        (!histogram.has_custom_buckets()).then_some(error)
    };
    let disabled: Check = |_| Some("native histograms are disabled");

    for (version, histogram_error, stored, requests) in [
        (Version::V1, None, 4, 1),
        (Version::V2, None, 4, 1),
        (Version::V1, Some(no_custom_buckets), 1, 3),
        (Version::V1, Some(disabled), 0, 3),
        (Version::V2, Some(disabled), 0, 3),
        (Version::V2, Some(invalid), 3, 7),
    ] {
        let node = TestNode::new(LARGE_QUEUE_BYTES);
        let endpoint = Arc::new(MockEndpoint {
            histogram_error,
            ..MockEndpoint::default()
        });
        let settings = Settings {
            version,
            send_native_histograms: version == Version::V1,
            send_nhcb_in_v1: version == Version::V1,
            min_shards: 1,
            max_shards: 1,
            ..remote_write_endpoint_settings("one")
        };
        node.configure_endpoints(&[(&endpoint, settings)]).await;

        let mut batch = WriteBatch::new(TenantId::anonymous());
        for index in 0..4 {
            let histogram = (NOW, test_histogram(index > 0));
            batch.push(&series_named(&format!("h{index}")), [], [histogram]);
            let sample = Sample {
                timestamp: NOW,
                value: 1.0,
            };
            batch.push(&series_named(&format!("f{index}")), [sample], []);
        }
        node.tap.write(batch).await.unwrap();
        endpoint.wait_for_samples(4).await;
        tokio::time::sleep(Duration::from_secs(60)).await;

        let found = (
            endpoint.histograms.lock().len(),
            endpoint.attempts.lock().len(),
        );
        assert_eq!(found, (stored, requests), "{version:?}");
        let labels = r#"{remote_name="one",url="http://receiver/"}"#;
        node.assert_metrics_contain_line(&format!(
            "histograms_failed_total{labels} {}",
            4 - stored
        ));
        node.assert_metrics_contain_line(&format!("samples_failed_total{labels} 0"));
    }
}

#[tokio::test(start_paused = true)]
async fn version_1_drops_and_counts_custom_buckets_by_default() {
    let node = TestNode::new(LARGE_QUEUE_BYTES);
    let endpoint = Arc::new(MockEndpoint::default());
    let settings = Settings {
        send_native_histograms: true,
        ..remote_write_endpoint_settings("one")
    };
    node.configure_endpoints(&[(&endpoint, settings)]).await;
    let mut batch = WriteBatch::new(TenantId::anonymous());
    for index in 0..3 {
        let histogram = (NOW, test_histogram(index > 0));
        batch.push(&series_named(&format!("h{index}")), [], [histogram]);
    }
    node.tap.write(batch).await.unwrap();
    node.write_samples(&["a"], 0).await;
    endpoint.wait_for_samples(1).await;
    tokio::time::sleep(Duration::from_secs(60)).await;

    assert_eq!(endpoint.histograms.lock().len(), 1);
    node.assert_metrics_contain_line(
        r#"histograms_dropped_total{remote_name="one",url="http://receiver/",reason="nhcb_in_rw1_not_supported"} 2"#,
    );
}

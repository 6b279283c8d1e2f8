//! Tests of the relabelling of received series.

use model::limits::Relabeling;
use model::relabel::{Action, NameScheme, RelabelConfig, Rule};

use super::*;

/// Returns a batch for four instances, with rules that drop those matching `dropped_instances` and
/// replace the job with the tenant's name.
fn relabelled_batch(dropped_instances: &str, timestamp: i64) -> WriteBatch {
    let drop = RelabelConfig {
        source_labels: vec!["instance".into()],
        regex: dropped_instances.into(),
        action: Action::Drop,
        ..RelabelConfig::default()
    };
    let copy = RelabelConfig {
        source_labels: vec!["__meta_tenant_id".into()],
        target_label: "owner".into(),
        ..RelabelConfig::default()
    };
    let rules = [drop, copy].map(|config| Rule::new(config, NameScheme::default()).unwrap());
    WriteBatch {
        relabeling: Relabeling::new(rules.into(), vec!["job".into()]).map(Arc::new),
        ..batch_of_up_samples(4, timestamp)
    }
}

fn stored_series_at(fixture: &Fixture, timestamp: i64) -> Vec<String> {
    let samples = fixture.stored_samples().into_keys();
    samples
        .filter(|(_, time)| *time == timestamp)
        .map(|(labels, _)| format!("{labels:?}"))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn known_series_are_neither_decoded_nor_relabelled_again() {
    let fixture = Fixture::new(Limits::default());
    for timestamp in NOW - 2..=NOW {
        let batch = relabelled_batch("host-[0-2]:80", timestamp);
        let report = fixture.write_batch(batch).await.unwrap();
        assert_eq!((report.written.samples, report.rejected.len()), (4, 0));
        assert_eq!(
            stored_series_at(&fixture, timestamp),
            [r#"{"__name__": "up", "instance": "host-3:80", "owner": "anonymous"}"#]
        );
    }
    assert_eq!(
        fixture.ingest.metrics.series_cache_lookup_count("missing"),
        4
    );
    assert_eq!(fixture.ingest.stored_sample_count(), 3);
}

#[tokio::test(start_paused = true)]
async fn changed_rules_apply_to_cached_series_and_survive_a_new_leader() {
    let fixture = Fixture::new(Limits::default());
    let write = async |batch| fixture.write_batch(batch).await.unwrap();
    write(relabelled_batch("host-[0-2]:80", NOW - 3)).await;
    write(relabelled_batch("host-3:80", NOW - 2)).await;
    let relabelled = stored_series_at(&fixture, NOW - 2);
    assert_eq!(relabelled.len(), 3);

    for shard in fixture.shards.shards.lock().values_mut() {
        shard.restart_leader();
    }
    write(relabelled_batch("host-3:80", NOW - 1)).await;
    assert_eq!(stored_series_at(&fixture, NOW - 1), relabelled);

    write(batch_of_up_samples(4, NOW)).await;
    let unchanged = stored_series_at(&fixture, NOW);
    assert!(unchanged.len() == 4 && unchanged.iter().all(|labels| labels.contains("job")));
}

//! Tests that routing a scrape to shards with the plan cached from the target's previous scrape
//! gives the same results as looking up each series.

use model::seam::Shared;

use super::*;

/// Returns a batch with the series list of a target that exposes the metrics `names`.
fn build_batch_for_scrape_target(host: usize, names: &[&str]) -> WriteBatch {
    let labels: Vec<Labels> = names
        .iter()
        .map(|name| labels_with_name_and_instance(name, &format!("host-{host}:80")))
        .collect();
    build_write_batch(
        &labels
            .into_iter()
            .map(|labels| (labels, &[(0, 0.0)][..]))
            .collect::<Vec<_>>(),
    )
}

/// Returns a scrape of `target` that has the same series as the write batch `list`, each with one
/// sample at `timestamp`.
fn build_scrape_batch(list: &WriteBatch, target: u64, timestamp: i64) -> WriteBatch {
    let value = |index: usize| Sample {
        timestamp,
        value: (index as i64 + timestamp) as f64,
    };
    let samples = (0..list.series.len()).map(value).collect();
    WriteBatch {
        samples,
        scrape: Some(ScrapeMark { target, timestamp }),
        ..list.clone()
    }
}

/// Deep-copies the write batch `scrape`. A cached plan for routing series to shards is reused only
/// for a shared series list, so the copy is routed without one.
fn deep_copy_scrape_batch(scrape: &WriteBatch) -> WriteBatch {
    let buffer: Shared<u8> = scrape.buffer.to_vec().into();
    let series: Shared<BatchSeries> = scrape.series.to_vec().into();
    WriteBatch {
        buffer,
        series,
        ..scrape.clone()
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_scrape_is_routed_to_shards_without_series_cache_lookups() {
    let fixture = Fixture::new(Limits::default());
    let list = build_batch_for_scrape_target(1, &["a", "b", "c"]);
    for (offset, entries) in [(0, 3), (1, 3), (2, 3)] {
        let report = fixture
            .write_batch(build_scrape_batch(&list, 7, NOW + offset))
            .await
            .unwrap();
        assert_eq!(
            (report.written.samples, fixture.ingest.cache.lock().len()),
            (3, entries)
        );
    }
    assert_eq!(
        fixture.ingest.metrics.series_cache_lookup_count("found")
            + fixture
                .ingest
                .metrics
                .series_cache_lookup_count("predicted"),
        6
    );

    // Empty the series cache, so that the next scrape can get its series refs only from the routing
    // plan cached for its target.
    fixture.take_received_batches();
    *fixture.ingest.cache.lock() = Cache::new(0);
    fixture
        .write_batch(build_scrape_batch(&list, 7, NOW + 3))
        .await
        .unwrap();
    assert_eq!(
        fixture
            .take_received_batches()
            .iter()
            .map(|write| write.1)
            .sum::<usize>(),
        0
    );
    assert_eq!(fixture.stored_samples().len(), 12);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn cached_routing_plans_give_the_same_results_as_series_lookups(
        steps in proptest::collection::vec((0usize..2, 0usize..4, 0u32..24), 1..24),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let names: [&[&str]; 3] = [&["a", "b", "c"], &["a", "c"], &[]];
            let lists: Vec<Vec<WriteBatch>> =
                (0..2).map(|host| names.iter().map(|names| build_batch_for_scrape_target(host, names)).collect()).collect();
            let fixtures = [Fixture::new(Limits::default()), Fixture::new(Limits::default())];

            for (offset, (host, names, event)) in (0..).zip(steps) {
                for fixture in &fixtures {
                    match event {
                        shard @ 1..=4 => {
                            fixture.shards.shards.lock().entry(ShardId(shard)).or_default().restart_leader();
                        }
                        shard @ 5..=8 => fixture.inject_faults(shard - 4, [Fault::UnknownRefs]),
                        9 => *fixture.shards.map.lock() = shard_map_after_split(),
                        _ => {}
                    }
                }

                // `names` is in 0..4 and is taken modulo 3, so the first of the three series lists
                // is chosen most often.
                let series = &lists[host][names % 3];
                let scrape = build_scrape_batch(series, host as u64, NOW + offset);
                let mut results = Vec::new();
                for (fixture, batch) in fixtures.iter().zip([scrape.clone(), deep_copy_scrape_batch(&scrape)]) {
                    let outcome = fixture.write_batch(batch).await;
                    let written = outcome.map(|report| (report.written, report.rejected)).map_err(|e| e.code);
                    let marks: Vec<_> = fixture.take_received_batches().into_iter().map(|w| (w.0, w.1 + w.2, w.3, w.4)).collect();
                    results.push((written, marks));
                }
                assert_eq!(results[0], results[1]);
            }
            assert_eq!(fixtures[0].stored_samples(), fixtures[1].stored_samples());
        });
    }
}

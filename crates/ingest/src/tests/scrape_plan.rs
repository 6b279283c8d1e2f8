//! Tests that scrapes with a cached plan give the same results as others.

use model::seam::Shared;

use super::*;

/// The series of a target that has `names`.
fn list(host: usize, names: &[&str]) -> WriteBatch {
    let labels: Vec<Labels> = names.iter().map(|name| target(name, &format!("host-{host}:80"))).collect();
    batch(&labels.into_iter().map(|labels| (labels, &[(0, 0.0)][..])).collect::<Vec<_>>())
}

/// A scrape that found the series of `list`.
fn scrape(list: &WriteBatch, target: u64, timestamp: i64) -> WriteBatch {
    let value = |at: usize| Sample { timestamp, value: (at as i64 + timestamp) as f64 };
    let samples = (0..list.series.len()).map(value).collect();
    WriteBatch { samples, scrape: Some(ScrapeMark { target, timestamp }), ..list.clone() }
}

/// The same with lists of its own.
fn copied(scrape: &WriteBatch) -> WriteBatch {
    let (buffer, series): (Shared<u8>, Shared<BatchSeries>) =
        (scrape.buffer.to_vec().into(), scrape.series.to_vec().into());
    WriteBatch { buffer, series, ..scrape.clone() }
}

#[tokio::test(start_paused = true)]
async fn the_third_scrape_looks_up_no_series() {
    let world = World::new(Limits::default());
    let list = list(1, &["a", "b", "c"]);
    for (at, entries) in [(0, 3), (1, 3), (2, 3)] {
        let report = world.write(scrape(&list, 7, NOW + at)).await.unwrap();
        assert_eq!((report.written.samples, world.ingest.cache.lock().len()), (3, entries));
    }
    assert_eq!(world.ingest.metrics.lookups("found") + world.ingest.metrics.lookups("predicted"), 6);
    // Without the cache only what is known of the whole list gives refs.
    world.writes();
    *world.ingest.cache.lock() = Cache::new(0);
    world.write(scrape(&list, 7, NOW + 3)).await.unwrap();
    assert_eq!(world.writes().iter().map(|write| write.1).sum::<usize>(), 0);
    assert_eq!(world.stored().len(), 12);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn recognised_scrapes_are_stored_as_others(
        steps in proptest::collection::vec((0usize..2, 0usize..4, 0u32..24), 1..24),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let names: [&[&str]; 3] = [&["a", "b", "c"], &["a", "c"], &[]];
            let lists: Vec<Vec<WriteBatch>> =
                (0..2).map(|host| names.iter().map(|names| list(host, names)).collect()).collect();
            let worlds = [World::new(Limits::default()), World::new(Limits::default())];
            for (at, (host, names, event)) in (0..).zip(steps) {
                for world in &worlds {
                    match event {
                        shard @ 1..=4 => {
                            world.shards.shards.lock().entry(ShardId(shard)).or_default().restart();
                        }
                        shard @ 5..=8 => world.fail(shard - 4, [Fault::UnknownRefs]),
                        9 => *world.shards.map.lock() = grown_map(2),
                        _ => {}
                    }
                }
                // Mostly the first list.
                let of = &lists[host][names % 3];
                let scrape = scrape(of, host as u64, NOW + at);
                let mut told = Vec::new();
                for (world, batch) in worlds.iter().zip([scrape.clone(), copied(&scrape)]) {
                    let outcome = world.write(batch).await;
                    let written = outcome.map(|report| (report.written, report.rejected)).map_err(|e| e.code);
                    let marks: Vec<_> = world.writes().into_iter().map(|w| (w.0, w.1 + w.2, w.3, w.4)).collect();
                    told.push((written, marks));
                }
                assert_eq!(told[0], told[1]);
            }
            assert_eq!(worlds[0].stored(), worlds[1].stored());
        });
    }
}

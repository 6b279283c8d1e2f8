//! Benchmarks the routing of decoded batches to shards that store nothing, once with all series
//! cached and once with only new series. Throughput is in samples.

use std::sync::Arc;

use arc_swap::ArcSwap;
use benches::generate::{Generator, WorkloadShape};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use formats::remote_write::decode_remote_write_v1;
use ingest::{Ingest, Limits};
use model::seam::fake::ManualClock;
use model::seam::{
    BoxFuture, Counts, SampleSink, ShardBatch, ShardReport, ShardSeries, ShardWriteError,
    ShardWriter,
};
use model::{SeriesRef, ShardId, TenantId};
use prometheus_client::registry::Registry;
use topology::ShardMap;

const START: i64 = 1_700_000_000_000;

/// A shard writer that accepts every batch immediately and assigns a ref to each new series.
struct DiscardingWriter;

impl ShardWriter for DiscardingWriter {
    fn write(
        &self,
        _: ShardId,
        batch: Arc<ShardBatch>,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>> {
        let assign_ref = |series: &ShardSeries| match series {
            ShardSeries::Known(reference) => Some(*reference),
            ShardSeries::New { key, .. } => Some(SeriesRef(*key)),
        };
        let report = ShardReport {
            incarnation: 1,
            refs: batch.series.iter().map(assign_ref).collect(),
            written: Counts {
                samples: batch.samples.len() as u64,
                ..Counts::default()
            },
            ..ShardReport::default()
        };
        Box::pin(async move { Ok(report) })
    }
}

fn new_benchmark_ingest_router() -> Ingest {
    let map = Arc::new(ArcSwap::from_pointee(ShardMap::new_with_equal_key_ranges(
        8,
    )));
    Ingest::new(
        Arc::new(DiscardingWriter),
        map,
        Limits::default(),
        Arc::new(ManualClock::new(START)),
        &mut Registry::default(),
    )
}

fn bench_routing_to_shards(c: &mut Criterion) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
    else {
        return;
    };
    for series in [10_000, 100_000] {
        let shape = WorkloadShape {
            series,
            steps: 1,
            interval_ms: 15_000,
            start_ms: START,
            batch_size: 2_000,
            seed: 7,
        };
        let requests = Generator::new(&shape)
            .next_scrape_requests()
            .unwrap_or_default();
        let bodies: Vec<Vec<u8>> = requests
            .iter()
            .map(|r| formats::snappy::decompress_snappy_block(&r.body, 0).unwrap_or_default())
            .collect();
        let decode = || {
            bodies
                .iter()
                .filter_map(|body| decode_remote_write_v1(body.clone(), TenantId::anonymous()).ok())
                .collect::<Vec<_>>()
        };

        let mut group = c.benchmark_group(format!("ingest_{series}"));
        group.throughput(Throughput::Elements(
            requests.iter().map(|r| r.samples).sum(),
        ));
        group.sample_size(20);

        let warm_router = new_benchmark_ingest_router();
        for batch in decode() {
            let _ = runtime.block_on(warm_router.write(batch));
        }

        group.bench_function("known", |b| {
            b.iter_batched(
                decode,
                |batches| {
                    for batch in batches {
                        let _ = runtime.block_on(warm_router.write(batch));
                    }
                },
                BatchSize::LargeInput,
            );
        });

        group.bench_function("decompress_decode_known", |b| {
            b.iter(|| {
                for request in &requests {
                    let body = formats::snappy::decompress_snappy_block(&request.body, 32 << 20);
                    let batch =
                        body.and_then(|body| decode_remote_write_v1(body, TenantId::anonymous()));
                    if let Ok(batch) = batch {
                        let _ = runtime.block_on(warm_router.write(batch));
                    }
                }
            });
        });

        group.bench_function("new", |b| {
            b.iter_batched(
                || (new_benchmark_ingest_router(), decode()),
                |(router, batches)| {
                    for batch in batches {
                        let _ = runtime.block_on(router.write(batch));
                    }
                },
                BatchSize::LargeInput,
            );
        });
        group.finish();
    }
}

criterion_group!(benches, bench_routing_to_shards);
criterion_main!(benches);

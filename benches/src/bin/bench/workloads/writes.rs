//! The cost of ingesting native histograms and series with long labels.

use anyhow::Result;
use benches::generate::{
    KubernetesGenerator, Request, SERIES_PER_POD, WorkloadShape, generate_native_histograms,
};

use super::store::{Kind, Store, measure_baseline, now_ms};
use super::{Programs, Row};

const INTERVAL_MS: i64 = 15_000;
/// The scrapes that create the series and fill the caches. Their CPU time does not count.
const CREATION_STEPS: usize = 2;

struct WriteCost {
    peak_kb_per_series: f64,
    cpu_seconds_per_million: f64,
}

fn measure_writes(store: &Store, steps: &[Vec<Request>], series: usize) -> Result<WriteCost> {
    let idle = store.server.memory_bytes("RssAnon")?;
    let (creation, steps) = steps.split_at(CREATION_STEPS);
    store.write(creation)?;
    store.server.wait_until_idle(1.0)?;

    let (before, mut peak) = (store.server.cpu_seconds()?, idle);
    for step in steps.chunks(1) {
        store.write(step)?;
        peak = peak.max(store.server.memory_bytes("RssAnon")?);
    }
    store.server.wait_until_idle(1.0)?;
    let samples: u64 = steps.iter().flatten().map(|request| request.samples).sum();
    Ok(WriteCost {
        peak_kb_per_series: (peak - idle) as f64 / 1e3 / series as f64,
        cpu_seconds_per_million: (store.server.cpu_seconds()? - before) * 1e6 / samples as f64,
    })
}

fn comparison_rows(name: &str, isobar: &WriteCost, (kind, peer): (Kind, &WriteCost)) -> Vec<Row> {
    vec![
        Row::new(
            format!("{name}: peak KB per series"),
            isobar.peak_kb_per_series,
            Some((kind.name(), peer.peak_kb_per_series)),
        ),
        Row::new(
            format!("{name}: CPU s per million samples"),
            isobar.cpu_seconds_per_million,
            Some((kind.name(), peer.cpu_seconds_per_million)),
        ),
    ]
}

pub(crate) fn native_histograms(programs: &Programs) -> Result<Vec<Row>> {
    let shape = WorkloadShape {
        series: 8000,
        steps: 70,
        interval_ms: INTERVAL_MS,
        start_ms: now_ms()? - 70 * INTERVAL_MS,
        batch_size: 2000,
        seed: 42,
    };
    let steps = generate_native_histograms(&shape, 80);
    let measure = |kind| measure_writes(&Store::start(kind, programs, &[])?, &steps, shape.series);
    let (isobar, peer) = (measure(Kind::Isobar)?, measure(Kind::Prometheus)?);
    let name = "native histograms of 80 buckets";
    Ok(comparison_rows(name, &isobar, (Kind::Prometheus, &peer)))
}

pub(crate) fn long_labels(programs: &Programs) -> Result<Vec<Row>> {
    const SERIES: usize = 100_000;
    const STEPS: i64 = 36;
    let start = now_ms()? - STEPS * INTERVAL_MS;
    let mut generator = KubernetesGenerator::new(SERIES / SERIES_PER_POD, start, INTERVAL_MS);
    let steps = Vec::from_iter((0..STEPS).map(|_| generator.next_requests(1)));
    let measure = |kind| -> Result<(WriteCost, f64)> {
        let store = Store::start(kind, programs, &[])?;
        let cost = measure_writes(&store, &steps, SERIES)?;
        let restart_seconds = store.restart()?.server.cpu_seconds()?;
        Ok((cost, restart_seconds * 1e6 / SERIES as f64))
    };

    let ((isobar, restart), (peer, _)) = (measure(Kind::Isobar)?, measure(Kind::Victoria)?);
    let mut rows = comparison_rows("25 long labels", &isobar, (Kind::Victoria, &peer));
    let baseline = measure_baseline(programs, |kind| Ok(measure(kind)?.1))?;
    let name = "25 long labels: CPU µs per series of a restart";
    rows.push(Row::new(name, restart, baseline));
    Ok(rows)
}

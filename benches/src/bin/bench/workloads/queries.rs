//! Queries over short-lived pods and long ranges.

use anyhow::Result;
use benches::generate::{
    HistoryGenerator, KubernetesGenerator, Request, RequestWriter, WorkloadShape, encode_labels,
    stale_marker,
};

use super::store::{
    DAY_MS, HOUR_MS, Kind, MINUTE_MS, Store, end_of_sealable_days, instant_query, measure_baseline,
    now_ms, range_query,
};
use super::{Programs, Row};

const WEEK_MS: i64 = 7 * DAY_MS;
const JOIN: &str = "sum by (node) (rate(network_bytes_total[10m]) \
                    * on (namespace, pod) group_left (node) kube_pod_info)";

fn load(kind: Kind, programs: &Programs, steps: &[Vec<Request>]) -> Result<Store> {
    let store = Store::start(kind, programs, &[])?;
    store.write(steps)?;
    store.settle()
}

/// Returns containers that start one after the other, `gap_ms` apart, and have three samples.
fn generate_containers(
    count: i64,
    (start_ms, gap_ms, interval_ms): (i64, i64, i64),
    pod_of: impl Fn(i64) -> i64,
) -> Vec<Vec<Request>> {
    // Prometheus rejects samples that are an hour older than its newest.
    let per_step = (20 * MINUTE_MS / gap_ms) as usize;
    let numbers = Vec::from_iter(0..count);
    Vec::from_iter(numbers.chunks(per_step).map(|numbers| {
        let mut writer = RequestWriter::default();
        for number in numbers {
            let (id, pod) = (format!("{number:064x}"), pod_of(*number));
            let (node, pod) = (format!("node-{}", pod % 20), format!("build-{pod}"));
            let times = (0..).map(|scrape| start_ms + number * gap_ms + scrape * interval_ms);
            for (name, node_label, values) in [
                ("network_bytes_total", "instance", [0.0, 500.0, 900.0]),
                ("kube_pod_info", "node", [1.0; 3]),
            ] {
                let labels = encode_labels(&[
                    ("__name__", name),
                    ("namespace", "ci"),
                    ("pod", &pod),
                    ("id", &id),
                    (node_label, &node),
                ]);
                let values = values.into_iter().chain([stale_marker()]);
                writer.add_floats(&labels, times.clone().zip(values));
            }
        }
        writer.finish()
    }))
}

pub(crate) fn join_over_short_lived_pods(programs: &Programs) -> Result<Vec<Row>> {
    const PODS: i64 = 50_000;
    let start = now_ms()? - WEEK_MS - HOUR_MS;
    let steps = generate_containers(PODS, (start, WEEK_MS / PODS, 4 * MINUTE_MS), |pod| pod);
    let query = range_query(JOIN, start, start + WEEK_MS, 10 * MINUTE_MS);

    let isobar = load(Kind::Isobar, programs, &steps)?;
    let (cpu, memory) = (
        isobar.measure_query(&query)?.cpu,
        isobar.query_memory(&query)?,
    );
    drop(isobar);
    let name = "a week's join over 50,000 short-lived pods";
    let mut rows = vec![Row::new(format!("{name}: MiB"), memory, None)];
    for kind in [Kind::Prometheus, Kind::Victoria] {
        let peer = load(kind, programs, &steps)?.measure_query(&query)?.cpu;
        let other = Some((kind.name(), peer));
        rows.push(Row::new(format!("{name}: CPU ms"), cpu, other));
    }
    Ok(rows)
}

pub(crate) fn join_across_restarts(programs: &Programs) -> Result<Vec<Row>> {
    const GAP_MS: i64 = 5 * MINUTE_MS;
    let start = now_ms()? - WEEK_MS - HOUR_MS;
    let steps = generate_containers(2000, (start, GAP_MS, GAP_MS / 3 - 1000), |_| 0);
    // A step sees one container, whose rate window has all three of its samples.
    let join = JOIN.replace("[10m]", "[4m]");
    let first = start + 4 * MINUTE_MS - 10_000;
    let query = |restarts: i64| range_query(&join, first, first + restarts * GAP_MS, GAP_MS);

    let isobar = load(Kind::Isobar, programs, &steps)?;
    let all = isobar.measure_query(&query(2000))?.cpu;
    let half = isobar.measure_query(&query(1000))?.cpu;
    let peer = load(Kind::Prometheus, programs, &steps)?.measure_query(&query(2000))?;
    let name = "a join across 2,000 restarts of a container: CPU ms";
    Ok(vec![
        Row::new(name, all, Some((Kind::Prometheus.name(), peer.cpu))),
        Row::new(name, all, Some(("1,000 restarts", half))),
    ])
}

fn dashboard_requests(start: i64, end: i64) -> Vec<String> {
    let cpu = "rate(container_cpu_usage_seconds_total[5m])";
    let by_namespace = format!("sum by (namespace) ({cpu})");
    let panel = |query: &str| range_query(query, start, end, 5 * MINUTE_MS);
    let range = format!("start={}&end={}", start / 1000, end / 1000);
    let errors =
        "sum(increase(requests_total{code='500'}[2d])) / sum(increase(requests_total[2d]))";
    vec![
        range_query(&by_namespace, end - HOUR_MS, end, MINUTE_MS),
        panel(&by_namespace),
        panel(&format!(
            "sum by (owner_name) ({cpu} * on (namespace, pod) group_left (owner_name) kube_pod_owner)"
        )),
        panel("container_memory_working_set_bytes{pod=~'billing-.*'}"),
        panel("histogram_quantile(0.99, sum by (le) (rate(request_seconds_bucket[5m])))"),
        instant_query(errors, end),
        format!("/api/v1/label/pod/values?match%5B%5D=kube_pod_owner&{range}"),
        format!("/api/v1/series?match%5B%5D=kube_pod_owner&{range}"),
    ]
}

/// Returns two days of 100 pods, scraped every minute.
fn generate_two_days_of_churn(start: i64) -> Vec<Vec<Request>> {
    let mut generator = KubernetesGenerator::new(100, start, MINUTE_MS);
    Vec::from_iter((0..12).map(|_| generator.next_requests(4 * 60)))
}

pub(crate) fn history_with_churn(programs: &Programs) -> Result<Vec<Row>> {
    let start = end_of_sealable_days()? - 2 * DAY_MS;
    let steps = generate_two_days_of_churn(start);
    let total_cpu = |kind| -> Result<f64> {
        let store = load(kind, programs, &steps)?;
        (dashboard_requests(start, start + 2 * DAY_MS - 1000).iter())
            .map(|path| Ok(store.measure_query(path)?.cpu))
            .sum()
    };
    let other = Some((Kind::Victoria.name(), total_cpu(Kind::Victoria)?));
    let name = "eight requests over two days of churn: CPU ms";
    Ok(vec![Row::new(name, total_cpu(Kind::Isobar)?, other)])
}

pub(crate) fn maximum_by_day_over_a_year(programs: &Programs) -> Result<Vec<Row>> {
    let end = end_of_sealable_days()?;
    let shape = WorkloadShape {
        series: 100,
        steps: 365 * 24 * 60,
        interval_ms: MINUTE_MS,
        start_ms: end - 365 * DAY_MS,
        batch_size: 2000,
        seed: 42,
    };
    let steps = Vec::from_iter(HistoryGenerator::new(&shape));
    let query = "max_over_time(http_requests_total[1d])";
    let query = range_query(query, shape.start_ms + DAY_MS, end, DAY_MS);
    let cpu = |kind| Ok(load(kind, programs, &steps)?.measure_query(&query)?.cpu);
    let name = "`max_over_time` by day over a year of 20 series: CPU ms";
    let baseline = measure_baseline(programs, cpu)?;
    Ok(vec![Row::new(name, cpu(Kind::Isobar)?, baseline)])
}

pub(crate) fn large_query_of_one_shard(programs: &Programs) -> Result<Vec<Row>> {
    let start = end_of_sealable_days()? - 2 * DAY_MS;
    let store = Store::start(Kind::Isobar, programs, &["--cluster.shards=1"])?;
    store.write(&generate_two_days_of_churn(start))?;
    let query = "sum by (le) (rate(request_seconds_bucket[5m]))";
    let query = range_query(query, start, start + 2 * DAY_MS, MINUTE_MS);
    let cost = store.settle()?.measure_query(&query)?;
    let name = "a large query of a single shard: wall time, ms";
    Ok(vec![Row::new(
        name,
        cost.wall,
        Some(("its CPU time", cost.cpu)),
    )])
}

//! Tests that random queries covering all of PromQL return the same bytes (values, order,
//! annotations and errors) from three nodes with 8 shards as from a single node. Results must not
//! depend on where series are stored.
//!
//! `ISOBAR_NODES_QUERIES` and `ISOBAR_SEED` set the number of queries and the seed.
//! `ISOBAR_NODES_COPIES=3` replicates all series to every node.

use anyhow::{Context as _, Result, bail, ensure};
use model::seam::fake::MemorySource;
use serde_json::Value;
use testkit::Random;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::random_query::{QueryGenerator, TIME_RANGE_MS, random_series};
use tests::remote_write::{
    Version, encode_remote_write_v2, memory_source_to_remote_write_series, send_write_request,
};

const FLAGS: &[&str] = &[
    "--tenancy.enabled",
    "--storage.tsdb.retention.time=0s",
    "--enable-feature=promql-experimental-functions,promql-binop-fill-modifiers,type-and-unit-labels",
];

/// The number of queries run against each data set.
const QUERIES_PER_DATASET: u64 = 100;

#[allow(
    clippy::disallowed_methods,
    reason = "environment variables configure longer runs"
)]
fn read_number_from_env_var(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Writes all series of `source` in chunks, rotating over `clients`.
fn write_series_to_nodes_round_robin(
    clients: &mut [Client],
    tenant: &str,
    source: &MemorySource,
) -> Result<()> {
    for (index, chunk) in memory_source_to_remote_write_series(source)?
        .chunks(20)
        .enumerate()
    {
        let node = index % clients.len();
        let response = send_write_request(
            &mut clients[node],
            Version::V2,
            Some(tenant),
            &encode_remote_write_v2(chunk),
        )?;
        ensure!(
            response.status == 204,
            "{}: {}",
            response.status,
            response.text
        );
    }
    Ok(())
}

/// Sends a query and returns the status and the raw response body.
fn send_promql_query_request(
    client: &mut Client,
    tenant: &str,
    use_start_timestamps: bool,
    form: &str,
    path: &str,
) -> Result<(u16, Vec<u8>)> {
    let headers = [
        ("Content-Type", "application/x-www-form-urlencoded"),
        ("X-Scope-OrgID", tenant),
        (
            "X-Prometheus-Use-Start-Timestamps",
            if use_start_timestamps {
                "true"
            } else {
                "false"
            },
        ),
    ];
    client.fetch_status_and_body("POST", path, &headers, form.as_bytes())
}

#[test]
fn three_nodes_return_the_same_responses_as_one() -> Result<()> {
    let count = read_number_from_env_var("ISOBAR_NODES_QUERIES", 300);
    let first_seed = 1 + testkit::seed_offset();
    let replication_factor = read_number_from_env_var("ISOBAR_NODES_COPIES", 1);

    let dir = tempfile::tempdir()?;
    let single_node = Node::start(&dir.path().join("one"), FLAGS)?;
    let factor_flag = format!("--cluster.replication-factor={replication_factor}");
    let flags = [&[&*factor_flag, "--cluster.shards=8"], FLAGS].concat();
    let (nodes, _) = Launcher::new(dir.path(), &flags).start()?;
    let mut single_client = [single_node.client()];
    let mut clients: Vec<Client> = nodes.iter().map(Node::client).collect();

    let mut failed = 0;
    let mut empty = 0;
    let mut fragments = 0;
    let mut mismatches = Vec::new();
    for dataset_index in 0..count.div_ceil(QUERIES_PER_DATASET) {
        let seed = first_seed + dataset_index;
        let tenant = format!("seed-{seed}");
        let mut random = Random::xorshift_star(seed);
        let source = random_series(&mut random);
        write_series_to_nodes_round_robin(&mut single_client, &tenant, &source)?;
        write_series_to_nodes_round_robin(&mut clients, &tenant, &source)?;

        let mut queries = QueryGenerator::new(seed, true);
        for index in 0..QUERIES_PER_DATASET.min(count - dataset_index * QUERIES_PER_DATASET) {
            let text = queries.next_query();
            let start = random.below(TIME_RANGE_MS.1 as usize) as f64 / 1000.0;
            let (path, times) = if random.chance_one_in(4) {
                ("/api/v1/query", format!("time={start}"))
            } else {
                let step = [15, 30, 61][random.below(3)];
                (
                    "/api/v1/query_range",
                    format!(
                        "start={start}&end={}&step={step}",
                        TIME_RANGE_MS.1 / 1000 + 60
                    ),
                )
            };
            let use_start_timestamps = random.chance_one_in(3);
            let form = format!("query={}&{times}", percent_encode(&text));

            let node = index as usize % clients.len();
            let expected = send_promql_query_request(
                &mut single_client[0],
                &tenant,
                use_start_timestamps,
                &form,
                path,
            )?;
            let found = send_promql_query_request(
                &mut clients[node],
                &tenant,
                use_start_timestamps,
                &form,
                path,
            )?;
            let response: Value = serde_json::from_slice(&expected.1).context("JSON")?;
            failed += usize::from(expected.0 != 200);
            empty += usize::from(
                response["data"]["result"]
                    .as_array()
                    .is_some_and(Vec::is_empty),
            );
            if expected != found {
                let show = |(status, body): &(u16, Vec<u8>)| {
                    format!(
                        "{status} {}",
                        String::from_utf8_lossy(&body[..body.len().min(1500)])
                    )
                };
                mismatches.push(format!(
                    "seed {seed}, {times}, starts {use_start_timestamps}: {text}\n  {}\n  {}",
                    show(&expected),
                    show(&found)
                ));
            }

            if index % 10 == 0 {
                let (_, body) = send_promql_query_request(
                    &mut clients[node],
                    &tenant,
                    use_start_timestamps,
                    &format!("{form}&stats=all"),
                    path,
                )?;
                let response: Value = serde_json::from_slice(&body)?;
                fragments += response["data"]["stats"]["isobar"]["fragments"]
                    .as_u64()
                    .unwrap_or(0);
            }
        }
    }

    println!(
        "seeds from {first_seed}, {replication_factor} replicas: {count} queries, {failed} failed on the single node, {empty} empty, {} wrong; \
         {fragments} fragments in every tenth query",
        mismatches.len()
    );
    if !mismatches.is_empty() {
        bail!(
            "{} wrong, the first:\n{}",
            mismatches.len(),
            mismatches[..mismatches.len().min(5)].join("\n")
        );
    }

    let count = usize::try_from(count)?;
    // With replication, each node has a replica of every shard and evaluates queries locally, so it
    // pushes down no fragments.
    ensure!(
        fragments > 0 || replication_factor > 1,
        "no query fragment was pushed down"
    );
    ensure!(
        failed * 2 < count && empty * 2 < count,
        "most queries must return a result"
    );
    Ok(())
}

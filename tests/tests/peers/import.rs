//! Tests `isobar tsdb import` with the blocks and remote read responses of a real Prometheus 3.

mod buckets;
mod from_bucket;
mod history;
mod repeated;
mod size_limit;
mod support;
mod thanos;

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::Labels;
use model::time::format_rfc3339;
use serde_json::{Value, json};
use testkit::mock_http::{BackgroundServer, http_response};
use tests::cluster::{CLUSTER_TIMEOUT, Cluster, Options};
use tests::peer::ChildGuard;
use tests::proxy::{LinkCondition, LinkEnd};
use tests::remote_write::Series;
use tests::sink::Sink;

use support::{
    HOUR, MINUTE, Prometheus, SampleBits, SamplesBySeries, WAIT, count_samples,
    create_block_with_promtool, ensure_same_samples, import_command, prometheus3_binary_or_skip,
    read_all_samples, recent_midnight_ms, remote_write, run_import, start_node,
};

fn path_str(path: &Path) -> Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Returns one timestamp per minute, from `from` (inclusive) to `to` (exclusive) minutes after
/// `start`.
fn minute_timestamps(start: i64, from: i64, to: i64) -> Vec<i64> {
    (from..to).map(|minute| start + minute * MINUTE).collect()
}

/// Returns the timestamps at which the series with `labels` has `value`.
fn timestamps_with_value(
    stored: &SamplesBySeries,
    labels: &[(&str, &str)],
    value: f64,
) -> Result<Vec<i64>> {
    let samples = stored.get(&Labels::from_pairs(labels.iter().copied())?);
    let samples = samples.with_context(|| format!("no {labels:?} in {:?}", stored.keys()))?;
    Ok(samples
        .iter()
        .filter(|(_, bits)| **bits == SampleBits::Float(value.to_bits()))
        .map(|(timestamp, _)| *timestamp)
        .collect())
}

#[test]
fn block_import_is_bit_exact_despite_killing_the_importer_and_the_leader() -> Result<()> {
    let Some(binary) = prometheus3_binary_or_skip("prometheus") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms() - 4 * HOUR;
    let (prometheus, snapshot) = history::prometheus_with_blocks(&binary, dir.path(), start)?;
    let expected = history::read_all_prometheus_samples(&prometheus)?;
    drop(prometheus);

    let mut cluster = Cluster::start(Options::new(1))?;
    let (leader, other) = cluster.nodes_leading_most_and_fewest_shards()?;
    let server = cluster.addresses[leader].clone();
    let args = ["--progress-file=progress", path_str(&snapshot)?];
    let log = || std::fs::read_to_string(dir.path().join("log"));
    let spawn = || -> Result<ChildGuard> {
        let file = std::fs::File::create(dir.path().join("log"))?;
        Ok(ChildGuard(
            import_command(dir.path(), &server, &args)
                .stdout(file.try_clone()?)
                .stderr(file)
                .spawn()?,
        ))
    };
    let position = || -> Option<i64> {
        let text = std::fs::read_to_string(dir.path().join("progress")).ok()?;
        let days: Value = serde_json::from_str(text.lines().last()?).ok()?;
        let days = days.as_object()?.values();
        days.filter_map(|day| day["sent_until"].as_i64()).max()
    };

    // Throttle the importer's connection, and block it as soon as one more time window is imported,
    // so that each injected fault happens before the import ends.
    let import_next_window =
        |cluster: &Cluster, importer: &mut ChildGuard, after: i64| -> Result<i64> {
            cluster.proxy.set_link_faults(
                LinkEnd::Client,
                LinkEnd::Node(leader),
                LinkCondition::rate_limited(500_000),
            );
            WAIT.until_true("a window is imported", || {
                ensure!(importer.0.try_wait()?.is_none(), "{}", log()?);
                Ok(position() > Some(after))
            })?;
            cluster.proxy.set_link_faults(
                LinkEnd::Client,
                LinkEnd::Node(leader),
                LinkCondition::fully_blocked(),
            );
            position().context("a position")
        };
    let stored_samples = |cluster: &Cluster| {
        read_all_samples(&cluster.running_node(other)?.address, None).map(|all| count_samples(&all))
    };

    let mut first = spawn()?;
    let reached = import_next_window(&cluster, &mut first, start)?;
    first.0.kill()?;
    ensure!(first.0.wait()?.signal() == Some(libc::SIGKILL));
    cluster
        .proxy
        .reset_connections(LinkEnd::Client, LinkEnd::Node(leader));
    let before = stored_samples(&cluster)?;
    ensure!(
        0 < before && before < count_samples(&expected),
        "{before} samples when the importer was killed"
    );

    let mut second = spawn()?;
    import_next_window(&cluster, &mut second, reached)?;
    ensure!(
        cluster.shard_leaders(other)?.contains(&leader),
        "the node to be killed leads no shard"
    );
    cluster.kill_node(leader)?;
    cluster.proxy.heal_links();
    WAIT.until_true("the importer retries", || Ok(log()?.contains("retrying")))?;
    WAIT.until_true("other nodes lead", || {
        Ok(cluster
            .shard_leaders(other)
            .is_ok_and(|all| !all.contains(&leader)))
    })?;
    let between = stored_samples(&cluster)?;
    ensure!(
        before < between && between < count_samples(&expected),
        "{between} samples when the leader was killed"
    );

    cluster.restart_stopped_nodes()?;
    WAIT.until_true("the import ends", || Ok(second.0.try_wait()?.is_some()))?;
    let output = log()?;
    ensure!(
        second.0.wait()?.success() && output.contains("resuming after"),
        "{output}"
    );
    ensure!(
        output.matches("  equal").count() == 2 && position().is_none(),
        "{output}"
    );
    ensure_same_samples(
        &expected,
        &read_all_samples(&cluster.running_node(other)?.address, None)?,
    )?;

    cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    let repeated = format!("skipped {} where", count_samples(&expected));
    run_import(
        dir.path(),
        &server,
        &args,
        0,
        &["imported 0 samples", &repeated, "Verified."],
    )?;
    ensure_same_samples(
        &expected,
        &read_all_samples(&cluster.running_node(leader)?.address, None)?,
    )?;
    ensure!(cluster.logged_panics().is_empty());
    Ok(())
}

#[test]
fn imports_remote_reads_start_timestamps_and_history_older_than_live_samples() -> Result<()> {
    let Some(binary) = prometheus3_binary_or_skip("prometheus") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms() - 4 * HOUR;
    let (prometheus, snapshot) = history::prometheus_with_blocks(&binary, dir.path(), start)?;
    let dir = dir.path();
    let snapshot = path_str(&snapshot)?;
    let expected = history::read_all_prometheus_samples(&prometheus)?;
    let counts = [
        format!("series:        {}\n", expected.len()),
        format!("samples:       {},", count_samples(&expected)),
    ];
    run_import(
        dir,
        "unused",
        &["--dry-run", snapshot],
        0,
        &[&counts[0], &counts[1], &format_rfc3339(start)],
    )?;

    // Remote read does not return start timestamps, so they are compared with those stored through
    // remote write.
    let node = start_node(&dir.join("written"), "", &[])?;
    history::remote_write_historical_samples(
        &node.address,
        start,
        "starts",
        history::STARTS_STEPS,
    )?;
    run_import(
        dir,
        &node.address,
        &["--verify-only", "--match={job='starts'}", snapshot],
        0,
        &["Verified."],
    )?;
    run_import(
        dir,
        &node.address,
        &["--verify-only", snapshot],
        1,
        &["MISSING SAMPLES", "FAILED"],
    )?;

    // Every imported sample is out of order, and outside the out-of-order window.
    let node = start_node(
        &dir.join("live"),
        "storage: {tsdb: {out_of_order_time_window: 0s}}",
        &[],
    )?;
    let live = start + 30 * HOUR;
    let series = expected.keys().map(|labels| {
        Series {
            labels: labels.clone(),
            ..Series::default()
        }
        .with_float(live, 1.0)
    });
    remote_write(&node.address, None, &series.collect::<Vec<_>>())?;

    // Remove the tombstones, because Prometheus 3.16 panics on a read whose range ends within one.
    // The snapshot taken earlier still has them.
    prometheus.post_admin_request("clean_tombstones")?;
    let url = format!("http://{}/api/v1/read", prometheus.address);
    let range = [
        format!("--start={}", start / 1000),
        format!("--end={}", start / 1000 + 11 * 3600),
    ];
    run_import(
        dir,
        &node.address,
        &[&url],
        2,
        &["requires --start and --end"],
    )?;
    let selectors = ["--match=counter", "--match={job=~'.+'}"];
    run_import(
        dir,
        &node.address,
        &[&range[0], &range[1], selectors[0], selectors[1], &url],
        0,
        &["Verified."],
    )?;

    let mut found = read_all_samples(&node.address, None)?;
    ensure!(
        found
            .values_mut()
            .all(|samples| samples.remove(&live).is_some())
    );
    ensure_same_samples(&expected, &found)?;
    run_import(
        dir,
        &node.address,
        &["--verify-only", snapshot],
        0,
        &["Verified."],
    )
    .map(drop)
}

/// Starts a server without streamed remote read that responds with `bodies` in rotation. Returns
/// its URL.
fn start_non_streaming_remote_read_server(bodies: Vec<Vec<u8>>) -> Result<String> {
    let bodies = parking_lot::Mutex::new(bodies.into_iter().cycle());
    let server = BackgroundServer::start(move |_| {
        Ok(http_response(
            200,
            &[],
            bodies.lock().next().unwrap_or_default(),
        ))
    })?;
    Ok(format!("http://{}/read", server.address))
}

#[test]
fn non_streaming_remote_read_import_handles_external_labels_and_small_request_limit() -> Result<()>
{
    let Some(binary) = prometheus3_binary_or_skip("prometheus") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms();
    let config = "global: {external_labels: {replica: a}}";
    let prometheus = Prometheus::start(&binary, &dir.path().join("source"), config, &[])?;
    history::remote_write_historical_samples(&prometheus.address, start, "plain", 0..120)?;
    let url = start_non_streaming_remote_read_server(vec![support::fetch_remote_read_response(
        &prometheus.address,
        None,
    )?])?;
    let expected = read_all_samples(&prometheus.address, None)?.into_iter();
    let expected = expected
        .map(|(labels, samples)| {
            (
                labels.without_label("replica").with_label("cluster", "eu"),
                samples,
            )
        })
        .collect();

    // The request size limit is so small that each histogram series takes several requests.
    let node = start_node(
        &dir.path().join("node"),
        "",
        &["--web.max-write-request-size=32KiB"],
    )?;
    let range = [
        format!("--start={}", start / 1000),
        format!("--end={}", start / 1000 + 3 * 3600),
    ];
    run_import(
        dir.path(),
        "unused",
        &[&range[0], &range[1], "--dry-run", &url],
        0,
        &["--remove-label=replica=a"],
    )?;

    let args = [
        &range[0],
        &range[1],
        "--remove-label=replica=a",
        "--label=cluster=eu",
        "--match={cluster='eu'}",
        &url,
    ];
    run_import(dir.path(), &node.address, &args, 0, &["Verified."])?;
    ensure_same_samples(&expected, &read_all_samples(&node.address, None)?)
}

#[test]
fn remote_read_import_checks_for_label_collisions_and_retention_rules() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms();
    let source = start_node(&dir.path().join("source"), "", &[])?;
    let series = ["a", "b"].map(|sender| {
        Series::from_labels(&[("__name__", "up"), ("sender", sender)]).with_float(start, 1.0)
    });
    remote_write(&source.address, None, &series)?;
    let node = start_node(
        &dir.path().join("node"),
        "isobar: {retention: [{match: '{sender=\"b\"}', time: 1d}]}",
        &[],
    )?;

    let url = format!("http://{}/api/v1/read", source.address);
    let [from, until] = ["start", "end"].map(|flag| format!("--{flag}={}", start / 1000));
    run_import(
        dir.path(),
        &node.address,
        &[&from, &until, "--replica-label=sender", &url],
        1,
        &["would both become"],
    )?;
    run_import(
        dir.path(),
        &node.address,
        &[&from, &until, &url],
        1,
        &["up{sender=\"b\"} before"],
    )?;
    ensure!(read_all_samples(&node.address, None)?.is_empty());
    Ok(())
}

#[test]
fn remote_read_import_with_a_corrupt_response_writes_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms();
    let source = start_node(&dir.path().join("source"), "", &[])?;
    remote_write(
        &source.address,
        None,
        &[Series::from_labels(&[("__name__", "up")]).with_float(start, 1.0)],
    )?;
    let url = start_non_streaming_remote_read_server(vec![
        support::fetch_remote_read_response(&source.address, None)?,
        b"corrupt".to_vec(),
    ])?;
    let node = start_node(&dir.path().join("node"), "", &[])?;

    let from = format!("--start={}", start / 1000);
    let until = format!("--end={}", (start + 3 * HOUR) / 1000);
    run_import(
        dir.path(),
        &node.address,
        &[&from, &until, &url],
        1,
        &["Nothing was written"],
    )?;
    ensure!(read_all_samples(&node.address, None)?.is_empty());
    Ok(())
}

#[test]
fn imports_thanos_and_mimir_blocks() -> Result<()> {
    let Some(promtool) = prometheus3_binary_or_skip("promtool") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms();
    let (dir, bucket) = (dir.path(), dir.path().join("bucket"));
    let thanos = |labels: Value, resolution: i64| json!({"labels": labels, "downsample": {"resolution": resolution}});
    let eu = |replica: &str, resolution| {
        thanos(json!({"cluster": "eu", "replica": replica}), resolution)
    };
    let series = ["up", "lag{cluster=\"own\",replica=\"db-1\"}"];

    // Replica a was down from minute 20 to 40. Replica b scrapes 30 s later and has one additional
    // series.
    let replica_a_times = [
        minute_timestamps(start, 0, 20),
        minute_timestamps(start, 40, 60),
    ]
    .concat();
    create_block_with_promtool(
        &promtool,
        &bucket,
        &series,
        &replica_a_times,
        1.0,
        eu("a", 0),
    )?;
    create_block_with_promtool(
        &promtool,
        &bucket,
        &[series[0], series[1], "only_b"],
        &minute_timestamps(start + 30_000, 0, 60),
        2.0,
        eu("b", 0),
    )?;

    let us = create_block_with_promtool(
        &promtool,
        &bucket,
        &["up"],
        &minute_timestamps(start, 0, 5),
        3.0,
        thanos(json!({"cluster": "us"}), 0),
    )?;
    let covered = create_block_with_promtool(
        &promtool,
        &bucket,
        &["up"],
        &minute_timestamps(start, 0, 50),
        9.0,
        eu("a", 300_000),
    )?;
    let uncovered = create_block_with_promtool(
        &promtool,
        &bucket,
        &["up"],
        &minute_timestamps(start, 70, 90),
        9.0,
        eu("a", 3_600_000),
    )?;
    let deleted = create_block_with_promtool(
        &promtool,
        &bucket,
        &["deleted"],
        &minute_timestamps(start, 0, 5),
        9.0,
        eu("a", 0),
    )?;
    std::fs::write(deleted.join("deletion-mark.json"), "{}")?;
    std::fs::create_dir(bucket.join("01ARZ3NDEKTSV4RRFFQ69G5FAV.tmp-for-creation"))?;

    let node = start_node(&dir.join("node"), "", &["--tenancy.enabled"])?;
    let id = |block: &Path| {
        block
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    let notes = [
        format!(
            "skipping block {}: it is downsampled to 5m, and raw blocks cover",
            id(&covered)
        ),
        format!(
            "warning: skipping block {}: it is downsampled to 1h, and raw blocks do NOT",
            id(&uncovered)
        ),
        format!("skipping block {}: it is marked for deletion", id(&deleted)),
    ];
    let args = ["--header=X-Scope-OrgID=thanos", path_str(&bucket)?];
    run_import(
        dir,
        &node.address,
        &args,
        4,
        &[&notes[0], &notes[1], &notes[2], "INCOMPLETE"],
    )?;

    let stored = read_all_samples(&node.address, Some("thanos"))?;
    ensure!(
        stored.len() == 4 && count_samples(&stored) == 3 * 60 + 5,
        "{stored:?}"
    );
    for labels in [
        &[("__name__", "up"), ("cluster", "eu")][..],
        &[("__name__", "lag"), ("cluster", "own"), ("replica", "db-1")],
    ] {
        ensure!(
            timestamps_with_value(&stored, labels, 1.0)? == replica_a_times
                && timestamps_with_value(&stored, labels, 2.0)?
                    == minute_timestamps(start + 30_000, 20, 40)
        );
    }

    let args = [
        "--header=X-Scope-OrgID=one",
        "--label=cluster=lost",
        "--label=dc=1",
        path_str(&us)?,
    ];
    run_import(dir, &node.address, &args, 0, &["Verified."])?;
    let labels = [("__name__", "up"), ("cluster", "us"), ("dc", "1")];
    ensure!(
        timestamps_with_value(&read_all_samples(&node.address, Some("one"))?, &labels, 3.0)?
            == minute_timestamps(start, 0, 5)
    );

    // Two Mimir ingesters have the same series, and each lacks some of the samples.
    let tenant = dir.join("mimir/team");
    let mimir = |org: &str, shard: &str| {
        thanos(
            json!({"__org_id__": org, "__compactor_shard_id__": shard}),
            0,
        )
    };
    create_block_with_promtool(
        &promtool,
        &tenant,
        &["up"],
        &minute_timestamps(start, 0, 40),
        1.0,
        mimir("team", "1_of_2"),
    )?;
    create_block_with_promtool(
        &promtool,
        &tenant,
        &["up"],
        &minute_timestamps(start, 10, 60),
        1.0,
        mimir("team", "2_of_2"),
    )?;
    let foreign = create_block_with_promtool(
        &promtool,
        &tenant,
        &["foreign"],
        &minute_timestamps(start, 0, 5),
        1.0,
        mimir("other", "1_of_2"),
    )?;

    let args = ["--header=X-Scope-OrgID=team", path_str(&tenant)?];
    run_import(
        dir,
        &node.address,
        &[args[0], "mimir"],
        1,
        &["no TSDB blocks", "or with --all-tenants: team"],
    )?;
    run_import(dir, &node.address, &args, 1, &["several tenants"])?;
    std::fs::create_dir(tenant.join("markers"))?;
    std::fs::write(
        tenant.join(format!("markers/{}-deletion-mark.json", id(&foreign))),
        "{}",
    )?;
    run_import(dir, &node.address, &args, 0, &["Verified."])?;
    let stored = read_all_samples(&node.address, Some("team"))?;
    ensure!(
        stored.len() == 1
            && timestamps_with_value(&stored, &[("__name__", "up")], 1.0)?
                == minute_timestamps(start, 0, 60)
    );
    Ok(())
}

#[test]
fn import_keeps_and_reports_overlapping_live_samples_and_is_not_forwarded() -> Result<()> {
    let Some(promtool) = prometheus3_binary_or_skip("promtool") else {
        return Ok(());
    };
    let (dir, start, sink) = (tempfile::tempdir()?, recent_midnight_ms(), Sink::start()?);
    let dir = dir.path();
    create_block_with_promtool(
        &promtool,
        &dir.join("blocks"),
        &["up", "recorded", "ended"],
        &minute_timestamps(start, 0, 300),
        1.0,
        Value::Null,
    )?;

    let config = format!(
        "remote_write: [{{url: 'http://{}/api/v1/write', queue_config: {{batch_send_deadline: 50ms}}}}]",
        sink.address
    );
    let node = start_node(&dir.join("node"), &config, &[])?;

    let write_live = |name: &str, timestamps: &[i64]| {
        let series = timestamps.iter().fold(
            Series::from_labels(&[("__name__", name)]),
            |series, timestamp| series.with_float(*timestamp, 2.0),
        );
        remote_write(&node.address, None, &[series])
    };
    // The HA replica that writes live samples scrapes at other times than the replica whose data is
    // imported, but evaluates rules at the same times.
    let scraped = minute_timestamps(start + 20_000, 200, 400);
    let evaluated = minute_timestamps(start, 201, 400);
    write_live("up", &scraped)?;
    write_live("recorded", &evaluated)?;

    let accept = format!("--live-since={}", format_rfc3339(scraped[0]));
    let counts = "has at least 98 samples of these series that the source lacks, and 99 with another value. It kept them, and left out 100";
    run_import(
        dir,
        &node.address,
        &["blocks"],
        3,
        &["OTHER SAMPLES", counts, "no gaps", &accept],
    )?;
    let later = format!("--live-since={}", format_rfc3339(scraped[1]));
    run_import(
        dir,
        &node.address,
        &[&later, "--verify-only", "blocks"],
        3,
        &[&accept],
    )?;
    run_import(
        dir,
        &node.address,
        &[&accept, "blocks"],
        0,
        &["resuming", "overlaps live writes", "Verified"],
    )?;

    let stored = read_all_samples(&node.address, None)?;
    for (name, imported, kept) in [
        ("up", 200, &scraped),
        ("recorded", 201, &evaluated),
        ("ended", 300, &Vec::new()),
    ] {
        ensure!(
            timestamps_with_value(&stored, &[("__name__", name)], 1.0)?
                == minute_timestamps(start, 0, imported),
            "{name}"
        );
        ensure!(
            timestamps_with_value(&stored, &[("__name__", name)], 2.0)? == *kept,
            "{name}"
        );
    }

    // Samples of a series are forwarded in order, so if imported samples were forwarded, they would
    // arrive before this live sample.
    write_live("ended", &[start + 500 * MINUTE])?;
    WAIT.until_true("live samples are forwarded", || {
        Ok(sink
            .accepted_samples("ended", &[])
            .iter()
            .any(|sample| sample.1 == 2.0))
    })?;
    ensure!(
        sink.recorded_requests()
            .accepted
            .values()
            .flatten()
            .all(|sample| sample.1 == 2.0)
    );
    Ok(())
}

#[test]
fn import_reports_auth_errors_expired_samples_an_unread_wal_and_rejected_series() -> Result<()> {
    let Some(promtool) = prometheus3_binary_or_skip("promtool") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let start = recent_midnight_ms();
    let (dir, data) = (dir.path(), dir.path().join("data"));
    create_block_with_promtool(
        &promtool,
        &data,
        &["up"],
        &minute_timestamps(start - 30 * 24 * HOUR, 0, 10),
        1.0,
        Value::Null,
    )?;
    create_block_with_promtool(
        &promtool,
        &data,
        &["up", "reserved{__region__=\"x\"}"],
        &minute_timestamps(start, 0, 10),
        1.0,
        Value::Null,
    )?;
    std::fs::create_dir(data.join("wal"))?;
    std::fs::write(data.join("wal/00000000"), "records")?;

    std::fs::write(
        dir.join("web.yml"),
        format!(
            "basic_auth_users: {{alice: \"{}\"}}",
            bcrypt::hash("secret", 4)?
        ),
    )?;
    std::fs::write(
        dir.join("client.yml"),
        "basic_auth: {username: alice, password: secret}",
    )?;
    let node = start_node(
        &dir.join("node"),
        "",
        &["--web.config.file", path_str(&dir.join("web.yml"))?],
    )?;

    run_import(dir, &node.address, &["data"], 1, &["status 401"])?;
    let client = "--http.config.file=client.yml";
    let output = run_import(
        dir,
        &node.address,
        &[client, "data"],
        1,
        &["retention (15d)", "Nothing was written"],
    )?;
    let newer = output
        .split_whitespace()
        .last()
        .context("the suggested flag")?;
    let head = format!(
        "warning: the samples from {} to ",
        format_rfc3339(start + 9 * MINUTE + 1)
    );
    let expected = [
        "imported 10 samples",
        &head,
        "NOT imported",
        "snapshot",
        "INCOMPLETE",
    ];
    run_import(
        dir,
        &node.address,
        &[client, newer, "--match=up", "data"],
        4,
        &expected,
    )?;
    let expected = [
        "rejected 10 samples: invalid_labels",
        "FAILED: 10 samples are missing",
        "reserved{",
    ];
    run_import(dir, &node.address, &[client, newer, "data"], 1, &expected)?;
    run_import(
        dir,
        &node.address,
        &[client, newer, "--match=typo", "data"],
        1,
        &["no samples that match"],
    )
    .map(drop)
}

#[test]
fn the_error_for_a_corrupt_block_names_the_file() -> Result<()> {
    let Some(promtool) = prometheus3_binary_or_skip("promtool") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let block = create_block_with_promtool(
        &promtool,
        &dir.path().join("blocks"),
        &["up"],
        &minute_timestamps(recent_midnight_ms(), 0, 10),
        1.0,
        Value::Null,
    )?;
    let blocks = dir.path().join("blocks");
    let args = ["--dry-run", path_str(&blocks)?];

    // The byte offsets to corrupt in each file. In the index, they hit the magic number, a symbol,
    // the series and the table of contents.
    for (file, offsets) in [
        ("index", &[0, 16, 34, -9][..]),
        ("chunks/000001", &[0, 8, 15, -1]),
        ("tombstones", &[0, -1]),
        ("meta.json", &[0]),
    ] {
        let path = block.join(file);
        let original = std::fs::read(&path)?;
        let flipped = offsets.iter().map(|offset: &i64| {
            let mut bytes = original.clone();
            bytes[offset.rem_euclid(original.len() as i64) as usize] ^= 0x10;
            bytes
        });
        for bytes in flipped.chain([original[..original.len() / 2].to_vec(), Vec::new()]) {
            std::fs::write(&path, bytes)?;
            run_import(
                dir.path(),
                "unused",
                &args,
                1,
                &[&format!("{}: corrupt", path.display())],
            )?;
        }
        std::fs::remove_file(&path)?;
        if file != "tombstones" {
            run_import(
                dir.path(),
                "unused",
                &args,
                1,
                &[&format!("{}: No such file", path.display())],
            )?;
        }
        std::fs::write(&path, original)?;
    }

    run_import(dir.path(), "unused", &args, 0, &["samples:       10,"]).map(drop)
}

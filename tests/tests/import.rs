//! `isobar tsdb import`, with blocks and remote reads of a real Prometheus 3.

#[path = "import/block_writer.rs"]
mod block_writer;
#[path = "import/buckets.rs"]
mod buckets;
#[path = "import/history.rs"]
mod history;
#[path = "import/size_limit.rs"]
mod size_limit;
#[path = "import/support.rs"]
mod support;
#[path = "import/thanos.rs"]
mod thanos;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::Labels;
use model::time::format_rfc3339;
use serde_json::{Value, json};
use tests::cluster::{Cluster, Options, PATIENCE};
use tests::peer::Helper;
use tests::proxy::{Condition, End};
use tests::remote_write::Series;
use tests::sink::Sink;

use support::{
    Bits, Contents, HOUR, MINUTE, Prometheus, block, contents, count, ensure_equal, import, importer,
    midnight, peer, start_node, wait_until, write,
};

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// One timestamp a minute, from minute `from` to before minute `to` after `start`.
fn minutes(start: i64, from: i64, to: i64) -> Vec<i64> {
    (from..to).map(|minute| start + minute * MINUTE).collect()
}

/// The timestamps of the samples with `value` of the series with `labels`.
fn stamps_of(all: &Contents, labels: &[(&str, &str)], value: f64) -> Result<Vec<i64>> {
    let samples = all.get(&Labels::from_pairs(labels.iter().copied())?);
    let samples = samples.with_context(|| format!("no {labels:?} in {:?}", all.keys()))?;
    Ok(samples.iter().filter(|(_, bits)| **bits == Bits::Float(value.to_bits())).map(|(at, _)| *at).collect())
}

#[test]
fn blocks_are_equal_bit_for_bit_although_the_importer_and_the_leader_are_killed() -> Result<()> {
    let Some(binary) = peer("prometheus") else { return Ok(()) };
    let (dir, start) = (tempfile::tempdir()?, midnight() - 4 * HOUR);
    let (prometheus, snapshot) = history::prometheus_with_blocks(&binary, dir.path(), start)?;
    let expected = history::contents(&prometheus)?;
    drop(prometheus);

    let mut cluster = Cluster::start(Options::new(1))?;
    let (leader, other) = cluster.leader_and_other()?;
    let (server, args) = (cluster.addresses[leader].clone(), ["--progress-file=progress", text(&snapshot)?]);
    let log = || std::fs::read_to_string(dir.path().join("log"));
    let spawn = || -> Result<Helper> {
        let file = std::fs::File::create(dir.path().join("log"))?;
        Ok(Helper(importer(dir.path(), &server, &args).stdout(file.try_clone()?).stderr(file).spawn()?))
    };
    let position = || -> Option<i64> {
        std::fs::read_to_string(dir.path().join("progress")).ok()?.split_whitespace().last()?.parse().ok()
    };
    // The link is slow, and closed as soon as a further window is done, so each fault comes before the end.
    let run_until = |cluster: &Cluster, importer: &mut Helper, after: i64| -> Result<i64> {
        cluster.proxy.set(End::Client, End::Node(leader), Condition::narrow(500_000));
        wait_until("a window is imported", || {
            ensure!(importer.0.try_wait()?.is_none(), "{}", log()?);
            Ok(position() > Some(after))
        })?;
        cluster.proxy.set(End::Client, End::Node(leader), Condition::hole());
        position().context("a position")
    };
    let stored = |cluster: &Cluster| contents(&cluster.node(other)?.address, None).map(|all| count(&all));

    let mut first = spawn()?;
    let reached = run_until(&cluster, &mut first, start)?;
    first.0.kill()?;
    ensure!(first.0.wait()?.signal() == Some(libc::SIGKILL));
    cluster.proxy.reset(End::Client, End::Node(leader));
    let before = stored(&cluster)?;
    ensure!(0 < before && before < count(&expected), "{before} samples when the importer was killed");

    let mut second = spawn()?;
    run_until(&cluster, &mut second, reached)?;
    ensure!(cluster.leaders(other)?.contains(&leader), "the node to be killed leads no shard");
    cluster.kill(leader)?;
    cluster.proxy.heal();
    wait_until("the importer retries", || Ok(log()?.contains("retrying")))?;
    wait_until("other nodes lead", || Ok(cluster.leaders(other).is_ok_and(|all| !all.contains(&leader))))?;
    let between = stored(&cluster)?;
    ensure!(before < between && between < count(&expected), "{between} samples when the leader was killed");
    cluster.restart()?;
    wait_until("the import ends", || Ok(second.0.try_wait()?.is_some()))?;
    let output = log()?;
    ensure!(second.0.wait()?.success() && output.contains("resuming after"), "{output}");
    ensure!(output.matches("  equal").count() == 2 && position().is_none(), "{output}");
    ensure_equal(&expected, &contents(&cluster.node(other)?.address, None)?)?;

    cluster.wait_whole(PATIENCE)?;
    let repeated = format!("skipped {} where", count(&expected));
    import(dir.path(), &server, &args, 0, &["imported 0 samples", &repeated, "Verified."])?;
    ensure_equal(&expected, &contents(&cluster.node(leader)?.address, None)?)?;
    ensure!(cluster.panics().is_empty());
    Ok(())
}

#[test]
fn remote_read_start_timestamps_and_history_behind_live_samples() -> Result<()> {
    let Some(binary) = peer("prometheus") else { return Ok(()) };
    let (dir, start) = (tempfile::tempdir()?, midnight() - 4 * HOUR);
    let (prometheus, snapshot) = history::prometheus_with_blocks(&binary, dir.path(), start)?;
    let (dir, snapshot, expected) = (dir.path(), text(&snapshot)?, history::contents(&prometheus)?);
    let counts =
        [format!("series:        {}\n", expected.len()), format!("samples:       {},", count(&expected))];
    import(dir, "unused", &["--dry-run", snapshot], 0, &[&counts[0], &counts[1], &format_rfc3339(start)])?;

    // Remote read shows no start timestamps, so they are compared with those that remote write has stored.
    let node = start_node(&dir.join("written"), "", &[])?;
    history::send(&node.address, start, "starts", history::STARTS_STEPS)?;
    import(dir, &node.address, &["--verify-only", "--match={job='starts'}", snapshot], 0, &["Verified."])?;
    import(dir, &node.address, &["--verify-only", snapshot], 1, &["MISSING SAMPLES", "FAILED"])?;

    // Every imported sample is out of order, and outside the window.
    let node = start_node(&dir.join("live"), "storage: {tsdb: {out_of_order_time_window: 0s}}", &[])?;
    let live = start + 30 * HOUR;
    let series =
        expected.keys().map(|labels| Series { labels: labels.clone(), ..Series::default() }.float(live, 1.0));
    write(&node.address, None, &series.collect::<Vec<_>>())?;
    // Prometheus 3.16 panics on a read whose range ends within a tombstone. The snapshot keeps them.
    prometheus.admin("clean_tombstones")?;
    let url = format!("http://{}/api/v1/read", prometheus.address);
    let range = [format!("--start={}", start / 1000), format!("--end={}", start / 1000 + 11 * 3600)];
    import(dir, &node.address, &[&url], 2, &["requires --start and --end"])?;
    let selectors = ["--match=counter", "--match={job=~'.+'}"];
    import(dir, &node.address, &[&range[0], &range[1], selectors[0], selectors[1], &url], 0, &["Verified."])?;
    let mut found = contents(&node.address, None)?;
    ensure!(found.values_mut().all(|samples| samples.remove(&live).is_some()));
    ensure_equal(&expected, &found)?;
    import(dir, &node.address, &["--verify-only", snapshot], 0, &["Verified."]).map(drop)
}

/// Serves `bodies` in turn as the responses to all requests, as a server without streamed remote read does.
fn serve_samples(bodies: Vec<Vec<u8>>) -> Result<String> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/read", listener.local_addr()?);
    std::thread::spawn(move || -> Result<()> {
        for (stream, body) in listener.incoming().zip(bodies.iter().cycle()) {
            let (mut stream, mut length) = (BufReader::new(stream?), 0);
            for line in stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
                length = line.strip_prefix("content-length: ").map_or(Ok(length), str::parse)?;
            }
            stream.read_exact(&mut vec![0; length])?;
            write!(
                stream.get_mut(),
                "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
                body.len()
            )?;
            stream.get_mut().write_all(body)?;
        }
        Ok(())
    });
    Ok(url)
}

#[test]
fn external_labels_of_a_remote_read_without_streaming_and_small_requests() -> Result<()> {
    let Some(binary) = peer("prometheus") else { return Ok(()) };
    let (dir, start) = (tempfile::tempdir()?, midnight());
    let config = "global: {external_labels: {replica: a}}";
    let prometheus = Prometheus::start(&binary, &dir.path().join("source"), config, &[])?;
    history::send(&prometheus.address, start, "plain", 0..120)?;
    let url = serve_samples(vec![support::read_response(&prometheus.address, None)?])?;
    let expected = contents(&prometheus.address, None)?.into_iter();
    let expected = expected
        .map(|(labels, samples)| (labels.without("replica").with("cluster", "eu"), samples))
        .collect();

    // So small that each series of histograms takes several requests.
    let node = start_node(&dir.path().join("node"), "", &["--web.max-write-request-size=32KiB"])?;
    let range = [format!("--start={}", start / 1000), format!("--end={}", start / 1000 + 3 * 3600)];
    import(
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
    import(dir.path(), &node.address, &args, 0, &["Verified."])?;
    ensure_equal(&expected, &contents(&node.address, None)?)
}

#[test]
fn a_remote_read_is_checked_for_collisions_and_retention_rules() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = midnight();
    let source = start_node(&dir.path().join("source"), "", &[])?;
    let series =
        ["a", "b"].map(|sender| Series::of(&[("__name__", "up"), ("sender", sender)]).float(start, 1.0));
    write(&source.address, None, &series)?;
    let node = start_node(
        &dir.path().join("node"),
        "isobar: {retention: [{match: '{sender=\"b\"}', time: 1d}]}",
        &[],
    )?;

    let url = format!("http://{}/api/v1/read", source.address);
    let [from, until] = ["start", "end"].map(|flag| format!("--{flag}={}", start / 1000));
    import(
        dir.path(),
        &node.address,
        &[&from, &until, "--replica-label=sender", &url],
        1,
        &["would both become"],
    )?;
    import(dir.path(), &node.address, &[&from, &until, &url], 1, &["up{sender=\"b\"} before"])?;
    ensure!(contents(&node.address, None)?.is_empty());
    Ok(())
}

#[test]
fn a_remote_read_with_a_corrupt_window_writes_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = midnight();
    let source = start_node(&dir.path().join("source"), "", &[])?;
    write(&source.address, None, &[Series::of(&[("__name__", "up")]).float(start, 1.0)])?;
    let url = serve_samples(vec![support::read_response(&source.address, None)?, b"corrupt".to_vec()])?;
    let node = start_node(&dir.path().join("node"), "", &[])?;

    let from = format!("--start={}", start / 1000);
    let until = format!("--end={}", (start + 3 * HOUR) / 1000);
    import(dir.path(), &node.address, &[&from, &until, &url], 1, &["Nothing was written"])?;
    ensure!(contents(&node.address, None)?.is_empty());
    Ok(())
}

#[test]
fn thanos_and_mimir_blocks() -> Result<()> {
    let Some(promtool) = peer("promtool") else { return Ok(()) };
    let (dir, start) = (tempfile::tempdir()?, midnight());
    let (dir, bucket) = (dir.path(), dir.path().join("bucket"));
    let thanos =
        |labels: Value, resolution: i64| json!({"labels": labels, "downsample": {"resolution": resolution}});
    let eu = |replica: &str, resolution| thanos(json!({"cluster": "eu", "replica": replica}), resolution);
    let series = ["up", "lag{cluster=\"own\",replica=\"db-1\"}"];
    // Replica a was down from minute 20 to 40. Replica b scrapes 30 s later, and has a series of its own.
    let of_a = [minutes(start, 0, 20), minutes(start, 40, 60)].concat();
    block(&promtool, &bucket, &series, &of_a, 1.0, eu("a", 0))?;
    block(
        &promtool,
        &bucket,
        &[series[0], series[1], "only_b"],
        &minutes(start + 30_000, 0, 60),
        2.0,
        eu("b", 0),
    )?;
    let us =
        block(&promtool, &bucket, &["up"], &minutes(start, 0, 5), 3.0, thanos(json!({"cluster": "us"}), 0))?;
    let covered = block(&promtool, &bucket, &["up"], &minutes(start, 0, 50), 9.0, eu("a", 300_000))?;
    let uncovered = block(&promtool, &bucket, &["up"], &minutes(start, 70, 90), 9.0, eu("a", 3_600_000))?;
    let deleted = block(&promtool, &bucket, &["deleted"], &minutes(start, 0, 5), 9.0, eu("a", 0))?;
    std::fs::write(deleted.join("deletion-mark.json"), "{}")?;
    std::fs::create_dir(bucket.join("01ARZ3NDEKTSV4RRFFQ69G5FAV.tmp-for-creation"))?;

    let node = start_node(&dir.join("node"), "", &["--tenancy.enabled"])?;
    let id = |block: &Path| block.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let notes = [
        format!("skipping block {}: it is downsampled to 5m, and raw blocks cover", id(&covered)),
        format!("warning: skipping block {}: it is downsampled to 1h, and raw blocks do NOT", id(&uncovered)),
        format!("skipping block {}: it is marked for deletion", id(&deleted)),
    ];
    let args = ["--header=X-Scope-OrgID=thanos", text(&bucket)?];
    import(dir, &node.address, &args, 4, &[&notes[0], &notes[1], &notes[2], "INCOMPLETE"])?;
    let all = contents(&node.address, Some("thanos"))?;
    ensure!(all.len() == 4 && count(&all) == 3 * 60 + 5, "{all:?}");
    for labels in [
        &[("__name__", "up"), ("cluster", "eu")][..],
        &[("__name__", "lag"), ("cluster", "own"), ("replica", "db-1")],
    ] {
        ensure!(
            stamps_of(&all, labels, 1.0)? == of_a
                && stamps_of(&all, labels, 2.0)? == minutes(start + 30_000, 20, 40)
        );
    }

    let args = ["--header=X-Scope-OrgID=one", "--label=cluster=lost", "--label=dc=1", text(&us)?];
    import(dir, &node.address, &args, 0, &["Verified."])?;
    let labels = [("__name__", "up"), ("cluster", "us"), ("dc", "1")];
    ensure!(stamps_of(&contents(&node.address, Some("one"))?, &labels, 3.0)? == minutes(start, 0, 5));

    // Two ingesters have the same samples, each with a part missing.
    let tenant = dir.join("mimir/team");
    let mimir =
        |org: &str, shard: &str| thanos(json!({"__org_id__": org, "__compactor_shard_id__": shard}), 0);
    block(&promtool, &tenant, &["up"], &minutes(start, 0, 40), 1.0, mimir("team", "1_of_2"))?;
    block(&promtool, &tenant, &["up"], &minutes(start, 10, 60), 1.0, mimir("team", "2_of_2"))?;
    let foreign =
        block(&promtool, &tenant, &["foreign"], &minutes(start, 0, 5), 1.0, mimir("other", "1_of_2"))?;
    let args = ["--header=X-Scope-OrgID=team", text(&tenant)?];
    import(dir, &node.address, &[args[0], "mimir"], 1, &["no TSDB blocks", "import each on its own: team"])?;
    import(dir, &node.address, &args, 1, &["several tenants"])?;
    std::fs::create_dir(tenant.join("markers"))?;
    std::fs::write(tenant.join(format!("markers/{}-deletion-mark.json", id(&foreign))), "{}")?;
    import(dir, &node.address, &args, 0, &["Verified."])?;
    let all = contents(&node.address, Some("team"))?;
    ensure!(all.len() == 1 && stamps_of(&all, &[("__name__", "up")], 1.0)? == minutes(start, 0, 60));
    Ok(())
}

#[test]
fn live_writes_of_the_other_replica_are_kept_and_reported_and_nothing_is_forwarded() -> Result<()> {
    let Some(promtool) = peer("promtool") else { return Ok(()) };
    let (dir, start, sink) = (tempfile::tempdir()?, midnight(), Sink::start()?);
    let dir = dir.path();
    block(
        &promtool,
        &dir.join("blocks"),
        &["up", "recorded", "ended"],
        &minutes(start, 0, 300),
        1.0,
        Value::Null,
    )?;
    let config = format!(
        "remote_write: [{{url: 'http://{}/api/v1/write', queue_config: {{batch_send_deadline: 50ms}}}}]",
        sink.address
    );
    let node = start_node(&dir.join("node"), &config, &[])?;
    let live = |name: &str, stamps: &[i64]| {
        let series =
            stamps.iter().fold(Series::of(&[("__name__", name)]), |series, at| series.float(*at, 2.0));
        write(&node.address, None, &[series])
    };
    // Its scrapes are at other times, its rule evaluations at the same.
    let (scraped, evaluated) = (minutes(start + 20_000, 200, 400), minutes(start, 201, 400));
    live("up", &scraped)?;
    live("recorded", &evaluated)?;

    let accept = format!("--live-since={}", format_rfc3339(scraped[0]));
    let counts = "has at least 98 samples of these series that the source lacks, and 99 with another value. It kept them, and left out 100";
    import(dir, &node.address, &["blocks"], 3, &["OTHER SAMPLES", counts, "no gaps", &accept])?;
    let later = format!("--live-since={}", format_rfc3339(scraped[1]));
    import(dir, &node.address, &[&later, "--verify-only", "blocks"], 3, &[&accept])?;
    import(dir, &node.address, &[&accept, "blocks"], 0, &["resuming", "overlaps live writes", "Verified"])?;
    let all = contents(&node.address, None)?;
    for (name, imported, kept) in
        [("up", 200, &scraped), ("recorded", 201, &evaluated), ("ended", 300, &Vec::new())]
    {
        ensure!(stamps_of(&all, &[("__name__", name)], 1.0)? == minutes(start, 0, imported), "{name}");
        ensure!(stamps_of(&all, &[("__name__", name)], 2.0)? == *kept, "{name}");
    }

    // A series is forwarded in order, so its imported samples would have arrived before this one.
    live("ended", &[start + 500 * MINUTE])?;
    wait_until("live samples are forwarded", || {
        Ok(sink.samples("ended", &[]).iter().any(|sample| sample.1 == 2.0))
    })?;
    ensure!(sink.seen().taken.values().flatten().all(|sample| sample.1 == 2.0));
    Ok(())
}

#[test]
fn retention_passwords_the_wal_and_rejected_series_are_reported() -> Result<()> {
    let Some(promtool) = peer("promtool") else { return Ok(()) };
    let (dir, start) = (tempfile::tempdir()?, midnight());
    let (dir, data) = (dir.path(), dir.path().join("data"));
    block(&promtool, &data, &["up"], &minutes(start - 30 * 24 * HOUR, 0, 10), 1.0, Value::Null)?;
    block(&promtool, &data, &["up", "reserved{__region__=\"x\"}"], &minutes(start, 0, 10), 1.0, Value::Null)?;
    std::fs::create_dir(data.join("wal"))?;
    std::fs::write(data.join("wal/00000000"), "records")?;
    std::fs::write(
        dir.join("web.yml"),
        format!("basic_auth_users: {{alice: \"{}\"}}", bcrypt::hash("secret", 4)?),
    )?;
    std::fs::write(dir.join("client.yml"), "basic_auth: {username: alice, password: secret}")?;
    let node = start_node(&dir.join("node"), "", &["--web.config.file", text(&dir.join("web.yml"))?])?;

    import(dir, &node.address, &["data"], 1, &["status 401"])?;
    let client = "--http.config.file=client.yml";
    let output =
        import(dir, &node.address, &[client, "data"], 1, &["retention (15d)", "Nothing was written"])?;
    let newer = output.split_whitespace().last().context("the suggested flag")?;
    let head = format!("warning: the samples from {} to ", format_rfc3339(start + 9 * MINUTE + 1));
    let texts = ["imported 10 samples", &head, "NOT imported", "snapshot", "INCOMPLETE"];
    import(dir, &node.address, &[client, newer, "--match=up", "data"], 4, &texts)?;
    let texts = ["rejected 10 samples: invalid_labels", "FAILED: 10 samples are missing", "reserved{"];
    import(dir, &node.address, &[client, newer, "data"], 1, &texts)?;
    import(dir, &node.address, &[client, newer, "--match=typo", "data"], 1, &["no samples that match"])
        .map(drop)
}

#[test]
fn the_error_for_a_corrupt_block_names_the_file() -> Result<()> {
    let Some(promtool) = peer("promtool") else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let block =
        block(&promtool, &dir.path().join("blocks"), &["up"], &minutes(midnight(), 0, 10), 1.0, Value::Null)?;
    let blocks = dir.path().join("blocks");
    let args = ["--dry-run", text(&blocks)?];
    // In the index: the magic number, a symbol, the series and the table of contents.
    for (file, offsets) in [
        ("index", &[0, 16, 34, -9][..]),
        ("chunks/000001", &[0, 8, 15, -1]),
        ("tombstones", &[0, -1]),
        ("meta.json", &[0]),
    ] {
        let path = block.join(file);
        let good = std::fs::read(&path)?;
        let flipped = offsets.iter().map(|offset: &i64| {
            let mut bytes = good.clone();
            bytes[offset.rem_euclid(good.len() as i64) as usize] ^= 0x10;
            bytes
        });
        for bytes in flipped.chain([good[..good.len() / 2].to_vec(), Vec::new()]) {
            std::fs::write(&path, bytes)?;
            import(dir.path(), "unused", &args, 1, &[&format!("{}: corrupt", path.display())])?;
        }
        std::fs::remove_file(&path)?;
        if file != "tombstones" {
            import(dir.path(), "unused", &args, 1, &[&format!("{}: No such file", path.display())])?;
        }
        std::fs::write(&path, good)?;
    }
    import(dir.path(), "unused", &args, 0, &["samples:       10,"]).map(drop)
}

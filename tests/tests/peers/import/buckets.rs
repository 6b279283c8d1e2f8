//! Tests imports of buckets written by Thanos. Each bucket is imported correctly, or rejected
//! before anything is written.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::node::Node;
use tests::block_writer::{BlockSeries, write_thanos_tsdb_block};

use crate::import::support::{
    HOUR, MINUTE, SampleBits, read_all_samples, recent_midnight_ms, run_import, start_node,
};

struct Migration {
    node: Node,
    dir: TempDir,
    start_ms: i64,
}

impl Migration {
    fn new(config: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let node = start_node(&dir.path().join("node"), config, &["--tenancy.enabled"])?;
        Ok(Self {
            node,
            dir,
            start_ms: recent_midnight_ms(),
        })
    }

    fn evenly_spaced_samples(&self, offset: i64, interval: i64, count: i64) -> Vec<(i64, f64)> {
        (0..count)
            .map(|step| (self.start_ms + offset + step * interval, 1.0))
            .collect()
    }

    fn write_thanos_block_to_bucket(
        &self,
        external_labels: &Value,
        series: &[BlockSeries<'_>],
    ) -> Result<PathBuf> {
        write_thanos_tsdb_block(&self.dir.path().join("bucket"), external_labels, series)
    }

    /// Writes one block for each period of `length` milliseconds that has samples.
    fn write_series_as_thanos_blocks(
        &self,
        external_labels: &Value,
        series: &[(&str, Vec<(i64, f64)>)],
        length: i64,
    ) -> Result<()> {
        let period = |sample: &(i64, f64)| (sample.0 - self.start_ms) / length;
        let mut blocks: BTreeMap<i64, Vec<BlockSeries<'_>>> = BTreeMap::new();
        for (name, samples) in series {
            for part in samples.chunk_by(|a, b| period(a) == period(b)) {
                blocks
                    .entry(period(&part[0]))
                    .or_default()
                    .push((name, vec![part.to_vec()]));
            }
        }
        blocks.values().try_for_each(|series| {
            self.write_thanos_block_to_bucket(external_labels, series)
                .map(drop)
        })
    }

    /// Imports the bucket into `tenant`, which must then have exactly the `expected` series and
    /// sample counts.
    fn import_and_check_series(
        &self,
        tenant: &str,
        flags: &[&str],
        exit_code: i32,
        expected_text: &str,
        expected: &[(&str, usize)],
    ) -> Result<()> {
        let header = format!("--header=X-Scope-OrgID={tenant}");
        let output = run_import(
            self.dir.path(),
            &self.node.address,
            &[flags, &[&header, "bucket"]].concat(),
            exit_code,
            &[expected_text],
        )?;
        ensure!(output.contains("Verified") == (exit_code == 0), "{output}");

        let stored = read_all_samples(&self.node.address, Some(tenant))?;
        ensure!(stored.len() == expected.len(), "{:?}", stored.keys());
        for (series, count) in expected {
            let labels =
                promql::parse_metric(series, &promql::ParseOptions::default()).unwrap_or_default();
            let samples = stored.get(&labels).into_iter().flatten();
            ensure!(
                samples
                    .clone()
                    .all(|(_, bits)| *bits == SampleBits::Float(1f64.to_bits())),
                "{series}"
            );
            let found = samples.count();
            ensure!(
                found == *count,
                "{series} has {found} samples; {:?}",
                stored.keys()
            );
        }
        Ok(())
    }
}

#[test]
fn replica_labels_inside_series_are_merged_unless_they_are_ambiguous() -> Result<()> {
    let migration = Migration::new("isobar: {ha: {enabled: true, replica_label: sender}}")?;
    let [a, b] =
        [0, 11_000].map(|offset| vec![migration.evenly_spaced_samples(offset, MINUTE, 300)]);
    for receiver in ["0", "1"] {
        let series = [
            ("usual{prometheus_replica='a'}", a.clone()),
            ("usual{prometheus_replica='b'}", b.clone()),
            ("custom{sender='a'}", a.clone()),
            ("custom{sender='b'}", b.clone()),
            ("lag{replica='a'}", a.clone()),
            ("lag{replica='b'}", b.clone()),
        ];
        migration.write_thanos_block_to_bucket(&json!({"receive_replica": receiver}), &series)?;
    }

    migration.import_and_check_series("a", &[], 1, "may name a replica", &[])?;
    migration.import_and_check_series(
        "a",
        &["--match=usual", "--match=custom"],
        0,
        "selected by --match",
        &[("usual", 300), ("custom", 300)],
    )?;

    let flags = [
        "--match=lag",
        "--replica-label=receive_replica",
        "--replica-label=replica",
    ];
    migration.import_and_check_series(
        "b",
        &flags,
        0,
        "900 samples were left out",
        &[("lag", 300)],
    )?;
    let removing = [
        flags[0],
        flags[1],
        "--remove-label=replica=a",
        "--remove-label=replica=b",
    ];
    migration.import_and_check_series("c", &removing, 1, "would both become lag{}", &[])?;
    migration.import_and_check_series(
        "c",
        &flags[..2],
        0,
        "",
        &[("lag{replica='a'}", 300), ("lag{replica='b'}", 300)],
    )
}

#[test]
fn thanos_receive_tenants_are_imported_one_at_a_time() -> Result<()> {
    let migration = Migration::new("")?;
    for tenant in ["shop", "payroll"] {
        migration.write_thanos_block_to_bucket(
            &json!({"tenant_id": tenant}),
            &[(tenant, vec![migration.evenly_spaced_samples(0, MINUTE, 10)])],
        )?;
    }

    migration.import_and_check_series("shop", &[], 1, "several tenants", &[])?;
    migration.import_and_check_series("shop", &["--source.tenant=typo"], 1, "no samples", &[])?;
    migration.import_and_check_series("shop", &["--source.tenant=shop"], 0, "", &[("shop", 10)])
}

#[test]
fn series_with_equal_labels_collide_only_if_their_time_ranges_overlap() -> Result<()> {
    let migration = Migration::new("")?;
    let [early, shifted, late] =
        [0, 7000, HOUR].map(|offset| vec![migration.evenly_spaced_samples(offset, MINUTE, 10)]);
    let eu_series = [
        ("both{cluster='db'}", early.clone()),
        ("one", early.clone()),
        ("renamed", early),
        ("renamed{cluster='eu'}", late),
    ];
    migration.write_thanos_block_to_bucket(&json!({"cluster": "eu"}), &eu_series)?;
    migration.write_thanos_block_to_bucket(
        &json!({"cluster": "us"}),
        &[
            ("both{cluster='db'}", shifted.clone()),
            ("one{cluster='eu'}", shifted),
        ],
    )?;

    migration.import_and_check_series(
        "a",
        &["--match=both"],
        1,
        "would both become both{cluster=\"db\"}",
        &[],
    )?;
    migration.import_and_check_series(
        "a",
        &["--match=one"],
        1,
        "would both become one{cluster=\"eu\"}",
        &[],
    )?;
    migration.import_and_check_series(
        "a",
        &["--match=renamed"],
        0,
        "",
        &[("renamed{cluster='eu'}", 20)],
    )?;
    let separate = [("both{cluster='eu'}", 10), ("both{cluster='us'}", 10)];
    migration.import_and_check_series(
        "b",
        &["--match=both", "--prefer-external-labels"],
        0,
        "",
        &separate,
    )
}

#[test]
fn importing_ha_replicas_duplicates_no_sparse_samples_and_fills_failed_scrapes() -> Result<()> {
    let migration = Migration::new("")?;
    for replica in [0, 1] {
        let samples_every = |interval: i64| {
            migration.evenly_spaced_samples(
                replica * interval * 2 / 5,
                interval,
                24 * HOUR / interval,
            )
        };
        let mut flaky = samples_every(MINUTE);
        for sample in flaky.iter_mut().skip(3 + 3 * replica as usize).step_by(7) {
            sample.1 = model::stale_nan();
        }

        let series = [
            ("flaky", flaky),
            ("slow", samples_every(10 * MINUTE)),
            ("slower", samples_every(90 * MINUTE)),
            ("slowest", samples_every(6 * HOUR)),
        ];
        migration.write_thanos_block_to_bucket(
            &json!({"replica": replica.to_string()}),
            &series.map(|(name, samples)| (name, vec![samples])),
        )?;
    }

    migration.import_and_check_series(
        "a",
        &[],
        0,
        "",
        &[
            ("flaky", 1440),
            ("slow", 144),
            ("slower", 16),
            ("slowest", 4),
        ],
    )
}

#[test]
fn import_merges_overlapping_chunks_and_reports_conflicting_samples() -> Result<()> {
    let migration = Migration::new("")?;
    let chunks =
        [10, 10, 0, 15].map(|minute| migration.evenly_spaced_samples(minute * MINUTE, MINUTE, 10));
    let conflicting = [1.0, 2.0].map(|value| vec![(migration.start_ms, value)]);
    migration.write_thanos_block_to_bucket(
        &json!({}),
        &[
            ("repeated", chunks.into()),
            ("conflicting", conflicting.into()),
        ],
    )?;

    migration.import_and_check_series("a", &["--match=repeated"], 0, "", &[("repeated", 25)])?;
    migration.import_and_check_series(
        "a",
        &[],
        4,
        "the first is of conflicting{}",
        &[("repeated", 25), ("conflicting", 1)],
    )
}

#[test]
fn import_with_samples_past_retention_is_never_reported_as_verified() -> Result<()> {
    let migration = Migration::new("isobar: {retention: [{tenant: a, match: slo, time: 2y}]}")?;
    let chunks = vec![
        migration.evenly_spaced_samples(-2400 * HOUR, MINUTE, 10),
        migration.evenly_spaced_samples(0, MINUTE, 10),
    ];
    migration
        .write_thanos_block_to_bucket(&json!({}), &[("slo", chunks.clone()), ("other", chunks)])?;

    migration.import_and_check_series("a", &[], 1, "samples of other{} before", &[])?;
    migration.import_and_check_series("b", &["--match=slo"], 1, "Nothing was written", &[])?;
    migration.import_and_check_series("a", &["--match=slo"], 0, "", &[("slo", 20)])?;
    for flag in ["--skip-expired", "--verify-only"] {
        migration.import_and_check_series(
            "a",
            &[flag],
            4,
            "10 samples are older",
            &[("slo", 20), ("other", 10)],
        )?;
    }
    Ok(())
}

#[test]
fn importing_ha_replicas_duplicates_no_sparse_samples_for_any_block_length() -> Result<()> {
    const DAYS: i64 = 8;
    for block_length in [2 * HOUR, 24 * HOUR, DAYS * 24 * HOUR] {
        let mut migration = Migration::new("")?;
        migration.start_ms -= DAYS * 24 * HOUR;

        for replica in [0, 1] {
            let samples_every = |interval: i64| {
                migration.evenly_spaced_samples(
                    replica * interval * 2 / 5,
                    interval,
                    DAYS * 24 * HOUR / interval,
                )
            };
            let mut interrupted = samples_every(6 * HOUR);
            let mut flaky = samples_every(6 * HOUR);
            if replica == 0 {
                interrupted.drain(10..15);
                flaky[10].1 = model::stale_nan();
            }

            let sporadic_hours = if replica == 0 { [1, 50] } else { [9, 120] };
            let series = [
                ("every_96m", samples_every(96 * MINUTE)),
                ("every_3h", samples_every(3 * HOUR)),
                ("every_24h", samples_every(24 * HOUR)),
                ("every_64h", samples_every(64 * HOUR)),
                ("interrupted", interrupted),
                ("flaky", flaky),
                (
                    "sporadic",
                    sporadic_hours
                        .map(|hour| (migration.start_ms + hour * HOUR, 1.0))
                        .into(),
                ),
            ];
            migration.write_series_as_thanos_blocks(
                &json!({"replica": replica.to_string()}),
                &series,
                block_length,
            )?;
        }

        let expected = [
            ("every_96m", 120),
            ("every_3h", 64),
            ("every_24h", 8),
            ("every_64h", 3),
            ("interrupted", 32),
            ("flaky", 32),
            ("sporadic", 4),
        ];
        migration
            .import_and_check_series("a", &[], 0, "", &expected)
            .with_context(|| format!("blocks of {block_length} ms"))?;
    }
    Ok(())
}

#[test]
fn a_block_with_a_corrupt_chunk_is_skipped_unless_that_series_is_left_out() -> Result<()> {
    let migration = Migration::new("")?;
    let series =
        ["intact", "broken"].map(|name| (name, migration.evenly_spaced_samples(0, MINUTE, 360)));
    migration.write_series_as_thanos_blocks(&json!({}), &series, 2 * HOUR)?;

    let segment = migration
        .dir
        .path()
        .join(format!("bucket/{:026}/chunks/000001", 2));
    let mut bytes = std::fs::read(&segment)?;
    *bytes.last_mut().context("an empty segment")? ^= 1;
    std::fs::write(&segment, bytes)?;

    let others = [("broken", 240), ("intact", 240)];
    for flags in [&[][..], &["--verify-only"]] {
        migration.import_and_check_series("a", flags, 4, "in the series broken{} from", &others)?;
    }
    migration.import_and_check_series(
        "a",
        &["--match=intact"],
        0,
        "selected by --match",
        &[("broken", 240), ("intact", 360)],
    )
}

#[test]
fn import_fills_a_gap_from_the_other_ha_replica_without_creating_a_counter_reset() -> Result<()> {
    let migration = Migration::new("")?;
    let counter = |offset: i64, lag: i64| -> Vec<(i64, f64)> {
        let timestamps = migration
            .evenly_spaced_samples(offset, MINUTE, 480)
            .into_iter()
            .map(|(timestamp, _)| timestamp);
        timestamps
            .map(|timestamp| (timestamp, (timestamp - lag) as f64))
            .collect()
    };

    // One scrape fails within a time window of the import, one at the end of a window, and one at
    // the start of another.
    let mut preferred = counter(1000, 0);
    for step in [50, 119, 240] {
        preferred[step].1 = model::stale_nan();
    }
    let mut ending = counter(1000, 0);
    ending.truncate(150);

    let lags = [
        ("exact_total", 0),
        ("behind_total", 50_000),
        ("ahead_total", -50_000),
        ("own_total", 9 * HOUR),
    ];
    let mut series_a: Vec<_> = lags
        .iter()
        .map(|(name, _)| (*name, preferred.clone()))
        .collect();
    let mut series_b: Vec<_> = lags
        .iter()
        .map(|(name, lag)| (*name, counter(21_000, *lag)))
        .collect();
    series_a.push(("handed_over_total", ending));
    series_b.push(("handed_over_total", counter(21_000, 9 * HOUR)));
    migration.write_series_as_thanos_blocks(&json!({"replica": "a"}), &series_a, 2 * HOUR)?;
    migration.write_series_as_thanos_blocks(&json!({"replica": "b"}), &series_b, 2 * HOUR)?;

    let run_importer = |selector: &str, code: i32, text: &str| {
        let args = ["--header=X-Scope-OrgID=a", selector, "bucket"];
        run_import(
            migration.dir.path(),
            &migration.node.address,
            &args,
            code,
            &[text],
        )
    };
    run_importer(
        "--match={__name__=~'(exact|behind|ahead|own)_total'}",
        0,
        "Verified.",
    )?;
    for (labels, samples) in read_all_samples(&migration.node.address, Some("a"))? {
        // The bit patterns of positive floats sort in the same order as their values.
        let values: Vec<u64> = samples
            .values()
            .filter_map(|bits| {
                if let SampleBits::Float(bits) = bits {
                    Some(*bits)
                } else {
                    None
                }
            })
            .collect();
        let expected = if labels.metric_name() == "exact_total" {
            480..=480
        } else {
            477..=480
        };
        ensure!(
            values.is_sorted() && expected.contains(&values.len()),
            "{labels:?}: {} samples",
            values.len()
        );
    }

    run_importer("--match=handed_over_total", 4, "that no replica has").map(drop)
}

#[test]
fn series_with_a_non_ha_replica_label_are_not_merged() -> Result<()> {
    let migration = Migration::new("isobar: {ha: {enabled: true, replica_label: replica}}")?;
    let current = migration.evenly_spaced_samples(0, MINUTE, 10);
    let lagging = current
        .iter()
        .map(|(timestamp, _)| (*timestamp, 900.0))
        .collect();
    migration.write_thanos_block_to_bucket(
        &json!({}),
        &[
            ("lag{replica='1'}", vec![current]),
            ("lag{replica='2'}", vec![lagging]),
        ],
    )?;

    migration.import_and_check_series("a", &[], 1, "not replicas of an HA pair", &[])?;
    migration.import_and_check_series(
        "a",
        &["--replica-label=replica"],
        1,
        "not replicas of an HA pair",
        &[],
    )?;
    migration.import_and_check_series(
        "a",
        &["--replica-label=other", "--match={replica='1'}"],
        0,
        "",
        &[("lag{replica='1'}", 10)],
    )
}

fn edit_tsdb_block_meta_json(block: &Path, edit: impl FnOnce(&mut Value)) -> Result<()> {
    let path = block.join("meta.json");
    let mut meta: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    edit(&mut meta);
    Ok(std::fs::write(path, meta.to_string())?)
}

#[test]
fn import_that_skips_blocks_is_never_reported_as_verified() -> Result<()> {
    let migration = Migration::new("")?;
    let series = [("up", vec![migration.evenly_spaced_samples(0, MINUTE, 10)])];
    let check = |code: i32, text: &str| {
        migration.import_and_check_series("a", &[], code, text, &[("up", 10)])
    };
    let imported = migration.write_thanos_block_to_bucket(&json!({"replica": "a"}), &series)?;

    let nested = migration.dir.path().join("bucket/us");
    write_thanos_tsdb_block(&nested.join("prefix"), &json!({}), &series)?;
    check(4, "import each on its own: us")?;
    std::fs::remove_dir_all(nested)?;

    let other = migration.write_thanos_block_to_bucket(&json!({"replica": "b"}), &series)?;
    edit_tsdb_block_meta_json(&other, |meta| {
        meta["thanos"]["downsample"] = json!({"resolution": 300_000})
    })?;
    check(4, "raw blocks do NOT cover")?;

    edit_tsdb_block_meta_json(&other, |meta| {
        meta["thanos"] = json!({"labels": {"replica": "a"}})
    })?;
    std::fs::write(
        other.join("deletion-mark.json"),
        r#"{"details": "source of compacted block"}"#,
    )?;
    check(4, "NO other block replaces it")?;

    let source = other.file_name().context("a block's id")?.to_string_lossy();
    edit_tsdb_block_meta_json(&imported, |meta| {
        meta["compaction"] = json!({"sources": [source]})
    })?;
    check(0, "marked for deletion")
}

#[test]
fn tenants_stay_separate_on_a_server_without_tenancy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(&dir.path().join("node"), "", &[])?;
    let series = [("up", vec![vec![(recent_midnight_ms(), 1.0)]])];
    for tenant in ["shop", "payroll"] {
        write_thanos_tsdb_block(
            &dir.path().join("bucket"),
            &json!({"tenant_id": tenant}),
            &series,
        )?;
    }

    for flag in ["--source.tenant=shop", "--source.tenant=payroll"] {
        run_import(
            dir.path(),
            &node.address,
            &[flag, "bucket"],
            0,
            &["tenant_id is kept"],
        )?;
    }
    ensure!(read_all_samples(&node.address, None)?.len() == 2);
    Ok(())
}

#[test]
fn all_samples_are_kept_when_thanos_receivers_hold_parts_of_a_series() -> Result<()> {
    let migration = Migration::new("")?;
    // Two series are split between Thanos receivers: `moved` switches receivers once, with its next
    // sample slightly early, and `spread` is on both at irregular intervals.
    let moved = [
        migration.evenly_spaced_samples(0, MINUTE, 30),
        migration.evenly_spaced_samples(30 * MINUTE - 5, MINUTE, 30),
    ];
    let spread = [[0, 100, 130], [20, 105, 300]].map(|seconds| {
        seconds
            .map(|second| (migration.start_ms + second * 1000, 1.0))
            .to_vec()
    });
    for (receiver, (moved, spread)) in moved.into_iter().zip(spread).enumerate() {
        let external = json!({"receive_replica": receiver.to_string()});
        migration.write_thanos_block_to_bucket(
            &external,
            &[("moved", vec![moved]), ("spread", vec![spread])],
        )?;
    }

    migration.import_and_check_series("a", &[], 0, "", &[("moved", 60), ("spread", 6)])
}

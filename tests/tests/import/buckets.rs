//! Buckets as Thanos leaves them. Each is imported correctly, or rejected before anything is written.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tests::node::Node;

use crate::block_writer::{BlockSeries, write_block};
use crate::support::{Bits, HOUR, MINUTE, contents, import, midnight, start_node};

struct Migration {
    node: Node,
    dir: TempDir,
    start: i64,
}

impl Migration {
    fn new(config: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let node = start_node(&dir.path().join("node"), config, &["--tenancy.enabled"])?;
        Ok(Self { node, dir, start: midnight() })
    }

    fn samples(&self, offset: i64, interval: i64, count: i64) -> Vec<(i64, f64)> {
        (0..count).map(|step| (self.start + offset + step * interval, 1.0)).collect()
    }

    fn block(&self, external: &Value, series: &[BlockSeries<'_>]) -> Result<()> {
        write_block(&self.dir.path().join("bucket"), external, series)
    }

    /// Imports into `tenant`, which must then have exactly the `expected` series and numbers of values.
    fn check(
        &self,
        tenant: &str,
        flags: &[&str],
        code: i32,
        text: &str,
        expected: &[(&str, usize)],
    ) -> Result<()> {
        let header = format!("--header=X-Scope-OrgID={tenant}");
        let output = import(
            self.dir.path(),
            &self.node.address,
            &[flags, &[&header, "bucket"]].concat(),
            code,
            &[text],
        )?;
        ensure!(output.contains("Verified") == (code == 0), "{output}");

        let stored = contents(&self.node.address, Some(tenant))?;
        ensure!(stored.len() == expected.len(), "{:?}", stored.keys());
        for (series, count) in expected {
            let labels = promql::parse_metric(series, &promql::ParseOptions::default()).unwrap_or_default();
            let samples = stored.get(&labels).into_iter().flatten();
            ensure!(samples.clone().all(|(_, bits)| *bits == Bits::Float(1f64.to_bits())), "{series}");
            let found = samples.count();
            ensure!(found == *count, "{series} has {found} samples; {:?}", stored.keys());
        }
        Ok(())
    }
}

#[test]
fn replica_labels_inside_series_are_merged_unless_they_are_ambiguous() -> Result<()> {
    let migration = Migration::new("isobar: {ha: {enabled: true, replica_label: sender}}")?;
    let [a, b] = [0, 11_000].map(|offset| vec![migration.samples(offset, MINUTE, 300)]);
    for receiver in ["0", "1"] {
        let series = [
            ("usual{prometheus_replica='a'}", a.clone()),
            ("usual{prometheus_replica='b'}", b.clone()),
            ("custom{sender='a'}", a.clone()),
            ("custom{sender='b'}", b.clone()),
            ("lag{replica='a'}", a.clone()),
            ("lag{replica='b'}", b.clone()),
        ];
        migration.block(&json!({"receive_replica": receiver}), &series)?;
    }

    migration.check("a", &[], 1, "may name a replica", &[])?;
    migration.check(
        "a",
        &["--match=usual", "--match=custom"],
        0,
        "selected by --match",
        &[("usual", 300), ("custom", 300)],
    )?;

    let flags = ["--match=lag", "--replica-label=receive_replica", "--replica-label=replica"];
    migration.check("b", &flags, 0, "900 samples were left out", &[("lag", 300)])?;
    let removing = [flags[0], flags[1], "--remove-label=replica=a", "--remove-label=replica=b"];
    migration.check("c", &removing, 1, "would both become lag{}", &[])?;
    migration.check("c", &flags[..2], 0, "", &[("lag{replica='a'}", 300), ("lag{replica='b'}", 300)])
}

#[test]
fn tenants_of_receive_are_imported_one_at_a_time() -> Result<()> {
    let migration = Migration::new("")?;
    for tenant in ["shop", "payroll"] {
        migration
            .block(&json!({"tenant_id": tenant}), &[(tenant, vec![migration.samples(0, MINUTE, 10)])])?;
    }

    migration.check("shop", &[], 1, "several tenants", &[])?;
    migration.check("shop", &["--source.tenant=typo"], 1, "no samples", &[])?;
    migration.check("shop", &["--source.tenant=shop"], 0, "", &[("shop", 10)])
}

#[test]
fn series_collide_only_at_the_same_time() -> Result<()> {
    let migration = Migration::new("")?;
    let [early, shifted, late] = [0, 7000, HOUR].map(|offset| vec![migration.samples(offset, MINUTE, 10)]);
    let of_eu = [
        ("both{cluster='db'}", early.clone()),
        ("one", early.clone()),
        ("renamed", early),
        ("renamed{cluster='eu'}", late),
    ];
    migration.block(&json!({"cluster": "eu"}), &of_eu)?;
    migration.block(
        &json!({"cluster": "us"}),
        &[("both{cluster='db'}", shifted.clone()), ("one{cluster='eu'}", shifted)],
    )?;

    migration.check("a", &["--match=both"], 1, "would both become both{cluster=\"db\"}", &[])?;
    migration.check("a", &["--match=one"], 1, "would both become one{cluster=\"eu\"}", &[])?;
    migration.check("a", &["--match=renamed"], 0, "", &[("renamed{cluster='eu'}", 20)])?;
    let separate = [("both{cluster='eu'}", 10), ("both{cluster='us'}", 10)];
    migration.check("b", &["--match=both", "--prefer-external-labels"], 0, "", &separate)
}

#[test]
fn slow_series_are_not_doubled_and_failed_scrapes_leave_no_gap() -> Result<()> {
    let migration = Migration::new("")?;
    for replica in [0, 1] {
        let every =
            |interval: i64| migration.samples(replica * interval * 2 / 5, interval, 24 * HOUR / interval);
        let mut flaky = every(MINUTE);
        for sample in flaky.iter_mut().skip(3 + 3 * replica as usize).step_by(7) {
            sample.1 = model::stale_nan();
        }
        let series = [
            ("flaky", flaky),
            ("slow", every(10 * MINUTE)),
            ("slower", every(90 * MINUTE)),
            ("slowest", every(6 * HOUR)),
        ];
        migration.block(
            &json!({"replica": replica.to_string()}),
            &series.map(|(name, samples)| (name, vec![samples])),
        )?;
    }

    migration.check("a", &[], 0, "", &[("flaky", 1440), ("slow", 144), ("slower", 16), ("slowest", 4)])
}

#[test]
fn overlapping_chunks_are_merged_and_conflicts_are_reported() -> Result<()> {
    let migration = Migration::new("")?;
    let chunks = [10, 10, 0, 15].map(|minute| migration.samples(minute * MINUTE, MINUTE, 10));
    let conflicting = [1.0, 2.0].map(|value| vec![(migration.start, value)]);
    migration.block(&json!({}), &[("repeated", chunks.into()), ("conflicting", conflicting.into())])?;

    migration.check("a", &["--match=repeated"], 0, "", &[("repeated", 25)])?;
    migration.check("a", &[], 4, "the first is of conflicting{}", &[("repeated", 25), ("conflicting", 1)])
}

#[test]
fn samples_beyond_their_retention_rule_are_never_verified() -> Result<()> {
    let migration = Migration::new("isobar: {retention: [{tenant: a, match: slo, time: 2y}]}")?;
    let chunks = vec![migration.samples(-2400 * HOUR, MINUTE, 10), migration.samples(0, MINUTE, 10)];
    migration.block(&json!({}), &[("slo", chunks.clone()), ("other", chunks)])?;

    migration.check("a", &[], 1, "samples of other{} before", &[])?;
    migration.check("b", &["--match=slo"], 1, "Nothing was written", &[])?;
    migration.check("a", &["--match=slo"], 0, "", &[("slo", 20)])?;
    for flag in ["--skip-expired", "--verify-only"] {
        migration.check("a", &[flag], 4, "10 samples are older", &[("slo", 20), ("other", 10)])?;
    }
    Ok(())
}

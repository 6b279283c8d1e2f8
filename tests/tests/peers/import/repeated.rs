//! Tests what an import from a bucket skips, and what it reads when it is repeated.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::bucket::MockBucket;
use testkit::node::Node;
use tests::block_writer::write_thanos_tsdb_block;

use crate::import::support::{
    HOUR, count_samples, read_all_samples, recent_midnight_ms, run_import, start_node,
};

const DAY: i64 = 24 * HOUR;
const DAYS: i64 = 6;
const ARCHIVED: Option<(u16, &str)> = Some((403, "InvalidObjectState"));

struct Migration {
    dir: TempDir,
    bucket: MockBucket,
    node: Node,
}

impl Migration {
    fn new() -> Result<Self> {
        let (dir, bucket) = (tempfile::tempdir()?, MockBucket::start()?);
        let mut config = bucket.objstore_config();
        config["config"]["max_retries"] = 0.into();
        std::fs::write(dir.path().join("bucket.yml"), config.to_string())?;
        let flags = ["--tenancy.enabled", "--web.enable-admin-api"];
        let node = start_node(&dir.path().join("node"), "", &flags)?;
        Ok(Self { dir, bucket, node })
    }

    /// Adds a block for each day with samples at the `hours`, and returns their keys.
    fn add_blocks(&self, tenant: &str, labels: &Value, hours: &[i64]) -> Result<Vec<String>> {
        let (dir, start) = (self.dir.path(), recent_midnight_ms() - DAYS * DAY);
        let write = |day| {
            let samples = hours
                .iter()
                .map(|hour| (start + day * DAY + hour * HOUR, 1.0));
            let series = [("load", vec![samples.collect()])];
            let block = write_thanos_tsdb_block(&dir.join(tenant), labels, &series)?;
            let key = block.strip_prefix(dir)?.display().to_string();
            self.bucket.insert_directory(&key, &block)?;
            Ok(key)
        };
        (0..DAYS).map(write).collect()
    }

    fn local_path(&self, key: &str) -> PathBuf {
        self.dir.path().join(key)
    }

    /// Returns the blocks of which the import has downloaded more than the metadata.
    fn import(&self, code: i32, texts: &[&str]) -> Result<BTreeSet<String>> {
        let flags = ["--source.objstore.config-file=bucket.yml", "--all-tenants"];
        self.bucket.take_requests();
        run_import(self.dir.path(), &self.node.address, &flags, code, texts)?;
        let keys = self.bucket.take_requests().into_iter().map(|it| it.key);
        Ok(keys
            .filter_map(|key| Some(key.strip_suffix("/index")?.to_owned()))
            .collect())
    }

    fn count(&self, tenant: &str) -> Result<i64> {
        Ok(count_samples(&read_all_samples(&self.node.address, Some(tenant))?) as i64)
    }
}

#[test]
fn unusable_blocks_are_listed_and_only_their_days_are_read_again() -> Result<()> {
    let migration = Migration::new()?;
    let (bucket, hours) = (&migration.bucket, [1, 2, 3]);
    let shop = migration.add_blocks("shop", &json!({}), &hours)?;
    migration.add_blocks("search", &json!({}), &hours)?;
    for block in migration.add_blocks("expired", &json!({}), &hours)? {
        bucket.insert(&format!("{block}/deletion-mark.json"), b"{}".to_vec())?;
    }
    bucket.insert_directory("search/corrupted-01", &migration.local_path(&shop[0]))?;
    bucket.insert(&format!("{}/index", shop[0]), b"corrupt".to_vec())?;
    bucket.delete_below(&format!("{}/chunks", shop[2]))?;
    bucket.set_read_error(&format!("{}/index", shop[3]), ARCHIVED);
    bucket.set_read_error(&format!("{}/meta.json", shop[5]), ARCHIVED);

    let texts = [
        "NOT verified: the tenants expired, search, shop",
        "not verified: skipping block corrupted-01",
        "index: corrupt",
        "chunks/000001: entity not found",
        "index: it is archived",
        "meta.json: it is archived",
    ];
    migration.import(4, &texts)?;
    assert_eq!(
        (migration.count("shop")?, migration.count("search")?),
        (6, 18)
    );

    let skipped = [0, 2, 3, 5].map(|day| shop[day].clone());
    for block in &skipped {
        bucket.insert_directory(block, &migration.local_path(block))?;
        bucket.set_read_error(&format!("{block}/index"), None);
        bucket.set_read_error(&format!("{block}/meta.json"), None);
    }
    bucket.delete_below("expired/")?;
    bucket.delete_below("search/corrupted")?;
    let texts = ["All 2 tenants are verified", "18 of 18 samples"];
    assert_eq!(migration.import(0, &texts)?, skipped.into());
    assert_eq!(migration.count("shop")?, 18);
    Ok(())
}

#[test]
fn denied_access_stops_an_import_and_an_outage_makes_it_wait() -> Result<()> {
    let migration = Migration::new()?;
    let index = migration.add_blocks("shop", &json!({}), &[1, 2])?[3].clone() + "/index";
    let bucket = &migration.bucket;
    bucket.set_read_error(&index, Some((403, "AccessDenied")));
    migration.import(1, &["AccessDenied"])?;
    assert_eq!(migration.count("shop")?, 0);

    bucket.set_read_error(&index, Some((520, "")));
    let outage = || {
        let mut failures = 0;
        let repeated = testkit::Wait::default().until_true("the read is repeated", || {
            failures += (bucket.take_requests().iter())
                .filter(|it| it.key == index)
                .count();
            Ok(failures >= 3)
        });
        bucket.set_read_error(&index, None);
        repeated
    };
    let (dir, server) = (migration.dir.path(), &migration.node.address);
    let flags = ["--source.objstore.config-file=bucket.yml", "--all-tenants"];
    std::thread::scope(|scope| {
        let outage = scope.spawn(outage);
        run_import(dir, server, &flags, 0, &["12 of 12 samples"])?;
        outage.join().expect("the thread does not panic")
    })
}

#[test]
fn a_repeated_import_merges_replicas_with_the_samples_of_finished_days() -> Result<()> {
    let migration = Migration::new()?;
    // A daily series. The sample of `b` just after midnight repeats that of `a` just before.
    let a = migration.add_blocks("shop", &json!({"replica": "a"}), &[23])?;
    let b = migration.add_blocks("shop", &json!({"replica": "b"}), &[0])?;
    let set_last_day = |error| {
        for block in [&a[5], &b[5]] {
            (migration.bucket).set_read_error(&format!("{block}/index"), error);
        }
    };
    set_last_day(ARCHIVED);
    migration.import(4, &[])?;
    set_last_day(None);
    assert_eq!(
        migration.import(0, &[])?,
        [a[5].clone(), b[5].clone()].into()
    );
    let repeated = migration.count("shop")?;

    let (dir, server) = (migration.dir.path(), &migration.node.address);
    run_import(
        dir,
        server,
        &["--header=X-Scope-OrgID=once", "shop"],
        0,
        &[],
    )?;
    assert_eq!(repeated, migration.count("once")?);
    ensure!(repeated < 2 * DAYS);
    Ok(())
}

#[test]
fn a_finished_day_that_the_server_has_lost_is_imported_again() -> Result<()> {
    let migration = Migration::new()?;
    let index = migration.add_blocks("shop", &json!({}), &[1, 2])?[5].clone() + "/index";
    migration.bucket.set_read_error(&index, ARCHIVED);
    migration.import(4, &[])?;
    let path = "/api/v1/admin/tsdb/delete_series?match[]=load";
    let tenant = [("X-Scope-OrgID", "shop")];
    (migration.node.client()).fetch_status_and_body("POST", path, &tenant, &[])?;
    assert_eq!(migration.count("shop")?, 0);

    migration.bucket.set_read_error(&index, None);
    migration.import(0, &["no longer has 5 finished days"])?;
    assert_eq!(migration.count("shop")?, 12);
    Ok(())
}

#[test]
fn a_finished_day_does_not_vouch_for_the_other_days_of_a_skipped_block() -> Result<()> {
    let migration = Migration::new()?;
    let (bucket, start) = (&migration.bucket, recent_midnight_ms() - DAYS * DAY);
    let write = |name, days: &[i64]| -> Result<String> {
        let samples = days.iter().map(|day| (start + day * DAY + HOUR, 1.0));
        let (dir, series) = (migration.dir.path(), [(name, vec![samples.collect()])]);
        let block = write_thanos_tsdb_block(&dir.join("shop"), &json!({}), &series)?;
        let key = block.strip_prefix(dir)?.display().to_string();
        bucket.insert_directory(&key, &block)?;
        Ok(key)
    };
    let (long, short) = (write("long", &[0, 1, 2])?, write("short", &[1, 2])?);
    // Without the second block, only the first day is finished for good.
    bucket.delete_below(&format!("{short}/meta.json"))?;
    migration.import(4, &["meta.json: entity not found"])?;
    bucket.insert_directory(&short, &migration.local_path(&short))?;
    let set_errors = |error| {
        for block in [&long, &short] {
            bucket.set_read_error(&format!("{block}/index"), error);
        }
    };
    set_errors(ARCHIVED);
    migration.import(4, &[])?;
    set_errors(None);
    migration.import(0, &["5 of 5 samples"]).map(drop)
}

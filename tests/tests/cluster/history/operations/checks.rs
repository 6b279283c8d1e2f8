//! What must hold after each step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use model::ShardId;
use model::seam::{Clock as _, SystemClock};
use storage::{FileId, IncomingState, Subject};
use testkit::bucket::MockBucket;
use testkit::eventually;
use testkit::node::Node;
use xxhash_rust::xxh3::xxh3_128;

use super::samples::{Samples, Value};
use super::world::World;
use crate::history::support::DAY_MS;

/// The target of each sample in a file.
pub(super) type Contents = BTreeMap<Value, String>;

fn query_samples(node: &Node) -> Result<Samples> {
    let mut samples = Samples::new();
    let result = node.instant_query("m[30d]", None)?;
    for series in result.as_array().context("a matrix")? {
        let target = series["metric"]["instance"].as_str().context("a target")?;
        for sample in series["values"].as_array().context("samples")? {
            let time = (sample[0].as_f64().context("a time")? * 1e3).round() as i64;
            let value = sample[1].as_str().context("a value")?.parse()?;
            ensure!(
                samples.insert(value, (target.to_owned(), time)).is_none(),
                "{value} is doubled"
            );
        }
    }
    Ok(samples)
}

pub(super) fn decode_day_file(bytes: &[u8]) -> Result<Contents> {
    let (dir, shard) = (tempfile::tempdir()?, ShardId(1));
    let id = FileId {
        hash: xxh3_128(bytes),
        size: bytes.len() as u64,
    };
    let mut staged = IncomingState::open(dir.path(), Subject::Shard(shard))?;
    staged.receive_day_file_bytes(id, 0, bytes)?;
    let decode_as = |day| -> Result<_> {
        let file = staged.open_staged_day_file((day, shard), id, &Arc::default())?;
        Ok(file.context("a day file")?.decode_series()?)
    };
    // The key of a backup's object does not say which day it has.
    let today = SystemClock::new().now_ms() / DAY_MS;
    let attempts = (today - 7..=today).map(decode_as);
    let decoded = attempts.reduce(Result::or).context("a day")?;
    let mut contents = Contents::new();
    for series in decoded? {
        let target = series.labels.get("instance").unwrap_or_default();
        contents.extend(
            series
                .values
                .iter()
                .map(|value| (*value as Value, target.to_owned())),
        );
    }
    Ok(contents)
}

/// Returns the keys of the day files below `prefix`. Each is small enough for one part.
pub(super) fn day_file_keys(bucket: &MockBucket, prefix: &str) -> Vec<String> {
    let keys = bucket.object_sizes().into_keys();
    let is_day =
        |key: &String| key.contains("/days/") || key.starts_with("cold/") && key.ends_with(".0");
    keys.filter(|key| key.starts_with(prefix) && is_day(key))
        .collect()
}

pub(super) fn decode_objects(
    bucket: &MockBucket,
    prefix: &str,
) -> Result<BTreeMap<String, Contents>> {
    let mut objects = BTreeMap::new();
    for key in day_file_keys(bucket, prefix) {
        if let Some(bytes) = bucket.read(&key)? {
            let contents = decode_day_file(&bytes).with_context(|| key.clone())?;
            objects.insert(key, contents);
        }
    }
    Ok(objects)
}

pub(super) fn values_in(objects: &BTreeMap<String, Contents>) -> BTreeSet<Value> {
    objects.values().flat_map(Contents::keys).copied().collect()
}

impl World {
    /// Returns the samples of the newest node, once a query succeeds.
    pub(super) fn read_samples(&self) -> Result<Samples> {
        eventually("a query succeeds", || query_samples(self.cluster.node()))
    }

    pub(super) fn check(&self) -> Result<()> {
        self.check_queries()?;
        let kept = values_in(&decode_objects(&self.cold, "cold/")?);
        let deleted = self.only_copies.difference(&kept).count();
        ensure!(
            deleted == 0,
            "the only copy of {deleted} samples was deleted from cold storage"
        );
        Ok(())
    }

    /// Each node returns the model's samples, or says which days a restore has yet to download.
    fn check_queries(&self) -> Result<()> {
        for member in &self.cluster.nodes {
            let found = eventually("a query succeeds", || match query_samples(&member.node) {
                Err(error)
                    if self.restore.is_some()
                        && format!("{error:#}").contains("being restored") =>
                {
                    Ok(None)
                }
                found => found.map(Some),
            })?;
            let compared = found.map_or(Ok(()), |found| self.model.compare(&found));
            compared.with_context(|| format!("node {}", member.name))?;
        }
        Ok(())
    }

    pub(super) fn fail_if_erased(&self, files: &BTreeMap<String, Contents>) -> Result<()> {
        let has_erased = |(value, target): (&Value, &String)| {
            self.model.erased.contains(value) || self.model.erased_targets.contains(target)
        };
        let names = files
            .iter()
            .filter(|(_, contents)| contents.iter().any(has_erased));
        let names = Vec::from_iter(names.map(|(name, _)| name));
        ensure!(names.is_empty(), "erased samples are in {names:?}");
        Ok(())
    }
}

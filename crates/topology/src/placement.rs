//! Maps the labels of a series to its placement key, which selects the shard, and its source key,
//! which selects the group of series (usually one scrape target) that it is stored with. The hash,
//! xxh3 of length-prefixed parts, must never change. The golden values in the tests guard it.
//!
//! | series | high 40 bits of the key | low 24 bits |
//! |---|---|---|
//! | with `instance` | hash(tenant, `job`, `instance`) | hash(labels without name, `job`, `instance`, `le`, `quantile`) |
//! | without | hash(tenant, labels without name, `le`, `quantile`) | the same hash |
//!
//! The name is `__name__`, `__type__` and `__unit__`, which PromQL drops together. So the series of
//! a target are neighbours, the series of a classic histogram or summary share one key, and so do
//! the two sides of `a / b` and all series that become the same when their names are dropped. A
//! change here is a new placement scheme ([`crate::shard_map::SCHEME`]).

use model::labels::push_label_pair;
use model::{Labels, METRIC_NAME, TenantId};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// The number of low bits of a placement key (the hash that selects a series' shard) that
/// distinguish the series of one scrape target.
pub const LOW_BITS: u32 = 24;

/// The first byte of each hash input, which keeps the inputs of different kinds of hashes distinct.
mod domain {
    pub(super) const TARGET: u8 = 1;
    pub(super) const WITHIN_TARGET: u8 = 2;
    pub(super) const WHOLE_SERIES: u8 = 3;
    pub(super) const SOURCE_WITHOUT_INSTANCE: u8 = 4;
    pub(super) const FAMILY: u8 = 5;
}

/// A stable 128-bit hash that identifies a source: a set of series that are stored together,
/// usually those of one scrape target. Series share a source if they have the same (tenant, `job`,
/// `instance`), or, without `instance`, the same (tenant, `job`, top 8 bits of the placement key).
///
/// Source keys sort in the same order as the high bits of their placement keys: the top 8 bits for
/// series without `instance`, all but the [`LOW_BITS`] for other series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SourceKey(pub u128);

/// The hashes that locate one series: its placement key, which selects the shard, and the key of
/// its source (usually a scrape target).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The hash that selects the series' shard, as passed to [`crate::ShardMap::shard_for_key`].
    pub key: u64,
    /// The key of the source that the series belongs to, which is usually its scrape target.
    pub source: SourceKey,
}

/// Returns the placement key, which selects the shard, of the series with `labels` in `tenant`.
pub fn placement_key(tenant: &TenantId, labels: &Labels) -> u64 {
    compute_shard_and_scrape_source_keys(tenant, labels).key
}

/// Returns the key of the source (usually a scrape target) that the series with `labels` in
/// `tenant` belongs to.
pub fn scrape_source_key_of_series(tenant: &TenantId, labels: &Labels) -> SourceKey {
    compute_shard_and_scrape_source_keys(tenant, labels).source
}

/// Computes in one pass the key that selects the shard of a series and the key of its source
/// (usually a scrape target).
pub fn compute_shard_and_scrape_source_keys(tenant: &TenantId, labels: &Labels) -> Placement {
    let mut job = "";
    let mut instance = "";
    let mut rest = Vec::with_capacity(labels.as_bytes().len() + 16);
    rest.push(domain::WITHIN_TARGET);
    for (name, value) in labels {
        match name {
            "job" => job = value,
            "instance" => instance = value,
            METRIC_NAME | "__type__" | "__unit__" | "le" | "quantile" => {}
            _ => push_label_pair(&mut rest, name, value),
        }
    }

    if instance.is_empty() {
        let key = placement_key_without_instance(tenant, job, &rest[1..]);
        return Placement {
            key,
            source: storage_group_key_for_series_without_instance(tenant, job, key),
        };
    }

    let target = hash_tenant_job_and_instance(tenant, job, instance);
    let low = xxh3_64(&rest) >> (64 - LOW_BITS);
    Placement {
        key: target_key_prefix(target) | low,
        source: SourceKey(target),
    }
}

/// Returns the first and last placement key that series of the target (tenant, `job`, `instance`)
/// can have. `instance` must not be empty; `job` is empty for series without that label.
pub fn target_key_range(tenant: &TenantId, job: &str, instance: &str) -> (u64, u64) {
    let first = target_key_prefix(hash_tenant_job_and_instance(tenant, job, instance));
    (first, first | ((1 << LOW_BITS) - 1))
}

/// Returns the key by which the metadata of the metric family `family` is routed.
pub fn metric_metadata_placement_key(tenant: &TenantId, family: &str) -> u64 {
    let mut bytes = vec![domain::FAMILY];
    push_label_pair(&mut bytes, tenant.as_str(), family);
    xxh3_64(&bytes)
}

fn target_key_prefix(target: u128) -> u64 {
    ((target >> 64) as u64) >> LOW_BITS << LOW_BITS
}

fn hash_tenant_job_and_instance(tenant: &TenantId, job: &str, instance: &str) -> u128 {
    let mut bytes = Vec::with_capacity(8 + tenant.as_str().len() + job.len() + instance.len());
    bytes.push(domain::TARGET);
    push_label_pair(&mut bytes, tenant.as_str(), job);
    push_label_pair(&mut bytes, instance, "");
    xxh3_128(&bytes)
}

/// Returns the placement key of a series without `instance`. `rest` holds the encoded label pairs
/// other than `job` and the excluded labels.
fn placement_key_without_instance(tenant: &TenantId, job: &str, rest: &[u8]) -> u64 {
    let mut bytes = Vec::with_capacity(8 + tenant.as_str().len() + job.len() + rest.len());
    bytes.push(domain::WHOLE_SERIES);
    push_label_pair(&mut bytes, tenant.as_str(), job);
    bytes.extend_from_slice(rest);
    xxh3_64(&bytes)
}

fn storage_group_key_for_series_without_instance(
    tenant: &TenantId,
    job: &str,
    key: u64,
) -> SourceKey {
    let top = (key >> 56) as u8;
    let mut bytes = vec![domain::SOURCE_WITHOUT_INSTANCE, top];
    push_label_pair(&mut bytes, tenant.as_str(), job);
    let hash = xxh3_128(&bytes);
    SourceKey(hash >> 8 | u128::from(top) << 120)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tenant_id(name: &str) -> TenantId {
        TenantId::new(name).unwrap()
    }

    /// Parses labels written as `a=x,b=y`.
    fn parse_labels(text: &str) -> Labels {
        Labels::from_pairs(
            text.split(',')
                .filter(|p| !p.is_empty())
                .map(|p| p.split_once('=').unwrap()),
        )
        .unwrap()
    }

    fn placement_key_of_labels(text: &str) -> u64 {
        placement_key(&TenantId::anonymous(), &parse_labels(text))
    }

    /// Do not change these golden hashes: already stored data would be looked up in the wrong shard
    /// or source.
    #[test]
    fn series_placement_hashes_match_golden_values() {
        let check = |tenant_name: &str, text: &str, expected: &str| {
            let Placement { key, source } =
                compute_shard_and_scrape_source_keys(&tenant_id(tenant_name), &parse_labels(text));
            assert_eq!(
                format!("{key:016x} {:032x}", source.0),
                expected,
                "{tenant_name} {text}"
            );
        };
        check(
            "anonymous",
            "",
            "affdc09c28bebfb5 af35254704bd1a9e491fa00c4f95fa18",
        );
        check(
            "anonymous",
            "__name__=up,instance=localhost:9090,job=isobar",
            "6f1e1dad50c9f42e 6f1e1dad50f4cc31d51dc20d8ff5b52c",
        );
        check(
            "anonymous",
            "__name__=http_requests_total,instance=a:80,job=api,code=200,path=/x",
            "78402efd24a1f2d6 78402efd24a72ab98a2fc77f93ec1b34",
        );
        check(
            "anonymous",
            "__name__=http_requests_total,instance=a:80,code=200,path=/x",
            "43229e2d3fa1f2d6 43229e2d3fd9623a4b11f92235e105f3",
        );
        check(
            "team-a",
            "__name__=http_requests_total,instance=a:80,job=api,code=200,path=/x",
            "2dba5b1a1ba1f2d6 2dba5b1a1bf78eb66d2781339fc76c25",
        );
        check(
            "anonymous",
            "__name__=job:errors:rate5m,job=api,code=500",
            "b50d050b955a2db9 b57590c9304eb42db15b1d1e5ac6bf29",
        );
        check(
            "anonymous",
            "__name__=x,zone=eu",
            "5725cf49c837991f 5722cf381f094ca411b65167ea2c26e6",
        );
        assert_eq!(
            format!(
                "{:016x}",
                metric_metadata_placement_key(&tenant_id("anonymous"), "up")
            ),
            "ce4d318bd12d62c6"
        );
    }

    #[test]
    fn series_of_a_target_have_adjacent_keys_and_share_a_source() {
        let a = compute_shard_and_scrape_source_keys(
            &TenantId::anonymous(),
            &parse_labels("__name__=up,instance=a:80,job=api"),
        );
        let b = compute_shard_and_scrape_source_keys(
            &TenantId::anonymous(),
            &parse_labels("__name__=x,instance=a:80,job=api,code=500,path=/"),
        );
        let c = compute_shard_and_scrape_source_keys(
            &TenantId::anonymous(),
            &parse_labels("__name__=up,instance=b:80,job=api"),
        );

        assert_eq!(a.key >> LOW_BITS, b.key >> LOW_BITS);
        assert_ne!(a.key, b.key);
        assert_eq!(a.source, b.source);
        assert_ne!(a.source, c.source);
        assert_ne!(a.key >> LOW_BITS, c.key >> LOW_BITS);

        let (first, last) = target_key_range(&TenantId::anonymous(), "api", "a:80");
        assert!(
            (first..=last).contains(&a.key)
                && (first..=last).contains(&b.key)
                && !(first..=last).contains(&c.key)
        );
    }

    #[test]
    fn series_differing_only_in_name_le_or_quantile_share_a_shard_placement_key() {
        for target in ["instance=a:80,job=api,", "job=api,", ""] {
            let bucket =
                placement_key_of_labels(&format!("{target}__name__=h_bucket,le=0.5,code=200"));
            assert_eq!(
                bucket,
                placement_key_of_labels(&format!("{target}__name__=h_bucket,le=+Inf,code=200"))
            );
            assert_eq!(
                bucket,
                placement_key_of_labels(&format!("{target}__name__=h_sum,code=200"))
            );
            assert_eq!(
                bucket,
                placement_key_of_labels(&format!("{target}__name__=s,quantile=0.9,code=200"))
            );
            assert_eq!(
                bucket,
                placement_key_of_labels(&format!(
                    "{target}__name__=g,__type__=gauge,__unit__=s,code=200"
                ))
            );
            assert_ne!(
                bucket,
                placement_key_of_labels(&format!("{target}__name__=h_sum,code=500"))
            );
        }
    }

    #[test]
    fn tenant_job_and_instance_are_delimited_in_the_hash() {
        let placement = |tenant_name: &str, text: &str| {
            compute_shard_and_scrape_source_keys(&tenant_id(tenant_name), &parse_labels(text))
        };
        assert_ne!(
            placement("ab", "job=c,instance=d"),
            placement("a", "job=bc,instance=d")
        );
        assert_ne!(
            placement("a", "job=cd,instance=d"),
            placement("a", "job=c,instance=dd")
        );
        assert_ne!(
            placement("a", "job=cd").key,
            placement("a", "job=c,d=d").key
        );
    }

    proptest! {
        #[test]
        fn source_keys_sort_like_placement_keys(
            a in "[a-c]{0,2}", b in "[a-c]{0,2}", zone in "[a-z]{1,3}", other in "[a-z]{1,3}", has_instance in any::<bool>(),
        ) {
            let build_labels = |job: &str, zone: &str| {
                let instance = if has_instance { zone } else { "" };
                Labels::from_pairs([("job", job), ("instance", instance), ("zone", zone), ("__name__", "x")]).unwrap()
            };
            let x = build_labels(&a, &zone);
            let y = build_labels(&b, &other);
            let x = compute_shard_and_scrape_source_keys(&TenantId::anonymous(), &x);
            let y = compute_shard_and_scrape_source_keys(&TenantId::anonymous(), &y);
            let shift = if has_instance { LOW_BITS } else { 56 };
            prop_assert_eq!(x.key >> shift, (x.source.0 >> 64) as u64 >> shift);
            if x.key >> shift < y.key >> shift {
                prop_assert!(x.source < y.source);
            }
        }
    }
}

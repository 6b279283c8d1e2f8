//! The shard map: which shard holds a placement key, versioned by sample time.
//!
//! Changing the number or the ranges of shards creates a version that applies from a future
//! partition boundary (a UTC day); older data stays where it is. Writes and reads thus route by
//! (time, key), and nothing is rewritten. The epoch counts changes of the whole map: a shard
//! notifies a node that has an older epoch, which then fetches the new map.

use model::{Epoch, MatchOp, Matcher, ShardId, TenantId, TimeRange};

use crate::TopologyError;
use crate::placement::target_key_range;

/// The version of the mapping from labels to placement keys in this build. See
/// [`crate::placement`].
pub const SCHEME: u32 = 1;

/// The length of a time partition, one UTC day, in milliseconds.
pub const DAY_MS: i64 = 86_400_000;

/// Returns the partition (days since 1970-01-01 UTC) that contains a timestamp in milliseconds.
pub fn day_of_timestamp(timestamp: i64) -> i64 {
    timestamp.div_euclid(DAY_MS)
}

/// A range of placement keys: from `first` up to the next range's `first`, or to the last key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first placement key of the range.
    pub first: u64,
    /// The shard that holds the placement keys of this range.
    pub shard: ShardId,
}

/// One version of the shard map: the division of placement keys into shards that applies from one
/// day until the next version's first day.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapVersion {
    valid_from_day: i64,
    key_ranges: Vec<KeyRange>,
}

impl MapVersion {
    /// Creates a shard map version without validating it; [`ShardMap::new`] does that.
    /// `valid_from_day` is `i64::MIN` for the first version of a map.
    pub fn new(valid_from_day: i64, ranges: Vec<KeyRange>) -> Self {
        Self {
            valid_from_day,
            key_ranges: ranges,
        }
    }

    /// Returns the first day to which this shard map version applies. `i64::MIN` means no lower
    /// bound.
    pub fn valid_from_day(&self) -> i64 {
        self.valid_from_day
    }

    /// Returns this version's placement key ranges in ascending order. The first one starts at key
    /// 0.
    pub fn key_ranges(&self) -> &[KeyRange] {
        &self.key_ranges
    }

    /// Returns the first sample timestamp to which this shard map version applies, in milliseconds.
    pub fn first_timestamp(&self) -> i64 {
        self.valid_from_day.saturating_mul(DAY_MS)
    }

    /// Returns the shard that holds the placement key `key` in this version of the map.
    pub fn shard_for_key(&self, key: u64) -> ShardId {
        self.key_ranges[self.index_of_range_containing_key(key)].shard
    }

    /// Returns the index of the range that contains `key`. One always exists, because the ranges
    /// start at key 0.
    fn index_of_range_containing_key(&self, key: u64) -> usize {
        self.key_ranges.partition_point(|range| range.first <= key) - 1
    }
}

/// Maps a placement key and a sample time to a shard. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardMap {
    epoch: Epoch,
    placement_key_version: u32,
    versions: Vec<MapVersion>,
}

impl ShardMap {
    /// Creates a map from `versions`, which must ascend in time and start at `i64::MIN`. Fails if
    /// they are out of order, if a version's ranges do not cover all keys in ascending order, or if
    /// the scheme is unknown.
    pub fn new(
        epoch: Epoch,
        scheme: u32,
        versions: Vec<MapVersion>,
    ) -> Result<Self, TopologyError> {
        if scheme != SCHEME {
            return Err(TopologyError::UnknownScheme(scheme));
        }
        if versions.is_empty() {
            return Err(TopologyError::VersionOrder(0));
        }

        let mut previous = None;
        for (index, version) in versions.iter().enumerate() {
            let in_order = match previous {
                None => version.valid_from_day == i64::MIN,
                Some(day) => version.valid_from_day > day,
            };
            if !in_order {
                return Err(TopologyError::VersionOrder(index));
            }
            previous = Some(version.valid_from_day);

            if version
                .key_ranges
                .first()
                .is_none_or(|range| range.first != 0)
            {
                return Err(TopologyError::RangeOrder {
                    version: index,
                    range: 0,
                });
            }
            if let Some(bad) = version
                .key_ranges
                .windows(2)
                .position(|pair| pair[0].first >= pair[1].first)
            {
                return Err(TopologyError::RangeOrder {
                    version: index,
                    range: bad + 1,
                });
            }
        }

        Ok(Self {
            epoch,
            placement_key_version: scheme,
            versions,
        })
    }

    /// Creates the first map of a cluster: `n_shards` equal ranges (at least one) for shards 1 to
    /// `n_shards`, at epoch 1. Shard id 0 is never used for data.
    pub fn new_with_equal_key_ranges(n_shards: u32) -> Self {
        let n = n_shards.max(1);
        let first_key = |i: u32| ((u128::from(i) << 64) / u128::from(n)) as u64;
        let ranges = (0..n)
            .map(|i| KeyRange {
                first: first_key(i),
                shard: ShardId(i + 1),
            })
            .collect();
        Self {
            epoch: Epoch(1),
            placement_key_version: SCHEME,
            versions: vec![MapVersion::new(i64::MIN, ranges)],
        }
    }

    /// Returns the epoch of the shard map, which increases with every change of the map.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the version of the mapping from labels to placement keys that this shard map uses.
    pub fn placement_key_version(&self) -> u32 {
        self.placement_key_version
    }

    /// Returns the versions of the shard map in ascending order of time. There is at least one.
    pub fn versions(&self) -> &[MapVersion] {
        &self.versions
    }

    /// Returns the index in [`ShardMap::versions`] of the version that applies at `timestamp`, and
    /// the time range in which it applies. Callers can reuse the result for all samples in that
    /// range.
    pub fn map_version_at_timestamp(&self, timestamp: i64) -> (usize, TimeRange) {
        let day = day_of_timestamp(timestamp);
        let next = self
            .versions
            .partition_point(|version| version.valid_from_day <= day);
        let until = self
            .versions
            .get(next)
            .map_or(i64::MAX, |version| version.first_timestamp() - 1);
        let after = if next <= 1 {
            i64::MIN
        } else {
            self.versions[next - 1].first_timestamp() - 1
        };
        (next - 1, TimeRange { after, until })
    }

    /// Returns the shard that holds `key` at sample time `timestamp`.
    pub fn route_sample(&self, key: u64, timestamp: i64) -> ShardId {
        self.versions[self.map_version_at_timestamp(timestamp).0].shard_for_key(key)
    }

    /// Returns the shards that may hold samples in `range`, sorted and deduplicated.
    pub fn shards_in_time_range(&self, range: TimeRange) -> Vec<ShardId> {
        self.shards_in_key_range(0, u64::MAX, range)
    }

    /// Returns every shard of the map, sorted and deduplicated.
    pub fn all_shards(&self) -> Vec<ShardId> {
        self.shards_in_time_range(TimeRange::ALL)
    }

    /// Returns the shards that may hold series of `tenant` that satisfy `matchers` in `range`,
    /// sorted and deduplicated. Equality matchers on both `job` and a non-empty `instance` narrow
    /// the result to the shards of one target, usually a single shard.
    pub fn candidate_shards(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Vec<ShardId> {
        let equality_value = |name: &str| {
            matchers
                .iter()
                .find(|m| m.match_op() == MatchOp::Equal && m.name() == name)
                .map(Matcher::value)
        };
        match (equality_value("job"), equality_value("instance")) {
            (Some(job), Some(instance)) if !instance.is_empty() => {
                let (first, last) = target_key_range(tenant, job, instance);
                self.shards_in_key_range(first, last, range)
            }
            _ => self.shards_in_time_range(range),
        }
    }

    /// Returns the shards that hold any key in `first..=last` during `range`.
    fn shards_in_key_range(&self, first: u64, last: u64, range: TimeRange) -> Vec<ShardId> {
        if range.after >= range.until {
            return Vec::new();
        }

        let oldest = self
            .map_version_at_timestamp(range.after.saturating_add(1))
            .0;
        let newest = self.map_version_at_timestamp(range.until).0;
        let mut shards: Vec<ShardId> = self.versions[oldest..=newest]
            .iter()
            .flat_map(|version| {
                &version.key_ranges[version.index_of_range_containing_key(first)
                    ..=version.index_of_range_containing_key(last)]
            })
            .map(|range| range.shard)
            .collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement_key;
    use model::Labels;
    use proptest::prelude::*;

    fn build_key_ranges(list: &[(u64, u32)]) -> Vec<KeyRange> {
        list.iter()
            .map(|(first, shard)| KeyRange {
                first: *first,
                shard: ShardId(*shard),
            })
            .collect()
    }

    fn build_shard_map(versions: &[(i64, &[(u64, u32)])]) -> Result<ShardMap, TopologyError> {
        let versions = versions
            .iter()
            .map(|(day, list)| MapVersion::new(*day, build_key_ranges(list)))
            .collect();
        ShardMap::new(Epoch(3), SCHEME, versions)
    }

    #[test]
    fn initial_shard_map_divides_all_placement_keys_evenly() {
        let map = ShardMap::new_with_equal_key_ranges(8);
        assert_eq!(map.all_shards(), (1..=8).map(ShardId).collect::<Vec<_>>());
        assert_eq!(map.route_sample(0, 0), ShardId(1));
        assert_eq!(map.route_sample(u64::MAX, i64::MIN), ShardId(8));
        assert_eq!(map.route_sample(1 << 61, i64::MAX), ShardId(2));
        assert_eq!(map.route_sample((1 << 61) - 1, -1), ShardId(1));
        assert_eq!(
            ShardMap::new_with_equal_key_ranges(0),
            ShardMap::new_with_equal_key_ranges(1)
        );
        let rebuilt = ShardMap::new(
            map.epoch(),
            map.placement_key_version(),
            map.versions().to_vec(),
        );
        assert_eq!(rebuilt.as_ref(), Ok(&map));
    }

    #[test]
    fn later_shard_map_version_applies_only_from_its_first_day() {
        let map = build_shard_map(&[
            (i64::MIN, &[(0, 1)]),
            (10, &[(0, 1), (1 << 63, 2)]),
            (20, &[(0, 3)]),
        ])
        .unwrap();
        let high = u64::MAX;
        let check = |timestamp: i64, shard: u32| {
            assert_eq!(
                map.route_sample(high, timestamp),
                ShardId(shard),
                "{timestamp}"
            )
        };
        check(i64::MIN, 1);
        check(10 * DAY_MS - 1, 1);
        check(10 * DAY_MS, 2);
        check(20 * DAY_MS - 1, 2);
        check(20 * DAY_MS, 3);
        check(i64::MAX, 3);

        let shards = |after, until| {
            map.shards_in_time_range(TimeRange { after, until })
                .iter()
                .map(|s| s.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(shards(0, 5), [1]);
        assert_eq!(shards(10 * DAY_MS - 2, 10 * DAY_MS - 1), [1]);
        assert_eq!(shards(10 * DAY_MS - 1, 10 * DAY_MS), [1, 2]);
        assert_eq!(shards(0, i64::MAX), [1, 2, 3]);
        assert_eq!(shards(7, 7), [0u32; 0]);
    }

    #[test]
    fn job_and_instance_matchers_select_a_single_shard() {
        let map = ShardMap::new_with_equal_key_ranges(8);
        let tenant = TenantId::anonymous();
        let both = [
            Matcher::equal("job", "api"),
            Matcher::equal("instance", "a:80"),
            Matcher::equal("x", "y"),
        ];
        let labels = Labels::from_pairs([
            ("job", "api"),
            ("instance", "a:80"),
            ("x", "y"),
            ("__name__", "up"),
        ])
        .unwrap();
        let shard = map.route_sample(placement_key(&tenant, &labels), 0);
        assert_eq!(
            map.candidate_shards(&tenant, &both, TimeRange::ALL),
            [shard]
        );
        assert_eq!(
            map.candidate_shards(&tenant, &both[1..], TimeRange::ALL)
                .len(),
            8
        );

        let absent = [Matcher::equal("job", "api"), Matcher::equal("instance", "")];
        assert_eq!(
            map.candidate_shards(&tenant, &absent, TimeRange::ALL).len(),
            8
        );

        let without_job = [
            Matcher::equal("job", ""),
            Matcher::equal("instance", "a:80"),
        ];
        let labels = Labels::from_pairs([("instance", "a:80"), ("__name__", "up")]).unwrap();
        assert_eq!(
            map.candidate_shards(&tenant, &without_job, TimeRange::ALL),
            [map.route_sample(placement_key(&tenant, &labels), 0)]
        );
    }

    #[test]
    fn unordered_maps_are_rejected() {
        assert_eq!(build_shard_map(&[]), Err(TopologyError::VersionOrder(0)));
        assert_eq!(
            build_shard_map(&[(0, &[(0, 1)])]),
            Err(TopologyError::VersionOrder(0))
        );
        assert_eq!(
            build_shard_map(&[(i64::MIN, &[(0, 1)]), (i64::MIN, &[(0, 1)])]),
            Err(TopologyError::VersionOrder(1))
        );
        assert_eq!(
            build_shard_map(&[(i64::MIN, &[])]),
            Err(TopologyError::RangeOrder {
                version: 0,
                range: 0
            })
        );
        assert_eq!(
            build_shard_map(&[(i64::MIN, &[(1, 1)])]),
            Err(TopologyError::RangeOrder {
                version: 0,
                range: 0
            })
        );
        assert_eq!(
            build_shard_map(&[(i64::MIN, &[(0, 1), (0, 2)])]),
            Err(TopologyError::RangeOrder {
                version: 0,
                range: 1
            })
        );
        assert_eq!(
            ShardMap::new(Epoch(1), 9, vec![]),
            Err(TopologyError::UnknownScheme(9))
        );
    }

    proptest! {
        /// Compares routing with a linear scan through versions and ranges.
        #[test]
        fn routing_matches_a_linear_scan_of_the_map(
            days in proptest::collection::btree_set(-50i64..50, 0..4),
            cuts in proptest::collection::vec(proptest::collection::btree_set(1u64.., 0..5), 5),
            keys in proptest::collection::vec(any::<u64>(), 8),
            timestamps in proptest::collection::vec(-60 * DAY_MS..60 * DAY_MS, 8),
        ) {
            let days: Vec<i64> = std::iter::once(i64::MIN).chain(days).collect();
            let mut shard = 0;
            let versions: Vec<MapVersion> = days.iter().zip(&cuts).map(|(day, cuts)| {
                let ranges = std::iter::once(0).chain(cuts.iter().copied()).map(|first| {
                    shard += 1;
                    KeyRange { first, shard: ShardId(shard) }
                });
                MapVersion::new(*day, ranges.collect())
            }).collect();
            let map = ShardMap::new(Epoch(1), SCHEME, versions).unwrap();

            for (key, timestamp) in keys.iter().zip(&timestamps) {
                let version = map.versions().iter().rfind(|v| v.valid_from_day() <= day_of_timestamp(*timestamp)).unwrap();
                let expected = version.key_ranges().iter().rfind(|r| r.first <= *key).unwrap().shard;
                prop_assert_eq!(map.route_sample(*key, *timestamp), expected);
                let (index, range) = map.map_version_at_timestamp(*timestamp);
                prop_assert_eq!(&map.versions()[index], version);
                prop_assert!(range.contains(*timestamp) || *timestamp == i64::MIN);
                prop_assert!(map.shards_in_time_range(TimeRange::from_inclusive_bounds(*timestamp, *timestamp)).contains(&expected));
                let decoded = crate::encoding::decode_shard_map(&crate::encoding::encode_shard_map(&map)).unwrap();
                prop_assert_eq!(&decoded, &map);
            }
        }
    }
}

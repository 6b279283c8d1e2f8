//! The shard map: which shard holds a placement key.
//!
//! The map changes only by splits. The split shard retires, and two with new ids replace it, so an
//! id means the same range of keys for ever. A request that was routed by an old map therefore
//! either reaches the right shard or fails.

use model::{Epoch, MatchOp, Matcher, ShardId, TenantId, TimeRange};

use crate::TopologyError;
use crate::placement::target_key_range;

/// The version of the mapping from labels to placement keys in this build. See
/// [`crate::placement`].
pub const SCHEME: u32 = 1;

/// A split cuts only at multiples of 2^`CUT_BITS`, because those divide no source.
const CUT_BITS: u32 = 56;
/// The number of shards that splits can always reach.
pub const MAX_SHARDS: usize = 1 << (u64::BITS - CUT_BITS);

/// A range of placement keys: from `first` up to the next range's `first`, or to the last key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first placement key of the range.
    pub first: u64,
    /// The shard that holds the placement keys of this range.
    pub shard: ShardId,
}

/// Maps a placement key to a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardMap {
    epoch: Epoch,
    ranges: Vec<KeyRange>,
}

impl ShardMap {
    /// Creates a map. Fails unless `ranges` ascend from key 0.
    pub fn new(epoch: Epoch, ranges: Vec<KeyRange>) -> Result<Self, TopologyError> {
        if ranges.first().is_none_or(|range| range.first != 0) {
            return Err(TopologyError::RangeOrder(0));
        }
        match ranges
            .windows(2)
            .position(|pair| pair[0].first >= pair[1].first)
        {
            Some(before) => Err(TopologyError::RangeOrder(before + 1)),
            None => Ok(Self { epoch, ranges }),
        }
    }

    /// Creates the first map of a cluster: `n_shards` equal ranges (at least one) for shards 1 to
    /// `n_shards`, at epoch 1. Shard id 0 is never used for data.
    pub fn new_with_equal_key_ranges(n_shards: u32) -> Self {
        let n = n_shards.max(1);
        let range = |i: u32| KeyRange {
            first: ((u128::from(i) << 64) / u128::from(n)) as u64,
            shard: ShardId(i + 1),
        };
        Self {
            epoch: Epoch(1),
            ranges: (0..n).map(range).collect(),
        }
    }

    /// Creates the map of a node that has not learned its cluster's yet. It has epoch 0.
    pub fn new_placeholder(n_shards: u32) -> Self {
        Self {
            epoch: Epoch(0),
            ..Self::new_with_equal_key_ranges(n_shards)
        }
    }

    /// Returns the epoch of the map, which increases with every split.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the ranges in ascending order, one for each shard.
    pub fn key_ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    /// Returns the shard that holds `key`.
    pub fn shard_for_key(&self, key: u64) -> ShardId {
        self.ranges[self.position_of_key(key)].shard
    }

    fn position_of_key(&self, key: u64) -> usize {
        self.ranges.partition_point(|range| range.first <= key) - 1
    }

    /// Returns the first and last key of `shard`, or `None` if it is not in the map.
    pub fn keys_of_shard(&self, shard: ShardId) -> Option<(u64, u64)> {
        let position = self.ranges.iter().position(|range| range.shard == shard)?;
        let next = self.ranges.get(position + 1);
        Some((
            self.ranges[position].first,
            next.map_or(u64::MAX, |next| next.first - 1),
        ))
    }

    /// Returns the highest id that any shard has ever had.
    pub fn newest_shard(&self) -> ShardId {
        let ids = self.ranges.iter().map(|range| range.shard);
        ids.max().unwrap_or(ShardId(0))
    }

    /// Returns whether `shard` was in an earlier map, and has been split.
    pub fn is_retired(&self, shard: ShardId) -> bool {
        self.epoch > Epoch(1)
            && (ShardId(1)..self.newest_shard()).contains(&shard)
            && self.keys_of_shard(shard).is_none()
    }

    /// Returns the map in which two new shards replace `parent`, with its lower and upper half of
    /// the keys, and their ids. Returns `None` if it is not in the map or too narrow.
    pub fn split(&self, parent: ShardId) -> Option<(Self, [ShardId; 2])> {
        let (first, last) = self.keys_of_shard(parent)?;
        let (lowest, highest) = ((first >> CUT_BITS) + 1, last >> CUT_BITS);
        let cut = (lowest <= highest).then(|| (lowest + highest).div_ceil(2) << CUT_BITS)?;
        let children = [1, 2].map(|step| ShardId(self.newest_shard().0 + step));
        let halves = [first, cut].into_iter().zip(children);

        let mut ranges = self.ranges.clone();
        let position = self.position_of_key(first);
        ranges.splice(
            position..=position,
            halves.map(|(first, shard)| KeyRange { first, shard }),
        );
        let epoch = Epoch(self.epoch.0 + 1);
        Some((Self { epoch, ranges }, children))
    }

    /// Returns the shards with the largest share of the keys among those that can be split, sorted.
    pub fn widest_splittable_shards(&self) -> Vec<ShardId> {
        let possible_cuts = |shard: &ShardId| {
            let keys = self.keys_of_shard(*shard);
            keys.map_or(0, |(first, last)| (last >> CUT_BITS) - (first >> CUT_BITS))
        };
        let mut shards = self.all_shards();
        let most = shards.iter().map(possible_cuts).max().unwrap_or(0);
        shards.retain(|shard| most > 0 && possible_cuts(shard) == most);
        shards
    }

    /// Returns every shard of the map, sorted.
    pub fn all_shards(&self) -> Vec<ShardId> {
        self.shards_in_key_range(0, u64::MAX)
    }

    /// Returns the shards that may hold series of `tenant` that satisfy `matchers` in `range`,
    /// sorted. Equality matchers on both `job` and a non-empty `instance` narrow the result to the
    /// shards of one target, usually a single shard.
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
            _ if range.after >= range.until => Vec::new(),
            (Some(job), Some(instance)) if !instance.is_empty() => {
                let (first, last) = target_key_range(tenant, job, instance);
                self.shards_in_key_range(first, last)
            }
            _ => self.all_shards(),
        }
    }

    /// Returns the shards that hold any key in `first..=last`, sorted.
    pub fn shards_in_key_range(&self, first: u64, last: u64) -> Vec<ShardId> {
        let ranges = &self.ranges[self.position_of_key(first)..=self.position_of_key(last)];
        let mut shards = Vec::from_iter(ranges.iter().map(|range| range.shard));
        shards.sort_unstable();
        shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::{decode_shard_map, encode_shard_map};
    use crate::placement_key;
    use model::Labels;

    #[test]
    fn initial_shard_map_divides_all_placement_keys_evenly() {
        let map = ShardMap::new_with_equal_key_ranges(8);
        assert_eq!(map.all_shards(), (1..=8).map(ShardId).collect::<Vec<_>>());
        let keys = [0, (1 << 61) - 1, 1 << 61, u64::MAX];
        assert_eq!(keys.map(|key| map.shard_for_key(key).0), [1, 1, 2, 8]);
        assert_eq!(
            ShardMap::new_with_equal_key_ranges(0),
            ShardMap::new_with_equal_key_ranges(1)
        );
    }

    #[test]
    fn splits_keep_the_keys_of_other_shards_and_reach_the_maximum() {
        for initial in [1, 3, 8, 100, 255] {
            let mut map = ShardMap::new_with_equal_key_ranges(initial);
            while let Some(parent) = map.widest_splittable_shards().first().copied() {
                let (next, children) = map.split(parent).unwrap();
                let (first, last) = map.keys_of_shard(parent).unwrap();
                let [low, high] = children.map(|child| next.keys_of_shard(child).unwrap());
                assert_eq!((low.0, low.1 + 1, high.1), (first, high.0, last));
                assert_eq!(high.0 % (1 << CUT_BITS), 0);
                assert_eq!(next.shards_in_key_range(first, last), children);
                assert!(next.is_retired(parent) && !map.is_retired(children[0]));
                assert!(next.all_shards().iter().all(|shard| {
                    children.contains(shard)
                        || next.keys_of_shard(*shard) == map.keys_of_shard(*shard)
                }));
                map = decode_shard_map(&encode_shard_map(&next)).unwrap();
                assert_eq!(map, next);
            }
            assert!(map.all_shards().len() >= MAX_SHARDS, "from {initial}");
            assert_eq!(map.split(map.newest_shard()), None);
        }
    }

    #[test]
    fn a_power_of_two_splits_into_equal_ranges() {
        let (map, _) = ShardMap::new_with_equal_key_ranges(2)
            .split(ShardId(2))
            .unwrap();
        let firsts = Vec::from_iter(map.key_ranges().iter().map(|range| range.first >> 62));
        assert_eq!(firsts, [0, 2, 3]);
        assert_eq!(map.keys_of_shard(ShardId(4)), Some((3 << 62, u64::MAX)));
        assert_eq!(map.widest_splittable_shards(), [ShardId(1)]);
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
        let shard = map.shard_for_key(placement_key(&tenant, &labels));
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
            [map.shard_for_key(placement_key(&tenant, &labels))]
        );
    }

    #[test]
    fn unordered_maps_are_rejected() {
        for (firsts, position) in [(&[][..], 0), (&[1], 0), (&[0, 0], 1), (&[0, 5, 4], 2)] {
            let ranges = (1..).zip(firsts).map(|(shard, first)| KeyRange {
                first: *first,
                shard: ShardId(shard),
            });
            assert_eq!(
                ShardMap::new(Epoch(1), ranges.collect()),
                Err(TopologyError::RangeOrder(position))
            );
        }
    }
}

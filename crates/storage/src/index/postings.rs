//! The postings of one label pair: the ordinals of its series, as a single ordinal, a short sorted
//! list, or a bitmap.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use roaring::RoaringBitmap;

/// The maximum number of ordinals that postings keep in a sorted list. Longer lists become bitmaps.
const MAX_LIST_LEN: usize = 64;
/// Below this number of candidate series, each one is looked up in the postings separately.
const POINT_LOOKUP_LIMIT: usize = 8;

/// The ordinals of the series that have one label pair, in memory.
#[derive(Clone, Debug)]
pub(super) enum Postings {
    None,
    One(u32),
    Few(Vec<u32>),
    Many(Box<RoaringBitmap>),
}

impl Postings {
    pub(super) fn insert(&mut self, ordinal: u32) {
        match self {
            Self::None => *self = Self::One(ordinal),
            Self::One(existing) if *existing == ordinal => {}
            Self::One(existing) => {
                let mut few = Vec::with_capacity(4);
                few.extend([(*existing).min(ordinal), (*existing).max(ordinal)]);
                *self = Self::Few(few);
            }
            Self::Few(few) => {
                if few.last().is_some_and(|last| *last < ordinal) {
                    few.push(ordinal);
                } else if let Err(at) = few.binary_search(&ordinal) {
                    few.insert(at, ordinal);
                }
                if few.len() > MAX_LIST_LEN {
                    *self = Self::Many(Box::new(few.iter().copied().collect()));
                }
            }
            Self::Many(many) => {
                many.insert(ordinal);
            }
        }
    }

    pub(super) fn insert_consecutive_series_ordinals(&mut self, run: RangeInclusive<u32>) {
        for ordinal in run.clone() {
            if let Self::Many(many) = self
                && run.end() - ordinal >= 4
            {
                many.insert_range(ordinal..=*run.end());
                return;
            }
            self.insert(ordinal);
        }
    }

    pub(super) fn remove_all(&mut self, ordinals: &RoaringBitmap) {
        match self {
            Self::None => {}
            Self::One(one) => {
                if ordinals.contains(*one) {
                    *self = Self::None;
                }
            }
            Self::Few(few) => {
                few.retain(|ordinal| !ordinals.contains(*ordinal));
                if few.is_empty() {
                    *self = Self::None;
                }
            }
            Self::Many(many) => {
                **many -= ordinals;
                if many.is_empty() {
                    *self = Self::None;
                }
            }
        }
    }

    /// Returns the number of series in the postings that are not in `excluded`.
    pub(super) fn count_series_excluding(&self, excluded: &RoaringBitmap) -> u64 {
        let ids = self.as_postings_view();
        if excluded.is_empty() {
            return ids.len();
        }
        match ids {
            PostingsView::Few(few) => {
                few.iter().filter(|id| !excluded.contains(**id)).count() as u64
            }
            PostingsView::Many(many) => many.len() - many.intersection_len(excluded),
        }
    }

    /// Converts the postings to their smallest representation, if they are a bitmap.
    pub(super) fn optimize_bitmap(&mut self) {
        if let Self::Many(many) = self {
            many.optimize();
        }
    }

    pub(super) fn as_postings_view(&self) -> PostingsView<'_> {
        match self {
            Self::None => PostingsView::Few(Cow::Borrowed(&[])),
            Self::One(one) => PostingsView::Few(Cow::Borrowed(std::slice::from_ref(one))),
            Self::Few(few) => PostingsView::Few(Cow::Borrowed(few)),
            Self::Many(many) => PostingsView::Many(Cow::Borrowed(many)),
        }
    }

    /// Returns the approximate heap memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::None | Self::One(_) => 0,
            Self::Few(few) => few.capacity() * 4,
            Self::Many(many) => size_of::<RoaringBitmap>() + many.serialized_size() + 32,
        }
    }
}

/// A read-only view of the postings (series ordinals) of one label pair.
#[derive(Clone, Debug)]
pub(super) enum PostingsView<'a> {
    /// Postings stored as a sorted list of series ordinals.
    Few(Cow<'a, [u32]>),
    /// Postings stored as a bitmap of series ordinals.
    Many(Cow<'a, RoaringBitmap>),
}

impl PostingsView<'_> {
    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Few(few) => few.len() as u64,
            Self::Many(many) => many.len(),
        }
    }

    pub(super) fn last(&self) -> Option<u32> {
        match self {
            Self::Few(few) => few.last().copied(),
            Self::Many(many) => many.max(),
        }
    }

    /// Returns the range from the first to the last series ordinal in the postings, or `None` if
    /// they are empty.
    pub(super) fn ordinal_range(&self) -> Option<RangeInclusive<u32>> {
        let first = match self {
            Self::Few(few) => few.first().copied(),
            Self::Many(many) => many.min(),
        };
        Some(first?..=self.last()?)
    }

    fn contains(&self, id: u32) -> bool {
        match self {
            Self::Few(few) => few.binary_search(&id).is_ok(),
            Self::Many(many) => many.contains(id),
        }
    }

    pub(super) fn into_bitmap(self) -> RoaringBitmap {
        match self {
            Self::Few(few) => collect_ids_into_bitmap(few.iter().copied()),
            Self::Many(many) => many.into_owned(),
        }
    }

    /// Returns the series that are both in the postings and in `set`.
    pub(super) fn intersect(&self, set: &RoaringBitmap) -> RoaringBitmap {
        match self {
            Self::Few(few) => {
                collect_ids_into_bitmap(few.iter().copied().filter(|id| set.contains(*id)))
            }
            Self::Many(many) => &**many & set,
        }
    }

    /// Returns the highest series ordinal that is both in the postings and in `set`.
    pub(super) fn last_series_ordinal_in_intersection(&self, set: &RoaringBitmap) -> Option<u32> {
        // Postings mostly hold consecutive series ordinals. In that case the result is simply the
        // last ordinal of `set` within the range of the postings.
        let last = set.range(self.ordinal_range()?).next_back()?;
        match self {
            Self::Few(few) => few
                .iter()
                .rev()
                .copied()
                .find(|id| *id <= last && set.contains(*id)),
            Self::Many(many) if many.len() < set.len() => {
                many.range(..=last).rfind(|id| set.contains(*id))
            }
            Self::Many(many) => set.range(..=last).rfind(|id| many.contains(*id)),
        }
    }

    pub(super) fn subtract_from_bitmap(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Few(few) => few.iter().for_each(|id| {
                set.remove(*id);
            }),
            Self::Many(many) => *set -= &**many,
        }
    }
}

/// Builds a bitmap from `ids`. This is fastest if they are ascending.
pub(super) fn collect_ids_into_bitmap(ids: impl Iterator<Item = u32> + Clone) -> RoaringBitmap {
    RoaringBitmap::from_sorted_iter(ids.clone()).unwrap_or_else(|_| ids.collect())
}

/// Builds the union of many postings. Short lists are collected in one vector that is sorted once.
#[derive(Debug)]
pub(super) struct PostingsUnion<'w> {
    within: Option<&'w RoaringBitmap>,
    few: Vec<u32>,
    many: RoaringBitmap,
}

impl<'w> PostingsUnion<'w> {
    /// Creates an empty union of postings, restricted to the series `within` if that is set.
    pub(super) fn new(within: Option<&'w RoaringBitmap>) -> Self {
        Self {
            within,
            few: Vec::new(),
            many: RoaringBitmap::new(),
        }
    }

    pub(super) fn add_postings(&mut self, ids: &PostingsView<'_>) {
        // Postings mostly hold consecutive ordinals, so often only a few series of `within` lie in
        // their range. Those are looked up one by one.
        if let (Some(set), Some(span)) = (self.within, ids.ordinal_range())
            && set.range(span.clone()).take(POINT_LOOKUP_LIMIT).count() < POINT_LOOKUP_LIMIT
        {
            return self
                .few
                .extend(set.range(span).filter(|id| ids.contains(*id)));
        }
        match ids {
            PostingsView::Few(few) => self.few.extend_from_slice(few),
            PostingsView::Many(many) => self.many |= &**many,
        }
    }

    pub(super) fn into_union_bitmap(mut self) -> RoaringBitmap {
        self.few.sort_unstable();
        self.many |= collect_ids_into_bitmap(self.few.iter().copied());
        if let Some(set) = self.within {
            self.many &= set;
        }
        self.many
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates runs of every or every other ordinal around roaring container boundaries, in each
    /// container representation.
    fn arbitrary_bitmap() -> impl Strategy<Value = RoaringBitmap> {
        let length = prop_oneof![4 => 1u32..12, 2 => 1u32..300, 1 => 1u32..20_000];
        let stretch = (0u32..3, 65_200u32..65_800, length, 1usize..3);
        (prop::collection::vec(stretch, 0..8), any::<bool>()).prop_map(|(stretches, optimized)| {
            let ids = |(container, first, length, step)| {
                (first..first + length)
                    .step_by(step)
                    .map(move |id| id + (container << 16))
            };
            let mut set: RoaringBitmap = stretches.into_iter().flat_map(ids).collect();
            if optimized {
                set.optimize();
            }
            set
        })
    }

    proptest! {
        #[test]
        fn optimized_postings_operations_match_plain_bitmap_intersection(postings in arbitrary_bitmap(), within in arbitrary_bitmap()) {
            let both = &postings & &within;
            for ids in [PostingsView::Few(postings.iter().collect()), PostingsView::Many(Cow::Borrowed(&postings))] {
                prop_assert_eq!(ids.last_series_ordinal_in_intersection(&within), both.max());
                let mut union = PostingsUnion::new(Some(&within));
                union.add_postings(&ids);
                prop_assert!(union.into_union_bitmap().iter().eq(&both));
            }
        }
    }
}

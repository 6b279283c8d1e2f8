//! The ordinals of one label pair: one, a few in a sorted list, or a bitmap.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use roaring::RoaringBitmap;

/// Longer lists become bitmaps.
const FEW: usize = 64;
/// Fewer series than these are looked up in postings one by one.
const NEAR: usize = 8;

/// The ordinals of a pair in memory.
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
            Self::One(one) if *one == ordinal => {}
            Self::One(one) => {
                let mut few = Vec::with_capacity(4);
                few.extend([(*one).min(ordinal), (*one).max(ordinal)]);
                *self = Self::Few(few);
            }
            Self::Few(few) => {
                if few.last().is_some_and(|last| *last < ordinal) {
                    few.push(ordinal);
                } else if let Err(at) = few.binary_search(&ordinal) {
                    few.insert(at, ordinal);
                }
                if few.len() > FEW {
                    *self = Self::Many(Box::new(few.iter().copied().collect()));
                }
            }
            Self::Many(many) => {
                many.insert(ordinal);
            }
        }
    }

    pub(super) fn insert_run(&mut self, run: RangeInclusive<u32>) {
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

    /// How many there are that are not `gone`.
    pub(super) fn len_without(&self, gone: &RoaringBitmap) -> u64 {
        let ids = self.ids();
        if gone.is_empty() {
            return ids.len();
        }
        match ids {
            Ids::Few(few) => few.iter().filter(|id| !gone.contains(**id)).count() as u64,
            Ids::Many(many) => many.len() - many.intersection_len(gone),
        }
    }

    /// Chooses the smallest form of the bitmap.
    pub(super) fn optimize(&mut self) {
        if let Self::Many(many) = self {
            many.optimize();
        }
    }

    pub(super) fn ids(&self) -> Ids<'_> {
        match self {
            Self::None => Ids::Few(Cow::Borrowed(&[])),
            Self::One(one) => Ids::Few(Cow::Borrowed(std::slice::from_ref(one))),
            Self::Few(few) => Ids::Few(Cow::Borrowed(few)),
            Self::Many(many) => Ids::Many(Cow::Borrowed(many)),
        }
    }

    /// Bytes on the heap, about.
    pub(super) fn memory(&self) -> usize {
        match self {
            Self::None | Self::One(_) => 0,
            Self::Few(few) => few.capacity() * 4,
            Self::Many(many) => size_of::<RoaringBitmap>() + many.serialized_size() + 32,
        }
    }
}

/// The ordinals of a pair for a look-up.
#[derive(Clone, Debug)]
pub(super) enum Ids<'a> {
    /// A sorted list.
    Few(Cow<'a, [u32]>),
    /// A bitmap.
    Many(Cow<'a, RoaringBitmap>),
}

impl Ids<'_> {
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

    /// From the first to the last.
    pub(super) fn span(&self) -> Option<RangeInclusive<u32>> {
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
            Self::Few(few) => bitmap(few.iter().copied()),
            Self::Many(many) => many.into_owned(),
        }
    }

    /// What of `set` is among them.
    pub(super) fn intersect(&self, set: &RoaringBitmap) -> RoaringBitmap {
        match self {
            Self::Few(few) => bitmap(few.iter().copied().filter(|id| set.contains(*id))),
            Self::Many(many) => &**many & set,
        }
    }

    /// The last one that is in `set`.
    pub(super) fn last_among(&self, set: &RoaringBitmap) -> Option<u32> {
        // The series of a value mostly lie together: then this is it, or there is none.
        let last = set.range(self.span()?).next_back()?;
        match self {
            Self::Few(few) => few.iter().rev().copied().find(|id| *id <= last && set.contains(*id)),
            Self::Many(many) if many.len() < set.len() => many.range(..=last).rfind(|id| set.contains(*id)),
            Self::Many(many) => set.range(..=last).rfind(|id| many.contains(*id)),
        }
    }

    pub(super) fn subtract_from(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Few(few) => few.iter().for_each(|id| {
                set.remove(*id);
            }),
            Self::Many(many) => *set -= &**many,
        }
    }
}

/// The set of `ids`; quickly where they ascend.
pub(super) fn bitmap(ids: impl Iterator<Item = u32> + Clone) -> RoaringBitmap {
    RoaringBitmap::from_sorted_iter(ids.clone()).unwrap_or_else(|_| ids.collect())
}

/// Collects the union of many postings: short ones in a list that is sorted once.
#[derive(Debug)]
pub(super) struct Union<'w> {
    within: Option<&'w RoaringBitmap>,
    few: Vec<u32>,
    many: RoaringBitmap,
}

impl<'w> Union<'w> {
    /// An empty one that takes all series, or only those `within`.
    pub(super) fn within(within: Option<&'w RoaringBitmap>) -> Self {
        Self { within, few: Vec::new(), many: RoaringBitmap::new() }
    }

    pub(super) fn add(&mut self, ids: &Ids<'_>) {
        // The series of a value mostly lie together, and few of the others there.
        if let (Some(set), Some(span)) = (self.within, ids.span())
            && set.range(span.clone()).take(NEAR).count() < NEAR
        {
            return self.few.extend(set.range(span).filter(|id| ids.contains(*id)));
        }
        match ids {
            Ids::Few(few) => self.few.extend_from_slice(few),
            Ids::Many(many) => self.many |= &**many,
        }
    }

    pub(super) fn finish(mut self) -> RoaringBitmap {
        self.few.sort_unstable();
        self.many |= bitmap(self.few.iter().copied());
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

    /// Stretches of every or every other ordinal around the ends of containers, in each form that these have.
    fn set() -> impl Strategy<Value = RoaringBitmap> {
        let length = prop_oneof![4 => 1u32..12, 2 => 1u32..300, 1 => 1u32..20_000];
        let stretch = (0u32..3, 65_200u32..65_800, length, 1usize..3);
        (prop::collection::vec(stretch, 0..8), any::<bool>()).prop_map(|(stretches, optimized)| {
            let ids = |(container, first, length, step)| {
                (first..first + length).step_by(step).map(move |id| id + (container << 16))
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
        fn short_cuts_give_what_an_intersection_gives(postings in set(), within in set()) {
            let both = &postings & &within;
            for ids in [Ids::Few(postings.iter().collect()), Ids::Many(Cow::Borrowed(&postings))] {
                prop_assert_eq!(ids.last_among(&within), both.max());
                let mut union = Union::within(Some(&within));
                union.add(&ids);
                prop_assert!(union.finish().iter().eq(&both));
            }
        }
    }
}

//! A slab of values addressed by position; positions are reused after removal. Values are stored in blocks and an empty
//! block takes no memory, so one surviving value does not pin the memory of the many removed around it.

use std::ops::{Index, IndexMut};

/// Values of a block.
const BLOCK: usize = 256;

#[derive(Clone, Debug)]
struct Block<T> {
    values: Box<[Option<T>]>,
    used: usize,
}

/// Values by position.
#[derive(Clone, Debug)]
pub(crate) struct Blocks<T> {
    blocks: Vec<Option<Block<T>>>,
    /// Positions without a value in the blocks that are there, the next one last.
    free: Vec<u32>,
    /// All blocks before this one are there.
    full: usize,
    len: usize,
}

impl<T> Default for Blocks<T> {
    fn default() -> Self {
        Self { blocks: Vec::new(), free: Vec::new(), full: 0, len: 0 }
    }
}

impl<T> Blocks<T> {
    /// Adds a value; gives its position.
    pub(crate) fn insert(&mut self, value: T) -> u32 {
        self.insert_with(|_| value)
    }

    /// The same for one that is made of its position.
    pub(crate) fn insert_with(&mut self, value: impl FnOnce(u32) -> T) -> u32 {
        let at = self.free.pop().unwrap_or_else(|| self.add_block());
        self.len += 1;
        if let Some(block) = &mut self.blocks[at as usize / BLOCK] {
            block.values[at as usize % BLOCK] = Some(value(at));
            block.used += 1;
        }
        at
    }

    /// Makes the first block that is not there; gives its first position, and has the others come next.
    #[allow(clippy::cast_possible_truncation, reason = "2^32 values would not fit into memory")]
    fn add_block(&mut self) -> u32 {
        let missing = self.blocks[self.full..].iter().position(Option::is_none);
        let number = missing.map_or(self.blocks.len(), |at| self.full + at);
        if number == self.blocks.len() {
            self.blocks.push(None);
        }
        self.full = number + 1;
        self.blocks[number] = Some(Block { values: (0..BLOCK).map(|_| None).collect(), used: 0 });
        let first = (number * BLOCK) as u32;
        self.free.extend((first + 1..first + BLOCK as u32).rev());
        first
    }

    /// Takes the value at a position out. Its memory is given back by [`Self::tidy`].
    pub(crate) fn remove(&mut self, at: u32) -> Option<T> {
        let block = self.blocks.get_mut(at as usize / BLOCK)?.as_mut()?;
        let value = block.values[at as usize % BLOCK].take()?;
        block.used -= 1;
        self.len -= 1;
        self.free.push(at);
        Some(value)
    }

    /// After removals: frees the blocks without a value, and has the next values fill the first ones, so that more become so.
    pub(crate) fn tidy(&mut self) {
        self.blocks
            .iter_mut()
            .filter(|block| block.as_ref().is_some_and(|b| b.used == 0))
            .for_each(|b| *b = None);
        let there = self.blocks.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        self.blocks.truncate(there);
        self.full = 0;
        let blocks = &self.blocks;
        self.free.retain(|at| blocks.get(*at as usize / BLOCK).is_some_and(Option::is_some));
        self.free.sort_unstable_by(|a, b| b.cmp(a));
        self.free.shrink_to(self.free.len() * 2);
    }

    #[inline]
    pub(crate) fn get(&self, at: u32) -> Option<&T> {
        self.blocks.get(at as usize / BLOCK)?.as_ref()?.values[at as usize % BLOCK].as_ref()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks.iter().flatten().flat_map(|block| &block.values).flatten()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.blocks.iter_mut().flatten().flat_map(|block| &mut block.values).flatten()
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Bytes of memory, without what the values have elsewhere.
    pub(crate) fn memory(&self) -> usize {
        let of_blocks = self.blocks.iter().flatten().count() * BLOCK * size_of::<Option<T>>();
        of_blocks + self.blocks.capacity() * size_of::<Option<Block<T>>>() + self.free.capacity() * 4
    }
}

impl<T> Index<u32> for Blocks<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: u32) -> &T {
        self.get(at).unwrap_or_else(|| panic!("position {at} has no value"))
    }
}

impl<T> IndexMut<u32> for Blocks<T> {
    #[inline]
    fn index_mut(&mut self, at: u32) -> &mut T {
        let block = self.blocks.get_mut(at as usize / BLOCK).and_then(Option::as_mut);
        let value = block.and_then(|block| block.values[at as usize % BLOCK].as_mut());
        value.unwrap_or_else(|| panic!("position {at} has no value"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_value_that_stays_holds_one_block() {
        let mut all = Blocks::default();
        for n in 0..100_000u64 {
            assert_eq!(u64::from(all.insert(n)), n);
        }
        let full = all.memory();
        for at in (0..100_000).filter(|at| *at != 70_000 && *at != 99_999) {
            assert_eq!(all.remove(at), Some(u64::from(at)));
            assert_eq!(all.remove(at), None);
        }
        all.tidy();
        assert_eq!((all.len(), all[70_000], all[99_999]), (2, 70_000, 99_999));
        assert_eq!(all.iter().copied().collect::<Vec<_>>(), [70_000, 99_999]);
        assert!(all.memory() < full / 50, "{} of {full} bytes", all.memory());
        let next: Vec<u32> = (0..2 * BLOCK as u64).map(|n| all.insert(n)).collect();
        let around = 70_000 / BLOCK as u32 * BLOCK as u32;
        assert_eq!((next[0], next[BLOCK - 2], next[BLOCK - 1]), (around, around + BLOCK as u32 - 1, 99_840));
        assert_eq!(next.last(), Some(&1), "then blocks that were freed, the first one first");
        assert_eq!((all.len(), all.get(2)), (2 + 2 * BLOCK, None));
    }
}

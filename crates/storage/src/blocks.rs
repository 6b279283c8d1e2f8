//! A slab of values addressed by position; positions are reused after removal. Values are stored in
//! blocks and an empty block takes no memory, so one surviving value does not pin the memory of the
//! many removed around it.

use std::ops::{Index, IndexMut};

/// The number of values in one block of the slab.
const BLOCK_LEN: usize = 256;

#[derive(Clone, Debug)]
struct Block<T> {
    values: Box<[Option<T>]>,
    used: usize,
}

/// A slab of values, addressed by position.
#[derive(Clone, Debug)]
pub(crate) struct Blocks<T> {
    blocks: Vec<Option<Block<T>>>,
    /// The free positions in the allocated blocks of the slab, as a stack: the next insert uses the
    /// last one.
    free: Vec<u32>,
    /// All blocks of the slab before this index are allocated.
    allocated_until: usize,
    len: usize,
}

impl<T> Default for Blocks<T> {
    fn default() -> Self {
        Self {
            blocks: Vec::new(),
            free: Vec::new(),
            allocated_until: 0,
            len: 0,
        }
    }
}

impl<T> Blocks<T> {
    /// Inserts a value into the slab and returns its position.
    pub(crate) fn insert(&mut self, value: T) -> u32 {
        self.insert_with(|_| value)
    }

    /// Inserts the value that `make_value` builds from its position, and returns that position.
    pub(crate) fn insert_with(&mut self, make_value: impl FnOnce(u32) -> T) -> u32 {
        let position = self.free.pop().unwrap_or_else(|| self.allocate_block());
        self.len += 1;
        if let Some(block) = &mut self.blocks[position as usize / BLOCK_LEN] {
            block.values[position as usize % BLOCK_LEN] = Some(make_value(position));
            block.used += 1;
        }
        position
    }

    /// Allocates the slab's first unallocated block and returns its first position. The following
    /// inserts use the block's other positions.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "2^32 values would not fit into memory"
    )]
    fn allocate_block(&mut self) -> u32 {
        let missing = self.blocks[self.allocated_until..]
            .iter()
            .position(Option::is_none);
        let number = missing.map_or(self.blocks.len(), |at| self.allocated_until + at);
        if number == self.blocks.len() {
            self.blocks.push(None);
        }

        self.allocated_until = number + 1;
        self.blocks[number] = Some(Block {
            values: (0..BLOCK_LEN).map(|_| None).collect(),
            used: 0,
        });
        let first = (number * BLOCK_LEN) as u32;
        self.free
            .extend((first + 1..first + BLOCK_LEN as u32).rev());
        first
    }

    /// Removes and returns the value at a position of the slab. Its memory is released by
    /// [`Self::free_empty_blocks`].
    pub(crate) fn remove(&mut self, position: u32) -> Option<T> {
        let block = self
            .blocks
            .get_mut(position as usize / BLOCK_LEN)?
            .as_mut()?;
        let value = block.values[position as usize % BLOCK_LEN].take()?;
        block.used -= 1;
        self.len -= 1;
        self.free.push(position);
        Some(value)
    }

    /// Frees empty blocks after removals. Later inserts fill the lowest positions first, so that
    /// more blocks become empty.
    pub(crate) fn free_empty_blocks(&mut self) {
        self.blocks
            .iter_mut()
            .filter(|block| block.as_ref().is_some_and(|b| b.used == 0))
            .for_each(|b| *b = None);
        let n_blocks = self
            .blocks
            .iter()
            .rposition(Option::is_some)
            .map_or(0, |last| last + 1);
        self.blocks.truncate(n_blocks);
        self.allocated_until = 0;

        let blocks = &self.blocks;
        self.free.retain(|at| {
            blocks
                .get(*at as usize / BLOCK_LEN)
                .is_some_and(Option::is_some)
        });
        self.free.sort_unstable_by(|a, b| b.cmp(a));
        self.free.shrink_to(self.free.len() * 2);
    }

    #[inline]
    pub(crate) fn get(&self, position: u32) -> Option<&T> {
        self.blocks
            .get(position as usize / BLOCK_LEN)?
            .as_ref()?
            .values[position as usize % BLOCK_LEN]
            .as_ref()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks
            .iter()
            .flatten()
            .flat_map(|block| &block.values)
            .flatten()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.blocks
            .iter_mut()
            .flatten()
            .flat_map(|block| &mut block.values)
            .flatten()
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory in use in bytes, excluding heap memory that the values own.
    pub(crate) fn memory_bytes(&self) -> usize {
        let block_bytes = self.blocks.iter().flatten().count() * BLOCK_LEN * size_of::<Option<T>>();
        block_bytes
            + self.blocks.capacity() * size_of::<Option<Block<T>>>()
            + self.free.capacity() * 4
    }
}

impl<T> Index<u32> for Blocks<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: u32) -> &T {
        self.get(at)
            .unwrap_or_else(|| panic!("position {at} has no value"))
    }
}

impl<T> IndexMut<u32> for Blocks<T> {
    #[inline]
    fn index_mut(&mut self, at: u32) -> &mut T {
        let block = self
            .blocks
            .get_mut(at as usize / BLOCK_LEN)
            .and_then(Option::as_mut);
        let value = block.and_then(|block| block.values[at as usize % BLOCK_LEN].as_mut());
        value.unwrap_or_else(|| panic!("position {at} has no value"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slab_frees_all_blocks_except_those_with_remaining_values() {
        let mut slab = Blocks::default();
        for n in 0..100_000u64 {
            assert_eq!(u64::from(slab.insert(n)), n);
        }
        let full_memory = slab.memory_bytes();

        for at in (0..100_000).filter(|at| *at != 70_000 && *at != 99_999) {
            assert_eq!(slab.remove(at), Some(u64::from(at)));
            assert_eq!(slab.remove(at), None);
        }
        slab.free_empty_blocks();
        assert_eq!(
            (slab.len(), slab[70_000], slab[99_999]),
            (2, 70_000, 99_999)
        );
        assert_eq!(slab.iter().copied().collect::<Vec<_>>(), [70_000, 99_999]);
        assert!(
            slab.memory_bytes() < full_memory / 50,
            "{} of {full_memory} bytes",
            slab.memory_bytes()
        );

        let next: Vec<u32> = (0..2 * BLOCK_LEN as u64).map(|n| slab.insert(n)).collect();
        let block_start = 70_000 / BLOCK_LEN as u32 * BLOCK_LEN as u32;
        assert_eq!(
            (next[0], next[BLOCK_LEN - 2], next[BLOCK_LEN - 1]),
            (block_start, block_start + BLOCK_LEN as u32 - 1, 99_840)
        );
        assert_eq!(
            next.last(),
            Some(&1),
            "freed blocks are reused afterwards, lowest first"
        );
        assert_eq!((slab.len(), slab.get(2)), (2 + 2 * BLOCK_LEN, None));
    }
}

//! A slab of values addressed by position; positions are reused after removal. Values are stored in
//! blocks and an empty block takes no memory, so one surviving value does not pin the memory of the
//! many removed around it.

use std::ops::{Index, IndexMut};

/// The number of values in one block of the slab.
const BLOCK_LEN: usize = 256;
/// The first block starts this short and doubles, because each tenant has slabs in every shard.
const INITIAL_LEN: usize = 8;

#[derive(Clone, Debug)]
struct Block<T> {
    values: Vec<Option<T>>,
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
        let position = self.free.pop().unwrap_or_else(|| self.allocate_positions());
        self.len += 1;
        if let Some(block) = &mut self.blocks[position as usize / BLOCK_LEN] {
            block.values[position as usize % BLOCK_LEN] = Some(make_value(position));
            block.used += 1;
        }
        position
    }

    /// Extends the first block, or else allocates the first unallocated one. Returns the first new
    /// position; the following inserts use the others.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "2^32 values would not fit into memory"
    )]
    fn allocate_positions(&mut self) -> u32 {
        let is_short = |block: &Block<T>| block.values.len() < BLOCK_LEN;
        let number = if matches!(self.blocks.first(), Some(Some(first)) if is_short(first)) {
            0
        } else {
            let unallocated = &self.blocks[self.allocated_until..];
            let skipped = unallocated.iter().take_while(|it| it.is_some()).count();
            self.allocated_until += skipped + 1;
            self.allocated_until - 1
        };
        if number == self.blocks.len() {
            self.blocks.push(None);
        }

        let empty = || Block {
            values: Vec::new(),
            used: 0,
        };
        let values = &mut self.blocks[number].get_or_insert_with(empty).values;
        let old_len = values.len();
        let len = match number {
            0 => (2 * old_len).max(INITIAL_LEN),
            _ => BLOCK_LEN,
        };
        values.resize_with(len, || None);
        let start = number * BLOCK_LEN;
        let (first, end) = ((start + old_len) as u32, (start + len) as u32);
        self.free.extend((first + 1..end).rev());
        first
    }

    /// Removes and returns the value at a position of the slab. Its memory is released by
    /// [`Self::free_empty_blocks`].
    pub(crate) fn remove(&mut self, position: u32) -> Option<T> {
        let block = self
            .blocks
            .get_mut(position as usize / BLOCK_LEN)?
            .as_mut()?;
        let value = block
            .values
            .get_mut(position as usize % BLOCK_LEN)?
            .take()?;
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
            .values
            .get(position as usize % BLOCK_LEN)?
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
        let positions: usize = self.blocks.iter().flatten().map(|it| it.values.len()).sum();
        positions * size_of::<Option<T>>()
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
    fn a_slab_with_few_values_is_small() {
        let mut slab = Blocks::default();
        (0..10u64).for_each(|value| _ = slab.insert(value));
        assert!(slab.memory_bytes() < 512 && slab.get(100).is_none());
    }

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

//! The forward index in memory: maps a series ordinal to the numbers of its label pairs. They are
//! stored as varints in blocks of 256 ordinals, about 15 + 4 bytes for a series with ten labels.

/// The number of series ordinals in one block of the forward index.
const BLOCK_LEN: usize = 256;
/// The byte offset that marks an unused series ordinal in a block of the forward index.
const ABSENT: u32 = u32::MAX;

#[derive(Clone, Debug)]
struct Block {
    offsets: [u32; BLOCK_LEN],
    bytes: Vec<u8>,
    n_live: usize,
    /// The number of removed series that still occupy space in `bytes`.
    n_removed: usize,
}

impl Block {
    /// Drops the bytes of removed series. Ordinals are reused, so under churn one long-lived series
    /// would otherwise make the block grow forever.
    fn drop_removed_series(&mut self) {
        let old = std::mem::take(&mut self.bytes);
        for offset in self.offsets.iter_mut().filter(|offset| **offset != ABSENT) {
            let series = &old[*offset as usize..];
            let mut rest = series;
            for _ in 0..take_varint(&mut rest).unwrap_or(0) {
                take_varint(&mut rest);
            }
            *offset = self.bytes.len() as u32;
            self.bytes
                .extend_from_slice(&series[..series.len() - rest.len()]);
        }
        self.n_removed = 0;
    }
}

/// Maps each series to its label pairs.
#[derive(Clone, Debug, Default)]
pub(super) struct ForwardIndex {
    blocks: Vec<Option<Box<Block>>>,
}

fn forward_index_position_of_series(ordinal: u32) -> (usize, usize) {
    (ordinal as usize / BLOCK_LEN, ordinal as usize % BLOCK_LEN)
}

impl ForwardIndex {
    /// Stores the label pair numbers of the new series `ordinal`.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "256 series' pairs are far below 4 GiB; low bits are wanted"
    )]
    pub(super) fn insert(&mut self, ordinal: u32, pairs: &[u32]) {
        let (block, offset) = forward_index_position_of_series(ordinal);
        if self.blocks.len() <= block {
            self.blocks.resize_with(block + 1, || None);
        }
        let block = self.blocks[block].get_or_insert_with(|| {
            Box::new(Block {
                offsets: [ABSENT; BLOCK_LEN],
                bytes: Vec::new(),
                n_live: 0,
                n_removed: 0,
            })
        });

        block.offsets[offset] = block.bytes.len() as u32;
        for mut number in std::iter::once(pairs.len() as u32).chain(pairs.iter().copied()) {
            while number >= 0x80 {
                block.bytes.push(number as u8 | 0x80);
                number >>= 7;
            }
            block.bytes.push(number as u8);
        }

        block.n_live += 1;
        if block.n_live == BLOCK_LEN {
            block.bytes.shrink_to_fit();
        }
    }

    /// Removes the label pairs of series `ordinal`.
    pub(super) fn remove(&mut self, ordinal: u32) {
        let (block_index, offset) = forward_index_position_of_series(ordinal);
        let Some(slot) = self.blocks.get_mut(block_index) else {
            return;
        };
        let Some(block) = slot else { return };
        if block.offsets[offset] != ABSENT {
            block.offsets[offset] = ABSENT;
            block.n_live -= 1;
            block.n_removed += 1;
            if block.n_live == 0 {
                *slot = None;
            } else if block.n_removed >= BLOCK_LEN {
                block.drop_removed_series();
            }
        }
    }

    /// Returns the label pair numbers of series `ordinal`, ordered by label name. The iterator is
    /// empty if the series is absent.
    #[inline]
    pub(super) fn label_pair_numbers(&self, ordinal: u32) -> impl Iterator<Item = u32> + '_ {
        let (block, offset) = forward_index_position_of_series(ordinal);
        let block = self.blocks.get(block).and_then(Option::as_deref);
        let mut rest = block.map_or(&[][..], |b| {
            b.bytes.get(b.offsets[offset] as usize..).unwrap_or(&[])
        });
        let mut remaining = take_varint(&mut rest).unwrap_or(0);
        std::iter::from_fn(move || {
            remaining = remaining.checked_sub(1)?;
            take_varint(&mut rest)
        })
    }

    /// Returns the approximate heap memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let blocks = self
            .blocks
            .iter()
            .flatten()
            .map(|b| size_of::<Block>() + b.bytes.capacity());
        self.blocks.capacity() * size_of::<usize>() + blocks.sum::<usize>()
    }
}

#[inline]
fn take_varint(rest: &mut &[u8]) -> Option<u32> {
    let mut number = 0;
    for shift in [0, 7, 14, 21, 28] {
        let (byte, tail) = rest.split_first()?;
        *rest = tail;
        number |= u32::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
    }
    Some(number)
}

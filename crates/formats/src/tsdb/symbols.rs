//! The symbol table of an index. It can have gigabytes, so only the offset of each group of symbols is kept, and a bounded
//! cache of groups.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::file::{ReadAt, ReadBuffer};
use super::{BlockError, corrupt};

/// Symbols of a group.
const GROUP: u64 = 32;
/// What a cached group takes beside its bytes.
const GROUP_OVERHEAD: usize = 256;

#[derive(Debug)]
pub(super) struct Symbols {
    count: u64,
    /// Where each group begins, and where the last one ends.
    offsets: Vec<u64>,
    buffer: ReadBuffer,
    cache: HashMap<usize, Group>,
    cached_bytes: usize,
    cache_limit: usize,
}

/// Symbols as in the file, each after its length.
#[derive(Debug)]
struct Group {
    bytes: Vec<u8>,
    /// Where each begins, and where the last one ends.
    offsets: Vec<u32>,
}

impl Symbols {
    /// Checks the table at `start`, reading it once through `scan`.
    pub(super) fn open(file: &impl ReadAt, scan: &mut ReadBuffer, start: u64) -> Result<Self, BlockError> {
        let number = |bytes: &[u8]| bytes.iter().fold(0u64, |sum, byte| sum << 8 | u64::from(*byte));
        let header = scan.get(file, start, 8)?;
        let (end, count) = (start + 4 + number(&header[..4]), number(&header[4..]));
        let mut checksum = crc32c::crc32c(&header[4..]);
        let (mut at, mut offsets) = (start + 8, Vec::new());
        for symbol in 0..count {
            if symbol % GROUP == 0 {
                offsets.push(at);
            }
            let (length, text) = scan.varint(file, at)?;
            let next = text.saturating_add(length);
            if next > end {
                return Err(corrupt(at)("a symbol ends after the symbol table"));
            }
            checksum = crc32c::crc32c_append(checksum, scan.get(file, at, next - at)?);
            at = next;
        }
        if at != end || scan.get(file, end, 4)? != checksum.to_be_bytes() {
            return Err(corrupt(start)("checksum mismatch in the symbol table"));
        }
        offsets.push(end);
        let buffer = ReadBuffer::new(scan.size, 0);
        Ok(Self { count, offsets, buffer, cache: HashMap::new(), cached_bytes: 0, cache_limit: 0 })
    }

    /// Empties the cache, which may then take `bytes`.
    pub(super) fn reset_cache(&mut self, bytes: usize) {
        (self.cache, self.cached_bytes, self.cache_limit) = (HashMap::new(), 0, bytes);
    }

    /// Symbol `number` after its length, which is how a label set holds it too; `None` if there is no such symbol.
    pub(super) fn get(&mut self, file: &impl ReadAt, number: u64) -> Result<Option<&[u8]>, BlockError> {
        if number >= self.count {
            return Ok(None);
        }
        if self.cached_bytes > self.cache_limit {
            self.cache.clear();
            self.cached_bytes = 0;
        }
        let (which, within) = ((number / GROUP) as usize, (number % GROUP) as usize);
        let group = match self.cache.entry(which) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => {
                let (start, end) = (self.offsets[which], self.offsets[which + 1]);
                let group = Group::of(self.buffer.get(file, start, end - start)?);
                self.cached_bytes += group.bytes.len() + GROUP_OVERHEAD;
                vacant.insert(group)
            }
        };
        let bounds = group.offsets.get(within..within + 2);
        Ok(bounds.and_then(|bounds| group.bytes.get(bounds[0] as usize..bounds[1] as usize)))
    }
}

impl Group {
    fn of(bytes: &[u8]) -> Self {
        let (mut at, mut offsets) = (0usize, vec![0]);
        while let Some(Ok((length, header))) = bytes.get(at..).map(model::varint::read) {
            at = (at + header).saturating_add(length as usize);
            offsets.push(at as u32);
        }
        Self { bytes: bytes.to_vec(), offsets }
    }
}

//! The symbol table of an index. It can be gigabytes in size, so only the offset of each group of
//! symbols and a bounded cache of groups are kept in memory.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::file::{ReadAt, ReadBuffer};
use super::{BlockError, corruption_error_at};

/// The number of consecutive symbols that are read and cached together as a group.
const GROUP_SIZE: u64 = 32;
/// The memory overhead of a cached group in bytes.
const GROUP_OVERHEAD: usize = 256;

#[derive(Debug)]
pub(super) struct Symbols {
    count: u64,
    /// The file offset of each group, followed by the end offset of the last group.
    offsets: Vec<u64>,
    buffer: ReadBuffer,
    cache: HashMap<usize, Group>,
    cached_bytes: usize,
    cache_limit: usize,
}

/// A group of length-prefixed symbols, as stored in the file.
#[derive(Debug)]
struct Group {
    bytes: Vec<u8>,
    /// The offset of each symbol in `bytes`, followed by the end offset of the last symbol.
    offsets: Vec<u32>,
}

impl Symbols {
    /// Opens the symbol table at offset `start` and verifies its checksum, reading it once through
    /// `scan`.
    pub(super) fn open(
        file: &impl ReadAt,
        scan: &mut ReadBuffer,
        start: u64,
    ) -> Result<Self, BlockError> {
        let big_endian = |bytes: &[u8]| {
            bytes
                .iter()
                .fold(0u64, |sum, byte| sum << 8 | u64::from(*byte))
        };
        let header = scan.read_bytes_at(file, start, 8)?;
        let end = start + 4 + big_endian(&header[..4]);
        let count = big_endian(&header[4..]);
        let mut checksum = crc32c::crc32c(&header[4..]);

        let mut offset = start + 8;
        let mut offsets = Vec::new();
        for symbol in 0..count {
            if symbol % GROUP_SIZE == 0 {
                offsets.push(offset);
            }
            let (length, text_offset) = scan.read_varint(file, offset)?;
            let next = text_offset.saturating_add(length);
            if next > end {
                return Err(corruption_error_at(offset)(
                    "a symbol ends after the symbol table",
                ));
            }
            checksum =
                crc32c::crc32c_append(checksum, scan.read_bytes_at(file, offset, next - offset)?);
            offset = next;
        }

        if offset != end || scan.read_bytes_at(file, end, 4)? != checksum.to_be_bytes() {
            return Err(corruption_error_at(start)(
                "checksum mismatch in the symbol table",
            ));
        }
        offsets.push(end);
        let buffer = ReadBuffer::new(scan.file_size, 0);
        Ok(Self {
            count,
            offsets,
            buffer,
            cache: HashMap::new(),
            cached_bytes: 0,
            cache_limit: 0,
        })
    }

    /// Empties the symbol cache and sets its size limit to `bytes`.
    pub(super) fn reset_cache(&mut self, bytes: usize) {
        (self.cache, self.cached_bytes, self.cache_limit) = (HashMap::new(), 0, bytes);
    }

    /// Returns symbol `index` with its length prefix, which matches the encoding in a label set.
    /// Returns `None` if there is no such symbol.
    pub(super) fn get_symbol(
        &mut self,
        file: &impl ReadAt,
        index: u64,
    ) -> Result<Option<&[u8]>, BlockError> {
        if index >= self.count {
            return Ok(None);
        }
        if self.cached_bytes > self.cache_limit {
            self.cache.clear();
            self.cached_bytes = 0;
        }

        let group_index = (index / GROUP_SIZE) as usize;
        let index_in_group = (index % GROUP_SIZE) as usize;
        let group = match self.cache.entry(group_index) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(vacant) => {
                let start = self.offsets[group_index];
                let end = self.offsets[group_index + 1];
                let group =
                    Group::from_bytes(self.buffer.read_bytes_at(file, start, end - start)?);
                self.cached_bytes += group.bytes.len() + GROUP_OVERHEAD;
                vacant.insert(group)
            }
        };

        let bounds = group.offsets.get(index_in_group..index_in_group + 2);
        Ok(bounds.and_then(|bounds| group.bytes.get(bounds[0] as usize..bounds[1] as usize)))
    }
}

impl Group {
    fn from_bytes(bytes: &[u8]) -> Self {
        let mut offset = 0usize;
        let mut offsets = vec![0];
        while let Some(Ok((length, header))) = bytes.get(offset..).map(model::varint::read_varint) {
            offset = (offset + header).saturating_add(length as usize);
            offsets.push(offset as u32);
        }
        Self {
            bytes: bytes.to_vec(),
            offsets,
        }
    }
}

//! Reads the records of a file by offset, and the numbers in a record.

use std::io;
use std::os::unix::fs::FileExt as _;

use model::varint;

use super::{BlockError, Problem, corrupt};

/// The longest series entry, symbol or chunk. Real ones are thousands of times shorter; a corrupt length must not be allocated.
const MAX_RECORD: u64 = 64 << 20;

/// The longest varint.
pub(super) const VARINT_BYTES: u64 = 10;

/// Bytes that can be read at any offset.
pub trait ReadAt {
    /// How many there are.
    fn size(&self) -> io::Result<u64>;

    /// Fills `into` with those at `offset`.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;
}

impl ReadAt for std::fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(into, offset)
    }
}

impl ReadAt for &[u8] {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let found = self.get(offset as usize..).and_then(|rest| rest.get(..into.len()));
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// The part of a file that was read last.
#[derive(Debug)]
pub(super) struct ReadBuffer {
    /// Of the file.
    pub(super) size: u64,
    /// The least that one read takes.
    ahead: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl ReadBuffer {
    pub(super) fn new(size: u64, ahead: u64) -> Self {
        Self { size, ahead, offset: 0, bytes: Vec::new() }
    }

    /// `length` bytes at `offset`.
    pub(super) fn get(&mut self, file: &impl ReadAt, offset: u64, length: u64) -> Result<&[u8], BlockError> {
        if offset > self.size || length > self.size - offset {
            return Err(corrupt(offset)("the file ends too early"));
        }
        if length > MAX_RECORD {
            return Err(corrupt(offset)("a record is too long"));
        }
        if offset < self.offset || offset + length > self.offset + self.bytes.len() as u64 {
            self.offset = offset;
            self.bytes.resize(length.max(self.ahead).min(self.size - offset) as usize, 0);
            file.read_at(offset, &mut self.bytes).inspect_err(|_| self.bytes.clear())?;
        }
        Ok(&self.bytes[(offset - self.offset) as usize..][..length as usize])
    }

    /// The varint at `offset`, and the offset after it.
    pub(super) fn varint(&mut self, file: &impl ReadAt, offset: u64) -> Result<(u64, u64), BlockError> {
        let most = self.size.saturating_sub(offset).clamp(1, VARINT_BYTES);
        let read = varint::read(self.get(file, offset, most)?);
        let (value, length) = read.map_err(|_| corrupt(offset)("invalid length"))?;
        Ok((value, offset + length as u64))
    }

    /// `length` bytes at `offset`, which their checksum follows.
    pub(super) fn checked(
        &mut self,
        file: &impl ReadAt,
        offset: u64,
        length: u64,
    ) -> Result<&[u8], BlockError> {
        let (body, checksum) = self.get(file, offset, length.saturating_add(4))?.split_at(length as usize);
        if crc32c::crc32c(body).to_be_bytes() != checksum {
            return Err(corrupt(offset)("checksum mismatch"));
        }
        Ok(body)
    }

    /// Checks the magic number at the start of the file, and returns the version that follows it.
    pub(super) fn version(&mut self, file: &impl ReadAt, magic: u32) -> Result<u8, BlockError> {
        let header = self.get(file, 0, 5)?;
        if header[..4] != magic.to_be_bytes() {
            return Err(corrupt(0)("wrong magic number"));
        }
        Ok(header[4])
    }
}

/// The unread rest of a record.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl Fields<'_> {
    pub(super) fn unsigned(&mut self) -> Result<u64, Problem> {
        let (value, length) = varint::read(self.0).map_err(|_| "a record ends too early")?;
        self.0 = &self.0[length..];
        Ok(value)
    }

    pub(super) fn signed(&mut self) -> Result<i64, Problem> {
        self.unsigned().map(varint::unzigzag)
    }
}

//! Reads checksummed records from a TSDB block file by offset, and decodes the varints in a record.

use std::io;
use std::os::unix::fs::FileExt as _;

use model::varint;

use super::{BlockError, Problem, corruption_error_at};

/// The maximum size of a series entry, symbol or chunk, which prevents allocating a corrupt length.
/// Real records are thousands of times smaller.
const MAX_RECORD_BYTES: u64 = 64 << 20;

/// The maximum length of a varint in bytes.
pub(super) const VARINT_BYTES: u64 = 10;

/// A source of bytes that can be read at any offset, such as a file or a slice.
pub trait ReadAt {
    /// Returns the total size of the file or slice in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `into` with the bytes at `offset`.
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
        let found = self
            .get(offset as usize..)
            .and_then(|rest| rest.get(..into.len()));
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// A read-ahead buffer that caches the most recently read part of a file.
#[derive(Debug)]
pub(super) struct ReadBuffer {
    /// The size of the file in bytes.
    pub(super) file_size: u64,
    /// The minimum number of bytes that each read from the file fetches.
    read_ahead: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl ReadBuffer {
    pub(super) fn new(file_size: u64, read_ahead: u64) -> Self {
        Self {
            file_size,
            read_ahead,
            offset: 0,
            bytes: Vec::new(),
        }
    }

    /// Returns `length` bytes at `offset`, reading from `file` unless they are buffered.
    pub(super) fn read_bytes_at(
        &mut self,
        file: &impl ReadAt,
        offset: u64,
        length: u64,
    ) -> Result<&[u8], BlockError> {
        if offset > self.file_size || length > self.file_size - offset {
            return Err(corruption_error_at(offset)("the file ends too early"));
        }
        if length > MAX_RECORD_BYTES {
            return Err(corruption_error_at(offset)("a record is too long"));
        }

        if offset < self.offset || offset + length > self.offset + self.bytes.len() as u64 {
            self.offset = offset;
            self.bytes.resize(
                length.max(self.read_ahead).min(self.file_size - offset) as usize,
                0,
            );
            file.read_at(offset, &mut self.bytes)
                .inspect_err(|_| self.bytes.clear())?;
        }
        Ok(&self.bytes[(offset - self.offset) as usize..][..length as usize])
    }

    /// Reads the varint at `offset`, and returns it with the offset after it.
    pub(super) fn read_varint(
        &mut self,
        file: &impl ReadAt,
        offset: u64,
    ) -> Result<(u64, u64), BlockError> {
        let max_length = self.file_size.saturating_sub(offset).clamp(1, VARINT_BYTES);
        let read = varint::read_varint(self.read_bytes_at(file, offset, max_length)?);
        let (value, length) = read.map_err(|_| corruption_error_at(offset)("invalid length"))?;
        Ok((value, offset + length as u64))
    }

    /// Reads `length` bytes at `offset` and verifies the checksum that follows them.
    pub(super) fn read_checksummed_record(
        &mut self,
        file: &impl ReadAt,
        offset: u64,
        length: u64,
    ) -> Result<&[u8], BlockError> {
        let (body, checksum) = self
            .read_bytes_at(file, offset, length.saturating_add(4))?
            .split_at(length as usize);
        if crc32c::crc32c(body).to_be_bytes() != checksum {
            return Err(corruption_error_at(offset)("checksum mismatch"));
        }
        Ok(body)
    }

    /// Checks the magic number at the start of the file, and returns the version that follows it.
    pub(super) fn read_version(
        &mut self,
        file: &impl ReadAt,
        magic: u32,
    ) -> Result<u8, BlockError> {
        let header = self.read_bytes_at(file, 0, 5)?;
        if header[..4] != magic.to_be_bytes() {
            return Err(corruption_error_at(0)("wrong magic number"));
        }
        Ok(header[4])
    }
}

/// The bytes of a TSDB record that have not been decoded yet.
pub(super) struct RecordReader<'a>(pub(super) &'a [u8]);

impl RecordReader<'_> {
    pub(super) fn read_uvarint(&mut self) -> Result<u64, Problem> {
        let (value, length) = varint::read_varint(self.0).map_err(|_| "a record ends too early")?;
        self.0 = &self.0[length..];
        Ok(value)
    }

    pub(super) fn read_varint(&mut self) -> Result<i64, Problem> {
        self.read_uvarint().map(varint::unzigzag)
    }
}

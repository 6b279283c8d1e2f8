//! The kinds of pieces in a transfer.

use model::LogIndex;
use xxhash_rust::xxh3::xxh3_128;

use super::{BEGIN, END, FILE, FILES, PIECE_BYTES, RECORDS, SAME, Subject, VERSION};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, open_record};
use crate::day_file::FileId;

/// A piece whose checksum was verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    /// Precedes the records, with the mark at which they were read.
    Begin(Subject, LogIndex, &'a [u8]),
    /// Records of the database, by the hash of the piece.
    Records(u128),
    /// A placeholder for the records with this hash, which the receiver already has.
    Same(u128),
    /// Bytes of a day file at an offset.
    File(FileId, u64, &'a [u8]),
    /// The day files that belong to the state, sent or not.
    Files(Vec<FileId>),
    /// The end, with the number of pieces with records.
    End(u64),
}

impl<'a> Piece<'a> {
    /// Decodes a piece. Fails if it is corrupt or of an unknown kind.
    pub fn decode(piece: &'a [u8]) -> Result<Self, StorageError> {
        Self::read(piece)
            .map_err(|error| StorageError::corrupt("a state chunk from another node", error.to_string()))
    }

    fn read(piece: &'a [u8]) -> Result<Self, DecodeError> {
        let body = open_record(VERSION, piece)?;
        let mut reader = Reader::new(body);
        Ok(match reader.read_u8()? {
            BEGIN => {
                let subject = Subject::from_number(reader.read_varint()?)
                    .ok_or_else(|| reader.invalid_field("subject"))?;
                Self::Begin(subject, LogIndex(reader.read_varint()?), reader.read_bytes()?)
            }
            RECORDS => Self::Records(xxh3_128(body)),
            SAME => Self::Same(reader.read_u128()?),
            FILE => Self::File(FileId::read(&mut reader)?, reader.read_varint()?, reader.remaining_bytes()),
            FILES => Self::Files(
                (0..reader.read_count(17)?).map(|_| FileId::read(&mut reader)).collect::<Result<_, _>>()?,
            ),
            END => Self::End(reader.read_varint()?),
            _ => return Err(reader.invalid_field("kind")),
        })
    }
}

/// Returns the hash that a receiver lists as known if it has only the first `bytes` of the day file
/// with this `hash`.
pub fn partial_file_hash(hash: u128, bytes: u64) -> u128 {
    hash.wrapping_add(1 + u128::from(bytes / PIECE_BYTES as u64))
}

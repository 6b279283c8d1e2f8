//! The kinds of pieces (messages) that make up a snapshot transfer.

use model::LogIndex;
use xxhash_rust::xxh3::xxh3_128;

use super::{BEGIN, END, FILE, FILES, PIECE_BYTES, RECORDS, SAME, Subject, VERSION};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, decode_checksummed_record};
use crate::day_file::FileId;

/// A decoded piece of a snapshot transfer, whose checksum was verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    /// The first message before a snapshot's database records. Holds the Raft group, and the log
    /// index and Raft state at which the records were read.
    Begin(Subject, LogIndex, &'a [u8]),
    /// A snapshot message with database records, identified by its hash.
    Records(u128),
    /// Sent instead of a snapshot message with database records if the receiver already has them.
    /// Holds their hash.
    Same(u128),
    /// A range of a day file: the file's id, the offset and the bytes.
    File(FileId, u64, &'a [u8]),
    /// The list of all day files in the snapshot, including those that were not sent because the
    /// receiver has them.
    Files(Vec<FileId>),
    /// Ends the snapshot transfer, and gives the number of messages with database records so that
    /// missing ones are detected.
    End(u64),
}

impl<'a> Piece<'a> {
    /// Decodes a message of a snapshot transfer. Fails if it is corrupt or of an unknown kind.
    pub fn decode(piece: &'a [u8]) -> Result<Self, StorageError> {
        Self::verify_checksum_and_parse(piece).map_err(|error| {
            StorageError::corrupt("a state chunk from another node", error.to_string())
        })
    }

    fn verify_checksum_and_parse(piece: &'a [u8]) -> Result<Self, DecodeError> {
        let body = decode_checksummed_record(VERSION, piece)?;
        let mut reader = Reader::new(body);
        Ok(match reader.read_u8()? {
            BEGIN => {
                let subject = Subject::from_raft_group_number(reader.read_varint()?)
                    .ok_or_else(|| reader.invalid_field("subject"))?;
                Self::Begin(
                    subject,
                    LogIndex(reader.read_varint()?),
                    reader.read_bytes()?,
                )
            }
            RECORDS => Self::Records(xxh3_128(body)),
            SAME => Self::Same(reader.read_u128()?),
            FILE => Self::File(
                FileId::decode_from(&mut reader)?,
                reader.read_varint()?,
                reader.remaining_bytes(),
            ),
            FILES => Self::Files(
                (0..reader.read_count(17)?)
                    .map(|_| FileId::decode_from(&mut reader))
                    .collect::<Result<_, _>>()?,
            ),
            END => Self::End(reader.read_varint()?),
            _ => return Err(reader.invalid_field("kind")),
        })
    }
}

/// Returns the hash by which a receiver reports to the sender that it has only the first `bytes` of
/// the day file with this `hash`, so that the transfer can resume there.
pub fn partially_received_file_hash(hash: u128, bytes: u64) -> u128 {
    hash.wrapping_add(1 + u128::from(bytes / PIECE_BYTES as u64))
}

//! The WAL's encoding: segment header, record header, body framing and the table of groups.
//!
//! This module only encodes and verifies; `scan.rs` interprets the records. All numbers are
//! little-endian. `FORMAT.md` specifies the same bytes, and a test in `log_test.rs` decodes its
//! examples.

use model::seam::MAX_ENTRY_BYTES;

use super::{GroupId, LogId, Vote};

/// The size of a segment header in bytes.
pub(crate) const SEGMENT_HEADER_LEN: usize = 32;
/// The size of a record header in bytes.
pub(crate) const RECORD_HEADER_LEN: usize = 72;
/// The magic bytes at the start of a WAL segment.
pub(crate) const SEGMENT_MAGIC: [u8; 8] = *b"ISOBLOG\n";
/// The format version of all data in a segment.
pub(crate) const VERSION: u8 = 1;
/// The magic bytes at the start of a record header.
const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"iREC");
/// The last bytes of a record header. They are never zero, so that a torn header is detected.
const HEADER_END: u32 = u32::from_le_bytes(*b"rEND");
/// The last byte of a record with a body. It is never zero, so that a torn body is detected.
pub(crate) const BODY_END: u8 = 0xb5;
/// The maximum body length that a header may claim, checked before the body is read. Proposed
/// entries are at most a quarter of this, but logs written before that limit existed may hold
/// larger ones.
pub(crate) const MAX_BODY_LEN: u32 = 4 * MAX_ENTRY_BYTES as u32;
/// The Raft group id of WAL records that belong to no group, and the `prev_group` of the first
/// record of a WAL.
pub(crate) const NO_GROUP: GroupId = GroupId(u64::MAX);

/// The type of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// A log entry of a group. The body is opaque to the WAL.
    Entry = 1,
    /// A group's vote in `term`. `index` is the replica voted for, and `tag` is 1 if the vote is
    /// committed.
    Vote = 2,
    /// A truncation: the group's entries at and after `index` are dropped. `term` is the term of
    /// the last remaining entry, and `tag` is 1 if none remains.
    Truncate = 3,
    /// A purge: the group's entries up to and including (`term`, `index`) are no longer needed.
    Purge = 4,
    /// The commit index: the group's entries up to and including (`term`, `index`) are known to be
    /// committed.
    Committed = 5,
    /// The removal of a group that has left this node permanently.
    Forget = 6,
    /// A WAL record whose body holds the states of all Raft groups as of this position in the WAL.
    Table = 7,
    /// The end of a segment: the WAL continues in segment number `index`.
    Roll = 8,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Entry,
            2 => Self::Vote,
            3 => Self::Truncate,
            4 => Self::Purge,
            5 => Self::Committed,
            6 => Self::Forget,
            7 => Self::Table,
            8 => Self::Roll,
            _ => return None,
        })
    }
}

/// The fixed-size header of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) kind: Kind,
    /// A byte whose meaning depends on the kind of WAL record: for a Raft log entry, a type tag
    /// chosen by the caller; for a vote, 1 if it is committed.
    pub(crate) tag: u8,
    /// The length of the record's body in bytes.
    pub(crate) body_len: u32,
    /// The CRC-32C checksum of the record's body.
    pub(crate) body_crc: u32,
    /// The sequence number of this record in the whole log, starting at 1 and without gaps.
    pub(crate) lsn: u64,
    /// The sequence number (`lsn`) of the first WAL record that was written and fsynced together
    /// with this one. All records before that one must have been fsynced earlier.
    pub(crate) batch: u64,
    pub(crate) group: GroupId,
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The Raft group of the previous WAL record, which identifies the affected group if that
    /// record's header is corrupt.
    pub(crate) prev_group: GroupId,
}

/// Returns the size of a record with a body of `body_len` bytes. The body is padded to a multiple
/// of 8, and its last byte is an end mark.
pub(crate) fn wal_record_size_on_disk(body_len: u32) -> u64 {
    if body_len == 0 {
        RECORD_HEADER_LEN as u64
    } else {
        RECORD_HEADER_LEN as u64 + (u64::from(body_len) + 8) / 8 * 8
    }
}

fn read_u32_at(bytes: &[u8], offset: usize) -> u32 {
    bytes
        .get(offset..offset + 4)
        .and_then(|b| b.try_into().ok())
        .map_or(0, u32::from_le_bytes)
}

fn read_u64_at(bytes: &[u8], offset: usize) -> u64 {
    bytes
        .get(offset..offset + 8)
        .and_then(|b| b.try_into().ok())
        .map_or(0, u64::from_le_bytes)
}

impl RecordHeader {
    /// Appends the record made of this header and `body` to `out`. Length and checksum are taken
    /// from `body`.
    pub(crate) fn encode(&self, body: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&RECORD_MAGIC.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&(body.len() as u32).to_le_bytes());
        let body_crc = if body.is_empty() {
            0
        } else {
            crc32c::crc32c(body)
        };
        out.extend_from_slice(&body_crc.to_le_bytes());
        out.extend_from_slice(&[self.kind as u8, self.tag, 0, 0]);
        for number in [
            self.lsn,
            self.batch,
            self.group.0,
            self.index,
            self.term,
            self.prev_group.0,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&HEADER_END.to_le_bytes());

        debug_assert_eq!(out.len() - start, RECORD_HEADER_LEN, "layout of the header");
        let crc = crc32c::crc32c(&out[start + 8..]);
        out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());

        if !body.is_empty() {
            out.extend_from_slice(body);
            let end = start + wal_record_size_on_disk(body.len() as u32) as usize;
            out.resize(end - 1, 0);
            out.push(BODY_END);
        }
    }

    /// Decodes the header at the start of `bytes`. Returns `None` unless it is complete and its
    /// checksum matches.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..RECORD_HEADER_LEN)?;
        if read_u32_at(bytes, 0) != RECORD_MAGIC || read_u32_at(bytes, 68) != HEADER_END {
            return None;
        }
        if crc32c::crc32c(&bytes[8..]) != read_u32_at(bytes, 4) {
            return None;
        }

        let header = Self {
            kind: Kind::from_byte(bytes[16])?,
            tag: bytes[17],
            body_len: read_u32_at(bytes, 8),
            body_crc: read_u32_at(bytes, 12),
            lsn: read_u64_at(bytes, 20),
            batch: read_u64_at(bytes, 28),
            group: GroupId(read_u64_at(bytes, 36)),
            index: read_u64_at(bytes, 44),
            term: read_u64_at(bytes, 52),
            prev_group: GroupId(read_u64_at(bytes, 60)),
        };
        (header.body_len <= MAX_BODY_LEN).then_some(header)
    }

    /// Decodes the header at the start of `bytes` after correcting one flipped bit. Returns `None`
    /// if no single bit makes the checksum match.
    pub(crate) fn decode_with_bit_repair(bytes: &[u8]) -> Option<Self> {
        let mut copy: [u8; RECORD_HEADER_LEN] = bytes.get(..RECORD_HEADER_LEN)?.try_into().ok()?;
        for bit in 0..RECORD_HEADER_LEN * 8 {
            copy[bit / 8] ^= 1 << (bit % 8);
            if let Some(header) = Self::decode(&copy) {
                return Some(header);
            }
            copy[bit / 8] ^= 1 << (bit % 8);
        }
        None
    }

    /// Returns the body of `record`, which starts with this header, if it is complete and its
    /// checksum matches.
    pub(crate) fn record_body_if_checksum_matches<'a>(&self, record: &'a [u8]) -> Option<&'a [u8]> {
        if self.body_len == 0 {
            return Some(&[]);
        }
        let end = wal_record_size_on_disk(self.body_len) as usize;
        let body = record.get(RECORD_HEADER_LEN..RECORD_HEADER_LEN + self.body_len as usize)?;
        (*record.get(end - 1)? == BODY_END && crc32c::crc32c(body) == self.body_crc).then_some(body)
    }
}

/// Returns the offset of the next record magic number at or after `from`, which must be a multiple
/// of 8.
pub(crate) fn find_next_wal_record_magic_number(bytes: &[u8], from: usize) -> Option<usize> {
    let magic = RECORD_MAGIC.to_le_bytes();
    let mut offset = from;
    while offset + RECORD_HEADER_LEN <= bytes.len() {
        if bytes[offset..offset + 4] == magic {
            return Some(offset);
        }
        offset += 8;
    }
    None
}

/// Encodes the header of segment number `seq`, whose first record has number `first_lsn`.
pub(crate) fn encode_wal_segment_header(seq: u64, first_lsn: u64) -> [u8; SEGMENT_HEADER_LEN] {
    let mut out = [0; SEGMENT_HEADER_LEN];
    out[..8].copy_from_slice(&SEGMENT_MAGIC);
    out[8] = VERSION;
    out[12..20].copy_from_slice(&seq.to_le_bytes());
    out[20..28].copy_from_slice(&first_lsn.to_le_bytes());
    let crc = crc32c::crc32c(&out[..28]);
    out[28..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// The result of decoding the first bytes of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeader {
    /// The header of a WAL segment whose format this binary can read.
    Valid {
        /// The sequence number of the segment, as in its file name.
        seq: u64,
        /// The sequence number of the segment's first record.
        first_lsn: u64,
    },
    /// The segment was written by a newer binary, with this format version.
    Newer(u8),
    /// The segment header is all zeros or incomplete: the file was created but never written.
    Empty,
    /// The segment header has a wrong magic number or checksum, and is not all zeros.
    Corrupt,
}

/// Decodes a segment's header.
pub(crate) fn decode_wal_segment_header(bytes: &[u8]) -> SegmentHeader {
    let Some(bytes) = bytes.get(..SEGMENT_HEADER_LEN) else {
        return SegmentHeader::Empty;
    };
    if bytes.iter().all(|&b| b == 0) {
        return SegmentHeader::Empty;
    }
    if bytes[..8] != SEGMENT_MAGIC || crc32c::crc32c(&bytes[..28]) != read_u32_at(bytes, 28) {
        return SegmentHeader::Corrupt;
    }
    if bytes[8] != VERSION {
        return SegmentHeader::Newer(bytes[8]);
    }
    SegmentHeader::Valid {
        seq: read_u64_at(bytes, 12),
        first_lsn: read_u64_at(bytes, 20),
    }
}

/// One row of the group table: the state of a Raft group besides its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableRow {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

/// The size in bytes of one row of the encoded group table.
const TABLE_ROW_LEN: usize = 80;

/// Encodes the group table, which has the state of each Raft group, as the body of a record.
pub(crate) fn encode_raft_group_states(rows: &[(GroupId, TableRow)]) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + rows.len() * TABLE_ROW_LEN);
    out.extend_from_slice(&(rows.len() as u64).to_le_bytes());
    for (group, row) in rows {
        out.extend_from_slice(&group.0.to_le_bytes());
        let vote = row.vote.unwrap_or_default();
        let present = u8::from(row.vote.is_some())
            | u8::from(row.purged.is_some()) << 1
            | u8::from(row.committed.is_some()) << 2
            | u8::from(row.last.is_some()) << 3
            | u8::from(vote.committed) << 4;
        out.extend_from_slice(&[present, 0, 0, 0, 0, 0, 0, 0]);
        out.extend_from_slice(&vote.term.to_le_bytes());
        out.extend_from_slice(&vote.voted_for.to_le_bytes());
        for id in [row.purged, row.committed, row.last] {
            let id = id.unwrap_or_default();
            out.extend_from_slice(&id.term.to_le_bytes());
            out.extend_from_slice(&id.index.to_le_bytes());
        }
    }
    out
}

/// Decodes the group table from the body of a record. Returns `None` if the length does not match
/// the row count.
pub(crate) fn decode_raft_group_states(body: &[u8]) -> Option<Vec<(GroupId, TableRow)>> {
    let rows = body.get(8..)?;
    if read_u64_at(body, 0) != (rows.len() / TABLE_ROW_LEN) as u64
        || rows.len() % TABLE_ROW_LEN != 0
    {
        return None;
    }

    let decode = |row: &[u8; TABLE_ROW_LEN]| {
        let present = row[8];
        let id = |bit: u8, offset: usize| {
            (present & bit != 0).then(|| LogId {
                term: read_u64_at(row, offset),
                index: read_u64_at(row, offset + 8),
            })
        };
        let vote = (present & 1 != 0).then(|| Vote {
            term: read_u64_at(row, 16),
            voted_for: read_u64_at(row, 24),
            committed: present & 16 != 0,
        });
        let table_row = TableRow {
            vote,
            purged: id(2, 32),
            committed: id(4, 48),
            last: id(8, 64),
        };
        (GroupId(read_u64_at(row, 0)), table_row)
    };
    Some(
        rows.as_chunks::<TABLE_ROW_LEN>()
            .0
            .iter()
            .map(decode)
            .collect(),
    )
}

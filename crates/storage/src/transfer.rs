//! Snapshot transfer between nodes: pieces, their staging directory, and installation.
//!
//! The sender reads the database at one durable mark and emits pieces of about 1 MiB: the oldest
//! days first, then the state records. A piece is identified by the hash of its bytes and has
//! content-defined boundaries, so the pieces of an interrupted transfer are reused by the next one
//! even though the mark has moved. The receiver stores pieces as files and records their order at
//! the end (`COMPLETE`). Only then is the old state replaced from those files. After a crash in
//! between, the next start repeats the replacement from the beginning, so the state is either old
//! or new, never a mixture. Day files are sent before the records, unless the receiver has them.
//! `FORMAT.md` specifies the layouts.

mod files;
mod losses;
mod piece;
mod skeletons;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use model::{LogIndex, ShardId};
use xxhash_rust::xxh3::xxh3_128;

use crate::StorageError;
use crate::codec::{
    DecodeError, Reader, decode_checksummed_record, encode_checksummed_record,
    put_length_prefixed_bytes, put_varint,
};
use crate::day_file::{DayFile, FileId, FileRecord};
use crate::kv::{Batch, Family, Kv};

pub use files::ACCEPTS_SKELETONS;
pub(crate) use files::{record_for_receiver, send_day_file, send_day_file_of_snapshot};
pub use piece::{Piece, partially_received_file_hash};

/// The format version of snapshot pieces and of the file that records their order.
const VERSION: u8 = 1;
/// The target size in bytes of the pieces in which a snapshot is transferred.
const PIECE_BYTES: usize = 1 << 20;
/// The size in bytes of one database write while a snapshot is installed.
const INSTALL_BATCH_BYTES: usize = 4 << 20;
const ORDER_FILE: &str = "COMPLETE";

const BEGIN: u8 = 0;
const RECORDS: u8 = 1;
const SAME: u8 = 2;
const END: u8 = 3;
const FILE: u8 = 4;
const FILES: u8 = 5;

/// A callback that receives the pieces of a snapshot, and returns false to stop the transfer.
pub type PieceSink<'a> = dyn FnMut(Vec<u8>) -> bool + 'a;

/// The Raft group that a snapshot belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The Raft group of the shard with this id.
    Shard(ShardId),
    /// The meta Raft group, which stores cluster membership and settings.
    Meta,
}

impl Subject {
    /// Decodes a Raft group from its wire number: 0 is the meta group, and n + 1 is shard n.
    /// Returns `None` if the shard id is out of range.
    pub fn from_raft_group_number(number: u64) -> Option<Self> {
        number.checked_sub(1).map_or(Some(Self::Meta), |shard| {
            Some(Self::Shard(ShardId(shard.try_into().ok()?)))
        })
    }

    /// Returns the number that identifies the Raft group on the wire: 0 for the meta group, and n +
    /// 1 for shard n.
    pub fn raft_group_number(self) -> u64 {
        match self {
            Self::Shard(shard) => u64::from(shard.0) + 1,
            Self::Meta => 0,
        }
    }
}

/// Packs database records into the pieces (chunks of bytes) in which a snapshot is transferred to
/// another node.
pub(crate) struct Packer<'a> {
    sink: &'a mut PieceSink<'a>,
    known_hashes: &'a HashSet<u128>,
    family: Family,
    body: Vec<u8>,
    piece_count: u64,
    wants_more: bool,
}

impl<'a> Packer<'a> {
    /// Starts a snapshot transfer by sending the Raft state (`mark`) at which its records are read.
    /// For pieces in `known_hashes`, only the hash is sent.
    pub(crate) fn begin_snapshot(
        subject: Subject,
        mark: &(LogIndex, Vec<u8>),
        known_hashes: &'a HashSet<u128>,
        sink: &'a mut PieceSink<'a>,
    ) -> Self {
        let mut body = vec![BEGIN];
        put_varint(&mut body, subject.raft_group_number());
        put_varint(&mut body, mark.0.0);
        put_length_prefixed_bytes(&mut body, &mark.1);
        let wants_more = sink(encode_checksummed_record(VERSION, &body));
        Self {
            sink,
            known_hashes,
            family: Family::Pages,
            body: Vec::new(),
            piece_count: 0,
            wants_more,
        }
    }

    /// Returns whether the receiver accepts more pieces.
    pub(crate) fn receiver_accepts_more_snapshot_pieces(&self) -> bool {
        self.wants_more
    }

    /// Sends the buffered records and continues the snapshot transfer with the column family
    /// `family`, so that no transferred piece mixes two column families.
    pub(crate) fn begin_column_family_section(&mut self, family: Family) {
        self.flush_buffered_snapshot_records();
        self.family = family;
    }

    pub(crate) fn add_key_value_to_snapshot(&mut self, key: &[u8], value: &[u8]) {
        put_length_prefixed_bytes(&mut self.body, key);
        put_length_prefixed_bytes(&mut self.body, value);
        while self.body.len() > PIECE_BYTES * 2 {
            let rest = self.body.split_off(PIECE_BYTES);
            self.send_snapshot_piece(true);
            self.body = rest;
        }
        if self.body.len() >= PIECE_BYTES {
            self.flush_buffered_snapshot_records();
        }
    }

    /// Sends the buffered database records, if any, as a complete snapshot piece.
    fn flush_buffered_snapshot_records(&mut self) {
        if !self.body.is_empty() {
            self.send_snapshot_piece(false);
        }
    }

    /// Sends the buffered bytes as a snapshot piece. `is_continued` means that the last database
    /// record continues in the next piece.
    fn send_snapshot_piece(&mut self, is_continued: bool) {
        if !self.wants_more {
            self.body.clear();
            return;
        }

        let mut body = vec![
            RECORDS,
            column_family_number(self.family),
            u8::from(is_continued),
        ];
        body.append(&mut self.body);
        let hash = xxh3_128(&body);
        if self.known_hashes.contains(&hash) {
            body = vec![SAME];
            body.extend_from_slice(&hash.to_le_bytes());
        }
        self.piece_count += 1;
        self.wants_more = (self.sink)(encode_checksummed_record(VERSION, &body));
    }

    /// Sends a day file (a file with samples of one day) that was written after the snapshot
    /// transfer first sent the day files.
    pub(crate) fn send_day_file(
        &mut self,
        file: (&DayFile, &FileRecord),
    ) -> Result<(), StorageError> {
        self.wants_more =
            self.wants_more && send_day_file_of_snapshot(file, self.known_hashes, self.sink)?;
        Ok(())
    }

    /// Sends the list of the snapshot's day files. Sends nothing if there are none.
    pub(crate) fn send_day_file_list(&mut self, files: &[FileId]) {
        if self.wants_more && !files.is_empty() {
            let mut body = vec![FILES];
            put_varint(&mut body, files.len() as u64);
            files.iter().for_each(|file| file.encode_into(&mut body));
            self.wants_more = (self.sink)(encode_checksummed_record(VERSION, &body));
        }
    }

    /// Sends the remaining records and the end piece, which completes the snapshot transfer.
    pub(crate) fn finish_snapshot(mut self) {
        self.flush_buffered_snapshot_records();
        if self.wants_more {
            let mut body = vec![END];
            put_varint(&mut body, self.piece_count);
            (self.sink)(encode_checksummed_record(VERSION, &body));
        }
    }
}

fn column_family_number(family: Family) -> u8 {
    Family::ALL
        .iter()
        .position(|candidate| *candidate == family)
        .unwrap_or_default() as u8
}

/// A snapshot that is being received, staged in its own directory.
#[derive(Debug)]
pub struct IncomingState {
    dir: PathBuf,
    subject: Subject,
    staged: HashSet<u128>,
    /// The hashes of the completely received day files (files with samples of one day), and the
    /// [`partially_received_file_hash`] of each incomplete one found when the staging directory was
    /// opened.
    files: HashSet<u128>,
    /// The group of each day file that a restore downloads later, by its hash.
    deferred: HashMap<u128, u64>,
    mark: Option<(LogIndex, Vec<u8>)>,
    order: Vec<u128>,
    is_complete: bool,
}

impl IncomingState {
    /// Opens the snapshot staging directory `dir`, creating it if it is missing. Pieces from an
    /// earlier attempt are kept, and the snapshot is complete if all of them had arrived.
    pub fn open(dir: &Path, subject: Subject) -> Result<Self, StorageError> {
        let mut incoming = Self {
            dir: dir.to_path_buf(),
            subject,
            staged: HashSet::new(),
            files: HashSet::new(),
            deferred: HashMap::new(),
            mark: None,
            order: Vec::new(),
            is_complete: false,
        };

        std::fs::create_dir_all(dir).map_err(|e| incoming.io_error("make", &e))?;
        for entry in std::fs::read_dir(dir).map_err(|e| incoming.io_error("list", &e))? {
            let name = entry
                .map_err(|e| incoming.io_error("list", &e))?
                .file_name();
            let hash = name.to_str().filter(|name| name.len() == 32);
            incoming
                .staged
                .extend(hash.and_then(|name| u128::from_str_radix(name, 16).ok()));
            incoming
                .register_staged_day_file(&name.to_string_lossy())
                .map_err(|e| incoming.io_error("list", &e))?;
        }

        (incoming.load_deferred_day_files()).map_err(|e| incoming.io_error("read", &e))?;
        match std::fs::read(dir.join(ORDER_FILE)) {
            Ok(order_file) => incoming.load_snapshot_piece_order(&order_file)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(incoming.io_error("read", &error)),
        }
        Ok(incoming)
    }

    /// Returns whether the whole snapshot has been received.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the log index and Raft state at which the snapshot was taken, once its first piece
    /// has arrived.
    pub fn snapshot_index_and_raft_state(&self) -> Option<&(LogIndex, Vec<u8>)> {
        self.mark.as_ref()
    }

    /// Returns the hashes of the snapshot pieces and day files already received, which the sender
    /// can skip.
    pub fn hashes_of_received_snapshot_data(&self) -> Vec<u128> {
        self.staged.iter().chain(&self.files).copied().collect()
    }

    /// Resets the progress so that a new snapshot transfer can begin. The staged pieces are kept
    /// for reuse.
    pub fn restart_snapshot_transfer(&mut self) -> Result<(), StorageError> {
        if self.is_complete {
            std::fs::remove_file(self.dir.join(ORDER_FILE))
                .map_err(|e| self.io_error("remove the order file of", &e))?;
        }
        (self.is_complete, self.mark) = (false, None);
        self.order.clear();
        Ok(())
    }

    /// Stores a piece of a snapshot in the staging directory. Returns true if it was the last one
    /// and all pieces are on disk. Fails if the piece is corrupt, out of order, or from another
    /// snapshot.
    pub fn receive_snapshot_piece(&mut self, piece: &[u8]) -> Result<bool, StorageError> {
        let invalid = |reason| {
            Err(StorageError::corrupt(
                "a state chunk from another node",
                reason,
            ))
        };
        match (Piece::decode(piece)?, self.mark.is_some()) {
            (Piece::File(id, offset, bytes), _) => {
                self.receive_day_file_bytes(id, offset, bytes)?
            }
            (Piece::Begin(subject, ..), false) if subject != self.subject => {
                return invalid("it belongs to another shard");
            }
            (Piece::Begin(_, index, mark), false) => self.mark = Some((index, mark.to_vec())),
            (Piece::Begin(..), true) | (_, false) => return invalid("it is out of order"),
            (Piece::Records(hash), _) => {
                if !self.staged.contains(&hash) {
                    self.write_atomically(&format!("{hash:032x}"), piece)?;
                    self.staged.insert(hash);
                }
                self.order.push(hash);
            }
            (Piece::Same(hash), _) if self.staged.contains(&hash) => self.order.push(hash),
            (Piece::Files(files), _)
                if files.iter().all(|file| self.has_complete_day_file(*file)) =>
            {
                File::open(&self.dir)
                    .and_then(|dir| dir.sync_all())
                    .map_err(|e| self.io_error("sync", &e))?;
            }
            (Piece::Same(_) | Piece::Files(_), _) => {
                return invalid("it was expected to exist locally but does not");
            }
            (Piece::End(pieces), _) if pieces == self.order.len() as u64 => {
                self.write_snapshot_piece_order_file()?;
                self.is_complete = true;
            }
            (Piece::End(_), _) => return invalid("chunks are missing before the end"),
        }
        Ok(self.is_complete)
    }

    /// Stages a snapshot that consists of `records`, which must be ordered by family. Day files that
    /// they refer to must be staged separately.
    pub(crate) fn stage_records(
        &mut self,
        mark: &(LogIndex, Vec<u8>),
        records: &[(Family, Vec<u8>, Vec<u8>)],
    ) -> Result<(), StorageError> {
        let (mut pieces, known) = (Vec::new(), HashSet::new());
        let mut sink = |piece| {
            pieces.push(piece);
            true
        };
        let mut packer = Packer::begin_snapshot(self.subject, mark, &known, &mut sink);
        for section in records.chunk_by(|a, b| a.0 == b.0) {
            packer.begin_column_family_section(section[0].0);
            for (_, key, value) in section {
                packer.add_key_value_to_snapshot(key, value);
            }
        }
        packer.finish_snapshot();
        self.restart_snapshot_transfer()?;
        (pieces.iter()).try_for_each(|piece| self.receive_snapshot_piece(piece).map(drop))
    }

    /// Removes the staging directory.
    pub fn remove_staging_dir(&self) -> Result<(), StorageError> {
        // Remove the `COMPLETE` file first, so that a partly removed snapshot never counts as
        // complete.
        match std::fs::remove_file(self.dir.join(ORDER_FILE)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(self.io_error("remove", &error));
            }
            _ => {}
        }
        std::fs::remove_dir_all(&self.dir).map_err(|e| self.io_error("remove", &e))
    }

    fn io_error(&self, action: &str, error: &std::io::Error) -> StorageError {
        StorageError::from_io_error(format!("{action} {}", self.dir.display()), error)
    }

    fn write_atomically(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        durable_file::replace(&self.dir.join(name), bytes)
            .map_err(|e| self.io_error("write to", &e))
    }

    fn write_snapshot_piece_order_file(&self) -> Result<(), StorageError> {
        let Some((index, mark)) = &self.mark else {
            return Ok(());
        };
        let mut body = Vec::new();
        put_varint(&mut body, self.subject.raft_group_number());
        put_varint(&mut body, index.0);
        put_length_prefixed_bytes(&mut body, mark);
        put_varint(&mut body, self.order.len() as u64);
        for hash in &self.order {
            body.extend_from_slice(&hash.to_le_bytes());
        }
        self.write_atomically(ORDER_FILE, &encode_checksummed_record(VERSION, &body))
    }

    fn load_snapshot_piece_order(&mut self, order_file: &[u8]) -> Result<(), StorageError> {
        let corrupt = |e: DecodeError| {
            StorageError::corrupt(
                format!("{}", self.dir.join(ORDER_FILE).display()),
                e.to_string(),
            )
        };

        let mut reader =
            Reader::new(decode_checksummed_record(VERSION, order_file).map_err(corrupt)?);
        let subject = reader.read_varint().map_err(corrupt)?;
        let index = LogIndex(reader.read_varint().map_err(corrupt)?);
        let mark = reader.read_bytes().map_err(corrupt)?.to_vec();
        let mut order = Vec::new();
        for _ in 0..reader.read_count(16).map_err(corrupt)? {
            order.push(reader.read_u128().map_err(corrupt)?);
        }

        let is_complete = subject == self.subject.raft_group_number()
            && order.iter().all(|hash| self.staged.contains(hash));
        (self.mark, self.order, self.is_complete) =
            (is_complete.then_some((index, mark)), order, is_complete);
        Ok(())
    }

    /// Appends the database records of a received snapshot piece to `out`. Returns their column
    /// family, and whether the last one continues in the next piece.
    fn read_staged_snapshot_piece(
        &self,
        hash: u128,
        out: &mut Vec<u8>,
    ) -> Result<(Family, bool), StorageError> {
        let path = self.dir.join(format!("{hash:032x}"));
        let corrupt =
            |message: String| StorageError::corrupt(format!("{}", path.display()), message);
        let mut piece = Vec::new();
        File::open(&path)
            .and_then(|mut f| f.read_to_end(&mut piece))
            .map_err(|e| self.io_error("read", &e))?;

        let body =
            decode_checksummed_record(VERSION, &piece).map_err(|e| corrupt(e.to_string()))?;
        if xxh3_128(body) != hash {
            return Err(corrupt("its content does not match its name".to_owned()));
        }
        let [RECORDS, family, is_continued, records @ ..] = body else {
            return Err(corrupt("it holds no records".to_owned()));
        };
        let family = *Family::ALL
            .get(usize::from(*family))
            .ok_or_else(|| corrupt("an unknown family".into()))?;

        out.extend_from_slice(records);
        Ok((family, *is_continued != 0))
    }

    /// Calls `visit` with the family, key and value of each record, in order.
    pub(crate) fn for_each_snapshot_record(
        &self,
        mut visit: impl FnMut(Family, &[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut buffer: Vec<u8> = Vec::new();
        for hash in &self.order {
            let path = self.dir.join(format!("{hash:032x}"));
            let corrupt =
                |message: String| StorageError::corrupt(format!("{}", path.display()), message);
            let (family, is_continued) = self.read_staged_snapshot_piece(*hash, &mut buffer)?;
            if is_continued {
                continue;
            }

            let mut reader = Reader::new(&buffer);
            while !reader.is_empty() {
                let key = reader.read_bytes().map_err(|e| corrupt(e.to_string()))?;
                let value = reader.read_bytes().map_err(|e| corrupt(e.to_string()))?;
                visit(family, key, value)?;
            }
            buffer.clear();
        }
        Ok(())
    }
}

/// Writes the records of `incoming` into `kv`, in batches of a few MiB. `map_value` may rewrite a
/// value.
pub(crate) fn write_snapshot_records(
    kv: &dyn Kv,
    incoming: &IncomingState,
    allowed: &[Family],
    map_value: impl Fn(Family, &[u8], &[u8]) -> Result<Vec<u8>, StorageError>,
) -> Result<(), StorageError> {
    let mut batch = Batch::default();
    let mut bytes = 0;
    incoming.for_each_snapshot_record(|family, key, value| {
        if !allowed.contains(&family) {
            return Err(StorageError::corrupt(
                "state from another node",
                "a record of an unexpected family",
            ));
        }
        bytes += key.len() + value.len();
        batch.put(family, key.to_vec(), map_value(family, key, value)?);
        if bytes >= INSTALL_BATCH_BYTES {
            bytes = 0;
            kv.write(std::mem::take(&mut batch))?;
        }
        Ok(())
    })?;
    kv.write(batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::example;

    #[test]
    fn snapshot_pieces_match_the_documented_format_example() {
        let known = HashSet::new();
        let mut pieces = Vec::new();
        let mut sink = |piece| {
            pieces.push(piece);
            true
        };

        let mark = (LogIndex(5), b"m".to_vec());
        let mut packer = Packer::begin_snapshot(Subject::Meta, &mark, &known, &mut sink);
        packer.begin_column_family_section(Family::Meta);
        packer.add_key_value_to_snapshot(&[1, b'a'], b"xyz");
        packer.finish_snapshot();
        assert_eq!(
            pieces[1],
            example::read_example_bytes_from_format_doc("state piece")
        );

        let dir = tempfile::tempdir().unwrap();
        let mut incoming = IncomingState::open(dir.path(), Subject::Meta).unwrap();
        let done: Vec<bool> = pieces
            .iter()
            .map(|piece| incoming.receive_snapshot_piece(piece).unwrap())
            .collect();
        assert_eq!(done, [false, false, true]);
        assert_eq!(incoming.snapshot_index_and_raft_state(), Some(&mark));

        let mut records = Vec::new();
        incoming
            .for_each_snapshot_record(|family, key, value| {
                records.push((family, key.to_vec(), value.to_vec()));
                Ok(())
            })
            .unwrap();
        assert_eq!(records, [(Family::Meta, vec![1, b'a'], b"xyz".to_vec())]);
    }

    #[test]
    fn oversized_record_is_split_across_snapshot_pieces() {
        let known = HashSet::new();
        let large: Vec<u8> = (0..5 * PIECE_BYTES).map(|i| (i * 7 % 251) as u8).collect();
        let mut pieces = Vec::new();
        let mut sink = |piece: Vec<u8>| {
            assert!(piece.len() < 3 * PIECE_BYTES, "{} bytes", piece.len());
            pieces.push(piece);
            true
        };

        let mut packer =
            Packer::begin_snapshot(Subject::Meta, &(LogIndex(5), Vec::new()), &known, &mut sink);
        packer.begin_column_family_section(Family::Meta);
        packer.add_key_value_to_snapshot(b"k", &large);
        packer.add_key_value_to_snapshot(b"l", b"small");
        packer.finish_snapshot();
        assert!(pieces.len() > 4);

        let dir = tempfile::tempdir().unwrap();
        let mut incoming = IncomingState::open(dir.path(), Subject::Meta).unwrap();
        for piece in &pieces {
            incoming.receive_snapshot_piece(piece).unwrap();
        }

        let mut found = Vec::new();
        incoming
            .for_each_snapshot_record(|_, key, value| {
                found.push((key.to_vec(), value == large));
                Ok(())
            })
            .unwrap();
        assert_eq!(found, [(b"k".to_vec(), true), (b"l".to_vec(), false)]);
    }
}

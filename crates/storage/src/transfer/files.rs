//! Sends day files in a snapshot transfer, and stages the received ones on disk.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use xxhash_rust::xxh3::Xxh3;

use super::skeletons::SKELETON_SUFFIX;
use super::{FILE, IncomingState, PIECE_BYTES, PieceSink, VERSION, partially_received_file_hash};
use crate::StorageError;
use crate::codec::{encode_checksummed_record, put_varint};
use crate::cold::PART_BYTES;
use crate::day_file::{DayFile, FileId, FileRecord, Origin, SUFFIX};
use crate::kv::Files;

const PARTIAL_SUFFIX: &str = ".part";
const DEFERRED_FILE: &str = "DEFERRED";
/// Among the hashes that a receiver knows, this one requests skeletons for cold days. Any other
/// receiver, such as a backup, gets whole files.
pub const ACCEPTS_SKELETONS: u128 = u128::from_le_bytes(*b"isobar skeletons");

/// Returns the offset from which the receiver lacks the file `id`, or `None` if it has all of it.
fn first_missing_offset(id: FileId, known_hashes: &HashSet<u128>) -> Option<u64> {
    let is_known =
        |offset: &u64| known_hashes.contains(&partially_received_file_hash(id.hash, *offset));
    (!known_hashes.contains(&id.hash)).then(|| {
        (0..id.size)
            .step_by(PIECE_BYTES)
            .find(is_known)
            .unwrap_or(0)
    })
}

fn encode_file_piece(id: FileId, offset: u64, bytes: &[u8]) -> Vec<u8> {
    let mut body = vec![FILE];
    id.encode_into(&mut body);
    put_varint(&mut body, offset);
    body.extend_from_slice(bytes);
    encode_checksummed_record(VERSION, &body)
}

/// Returns the record of `file` as a receiver with `known_hashes` gets it. `origin` is that of the file.
pub(crate) fn record_for_receiver(
    file: &DayFile,
    origin: Option<Origin>,
    known_hashes: &HashSet<u128>,
) -> Result<FileRecord, StorageError> {
    if known_hashes.contains(&ACCEPTS_SKELETONS) {
        return Ok(file.record);
    }
    file.fail_if_pending()?;
    let own = (file.whole_id(), file.record.inherited);
    let ancestors = origin.into_iter().flat_map(|origin| origin.ancestors);
    let mut candidates = [own]
        .into_iter()
        .chain(ancestors.map(|(id, shard)| (id, Some(shard))));
    let known = candidates.find(|(id, _)| known_hashes.contains(&id.hash));
    let (id, inherited) = known.unwrap_or(own);
    Ok(FileRecord {
        id,
        cold: None,
        inherited,
        ..file.record
    })
}

/// Sends the file that `record`, from [`record_for_receiver`], names. Returns false if the receiver
/// accepts no more data.
pub(crate) fn send_day_file_of_snapshot(
    (file, record): (&DayFile, &FileRecord),
    known_hashes: &HashSet<u128>,
    sink: &mut PieceSink<'_>,
) -> Result<bool, StorageError> {
    if record.pending.is_some() || known_hashes.contains(&record.id.hash) {
        return Ok(true);
    }
    let needs_whole = !known_hashes.contains(&ACCEPTS_SKELETONS);
    let Some(object) = file.cold_object().filter(|_| needs_whole) else {
        return send_day_file(file, known_hashes, sink);
    };
    let Some(mut offset) = first_missing_offset(object.file, known_hashes) else {
        return Ok(true);
    };

    let mut unsent = Vec::new();
    for part in 0..object.file.size.div_ceil(PART_BYTES) {
        let range = file.part_range(part)?;
        if range.end <= offset {
            continue;
        }
        let bytes = file.download_verified_part(&object, part);
        let bytes =
            bytes.map_err(|error| error.into_failure(object.shard, (file.day, file.day)))?;
        unsent.extend_from_slice(&bytes[offset.saturating_sub(range.start) as usize..]);

        let is_last = range.end == object.file.size;
        let rest = if is_last {
            0
        } else {
            unsent.len() % PIECE_BYTES
        };
        let rest = unsent.split_off(unsent.len() - rest);
        for piece in std::mem::replace(&mut unsent, rest).chunks(PIECE_BYTES) {
            if !sink(encode_file_piece(object.file, offset, piece)) {
                return Ok(false);
            }
            offset += piece.len() as u64;
        }
    }
    Ok(true)
}

/// Sends the bytes of a local day file that the receiver lacks. Returns false if the receiver accepts no
/// more data.
pub(crate) fn send_day_file(
    file: &DayFile,
    known_hashes: &HashSet<u128>,
    sink: &mut PieceSink<'_>,
) -> Result<bool, StorageError> {
    let id = file.record.id;
    let resume_offset = first_missing_offset(id, known_hashes).unwrap_or(id.size);
    for offset in (resume_offset..id.size).step_by(PIECE_BYTES) {
        let bytes = file.read_checksum_verified_bytes(offset, PIECE_BYTES as u64)?;
        if !sink(encode_file_piece(id, offset, &bytes)) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl IncomingState {
    pub(crate) fn staged_day_file_path(&self, id: FileId) -> PathBuf {
        self.dir.join(format!("{:032x}{SUFFIX}", id.hash))
    }

    /// Whether a day file is staged completely.
    pub fn has_complete_day_file(&self, id: FileId) -> bool {
        self.files.contains(&id.hash)
    }

    /// Registers a file left by an earlier attempt, if it is a complete or partial day file.
    pub(super) fn register_staged_day_file(&mut self, name: &str) -> io::Result<()> {
        let hash = |suffix| u128::from_str_radix(name.strip_suffix(suffix)?, 16).ok();
        self.files.extend(hash(SUFFIX).or(hash(SKELETON_SUFFIX)));
        if let Some(hash) = hash(PARTIAL_SUFFIX) {
            self.files.insert(partially_received_file_hash(
                hash,
                std::fs::metadata(self.dir.join(name))?.len(),
            ));
        }
        Ok(())
    }

    /// Adds a day file that this node already has to the staged snapshot, by linking it.
    pub(crate) fn link_local_day_file(
        &mut self,
        files: &dyn Files,
        file: &DayFile,
    ) -> Result<(), StorageError> {
        let id = file.record.id;
        if !self.has_complete_day_file(id) {
            files
                .export_by_hard_link(&file.name, &self.staged_day_file_path(id))
                .map_err(|error| self.io_error("link a day file into", &error))?;
            self.files.insert(id.hash);
        }
        Ok(())
    }

    /// Stages the file `id`, or its skeleton, by linking that of `other`, unless it is staged already.
    pub fn link_day_file_from(&mut self, other: &Self, id: FileId) -> Result<(), StorageError> {
        for suffix in [SKELETON_SUFFIX, SUFFIX] {
            let name = format!("{:032x}{suffix}", id.hash);
            if self.has_complete_day_file(id) {
                break;
            }
            match std::fs::hard_link(other.dir.join(&name), self.dir.join(&name)) {
                Ok(()) => _ = self.files.insert(id.hash),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(self.io_error("link a day file into", &error)),
            }
        }
        Ok(())
    }

    /// Lets the snapshot be installed without the `files` that are not staged. They are then pending,
    /// each in the backup's directory of the given group.
    pub fn defer_day_files(&mut self, files: &[(FileId, u64)]) -> Result<(), StorageError> {
        self.deferred = files.iter().map(|(id, group)| (id.hash, *group)).collect();
        let lines = files
            .iter()
            .map(|(id, group)| format!("{:032x} {group}\n", id.hash));
        self.write_atomically(DEFERRED_FILE, String::from_iter(lines).as_bytes())
    }

    pub(super) fn load_deferred_day_files(&mut self) -> io::Result<()> {
        let text = match std::fs::read_to_string(self.dir.join(DEFERRED_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            text => text?,
        };
        let parse = |line: &str| {
            let (hash, group) = line.split_once(' ')?;
            Some((u128::from_str_radix(hash, 16).ok()?, group.parse().ok()?))
        };
        let deferred = text.lines().map(parse).collect::<Option<_>>();
        self.deferred = deferred.ok_or_else(|| io::Error::other("DEFERRED is invalid"))?;
        Ok(())
    }

    /// Stages the next bytes of a day file. After the last bytes, the file is verified, and
    /// discarded if it is corrupt.
    pub fn receive_day_file_bytes(
        &mut self,
        id: FileId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        let path = self.dir.join(format!("{:032x}{PARTIAL_SUFFIX}", id.hash));
        let io_error = |error| self.io_error("write to", &error);
        let corrupt =
            |reason| StorageError::corrupt(format!("received day file {:032x}", id.hash), reason);

        let file = OpenOptions::new()
            .create(true)
            .truncate(offset == 0)
            .read(true)
            .write(true)
            .open(&path);
        let file = file.map_err(io_error)?;
        if offset > file.metadata().map_err(io_error)?.len() {
            return Err(corrupt("a part of it is missing"));
        }
        file.write_all_at(bytes, offset)
            .and_then(|()| file.sync_data())
            .map_err(io_error)?;
        if offset + (bytes.len() as u64) < id.size {
            return Ok(());
        }

        if hash_file(file).map_err(io_error)? != id.hash {
            std::fs::remove_file(&path).map_err(io_error)?;
            return Err(corrupt("its content does not match its hash"));
        }
        std::fs::rename(&path, self.staged_day_file_path(id)).map_err(io_error)?;
        self.files.insert(id.hash);
        Ok(())
    }
}

pub(super) fn hash_file(mut file: File) -> io::Result<u128> {
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            len => hasher.update(&buffer[..len]),
        }
    }
}

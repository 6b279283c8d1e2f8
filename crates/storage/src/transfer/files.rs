//! Day files in a transfer: sending them, and staging them beside the other pieces.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use xxhash_rust::xxh3::Xxh3;

use super::{FILE, IncomingState, PIECE, PieceSink, VERSION, partial_file};
use crate::StorageError;
use crate::codec::{put_varint, seal_record};
use crate::day_file::{DayFile, FileId, SUFFIX};
use crate::kv::Files;

const PARTIAL: &str = ".part";

/// Sends what the receiver lacks of a file; false if it wants no more.
pub(crate) fn send_file(
    file: &DayFile,
    known: &HashSet<u128>,
    give: &mut PieceSink<'_>,
) -> Result<bool, StorageError> {
    let id = file.record.id;
    if known.contains(&id.hash) {
        return Ok(true);
    }
    let first = (0..id.size).step_by(PIECE).find(|offset| known.contains(&partial_file(id.hash, *offset)));
    for offset in (first.unwrap_or(0)..id.size).step_by(PIECE) {
        let mut body = vec![FILE];
        id.put(&mut body);
        put_varint(&mut body, offset);
        body.extend(file.read_verified(offset, PIECE as u64)?);
        if !give(seal_record(VERSION, &body)) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl IncomingState {
    pub(crate) fn file_path(&self, id: FileId) -> PathBuf {
        self.dir.join(format!("{:032x}{SUFFIX}", id.hash))
    }

    /// Whether a day file is staged completely.
    pub fn has_file(&self, id: FileId) -> bool {
        self.files.contains(&id.hash)
    }

    /// Takes note of a file that an earlier attempt has left, if it is a day file.
    pub(super) fn note_staged(&mut self, name: &str) -> io::Result<()> {
        let hash = |suffix| u128::from_str_radix(name.strip_suffix(suffix)?, 16).ok();
        self.files.extend(hash(SUFFIX));
        if let Some(hash) = hash(PARTIAL) {
            self.files.insert(partial_file(hash, std::fs::metadata(self.dir.join(name))?.len()));
        }
        Ok(())
    }

    /// Stages a file that this node has already.
    pub(crate) fn link_file(&mut self, files: &dyn Files, file: &DayFile) -> Result<(), StorageError> {
        let id = file.record.id;
        if !self.has_file(id) {
            files
                .link_out(&file.name, &self.file_path(id))
                .map_err(|error| self.io("link a day file into", &error))?;
            self.files.insert(id.hash);
        }
        Ok(())
    }

    /// Stages the next bytes of a day file. With the last ones, the file is verified, and discarded if it is corrupt.
    pub fn take_file(&mut self, id: FileId, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let path = self.dir.join(format!("{:032x}{PARTIAL}", id.hash));
        let failed = |error| self.io("write to", &error);
        let corrupt = |reason| StorageError::corrupt(format!("received day file {:032x}", id.hash), reason);
        let file = OpenOptions::new().create(true).truncate(offset == 0).read(true).write(true).open(&path);
        let file = file.map_err(failed)?;
        if offset > file.metadata().map_err(failed)?.len() {
            return Err(corrupt("a part of it is missing"));
        }
        file.write_all_at(bytes, offset).and_then(|()| file.sync_data()).map_err(failed)?;
        if offset + (bytes.len() as u64) < id.size {
            return Ok(());
        }
        if hash_of(file).map_err(failed)? != id.hash {
            std::fs::remove_file(&path).map_err(failed)?;
            return Err(corrupt("its content does not match its hash"));
        }
        std::fs::rename(&path, self.file_path(id)).map_err(failed)?;
        self.files.insert(id.hash);
        Ok(())
    }
}

fn hash_of(mut file: File) -> io::Result<u128> {
    let (mut hasher, mut buffer) = (Xxh3::new(), vec![0; PIECE]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            len => hasher.update(&buffer[..len]),
        }
    }
}

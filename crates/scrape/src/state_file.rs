//! The files in which a scraper keeps state across restarts.
//!
//! A file is a version byte followed by records. A record is its length and its XXH3 hash, as
//! little-endian 64-bit numbers, and then its bytes.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use model::wire::Wire;
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 1;

/// Runs file operations off the async threads.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Writes a file. After an error, the records that were written completely can still be read.
pub(crate) fn write_records(
    path: &Path,
    records: impl IntoIterator<Item = Vec<u8>>,
) -> io::Result<()> {
    create_parent_dir(path)?;
    // The URL parameters of targets can be secrets.
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    write_contents(&mut file, records)?;
    file.sync_data()
}

fn create_parent_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)
}

fn write_contents(file: &mut File, records: impl IntoIterator<Item = Vec<u8>>) -> io::Result<()> {
    file.write_all(&[VERSION])?;
    for record in records {
        file.write_all(
            [record.len() as u64, xxh3_64(&record)]
                .map(u64::to_le_bytes)
                .as_flattened(),
        )?;
        file.write_all(&record)?;
    }
    Ok(())
}

/// Atomically replaces a file by one with a single record, or deletes it for `None`.
pub(crate) fn replace_value(path: &Path, value: Option<impl Wire>) -> io::Result<()> {
    let Some(value) = value else {
        return remove(path);
    };
    let mut record = Vec::new();
    value.write_to(&mut record);
    create_parent_dir(path)?;
    durable_file::replace_with(path, |file| write_contents(file, [record]))
}

/// Reads what [`replace_value`] wrote.
pub(crate) fn read_value<T: Wire>(path: &Path) -> io::Result<Option<T>> {
    Reader::open(path)?
        .map(|mut reader| reader.read_record(T::read_from))
        .transpose()
}

/// Deletes a file if it exists.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn invalid_file() -> io::Error {
    io::Error::other("the file is corrupt or from a newer version")
}

/// Reads the records of a file in order.
pub(crate) struct Reader(BufReader<File>);

impl Reader {
    /// Returns `None` if the file does not exist.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Self>> {
        let mut file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => BufReader::new(file?),
        };
        let mut version = [0];
        file.read_exact(&mut version)?;
        if version != [VERSION] {
            return Err(invalid_file());
        }
        Ok(Some(Self(file)))
    }

    pub(crate) fn read_record<T>(
        &mut self,
        decode: impl FnOnce(&mut &[u8]) -> Option<T>,
    ) -> io::Result<T> {
        let mut header = [[0; 8]; 2];
        self.0.read_exact(header.as_flattened_mut())?;
        let [length, hash] = header.map(u64::from_le_bytes);
        // Do not preallocate: the length may be corrupt.
        let mut record = Vec::new();
        (&mut self.0).take(length).read_to_end(&mut record)?;
        if xxh3_64(&record) != hash {
            return Err(invalid_file());
        }
        decode(&mut &record[..]).ok_or_else(invalid_file)
    }
}

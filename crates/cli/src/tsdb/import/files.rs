//! The files of blocks: in a directory, or in a bucket.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use formats::tsdb::{BlockError, ReadAt};

use super::bucket::BucketFiles;
use super::catalog::{file_name_of_path, prefix_error_with_path};

/// Where the paths of an import point to.
#[derive(Clone, Debug)]
pub(super) enum Files {
    Local,
    Bucket(Arc<BucketFiles>),
}

/// Why a block cannot be read.
#[derive(Debug)]
pub(super) enum ReadError {
    /// One of its files is corrupt, missing or archived. The import continues without the block.
    Unusable(String),
    /// Any other error, such as denied access or an outage, which says nothing about the block.
    Other(String),
}

impl ReadError {
    /// Returns a function that classifies an error of the file `path`.
    pub(super) fn of_file<E: Into<BlockError>>(path: &Path) -> impl Fn(E) -> Self + '_ {
        move |error| {
            let error = error.into();
            let is_unusable = match &error {
                BlockError::Io(error) => {
                    matches!(
                        error.kind(),
                        io::ErrorKind::NotFound | io::ErrorKind::InvalidData
                    )
                }
                BlockError::Corrupt { .. } | BlockError::Meta(_) => true,
                BlockError::Unsupported { .. } => false,
            };
            let kind = if is_unusable {
                Self::Unusable
            } else {
                Self::Other
            };
            kind(prefix_error_with_path(path)(error))
        }
    }

    pub(super) fn with_suffix(mut self, suffix: &str) -> Self {
        let (Self::Unusable(message) | Self::Other(message)) = &mut self;
        message.push_str(suffix);
        self
    }

    /// Returns the message with which the block in `dir` is skipped, or else the error that ends the
    /// import.
    pub(super) fn into_omission(self, dir: &Path) -> Result<String, String> {
        match self {
            Self::Unusable(reason) => Ok(format!(
                "skipping block {}: {reason}",
                file_name_of_path(dir)
            )),
            Self::Other(error) => Err(error),
        }
    }
}

impl From<String> for ReadError {
    fn from(message: String) -> Self {
        Self::Other(message)
    }
}

impl From<ReadError> for String {
    fn from((ReadError::Unusable(message) | ReadError::Other(message)): ReadError) -> Self {
        message
    }
}

/// An open file. While one from a bucket is open, it keeps its room in the buffer.
#[derive(Debug)]
pub(super) struct OpenFile(pub(super) Arc<File>);

impl ReadAt for OpenFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        ReadAt::read_at(&*self.0, offset, into)
    }
}

impl Files {
    pub(super) fn exists(&self, path: &Path) -> Result<bool, String> {
        match self {
            Self::Local => path.try_exists().map_err(prefix_error_with_path(path)),
            Self::Bucket(bucket) => Ok(bucket.objects_below(path).next().is_some()),
        }
    }

    pub(super) fn is_dir(&self, path: &Path) -> bool {
        match self {
            Self::Local => path.is_dir(),
            Self::Bucket(bucket) => bucket.objects_below(path).any(|(it, _)| it != path),
        }
    }

    /// Returns the paths in `dir`, sorted.
    pub(super) fn entries(&self, dir: &Path) -> Result<Vec<PathBuf>, String> {
        let paths: io::Result<BTreeSet<PathBuf>> = match self {
            Self::Local => std::fs::read_dir(dir)
                .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
            Self::Bucket(bucket) => {
                let entry =
                    |path: &Path| Some(dir.join(path.strip_prefix(dir).ok()?.iter().next()?));
                Ok((bucket
                    .objects_below(dir)
                    .filter_map(|(path, _)| entry(path)))
                .collect())
            }
        };
        Ok(Vec::from_iter(paths.map_err(prefix_error_with_path(dir))?))
    }

    /// Reads a small file.
    pub(super) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self {
            Self::Local => std::fs::read(path),
            Self::Bucket(bucket) => bucket.read_small_file(path),
        }
    }

    pub(super) fn open(&self, path: &Path) -> Result<OpenFile, ReadError> {
        let file = match self {
            Self::Local => File::open(path).map(Arc::new),
            Self::Bucket(bucket) => bucket.open(path),
        };
        file.map(OpenFile).map_err(ReadError::of_file(path))
    }
}

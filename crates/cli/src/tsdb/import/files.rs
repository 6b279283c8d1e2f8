//! The files of blocks: in a directory, or in a bucket.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use formats::tsdb::ReadAt;

use super::bucket::BucketFiles;
use super::catalog::prefix_error_with_path;

/// Where the paths of an import point to.
#[derive(Clone, Debug)]
pub(super) enum Files {
    Local,
    Bucket(Arc<BucketFiles>),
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

    pub(super) fn open(&self, path: &Path) -> Result<OpenFile, String> {
        let file = match self {
            Self::Local => File::open(path).map(Arc::new),
            Self::Bucket(bucket) => bucket.open(path),
        };
        file.map(OpenFile).map_err(prefix_error_with_path(path))
    }
}

//! A directory as an object store. Only their owner can read its objects, because backups contain
//! samples and the secrets of receivers. `object_store` leaves the modes to the umask, so it does
//! everything but the writing.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use object_store::local::LocalFileSystem;

use crate::StoreError;
use crate::store::{LibraryStore, ObjectInfo, Store, parse_object_key_as_path};

pub(crate) struct DirectoryStore {
    root: PathBuf,
    files: LocalFileSystem,
    library: LibraryStore,
}

impl DirectoryStore {
    pub(crate) fn open(dir: &Path) -> Result<Self, String> {
        let files = LocalFileSystem::new_with_prefix(dir).map_err(|error| error.to_string())?;
        Ok(Self {
            root: dir.canonicalize().map_err(|error| error.to_string())?,
            library: LibraryStore(Box::new(files.clone().with_fsync(true)), None),
            files,
        })
    }
}

#[async_trait::async_trait]
impl Store for DirectoryStore {
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
        self.library.list(directory).await
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        self.library.get(key).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        self.library.get_range(key, range).await
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        let path = self
            .files
            .path_to_filesystem(&parse_object_key_as_path(key)?)?;
        let root = self.root.clone();
        let write = move || {
            write_private_file(&root, &path, &bytes)
                .map_err(|error| format!("failed to write {}: {error}", path.display()))
        };
        let written = tokio::task::spawn_blocking(write).await;
        Ok(written.map_err(|error| error.to_string())??)
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.library.delete(key).await
    }
}

/// Creates `dir` and its missing parents, accessible only to their owner.
pub(crate) fn create_private_directories(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Replaces the file `path`, which is below `root`, atomically and durably.
fn write_private_file(root: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let parents = Vec::from_iter(
        path.ancestors()
            .skip(1)
            .take_while(|dir| dir.starts_with(root)),
    );
    create_private_directories(path.parent().unwrap_or(root))?;
    // Backups share objects, so a new one is only as private as those before it.
    for dir in parents.iter().filter(|dir| **dir != root) {
        if fs::metadata(dir)?.permissions().mode() & 0o077 != 0 {
            // Some network file systems have fixed modes, which must not stop the backups.
            let _ = fs::set_permissions(dir, Permissions::from_mode(0o700));
        }
    }

    let (mut file, staged) = create_staging_file(path)?;
    let written = (file.write_all(bytes))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&staged, path));
    if written.is_err() {
        // The error of the write says more than that of the removal.
        let _ = fs::remove_file(&staged);
    }
    written?;
    // Another writer may have created a parent, and not synced it yet.
    parents
        .iter()
        .try_for_each(|dir| File::open(dir)?.sync_all())
}

/// Creates `PATH#N`, a name that `object_store` leaves out of its listings.
fn create_staging_file(path: &Path) -> io::Result<(File, PathBuf)> {
    let mut number = 1;
    loop {
        let mut staged = path.to_owned();
        staged.as_mut_os_string().push(format!("#{number}"));
        match File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&staged)
        {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            result => return Ok((result?, staged)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Destination;

    #[tokio::test]
    async fn other_users_cannot_read_objects_in_an_existing_directory() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir(path("old")).unwrap();
        fs::write(path("old/object#1"), "left by a crash").unwrap();
        for dir in ["", "old"] {
            fs::set_permissions(path(dir), Permissions::from_mode(0o755)).unwrap();
        }

        let store = Destination::Directory(root.path().into()).open().unwrap();
        let keys = ["new/deep/object", "old/object", "top"];
        for key in keys {
            store.put(key, "first".into()).await.unwrap();
            store.put(key, "second".into()).await.unwrap();
            assert_eq!(store.get(key).await.unwrap().unwrap(), "second");
        }
        assert!(store.list("").await.unwrap().keys().eq(keys));

        let mode = |name: &str| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(keys.map(mode), [0o600; 3]);
        assert_eq!(["new", "new/deep", "old"].map(mode), [0o700; 3]);
        assert_eq!(mode(""), 0o755, "the root may have other uses");
    }
}

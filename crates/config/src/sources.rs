//! The files that a configuration was loaded from, and their copy in the data directory.
//!
//! Each file is read once and then cached, so loading from the same [`ConfigSources`] yields the
//! same configuration regardless of later changes on disk. Credential, certificate and service
//! discovery files are not included: they are read when they are used.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The file name of the last good configuration in the data directory.
const LAST_GOOD_FILE: &str = "last-good-config.json";

#[derive(Default, Deserialize, Serialize)]
struct CachedSources {
    files: BTreeMap<PathBuf, String>,
    patterns: BTreeMap<String, Vec<PathBuf>>,
}

/// A cache of configuration files and glob results. Clones share the cache.
#[derive(Clone, Default)]
pub struct ConfigSources(Arc<Mutex<CachedSources>>);

/// Formats only the paths of the cached configuration files, because their contents may hold
/// secrets.
impl std::fmt::Debug for ConfigSources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.lock().files.keys()).finish()
    }
}

impl ConfigSources {
    /// Returns the cached text of the file at `path`, calling `read` on the first access.
    pub fn read_file_cached<E>(
        &self,
        path: &Path,
        read: impl FnOnce(&Path) -> Result<String, E>,
    ) -> Result<String, E> {
        if let Some(text) = self.0.lock().files.get(path) {
            return Ok(text.clone());
        }
        let text = read(path)?;
        self.0.lock().files.insert(path.to_owned(), text.clone());
        Ok(text)
    }

    /// Returns the paths that the glob `pattern` matches. The result of the first call is cached.
    pub fn expand_glob_cached(&self, pattern: &str) -> io::Result<Vec<PathBuf>> {
        if let Some(paths) = self.0.lock().patterns.get(pattern) {
            return Ok(paths.clone());
        }
        let paths = golang::glob::expand_file_glob(pattern)?;
        self.0
            .lock()
            .patterns
            .insert(pattern.to_owned(), paths.clone());
        Ok(paths)
    }

    /// Atomically saves the cached files as the last good configuration, unless that is unchanged.
    pub fn save_last_good_config(&self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(LAST_GOOD_FILE);
        let bytes = serde_json::to_vec(&*self.0.lock())?;
        if std::fs::read(&path).is_ok_and(|saved| saved == bytes) {
            return Ok(());
        }

        durable_file::replace(&path, &bytes)
    }

    /// Loads the last good configuration from `data_dir`, if it came from `config_file`.
    pub fn load_last_good_config(data_dir: &Path, config_file: &Path) -> Option<Self> {
        let path = data_dir.join(LAST_GOOD_FILE);
        match std::fs::read(&path)
            .and_then(|bytes| Ok(serde_json::from_slice::<CachedSources>(&bytes)?))
        {
            Ok(saved) => saved
                .files
                .contains_key(config_file)
                .then(|| Self(Arc::new(Mutex::new(saved)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::error!(file = %path.display(), %error, "failed to read the last good configuration");
                None
            }
        }
    }
}

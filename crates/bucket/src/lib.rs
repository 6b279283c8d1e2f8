//! Object storage for backups and cold storage: a directory, S3, Google Cloud Storage or Azure Blob
//! Storage, behind one small interface.
//!
//! | module | content |
//! |---|---|
//! | `destination` | where objects are stored; the `config` crate parses into these types |
//! | `store` | the interface, and its implementation with the `object_store` library |
//! | `directory` | a directory whose objects only their owner can read |
//! | `error` | why a request has failed |
//! | `transport` | sends all requests, with timeouts and the retries of `http_client` |
//! | `s3` | the S3 client, which shares the AWS credentials of `http_client` |
//! | `cloud` | connects `object_store` to Google Cloud Storage and Azure |
//! | `check` | tries a bucket with each kind of request |

mod check;
mod cloud;
mod destination;
mod directory;
mod error;
mod s3;
mod store;
mod transport;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use check::{BucketCheck, CheckOutcome, CheckStop};
pub use cloud::{CloudConfig, CloudCredentials, CloudProvider};
pub use destination::{ChecksumAlgorithm, Destination, Encryption, LoadDestination, S3Config};
pub use error::{Rejection, StoreError};
pub use http_client::retry::Outage;
pub use store::{ObjectInfo, Store};

impl Destination {
    /// Opens an existing destination, without sending any request.
    pub fn open(&self) -> Result<Arc<dyn Store>, String> {
        let open = || -> Result<Arc<dyn Store>, String> {
            Ok(match self {
                Self::Directory(dir) => Arc::new(directory::DirectoryStore::open(dir)?),
                Self::S3(config) => Arc::new(s3::S3Store::open(config)?),
                Self::Cloud(config) => config.open()?,
            })
        };
        open().map_err(|error| format!("failed to open {self}: {error}"))
    }

    /// Returns why a directory is unfit for objects that must outlive a node, if it is.
    pub fn unfit_directory_reason(&self) -> Option<String> {
        let Self::Directory(dir) = self else {
            return None;
        };
        Some(format!(
            "{self} is inside the data directory {}, and would be lost with it",
            enclosing_data_dir(dir)?.display()
        ))
    }

    /// Creates the directory of a destination that is one.
    pub fn create_directory(&self) -> Result<(), String> {
        let Self::Directory(dir) = self else {
            return Ok(());
        };
        directory::create_private_directories(dir)
            .map_err(|error| format!("failed to create {self}: {error}"))
    }
}

/// Returns the node data directory that contains `dir`, if any. `dir` need not exist yet.
fn enclosing_data_dir(dir: &Path) -> Option<PathBuf> {
    let existing = std::path::absolute(dir)
        .ok()?
        .ancestors()
        .find_map(|path| path.canonicalize().ok())?;
    let is_data_dir = |path: &&Path| {
        std::fs::read(path.join("NODE")).is_ok_and(|text| text.starts_with(b"isobar-data"))
    };
    existing.ancestors().find(is_data_dir).map(Path::to_owned)
}

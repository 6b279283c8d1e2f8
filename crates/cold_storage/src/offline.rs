//! The commands that use the bucket without a node.
//!
//! | module | content |
//! |---|---|
//! | `restore` | moves the old days of a backup to the bucket while it is restored |
//! | `stored_cluster` | finds a cluster's manifest, and checks its objects |
//! | `recovery` | creates a data directory from the objects of a lost cluster |
//! | `record` | what a recovery leaves for later commands |
//! | `report` | says what a recovery can and cannot vouch for |

mod record;
mod recovery;
mod report;
mod restore;
mod stored_cluster;

use std::fmt;
use std::sync::Arc;

use bucket::Destination;
use model::Failure;
use storage::DayFileHandle;
use storage::cold::{ColdAccess, ColdObject};

use crate::client::BucketClient;
use crate::metrics::Metrics;

pub use recovery::Recovery;
pub use restore::ColdRestore;
pub use stored_cluster::{BadFile, StoredCluster};

/// The number of day files that a command works on at the same time.
const CONCURRENT_FILES: usize = 8;

/// Receives the number of completed files, and of all.
pub type OnProgress<'a> = dyn FnMut(usize, usize) + 'a;

/// The bucket of cold storage, outside a node.
pub struct OfflineBucket {
    client: Arc<BucketClient>,
    /// Reads the objects of files that belong to no shard.
    pub access: Arc<ColdAccess>,
}

impl fmt::Debug for OfflineBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.client.name())
    }
}

impl OfflineBucket {
    /// Opens the bucket without sending a request. Must be called in a Tokio runtime.
    pub fn open(destination: &Destination) -> Result<Self, String> {
        let access = Arc::new(ColdAccess::default());
        let client = BucketClient::open(destination, &access, Metrics::default())?;
        Ok(Self { client, access })
    }

    /// Writes a whole `file` as `object`, and reads that back.
    pub async fn upload(&self, file: &DayFileHandle, object: ColdObject) -> Result<(), Failure> {
        self.client.upload_and_verify(file, object).await
    }
}

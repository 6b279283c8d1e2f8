//! Moves the old days of a backup to the bucket while it is restored, as objects of the new cluster.
//! The restored node enters them into the catalog when it starts.

use bucket::{Destination, Store};
use model::Failure;
use replication::RestoreIds;
use storage::DayFileHandle;
use storage::cold::{ColdError, ColdObject};

use super::OfflineBucket;
use crate::client::to_failure;
use crate::{first_local_day, marker, prepare_destination, run_blocking};

/// The cold storage of a cluster that is being restored.
#[derive(Debug)]
pub struct ColdRestore {
    /// Its bucket.
    pub bucket: OfflineBucket,
    first_local_day: i64,
}

impl ColdRestore {
    /// Opens the bucket for the days that ended at least `after_ms` before `now_ms`. Sends no
    /// request. Must be called in a Tokio runtime.
    pub fn open(destination: &Destination, now_ms: i64, after_ms: i64) -> Result<Self, String> {
        prepare_destination(destination)?;
        Ok(Self {
            bucket: OfflineBucket::open(destination)?,
            first_local_day: first_local_day(now_ms, after_ms),
        })
    }

    /// Returns the bucket's objects.
    pub fn store(&self) -> &dyn Store {
        self.bucket.client.store()
    }

    /// Returns whether `day` belongs in the bucket.
    pub fn is_day_due(&self, day: i64) -> bool {
        day < self.first_local_day
    }

    /// Writes the marker of the new cluster, unless another part has. It must precede the objects.
    pub async fn create_marker(&self, ids: RestoreIds) -> Result<(), Failure> {
        match marker::read_token(ids.cluster, &self.bucket.client).await? {
            Some(_) => Ok(()),
            None => marker::create_marker(ids.cluster, &self.bucket.client).await,
        }
    }

    /// Returns whether `file` is the skeleton of an object that an earlier attempt has uploaded to
    /// this bucket.
    pub async fn has_moved(&self, file: DayFileHandle, ids: RestoreIds) -> Result<bool, Failure> {
        let Some(object) = file.cold_object().filter(|it| *it == object_of(&file, ids)) else {
            return Ok(false);
        };
        match run_blocking(move || file.probe_object(&object)).await? {
            Err(ColdError::BadObject { .. }) => Ok(false),
            probed => probed.map(|()| true).map_err(to_failure),
        }
    }

    /// Uploads a whole file, and returns its object.
    pub async fn upload(
        &self,
        file: &DayFileHandle,
        ids: RestoreIds,
    ) -> Result<ColdObject, Failure> {
        let object = object_of(file, ids);
        self.bucket.upload(file, object).await.map(|()| object)
    }
}

/// Repeated attempts, and the parts that share a file after a split, derive the same object.
fn object_of(file: &DayFileHandle, ids: RestoreIds) -> ColdObject {
    ColdObject {
        owner: ids.cluster,
        shard: file.shard_of_object(),
        day: file.day(),
        file: file.whole_id(),
        nonce: ids.cluster ^ file.whole_id().hash as u64,
    }
}

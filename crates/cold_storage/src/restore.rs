//! Moves the old days of a backup to the bucket while it is restored, as objects of the new cluster.
//! The restored node enters them into the catalog when it starts.

use std::fmt;
use std::sync::Arc;

use bucket::Destination;
use model::{Failure, ShardId};
use replication::RestoreIds;
use storage::cold::{ColdAccess, ColdError, ColdObject};
use storage::{FileId, IncomingState};

use crate::client::{BucketClient, to_failure};
use crate::metrics::Metrics;
use crate::{first_local_day, marker, run_blocking};

/// The cold storage of a cluster that is being restored.
pub struct ColdRestore {
    client: Arc<BucketClient>,
    access: Arc<ColdAccess>,
    first_local_day: i64,
}

impl fmt::Debug for ColdRestore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.client.name())
    }
}

impl ColdRestore {
    /// Opens the bucket for the days that ended at least `after_ms` before `now_ms`. Sends no
    /// request. Must be called in a Tokio runtime.
    pub fn open(destination: Destination, now_ms: i64, after_ms: i64) -> Result<Self, String> {
        let access = Arc::new(ColdAccess::default());
        let client = BucketClient::open(destination, &access, Metrics::default())?;
        Ok(Self {
            client,
            access,
            first_local_day: first_local_day(now_ms, after_ms),
        })
    }

    /// Returns whether `day` belongs in the bucket.
    pub fn is_day_due(&self, day: i64) -> bool {
        day < self.first_local_day
    }

    /// Writes the marker of the new cluster. It must precede the cluster's objects.
    pub async fn create_marker(&self, ids: RestoreIds) -> Result<(), Failure> {
        marker::create_marker(ids.cluster, &self.client).await
    }

    /// Returns whether an earlier attempt has moved the day file `id` to this bucket.
    pub async fn has_moved(
        &self,
        incoming: &IncomingState,
        ids: RestoreIds,
        (day, id): (i64, FileId),
    ) -> Result<bool, Failure> {
        let staged = incoming.open_staged_day_file(day, id, &self.access)?;
        let moved = staged.and_then(|file| Some((file.cold_object()?, file)));
        let Some((object, file)) = moved.filter(|(object, _)| object.owner == ids.cluster) else {
            return Ok(false);
        };
        match run_blocking(move || file.probe_object(&object)).await? {
            Err(ColdError::BadObject { .. }) => Ok(false),
            probed => probed.map(|()| true).map_err(to_failure),
        }
    }

    /// Replaces `object` by its staged day file.
    pub async fn upload_again(
        &self,
        incoming: &IncomingState,
        object: ColdObject,
    ) -> Result<(), Failure> {
        let file = incoming.open_staged_day_file(object.day, object.file, &self.access)?;
        let file = file.ok_or_else(|| Failure::internal("the backup's day file is incomplete"))?;
        self.client.upload_and_verify(&file, object).await
    }

    /// Uploads the day file `id` and replaces it by its skeleton, if it is staged.
    pub async fn move_to_bucket(
        &self,
        incoming: &IncomingState,
        ids: RestoreIds,
        shard: ShardId,
        (day, id): (i64, FileId),
    ) -> Result<(), Failure> {
        let Some(file) = incoming.open_staged_day_file(day, id, &self.access)? else {
            return Ok(());
        };
        let object = ColdObject {
            owner: ids.cluster,
            shard,
            day,
            file: id,
            // A repeated upload replaces the parts of an interrupted one.
            nonce: ids.attempt ^ id.hash as u64,
        };
        self.client.upload_and_verify(&file, object).await?;
        Ok(incoming.replace_staged_file_by_skeleton(&file, &object)?)
    }
}

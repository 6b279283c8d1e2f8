//! Replaces one replica's day file by a skeleton, once its object is safely stored.
//!
//! The first replica that finds no object for its file's hash uploads it, and the others wait for
//! that. Replicas whose files differ therefore never share an object.

use std::collections::BTreeSet;

use model::seam::BoxFuture;
use model::{Failure, ShardId};
use parking_lot::Mutex;
use storage::FileId;
use storage::cold::{ColdError, ColdObject};

use crate::catalog::{Catalog, State, random_number};
use crate::client::to_failure;

/// How long another node's upload may take before this node repeats it.
const TAKEOVER_AFTER_MS: i64 = 600_000;

/// A day file of a replica that has its samples and needs no rewrite.
pub(crate) trait WholeFile: Sync {
    /// Returns its shard, day and contents.
    fn identity(&self) -> (ShardId, i64, FileId);
    /// Checks the data format and the bucket.
    fn prepare(&self) -> BoxFuture<'_, Result<(), Failure>>;
    /// Uploads the file as `object`, and reads that back.
    fn upload(&self, object: ColdObject) -> BoxFuture<'_, Result<(), Failure>>;
    /// Probes `object`, and drops the samples. Returns false if the day has another file by now.
    fn replace_by_skeleton(&self, object: ColdObject) -> BoxFuture<'_, Result<bool, ColdError>>;
}

/// Makes surveys report a file as needed, until it is dropped.
struct Announcement<'a>(&'a Mutex<BTreeSet<u128>>, u128);

impl<'a> Announcement<'a> {
    fn new(announced: &'a Mutex<BTreeSet<u128>>, hash: u128) -> Self {
        announced.lock().insert(hash);
        Self(announced, hash)
    }
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

/// A node that moves files to the bucket.
pub(crate) struct Uploader<'a> {
    pub(crate) node: u64,
    pub(crate) catalog: &'a Catalog,
    /// The hashes that the node reports to surveys besides those of its skeletons.
    pub(crate) announced: &'a Mutex<BTreeSet<u128>>,
}

impl Uploader<'_> {
    /// Returns false if the file has to wait for another node, or has been replaced.
    pub(crate) async fn move_to_bucket(
        &self,
        file: &dyn WholeFile,
        now: i64,
    ) -> Result<bool, Failure> {
        let _announcement = Announcement::new(self.announced, file.identity().2.hash);
        let Some(object) = self.claim_or_upload_object(file, now).await? else {
            return Ok(false);
        };
        let mut swapped = file.replace_by_skeleton(object).await;
        if let Err(error @ ColdError::BadObject { .. }) = &swapped {
            tracing::warn!(%error, "uploading a day file again");
            file.upload(object).await?;
            swapped = file.replace_by_skeleton(object).await;
        }
        swapped.map_err(to_failure)
    }

    /// Returns the file's object once the meta group has confirmed that it is stored. The file must
    /// be announced.
    async fn claim_or_upload_object(
        &self,
        file: &dyn WholeFile,
        now: i64,
    ) -> Result<Option<ColdObject>, Failure> {
        let (shard, day, id) = file.identity();
        let entry = self.catalog.get(shard, day, id)?;
        let mut state = entry.as_ref().map(|entry| entry.state);
        let needs_upload = match state {
            Some(State::Deleting) => return Ok(None),
            Some(State::Uploading { node, since })
                if node != self.node && (now - since).abs() < TAKEOVER_AFTER_MS =>
            {
                return Ok(None);
            }
            Some(State::Uploading { .. }) | None => true,
            Some(State::Stored | State::Released { .. }) => false,
        };
        file.prepare().await?;

        let new_object = || ColdObject {
            owner: self.catalog.owner,
            shard,
            day,
            file: id,
            nonce: random_number(),
        };
        let object = entry.map_or_else(new_object, |entry| entry.object);
        if needs_upload {
            let uploading = Some(State::Uploading {
                node: self.node,
                since: now,
            });
            if !self.catalog.change_state(object, state, uploading).await? {
                return Ok(None);
            }
            file.upload(object).await?;
            // Another node may have taken the upload over, or completed it.
            let current = self.catalog.get(shard, day, id)?;
            let current =
                current.filter(|entry| entry.object == object && entry.state != State::Deleting);
            let is_newer =
                |state: &State| !matches!(state, State::Uploading { since, .. } if *since < now);
            state = current
                .map(|entry| entry.state)
                .filter(is_newer)
                .or(uploading);
        }
        let is_stored = self
            .catalog
            .change_state(object, state, Some(State::Stored));
        Ok(is_stored.await?.then_some(object))
    }
}

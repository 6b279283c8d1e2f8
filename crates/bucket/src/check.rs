//! Tries a bucket with each kind of request that backups and cold storage make, through the same
//! [`Store`]. The objects are in a directory of their own, and are removed at the end.

mod advice;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::{Destination, Store, StoreError};
use advice::Access;

/// The size of the largest parts that backups and cold storage upload.
const PART_BYTES: usize = 16 << 20;
const SMALL_BYTES: usize = 1 << 10;
/// Someone waits for the result, so an outage is reported rather than outlasted.
const MAX_RETRIES: u64 = 2;
/// How long a check that has stopped early tries to remove its objects.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a check has ended before its last request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckStop {
    /// A request got no response. Each of the others could take minutes to fail in the same way.
    NoResponse,
    /// The caller has interrupted it.
    Interrupted,
}

/// What has become of one kind of request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The bucket has responded as it must.
    Passed,
    /// The request was not made, because the object that it needs was not written.
    Skipped,
    /// The request has failed, or its result is wrong.
    Failed {
        /// What has happened.
        error: String,
        /// The permission or setting to check.
        advice: String,
    },
}

/// One trial of a bucket.
pub struct BucketCheck<'a> {
    destination: Destination,
    store: Arc<dyn Store>,
    directory: String,
    report: &'a mut dyn FnMut(&'static str, CheckOutcome),
    /// The size of each object that is known to exist.
    written: BTreeMap<String, u64>,
    /// The objects whose upload has failed. It may have taken effect all the same.
    uncertain: BTreeSet<String>,
    /// The object whose upload has no response yet. It may take effect even after a deletion.
    uploading: Option<String>,
}

impl<'a> BucketCheck<'a> {
    /// Prepares a check in `directory`, which nothing else may use. `report` gets each outcome.
    pub fn new(
        destination: &Destination,
        directory: &str,
        report: &'a mut dyn FnMut(&'static str, CheckOutcome),
    ) -> Result<Self, String> {
        let mut destination = destination.clone();
        let limit = |retries: Option<u64>| Some(retries.unwrap_or(u64::MAX).min(MAX_RETRIES));
        match &mut destination {
            Destination::Directory(dir) if dir.try_exists().is_ok_and(|exists| !exists) => {
                let dir = dir.display();
                return Err(format!(
                    "the directory {dir} does not exist: correct the path, or mount or create it"
                ));
            }
            Destination::Directory(_) => {}
            Destination::S3(s3) => {
                // So few objects would not need a second page otherwise.
                (s3.max_retries, s3.page_size) = (limit(s3.max_retries), Some(2));
            }
            Destination::Cloud(cloud) => cloud.max_retries = limit(cloud.max_retries),
        }
        destination.unfit_directory_reason().map_or(Ok(()), Err)?;
        Ok(Self {
            store: destination.open()?,
            destination,
            directory: directory.to_owned(),
            report,
            written: BTreeMap::new(),
            uncertain: BTreeSet::new(),
            uploading: None,
        })
    }

    /// Makes the requests, until `interrupt` completes. Returns the keys of the objects that are or
    /// may be left, and why the check has stopped early, if it has.
    pub async fn run(
        mut self,
        interrupt: impl Future<Output = ()>,
    ) -> (BTreeSet<String>, Option<CheckStop>) {
        let result = tokio::select! {
            result = self.make_requests() => result,
            () = interrupt => Err(CheckStop::Interrupted),
        };
        let (mut left, stop) = match result {
            Ok(left) => (left, None),
            Err(stop) => (self.remove_objects_after_stop().await, Some(stop)),
        };

        // Unlike object storage, a file system keeps a directory that has become empty.
        if let Destination::Directory(root) = &self.destination
            && std::fs::remove_dir(root.join(&self.directory))
                .is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound)
        {
            left.insert(format!("{}/", self.directory));
        }
        (left, stop)
    }

    /// Returns the keys of the objects that are or may be left.
    async fn make_requests(&mut self) -> Result<BTreeSet<String>, CheckStop> {
        let [empty, small, part, missing] =
            ["empty", "small", "part", "missing"].map(|name| format!("{}/{name}", self.directory));
        let content = test_content();
        let (first, second) = (
            content.slice(..SMALL_BYTES),
            content.slice(SMALL_BYTES..3 * SMALL_BYTES),
        );
        let end = SMALL_BYTES as u64;

        let result = expect_content(self.store.get(&missing).await, None);
        self.record("read a missing object", Access::ReadMissing, result)?;

        self.write("write an empty object", Access::Write, &empty, Bytes::new())
            .await?;
        self.read("read an empty object", &empty, None, &[]).await?;
        self.write("write an object", Access::Write, &small, first.clone())
            .await?;
        self.read("read an object", &small, None, &first).await?;
        self.read("read a range", &small, Some(10..20), &first[10..20])
            .await?;
        self.read(
            "read a range across the end",
            &small,
            Some(10..end + 10),
            &first[10..],
        )
        .await?;
        self.read(
            "read a range after the end",
            &small,
            Some(end..end + 10),
            &[],
        )
        .await?;
        self.overwrite(&small, second).await?;
        self.write("write 16 MiB", Access::Write, &part, content.clone())
            .await?;
        self.read("read 16 MiB", &part, None, &content).await?;

        let listed = self.list().await.and_then(|listed| {
            match self.written.keys().find(|key| !listed.contains(*key)) {
                Some(key) => {
                    Err(format!("the listing lacks {key}, or has another size for it").into())
                }
                None => Ok(()),
            }
        });
        self.record("list the objects", Access::List, listed)?;

        let result = self.store.delete(&missing).await;
        self.record("delete a missing object", Access::Delete, result)?;
        self.remove_objects().await
    }

    fn record(
        &mut self,
        name: &'static str,
        access: Access,
        result: Result<(), StoreError>,
    ) -> Result<(), CheckStop> {
        let is_silent = has_no_response(&result);
        let outcome = match result {
            Ok(()) => CheckOutcome::Passed,
            Err(StoreError { message: error, .. }) => CheckOutcome::Failed {
                advice: advice::for_failure(&self.destination, access, &error),
                error,
            },
        };
        (self.report)(name, outcome);
        if is_silent {
            return Err(CheckStop::NoResponse);
        }
        Ok(())
    }

    /// Returns whether the object was written.
    async fn write(
        &mut self,
        name: &'static str,
        access: Access,
        key: &str,
        content: Bytes,
    ) -> Result<bool, CheckStop> {
        let size = content.len() as u64;
        self.uploading = Some(key.to_owned());
        let result = self.store.put(key, content).await;
        let is_written = result.is_ok();
        if is_written {
            self.written.insert(key.to_owned(), size);
        } else {
            self.uncertain.insert(key.to_owned());
        }
        self.record(name, access, result)?;
        self.uploading = None;
        Ok(is_written)
    }

    async fn read(
        &mut self,
        name: &'static str,
        key: &str,
        range: Option<Range<u64>>,
        expected: &[u8],
    ) -> Result<(), CheckStop> {
        if !self.written.contains_key(key) {
            (self.report)(name, CheckOutcome::Skipped);
            return Ok(());
        }
        let found = match range {
            Some(range) => self.store.get_range(key, range).await,
            None => self.store.get(key).await,
        };
        self.record(name, Access::Read, expect_content(found, Some(expected)))
    }

    async fn overwrite(&mut self, key: &str, content: Bytes) -> Result<(), CheckStop> {
        let (write, read) = ("overwrite an object", "read an overwritten object");
        if !self.written.contains_key(key) {
            (self.report)(write, CheckOutcome::Skipped);
        } else if self
            .write(write, Access::Overwrite, key, content.clone())
            .await?
        {
            return self.read(read, key, None, &content).await;
        }
        (self.report)(read, CheckOutcome::Skipped);
        Ok(())
    }

    /// Returns the listed keys, without those whose size is known to be wrong.
    async fn list(&self) -> Result<BTreeSet<String>, StoreError> {
        let mut objects = self.store.list(&self.directory).await?;
        objects.retain(|key, info| {
            self.uncertain.contains(key)
                || self.written.get(key).is_none_or(|size| *size == info.size)
        });
        Ok(objects.into_keys().collect())
    }

    fn possible_objects(&self) -> BTreeSet<String> {
        let keys = self.written.keys().chain(&self.uncertain);
        keys.chain(&self.uploading).cloned().collect()
    }

    async fn remove_objects(&mut self) -> Result<BTreeSet<String>, CheckStop> {
        let (mut left, mut result) = (BTreeSet::new(), Ok(()));
        for key in self.possible_objects() {
            if let Err(error) = self.store.delete(&key).await {
                left.insert(key);
                result = Err(error);
                if has_no_response(&result) {
                    break;
                }
            }
        }
        let (delete, list) = ("delete the objects", "list after the deletion");
        if self.written.is_empty() && !has_no_response(&result) {
            (self.report)(delete, CheckOutcome::Skipped);
        } else {
            self.record(delete, Access::Delete, result)?;
        }

        let listed = self.store.list(&self.directory).await.and_then(|listed| {
            let survivor = listed.keys().find(|key| !left.contains(*key)).cloned();
            left.retain(|key| self.written.contains_key(key));
            left.extend(listed.into_keys());
            survivor.map_or(Ok(()), |key| {
                Err(format!("the listing still has {key}").into())
            })
        });
        self.record(list, Access::List, listed)?;
        Ok(left)
    }

    async fn remove_objects_after_stop(&self) -> BTreeSet<String> {
        let deletions = self.possible_objects().into_iter().map(|key| async move {
            let result = tokio::time::timeout(CLEANUP_TIMEOUT, self.store.delete(&key)).await;
            (result != Ok(Ok(()))).then_some(key)
        });
        let left = futures::future::join_all(deletions).await;
        left.into_iter()
            .flatten()
            .chain(self.uploading.clone())
            .collect()
    }
}

fn has_no_response(result: &Result<(), StoreError>) -> bool {
    (result.as_ref()).is_err_and(|error| error.message.contains(advice::NO_RESPONSE))
}

/// Returns bytes without a short period, so that a read from a wrong offset is noticed.
fn test_content() -> Bytes {
    let mut content = Vec::with_capacity(PART_BYTES);
    for position in 0..PART_BYTES as u64 / 8 {
        content.extend_from_slice(&position.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    }
    content.into()
}

fn expect_content(
    found: Result<Option<Bytes>, StoreError>,
    expected: Option<&[u8]>,
) -> Result<(), StoreError> {
    let describe = |content: Option<&[u8]>| match content {
        Some(bytes) => format!("{} bytes", bytes.len()),
        None => "no object".to_owned(),
    };
    let found = found?;
    if found.as_deref() == expected {
        return Ok(());
    }
    Err(format!(
        "the content is wrong: found {}, expected {}",
        describe(found.as_deref()),
        describe(expected)
    )
    .into())
}

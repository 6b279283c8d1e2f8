//! Sends requests to the bucket.
//!
//! After a read has failed, further reads fail at once until a probe gets a response. Otherwise
//! cold queries would wait for their timeouts during an outage, and hold the permits of all others.

use std::fmt;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use bucket::{Destination, Store};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use model::Failure;
use parking_lot::Mutex;
use storage::DayFileHandle;
use storage::cold::{
    ColdAccess, ColdBucket, ColdError, ColdObject, ColdRead, ColdResponse, PART_BYTES,
};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::metrics::Metrics;
use crate::{run_blocking, unavailable};

/// A node has at most this many reads, and this many MiB of responses, in flight.
const READ_PERMITS: usize = 128;
/// The number of parts of one file that are uploaded at the same time.
const CONCURRENT_PARTS: usize = 2;
/// Queries wait for requests, so these are retried only briefly.
const MAX_RETRIES: u64 = 2;
const TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The error codes of S3 and Azure for an object that is archived, or hidden from these credentials.
const PERMANENT_ERRORS: [&str; 3] = ["InvalidObjectState", "BlobArchived", "AccessDenied"];

pub(crate) struct BucketClient {
    access: Weak<ColdAccess>,
    store: Arc<dyn Store>,
    name: String,
    runtime: Handle,
    read_permits: Arc<Semaphore>,
    /// The error of a read, until a probe has succeeded.
    outage: Mutex<Option<String>>,
    metrics: Metrics,
}

/// A response that holds its permits until it is dropped.
struct PermittedBytes(
    Bytes,
    #[expect(dead_code, reason = "it is only held")] OwnedSemaphorePermit,
);

impl AsRef<[u8]> for PermittedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

pub(crate) fn to_failure(error: ColdError) -> Failure {
    match error {
        ColdError::Other(failure) => failure,
        error => unavailable(error.to_string()),
    }
}

fn mebibytes(read: &ColdRead) -> u32 {
    let bytes = (read.range.as_ref()).map_or(PART_BYTES, |range| range.end - range.start);
    bytes.div_ceil(1 << 20).min(READ_PERMITS as u64) as u32
}

impl BucketClient {
    /// Opens the bucket, and makes `access` read from it.
    pub(crate) fn open(
        mut destination: Destination,
        access: &Arc<ColdAccess>,
        metrics: Metrics,
    ) -> Result<Arc<Self>, String> {
        destination.unfit_directory_reason().map_or(Ok(()), Err)?;
        destination.create_directory()?;
        destination.limit_retries(MAX_RETRIES);
        let client = Arc::new(Self {
            access: Arc::downgrade(access),
            store: destination.open()?,
            name: destination.to_string(),
            runtime: Handle::current(),
            read_permits: Arc::new(Semaphore::new(READ_PERMITS)),
            outage: Mutex::default(),
            metrics,
        });
        access.set_bucket(Some(Arc::new(Reader(Arc::clone(&client)))));
        Ok(client)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns why reads fail, if they do.
    pub(crate) fn outage(&self) -> Option<String> {
        self.outage.lock().clone()
    }

    /// Sends a request of about `mib` MiB. `size` returns the bytes that it has transferred.
    async fn send<T>(
        &self,
        (operation, mib): (&'static str, u32),
        request: impl Future<Output = Result<T, String>>,
        size: impl FnOnce(&T) -> usize,
    ) -> Result<T, String> {
        let timeout = TIMEOUT + TIMEOUT_PER_MIB * mib;
        let response = tokio::time::timeout(timeout, request).await;
        let response = response.unwrap_or_else(|_| Err(format!("no response within {timeout:?}")));
        (self.metrics).count_request(operation, response.as_ref().ok().map(size));
        response.map_err(|error| format!("a request to {} failed: {error}", self.name))
    }

    /// Uploads all parts of a file, and reads them back.
    pub(crate) async fn upload_and_verify(
        &self,
        file: &DayFileHandle,
        object: ColdObject,
    ) -> Result<(), Failure> {
        let upload_part = async |part: u64, key: String| {
            let file = file.clone();
            let bytes = run_blocking(move || file.read_part(part)).await??;
            self.put_part(&key, bytes).await
        };
        let parts = (0..).zip(object.part_keys());
        let uploads = Vec::from_iter(parts.map(|(part, key)| upload_part(part, key)));
        let uploads = futures::stream::iter(uploads).buffer_unordered(CONCURRENT_PARTS);
        uploads.try_collect::<()>().await?;

        let file = file.clone();
        (run_blocking(move || file.verify_object(&object)).await?).map_err(to_failure)
    }

    async fn put_part(&self, key: &str, bytes: Vec<u8>) -> Result<(), Failure> {
        let len = bytes.len();
        // An uplink is often slower than a downlink, and several parts share it.
        let kind = ("put", 4 * (len >> 20) as u32);
        let sent = self.send(kind, self.store.put(key, bytes.into()), |()| len);
        sent.await.map_err(unavailable)
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), Failure> {
        let sent = self.send(("delete", 0), self.store.delete(key), |()| 0);
        sent.await.map_err(unavailable)
    }

    pub(crate) async fn get_marker(&self, key: &str) -> Result<Option<Bytes>, Failure> {
        let sent = self.send(("marker", 0), self.store.get(key), |_| 0);
        sent.await.map_err(unavailable)
    }

    pub(crate) async fn put_marker(&self, key: &str, text: String) -> Result<(), Failure> {
        let sent = self.send(("marker", 0), self.store.put(key, text.into()), |()| 0);
        sent.await.map_err(unavailable)
    }

    async fn send_read(&self, read: &ColdRead) -> ColdResponse {
        let request = match read.range.clone() {
            Some(range) => self.store.get_range(&read.key, range),
            None => self.store.get(&read.key),
        };
        let size = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        self.send(("get", mebibytes(read)), request, size).await
    }

    async fn read(self: &Arc<Self>, read: ColdRead) -> ColdResponse {
        let permits = Arc::clone(&self.read_permits).acquire_many_owned(mebibytes(&read));
        let permits = permits.await.map_err(|error| error.to_string())?;
        self.outage().map_or(Ok(()), Err)?;
        let response = self.send_read(&read).await;
        if let Err(error) = &response
            && self.outage.lock().replace(error.clone()).is_none()
        {
            self.runtime.spawn(Self::probe_until_outage_ends(
                Arc::downgrade(self),
                read.key,
            ));
        }
        Ok(response?.map(|bytes| Bytes::from_owner(PermittedBytes(bytes, permits))))
    }

    /// Reports the part `key` as bad if the bucket, which responds otherwise, rejects its reads.
    async fn report_if_unreadable(&self, key: String) {
        let range = Some(0..1);
        let read = ColdRead { key, range };
        if let Err(error) = self.send_read(&read).await
            && let Some(code) = PERMANENT_ERRORS.iter().find(|code| error.contains(*code))
            && let Some(access) = self.access.upgrade()
        {
            access.report_bad_part(&read.key, &format!("is unreadable ({code})"));
        }
    }

    /// Probes the marker instead of `failed_key`, so that one unreadable object does not
    /// keep all others from being read.
    async fn probe_until_outage_ends(client: Weak<Self>, failed_key: String) {
        let key = crate::marker::marker_key_beside(&failed_key);
        while let Some(client) = client.upgrade() {
            if client.get_marker(&key).await.is_ok() {
                *client.outage.lock() = None;
                return client.report_if_unreadable(failed_key).await;
            }
            drop(client);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

/// The blocking interface of the client, for `storage`.
struct Reader(Arc<BucketClient>);

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.name)
    }
}

impl ColdBucket for Reader {
    fn start_reads(&self, reads: Vec<ColdRead>) -> mpsc::Receiver<(usize, ColdResponse)> {
        let (sender, receiver) = mpsc::channel();
        let client = Arc::clone(&self.0);
        self.0.runtime.spawn(async move {
            // Each read is a task of its own, so that it reports an outage even if its query has
            // been cancelled, and so that reads use several cores.
            let spawn = |(position, read)| {
                let (client, sender) = (Arc::clone(&client), sender.clone());
                tokio::spawn(
                    async move { sender.send((position, client.read(read).await)).is_ok() },
                )
            };
            let reads = futures::stream::iter(reads.into_iter().enumerate());
            let mut sent = reads.map(spawn).buffer_unordered(READ_PERMITS);
            while let Some(Ok(true)) = sent.next().await {}
        });
        receiver
    }
}

//! Sends requests to the bucket, which the `bucket` crate retries.
//!
//! During an outage, requests fail at once until a probe gets a response. Otherwise each query of
//! cold days, and each write to one, would hold a thread until its retries have ended.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Destination, ObjectInfo, Rejection, Store, StoreError};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use model::Failure;
use storage::DayFileHandle;
use storage::cold::{
    ColdAccess, ColdBucket, ColdError, ColdObject, ColdRead, ColdResponder, ColdResponse, MAX_READS,
};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::marker::marker_key_beside;
use crate::metrics::{Metrics, Operation};
use crate::{run_blocking, unavailable};

/// The number of parts of one file that are uploaded at the same time.
const CONCURRENT_PARTS: usize = 2;
/// For how long all attempts must have failed before requests fail at once.
const OUTAGE_AFTER: Duration = Duration::from_secs(20);
/// Begins the problem of an object that exists, but that the bucket does not return.
pub(crate) const UNREADABLE: &str = "is unreadable";

pub(crate) struct BucketClient {
    store: Arc<dyn Store>,
    name: String,
    runtime: Handle,
    read_permits: Semaphore,
    /// The error with which all requests fail at once.
    outage: watch::Sender<Option<String>>,
    pub(crate) metrics: Metrics,
}

pub(crate) fn to_failure(error: ColdError) -> Failure {
    match error {
        ColdError::Other(failure) => failure,
        error => unavailable(error.to_string()),
    }
}

impl BucketClient {
    /// Opens the bucket, and makes `access` read from it.
    pub(crate) fn open(
        destination: &Destination,
        access: &ColdAccess,
        metrics: Metrics,
    ) -> Result<Arc<Self>, String> {
        let client = Arc::new(Self::new(
            destination.open()?,
            destination.to_string(),
            metrics,
        ));
        access.set_bucket(Some(Arc::new(Reader(Arc::clone(&client)))));
        Ok(client)
    }

    pub(crate) fn new(store: Arc<dyn Store>, name: String, metrics: Metrics) -> Self {
        Self {
            store,
            name,
            runtime: Handle::current(),
            read_permits: Semaphore::new(MAX_READS),
            outage: watch::Sender::default(),
            metrics,
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Returns whether the latest attempt has failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.store.outage().is_some()
    }

    /// Begins or ends an outage, and returns its error. The caller must keep probing during one.
    pub(crate) fn update_outage(&self) -> Option<String> {
        let outage = self.store.outage();
        let outage = outage.filter(|outage| outage.since.elapsed() >= OUTAGE_AFTER);
        let error = outage.map(|outage| outage.error);
        self.outage.send_replace(error.clone());
        error.map(|error| self.describe_failure(&error))
    }

    fn describe_failure(&self, error: &dyn fmt::Display) -> String {
        format!("a request to {} failed: {error}", self.name)
    }

    /// Sends a request. `size` returns the bytes that it has transferred.
    async fn send<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T, StoreError>>,
        size: impl FnOnce(&T) -> usize,
    ) -> Result<T, Failure> {
        let response = self.send_unless_outage(operation, request, size).await;
        response.map_err(|error| unavailable(self.describe_failure(&error)))
    }

    async fn send_unless_outage<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T, StoreError>>,
        size: impl FnOnce(&T) -> usize,
    ) -> Result<T, StoreError> {
        let mut outages = self.outage.subscribe();
        let outage = async { outages.wait_for(Option::is_some).await.ok()?.clone() };
        let response = tokio::select! {
            biased;
            Some(error) = outage, if operation != Operation::Probe => Err(error.into()),
            response = request => response,
        };
        (self.metrics).count_request(operation, response.as_ref().ok().map(size));
        response
    }

    pub(crate) async fn get(
        &self,
        operation: Operation,
        key: &str,
    ) -> Result<Option<Bytes>, Failure> {
        let size = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        self.send(operation, self.store.get(key), size).await
    }

    pub(crate) async fn put(
        &self,
        operation: Operation,
        key: &str,
        bytes: Bytes,
    ) -> Result<(), Failure> {
        let len = bytes.len();
        self.send(operation, self.store.put(key, bytes), |()| len)
            .await
    }

    /// Reads one of the small JSON objects beside the marker. A missing one has its default value.
    pub(crate) async fn get_json<T>(&self, key: &str) -> Result<T, Failure>
    where
        T: serde::de::DeserializeOwned + Default,
    {
        let Some(bytes) = self.get(Operation::Marker, key).await? else {
            return Ok(T::default());
        };
        let invalid = |error| Failure::internal(format!("{key} is invalid: {error}"));
        serde_json::from_slice(&bytes).map_err(invalid)
    }

    pub(crate) async fn put_json(&self, key: &str, json: serde_json::Value) -> Result<(), Failure> {
        self.put(Operation::Marker, key, json.to_string().into())
            .await
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), Failure> {
        self.send(Operation::Delete, self.store.delete(key), |()| 0)
            .await
    }

    /// Lists the objects whose keys begin with `prefix`, which must end with a slash.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Listing, Failure> {
        let request = self.store.list(prefix.trim_end_matches('/'));
        self.send(Operation::List, request, |_| 0)
            .await
            .map(Listing)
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
            self.put(Operation::Put, &key, bytes.into()).await
        };
        let parts = (0..).zip(object.part_keys());
        let uploads = Vec::from_iter(parts.map(|(part, key)| upload_part(part, key)));
        let uploads = futures::stream::iter(uploads).buffer_unordered(CONCURRENT_PARTS);
        uploads.try_collect::<()>().await?;

        let file = file.clone();
        (run_blocking(move || file.verify_object(&object)).await?).map_err(to_failure)
    }

    pub(crate) async fn read(&self, ColdRead { key, range }: ColdRead) -> ColdResponse {
        let request = async {
            let _permit = self.read_permits.acquire().await;
            match range {
                Some(range) => self.store.get_range(&key, range).await,
                None => self.store.get(&key).await,
            }
        };
        let size = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let problem = match self.send_unless_outage(Operation::Get, request, size).await {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => "is missing".to_owned(),
            Err(error) => match error.rejection {
                Some(rejection) if self.concerns_only_object(rejection, &key).await => {
                    format!("{UNREADABLE} ({})", rejection.code())
                }
                _ => return Err(ColdError::Unavailable(self.describe_failure(&error))),
            },
        };
        Err(ColdError::BadObject { key, problem })
    }

    /// Whether `rejection` is about the object `key`, and not about the whole bucket.
    async fn concerns_only_object(&self, rejection: Rejection, key: &str) -> bool {
        match rejection {
            Rejection::Archived { .. } => true,
            Rejection::AccessDenied => {
                (self.get(Operation::Probe, &marker_key_beside(key)).await).is_ok()
            }
        }
    }
}

/// Objects of the bucket, by their keys.
#[derive(Debug, Default)]
pub(crate) struct Listing(pub(crate) BTreeMap<String, ObjectInfo>);

impl Listing {
    /// Returns the size of each part of `object`, or what is wrong with them.
    pub(crate) fn part_sizes(&self, object: &ColdObject) -> Result<Vec<u64>, String> {
        let size = |key: String| match self.0.get(&key) {
            Some(info) => Ok(info.size),
            None => Err(format!("{key} is missing")),
        };
        let sizes: Vec<u64> = object.part_keys().map(size).collect::<Result<_, _>>()?;
        match sizes.iter().sum::<u64>() == object.file.size {
            true => Ok(sizes),
            false => Err(format!(
                "{} or a later part has the wrong size",
                object.part_key(0)
            )),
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

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ColdBucket for Reader {
    fn start_read(&self, read: ColdRead, responder: ColdResponder) -> Box<dyn Any> {
        let client = Arc::clone(&self.0);
        let task = async move { responder.respond(client.read(read).await) };
        Box::new(AbortOnDrop(self.0.runtime.spawn(task).abort_handle()))
    }
}

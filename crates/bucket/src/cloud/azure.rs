//! Deletes Azure blobs one by one. The library sends even one deletion as a batch, which reports
//! throttling and expired tokens inside a 202, where no retry would see them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use http_client::api::percent_encode;

use super::CloudConfig;
use super::connector::Connector;
use crate::store::{LibraryStore, ObjectInfo, Store, parse_object_key_as_path};
use crate::transport::interpret_response;
use crate::{Outage, StoreError};

pub(super) struct AzureStore {
    pub(super) library: LibraryStore,
    pub(super) connector: Connector,
    pub(super) config: CloudConfig,
}

#[async_trait::async_trait]
impl Store for AzureStore {
    fn outage(&self) -> Option<Outage> {
        self.library.outage()
    }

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
        self.library.put(key, bytes).await
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let config = &self.config;
        let endpoint = config.endpoint.as_deref().unwrap_or_default();
        let mut url = format!("{}/{}", endpoint.trim_end_matches('/'), config.bucket);
        for path in [&config.prefix, key] {
            for segment in parse_object_key_as_path(path)?.parts() {
                url.extend(["/", &percent_encode(segment.as_ref())]);
            }
        }
        let request = http::Request::delete(url).body(Bytes::new());
        let request = request.map_err(|error| error.to_string())?;
        interpret_response(&self.connector.send(&request).await?).map(drop)
    }
}

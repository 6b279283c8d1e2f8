//! The objects that may hold deleted samples, for the status of an erasure.

use std::collections::{BTreeMap, BTreeSet};

use model::Failure;
use storage::cold::ColdObject;

use crate::catalog::Catalog;
use crate::{ColdStorage, unavailable};

impl ColdStorage {
    /// Returns all objects in the catalog, as this node knows it.
    pub fn list_objects(&self) -> Result<Vec<ColdObject>, Failure> {
        let entries = Catalog::open(&self.replication)?.list()?;
        Ok(entries.into_iter().map(|entry| entry.object).collect())
    }

    /// Returns how long an object is kept after no node needs it, in ms.
    pub fn deletion_delay_ms(&self) -> Option<i64> {
        Some(self.settings.lock().as_ref()?.deletion_delay_ms)
    }

    /// Counts the day files below the prefix of each cluster that this one was recovered or restored
    /// from, except those whose nonce is `used`. The inner error is that of listing a prefix.
    pub async fn count_objects_of_earlier_clusters(
        &self,
        used: &BTreeSet<u64>,
    ) -> Result<BTreeMap<String, Result<usize, Failure>>, Failure> {
        let mut counts = BTreeMap::new();
        for owner in Catalog::open(&self.replication)?.earlier_owners()? {
            let prefix = ColdObject::key_prefix(owner);
            let count = async {
                let client =
                    (self.client()).ok_or_else(|| unavailable("this node has no cold storage"))?;
                let listing = client.list(&prefix).await?;
                let objects = listing
                    .0
                    .keys()
                    .filter_map(|key| ColdObject::from_part_key(key));
                Ok(BTreeSet::from_iter(objects.map(|it| it.nonce))
                    .difference(used)
                    .count())
            };
            let count = count.await;
            counts.insert(prefix, count);
        }
        Ok(counts)
    }
}

//! Replaces the stored samples of series: a Raft log entry that begins the replacement is followed
//! by the write of the new samples and by an entry that ends it. `storage/src/shard/replacement.rs`
//! describes these entries.

use model::{Failure, Labels, ShardId, TenantId, TimeRange};

use super::Replication;
use crate::data_dir::random_nonzero_id;
use crate::messages::{Replacement, Request};
use crate::shard::leader::route_request_to_shard_leader;

impl Replication {
    /// Returns the shard that stores a series.
    pub fn shard_for_series(&self, tenant: &TenantId, labels: &Labels) -> ShardId {
        self.parts
            .context
            .shard_map
            .load()
            .shard_for_key(topology::placement_key(tenant, labels))
    }

    /// Deletes the samples of `series` in `range` from `shard`, and then runs `write`. Queries see
    /// the old samples or the new ones. After a failure both may be missing, so the caller must
    /// repeat the replacement.
    pub async fn replace_samples<T>(
        &self,
        shard: ShardId,
        tenant: &TenantId,
        series: Vec<Labels>,
        range: TimeRange,
        write: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let local = &self.parts.local;
        let id = random_nonzero_id();
        let replacement = Replacement {
            id,
            tenant: tenant.clone(),
            series,
            range,
        };
        route_request_to_shard_leader(
            local,
            shard,
            &Request::BeginReplacement { shard, replacement },
        )
        .await?;
        let written = write.await?;
        route_request_to_shard_leader(local, shard, &Request::EndReplacement { shard, id }).await?;
        Ok(written)
    }
}

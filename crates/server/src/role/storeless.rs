//! An agent's responses to HTTP requests that need storage or a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{
    BoxFuture, ClusterStatus, ClusterView, ReadLevel, SeriesSource, ShardReader, StorageStatus, StorageView,
};
use model::{Code, Failure, Matcher, NodeId, ShardId, TenantId, TimeRange};

/// There is no store here.
pub(super) struct NoStore;

fn refused<T: Send + 'static>() -> BoxFuture<'static, Result<T, Failure>> {
    let message =
        "this is an agent: it forwards samples and stores none; query its remote_write endpoints instead";
    Box::pin(std::future::ready(Err(Failure::new(Code::Execution, message))))
}

impl ShardReader for NoStore {
    /// One, so that each query meets the refusal.
    fn shards(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(&self, _: ShardId, _: ReadLevel) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        refused()
    }
}

impl StorageView for NoStore {
    fn status<'a>(&'a self, _: &'a TenantId, _: usize) -> BoxFuture<'a, Result<StorageStatus, Failure>> {
        Box::pin(async {
            Ok(StorageStatus { min_time: i64::MAX, max_time: i64::MIN, ..StorageStatus::default() })
        })
    }

    fn delete_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a [Vec<Matcher>],
        _: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        refused()
    }

    fn clean_deleted(&self) -> BoxFuture<'_, Result<(), Failure>> {
        refused()
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<String, Failure>> {
        refused()
    }
}

impl ClusterView for NoStore {
    fn status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(std::future::ready(ClusterStatus {
            name: String::new(),
            id: 0,
            node: NodeId(0),
            waits_for: "nothing: an agent belongs to no cluster".into(),
            members: Vec::new(),
            shards: Vec::new(),
            moves: Vec::new(),
            settings_version: 0,
            settings: BTreeMap::new(),
            scrub: String::new(),
        }))
    }

    fn change_settings(&self, _: Vec<(String, String)>) -> BoxFuture<'_, Result<(), Failure>> {
        refused()
    }

    fn transfer_leader(&self, _: ShardId, _: String) -> BoxFuture<'_, Result<(), Failure>> {
        refused()
    }

    fn remove_node(&self, _: String) -> BoxFuture<'_, Result<(), Failure>> {
        refused()
    }
}

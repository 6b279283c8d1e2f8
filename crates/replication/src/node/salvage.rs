//! Makes a data directory with a corrupt WAL usable again, on an operator's request.
//!
//! Data that storage holds durably needs no log. Above it, each group keeps its entries up to the first corrupt one.
//! Everything discarded is reported by group and entry index, and the corrupt files are set aside.

use std::sync::Arc;

use model::seam::SystemClock;
use prometheus_client::registry::Registry;
use storage::log::{DiskFiles, GroupId, LogFiles, LogId, Wal};
use storage::{StorageError, Store};

use super::SalvageLine;
use crate::ReplicationError;
use crate::config::ReplicationConfig;
use crate::data_dir::{DataDir, Identity};
use crate::meta::{self, Cluster};
use crate::node::group_names;
use crate::raft::encoding::AppliedMark;
use crate::raft::log_store::place;
use crate::raft::target::Target;

/// Up to where each group of this node that `store` knows is durable in it.
pub(super) fn durable(
    store: &Arc<Store>,
    cluster: Option<&Cluster>,
    identity: &Identity,
) -> Result<Vec<(GroupId, LogId)>, StorageError> {
    let mut marks: Vec<(GroupId, AppliedMark)> = Vec::new();
    if let Some(replica) = identity.meta_replica() {
        marks.push((GroupId(replica), Target::Meta(Arc::clone(store)).durable()?));
    }
    for (shard, replica, _) in cluster.map(|cluster| cluster.replicas_on(identity.node)).unwrap_or_default() {
        let shard = store.shard(shard, replica)?;
        marks.push((GroupId(replica.0), Target::Shard(shard).durable()?));
    }
    Ok(marks.iter().filter_map(|(group, mark)| Some((*group, place(mark.last.as_ref()?)))).collect())
}

/// Makes the database readable again, if there is one; a line for each thing that is given up or moved aside.
fn salvage_store(folder: &DataDir) -> Result<Vec<SalvageLine>, ReplicationError> {
    let dir = folder.store_dir();
    if !dir.is_dir() {
        return Ok(Vec::new());
    }
    let found = storage::salvage::salvage(&dir, true)?;
    let unreadable = found.unreadable.iter().map(|what| format!("unreadable and discarded: {what}"));
    let damaged = found.damaged.iter().map(|record| {
        let fate = if record.moved {
            "moved to quarantine"
        } else {
            "left in place, and the shard still cannot be opened"
        };
        format!("{} is corrupt ({}): {fate}", record.name, record.reason)
    });
    let kept = found.kept.iter().map(|kept| format!("the old database is kept in {}", kept.display()));
    let texts = unreadable.chain(damaged).chain(kept);
    Ok(texts.map(|text| SalvageLine { group: "database".to_owned(), text }).collect())
}

pub(crate) fn salvage(config: &ReplicationConfig) -> Result<Vec<SalvageLine>, ReplicationError> {
    let dir = &config.data_dir;
    // Opening would make one.
    if !dir.join("NODE").is_file() {
        let reason = "it holds no node data; specify the directory given as --storage.tsdb.path".to_owned();
        return Err(ReplicationError::Refused { dir: dir.display().to_string(), reason });
    }
    let folder = DataDir::open(&config.data_dir, config.cluster_name.as_deref())?;
    let log_dir = folder.log_dir();
    let files =
        DiskFiles::new(&log_dir).map_err(ReplicationError::io(log_dir.display().to_string(), "open"))?;
    let files: Arc<dyn LogFiles> = Arc::new(files);
    let mut lines = salvage_store(&folder)?;
    let mut registry = Registry::default();
    let store = Store::open(&folder.store_dir(), config.store.clone(), &mut registry)?;
    let identity = folder.identity();
    let cluster = meta::read(store.meta())?;
    let meta_replica = identity.meta_replica();
    let names = group_names(cluster.as_ref(), identity.node, meta_replica);

    let marks = durable(&store, cluster.as_ref(), &identity)?;
    let report = Wal::salvage(&files, config.log.clone(), &marks)?;
    for group in report {
        let name = names.get(&group.group.0).cloned().unwrap_or_else(|| format!("group {}", group.group));
        let kept = group.kept_last.map_or("none".to_owned(), |id| format!("up to {}", id.index));
        let text = match (group.lost_from, group.known_last) {
            (Some(from), Some(last)) if last.index >= from => {
                format!(
                    "{}; entries {from} to {} are discarded, entries kept: {kept}",
                    group.what, last.index
                )
            }
            (Some(from), _) => {
                format!("{}; entries from {from} on are discarded, entries kept: {kept}", group.what)
            }
            (None, _) => format!("{}; no entry is lost, entries kept: {kept}", group.what),
        };
        lines.push(SalvageLine { group: name, text });
    }
    // The log must open now, or there is nothing to be glad about.
    let log = Wal::open(files, config.log.clone(), Arc::new(SystemClock::new()), &mut registry)?;
    for (_, _, damage) in log.groups() {
        if let Some(error) = damage {
            return Err(error.into());
        }
    }
    log.close()?;
    Ok(lines)
}

//! Makes a data directory with a corrupt WAL usable again, on an operator's request.
//!
//! Entries whose data the database holds durably need no log. Beyond them, each group keeps its
//! entries up to the first corrupt one. Everything discarded is reported by group and entry index,
//! and the corrupt files are set aside. Only a group's sole replica continues afterwards; the others
//! are rebuilt (`data_dir::salvaged`).

use std::collections::BTreeSet;
use std::sync::Arc;

use model::seam::SystemClock;
use prometheus_client::registry::Registry;
use storage::log::{GroupId, LogId, Wal};
use storage::{StorageError, Store};

use super::SalvageLine;
use crate::ReplicationError;
use crate::config::ReplicationConfig;
use crate::data_dir::salvaged::{SALVAGED_REASON, UNLISTED_REPLICAS};
use crate::data_dir::{DataDir, Identity};
use crate::membership::read_latest_cluster_state_and_voters;
use crate::meta::{self, Cluster};
use crate::node::raft_group_names_by_replica_id;
use crate::raft::encoding::AppliedMark;
use crate::raft::log_store::to_wal_log_id;
use crate::raft::target::Target;

/// Returns the last durable log id of each of this node's groups in `store`.
pub(super) fn durable_log_ids(
    store: &Arc<Store>,
    cluster: Option<&Cluster>,
    identity: &Identity,
) -> Result<Vec<(GroupId, LogId)>, StorageError> {
    let mut marks: Vec<(GroupId, AppliedMark)> = Vec::new();
    if let Some(replica) = identity.meta_group_replica_id() {
        marks.push((
            GroupId(replica),
            Target::Meta(Arc::clone(store)).durable_applied_state()?,
        ));
    }
    for (shard, replica, _) in cluster
        .map(|cluster| cluster.replicas_on(identity.node))
        .unwrap_or_default()
    {
        let shard = store.get_or_open_shard(shard, replica)?;
        marks.push((
            GroupId(replica.0),
            Target::Shard(shard).durable_applied_state()?,
        ));
    }
    Ok(marks
        .iter()
        .filter_map(|(group, mark)| Some((*group, to_wal_log_id(mark.last.as_ref()?))))
        .collect())
}

/// Makes the database readable again, if there is one. Returns a line for each item that is
/// discarded or moved aside.
fn repair_unreadable_database(data_dir: &DataDir) -> Result<Vec<SalvageLine>, ReplicationError> {
    let dir = data_dir.database_dir();
    if !dir.is_dir() {
        return Ok(Vec::new());
    }

    let findings = storage::salvage::salvage_database(&dir, false)?;
    if findings.corrupt.is_empty() && findings.unreadable.is_empty() {
        return Ok(Vec::new());
    }
    // The repair removes the evidence, and the replicas cannot be listed before it.
    data_dir.mark_replicas_salvaged([UNLISTED_REPLICAS])?;
    let report = storage::salvage::salvage_database(&dir, true)?;
    let unreadable = report
        .unreadable
        .iter()
        .map(|item| format!("unreadable and discarded: {item}"));
    let corrupt = report.corrupt.iter().map(|record| {
        let outcome = if record.moved {
            "set aside"
        } else {
            "left in place, and the shard still cannot be opened"
        };
        format!("{} is corrupt ({}): {outcome}", record.name, record.reason)
    });

    let kept = report
        .old_database
        .iter()
        .map(|kept| format!("the old database is kept in {}", kept.display()));
    let texts = unreadable.chain(corrupt).chain(kept);
    Ok(texts
        .map(|text| SalvageLine {
            group: "database".to_owned(),
            text,
        })
        .collect())
}

pub(crate) fn salvage_data_dir(
    config: &ReplicationConfig,
) -> Result<Vec<SalvageLine>, ReplicationError> {
    let dir = &config.data_dir;
    // Check for the node identity file `NODE` before opening the data directory, because opening
    // would create the file.
    if !dir.join("NODE").is_file() {
        let reason =
            "it holds no node data; specify the directory given as --storage.tsdb.path".to_owned();
        return Err(ReplicationError::Rejected {
            dir: dir.display().to_string(),
            reason,
        });
    }

    crate::legacy::reject_older_dir(dir)?;
    let data_dir = DataDir::open(&config.data_dir, config.cluster_name.as_deref())?;
    let (files, is_wal_lost) = data_dir.wal_files_and_whether_lost()?;

    let mut lines = repair_unreadable_database(&data_dir)?;
    let mut registry = Registry::default();
    let store = Store::open(
        &data_dir.database_dir(),
        config.store.clone(),
        &mut registry,
    )?;
    let identity = data_dir.identity();
    let cluster = meta::read_cluster_state(store.meta_table())?;
    let meta_replica = identity.meta_group_replica_id();
    let names = raft_group_names_by_replica_id(cluster.as_ref(), identity.node, meta_replica);

    if is_wal_lost {
        if cluster.is_none() && data_dir.known_peers().addresses.is_empty() {
            return Err(data_dir.data_dir_rejected_error(
                "its WAL is lost and its database has no cluster state yet, so nothing can be salvaged; start the node with an \
                 empty directory",
            ));
        }
        data_dir.mark_replicas_salvaged(names.keys().copied())?;
        lines.push(SalvageLine {
            group: "WAL".to_owned(),
            text: "all segments are missing; what was not in the database yet is lost".to_owned(),
        });
    }
    if data_dir.salvaged_replicas()?.contains(&UNLISTED_REPLICAS) {
        data_dir.mark_replicas_salvaged(names.keys().copied())?;
        data_dir.retain_salvaged(|id| id != UNLISTED_REPLICAS)?;
    }

    let marks = durable_log_ids(&store, cluster.as_ref(), &identity)?;
    let report = Wal::salvage(&files, config.log.clone(), &marks, &|groups| {
        data_dir.mark_salvaged(groups.iter().map(|it| it.group.0))
    })?;
    let group_name =
        |id: u64| (names.get(&id).cloned()).unwrap_or_else(|| format!("group {}", GroupId(id)));
    for group in report {
        let name = group_name(group.group.0);
        let kept = group
            .kept_last
            .map_or("none".to_owned(), |id| format!("up to {}", id.index));
        let text = match (group.lost_from, group.known_last) {
            (Some(from), Some(last)) if last.index >= from => {
                format!(
                    "{}; entries {from} to {} are discarded, entries kept: {kept}",
                    group.reason, last.index
                )
            }
            (Some(from), _) => {
                format!(
                    "{}; entries from {from} on are discarded, entries kept: {kept}",
                    group.reason
                )
            }
            (None, _) => format!("{}; no entry is lost, entries kept: {kept}", group.reason),
        };
        lines.push(SalvageLine { group: name, text });
    }

    // The salvage has succeeded only if the WAL now opens without corruption.
    let log = Wal::open(
        files,
        config.log.clone(),
        Arc::new(SystemClock::new()),
        &mut registry,
    )?;
    for (_, _, corruption) in log.list_raft_groups() {
        if let Some(error) = corruption {
            return Err(error.into());
        }
    }

    if !data_dir.salvaged_replicas()?.is_empty() {
        let shared = find_replicas_with_peers(&data_dir, &store, &log)?;
        let withheld =
            data_dir.retain_salvaged(|id| shared.as_ref().is_none_or(|it| it.contains(&id)))?;
        lines.extend(withheld.iter().map(|id| SalvageLine {
            group: group_name(*id),
            text: SALVAGED_REASON.to_owned(),
        }));
    }
    log.close()?;
    Ok(lines)
}

/// Returns the local replicas whose groups have other replicas, or `None` if all may have. The
/// salvaged cluster state may be outdated, so the peers that the node last recorded count too.
fn find_replicas_with_peers(
    data_dir: &DataDir,
    store: &Arc<Store>,
    log: &Arc<Wal>,
) -> Result<Option<BTreeSet<u64>>, ReplicationError> {
    let (identity, peers) = (data_dir.identity(), data_dir.known_peers());
    let Some(meta_replica) = identity
        .meta_group_replica_id()
        .filter(|_| !peers.have_all_data)
    else {
        return Ok(None);
    };
    let (cluster, voters) = read_latest_cluster_state_and_voters(store, log, meta_replica)?;
    let mut replicas = BTreeSet::new();
    if peers.addresses.len() > 1 || voters.iter().any(|id| *id != meta_replica) {
        replicas.insert(meta_replica);
    }
    let Some(cluster) = cluster else {
        return Ok(peers.addresses.is_empty().then_some(replicas));
    };
    for (shard, replica, _) in cluster.replicas_on(identity.node) {
        if cluster.replicas[&shard].len() > 1 {
            replicas.insert(replica.0);
        }
    }
    Ok(Some(replicas))
}

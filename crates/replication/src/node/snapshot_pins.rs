//! The cold objects that are kept for snapshots.
//!
//! A snapshot has skeletons, and is usually moved to another disk. Its pin is therefore in the
//! coordination store, where it outlives both the directory and the node that took it.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use model::Failure;
use storage::MetaWrite;

use super::cold::read_object_list;
use crate::ReplicationError;
use crate::context::Context;
use crate::coordination::prefixed_coordination_store_key;
use crate::error::RETRY_AFTER;
use crate::raft::command::Command;

/// The file in which a snapshot lists its cold objects while it is being created.
pub(super) const OBJECT_LIST_FILE: &str = "COLD_FILES";

/// A restored cluster has a new id, so it ignores the pins that it inherits.
fn pin_key(context: &Context, name: &str) -> Result<Vec<u8>, Failure> {
    let key = format!("cold/{:016x}/snapshots/{name}", context.cluster_state()?.id);
    Ok(prefixed_coordination_store_key(key.as_bytes()))
}

/// Returns the name of each pinned snapshot with its encoded hashes.
fn list_pins(context: &Context) -> Result<Vec<(String, Vec<u8>)>, Failure> {
    let prefix = pin_key(context, "")?;
    let pairs = context.store.meta_table().scan_by_prefix(&prefix)?;
    let name = |key: &[u8]| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
    Ok(Vec::from_iter(
        pairs.into_iter().map(|(key, hashes)| (name(&key), hashes)),
    ))
}

/// Commits the pin, or its removal, and waits until this node has applied that.
async fn write_pin(context: &Context, name: &str, hashes: Option<Vec<u8>>) -> Result<(), Failure> {
    let (key, is_pinned) = (pin_key(context, name)?, hashes.is_some());
    let write = match (key.clone(), hashes) {
        (key, Some(value)) => MetaWrite::Put { key, value },
        (key, None) => MetaWrite::Delete { key },
    };
    let command = Command {
        conditions: Vec::new(),
        writes: vec![write],
    };
    context.commit_meta_command(&command).await?;

    let applied = async {
        while context.store.meta_table().get(&key)?.is_some() != is_pinned {
            tokio::time::sleep(RETRY_AFTER / 20).await;
        }
        Ok(())
    };
    let lagging = |_| Failure::unavailable("this node lags behind the meta group", RETRY_AFTER);
    (tokio::time::timeout(context.config.leader_wait, applied).await).map_err(lagging)?
}

/// Keeps the cold objects with these hashes until `name` is released.
pub(super) async fn pin_hashes(
    context: &Context,
    name: &str,
    hashes: impl Iterator<Item = u128>,
) -> Result<(), Failure> {
    let hashes = hashes.flat_map(u128::to_le_bytes).collect();
    write_pin(context, name, Some(hashes)).await
}

/// Keeps the cold objects of the new snapshot `name` in `dir`, if it has any.
pub(super) async fn pin_objects(context: &Context, dir: &Path, name: &str) -> Result<(), Failure> {
    let path = dir.join(OBJECT_LIST_FILE);
    let failed = |action| ReplicationError::io(path.display().to_string(), action);
    let objects = match read_object_list(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        objects => objects.map_err(failed("read"))?,
    };
    pin_hashes(context, name, objects.iter().map(|it| it.file.hash)).await?;
    tracing::warn!(
        snapshot = name,
        "the snapshot depends on cold storage; its objects are kept until you run isobar cluster release-snapshot"
    );
    Ok(std::fs::remove_file(&path).map_err(failed("remove"))?)
}

/// Stops keeping the objects of the snapshot `name`.
pub(super) async fn release_objects(context: &Context, name: &str) -> Result<(), Failure> {
    let names = Vec::from_iter(list_pins(context)?.into_iter().map(|(name, _)| name));
    if !names.iter().any(|pinned| pinned == name) {
        let pinned = match names.is_empty() {
            true => "none".to_owned(),
            false => names.join(", "),
        };
        return Err(Failure::invalid(format!(
            "cold storage keeps no objects for a snapshot {name:?}; snapshots with objects: {pinned}"
        )));
    }
    write_pin(context, name, None).await?;
    tracing::info!(snapshot = name, "released the cold objects of a snapshot");
    Ok(())
}

/// Returns the name of each snapshot with the hashes of the day files that it refers to.
pub(crate) fn list_pinned_hashes(
    context: &Context,
) -> Result<Vec<(String, BTreeSet<u128>)>, Failure> {
    let decode = |hashes: &[u8]| {
        hashes
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(u128::from_le_bytes)
            .collect()
    };
    Ok(Vec::from_iter(
        list_pins(context)?
            .into_iter()
            .map(|(name, hashes)| (name, decode(&hashes))),
    ))
}

/// Returns a note for the status if snapshots keep objects in the bucket.
pub(crate) fn pins_status_message(context: &Context) -> Option<String> {
    let names = match list_pins(context) {
        Ok(pins) => Vec::from_iter(pins.into_iter().map(|(name, _)| name)),
        Err(failure) => return Some(format!("failed to list the snapshots: {failure}")),
    };
    (!names.is_empty()).then(|| {
        format!(
            "cold storage keeps objects for the snapshots {}; when you discard one, run: isobar cluster release-snapshot NAME",
            names.join(", ")
        )
    })
}

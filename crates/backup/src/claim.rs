//! Keeps two restores in parts from creating clusters with the same id.
//!
//! The parts do not communicate, so they derive the id from the backup and the options. Each part
//! leaves a claim on that id, in the repository and in the bucket of cold storage, and a second
//! restore that finds one must be given another name.

use bucket::Store;
use model::Failure;
use replication::{RestoreIds, RestorePart};

/// The outer error is that of a request, and the inner one means that another restore has the claim.
pub(crate) async fn claim_part(
    (store, name): (&dyn Store, &str),
    prefix: &str,
    (ids, part): (RestoreIds, RestorePart),
) -> Result<Result<(), Failure>, String> {
    let key = format!("{prefix}part-{}", part.number());
    let own = format!("{:016x}\n", ids.attempt);
    let mut found = store.get(&key).await?;
    if found.is_none() {
        store.put(&key, own.clone().into()).await?;
        found = store.get(&key).await?;
    }
    if found.is_some_and(|found| found == own) {
        return Ok(Ok(()));
    }
    Ok(Err(Failure::invalid(format!(
        "part {} of this backup has been restored before, as the cluster {:016x}. If that cluster still exists, \
         it rebuilds an empty node, and a pod of its StatefulSet continues once another is ready. For a new cluster, give all parts \
         the same new --restore-id (restore.id in the Helm chart). If no node has ever started on the earlier directory, \
         you can instead delete {key} in {name}",
        part.number(),
        ids.cluster
    ))))
}

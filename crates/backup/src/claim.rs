//! Keeps a restore that can be repeated by accident from creating a second cluster.
//!
//! The parts of a restore do not communicate, so they derive the cluster's id from the backup and the
//! options, and a pod restores again whenever its volume is empty. Each leaves a claim, in the
//! repository and in the bucket of cold storage, and a second restore that finds one must be given
//! another name.

use bucket::{Store, StoreError};
use model::Failure;
use replication::{RestoreIds, RestorePart};

/// When a restore leaves a claim in the repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClaimPolicy {
    /// If it has several parts, and may write there.
    #[default]
    IfInParts,
    /// If it may write there. A restore must work with read-only credentials.
    IfAllowed,
    /// Always, because nothing else shows whether it has run before.
    Required,
}

/// The outer error is that of a request, and the inner one means that another restore has the claim.
pub(crate) async fn claim_part(
    (store, name): (&dyn Store, &str),
    prefix: &str,
    (ids, part): (RestoreIds, RestorePart),
) -> Result<Result<(), Failure>, StoreError> {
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
        "part {} of this backup has been restored before. If its cluster still exists, \
         it rebuilds an empty node, and a pod of its StatefulSet continues once another is ready. For a new cluster, give all parts \
         the same new --restore-id (restore.id in the Helm chart). If no node has ever started on the earlier directory, \
         you can instead delete {key} in {name}",
        part.number()
    ))))
}

//! Finds the tenants of a source for `--all-tenants`: Mimir has a directory for each, and Thanos Receive
//! an external label.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use model::TenantId;
use promql::quote::escape_for_terminal;

use super::catalog::{
    MAX_PREFIX_DEPTH, contains_blocks, file_name_of_path, is_renamed, list_block_dirs,
    read_block_meta,
};
use super::files::{Files, ReadError};
use super::label_policy::LabelPolicy;

/// Mimir marks a tenant so while it deletes all of its blocks.
const TENANT_DELETION_MARK: &str = "markers/tenant-deletion-mark.json";

/// The blocks of one tenant.
#[derive(Debug)]
pub(super) struct SourceTenant {
    pub(super) name: String,
    pub(super) dir: PathBuf,
    /// Whether `dir` has the blocks of other tenants too.
    pub(super) shares_dir: bool,
}

pub(super) fn find_tenants(
    files: &Files,
    source: &Path,
    policy: &LabelPolicy,
) -> Result<Vec<SourceTenant>, String> {
    let blocks = list_block_dirs(files, source)?;
    let mut labelled = BTreeSet::new();
    for dir in &blocks {
        if is_renamed(source, dir) {
            continue;
        }
        match read_block_meta(files, dir, policy) {
            Ok(block) => _ = labelled.insert(policy.tenant_of_block(&block.meta).to_owned()),
            // The import of each tenant lists the block.
            Err(ReadError::Unusable(_)) => {}
            Err(ReadError::Other(error)) => return Err(error),
        }
    }
    if labelled.contains("") {
        return Err(format!(
            "{} has blocks without the label {}; import them with --source.tenant= and --header, and the others each with its --source.tenant",
            source.display(),
            policy.tenant_label
        ));
    }
    let shared = labelled.into_iter().map(|name| SourceTenant {
        name,
        dir: source.to_owned(),
        shares_dir: true,
    });
    let mut tenants = Vec::from_iter(shared);

    // Beside the blocks of Receive, each import reports the directories that have further ones.
    let dirs = match tenants.is_empty() {
        true => files.entries(source)?,
        false => Vec::new(),
    };
    for dir in dirs {
        let name = file_name_of_path(&dir);
        if name == "lost+found" || !files.is_dir(&dir) {
            continue;
        }
        if files.exists(&dir.join(TENANT_DELETION_MARK))? {
            eprintln!(
                "skipping the tenant {}: it is marked for deletion",
                escape_for_terminal(&name)
            );
        } else if contains_blocks(files, &dir, MAX_PREFIX_DEPTH)? {
            let shares_dir = false;
            tenants.push(SourceTenant {
                name,
                dir,
                shares_dir,
            });
        }
    }
    for SourceTenant { name, .. } in &tenants {
        TenantId::new(name)
            .map_err(|error| format!("the tenant {name:?} of the source: {error}"))?;
    }
    if tenants.is_empty() {
        return Err(format!("{}: no TSDB blocks found", source.display()));
    }
    Ok(tenants)
}

//! Records in the coordination store the cluster-wide name of each rule file, whose path can be
//! spelled in several ways (see `ruler::identity`).
//!
//! | key | value |
//! |---|---|
//! | `rules/file/PATH` | the spelling that identifies the file |
//! | `rules/files-version` | changes whenever files are added |

use model::Failure;
use replication::coordination::Coordinator;
use ruler::identity::{RuleFile, RuleFileAliases};

const PREFIX: &str = "rules/file/";
pub(super) const VERSION_KEY: &[u8] = b"rules/files-version";

/// Reads the cluster-wide name of each rule file path from this node's replica of the meta group.
fn read_rule_file_aliases(coordinator: &Coordinator) -> Result<RuleFileAliases, Failure> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pairs = coordinator.list_entries_with_key_prefix(PREFIX.as_bytes())?;
    let records = pairs
        .iter()
        .map(|(key, value)| (text(&key[PREFIX.len()..]), text(value)));
    Ok(RuleFileAliases::from_names_by_path(records.collect()))
}

/// Registers the rule `files` in the coordination store. Returns the cluster-wide names, including
/// those of `files`, and whether all of them are committed. They are not if another node registered
/// first or there is no quorum; call again in that case.
pub(super) async fn register_rule_file_aliases(
    coordinator: &Coordinator,
    files: &[RuleFile],
) -> Result<(RuleFileAliases, bool), Failure> {
    let mut aliases = read_rule_file_aliases(coordinator)?;
    let key = |path: &str| format!("{PREFIX}{path}").into_bytes();
    let records = aliases.register_new_rule_files(files);
    if records.is_empty() {
        return Ok((aliases, true));
    }

    let expect = records.keys().map(|path| (key(path), None)).collect();
    let version = (
        VERSION_KEY.to_vec(),
        Some(aliases.path_count().to_string().into_bytes()),
    );
    let writes = records
        .into_iter()
        .map(|(path, source)| (key(&path), Some(source.into_bytes())));
    let change = coordinator.compare_and_set(expect, writes.chain([version]).collect());
    let is_recorded = matches!(
        tokio::time::timeout(super::RECORD_TIMEOUT, change).await,
        Ok(Ok(true))
    );
    Ok((aliases, is_recorded))
}

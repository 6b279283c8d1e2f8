//! Finds the blocks of a directory, and decides from their `meta.json` and markers which to import
//! and with which labels.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use formats::tsdb::Meta;
use model::time::{format_duration, format_rfc3339};
use model::{Labels, TimeRange};

use super::files::{Files, ReadError};
use super::label_policy::{LabelPolicy, REPLICA_LABELS};
use super::replaced::is_replaced_by;
use super::selection::format_series;
use super::source::intersect_ranges;

pub(super) const META: &str = "meta.json";
pub(super) const DELETION_MARK: &str = "deletion-mark.json";
/// How many levels of subdirectories are searched for blocks that the import would miss.
pub(super) const MAX_PREFIX_DEPTH: usize = 4;

/// A block to import.
#[derive(Clone, Debug)]
pub(super) struct Block {
    pub(super) files: Files,
    pub(super) dir: PathBuf,
    pub(super) meta: Meta,
    /// The block's external labels, without replica labels and internal ones.
    pub(super) external: Labels,
    /// The external labels that identify the block's replica.
    pub(super) replica: Labels,
    /// The names of the replica labels inside the block's series.
    pub(super) series_replica_labels: Vec<String>,
    /// Whether the user has to state if the `replica` label of the block's series identifies an HA
    /// replica. See [`LabelPolicy::is_replica_label_ambiguous`].
    pub(super) is_replica_ambiguous: bool,
    pub(super) is_from_receive: bool,
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The blocks to import, sorted by external labels, replica and ID.
    pub(super) blocks: Vec<Block>,
    /// Informational messages about import decisions that lose no samples, such as skipping a block
    /// that others replace.
    pub(super) notes: Vec<String>,
    /// Messages about samples in the directory that will not be imported.
    pub(super) omissions: Vec<String>,
}

/// Returns a function that prefixes an error with `path`.
pub(super) fn prefix_error_with_path<E: Display>(path: &Path) -> impl Fn(E) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

pub(super) fn file_name_of_path(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Whether `dir` is a block, or was one before it was renamed. Unfinished blocks, which have a suffix
/// such as `.tmp-for-creation` after their ID, do not count.
fn is_block_dir(files: &Files, dir: &Path) -> Result<bool, String> {
    let name = file_name_of_path(dir);
    Ok(files.is_dir(dir)
        && (is_block_id(&name) || !name.contains(".tmp") && files.exists(&dir.join(META))?))
}

/// Whether Prometheus, Thanos and Mimir would ignore the block `dir` of `source`. Mimir's runbook
/// hides a corrupt block as `corrupted-ULID`.
pub(super) fn is_renamed(source: &Path, dir: &Path) -> bool {
    dir != source && !is_block_id(&file_name_of_path(dir))
}

fn is_block_id(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_digit() || byte.is_ascii_uppercase();
    name.len() == 26 && name.bytes().all(is_allowed)
}

pub(super) fn list_block_dirs(files: &Files, source: &Path) -> Result<Vec<PathBuf>, String> {
    if files.exists(&source.join(META))? || files.exists(&source.join("index"))? {
        return Ok(vec![source.to_owned()]);
    }

    let mut dirs = Vec::new();
    for dir in files.entries(source)? {
        if is_block_dir(files, &dir)? {
            dirs.push(dir);
        }
    }
    Ok(dirs)
}

/// Finds the blocks of `source` that overlap `range`.
pub(super) fn find_blocks(
    files: &Files,
    source: &Path,
    policy: &LabelPolicy,
    range: TimeRange,
) -> Result<Catalog, String> {
    let mut catalog = Catalog::default();
    let mut downsampled = Vec::new();
    let mut marked_for_deletion = Vec::new();
    let mut newest_block_end = None;
    let mut has_other_tenants = false;

    let dirs = list_block_dirs(files, source)?;
    for dir in &dirs {
        if is_renamed(source, dir) {
            catalog.omissions.push(format!(
                "skipping block {}: its name is no ULID, so its server ignores it too. To import it, name it as the source",
                file_name_of_path(dir)
            ));
            continue;
        }
        let mark = match read_deletion_mark(files, source, dir) {
            Ok(mark) => mark,
            Err(error) => {
                catalog.omissions.push(error.into_omission(dir)?);
                continue;
            }
        };
        // Deleting a block removes its `meta.json` first, so a marked block without that file is
        // partly deleted.
        if mark.is_some() && !files.exists(&dir.join(META))? {
            catalog.notes.push(format!(
                "skipping block {}: it is marked for deletion",
                file_name_of_path(dir)
            ));
            continue;
        }
        let block = match read_block_meta(files, dir, policy) {
            Ok(block) => block,
            Err(error) => {
                catalog.omissions.push(error.into_omission(dir)?);
                continue;
            }
        };
        if !policy.is_tenant_selected(&block.meta) {
            has_other_tenants = true;
            continue;
        }
        if block.meta.is_deletable {
            catalog.notes.push(format!(
                "skipping block {}: it is marked for deletion",
                file_name_of_path(dir)
            ));
            continue;
        }

        if mark.is_none() {
            newest_block_end = newest_block_end.max(Some(block.meta.max_time));
        }
        if intersect_ranges(
            range,
            TimeRange::from_inclusive_bounds(block.meta.min_time, block.meta.max_time),
        )
        .is_some()
        {
            match mark {
                Some(mark) => marked_for_deletion.push((block, mark)),
                None if block.meta.resolution == 0 => catalog.blocks.push(block),
                None => downsampled.push(block),
            }
        }
    }
    catalog
        .blocks
        .sort_by(|a, b| (&a.external, &a.replica, &a.dir).cmp(&(&b.external, &b.replica, &b.dir)));

    for (block, mark) in &marked_for_deletion {
        catalog.skip_block_marked_for_deletion(block, mark);
    }
    for block in &downsampled {
        catalog.skip_downsampled_block(block);
    }

    let metas: Vec<&Meta> = catalog.blocks.iter().map(|block| &block.meta).collect();
    policy
        .check_tenants_not_mixed(&metas)
        .map_err(prefix_error_with_path(source))?;
    catalog.warn_about_kept_external_labels(policy);
    if has_other_tenants && policy.server_has_tenants == Some(false) {
        catalog.add_tenant_label_to_blocks(policy);
    }
    catalog.add_external_label_notes();

    let head_omission = match newest_block_end {
        _ if matches!(files, Files::Bucket(_)) => None,
        Some(newest) if newest > range.until => out_of_order_samples_warning(source)?,
        _ => wal_only_samples_warning(source, newest_block_end)?,
    };
    let nested = subdirectories_with_blocks(files, source, &dirs)?;
    if dirs.is_empty() {
        return Err(no_blocks_error(source, head_omission, &nested));
    }
    if let Files::Bucket(bucket) = files {
        bucket.check_buffer_fits(&catalog.blocks)?;
    }
    catalog.omissions.extend(head_omission);
    if !nested.is_empty() {
        let nested = nested.join(", ");
        catalog.omissions.push(format!(
            "the blocks in these subdirectories are NOT imported; import each on its own: {nested}"
        ));
    }
    Ok(catalog)
}

/// Returns the text of the block's deletion mark, if it has one.
fn read_deletion_mark(
    files: &Files,
    source: &Path,
    dir: &Path,
) -> Result<Option<String>, ReadError> {
    // Mimir also keeps a copy of each deletion mark in the `markers` directory.
    let global_mark = source
        .join("markers")
        .join(format!("{}-{DELETION_MARK}", file_name_of_path(dir)));
    for path in [dir.join(DELETION_MARK), global_mark] {
        if files.exists(&path)? {
            return (files.read(&path))
                .map(|text| Some(String::from_utf8_lossy(&text).into_owned()))
                .map_err(ReadError::of_file(&path));
        }
    }
    Ok(None)
}

pub(super) fn read_block_meta(
    files: &Files,
    dir: &Path,
    policy: &LabelPolicy,
) -> Result<Block, ReadError> {
    let path = dir.join(META);
    let json = files.read(&path).map_err(ReadError::of_file(&path))?;
    let meta = Meta::parse(&json).map_err(ReadError::of_file(&path))?;
    let labels = Labels::from_pairs(&meta.labels).map_err(prefix_error_with_path(&path))?;

    Ok(Block {
        files: files.clone(),
        dir: dir.to_owned(),
        external: labels.filter_labels_by_name(|name| policy.is_external_label_imported(name)),
        replica: labels.filter_labels_by_name(|name| policy.is_block_replica_label(name)),
        series_replica_labels: policy.series_replica_labels(&meta),
        is_replica_ambiguous: policy.is_replica_label_ambiguous(&meta),
        is_from_receive: policy.is_from_thanos_receive(&meta),
        meta,
    })
}

impl Catalog {
    /// Records that a block with a deletion mark is skipped. Unless other blocks replace it, this
    /// is reported as omitted data: a copy of the directory made during a compaction can have the
    /// mark but lack the replacement block.
    fn skip_block_marked_for_deletion(&mut self, block: &Block, mark: &str) {
        let skipping = format!(
            "skipping block {}: it is marked for deletion",
            file_name_of_path(&block.dir)
        );
        let was_compacted = mark.contains("compacted block");
        if block.meta.resolution != 0 || is_replaced_by(block, &self.blocks, !was_compacted) {
            self.notes.push(skipping);
        } else {
            self.omissions.push(format!(
                "{skipping}, and NO other block replaces it; remove the mark to import it"
            ));
        }
    }

    fn skip_downsampled_block(&mut self, block: &Block) {
        let Meta {
            min_time,
            max_time,
            resolution,
            ..
        } = block.meta;
        let skipping = format!(
            "skipping block {}: it is downsampled to {}",
            file_name_of_path(&block.dir),
            format_duration(resolution)
        );
        if is_replaced_by(block, &self.blocks, true) {
            self.notes
                .push(format!("{skipping}, and raw blocks cover its time range"));
        } else {
            let from = format_rfc3339(min_time);
            let to = format_rfc3339(max_time);
            self.omissions.push(format!(
                "{skipping}, and raw blocks do NOT cover all of {from} to {to}"
            ));
        }
    }

    /// Adds the tenant label to the blocks. On a server without tenants, only this label keeps the
    /// series of the bucket's tenants apart.
    fn add_tenant_label_to_blocks(&mut self, policy: &LabelPolicy) {
        let Some(tenant) = policy.tenant.as_ref().filter(|tenant| !tenant.is_empty()) else {
            return;
        };
        let label = &policy.tenant_label;
        for block in &mut self.blocks {
            block.external = block.external.with_label(label, tenant);
        }
        self.notes.push(format!(
            "warning: the label {label} is kept, because the source has other tenants and the server has no multi-tenancy. If \
             only this tenant is imported, --remove-label={label}={tenant} removes it"
        ));
    }

    fn warn_about_kept_external_labels(&mut self, policy: &LabelPolicy) {
        let replicas = REPLICA_LABELS.map(|name| (name, "--replica-label"));
        for (name, flag) in replicas
            .into_iter()
            .chain([(policy.tenant_label.as_str(), "--source.tenant")])
        {
            if self
                .blocks
                .iter()
                .any(|block| block.external.get(name).is_some())
            {
                self.notes.push(format!(
                    "warning: the external label {name} is added, which live writes may lack; see {flag}"
                ));
            }
        }
    }

    fn add_external_label_notes(&mut self) {
        for blocks in self.blocks.chunk_by(|a, b| a.external == b.external) {
            let replicas: BTreeSet<&Labels> = blocks.iter().map(|block| &block.replica).collect();
            let mut note = format!(
                "{} block{}",
                blocks.len(),
                if blocks.len() == 1 { "" } else { "s" }
            );
            if !blocks[0].external.is_empty() {
                note += &format!(
                    " with the external labels {}",
                    format_series(&blocks[0].external)
                );
            }
            if replicas.iter().any(|replica| !replica.is_empty()) {
                let names: Vec<String> = replicas.into_iter().map(format_series).collect();
                note += &format!(
                    ", of the replicas {} in order of preference",
                    names.join(", ")
                );
            }
            self.notes.push(note);
        }
    }
}

/// Returns the warning for a data directory whose WAL has samples after `newest`, the end of its
/// blocks.
fn wal_only_samples_warning(source: &Path, newest: Option<i64>) -> Result<Option<String>, String> {
    let (files, wal) = (Files::Local, source.join("wal"));
    if !files.exists(&wal)? {
        return Ok(None);
    }

    let mut last_write = None;
    for path in files.entries(&wal)? {
        let file = path.metadata().map_err(prefix_error_with_path(&path))?;
        if file.len() > 0 {
            last_write = last_write.max(Some(
                file.modified().map_err(prefix_error_with_path(&path))?,
            ));
        }
    }
    let Some(last_write) = last_write else {
        return Ok(None);
    };

    let until = format_rfc3339(
        last_write
            .duration_since(UNIX_EPOCH)
            .map_or(0, |age| age.as_secs() as i64 + 1)
            * 1000,
    );
    let missing = match newest.map(format_rfc3339) {
        Some(from) => format!("the samples from {from} to {until}"),
        None => format!("all samples, up to {until},"),
    };
    Ok(Some(format!(
        "{missing} are only in the WAL of {} and are NOT imported. To get them, import a snapshot (POST \
         /api/v1/admin/tsdb/snapshot, with --web.enable-admin-api), or Prometheus's /api/v1/read URL with --start and --end",
        source.display()
    )))
}

/// Returns the warning for a data directory whose head has out-of-order samples, which can be older
/// than the end of its blocks.
fn out_of_order_samples_warning(source: &Path) -> Result<Option<String>, String> {
    let (files, log) = (Files::Local, source.join("wbl"));
    if !files.exists(&log)? {
        return Ok(None);
    }
    for path in files.entries(&log)? {
        if path
            .metadata()
            .map_err(prefix_error_with_path(&path))?
            .len()
            > 0
        {
            return Ok(Some(format!(
                "out-of-order samples may be only in {} and are NOT imported. To get them, import Prometheus's /api/v1/read URL",
                log.display()
            )));
        }
    }
    Ok(None)
}

/// Returns the names of the directories in `source` that hold further blocks, such as a tenant's
/// directory or a Thanos prefix.
fn subdirectories_with_blocks(
    files: &Files,
    source: &Path,
    blocks: &[PathBuf],
) -> Result<Vec<String>, String> {
    // In a Prometheus data directory, these subdirectories hold only links to the same blocks.
    let link_dirs: &[&str] = if files.exists(&source.join("wal"))? {
        &["snapshots", "thanos"]
    } else {
        &[]
    };

    let mut nested = Vec::new();
    for dir in files.entries(source)? {
        let is_other = blocks.binary_search(&dir).is_err()
            && !link_dirs.contains(&file_name_of_path(&dir).as_str());
        if is_other && contains_blocks(files, &dir, MAX_PREFIX_DEPTH)? {
            nested.push(file_name_of_path(&dir));
        }
    }
    Ok(nested)
}

pub(super) fn contains_blocks(files: &Files, dir: &Path, depth: usize) -> Result<bool, String> {
    let name = file_name_of_path(dir);
    let is_unfinished = name
        .split_once(".tmp")
        .is_some_and(|(id, _)| is_block_id(id));
    // Only root can list `lost+found`.
    if depth == 0 || !files.is_dir(dir) || is_unfinished || name == "lost+found" {
        return Ok(false);
    }
    for entry in files.entries(dir)? {
        if is_block_dir(files, &entry)? || contains_blocks(files, &entry, depth - 1)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the error message for a directory without blocks.
fn no_blocks_error(source: &Path, head: Option<String>, nested: &[String]) -> String {
    let hint = match head {
        Some(head) => format!("; {head}"),
        None if nested.is_empty() => String::new(),
        None => format!(
            "; these subdirectories have some, import each on its own, or with --all-tenants: {}",
            nested.join(", ")
        ),
    };
    prefix_error_with_path(source)(format!("no TSDB blocks found{hint}"))
}

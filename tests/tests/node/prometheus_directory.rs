//! A node that is started on the data directory of a Prometheus prints the import command and
//! changes nothing.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use testkit::node::{Node, free_loopback_address};

/// Returns the mode, size and ctime of `path` and everything below it.
fn collect_file_metadata_recursively(
    path: &Path,
) -> Result<BTreeMap<PathBuf, (u32, u64, i64, i64)>> {
    let meta = path.metadata()?;
    let mut entries = BTreeMap::from([(
        path.to_owned(),
        (meta.mode(), meta.size(), meta.ctime(), meta.ctime_nsec()),
    )]);
    if meta.is_dir() {
        for entry in path.read_dir()? {
            entries.extend(collect_file_metadata_recursively(&entry?.path())?);
        }
    }
    Ok(entries)
}

#[test]
fn a_node_on_a_prometheus_directory_prints_the_import_command_and_changes_nothing() -> Result<()> {
    let temp = tempfile::tempdir()?;
    let join = format!("--cluster.join={}", free_loopback_address()?);
    let root = temp.path().display();

    for (name, content, argument) in [
        (
            "blocks",
            "01HQ3X9T4ZC9W3K5D2S8M7N6P5/meta.json",
            format!("{root}/blocks"),
        ),
        ("it's new", "wal/00000000", format!(r"'{root}/it'\''s new'")),
    ] {
        let dir = temp.path().join(name);
        for file in ["lock", "queries.active", content].map(|file| dir.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap_or(&dir))?;
            std::fs::write(file, "{}")?;
        }

        let before = collect_file_metadata_recursively(&dir)?;
        for role in [&["--role=all"][..], &["--role=query", &join]] {
            let (status, log) = Node::spawn(&dir, &[&["--config.file=/dev/null"], role].concat())?
                .wait_for_exit()?;
            let command = format!("isobar tsdb import --server=URL {argument}");
            ensure!(
                status.code() == Some(1) && log.iter().any(|line| line.trim() == command),
                "{role:?}: {log:#?}"
            );
            ensure!(
                collect_file_metadata_recursively(&dir)? == before,
                "{role:?} changed {name}"
            );
        }
    }
    Ok(())
}

//! Lists the copies of data in a data directory that an erasure leaves to the operator.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use model::Failure;
use model::time::parse_compact_time;

use crate::ReplicationError;
use crate::context::Context;

fn list_names(dir: &Path) -> Result<Vec<String>, ReplicationError> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries,
    };
    let names = entries.and_then(|entries| {
        (entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))).collect()
    });
    names.map_err(ReplicationError::io(dir.display().to_string(), "list"))
}

/// Returns whether a segment at or below `path` may have been created by `erased_ms`.
fn has_older_segment(path: &Path, erased_ms: Option<i64>) -> Result<bool, ReplicationError> {
    if path.extension().is_some_and(|it| it == "segment") {
        let created = path.metadata().and_then(|it| it.created()).ok();
        let erased = erased_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms.unsigned_abs()));
        return Ok(created
            .zip(erased)
            .is_none_or(|(created, erased)| created <= erased));
    }
    if path.is_dir() {
        for name in list_names(path)? {
            if has_older_segment(&path.join(name), erased_ms)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

pub(super) fn list(context: &Context, erased_ms: Option<i64>) -> Result<Vec<String>, Failure> {
    let mut snapshots = list_names(&context.data_dir.snapshots_dir())?;
    snapshots.retain(|name| {
        parse_compact_time(name)
            .zip(erased_ms)
            .is_none_or(|(start, erased)| start <= erased)
    });
    snapshots.sort();
    let mut copies = Vec::from_iter(
        snapshots
            .iter()
            .map(|name| format!("the snapshot snapshots/{name}")),
    );

    for (dir, contents) in [
        ("damaged", "corrupt data from before a rebuild"),
        ("quarantine", "the state of divergent replicas"),
        ("log/quarantine", "WAL segments from before a salvage"),
        ("incoming", "an unfinished transfer"),
        ("downloads", "day files of a restore"),
    ] {
        if !list_names(&context.data_dir.dir().join(dir))?.is_empty() {
            copies.push(format!("{contents} in {dir}/"));
        }
    }
    let dir = context.data_dir.dir();
    if list_names(&dir.join("scrape"))?
        .iter()
        .any(|name| name.starts_with("buffer"))
    {
        copies.push("scrapes that are not stored yet in scrape/".to_owned());
    }
    if has_older_segment(&dir.join("remote-write"), erased_ms)? {
        copies.push("the queue of remote write in remote-write/".to_owned());
    }
    if context.store.has_quarantined_records()? {
        copies.push("corrupt records that a salvage has quarantined in db/".to_owned());
    }
    Ok(copies)
}

//! Lists the copies of data in a data directory that an erasure leaves to the operator.

use std::io::ErrorKind;
use std::path::Path;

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
        ("log/quarantine", "WAL segments from before a salvage"),
        ("incoming", "an unfinished transfer"),
        ("remote-write", "the queue of remote write"),
    ] {
        if !list_names(&context.data_dir.dir().join(dir))?.is_empty() {
            copies.push(format!("{contents} in {dir}/"));
        }
    }
    if context.store.has_quarantined_records()? {
        copies.push("corrupt records that a salvage has quarantined in db/".to_owned());
    }
    Ok(copies)
}

//! The contents of a bucket, as the size of each object by its key.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};

pub(crate) type Objects = BTreeMap<String, u64>;

/// Returns the objects that are day files. Each test file is small enough for one part.
pub(crate) fn day_objects(mut objects: Objects) -> Objects {
    objects.retain(|key, _| key.ends_with(".0"));
    objects
}

pub(crate) fn directory_config(dir: &Path) -> Value {
    json!({"type": "FILESYSTEM", "config": {"directory": dir}})
}

/// Lists the day files in a bucket of the type `FILESYSTEM`.
pub(crate) fn day_objects_in_directory(root: &Path) -> Result<Objects> {
    let (mut objects, mut pending) = (Objects::new(), vec![root.to_owned()]);
    while let Some(dir) = pending.pop() {
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                pending.push(path);
            } else if path.extension().is_some_and(|part| part == "0") {
                let key = path.strip_prefix(root)?.display().to_string();
                objects.insert(key, entry.metadata()?.len());
            }
        }
    }
    Ok(objects)
}

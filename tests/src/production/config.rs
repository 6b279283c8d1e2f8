//! The nodes' configuration file, which the workloads assemble, and the files that it refers to.

use std::path::PathBuf;

use anyhow::Result;
use serde_json::{Value, json};
use tempfile::TempDir;

pub(super) struct Config {
    /// The content of `prometheus.yml`; JSON is valid YAML.
    pub(super) document: Value,
    directory: TempDir,
}

impl Config {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            document: json!({"global": {"evaluation_interval": "20s"}, "isobar": {"region": "eu"}}),
            directory: tempfile::tempdir()?,
        })
    }

    pub(super) fn merge_config_fragment(&mut self, fragment: Value) {
        merge_json(&mut self.document, fragment);
    }

    /// Returns the path of `name` in the configuration directory that all nodes share.
    pub(super) fn file_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn write_file(&self, name: &str, content: &Value) -> Result<PathBuf> {
        let path = self.file_path(name);
        std::fs::write(&path, content.to_string())?;
        Ok(path)
    }
}

/// Merges the JSON `fragment` into `document`: merges mappings, appends to lists and replaces other
/// values.
pub(super) fn merge_json(document: &mut Value, fragment: Value) {
    match (document, fragment) {
        (Value::Object(existing), Value::Object(added)) => {
            for (key, value) in added {
                merge_json(existing.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Array(existing), Value::Array(added)) => existing.extend(added),
        (existing, added) => *existing = added,
    }
}

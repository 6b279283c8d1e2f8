//! Determines which rule files are the same file, however nodes spell their paths.
//!
//! A file is identified by its path relative to the configuration file, by its absolute path, and
//! by its absolute path with symbolic links resolved. The first node that loads it records the path
//! as its own configuration spells it under all of these paths. That spelling is the cluster-wide
//! name of the file, and identifies its rule groups on every node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

/// A rule file of this node.
#[derive(Clone, Debug)]
pub struct RuleFile {
    /// The path of the rule file exactly as it is written in this node's configuration.
    spelling: String,
    /// The paths under which the rule file may be registered in the coordination store, the most
    /// portable first.
    paths: Vec<String>,
}

/// Returns `path` without `.` components, and with each `..` resolved if a directory precedes it.
fn normalize_path(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for part in path.components() {
        match (part, out.components().next_back()) {
            (Component::CurDir, _) => {}
            (Component::ParentDir, Some(Component::Normal(_))) => drop(out.pop()),
            _ => out.push(part),
        }
    }
    out
}

impl RuleFile {
    /// Describes the rule file at `path`, which is named by the configuration file in `config_dir`.
    pub fn from_path(path: &Path, config_dir: &Path) -> Self {
        let absolute = |path: &Path| {
            std::path::absolute(Path::new(".").join(path))
                .ok()
                .map(|path| normalize_path(&path))
        };
        let canonical = |dir: &Path| Path::new(".").join(dir).canonicalize().ok();
        // Resolve only the directory: the files of a ConfigMap are links whose targets change with
        // every update.
        let resolved = path
            .parent()
            .and_then(canonical)
            .zip(path.file_name())
            .map(|(dir, name)| dir.join(name));
        let relative_to = |path: Option<&Path>, dir: Option<PathBuf>| {
            Some(normalize_path(path?.strip_prefix(dir?).ok()?))
        };

        let paths = [
            relative_to(absolute(path).as_deref(), absolute(config_dir)),
            relative_to(resolved.as_deref(), canonical(config_dir)),
            relative_to(Some(path), Some(config_dir.to_owned())),
            absolute(path),
            resolved,
        ];
        let paths = paths
            .into_iter()
            .flatten()
            .map(|path| path.to_string_lossy().into_owned())
            .collect();
        Self {
            spelling: path.to_string_lossy().into_owned(),
            paths,
        }
    }

    /// Creates the identity of rule groups that do not come from a file. `title` takes the place of
    /// the path, and is the same on every node.
    pub fn without_file_on_disk(title: &str) -> Self {
        Self {
            spelling: title.to_owned(),
            paths: vec![title.to_owned()],
        }
    }
}

/// Maps each known path of a rule file to the file's cluster-wide name, which is the path as the
/// first node to load it spelled it.
#[derive(Debug, Default)]
pub struct RuleFileAliases(BTreeMap<String, String>);

impl RuleFileAliases {
    /// Wraps the map from rule file paths to cluster-wide file names that the cluster has recorded.
    pub fn from_names_by_path(records: BTreeMap<String, String>) -> Self {
        Self(records)
    }

    /// Returns the number of rule file paths that have a cluster-wide name.
    pub fn path_count(&self) -> usize {
        self.0.len()
    }

    fn cluster_wide_name(&self, file: &RuleFile) -> Option<&String> {
        file.paths.iter().find_map(|path| self.0.get(path))
    }

    /// Returns a unique cluster-wide name for each of the rule `files`, keyed by the path as this
    /// node's configuration spells it.
    pub fn cluster_wide_rule_file_names<'f>(
        &self,
        files: &'f [RuleFile],
    ) -> BTreeMap<&'f str, String> {
        let (recorded, new): (Vec<_>, Vec<_>) = files
            .iter()
            .partition(|file| self.cluster_wide_name(file).is_some());
        let mut taken = BTreeSet::new();
        let source = |file: &'f RuleFile| {
            let mut source = self
                .cluster_wide_name(file)
                .unwrap_or(&file.spelling)
                .clone();
            while !taken.insert(source.clone()) {
                source = format!("{source}:{}", file.spelling);
            }
            (file.spelling.as_str(), source)
        };
        recorded.into_iter().chain(new).map(source).collect()
    }

    /// Returns the name that takes the place of a file name for the API-managed rule groups in
    /// `namespace`: the namespace itself, with a prefix if a rule file already has that name.
    pub fn cluster_wide_namespace_name(&self, namespace: &str) -> String {
        // The prefix cannot collide with another namespace, because no namespace begins with a
        // slash.
        let prefix = if self.0.values().any(|file| file == namespace) {
            "/stored/"
        } else {
            ""
        };
        format!("{prefix}{namespace}")
    }

    /// Adds the rule `files` that have no cluster-wide name yet, and returns the new entries.
    pub fn register_new_rule_files(&mut self, files: &[RuleFile]) -> BTreeMap<String, String> {
        let sources = self.cluster_wide_rule_file_names(files);
        let unknown = files
            .iter()
            .filter(|file| self.cluster_wide_name(file).is_none());
        let records = unknown.flat_map(|file| {
            file.paths
                .iter()
                .map(|path| (path.clone(), sources[&*file.spelling].clone()))
        });
        let records: BTreeMap<String, String> = records.collect();
        self.0.extend(records.clone());
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_paths_to_a_rule_file_map_to_the_first_registered_name() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for dir in ["a/rules", "b/rules", "c", "shared"] {
            std::fs::create_dir_all(at(dir)).unwrap();
        }
        std::os::unix::fs::symlink(at("a"), at("link")).unwrap();

        let mut aliases = RuleFileAliases::default();
        let mut source = |path: &str, config: &str| {
            let files = [RuleFile::from_path(&at(path), &at(config))];
            aliases.register_new_rule_files(&files);
            aliases
                .cluster_wide_rule_file_names(&files)
                .into_values()
                .next()
                .unwrap()
        };

        let first = source("a/rules/r.yml", "a");
        assert_eq!(Path::new(&first), at("a/rules/r.yml"));
        for (path, config) in [
            ("a/./rules/../rules//r.yml", "a/."),
            ("link/rules/r.yml", "a"),
            ("b/rules/r.yml", "b"),
            ("c/../a/rules/r.yml", "c"),
            ("link/rules/r.yml", "c"),
        ] {
            assert_eq!(source(path, config), first, "{path} of {config}");
        }

        assert_ne!(source("a/r.yml", "a"), first);
        assert_eq!(
            source("shared/r.yml", "c"),
            source("b/../shared/r.yml", "b")
        );
    }

    #[test]
    fn rule_files_and_namespaces_get_distinct_identities() {
        let recorded = |path: &str| (path.to_owned(), "r.yml".to_owned());
        let aliases = RuleFileAliases([recorded("x.yml"), recorded("y.yml")].into());
        let files = ["r.yml", "x.yml", "y.yml"].map(RuleFile::without_file_on_disk);
        let mut identities: BTreeSet<String> = aliases
            .cluster_wide_rule_file_names(&files)
            .into_values()
            .collect();
        identities.insert(aliases.cluster_wide_namespace_name("r.yml"));
        assert_eq!(identities.len(), 4, "{identities:?}");
        assert_eq!(aliases.cluster_wide_namespace_name("team"), "team");
    }
}

//! Determines which rule files are the same file, however nodes spell their paths.
//!
//! A file is known by its path relative to the configuration file, by its absolute path, and by that with
//! symbolic links resolved. The first node that loads it records its own spelling under all of these, and
//! that spelling identifies the file's groups on every node. It also identifies them on nodes that record
//! nothing, so that no group runs twice during an upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

/// A rule file of this node.
#[derive(Clone, Debug)]
pub struct RuleFile {
    /// The path as this node's configuration spells it.
    spelling: String,
    /// The paths under which the file may be recorded, the most portable first.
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
            std::path::absolute(Path::new(".").join(path)).ok().map(|path| normalize_path(&path))
        };
        let canonical = |dir: &Path| Path::new(".").join(dir).canonicalize().ok();
        // Resolve only the directory: the files of a ConfigMap are links whose targets change with
        // every update.
        let resolved =
            path.parent().and_then(canonical).zip(path.file_name()).map(|(dir, name)| dir.join(name));
        let relative_to =
            |path: Option<&Path>, dir: Option<PathBuf>| Some(normalize_path(path?.strip_prefix(dir?).ok()?));

        let paths = [
            relative_to(absolute(path).as_deref(), absolute(config_dir)),
            relative_to(resolved.as_deref(), canonical(config_dir)),
            relative_to(Some(path), Some(config_dir.to_owned())),
            absolute(path),
            resolved,
        ];
        let paths = paths.into_iter().flatten().map(|path| path.to_string_lossy().into_owned()).collect();
        Self { spelling: path.to_string_lossy().into_owned(), paths }
    }

    /// Describes rules that do not come from a file, under a title that is the same on every node.
    pub fn from_title(title: &str) -> Self {
        Self { spelling: title.to_owned(), paths: vec![title.to_owned()] }
    }
}

/// The recorded spellings by path.
#[derive(Debug, Default)]
pub struct RuleFileAliases(BTreeMap<String, String>);

impl RuleFileAliases {
    /// Wraps the spellings that the cluster has recorded, by path.
    pub fn from_records(records: BTreeMap<String, String>) -> Self {
        Self(records)
    }

    /// Returns the number of paths that have a spelling.
    pub fn path_count(&self) -> usize {
        self.0.len()
    }

    fn recorded_spelling(&self, file: &RuleFile) -> Option<&String> {
        file.paths.iter().find_map(|path| self.0.get(path))
    }

    /// Returns a unique identity for each of `files`, keyed by this node's spelling.
    pub fn file_identities<'f>(&self, files: &'f [RuleFile]) -> BTreeMap<&'f str, String> {
        let (recorded, new): (Vec<_>, Vec<_>) =
            files.iter().partition(|file| self.recorded_spelling(file).is_some());
        let mut taken = BTreeSet::new();
        let source = |file: &'f RuleFile| {
            let mut source = self.recorded_spelling(file).unwrap_or(&file.spelling).clone();
            while !taken.insert(source.clone()) {
                source = format!("{source}:{}", file.spelling);
            }
            (file.spelling.as_str(), source)
        };
        recorded.into_iter().chain(new).map(source).collect()
    }

    /// Returns the identity of the stored groups in `namespace`: its name, with a prefix if that
    /// name already identifies a file.
    pub fn namespace_identity(&self, namespace: &str) -> String {
        // No namespace begins with a slash.
        let prefix = if self.0.values().any(|file| file == namespace) { "/stored/" } else { "" };
        format!("{prefix}{namespace}")
    }

    /// Adds those of `files` that are not recorded yet, and returns the new records.
    pub fn add_new_files(&mut self, files: &[RuleFile]) -> BTreeMap<String, String> {
        let sources = self.file_identities(files);
        let unknown = files.iter().filter(|file| self.recorded_spelling(file).is_none());
        let records = unknown
            .flat_map(|file| file.paths.iter().map(|path| (path.clone(), sources[&*file.spelling].clone())));
        let records: BTreeMap<String, String> = records.collect();
        self.0.extend(records.clone());
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_file_has_the_identity_of_the_first() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for dir in ["a/rules", "b/rules", "c", "shared"] {
            std::fs::create_dir_all(at(dir)).unwrap();
        }
        std::os::unix::fs::symlink(at("a"), at("link")).unwrap();

        let mut aliases = RuleFileAliases::default();
        let mut source = |path: &str, config: &str| {
            let files = [RuleFile::from_path(&at(path), &at(config))];
            aliases.add_new_files(&files);
            aliases.file_identities(&files).into_values().next().unwrap()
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
        assert_eq!(source("shared/r.yml", "c"), source("b/../shared/r.yml", "b"));
    }

    #[test]
    fn no_two_files_and_no_namespace_share_an_identity() {
        let recorded = |path: &str| (path.to_owned(), "r.yml".to_owned());
        let aliases = RuleFileAliases([recorded("x.yml"), recorded("y.yml")].into());
        let files = ["r.yml", "x.yml", "y.yml"].map(RuleFile::from_title);
        let mut identities: BTreeSet<String> = aliases.file_identities(&files).into_values().collect();
        identities.insert(aliases.namespace_identity("r.yml"));
        assert_eq!(identities.len(), 4, "{identities:?}");
        assert_eq!(aliases.namespace_identity("team"), "team");
    }
}

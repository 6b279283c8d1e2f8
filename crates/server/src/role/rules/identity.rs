//! Which rule files are the same file, however nodes spell their paths.
//!
//! A file is known by its path relative to the configuration file, by its absolute path, and by that with
//! symbolic links resolved. The first node that loads it records its own spelling under all of these, and
//! that spelling identifies the file's groups on every node. It also identifies them on nodes that record
//! nothing, so that no group runs twice during an upgrade.
//!
//! | key | value |
//! |---|---|
//! | `rules/file/PATH` | the spelling that identifies the file |
//! | `rules/files-version` | changes whenever files are added |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use model::Failure;
use replication::coordination::Coordinator;

const PREFIX: &str = "rules/file/";
pub(super) const VERSION: &[u8] = b"rules/files-version";

/// A rule file of this node.
#[derive(Clone, Debug)]
pub(super) struct RuleFile {
    /// As this node spells it.
    pub(super) spelled: String,
    /// What it may be known by, the most portable first.
    paths: Vec<String>,
}

/// `path` without `.`, and without `..` where a directory precedes it.
fn normalized(path: &Path) -> PathBuf {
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
    /// The file at `path`, named by the configuration file in the directory `config`.
    pub(super) fn at(path: &Path, config: &Path) -> Self {
        let absolute =
            |path: &Path| std::path::absolute(Path::new(".").join(path)).ok().map(|path| normalized(&path));
        let real = |dir: &Path| Path::new(".").join(dir).canonicalize().ok();
        // Only the directory: the files of a ConfigMap are links whose targets change with every update.
        let resolved = path.parent().and_then(real).zip(path.file_name()).map(|(dir, name)| dir.join(name));
        let below =
            |path: Option<&Path>, dir: Option<PathBuf>| Some(normalized(path?.strip_prefix(dir?).ok()?));
        let paths = [
            below(absolute(path).as_deref(), absolute(config)),
            below(resolved.as_deref(), real(config)),
            below(Some(path), Some(config.to_owned())),
            absolute(path),
            resolved,
        ];
        let paths = paths.into_iter().flatten().map(|path| path.to_string_lossy().into_owned()).collect();
        Self { spelled: path.to_string_lossy().into_owned(), paths }
    }

    /// Rules that come from elsewhere than a file, under a title that is the same on every node.
    pub(super) fn titled(title: &str) -> Self {
        Self { spelled: title.to_owned(), paths: vec![title.to_owned()] }
    }
}

/// The recorded spellings by path.
#[derive(Debug, Default)]
pub(super) struct RuleFileAliases(BTreeMap<String, String>);

impl RuleFileAliases {
    /// As this node's replica has them.
    pub(super) fn read(duties: &Coordinator) -> Result<Self, Failure> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let pairs = duties.read(PREFIX.as_bytes())?;
        Ok(Self(pairs.iter().map(|(key, value)| (text(&key[PREFIX.len()..]), text(value))).collect()))
    }

    fn of(&self, file: &RuleFile) -> Option<&String> {
        file.paths.iter().find_map(|path| self.0.get(path))
    }

    /// What identifies each of `files`, by this node's spelling. No two get the same.
    pub(super) fn sources<'f>(&self, files: &'f [RuleFile]) -> BTreeMap<&'f str, String> {
        let (known, new): (Vec<_>, Vec<_>) = files.iter().partition(|file| self.of(file).is_some());
        let mut taken = BTreeSet::new();
        let source = |file: &'f RuleFile| {
            let mut source = self.of(file).unwrap_or(&file.spelled).clone();
            while !taken.insert(source.clone()) {
                source = format!("{source}:{}", file.spelled);
            }
            (file.spelled.as_str(), source)
        };
        known.into_iter().chain(new).map(source).collect()
    }

    /// What identifies the stored groups of `namespace`: its name, unless that identifies a file.
    pub(super) fn of_namespace(&self, namespace: &str) -> String {
        // No namespace begins with a slash.
        let prefix = if self.0.values().any(|file| file == namespace) { "/stored/" } else { "" };
        format!("{prefix}{namespace}")
    }

    /// Adds those of `files` that are not recorded; gives the new records.
    fn add(&mut self, files: &[RuleFile]) -> BTreeMap<String, String> {
        let sources = self.sources(files);
        let unknown = files.iter().filter(|file| self.of(file).is_none());
        let records = unknown
            .flat_map(|file| file.paths.iter().map(|path| (path.clone(), sources[&*file.spelled].clone())));
        let records: BTreeMap<String, String> = records.collect();
        self.0.extend(records.clone());
        records
    }

    /// The spellings with `files` among them, and whether the cluster has all of them. It has not if another node came first or
    /// there is no quorum: call again then.
    pub(super) async fn record(duties: &Coordinator, files: &[RuleFile]) -> Result<(Self, bool), Failure> {
        let mut spellings = Self::read(duties)?;
        let key = |path: &str| format!("{PREFIX}{path}").into_bytes();
        let records = spellings.add(files);
        if records.is_empty() {
            return Ok((spellings, true));
        }
        let expect = records.keys().map(|path| (key(path), None)).collect();
        let version = (VERSION.to_vec(), Some(spellings.0.len().to_string().into_bytes()));
        let writes = records.into_iter().map(|(path, source)| (key(&path), Some(source.into_bytes())));
        let change = duties.change(expect, writes.chain([version]).collect());
        let is_recorded = matches!(tokio::time::timeout(super::RECORD_TIMEOUT, change).await, Ok(Ok(true)));
        Ok((spellings, is_recorded))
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
        let mut spellings = RuleFileAliases::default();
        let mut source = |path: &str, config: &str| {
            let files = [RuleFile::at(&at(path), &at(config))];
            spellings.add(&files);
            spellings.sources(&files).into_values().next().unwrap()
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
        let spellings = RuleFileAliases([recorded("x.yml"), recorded("y.yml")].into());
        let files = ["r.yml", "x.yml", "y.yml"].map(RuleFile::titled);
        let mut all: BTreeSet<String> = spellings.sources(&files).into_values().collect();
        all.insert(spellings.of_namespace("r.yml"));
        assert_eq!(all.len(), 4, "{all:?}");
        assert_eq!(spellings.of_namespace("team"), "team");
    }
}

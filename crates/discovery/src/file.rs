//! Reads target groups from files (`file_sd_configs`). The files are polled for changes, and also
//! read again at each refresh interval.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use golang::glob::expand_file_glob;
use prometheus_client::metrics::counter::Counter;

use crate::Sender;
use crate::config::TargetGroup;
use crate::groups::{label_target_groups_with_origin, read_target_groups_file};

/// How often the modification times of the files are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A file's modification time and size, used to detect changes.
type FileVersion = (Option<SystemTime>, u64);

/// A source that reads target groups from the files that match a list of patterns.
pub(crate) struct FileSource {
    patterns: Vec<String>,
    refresh_interval: Duration,
    /// The last valid content of each file, if it has had any.
    files: BTreeMap<PathBuf, (FileVersion, Option<Vec<TargetGroup>>)>,
    /// The number of patterns that match no file; `None` until the files have been listed.
    unmatched_patterns: Option<usize>,
    /// Counts failures to list or read files.
    errors: Counter,
}

impl FileSource {
    pub(crate) fn new(patterns: Vec<String>, refresh_interval: Duration, errors: Counter) -> Self {
        Self {
            patterns,
            refresh_interval,
            files: BTreeMap::new(),
            unmatched_patterns: None,
            errors,
        }
    }

    /// Sends the target groups immediately and then after each change of the files. Runs until it
    /// is cancelled.
    pub(crate) async fn run(mut self, sender: &Sender) {
        let mut poll = tokio::time::interval(
            POLL_INTERVAL.min(self.refresh_interval.max(Duration::from_millis(100))),
        );
        let mut since_refresh = Duration::ZERO;
        let mut sent_missing = None;

        loop {
            poll.tick().await;
            since_refresh += poll.period();
            let reload_all = since_refresh >= self.refresh_interval;
            if reload_all {
                since_refresh = Duration::ZERO;
            }

            let read = tokio::task::spawn_blocking(move || {
                let changed = self.reload_files(reload_all);
                (self, changed)
            });
            let Ok((source, changed)) = read.await else {
                return;
            };
            self = source;

            let Some(unmatched) = self.unmatched_patterns else {
                continue;
            };
            let unread = self
                .files
                .values()
                .filter(|(_, groups)| groups.is_none())
                .count();
            // If all files are invalid, the targets are unknown, which an empty list would conceal.
            let is_unknown = sent_missing.is_none() && unread > 0 && unread == self.files.len();
            let missing = unmatched + unread;
            if !is_unknown && (changed || sent_missing != Some(missing)) {
                let parts = vec![crate::MissingPart::default(); missing];
                sender
                    .send_partial_target_groups(self.all_groups(), parts)
                    .await;
                sent_missing = Some(missing);
            }
        }
    }

    /// Reads the files that changed, or all files with `reload_all`. Returns whether the groups may
    /// have changed. A file that cannot be read keeps its previous groups.
    fn reload_files(&mut self, reload_all: bool) -> bool {
        let mut paths = Vec::new();
        let mut unmatched = 0;
        for pattern in &self.patterns {
            match expand_file_glob(pattern) {
                Ok(found) if found.is_empty() => unmatched += 1,
                Ok(found) => paths.extend(found),
                Err(error) => {
                    self.errors.inc();
                    tracing::warn!(%pattern, %error, "failed to list target files");
                    return false;
                }
            }
        }

        self.unmatched_patterns = Some(unmatched);
        let count_before = self.files.len();
        self.files.retain(|path, _| paths.contains(path));
        let mut changed = self.files.len() != count_before;

        for path in paths {
            let version =
                std::fs::metadata(&path).map_or((None, 0), |m| (m.modified().ok(), m.len()));
            let cached = self.files.get(&path);
            if !reload_all && cached.is_some_and(|(old, _)| *old == version) {
                continue;
            }

            match read_target_groups_file(&path) {
                Ok(groups) => {
                    let groups = label_target_groups_with_origin(
                        groups,
                        "__meta_filepath",
                        &path.to_string_lossy(),
                    );
                    changed |= cached.is_none_or(|(_, old)| old.as_ref() != Some(&groups));
                    self.files.insert(path, (version, Some(groups)));
                }
                Err(error) => {
                    self.errors.inc();
                    tracing::error!(path = %path.display(), %error, "failed to read a target file");
                    let kept = cached.and_then(|(_, groups)| groups.clone());
                    self.files.insert(path, (version, kept));
                }
            }
        }
        changed
    }

    fn all_groups(&self) -> Vec<TargetGroup> {
        self.files
            .values()
            .flat_map(|(_, groups)| groups.iter().flatten().cloned())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_sd_follows_added_changed_and_removed_files_and_keeps_targets_of_invalid_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let write = |name: &str, text: &str| std::fs::write(path(name), text).unwrap();
        let pattern = format!("{}/*.json", dir.path().display());
        let mut source =
            FileSource::new(vec![pattern], Duration::from_secs(60), Counter::default());
        let targets = |source: &FileSource| {
            source
                .all_groups()
                .iter()
                .flat_map(|g| g.targets.clone())
                .collect::<Vec<_>>()
                .join(" ")
        };

        assert!(!source.reload_files(true));
        write("a.json", r#"[{"targets": ["a"]}]"#);
        write("b.json", r#"[{"targets": ["b"]}]"#);
        assert!(source.reload_files(false));
        assert_eq!(targets(&source), "a b");
        assert_eq!(
            &source.all_groups()[0].labels["__meta_filepath"],
            path("a.json").to_str().unwrap()
        );
        assert!(!source.reload_files(false));
        assert!(!source.reload_files(true));

        write("a.json", r#"[{"targets": ["a", "a2"]}]"#);
        assert!(source.reload_files(false));
        write("b.json", "[broken");
        assert!(!source.reload_files(false));
        assert_eq!(targets(&source), "a a2 b");
        assert_eq!(source.errors.get(), 1);

        std::fs::remove_file(path("a.json")).unwrap();
        assert!(source.reload_files(false));
        assert_eq!(targets(&source), "b");
    }
}

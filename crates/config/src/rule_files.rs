//! Finds and loads the local and global rule files of a configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use promql::ParseOptions;
use ruler::{Defaults, Group, RuleScope};

use crate::LoadedConfig;

impl LoadedConfig {
    /// Returns the patterns of all rule files, with their scopes.
    pub fn rule_file_patterns(&self) -> impl Iterator<Item = (&String, RuleScope)> {
        let local = self
            .rule_files
            .iter()
            .map(|pattern| (pattern, RuleScope::Local));
        local.chain(
            self.isobar
                .global_rule_files
                .iter()
                .map(|(pattern, scope)| (pattern, *scope)),
        )
    }

    /// Returns the default interval and query offset of rule groups.
    pub fn rule_group_defaults(&self) -> Defaults {
        Defaults {
            interval: self.global.evaluation_interval,
            query_offset: self.global.rule_query_offset,
        }
    }

    /// Loads the rule files. Returns their paths, without duplicates, and their groups. Performs
    /// blocking I/O.
    pub fn load_rules(&self, options: &ParseOptions) -> Result<(Vec<PathBuf>, Vec<Group>), String> {
        let mut matched = Vec::new();
        for (pattern, scope) in self.rule_file_patterns() {
            let files = self
                .sources
                .expand_glob_cached(pattern)
                .map_err(|error| format!("error retrieving rule files for {pattern}: {error}"))?;
            matched.extend(files.into_iter().map(|file| (file, scope)));
        }
        matched.sort_by(|a, b| a.0.cmp(&b.0));

        // Deduplicate rule files by canonical path, because different patterns may reach the same
        // file by different paths.
        let mut seen = BTreeMap::new();
        let mut files = Vec::new();
        let mut scopes = BTreeMap::new();
        for (file, scope) in matched {
            scopes.insert(file.to_string_lossy().into_owned(), scope);
            match seen.insert(file.canonicalize().unwrap_or_else(|_| file.clone()), scope) {
                None => files.push(file),
                Some(other) if other == scope => {}
                Some(_) => {
                    return Err(format!(
                        "{}: the file is listed both as local and as global, or with different values of partial_response",
                        file.display()
                    ));
                }
            }
        }

        let groups = ruler::Manager::load_rule_files(
            &files,
            |path| {
                self.sources
                    .read_file_cached(path, ruler::read_rule_file_text)
            },
            self.rule_group_defaults(),
            options,
        );

        let scoped = |group: Group| {
            let scope = scopes.get(&group.file).copied().unwrap_or(RuleScope::Local);
            group.with_region_scope(scope)
        };
        let groups: Vec<Group> = groups
            .map_err(|error| error.to_string())?
            .into_iter()
            .map(scoped)
            .collect();
        ruler::check_global_rule_names(&groups)?;
        Ok((files, groups))
    }
}

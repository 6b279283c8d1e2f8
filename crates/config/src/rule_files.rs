//! Finds and loads the local and global rule files of a configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use promql::ParseOptions;
use ruler::{Defaults, Group, RuleScope};

use crate::LoadedConfig;

impl LoadedConfig {
    /// The patterns of all rule files.
    pub fn rule_patterns(&self) -> impl Iterator<Item = (&String, RuleScope)> {
        let local = self.rule_files.iter().map(|pattern| (pattern, RuleScope::Local));
        local.chain(self.isobar.global_rule_files.iter().map(|(pattern, scope)| (pattern, *scope)))
    }

    /// The defaults of rule groups.
    pub fn rule_defaults(&self) -> Defaults {
        Defaults { interval: self.global.evaluation_interval, query_offset: self.global.rule_query_offset }
    }

    /// The rule files, each once, and their groups. Blocks.
    pub fn load_rules(&self, options: &ParseOptions) -> Result<(Vec<PathBuf>, Vec<Group>), String> {
        let mut found = Vec::new();
        for (pattern, scope) in self.rule_patterns() {
            let files = self
                .sources
                .glob(pattern)
                .map_err(|error| format!("error retrieving rule files for {pattern}: {error}"))?;
            found.extend(files.into_iter().map(|file| (file, scope)));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        // Patterns may spell one file differently.
        let (mut seen, mut files, mut scopes) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for (file, scope) in found {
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
        let groups = ruler::Manager::load(
            &files,
            |path| self.sources.text(path, ruler::read_text),
            self.rule_defaults(),
            options,
        );
        let scoped = |group: Group| {
            let scope = scopes.get(&group.file).copied().unwrap_or(RuleScope::Local);
            group.in_scope(scope)
        };
        let groups: Vec<Group> = groups.map_err(|error| error.to_string())?.into_iter().map(scoped).collect();
        ruler::check_global_names(&groups)?;
        Ok((files, groups))
    }
}

//! Loads the SLOs of a configuration: those of files, and those of Kubernetes objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use promql::ParseOptions;
use ruler::{Group, RuleScope, SLO_ID_LABEL};

use crate::LoadedConfig;

impl LoadedConfig {
    fn slo_groups(
        &self,
        file: &str,
        text: &str,
        scope: RuleScope,
        options: &ParseOptions,
    ) -> Result<Vec<(String, Group)>, String> {
        let slos = ruler::parse_slos(text, options).map_err(|errors| errors.join("; "))?;
        slos.iter()
            .map(|slo| Ok((slo.id(), slo.group(file, scope, self.rule_defaults(), options)?)))
            .collect()
    }

    /// Adds the SLOs of the object `title`, or none of them.
    pub fn add_slos(&mut self, title: &str, text: &str, options: &ParseOptions) -> Result<(), String> {
        let groups = self.slo_groups(title, text, RuleScope::Local, options)?;
        if let Some((id, other)) = groups.iter().find_map(|(id, _)| self.slo_objects.get_key_value(id)) {
            return Err(format!("the SLO {id} is also defined in {}", other.file));
        }
        self.slo_objects.extend(groups);
        Ok(())
    }

    /// Adds a group for each SLO to the ordinary `groups`, and returns the SLO files. Blocks.
    pub fn load_slos(
        &self,
        groups: &mut Vec<Group>,
        options: &ParseOptions,
    ) -> Result<BTreeSet<PathBuf>, String> {
        let (mut files, mut slos) = (BTreeSet::new(), BTreeMap::new());
        for (pattern, scope) in &self.isobar.slo_files {
            let paths = self
                .sources
                .glob(pattern)
                .map_err(|error| format!("error retrieving SLO files for {pattern}: {error}"))?;
            if paths.is_empty() && !discovery::glob::has_meta(pattern) {
                return Err(format!("the SLO file {pattern} does not exist"));
            }
            for path in paths {
                let file = path.to_string_lossy().into_owned();
                let found = self
                    .sources
                    .text(&path, crate::read)
                    .and_then(|text| self.slo_groups(&file, &text, *scope, options));
                for (id, group) in found.map_err(|error| format!("{file}: {error}"))? {
                    if let Some(other) = slos
                        .insert(id.clone(), group)
                        .filter(|other| other.file != file || other.scope != *scope)
                    {
                        return Err(format!("{file}: the SLO {id} is also defined in {}", other.file));
                    }
                }
                files.insert(path);
            }
        }
        // Sloth's controller may still generate rules from the same objects.
        let mut recorded_in = BTreeMap::new();
        for group in &*groups {
            let labels =
                group.rules.iter().filter(|rule| rule.name == "sloth_slo_info").flat_map(|rule| &rule.labels);
            recorded_in.extend(
                labels
                    .filter(|(name, _)| name == SLO_ID_LABEL)
                    .map(|(_, id)| (id.as_str().to_owned(), group.file.clone())),
            );
        }
        for (slo, group) in slos.into_iter().chain(self.slo_objects.clone()) {
            match recorded_in.insert(slo.clone(), group.file.clone()) {
                Some(other) => tracing::warn!(
                    slo,
                    file = group.file,
                    other,
                    "skipping an SLO whose series another file or object records"
                ),
                None => groups.push(group),
            }
        }
        Ok(files)
    }
}

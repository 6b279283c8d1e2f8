//! Loads the SLOs of a configuration: those of files, and those of Kubernetes objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use promql::ParseOptions;
use ruler::{Group, RuleScope, SLO_ID_LABEL, Slo, SloPeriod};

use crate::LoadedConfig;
use crate::section::Section;

/// The loaded SLO files: their paths, the rule group of each SLO by id, and warnings.
#[derive(Default)]
struct SloFiles {
    paths: BTreeSet<PathBuf>,
    groups: BTreeMap<String, Group>,
    warnings: Vec<String>,
}

/// Reads `isobar.slo_period`.
pub(crate) fn read_default_slo_period(block: &mut Section<'_>) -> SloPeriod {
    match block.read_positive_duration_or("slo_period", 0) {
        0 => SloPeriod::default(),
        ms => SloPeriod::from_ms(ms)
            .map_err(|error| block.report_validation_error("slo_period", error))
            .unwrap_or_default(),
    }
}

/// Returns the lint warnings about the `slos` of one file, or a warning that the file defines none.
pub fn slo_file_warnings(slos: &[Slo], options: &ParseOptions) -> Vec<String> {
    if slos.is_empty() {
        return vec!["the file defines no SLO".to_owned()];
    }
    slos.iter()
        .flat_map(|slo| slo.lint_warnings(options))
        .collect()
}

impl LoadedConfig {
    /// Parses the SLOs of one file or Kubernetes object into rule groups.
    fn parse_slo_groups(
        &self,
        file: &str,
        text: &str,
        scope: RuleScope,
        options: &ParseOptions,
    ) -> Result<SloFiles, String> {
        let slos = ruler::parse_slos(text, self.isobar.slo_period, options)
            .map_err(|errors| errors.join("; "))?;

        let mut parsed = SloFiles::default();
        for slo in &slos {
            parsed.groups.insert(
                slo.id(),
                slo.to_rule_group(file, scope, self.rule_group_defaults(), options)?,
            );
        }
        parsed.warnings.extend(
            slo_file_warnings(&slos, options)
                .iter()
                .map(|warning| format!("{file}: {warning}")),
        );
        Ok(parsed)
    }

    /// Adds the SLOs of the Kubernetes object `title`, or none of them if any is invalid.
    pub fn add_kubernetes_slos(
        &mut self,
        title: &str,
        text: &str,
        options: &ParseOptions,
    ) -> Result<(), String> {
        let SloFiles {
            groups, warnings, ..
        } = self.parse_slo_groups(title, text, RuleScope::Local, options)?;
        if let Some((id, other)) = groups
            .keys()
            .find_map(|id| self.slo_objects.get_key_value(id))
        {
            return Err(format!("the SLO {id} is also defined in {}", other.file));
        }
        warnings
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));
        self.slo_objects.extend(groups);
        Ok(())
    }

    /// Whether the configuration has SLO files, or SLOs from Kubernetes objects.
    pub fn has_slos(&self) -> bool {
        !(self.isobar.slo_files.is_empty() && self.slo_objects.is_empty())
    }

    /// Validates the SLO files and returns their warnings. Performs blocking I/O.
    pub fn check_slo_files(&self, options: &ParseOptions) -> Result<Vec<String>, String> {
        Ok(self.read_slo_files(options)?.warnings)
    }

    fn read_slo_files(&self, options: &ParseOptions) -> Result<SloFiles, String> {
        let mut loaded = SloFiles::default();
        for (pattern, scope) in &self.isobar.slo_files {
            let paths = self
                .sources
                .expand_glob_cached(pattern)
                .map_err(|error| format!("error retrieving SLO files for {pattern}: {error}"))?;
            if paths.is_empty() {
                if !golang::glob::has_glob_metacharacter(pattern) {
                    return Err(format!("the SLO file {pattern} does not exist"));
                }
                loaded
                    .warnings
                    .push(format!("no SLO file matches {pattern}"));
            }

            for path in paths {
                let file = path.to_string_lossy().into_owned();
                let parsed = self
                    .sources
                    .read_file_cached(&path, crate::read_text_file)
                    .and_then(|text| self.parse_slo_groups(&file, &text, *scope, options))
                    .map_err(|error| format!("{file}: {error}"))?;

                for (id, group) in parsed.groups {
                    let other = loaded.groups.insert(id.clone(), group);
                    if let Some(other) =
                        other.filter(|other| other.file != file || other.scope != *scope)
                    {
                        return Err(format!(
                            "{file}: the SLO {id} is also defined in {}",
                            other.file
                        ));
                    }
                }
                loaded.warnings.extend(parsed.warnings);
                loaded.paths.insert(path);
            }
        }
        Ok(loaded)
    }

    /// Appends a rule group for each SLO to `groups`, and returns the SLO files. Performs blocking
    /// I/O.
    pub fn load_slos(
        &self,
        groups: &mut Vec<Group>,
        options: &ParseOptions,
    ) -> Result<BTreeSet<PathBuf>, String> {
        let SloFiles {
            paths: files,
            groups: slos,
            warnings,
        } = self.read_slo_files(options)?;
        warnings
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));

        // Find the SLOs whose series a loaded rule group already records, so that they are skipped:
        // Sloth's controller may still generate rules from the same objects.
        let mut recording_file_by_slo = BTreeMap::new();
        for group in &*groups {
            let labels = group
                .rules
                .iter()
                .filter(|rule| rule.name == "sloth_slo_info")
                .flat_map(|rule| &rule.labels);
            recording_file_by_slo.extend(
                labels
                    .filter(|(name, _)| name == SLO_ID_LABEL)
                    .map(|(_, id)| (id.as_str().to_owned(), group.file.clone())),
            );
        }

        for (slo, group) in slos.into_iter().chain(self.slo_objects.clone()) {
            match recording_file_by_slo.insert(slo.clone(), group.file.clone()) {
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

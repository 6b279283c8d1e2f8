//! The templates and files that a configuration refers to, and needs only when it notifies.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use golang::yaml::{Kind, Node};

use crate::NotificationTemplates;

/// The keys of mappings whose own keys are chosen by the user, and so never name a file.
const FREE_FORM_KEYS: [&str; 8] = [
    "attributes",
    "custom_fields",
    "details",
    "fields",
    "headers",
    "labels",
    "metadata",
    "payload",
];

/// What the receivers and the `global` section refer to. Each entry names its receiver or section.
#[derive(Clone, Debug, Default)]
pub struct References {
    templates: BTreeSet<(String, String)>,
    files: BTreeSet<(String, PathBuf)>,
}

impl References {
    /// Finds the references in the configuration `root`, whose paths are relative to `dir`.
    pub(super) fn from_yaml(root: &Node, dir: &Path) -> Self {
        let mut references = Self::default();
        if let Some(global) = root.get("global") {
            references.collect("global", "", global, Some(dir));
        }
        if let Some(Kind::List(receivers)) = root.get("receivers").map(|it| &it.kind) {
            for receiver in receivers {
                let name = receiver
                    .get("name")
                    .and_then(Node::scalar_text)
                    .unwrap_or_default();
                references.collect(&format!("receiver {name:?}"), "", receiver, Some(dir));
            }
        }
        references
    }

    /// Adds the references in `node`, the value of `key`. Without `dir`, it names no files.
    fn collect(&mut self, owner: &str, key: &str, node: &Node, dir: Option<&Path>) {
        match &node.kind {
            Kind::Map(pairs) => {
                let dir = dir.filter(|_| !FREE_FORM_KEYS.contains(&key));
                for (key, value) in pairs {
                    self.collect(owner, key.scalar_text().unwrap_or_default(), value, dir);
                }
            }
            Kind::List(items) => items
                .iter()
                .for_each(|item| self.collect(owner, key, item, dir)),
            Kind::Text(text) => match dir {
                Some(dir) if key.ends_with("_file") && !text.is_empty() => {
                    self.files
                        .insert((format!("{owner}: {key}"), dir.join(text)));
                }
                _ if text.contains("{{") => {
                    self.templates.insert((owner.to_owned(), text.clone()));
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Describes each template that `templates` lacks, and each file that does not exist.
    pub fn find_missing(&self, templates: &NotificationTemplates) -> Vec<String> {
        let mut missing = BTreeSet::new();
        for (owner, text) in &self.templates {
            let describe = |name| {
                format!("{owner}: the template {name:?} is not defined, so notifications will fail")
            };
            missing.extend(templates.undefined_names(text).map(describe));
        }
        for (owner, path) in &self.files {
            if let Err(error) = std::fs::metadata(path) {
                missing.insert(format!(
                    "{owner}: {}: {error}, so notifications will fail",
                    path.display()
                ));
            }
        }
        missing.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undefined_templates_and_missing_files_are_found() {
        let text = r#"
route: {receiver: a}
receivers:
- name: a
  slack_configs:
  - api_url_file: absent
    title: '{{ if .Alerts }}{{ template "outer" . }}{{ else }}{{ template "slack.default.title" . }}{{ end }}'
    text: '{{ define "own" }}{{ template "own" }}{{ end }}{{ template "own" }}'
  pagerduty_configs: [{routing_key_file: /dev/null, details: {log_file: '{{ template "detail" }}'}}]
"#;
        let config = crate::Config::parse(text, Path::new("/nowhere")).unwrap();
        let file = r#"{{ define "outer" }}{{ template "inner" }}{{ end }}{{ define "unused" }}{{ template "x" }}{{ end }}"#;
        let templates = NotificationTemplates::new([("a.tmpl", file)]).unwrap();
        let missing = config.references.find_missing(&templates);
        let starts = [
            r#"receiver "a": api_url_file: /nowhere/absent: "#,
            r#"receiver "a": the template "detail" is"#,
            r#"receiver "a": the template "inner" is"#,
        ];
        assert_eq!(missing.len(), starts.len(), "{missing:?}");
        assert!(
            missing
                .iter()
                .zip(starts)
                .all(|(text, start)| text.starts_with(start)),
            "{missing:?}"
        );
    }
}

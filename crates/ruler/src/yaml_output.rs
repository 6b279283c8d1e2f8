//! Serializes rule groups to YAML from their parsed content, without the original formatting.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use model::time::format_duration;

use crate::file::{GroupSpec, RuleSpec};

impl GroupSpec {
    /// Serializes the group as a standalone YAML document, which [`crate::parse_rule_group`] can
    /// read.
    pub fn to_yaml_document(&self) -> String {
        self.to_yaml(0)
            .lines()
            .map(|line| format!("{}\n", line.get(2..).unwrap_or_default()))
            .collect()
    }

    /// Serializes the group as a YAML list item that is indented by `indent` spaces.
    pub fn to_yaml(&self, indent: usize) -> String {
        let mut out = YamlWriter {
            out: String::new(),
            indent: indent + 2,
        };
        out.write_string("name", &self.name);
        if self.interval != 0 {
            out.write_unquoted("interval", &format_duration(self.interval));
        }
        if let Some(offset) = self.query_offset {
            out.write_unquoted("query_offset", &format_duration(offset));
        }
        if let Some(delay) = self.evaluation_delay {
            out.write_unquoted("evaluation_delay", &format_duration(delay));
        }
        if self.align_evaluation_time_on_interval {
            out.write_unquoted("align_evaluation_time_on_interval", "true");
        }
        if !self.source_tenants.is_empty() {
            let names = self.source_tenants.iter().map(|name| format!("{name:?}"));
            out.write_unquoted(
                "source_tenants",
                &format!("[{}]", Vec::from_iter(names).join(", ")),
            );
        }
        if self.limit != 0 {
            out.write_unquoted("limit", &self.limit.to_string());
        }
        out.write_map("labels", &self.labels);

        out.write_unquoted("rules", if self.rules.is_empty() { "[]" } else { "" });
        for rule in &self.rules {
            let inner = YamlWriter {
                out: String::new(),
                indent: indent + 6,
            }
            .render_rule(rule);
            out.out
                .push_str(&format_as_yaml_list_item(&inner, indent + 4));
        }
        format_as_yaml_list_item(&out.out, indent)
    }
}

/// Turns lines that are indented by `indent` + 2 spaces into a YAML list item.
fn format_as_yaml_list_item(lines: &str, indent: usize) -> String {
    format!(
        "{:indent$}- {}",
        "",
        lines.get(indent + 2..).unwrap_or_default()
    )
}

struct YamlWriter {
    out: String,
    indent: usize,
}

impl YamlWriter {
    /// Writes a key with an unquoted value. Writing into a `String` cannot fail.
    fn write_unquoted(&mut self, key: &str, value: &str) {
        let space = if value.is_empty() { "" } else { " " };
        let _ = writeln!(self.out, "{:1$}{key}:{space}{value}", "", self.indent);
    }

    fn write_string(&mut self, key: &str, value: &str) {
        self.write_unquoted(key, &yaml_scalar(value));
    }

    fn write_map(&mut self, key: &str, entries: &BTreeMap<String, String>) {
        if entries.is_empty() {
            return;
        }
        self.write_unquoted(key, "");
        for (name, value) in entries {
            let _ = writeln!(
                self.out,
                "{:1$}{2}: {3}",
                "",
                self.indent + 2,
                yaml_scalar(name),
                yaml_scalar(value)
            );
        }
    }

    fn render_rule(mut self, rule: &RuleSpec) -> String {
        for (key, text) in [
            ("record", &rule.record),
            ("alert", &rule.alert),
            ("expr", &rule.expr),
        ] {
            if !text.is_empty() {
                self.write_string(key, text);
            }
        }
        for (key, ms) in [
            ("for", rule.for_duration),
            ("keep_firing_for", rule.keep_firing_for),
        ] {
            if ms != 0 {
                self.write_unquoted(key, &format_duration(ms));
            }
        }
        self.write_map("labels", &rule.labels);
        self.write_map("annotations", &rule.annotations);
        self.out
    }
}

/// Formats `text` as a YAML scalar that every parser reads back unchanged: plain where that is
/// safe, otherwise quoted.
pub fn yaml_scalar(text: &str) -> String {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/');
    let is_reserved = ["true", "false", "yes", "no", "on", "off", "null", "y", "n"]
        .contains(&text.to_ascii_lowercase().as_str());
    if text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(is_word_char)
        && !is_reserved
    {
        return text.to_owned();
    }

    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}') => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use promql::ParseOptions;

    #[test]
    fn groups_round_trip_through_yaml() {
        let text = r#"
name: "a: b"
interval: 1m30s
query_offset: 0s
limit: 5
labels: {team: "yes"}
rules:
- alert: A
  expr: |
    sum(up)
      > 1
  for: 5m
  keep_firing_for: 1h
  labels: {x: "0123", "ü y": '\'}
  annotations: {summary: "{{ $labels.a }}\t#\u0007"}
- {record: r, expr: 'up{a="b"}'}
"#;

        let options = ParseOptions::default();
        let group = crate::parse_rule_group(text, &options).unwrap();
        let yaml = group.to_yaml(2);
        let file = crate::parse_rule_file(
            &format!("groups:\n{yaml}{yaml}").replacen("a: b", "c", 1),
            false,
            &options,
        )
        .unwrap();

        let reserialized = file.groups[1].to_yaml(2);
        assert_eq!(reserialized, yaml);
        let a = &group.rules[0];
        let b = &file.groups[1].rules[0];
        assert_eq!(
            (&a.expr, &a.labels, &a.annotations, a.for_duration),
            (&b.expr, &b.labels, &b.annotations, b.for_duration)
        );
        assert_eq!(file.groups[1].labels["team"], "yes");
        assert!(
            yaml.starts_with("  - name: \"a: b\"\n    interval: 1m30s\n"),
            "{yaml}"
        );

        assert!(crate::parse_rule_group("name: a\nrules: [{record: a}]", &options).is_err());
        assert_eq!(
            crate::parse_rule_group(&group.to_yaml_document(), &options)
                .unwrap()
                .to_yaml(2),
            yaml
        );
        let empty = crate::parse_rule_group("name: a", &options).unwrap();
        assert_eq!(empty.to_yaml(0), "- name: a\n  rules: []\n");
    }
}

//! Serializes groups to YAML by their content, without the original formatting.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use model::time::format_duration;

use crate::file::{GroupSpec, RuleSpec};

impl GroupSpec {
    /// The group alone, as [`crate::parse_group`] reads it.
    pub fn to_document(&self) -> String {
        self.to_yaml(0).lines().map(|line| format!("{}\n", line.get(2..).unwrap_or_default())).collect()
    }

    /// The group as an item of a list, each line after `indent` spaces.
    pub fn to_yaml(&self, indent: usize) -> String {
        let mut out = Lines { out: String::new(), indent: indent + 2 };
        out.text("name", &self.name);
        if self.interval != 0 {
            out.plain("interval", &format_duration(self.interval));
        }
        if let Some(offset) = self.query_offset {
            out.plain("query_offset", &format_duration(offset));
        }
        if self.limit != 0 {
            out.plain("limit", &self.limit.to_string());
        }
        out.map("labels", &self.labels);
        out.plain("rules", if self.rules.is_empty() { "[]" } else { "" });
        for rule in &self.rules {
            let inner = Lines { out: String::new(), indent: indent + 6 }.rule(rule);
            out.out.push_str(&item(&inner, indent + 4));
        }
        item(&out.out, indent)
    }
}

/// Lines that begin with `indent` + 2 spaces as an item of a list.
fn item(lines: &str, indent: usize) -> String {
    format!("{:indent$}- {}", "", lines.get(indent + 2..).unwrap_or_default())
}

struct Lines {
    out: String,
    indent: usize,
}

impl Lines {
    /// Writing into a String cannot fail.
    fn plain(&mut self, key: &str, value: &str) {
        let space = if value.is_empty() { "" } else { " " };
        let _ = writeln!(self.out, "{:1$}{key}:{space}{value}", "", self.indent);
    }

    fn text(&mut self, key: &str, value: &str) {
        self.plain(key, &quoted(value));
    }

    fn map(&mut self, key: &str, texts: &BTreeMap<String, String>) {
        if texts.is_empty() {
            return;
        }
        self.plain(key, "");
        for (name, value) in texts {
            let _ = writeln!(self.out, "{:1$}{2}: {3}", "", self.indent + 2, quoted(name), quoted(value));
        }
    }

    fn rule(mut self, rule: &RuleSpec) -> String {
        for (key, text) in [("record", &rule.record), ("alert", &rule.alert), ("expr", &rule.expr)] {
            if !text.is_empty() {
                self.text(key, text);
            }
        }
        for (key, ms) in [("for", rule.hold), ("keep_firing_for", rule.keep_firing)] {
            if ms != 0 {
                self.plain(key, &format_duration(ms));
            }
        }
        self.map("labels", &rule.labels);
        self.map("annotations", &rule.annotations);
        self.out
    }
}

/// A text that every YAML reader takes for that text: plain where that is certain, else in quotes.
pub fn quoted(text: &str) -> String {
    let word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/');
    let meant = ["true", "false", "yes", "no", "on", "off", "null", "y", "n"]
        .contains(&text.to_ascii_lowercase().as_str());
    if text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.chars().all(word) && !meant {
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
    fn groups_come_back() {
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
        let group = crate::parse_group(text, &options).unwrap();
        let yaml = group.to_yaml(2);
        let file = crate::parse(&format!("groups:\n{yaml}{yaml}").replacen("a: b", "c", 1), false, &options)
            .unwrap();
        let again = file.groups[1].to_yaml(2);
        assert_eq!(again, yaml);
        let (a, b) = (&group.rules[0], &file.groups[1].rules[0]);
        assert_eq!(
            (&a.expr, &a.labels, &a.annotations, a.hold),
            (&b.expr, &b.labels, &b.annotations, b.hold)
        );
        assert_eq!(file.groups[1].labels["team"], "yes");
        assert!(yaml.starts_with("  - name: \"a: b\"\n    interval: 1m30s\n"), "{yaml}");
        assert!(crate::parse_group("name: a\nrules: [{record: a}]", &options).is_err());
        assert_eq!(crate::parse_group(&group.to_document(), &options).unwrap().to_yaml(2), yaml);
        let empty = crate::parse_group("name: a", &options).unwrap();
        assert_eq!(empty.to_yaml(0), "- name: a\n  rules: []\n");
    }
}

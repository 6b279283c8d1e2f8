//! Rule files: YAML to checked groups. Findings are worded as `promtool check rules` words them and name line and column.

use std::collections::BTreeMap;
use std::path::Path;

use golang::Decoder;
use golang::yaml::{self, Kind, Node, Version};
use promql::ParseOptions;

use crate::templates;

/// The first document of a rule file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleFile {
    /// Its groups, in order.
    pub groups: Vec<GroupSpec>,
}

/// A group as written.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupSpec {
    /// Unique in its file.
    pub name: String,
    /// How often it is evaluated, ms; 0 = as the configuration says.
    pub interval: i64,
    /// How far back its expressions look, ms; `None` = as the configuration says.
    pub query_offset: Option<i64>,
    /// The most series or alerts that a rule may give; 0 = any number.
    pub limit: i64,
    /// Labels of all its rules.
    pub labels: BTreeMap<String, String>,
    /// Its rules, in order.
    pub rules: Vec<RuleSpec>,
    pub(crate) place: FilePosition,
}

/// A rule as written: either `record` or `alert` is set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleSpec {
    /// The name of the series that it records.
    pub record: String,
    /// The name of its alerts.
    pub alert: String,
    /// PromQL.
    pub expr: String,
    /// How long it must hold before an alert fires, ms.
    pub hold: i64,
    /// How long an alert fires on when it no longer holds, ms.
    pub keep_firing: i64,
    /// Labels to add; of alerts they are templates.
    pub labels: BTreeMap<String, String>,
    /// Annotations: templates.
    pub annotations: BTreeMap<String, String>,
    pub(crate) places: Places,
}

/// Line and column.
type FilePosition = (u64, u64);

/// Where the parts of a rule stand; what is not there, where the rule does.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Places {
    rule: FilePosition,
    record: FilePosition,
    alert: FilePosition,
    expr: FilePosition,
}

impl RuleSpec {
    /// The name of what it records or alerts.
    pub fn name(&self) -> &str {
        if self.alert.is_empty() { &self.record } else { &self.alert }
    }
}

/// The text of a rule or test file. Like go-yaml, this accepts UTF-16 with a byte-order mark.
pub fn read_text(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    model::text::decode(&bytes).map(String::from).map_err(|error| error.to_string())
}

/// A warning if the file has content that Prometheus and [`parse`] ignore.
pub(crate) fn ignored_content(text: &str) -> Option<String> {
    yaml::first_document(text)
        .1
        .map(|line| format!("line {line}: another document begins; only the first one is read"))
}

/// Reads a rule file. The error holds everything that is wrong, in order; `lenient` lets unknown fields pass.
pub fn parse(text: &str, lenient: bool, options: &ParseOptions) -> Result<RuleFile, Vec<String>> {
    let root = yaml::parse_as(text, Version::V3).map_err(|error| vec![error.to_string()])?;
    let mut decoder = Decoder::new(lenient);
    let file = read_file(&mut decoder, &root);
    let mut errors = decoder.finish();
    if errors.is_empty() {
        errors = check(&file, options);
    }
    if errors.is_empty() { Ok(file) } else { Err(errors) }
}

/// Reads one group that stands alone, as in Mimir's API. Fields that are not known pass.
pub fn parse_group(text: &str, options: &ParseOptions) -> Result<GroupSpec, Vec<String>> {
    let root = yaml::parse_as(text, Version::V3).map_err(|error| vec![error.to_string()])?;
    let mut decoder = Decoder::new(true);
    let group = read_group(&mut decoder, &root);
    let errors = decoder.finish();
    if !errors.is_empty() {
        return Err(errors);
    }
    let file = RuleFile { groups: vec![group] };
    let errors = check(&file, options);
    match file.groups.into_iter().next() {
        Some(group) if errors.is_empty() => Ok(group),
        _ => Err(errors),
    }
}

/// go-yaml v3 skips a null in a list of groups or rules, such as a `-` whose content is commented out.
fn is_set(node: &&Node) -> bool {
    node.kind != Kind::Null
}

fn read_file(decoder: &mut Decoder, root: &Node) -> RuleFile {
    const TYPE: &str = "rulefmt.RuleGroups";
    let mut file = RuleFile::default();
    for (key, value) in decoder.pairs(root, TYPE) {
        match key.text() {
            Some("groups") => {
                let groups = decoder.items(value, "[]rulefmt.RuleGroup");
                file.groups = groups.iter().filter(is_set).map(|group| read_group(decoder, group)).collect();
            }
            _ => decoder.unknown(key, TYPE),
        }
    }
    file
}

fn read_group(decoder: &mut Decoder, node: &Node) -> GroupSpec {
    const TYPE: &str = "rulefmt.RuleGroup";
    let mut group = GroupSpec { place: (node.line, node.column), ..GroupSpec::default() };
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "name" => group.name = decoder.text(value),
            "interval" => group.interval = decoder.duration(value),
            "query_offset" => {
                group.query_offset = (value.kind != Kind::Null).then(|| decoder.duration(value))
            }
            "limit" => group.limit = decoder.int(value),
            "labels" => group.labels = decoder.texts(value),
            "rules" => {
                let rules = decoder.items(value, "[]rulefmt.Rule");
                group.rules = rules.iter().filter(is_set).map(|rule| read_rule(decoder, rule)).collect();
            }
            _ => decoder.unknown(key, TYPE),
        }
    }
    group
}

fn read_rule(decoder: &mut Decoder, node: &Node) -> RuleSpec {
    const TYPE: &str = "rulefmt.Rule";
    let place = (node.line, node.column);
    // A field that is missing is missed here.
    let places = Places { rule: place, record: place, alert: place, expr: place };
    let mut rule = RuleSpec { places, ..RuleSpec::default() };
    for (key, value) in decoder.pairs(node, TYPE) {
        let place = (value.line, value.column);
        match key.text().unwrap_or_default() {
            "record" => (rule.record, rule.places.record) = (decoder.text(value), place),
            "alert" => (rule.alert, rule.places.alert) = (decoder.text(value), place),
            "expr" => (rule.expr, rule.places.expr) = (decoder.text(value), place),
            "for" => rule.hold = decoder.duration(value),
            "keep_firing_for" => rule.keep_firing = decoder.duration(value),
            "labels" => rule.labels = decoder.texts(value),
            "annotations" => rule.annotations = decoder.texts(value),
            _ => decoder.unknown(key, TYPE),
        }
    }
    rule
}

fn check(file: &RuleFile, options: &ParseOptions) -> Vec<String> {
    let mut errors = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for group in &file.groups {
        let (line, column) = group.place;
        if group.name.is_empty() {
            errors.push(format!("{line}:{column}: Groupname must not be empty"));
        }
        if names.contains(&group.name.as_str()) {
            errors
                .push(format!("{line}:{column}: groupname: \"{}\" is repeated in the same file", group.name));
        }
        names.push(&group.name);
        let bad = group.labels.keys().filter_map(|name| bad_label(name));
        errors.extend(bad.map(|message| format!("{line}:{column}: {message}")));
        for (index, rule) in group.rules.iter().enumerate() {
            let place = |(line, column): FilePosition| format!("{line}:{column}: ");
            for (places, message) in check_rule(rule, options) {
                let places: String = places.into_iter().map(place).collect();
                let (group, name) = (golang::quote(&group.name), golang::quote(rule.name()));
                errors.push(format!("{places}group {group}, rule {}, {name}: {message}", index + 1));
            }
        }
    }
    errors
}

fn bad_label(name: &str) -> Option<String> {
    (name.is_empty() || name == model::METRIC_NAME).then(|| format!("invalid label name: {name}"))
}

fn check_rule(rule: &RuleSpec, options: &ParseOptions) -> Vec<(Vec<FilePosition>, String)> {
    let mut found: Vec<(Vec<FilePosition>, String)> = Vec::new();
    let Places { rule: whole, record, alert, expr } = rule.places;
    let is_record = !rule.record.is_empty();
    match (is_record, rule.alert.is_empty()) {
        (true, false) => {
            found.push((vec![record, alert], "only one of 'record' and 'alert' must be set".into()))
        }
        (false, true) => found.push((vec![whole], "one of 'record' or 'alert' must be set".into())),
        _ => {}
    }
    if rule.expr.is_empty() {
        found.push((vec![expr], "field 'expr' must be set in rule".into()));
    } else if let Err(error) = promql::parse(&rule.expr, options) {
        found.push((vec![expr], format!("could not parse expression: {error}")));
    }
    if is_record {
        let not_there = [
            ("annotations", !rule.annotations.is_empty()),
            ("for", rule.hold != 0),
            ("keep_firing_for", rule.keep_firing != 0),
        ];
        for (field, _) in not_there.iter().filter(|(_, given)| *given) {
            found.push((vec![record], format!("invalid field '{field}' in recording rule")));
        }
        if rule.record.contains(['{', '}']) {
            let message = "braces present in the recording rule name; should it be in expr?";
            found.push((vec![record], format!("{message}: {}", rule.record)));
        }
    }
    found.extend(rule.labels.keys().filter_map(|name| bad_label(name)).map(|message| (vec![whole], message)));
    for name in rule.annotations.keys().filter(|name| name.is_empty()) {
        found.push((vec![whole], format!("invalid annotation name: {name}")));
    }
    if !rule.alert.is_empty() {
        for (kind, texts) in [("label", &rule.labels), ("annotation", &rule.annotations)] {
            for (name, text) in texts {
                if let Err(error) = templates::Text::new(&rule.alert, text) {
                    found.push((vec![whole], format!("{kind} {}: {error}", golang::quote(name))));
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(text: &str) -> Vec<String> {
        parse(text, false, &ParseOptions::default()).unwrap_err()
    }

    #[test]
    fn nulls_numbers_and_merge_keys_are_read_as_by_prometheus() {
        let text = "groups:\n-\n- name: g\n  limit: 1e3\n  interval:\n  rules:\n  - # record: old\n  - alert: A\n    \
                    <<: {alert: B, expr: up}\n    for: ~\n    labels: {a: null, b: no}\n";
        let groups = parse(text, false, &ParseOptions::default()).unwrap().groups;
        assert_eq!((groups.len(), groups[0].limit, groups[0].rules.len()), (1, 1000, 1));
        let rule = &groups[0].rules[0];
        assert_eq!([&rule.alert, &rule.expr, &rule.labels["a"], &rule.labels["b"]], ["A", "up", "", "no"]);
    }

    #[test]
    fn content_after_the_first_document_is_reported() {
        let text = " groups: []\ngroups: [{name: ignored}]\n";
        let report = crate::check_text("f", "f", Ok(text.into()), false, false, &ParseOptions::default());
        assert!(!report.broken && report.err.contains("WARNING: line 2: another document"), "{}", report.err);
    }

    #[test]
    fn a_file_with_everything() {
        let text = r#"
groups:
- name: g
  interval: 30s
  query_offset: 1m
  limit: 10
  labels: {team: a, tier: 1}
  rules:
  - record: job:up:sum
    expr: sum by (job) (up)
    labels: {x: y}
  - alert: Down
    expr: up == 0
    for: 5m
    keep_firing_for: 1h
    labels: {severity: page}
    annotations: {summary: '{{ $labels.instance }} is {{ $value | humanize }}'}
- name: empty
"#;
        let file = parse(text, false, &ParseOptions::default()).unwrap();
        let group = &file.groups[0];
        assert_eq!((group.interval, group.query_offset, group.limit), (30_000, Some(60_000), 10));
        assert_eq!(group.labels["tier"], "1");
        assert_eq!((group.rules[1].hold, group.rules[1].keep_firing), (300_000, 3_600_000));
        assert_eq!(parse("", false, &ParseOptions::default()).unwrap(), RuleFile::default());
    }

    #[test]
    fn findings_are_worded_as_promtool_words_them() {
        let check = |text: &str, expected: &[&str]| assert_eq!(errors(text), expected, "{text}");
        check(
            "groups: x",
            &["yaml: unmarshal errors:\n  line 1: cannot unmarshal !!str `x` into []rulefmt.RuleGroup"],
        );
        check(
            "groups:\n- name: a\n  intervall: 5s\n  rules:\n  - alrt: x\n",
            &[
                "yaml: unmarshal errors:\n  line 3: field intervall not found in type rulefmt.RuleGroup\n  line 5: field alrt not found in type rulefmt.Rule",
            ],
        );
        check("groups:\n- name: a\n- name: a\n", &["3:3: groupname: \"a\" is repeated in the same file"]);
        check("groups:\n- rules: []\n", &["2:3: Groupname must not be empty"]);
        check("groups:\n- name: a\n  interval: 5x\n", &["3:13: unknown unit \"x\" in duration \"5x\""]);
        let rule = |rule: &str| errors(&format!("groups:\n- name: a\n  rules:\n  - {rule}\n")).join("|");
        assert_eq!(
            rule("{record: a, expr: 'sum(', for: 1m}"),
            "4:23: group \"a\", rule 1, \"a\": could not parse expression: 1:5: parse error: unclosed left parenthesis\
             |4:14: group \"a\", rule 1, \"a\": invalid field 'for' in recording rule"
        );
        assert_eq!(
            rule("{alert: a, record: b, expr: up}"),
            "4:24: 4:13: group \"a\", rule 1, \"a\": only one of 'record' and 'alert' must be set"
        );
        assert_eq!(
            rule("{expr: up}"),
            "4:5: group \"a\", rule 1, \"\": one of 'record' or 'alert' must be set"
        );
        assert_eq!(rule("{alert: a}"), "4:5: group \"a\", rule 1, \"a\": field 'expr' must be set in rule");
        assert_eq!(
            rule("{alert: a, expr: up, annotations: {x: '{{ nope }}'}, labels: {__name__: x}}"),
            "4:5: group \"a\", rule 1, \"a\": invalid label name: __name__\
             |4:5: group \"a\", rule 1, \"a\": annotation \"x\": template: __alert_a:1: function \"nope\" not defined"
        );
    }
}

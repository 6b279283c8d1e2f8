//! Parses and validates rule files. Errors are worded as by `promtool check rules`, and include
//! line and column.

use std::collections::BTreeMap;
use std::path::Path;

use golang::Decoder;
use golang::yaml::{self, Kind, Node, Version};
use model::TenantId;
use promql::ParseOptions;

use crate::templates;

/// A parsed rule file. Only its first YAML document is read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleFile {
    /// The rule groups, in the order in which they appear in the file.
    pub groups: Vec<GroupSpec>,
}

/// A rule group as written in its file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupSpec {
    /// The group name, unique within its file.
    pub name: String,
    /// The evaluation interval in ms, or 0 for the configured default.
    pub interval: i64,
    /// How far in the past the expressions are evaluated, in ms, or `None` for the configured
    /// default.
    pub query_offset: Option<i64>,
    /// Mimir's earlier name of `query_offset`, which takes precedence. Both are kept, so that a
    /// client reads back what it stored.
    pub evaluation_delay: Option<i64>,
    /// Mimir's option to evaluate the group at multiples of its interval.
    pub align_evaluation_time_on_interval: bool,
    /// The tenants that the rules read instead of their own, as written.
    pub source_tenants: Vec<String>,
    /// The maximum number of series or alerts that a rule may produce; 0 means unlimited.
    pub limit: i64,
    /// Labels that are added to every rule of the group.
    pub labels: BTreeMap<String, String>,
    /// The group's rules, in the order in which they appear in the file.
    pub rules: Vec<RuleSpec>,
    pub(crate) position: FilePosition,
}

/// A rule as written in its file. Either `record` or `alert` is set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleSpec {
    /// The metric name of a recording rule.
    pub record: String,
    /// The alert name of an alerting rule.
    pub alert: String,
    /// The PromQL expression.
    pub expr: String,
    /// The rule's `for`: how long the condition must hold before an alert fires, in ms.
    pub for_duration: i64,
    /// How long an alert keeps firing after its condition has cleared, in ms.
    pub keep_firing_for: i64,
    /// Labels to add to the output. In alerting rules, the values are templates.
    pub labels: BTreeMap<String, String>,
    /// The annotation templates of an alerting rule.
    pub annotations: BTreeMap<String, String>,
    pub(crate) positions: RulePositions,
}

/// A line and a column in a file.
type FilePosition = (u64, u64);

/// The file positions of a rule and its fields. A missing field has the position of the rule.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct RulePositions {
    rule: FilePosition,
    record: FilePosition,
    alert: FilePosition,
    expr: FilePosition,
}

impl RuleFile {
    /// Whether any group reads other tenants than its own.
    pub fn has_source_tenants(&self) -> bool {
        self.groups
            .iter()
            .any(|group| !group.source_tenants.is_empty())
    }
}

impl GroupSpec {
    /// Returns the union of the group's `source_tenants`, or `None` if it has none.
    pub fn source_tenant_union(&self) -> Result<Option<TenantId>, String> {
        let names = self.source_tenants.iter().map(String::as_str);
        (!self.source_tenants.is_empty())
            .then(|| TenantId::union_of(names))
            .transpose()
            .map_err(|error| format!("invalid source_tenants: {error}"))
    }
}

impl RuleSpec {
    /// Returns the alert name or the recorded metric name.
    pub fn name(&self) -> &str {
        if self.alert.is_empty() {
            &self.record
        } else {
            &self.alert
        }
    }
}

/// Reads a rule or test file as text. Like go-yaml, this accepts UTF-16 with a byte-order mark.
pub fn read_rule_file_text(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    model::text::decode_utf8_or_utf16_text(&bytes)
        .map(String::from)
        .map_err(|error| error.to_string())
}

/// Returns a warning if the file has content that Prometheus and [`parse_rule_file`] ignore.
pub(crate) fn ignored_content_warning(text: &str) -> Option<String> {
    yaml::first_yaml_document_text(text)
        .1
        .map(|line| format!("line {line}: another document begins; only the first one is read"))
}

/// Parses and validates a rule file. Fails with all errors, in order. With `lenient`, unknown
/// fields are ignored.
pub fn parse_rule_file(
    text: &str,
    lenient: bool,
    options: &ParseOptions,
) -> Result<RuleFile, Vec<String>> {
    let root = yaml::parse_as_go_yaml_version(text, Version::V3)
        .map_err(|error| vec![error.to_string()])?;
    let mut decoder = Decoder::new(lenient);
    let file = decode_rule_file(&mut decoder, &root);
    let mut errors = decoder.into_errors();
    if errors.is_empty() {
        errors = validate_rule_file(&file, options);
    }
    if errors.is_empty() {
        Ok(file)
    } else {
        Err(errors)
    }
}

/// Parses and validates a single group, as in Mimir's API.
pub fn parse_rule_group(text: &str, options: &ParseOptions) -> Result<GroupSpec, Vec<String>> {
    let root = yaml::parse_as_go_yaml_version(text, Version::V3)
        .map_err(|error| vec![error.to_string()])?;
    let mut decoder = Decoder::new(false);
    let group = decode_rule_group(&mut decoder, &root);
    let errors = decoder.into_errors();
    if !errors.is_empty() {
        return Err(errors);
    }

    let file = RuleFile {
        groups: vec![group],
    };
    let errors = validate_rule_file(&file, options);
    match file.groups.into_iter().next() {
        Some(group) if errors.is_empty() => Ok(group),
        _ => Err(errors),
    }
}

/// go-yaml v3 skips a null in a list of groups or rules, such as a `-` whose content is commented
/// out.
fn is_non_null_yaml_node(node: &&Node) -> bool {
    node.kind != Kind::Null
}

fn decode_rule_file(decoder: &mut Decoder, root: &Node) -> RuleFile {
    const TYPE: &str = "rulefmt.RuleGroups";
    let mut file = RuleFile::default();
    for (key, value) in decoder.mapping_pairs(root, TYPE) {
        match key.scalar_text() {
            Some("groups") => {
                let groups = decoder.list_items(value, "[]rulefmt.RuleGroup");
                file.groups = groups
                    .iter()
                    .filter(is_non_null_yaml_node)
                    .map(|group| decode_rule_group(decoder, group))
                    .collect();
            }
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    file
}

fn decode_rule_group(decoder: &mut Decoder, node: &Node) -> GroupSpec {
    const TYPE: &str = "rulefmt.RuleGroup";
    let mut group = GroupSpec {
        position: (node.line, node.column),
        ..GroupSpec::default()
    };
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "name" => group.name = decoder.decode_string(value),
            "interval" => group.interval = decoder.decode_duration(value),
            "query_offset" => {
                group.query_offset =
                    (value.kind != Kind::Null).then(|| decoder.decode_duration(value))
            }
            "evaluation_delay" => {
                group.evaluation_delay =
                    (value.kind != Kind::Null).then(|| decoder.decode_duration(value))
            }
            "align_evaluation_time_on_interval" => {
                group.align_evaluation_time_on_interval = decoder.decode_bool(value)
            }
            "source_tenants" => group.source_tenants = decoder.decode_string_list(value),
            "limit" => group.limit = decoder.decode_int(value),
            "labels" => group.labels = decoder.decode_string_map(value),
            "rules" => {
                let rules = decoder.list_items(value, "[]rulefmt.Rule");
                group.rules = rules
                    .iter()
                    .filter(is_non_null_yaml_node)
                    .map(|rule| decode_rule_spec(decoder, rule))
                    .collect();
            }
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    group
}

fn decode_rule_spec(decoder: &mut Decoder, node: &Node) -> RuleSpec {
    const TYPE: &str = "rulefmt.Rule";
    let position = (node.line, node.column);
    // Errors about a missing field are reported at the position of the rule.
    let positions = RulePositions {
        rule: position,
        record: position,
        alert: position,
        expr: position,
    };
    let mut rule = RuleSpec {
        positions,
        ..RuleSpec::default()
    };

    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        let position = (value.line, value.column);
        match key.scalar_text().unwrap_or_default() {
            "record" => {
                (rule.record, rule.positions.record) = (decoder.decode_string(value), position)
            }
            "alert" => {
                (rule.alert, rule.positions.alert) = (decoder.decode_string(value), position)
            }
            "expr" => (rule.expr, rule.positions.expr) = (decoder.decode_string(value), position),
            "for" => rule.for_duration = decoder.decode_duration(value),
            "keep_firing_for" => rule.keep_firing_for = decoder.decode_duration(value),
            "labels" => rule.labels = decoder.decode_string_map(value),
            "annotations" => rule.annotations = decoder.decode_string_map(value),
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    rule
}

fn validate_rule_file(file: &RuleFile, options: &ParseOptions) -> Vec<String> {
    let mut errors = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for group in &file.groups {
        let (line, column) = group.position;
        if group.name.is_empty() {
            errors.push(format!("{line}:{column}: Groupname must not be empty"));
        }
        if names.contains(&group.name.as_str()) {
            errors.push(format!(
                "{line}:{column}: groupname: \"{}\" is repeated in the same file",
                group.name
            ));
        }
        names.push(&group.name);
        if let Err(error) = group.source_tenant_union() {
            errors.push(format!("{line}:{column}: {error}"));
        }

        let label_errors = group
            .labels
            .keys()
            .filter_map(|name| label_name_error(name));
        errors.extend(label_errors.map(|message| format!("{line}:{column}: {message}")));

        for (index, rule) in group.rules.iter().enumerate() {
            let format_position = |(line, column): FilePosition| format!("{line}:{column}: ");
            for (positions, message) in validate_rule(rule, options) {
                let positions: String = positions.into_iter().map(format_position).collect();
                let group = golang::quote_go_string(&group.name);
                let name = golang::quote_go_string(rule.name());
                errors.push(format!(
                    "{positions}group {group}, rule {}, {name}: {message}",
                    index + 1
                ));
            }
        }
    }
    errors
}

fn label_name_error(name: &str) -> Option<String> {
    (name.is_empty() || name == model::METRIC_NAME).then(|| format!("invalid label name: {name}"))
}

fn validate_rule(rule: &RuleSpec, options: &ParseOptions) -> Vec<(Vec<FilePosition>, String)> {
    let mut errors: Vec<(Vec<FilePosition>, String)> = Vec::new();
    let RulePositions {
        rule: rule_position,
        record,
        alert,
        expr,
    } = rule.positions;
    let is_record = !rule.record.is_empty();

    match (is_record, rule.alert.is_empty()) {
        (true, false) => errors.push((
            vec![record, alert],
            "only one of 'record' and 'alert' must be set".into(),
        )),
        (false, true) => errors.push((
            vec![rule_position],
            "one of 'record' or 'alert' must be set".into(),
        )),
        _ => {}
    }

    if rule.expr.is_empty() {
        errors.push((vec![expr], "field 'expr' must be set in rule".into()));
    } else if let Err(error) = promql::parse(&rule.expr, options) {
        errors.push((vec![expr], format!("could not parse expression: {error}")));
    }

    if is_record {
        let alert_only_fields = [
            ("annotations", !rule.annotations.is_empty()),
            ("for", rule.for_duration != 0),
            ("keep_firing_for", rule.keep_firing_for != 0),
        ];
        for (field, _) in alert_only_fields.iter().filter(|(_, is_set)| *is_set) {
            errors.push((
                vec![record],
                format!("invalid field '{field}' in recording rule"),
            ));
        }
        if rule.record.contains(['{', '}']) {
            let message = "braces present in the recording rule name; should it be in expr?";
            errors.push((vec![record], format!("{message}: {}", rule.record)));
        }
    }

    errors.extend(
        rule.labels
            .keys()
            .filter_map(|name| label_name_error(name))
            .map(|message| (vec![rule_position], message)),
    );
    for name in rule.annotations.keys().filter(|name| name.is_empty()) {
        errors.push((
            vec![rule_position],
            format!("invalid annotation name: {name}"),
        ));
    }

    if !rule.alert.is_empty() {
        for (kind, texts) in [("label", &rule.labels), ("annotation", &rule.annotations)] {
            for (name, text) in texts {
                if let Err(error) = templates::TemplateText::new(&rule.alert, text) {
                    errors.push((
                        vec![rule_position],
                        format!("{kind} {}: {error}", golang::quote_go_string(name)),
                    ));
                }
            }
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule_file_parse_errors(text: &str) -> Vec<String> {
        parse_rule_file(text, false, &ParseOptions::default()).unwrap_err()
    }

    #[test]
    fn nulls_numbers_and_merge_keys_are_read_as_by_prometheus() {
        let text = "groups:\n-\n- name: g\n  limit: 1e3\n  interval:\n  rules:\n  - # record: old\n  - alert: A\n    \
                    <<: {alert: B, expr: up}\n    for: ~\n    labels: {a: null, b: no}\n";
        let groups = parse_rule_file(text, false, &ParseOptions::default())
            .unwrap()
            .groups;
        assert_eq!(
            (groups.len(), groups[0].limit, groups[0].rules.len()),
            (1, 1000, 1)
        );
        let rule = &groups[0].rules[0];
        assert_eq!(
            [
                &rule.alert,
                &rule.expr,
                &rule.labels["a"],
                &rule.labels["b"]
            ],
            ["A", "up", "", "no"]
        );
    }

    #[test]
    fn rule_file_content_after_the_first_yaml_document_causes_a_warning() {
        let text = " groups: []\ngroups: [{name: ignored}]\n";
        let report = crate::check_rule_file_text(
            "f",
            "f",
            Ok(text.into()),
            false,
            false,
            &ParseOptions::default(),
        );
        assert!(
            !report.is_invalid && report.stderr.contains("WARNING: line 2: another document"),
            "{}",
            report.stderr
        );
    }

    #[test]
    fn all_rule_file_fields_are_parsed() {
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

        let file = parse_rule_file(text, false, &ParseOptions::default()).unwrap();
        let group = &file.groups[0];
        assert_eq!(
            (group.interval, group.query_offset, group.limit),
            (30_000, Some(60_000), 10)
        );
        assert_eq!(group.labels["tier"], "1");
        assert_eq!(
            (group.rules[1].for_duration, group.rules[1].keep_firing_for),
            (300_000, 3_600_000)
        );
        assert_eq!(
            parse_rule_file("", false, &ParseOptions::default()).unwrap(),
            RuleFile::default()
        );
    }

    #[test]
    fn rule_file_error_messages_match_promtool() {
        let check = |text: &str, expected: &[&str]| {
            assert_eq!(rule_file_parse_errors(text), expected, "{text}")
        };
        check(
            "groups: x",
            &[
                "yaml: unmarshal errors:\n  line 1: cannot unmarshal !!str `x` into []rulefmt.RuleGroup",
            ],
        );
        check(
            "groups:\n- name: a\n  intervall: 5s\n  rules:\n  - alrt: x\n",
            &[
                "yaml: unmarshal errors:\n  line 3: field intervall not found in type rulefmt.RuleGroup\n  line 5: field alrt not found in type rulefmt.Rule",
            ],
        );
        check(
            "groups:\n- name: a\n- name: a\n",
            &["3:3: groupname: \"a\" is repeated in the same file"],
        );
        check(
            "groups:\n- rules: []\n",
            &["2:3: Groupname must not be empty"],
        );
        check(
            "groups:\n- name: a\n  interval: 5x\n",
            &["3:13: unknown unit \"x\" in duration \"5x\""],
        );

        let rule = |rule: &str| {
            rule_file_parse_errors(&format!("groups:\n- name: a\n  rules:\n  - {rule}\n")).join("|")
        };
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
        assert_eq!(
            rule("{alert: a}"),
            "4:5: group \"a\", rule 1, \"a\": field 'expr' must be set in rule"
        );
        assert_eq!(
            rule("{alert: a, expr: up, annotations: {x: '{{ nope }}'}, labels: {__name__: x}}"),
            "4:5: group \"a\", rule 1, \"a\": invalid label name: __name__\
             |4:5: group \"a\", rule 1, \"a\": annotation \"x\": template: __alert_a:1: function \"nope\" not defined"
        );
    }
}

//! Replaces the variables of a Grafana dashboard in its expressions, without running the queries of
//! variables.
//!
//! A variable takes its value from the command line, or else from the dashboard's saved selection.
//! If that value is "All" or missing, the matchers that use the variable are removed, which covers
//! every value that a viewer could select.

use std::collections::{BTreeMap, BTreeSet};

use model::time::format_duration;
use promql::Expr;
use serde_json::Value;

use super::inputs::parse_range_expression;
use super::{EvalGrid, modify_each_promql_selector};

/// The value substituted for Grafana's automatic intervals, such as `$__interval`. It spans several
/// scrapes at every usual scrape interval.
const INTERVAL_MS: i64 = 300_000;
/// The placeholder for a variable without a value, until the expression is parsed.
const UNSET_PLACEHOLDER: &str = "__unset_variable__";
/// The maximum nesting depth of variables that refer to other variables.
const MAX_DEPTH: usize = 4;

#[derive(Debug)]
enum Variable {
    /// The dashboard variable is set to "All", or has no saved value.
    Unset,
    /// A variable value that is inserted into the expression without escaping.
    Raw(String),
    /// The selected values of a dashboard variable. If `is_regex` is set, Grafana combines them
    /// into a regular expression.
    Selected { values: Vec<String>, is_regex: bool },
}

/// The variables of one dashboard.
pub(super) struct Variables(BTreeMap<String, Variable>);

/// The Grafana dashboard variables that a PromQL expression uses and that have no value.
#[derive(Default)]
struct UnresolvedVariables {
    unset: BTreeSet<String>,
    /// Variables that the dashboard does not define. They stay in the text, as in Grafana, because
    /// `label_replace` has references of the same form.
    undefined: BTreeSet<String>,
}

impl Variables {
    pub(super) fn from_dashboard(
        dashboard: &Value,
        overrides: &[(String, String)],
        grid: EvalGrid,
    ) -> Self {
        let range = (grid.end - grid.start).max(1000);
        let built_in = [
            ("__interval", format_duration(INTERVAL_MS)),
            ("__interval_ms", INTERVAL_MS.to_string()),
            ("__rate_interval", format_duration(INTERVAL_MS)),
            ("__rate_interval_ms", INTERVAL_MS.to_string()),
            ("__range", format!("{}s", range / 1000)),
            ("__range_s", (range / 1000).to_string()),
            ("__range_ms", range.to_string()),
            ("__from", grid.start.to_string()),
            ("__to", grid.end.to_string()),
        ];

        let mut variables: BTreeMap<String, Variable> = built_in
            .into_iter()
            .map(|(name, value)| (name.to_owned(), Variable::Raw(value)))
            .collect();
        for definition in dashboard["templating"]["list"]
            .as_array()
            .into_iter()
            .flatten()
        {
            if let Some(name) = definition["name"].as_str() {
                variables.insert(name.to_owned(), saved_variable_value(definition));
            }
        }

        for (name, value) in overrides {
            let is_all = matches!(value.as_str(), "All" | "$__all");
            variables.insert(
                name.clone(),
                if is_all {
                    Variable::Unset
                } else {
                    Variable::Raw(value.clone())
                },
            );
        }
        Self(variables)
    }

    /// Substitutes the dashboard variables in `text` and parses the result as PromQL. An error
    /// explains why the expression cannot be resolved.
    pub(super) fn substitute_and_parse(&self, text: &str) -> Result<Expr, String> {
        let mut unresolved = UnresolvedVariables::default();
        let expanded = self.expand_variables(text, 0, &mut unresolved)?;
        let missing_value_error = |names: Vec<&String>| {
            let flags: Vec<String> = names
                .iter()
                .map(|name| format!("--var={name}=VALUE"))
                .collect();
            format!("a variable has no value; set {}", flags.join(" "))
        };
        let mut expr = parse_range_expression(&expanded).map_err(|error| {
            let names: Vec<&String> = unresolved.unset.union(&unresolved.undefined).collect();
            if names.is_empty() {
                error
            } else {
                format!("{} ({error})", missing_value_error(names))
            }
        })?;

        let mut undefined = BTreeSet::new();
        modify_each_promql_selector(&mut expr, &mut |selector| {
            selector
                .matchers
                .retain(|matcher| !matcher.value().contains(UNSET_PLACEHOLDER));
            for value in selector.matchers.iter().map(model::Matcher::value) {
                let is_used = |name: &&String| {
                    ["$", "${", "[["]
                        .iter()
                        .any(|sign| value.contains(&format!("{sign}{name}")))
                };
                undefined.extend(unresolved.undefined.iter().filter(is_used));
            }
        });

        if !undefined.is_empty() {
            return Err(missing_value_error(undefined.into_iter().collect()));
        }
        if unresolved.unset.is_empty() {
            return Ok(expr);
        }

        // Parse the expression again, because removing the matchers of unset variables may have
        // left a selector without any matcher.
        let text = expr.to_string();
        parse_range_expression(&text)
            .ok()
            .filter(|_| !text.contains(UNSET_PLACEHOLDER))
            .ok_or_else(|| missing_value_error(unresolved.unset.iter().collect()))
    }

    fn expand_variables(
        &self,
        text: &str,
        depth: usize,
        unresolved: &mut UnresolvedVariables,
    ) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = text;
        while let Some(start) = rest.find(['$', '[']) {
            out.push_str(&rest[..start]);
            rest = &rest[start..];
            let (name, format, length) = parse_variable_reference(rest).unwrap_or(("", "", 1));
            match self.0.get(name) {
                Some(_) if depth == MAX_DEPTH => {
                    return Err(format!("the variable {name} refers to itself"));
                }
                Some(Variable::Unset) => {
                    unresolved.unset.insert(name.to_owned());
                    out.push_str(UNSET_PLACEHOLDER);
                }
                Some(Variable::Raw(value)) => {
                    // The supported variable formats do not change a raw value, so
                    // `format_variable_values` is called only to reject unsupported formats.
                    format_variable_values(&[], false, format)?;
                    out.push_str(&self.expand_variables(value, depth + 1, unresolved)?);
                }
                Some(Variable::Selected { values, is_regex }) => {
                    out.push_str(&format_variable_values(values, *is_regex, format)?)
                }
                None => {
                    if name.starts_with(|c: char| !c.is_ascii_digit()) {
                        unresolved.undefined.insert(name.to_owned());
                    }
                    out.push_str(&rest[..length]);
                }
            }
            rest = &rest[length..];
        }
        Ok(out + rest)
    }
}

/// Parses the variable reference that `text` starts with: `$name`, `${name:format}` or
/// `[[name:format]]`. Returns its name, format and length.
fn parse_variable_reference(text: &str) -> Option<(&str, &str, usize)> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    for (open, close) in [("${", "}"), ("[[", "]]")] {
        if let Some(rest) = text.strip_prefix(open) {
            let inner = rest.split_once(close)?.0;
            let (name, format) = inner.split_once(':').unwrap_or((inner, ""));
            return name.chars().all(is_word).then_some((
                name,
                format,
                open.len() + inner.len() + close.len(),
            ));
        }
    }

    let name = text.strip_prefix('$')?.split(|c| !is_word(c)).next()?;
    Some((name, "", 1 + name.len()))
}

/// Returns the value that a dashboard has saved for the variable with this `definition`.
fn saved_variable_value(definition: &Value) -> Variable {
    let kind = definition["type"].as_str().unwrap_or("");
    let query = definition["query"].as_str().unwrap_or("");
    let mut values: Vec<&str> = match &definition["current"]["value"] {
        Value::String(value) => vec![value],
        Value::Array(values) => values.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    values.retain(|value| !value.is_empty());

    if values.is_empty() {
        match kind {
            "constant" | "textbox" => values.push(query),
            // The variable defaults to its first option, which may be of the form `text : value`.
            "custom" | "interval" => values.extend(
                query
                    .split(',')
                    .next()
                    .and_then(|first| first.rsplit(" : ").next())
                    .map(str::trim),
            ),
            _ => return Variable::Unset,
        }
    }

    let is_regex =
        definition["multi"] == true || definition["includeAll"] == true || values.len() > 1;
    match values[..] {
        _ if values.contains(&"$__all") => match definition["allValue"].as_str() {
            // Treat these match-all patterns as unset: a panel that is repeated for each value uses
            // `=` matchers, with which the patterns would select nothing.
            None | Some("" | ".*") => Variable::Unset,
            Some(value) => Variable::Raw(value.to_owned()),
        },
        [value] if kind == "interval" && (value == "auto" || value.starts_with("$__auto")) => {
            Variable::Raw(format_duration(INTERVAL_MS))
        }
        [value] if !is_regex && kind != "query" => Variable::Raw(value.to_owned()),
        _ => Variable::Selected {
            values: values.into_iter().map(str::to_owned).collect(),
            is_regex,
        },
    }
}

/// Renders `values` in one of Grafana's formats, for use in a PromQL string.
fn format_variable_values(
    values: &[String],
    is_regex: bool,
    format: &str,
) -> Result<String, String> {
    let escape_for_string = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"");
    match format {
        "raw" | "csv" | "text" => Ok(values.join(",")),
        "pipe" => Ok(values.join("|")),
        "" if !is_regex => Ok(escape_for_string(&values.concat())),
        "" | "regex" => {
            let escape = |c: char| {
                r"\.+*?()|[]{}^$"
                    .contains(c)
                    .then_some('\\')
                    .into_iter()
                    .chain([c])
            };
            let patterns: Vec<String> = values
                .iter()
                .map(|value| value.chars().flat_map(escape).collect())
                .collect();
            let pattern = escape_for_string(&patterns.join("|"));
            Ok(if patterns.len() > 1 {
                format!("({pattern})")
            } else {
                pattern
            })
        }
        other => Err(format!("the variable format {other:?} is not supported")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn substitute_test_dashboard_variables(text: &str) -> Result<String, String> {
        let dashboard = json!({"templating": {"list": [
            {"name": "job", "type": "query", "current": {"value": "node"}},
            {"name": "host", "type": "query", "multi": true, "current": {"value": ["a.b", "c"]}},
            {"name": "all", "type": "query", "includeAll": true, "current": {"value": ["$__all"]}},
            {"name": "some", "type": "query", "allValue": "x.+", "current": {"value": "$__all"}},
            {"name": "unsaved", "type": "query", "current": {}},
            {"name": "auto", "type": "interval", "current": {"value": "$__auto_interval_auto"}},
            {"name": "by", "type": "custom", "query": "Pod : pod, Node : node"},
            {"name": "filter", "type": "constant", "query": "job=\"$job\""},
            {"name": "loop", "type": "constant", "query": "$loop"},
            {"name": "set", "type": "query", "current": {"value": "saved"}},
        ]}});
        let grid = EvalGrid {
            start: 0,
            end: 3_600_000,
            step: 60_000,
        };
        let variables =
            Variables::from_dashboard(&dashboard, &[("set".into(), "given".into())], grid);
        variables
            .substitute_and_parse(text)
            .map(|expr| expr.to_string())
    }

    #[test]
    fn grafana_variables_in_queries_are_replaced_by_their_values() {
        for (text, expected) in [
            (
                r#"up{a="$job",b="${job}",c="[[job]]",d="$set"}"#,
                r#"up{a="node",b="node",c="node",d="given"}"#,
            ),
            (
                r#"up{a=~"$host",b=~"${host:pipe}",c=~"$some"}"#,
                r#"up{a=~"(a\\.b|c)",b=~"a.b|c",c=~"x.+"}"#,
            ),
            (
                r#"up{a=~"$all",b="$unsaved",c=~"$all:.*",d=~"[[:alpha:]]$"}"#,
                r#"up{d=~"[[:alpha:]]$"}"#,
            ),
            (
                "sum by ($by) (rate(x{$filter}[$auto]))",
                r#"sum by (pod) (rate(x{job="node"}[5m]))"#,
            ),
            (
                "rate(x[$__rate_interval]) * $__range_s / increase(x[$__range])",
                "rate(x[5m]) * 3600 / increase(x[1h])",
            ),
            (
                r#"label_replace(x, "a", "$1$n", "b", "(?P<n>.*)")"#,
                r#"label_replace(x, "a", "$1$n", "b", "(?P<n>.*)")"#,
            ),
        ] {
            assert_eq!(
                substitute_test_dashboard_variables(text).as_deref(),
                Ok(expected)
            );
        }
    }

    #[test]
    fn dashboard_queries_that_cannot_be_resolved_report_a_reason() {
        for (text, expected) in [
            ("sum by ($unsaved) (x)", "--var=unsaved=VALUE"),
            ("rate(x[$unsaved])", "--var=unsaved=VALUE"),
            ("x_$unsaved", "--var=unsaved=VALUE"),
            (r#"{job=~"$all"}"#, "--var=all=VALUE"),
            (r#"x{a="$missing"}"#, "--var=missing=VALUE"),
            ("x > $missing", "--var=missing=VALUE"),
            (r#"x{a="${job:json}"}"#, "format \"json\""),
            ("$loop", "refers to itself"),
            ("x[5m]", "range vector"),
        ] {
            let reason = substitute_test_dashboard_variables(text).unwrap_err();
            assert!(reason.contains(expected), "{text}: {reason}");
        }
    }
}

//! Replaces the variables of a Grafana dashboard in its expressions, without running the queries of variables.
//!
//! A variable has the value from the command line, or else the one saved in the dashboard. If that is All or missing, the
//! matchers that use it are removed, which covers every value that a viewer could select.

use std::collections::{BTreeMap, BTreeSet};

use model::time::format_duration;
use promql::Expr;
use serde_json::Value;

use super::inputs::parse;
use super::{Grid, each_selector};

/// The value of Grafana's automatic intervals. It spans several scrapes at every usual scrape interval.
const INTERVAL_MS: i64 = 300_000;
/// Replaces a variable without a value until the expression is parsed.
const UNSET: &str = "__unset_variable__";
/// How deep variables may refer to variables.
const MAX_DEPTH: usize = 4;

#[derive(Debug)]
enum Variable {
    /// All, or nothing saved.
    Unset,
    /// Inserted as it is.
    Raw(String),
    /// Selected values; with `is_regex`, Grafana makes a regular expression of them.
    Selected { values: Vec<String>, is_regex: bool },
}

/// The variables of one dashboard.
pub(super) struct Variables(BTreeMap<String, Variable>);

/// The variables that an expression uses and that have no value.
#[derive(Default)]
struct Unresolved {
    unset: BTreeSet<String>,
    /// Left in the text, as Grafana does: `label_replace` has references of the same form.
    undefined: BTreeSet<String>,
}

impl Variables {
    pub(super) fn of(dashboard: &Value, overrides: &[(String, String)], grid: Grid) -> Self {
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
        let mut all: BTreeMap<String, Variable> =
            built_in.into_iter().map(|(name, value)| (name.to_owned(), Variable::Raw(value))).collect();
        for definition in dashboard["templating"]["list"].as_array().into_iter().flatten() {
            if let Some(name) = definition["name"].as_str() {
                all.insert(name.to_owned(), saved(definition));
            }
        }
        for (name, value) in overrides {
            let is_all = matches!(value.as_str(), "All" | "$__all");
            all.insert(name.clone(), if is_all { Variable::Unset } else { Variable::Raw(value.clone()) });
        }
        Self(all)
    }

    /// The expression for `text`, or why there is none.
    pub(super) fn resolve(&self, text: &str) -> Result<Expr, String> {
        let mut unresolved = Unresolved::default();
        let expanded = self.expand(text, 0, &mut unresolved)?;
        let needs = |names: Vec<&String>| {
            let flags: Vec<String> = names.iter().map(|name| format!("--var={name}=VALUE")).collect();
            format!("a variable has no value; set {}", flags.join(" "))
        };
        let mut expr = parse(&expanded).map_err(|error| {
            let names: Vec<&String> = unresolved.unset.union(&unresolved.undefined).collect();
            if names.is_empty() { error } else { format!("{} ({error})", needs(names)) }
        })?;
        let mut undefined = BTreeSet::new();
        each_selector(&mut expr, &mut |selector| {
            selector.matchers.retain(|matcher| !matcher.value().contains(UNSET));
            for value in selector.matchers.iter().map(model::Matcher::value) {
                let is_used = |name: &&String| {
                    ["$", "${", "[["].iter().any(|sign| value.contains(&format!("{sign}{name}")))
                };
                undefined.extend(unresolved.undefined.iter().filter(is_used));
            }
        });
        if !undefined.is_empty() {
            return Err(needs(undefined.into_iter().collect()));
        }
        if unresolved.unset.is_empty() {
            return Ok(expr);
        }
        // Parsed again, because a selector may have lost its last matcher.
        let text = expr.to_string();
        parse(&text)
            .ok()
            .filter(|_| !text.contains(UNSET))
            .ok_or_else(|| needs(unresolved.unset.iter().collect()))
    }

    fn expand(&self, text: &str, depth: usize, unresolved: &mut Unresolved) -> Result<String, String> {
        let (mut out, mut rest) = (String::new(), text);
        while let Some(at) = rest.find(['$', '[']) {
            out.push_str(&rest[..at]);
            rest = &rest[at..];
            let (name, format, length) = reference(rest).unwrap_or(("", "", 1));
            match self.0.get(name) {
                Some(_) if depth == MAX_DEPTH => return Err(format!("the variable {name} refers to itself")),
                Some(Variable::Unset) => {
                    unresolved.unset.insert(name.to_owned());
                    out.push_str(UNSET);
                }
                Some(Variable::Raw(value)) => {
                    // The supported formats leave such a value as it is; this rejects the others.
                    formatted(&[], false, format)?;
                    out.push_str(&self.expand(value, depth + 1, unresolved)?);
                }
                Some(Variable::Selected { values, is_regex }) => {
                    out.push_str(&formatted(values, *is_regex, format)?)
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

/// The name, format and length of the reference that `text` starts with: `$name`, `${name:format}` or `[[name:format]]`.
fn reference(text: &str) -> Option<(&str, &str, usize)> {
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

/// The value that a dashboard has saved for the variable of this `definition`.
fn saved(definition: &Value) -> Variable {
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
            // The first option, which may be of the form `text : value`.
            "custom" | "interval" => values
                .extend(query.split(',').next().and_then(|first| first.rsplit(" : ").next()).map(str::trim)),
            _ => return Variable::Unset,
        }
    }
    let is_regex = definition["multi"] == true || definition["includeAll"] == true || values.len() > 1;
    match values[..] {
        _ if values.contains(&"$__all") => match definition["allValue"].as_str() {
            // A panel that repeats for each value matches with `=`, where these patterns would select nothing.
            None | Some("" | ".*") => Variable::Unset,
            Some(value) => Variable::Raw(value.to_owned()),
        },
        [value] if kind == "interval" && (value == "auto" || value.starts_with("$__auto")) => {
            Variable::Raw(format_duration(INTERVAL_MS))
        }
        [value] if !is_regex && kind != "query" => Variable::Raw(value.to_owned()),
        _ => Variable::Selected { values: values.into_iter().map(str::to_owned).collect(), is_regex },
    }
}

/// `values` in one of Grafana's formats, for use in a PromQL string.
fn formatted(values: &[String], is_regex: bool, format: &str) -> Result<String, String> {
    let in_string = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"");
    match format {
        "raw" | "csv" | "text" => Ok(values.join(",")),
        "pipe" => Ok(values.join("|")),
        "" if !is_regex => Ok(in_string(&values.concat())),
        "" | "regex" => {
            let escape = |c: char| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]);
            let patterns: Vec<String> =
                values.iter().map(|value| value.chars().flat_map(escape).collect()).collect();
            let pattern = in_string(&patterns.join("|"));
            Ok(if patterns.len() > 1 { format!("({pattern})") } else { pattern })
        }
        other => Err(format!("the variable format {other:?} is not supported")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn resolve(text: &str) -> Result<String, String> {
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
        let grid = Grid { start: 0, end: 3_600_000, step: 60_000 };
        let variables = Variables::of(&dashboard, &[("set".into(), "given".into())], grid);
        variables.resolve(text).map(|expr| expr.to_string())
    }

    #[test]
    fn variables_get_their_values() {
        for (text, wanted) in [
            (
                r#"up{a="$job",b="${job}",c="[[job]]",d="$set"}"#,
                r#"up{a="node",b="node",c="node",d="given"}"#,
            ),
            (r#"up{a=~"$host",b=~"${host:pipe}",c=~"$some"}"#, r#"up{a=~"(a\\.b|c)",b=~"a.b|c",c=~"x.+"}"#),
            (r#"up{a=~"$all",b="$unsaved",c=~"$all:.*",d=~"[[:alpha:]]$"}"#, r#"up{d=~"[[:alpha:]]$"}"#),
            ("sum by ($by) (rate(x{$filter}[$auto]))", r#"sum by (pod) (rate(x{job="node"}[5m]))"#),
            (
                "rate(x[$__rate_interval]) * $__range_s / increase(x[$__range])",
                "rate(x[5m]) * 3600 / increase(x[1h])",
            ),
            (
                r#"label_replace(x, "a", "$1$n", "b", "(?P<n>.*)")"#,
                r#"label_replace(x, "a", "$1$n", "b", "(?P<n>.*)")"#,
            ),
        ] {
            assert_eq!(resolve(text).as_deref(), Ok(wanted));
        }
    }

    #[test]
    fn what_cannot_be_resolved_has_a_reason() {
        for (text, wanted) in [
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
            let reason = resolve(text).unwrap_err();
            assert!(reason.contains(wanted), "{text}: {reason}");
        }
    }
}

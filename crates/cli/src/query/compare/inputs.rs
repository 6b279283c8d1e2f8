//! Reads the expressions of rule files and Grafana dashboards.

use std::path::Path;

use model::METRIC_NAME;
use promql::ast::{Extended, Modifiers, Selector};
use promql::quote::quote_go_string;
use promql::{Expr, ParseOptions, ValueType};
use serde_json::{Value, json};

use super::EvalGrid;
use super::variables::Variables;

/// An expression to compare: a rule, or a query of a dashboard panel.
pub(super) struct InputExpression {
    /// The location of the expression: the file name, and the rule or dashboard panel.
    pub(super) origin: String,
    /// The expression as written in the file.
    pub(super) text: String,
    /// The expression to evaluate, or the reason for skipping it.
    pub(super) expr: Result<Expr, String>,
    /// The metric that a recording rule writes.
    recorded_metric: Option<String>,
}

impl InputExpression {
    /// Returns selectors for the series that the expression reads or records, without ranges and
    /// offsets.
    pub(super) fn input_and_output_series_selectors(&self) -> Vec<String> {
        let read = self
            .expr
            .iter()
            .flat_map(Expr::all_selectors)
            .map(|(selector, _)| {
                Selector {
                    modifiers: Modifiers::default(),
                    extended: Extended::None,
                    ..selector.clone()
                }
                .to_string()
            });
        let recorded = self.recorded_metric.iter().map(|name| match parse_range_expression(name) {
            Ok(expr) if matches!(expr.all_selectors()[..], [(selector, _)] if selector.name == *name) => {
                name.clone()
            }
            _ => format!("{{{METRIC_NAME}={}}}", quote_go_string(name)),
        });
        read.chain(recorded).collect()
    }
}

/// Returns parser options that accept optional features, because the servers decide whether those
/// are enabled.
fn permissive_parse_options() -> ParseOptions {
    ParseOptions {
        experimental_functions: true,
        fill_modifiers: true,
        ..ParseOptions::default()
    }
}

/// Parses an expression that a range query can evaluate.
pub(super) fn parse_range_expression(text: &str) -> Result<Expr, String> {
    let expr =
        promql::parse(text, &permissive_parse_options()).map_err(|error| error.to_string())?;
    match expr.value_type() {
        ValueType::Scalar | ValueType::Vector => Ok(expr),
        other => Err(format!(
            "a range query cannot evaluate a {}",
            other.name_in_messages()
        )),
    }
}

/// Reads the expressions of a rule file or dashboard. `overrides` are the values of dashboard
/// variables from the command line.
pub(super) fn read_rule_or_dashboard_expressions(
    file: &Path,
    overrides: &[(String, String)],
    grid: EvalGrid,
) -> Result<Vec<InputExpression>, String> {
    let text = ruler::read_rule_file_text(file)?;
    let name = file.display().to_string();
    // A rule file may also be valid JSON, so JSON is a dashboard only if it has no `groups` key.
    let inputs = match serde_json::from_str::<Value>(&text) {
        Ok(json) if json.get("groups").is_none() => {
            let dashboard = &to_classic_dashboard(&json);
            let mut inputs = Vec::new();
            read_panel_queries(
                dashboard,
                &name,
                &Variables::from_dashboard(dashboard, overrides, grid),
                &mut inputs,
            );
            inputs
        }
        Err(error)
            if file
                .extension()
                .is_some_and(|extension| extension == "json") =>
        {
            return Err(format!("invalid JSON: {error}"));
        }
        _ => read_rule_expressions(&text, &name)?,
    };

    if inputs.is_empty() {
        return Err("found neither rules nor dashboard panels with queries".to_owned());
    }
    Ok(inputs)
}

/// Returns the panels, queries and variables of any export of Grafana in its classic model.
fn to_classic_dashboard(export: &Value) -> Value {
    // These keys have the dashboard in a response of Grafana's API, and in a resource.
    let dashboard = export
        .get("dashboard")
        .or(export.get("spec"))
        .unwrap_or(export);
    let Some(elements) = dashboard["elements"].as_object() else {
        return dashboard.clone();
    };
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default().into_iter();
    // Since v2beta1, a plugin is named by `group` instead of `kind`.
    let plugin = |object: &Value| object.get("group").unwrap_or(&object["kind"]).clone();
    let panels = elements.values().map(|element| {
        let mut panel = json!({"title": element["spec"]["title"], "type": plugin(&element["spec"]["vizConfig"])});
        if element["kind"] == "LibraryPanel" {
            panel["libraryPanel"] = element["spec"]["libraryPanel"].clone();
        }
        panel["targets"] = Value::from_iter(items(&element["spec"]["data"]["spec"]["queries"]).map(|it| {
            let query = &it["spec"]["query"];
            json!({"refId": it["spec"]["refId"], "expr": query["spec"]["expr"], "datasource": {"type": plugin(query)}})
        }));
        panel
    });
    let variables = items(&dashboard["variables"]).filter_map(|variable| {
        let kind = variable["kind"]
            .as_str()?
            .trim_end_matches("Variable")
            .to_lowercase();
        let mut classic = variable["spec"].as_object()?.clone();
        classic.insert("type".into(), kind.replace("text", "textbox").into());
        Some(classic)
    });
    json!({"panels": Value::from_iter(panels), "templating": {"list": Value::from_iter(variables)}})
}

fn read_rule_expressions(text: &str, file: &str) -> Result<Vec<InputExpression>, String> {
    // Ignore unknown fields, because the files of Thanos and Mimir have extra ones.
    let rules = ruler::parse_rule_file(text, true, &permissive_parse_options())
        .map_err(|errors| errors.join("; "))?;
    let inputs = rules.groups.iter().flat_map(|group| {
        group.rules.iter().map(|rule| InputExpression {
            origin: format!("{file}: group {:?}, rule {:?}", group.name, rule.name()),
            text: rule.expr.clone(),
            expr: parse_range_expression(&rule.expr),
            recorded_metric: Some(rule.record.clone()).filter(|name| !name.is_empty()),
        })
    });
    Ok(inputs.collect())
}

/// Appends the queries of the Grafana panels in `parent` to `inputs`. `parent` is a dashboard, or a
/// row in the old or the current dashboard schema.
fn read_panel_queries(
    parent: &Value,
    file: &str,
    variables: &Variables,
    inputs: &mut Vec<InputExpression>,
) {
    for panel in ["rows", "panels"]
        .into_iter()
        .filter_map(|key| parent[key].as_array())
        .flatten()
    {
        let title = panel["title"]
            .as_str()
            .or(panel["libraryPanel"]["name"].as_str())
            .unwrap_or("");
        let origin = format!("{file}: panel {title:?}");

        // Grafana saves placeholders as the targets of panels that run no query.
        let has_queries = !matches!(panel["type"].as_str(), Some("row" | "text"));
        let targets = panel["targets"]
            .as_array()
            .filter(|_| has_queries)
            .map_or(&[][..], Vec::as_slice);
        if targets.is_empty() && panel.get("libraryPanel").is_some() {
            let expr = Err("the queries of a library panel are not in the file".to_owned());
            inputs.push(InputExpression {
                origin: origin.clone(),
                text: String::new(),
                expr,
                recorded_metric: None,
            });
        }

        for (position, target) in (1..).zip(targets) {
            let id = target["refId"]
                .as_str()
                .map_or_else(|| format!("{position}"), str::to_owned);
            let text = target["expr"].as_str().unwrap_or("").trim();
            let source = target["datasource"]["type"]
                .as_str()
                .or(panel["datasource"]["type"].as_str());
            let expr = match source.filter(|kind| !is_promql_source(kind)) {
                Some(kind) => Err(format!("its data source is of type {kind}")),
                None if text.is_empty() => Err("it has no PromQL expression".to_owned()),
                None => variables.substitute_and_parse(text),
            };
            inputs.push(InputExpression {
                origin: format!("{origin}, query {id}"),
                text: text.to_owned(),
                expr,
                recorded_metric: None,
            });
        }

        read_panel_queries(panel, file, variables, inputs);
    }
}

/// Whether a Grafana data source of type `kind` may accept PromQL. The type `datasource` belongs to
/// a panel with mixed data sources.
fn is_promql_source(kind: &str) -> bool {
    kind.contains("prometheus")
        || kind.starts_with("victoriametrics-metrics")
        || kind.starts_with('$')
        || kind == "datasource"
}

//! Formats the state of the definitions that regions share.

use serde_json::Value;

use crate::cluster::render::{json_array_field, json_str_field, render_table};

/// Returns a field without control characters, because users and other servers write it.
fn text(value: &Value, key: &str) -> String {
    json_str_field(value, key).replace(char::is_control, " ")
}

/// Returns the state, in capitals if it needs attention.
fn state(value: &Value) -> String {
    let state = text(value, "state").replace('_', " ");
    match state.as_str() {
        "in force" | "home" | "following" => state,
        _ => state.to_uppercase(),
    }
}

/// Returns the tenant, the kind and the name of a definition.
fn identity(definition: &Value) -> Vec<String> {
    let name = match text(definition, "namespace") {
        namespace if namespace.is_empty() => text(definition, "name"),
        namespace => format!("{namespace}/{}", text(definition, "name")),
    };
    vec![text(definition, "tenant"), text(definition, "kind"), name]
}

fn regions(definition: &Value) -> String {
    let names = json_array_field(definition, "regions").iter();
    match Vec::from_iter(names.filter_map(Value::as_str)).join(",") {
        names if names.is_empty() => text(definition, "regions"),
        names => names.replace(char::is_control, " "),
    }
}

pub(super) fn render_status(status: &Value) -> String {
    if status.is_null() {
        return "this node shares no definitions: its configuration has no isobar.federation.definitions\n".to_owned();
    }
    let row = |region: &Value| vec![text(region, "name"), state(region), text(region, "reason")];
    let rows = Vec::from_iter(json_array_field(status, "regions").iter().map(row));
    let mut out = render_table(&["REGION", "STATE", "REASON"], &rows);

    let mut rows = Vec::new();
    for definition in json_array_field(status, "definitions") {
        for it in json_array_field(definition, "placements") {
            let cells = vec![
                regions(definition),
                text(it, "region"),
                state(it),
                text(it, "reason"),
            ];
            rows.push([identity(definition), cells].concat());
        }
    }
    out.push('\n');
    out += &match (rows.is_empty(), status["home"].is_null()) {
        (true, true) => {
            "the shared definitions are unknown, because no region has listed them\n".to_owned()
        }
        (true, false) => "no shared definitions\n".to_owned(),
        _ => render_table(
            &["TENANT", "KIND", "NAME", "FOR", "REGION", "STATE", "REASON"],
            &rows,
        ),
    };

    let row = |lost: &Value| {
        let edit = match regions(lost) {
            names if names.is_empty() => "deleted".to_owned(),
            names => format!("stored for {names}"),
        };
        [
            identity(lost),
            vec![edit, text(lost, "author"), text(lost, "region")],
        ]
        .concat()
    };
    let rows = Vec::from_iter(json_array_field(status, "lost").iter().map(row));
    if !rows.is_empty() {
        out.push_str("\nedits that an appointment has undone (--json prints their texts):\n");
        out += &render_table(
            &["TENANT", "KIND", "NAME", "EDIT", "AUTHOR", "LOST IN"],
            &rows,
        );
    }
    out
}

pub(super) fn render_appointment(response: &Value) -> String {
    let warnings = json_array_field(response, "warnings").iter();
    let lines = (warnings.filter_map(Value::as_str))
        .map(|it| format!("warning: {}\n", it.replace(char::is_control, " ")));
    let home = text(&response["data"], "home");
    String::from_iter(lines) + &format!("region {home} is the home of shared definitions\n")
}

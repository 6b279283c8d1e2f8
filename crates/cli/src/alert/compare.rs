//! `isobar alert compare`: lists the live alerts and the alerting rules for which Isobar would notify
//! other receivers than an Alertmanager does, or would fail to render a message.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use alert::{Config, Route};
use clap::Args;
use http_client::api::percent_encode;
use model::Labels;
use model::text::first_chars;
use promql::quote::escape_for_terminal;
use serde_json::{Value, json};

use super::client::Client;
use super::{CommonFlags, Output};

/// The length to which annotations are cut, so that they fit into a URL.
const MAX_ANNOTATION_CHARS: usize = 500;

#[derive(Args, Debug)]
pub(super) struct Compare {
    /// URL of the old Alertmanager.
    old: String,
    /// URL of Isobar.
    new: String,
    /// Replaces --http.config.file for the old Alertmanager.
    #[arg(long = "old.http.config.file", value_name = "FILE")]
    old_http_config: Option<PathBuf>,
    /// Replaces --http.config.file for Isobar.
    #[arg(long = "new.http.config.file", value_name = "FILE")]
    new_http_config: Option<PathBuf>,
}

/// A live alert or a rule, and how Isobar treats it differently.
struct Finding {
    kind: &'static str,
    labels: Labels,
    problems: Vec<String>,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn pairs(object: &Value) -> impl Iterator<Item = (&str, &str)> {
    let entries = object.as_object().into_iter().flatten();
    entries.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
}

fn labels_of(object: &Value) -> Result<Labels, String> {
    Labels::from_pairs(pairs(object)).map_err(|error| format!("invalid labels {object}: {error}"))
}

/// Asks Isobar how it routes and renders an alert. `external_labels` adds those of its rules.
async fn render(
    new: &Client,
    labels: &Labels,
    annotations: &Value,
    external_labels: bool,
) -> Result<Value, String> {
    let mut path = format!("/api/v1/routes?render=true&external_labels={external_labels}");
    let annotations = pairs(annotations)
        .map(|(name, text)| ("annotation", name, first_chars(text, MAX_ANNOTATION_CHARS)));
    for (kind, name, value) in labels
        .iter()
        .map(|(name, value)| ("label", name, value))
        .chain(annotations)
    {
        path += &format!(
            "&{kind}%5B%5D={}",
            percent_encode(&format!("{name}={value}"))
        );
    }
    let mut tree = new.get_json(&path).await?["data"].take();
    if tree["isHidden"] == true {
        return Err(
            "this tenant may not see the routes of its alerts; run the command as the operator"
                .into(),
        );
    } else if tree["rendered"].is_null() {
        return Err("the new server has no alerting, or is an earlier version of Isobar".into());
    }
    Ok(tree["rendered"].take())
}

/// Compares what Isobar has `rendered` with the receivers of the old Alertmanager.
fn find_problems(old: &BTreeSet<&str>, rendered: &Value) -> Vec<String> {
    let new = BTreeSet::from_iter(items(&rendered["receivers"]).filter_map(Value::as_str));
    let text = |error: &Value, key: &str| error[key].as_str().unwrap_or_default().to_owned();
    let errors = items(&rendered["errors"]).map(|it| {
        format!(
            "the message of {}, {} fails: {}",
            text(it, "receiver"),
            text(it, "integration"),
            text(it, "error")
        )
    });
    let receivers = (*old != new).then(|| format!("the receivers change from {old:?} to {new:?}"));
    receivers.into_iter().chain(errors).collect()
}

async fn compare_live_alerts(old: &Client, new: &Client) -> Result<Vec<Finding>, String> {
    let (old_alerts, new_alerts) = (
        old.get_json("/api/v2/alerts").await?,
        new.get_json("/api/v2/alerts").await?,
    );
    let mut states = BTreeMap::new();
    for alert in items(&new_alerts) {
        states.insert(labels_of(&alert["labels"])?, &alert["status"]["state"]);
    }

    let mut findings = Vec::new();
    for alert in items(&old_alerts) {
        let labels = labels_of(&alert["labels"])?;
        let receivers = items(&alert["receivers"]).filter_map(|it| it["name"].as_str());
        let rendered = render(new, &labels, &alert["annotations"], false).await?;
        let mut problems = find_problems(&receivers.collect(), &rendered);
        match states.get(&labels) {
            None => problems.push("it does not fire in Isobar with these labels".into()),
            Some(state) if *state == "active" && alert["status"]["state"] == "suppressed" => {
                problems.push("it is silenced or inhibited, but not in Isobar".into());
            }
            Some(_) => {}
        }
        findings.push(Finding {
            kind: "alert",
            labels,
            problems,
        });
    }
    Ok(findings)
}

async fn compare_rules(old_route: &Route, new: &Client) -> Result<Vec<Finding>, String> {
    let response = new
        .get_json("/api/v1/rules?type=alert&exclude_alerts=true")
        .await?;
    let (mut findings, mut seen) = (Vec::new(), BTreeSet::new());
    for rule in items(&response["data"]["groups"]).flat_map(|group| items(&group["rules"])) {
        let known = pairs(&rule["labels"]).filter(|(_, value)| !value.contains("{{"));
        let labels = Labels::from_pairs(known).map_err(|error| error.to_string())?;
        let labels = labels.with_label("alertname", rule["name"].as_str().unwrap_or_default());
        if !seen.insert(labels.clone()) {
            continue;
        }
        let rendered = render(new, &labels, &rule["annotations"], true).await?;
        let labels = labels_of(&rendered["labels"])?;
        let routes = old_route.matching_routes(&labels).into_iter();
        findings.push(Finding {
            kind: "rule",
            problems: find_problems(&routes.map(|it| it.receiver.as_str()).collect(), &rendered),
            labels,
        });
    }
    Ok(findings)
}

/// Writes the differences to `out`, and fails if there are any.
pub(super) async fn run_compare_command(
    compare: Compare,
    common: &CommonFlags,
    out: &mut String,
) -> Result<(), String> {
    let connect = |url: String, http_config: Option<PathBuf>| {
        Client::new(&CommonFlags {
            url,
            http_config: http_config.or_else(|| common.http_config.clone()),
            ..common.clone()
        })
    };
    let old = connect(compare.old, compare.old_http_config)?;
    let new = connect(compare.new, compare.new_http_config)?;
    let status = old.get_json("/api/v2/status").await?;
    let old_config = Config::parse(
        status["config"]["original"].as_str().unwrap_or_default(),
        Path::new(""),
    )
    .map_err(|error| format!("the configuration of the old Alertmanager: {error}"))?;

    let mut findings = compare_live_alerts(&old, &new).await?;
    let alerts = findings.len();
    findings.extend(compare_rules(&old_config.route, &new).await?);
    let rules = findings.len() - alerts;
    findings.retain(|it| !it.problems.is_empty());

    if common.output == Output::Json {
        let differences = findings.iter().map(|it| {
            json!({"kind": it.kind, "labels": Value::from_iter(it.labels.iter()), "problems": it.problems})
        });
        let report =
            json!({"alerts": alerts, "rules": rules, "differences": Value::from_iter(differences)});
        out.push_str(&format!("{report}\n"));
    } else {
        for Finding {
            kind,
            labels,
            problems,
        } in &findings
        {
            let labels = Vec::from_iter(
                labels
                    .iter()
                    .map(|(name, value)| format!("{name}={value:?}")),
            );
            out.push_str(&format!(
                "{kind} {{{}}}\n",
                escape_for_terminal(&labels.join(", "))
            ));
            for problem in problems {
                out.push_str(&format!("  {}\n", escape_for_terminal(problem)));
            }
        }
        out.push_str(&format!(
            "Compared {alerts} live alerts and {rules} alerting rules.\n"
        ));
    }
    match findings.len() {
        0 => Ok(()),
        count => Err(format!("{count} of them differ")),
    }
}

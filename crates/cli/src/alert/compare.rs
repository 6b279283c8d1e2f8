//! `isobar alert compare`: lists the live alerts and the alerting rules for which Isobar would notify
//! other receivers than an Alertmanager does, or would fail to render a message.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use alert::Config;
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
        return Err("the new server has no alerting".into());
    }
    Ok(tree["rendered"].take())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Describes where and when a route notifies.
fn describe_route(
    receiver: &str,
    integrations: &[&str],
    [muted, active]: [Vec<&str>; 2],
) -> String {
    let mut description = format!("{receiver} ({})", integrations.join(", "));
    for (word, intervals) in [("except", muted), ("only", active)] {
        if !intervals.is_empty() {
            description += &format!(" {word} during {}", intervals.join(", "));
        }
    }
    description
}

/// Compares what Isobar has `rendered` with the routes of the old Alertmanager.
fn find_problems(old: &Config, labels: &Labels, rendered: &Value) -> Vec<String> {
    let old = BTreeSet::from_iter(old.route.matching_routes(labels).into_iter().map(|route| {
        let integrations = old
            .receivers
            .get(&route.receiver)
            .map(|it| &it.integrations);
        let names = integrations
            .into_iter()
            .flatten()
            .map(|it| it.name.as_str());
        let intervals = [&route.mute_time_intervals, &route.active_time_intervals];
        let intervals = intervals.map(|names| names.iter().map(String::as_str).collect());
        describe_route(&route.receiver, &Vec::from_iter(names), intervals)
    }));

    let (mut new, mut problems) = (BTreeSet::new(), Vec::new());
    for route in items(&rendered["routes"]) {
        let receiver = text(&route["receiver"]);
        let names = items(&route["integrations"]).map(|it| text(&it["name"]));
        let intervals = ["muteTimeIntervals", "activeTimeIntervals"];
        let intervals = intervals.map(|key| items(&route[key]).map(text).collect());
        new.insert(describe_route(receiver, &Vec::from_iter(names), intervals));
        for failed in items(&route["integrations"]).filter(|it| !it["error"].is_null()) {
            let (name, error) = (text(&failed["name"]), text(&failed["error"]));
            problems.push(format!("the message of {receiver}, {name} fails: {error}"));
        }
    }
    if old != new {
        problems.push(format!("the receivers change from {old:?} to {new:?}"));
    }
    problems
}

/// Returns the IDs of the silences of all alerts, such as the one that keeps Isobar quiet while it
/// runs beside the old servers.
fn find_blanket_silences(silences: &Value) -> BTreeSet<&str> {
    let matches_all = |it: &Value| {
        it["name"] == "alertname"
            && it["isRegex"] == true
            && it["isEqual"] != false
            && matches!(text(&it["value"]), ".+" | ".*")
    };
    let blanket = items(silences).filter(|it| items(&it["matchers"]).all(matches_all));
    blanket.map(|it| text(&it["id"])).collect()
}

/// Whether `alert` is inhibited, or silenced by another silence than the `ignored` ones.
fn is_muted(alert: &Value, ignored: &BTreeSet<&str>) -> bool {
    items(&alert["status"]["inhibitedBy"]).next().is_some()
        || items(&alert["status"]["silencedBy"]).any(|id| !ignored.contains(text(id)))
}

async fn compare_live_alerts(
    old: &Client,
    old_config: &Config,
    new: &Client,
) -> Result<Vec<Finding>, String> {
    let old_alerts = old.get_json("/api/v2/alerts").await?;
    let new_alerts = new.get_json("/api/v2/alerts").await?;
    let silences = new.get_json("/api/v2/silences").await?;
    let blanket = find_blanket_silences(&silences);
    let mut muted_in_new = BTreeMap::new();
    for alert in items(&new_alerts) {
        muted_in_new.insert(labels_of(&alert["labels"])?, is_muted(alert, &blanket));
    }

    let mut findings = Vec::new();
    let mut add = |labels, problems| {
        findings.push(Finding {
            kind: "alert",
            labels,
            problems,
        })
    };
    for alert in items(&old_alerts) {
        let labels = labels_of(&alert["labels"])?;
        let rendered = render(new, &labels, &alert["annotations"], false).await?;
        let mut problems = find_problems(old_config, &labels, &rendered);
        let problem = match (
            is_muted(alert, &BTreeSet::new()),
            muted_in_new.remove(&labels),
        ) {
            (_, None) => Some("it does not fire in Isobar with these labels"),
            (true, Some(false)) => Some("it is silenced or inhibited, but not in Isobar"),
            (false, Some(true)) => Some("it is silenced or inhibited only in Isobar"),
            _ => None,
        };
        problems.extend(problem.map(String::from));
        add(labels, problems);
    }
    for (labels, is_muted) in muted_in_new {
        // The old servers do not have the rules with which Isobar monitors itself.
        if !is_muted
            && !labels
                .get("alertname")
                .is_some_and(|it| it.starts_with("Isobar"))
        {
            add(labels, vec!["it fires only in Isobar".into()]);
        }
    }
    Ok(findings)
}

async fn compare_rules(old: &Config, new: &Client) -> Result<Vec<Finding>, String> {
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
        findings.push(Finding {
            kind: "rule",
            problems: find_problems(old, &labels, &rendered),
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

    let mut findings = compare_live_alerts(&old, &old_config, &new).await?;
    let alerts = findings.len();
    findings.extend(compare_rules(&old_config, &new).await?);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_differs_by_its_integrations_and_time_intervals() {
        let file =
            "{route: {receiver: a}, receivers: [{name: a, webhook_configs: [{url: 'http://a'}]}]}";
        let old = Config::parse(file, Path::new("")).unwrap();
        let webhook = json!([{"name": "webhook[0]", "error": null}]);
        let broken = json!([{"name": "webhook[0]", "error": "no template"}]);
        for (route, problem) in [
            (json!({"receiver": "a", "integrations": webhook}), None),
            (
                json!({"receiver": "b", "integrations": webhook}),
                Some("to {\"b (webhook[0])\"}"),
            ),
            (
                json!({"receiver": "a", "integrations": []}),
                Some("to {\"a ()\"}"),
            ),
            (
                json!({"receiver": "a", "integrations": webhook, "muteTimeIntervals": ["night"]}),
                Some("except during night\"}"),
            ),
            (
                json!({"receiver": "a", "integrations": broken}),
                Some("fails: no template"),
            ),
        ] {
            let labels = Labels::empty().with_label("alertname", "A");
            let found = find_problems(&old, &labels, &json!({"routes": [route]}));
            assert_eq!(found.len(), usize::from(problem.is_some()), "{found:?}");
            assert!(
                found
                    .iter()
                    .zip(problem)
                    .all(|(found, end)| found.ends_with(end)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_silence_of_all_alerts_hides_no_other_muting() {
        let silence = |id, value| json!({"id": id, "matchers": [{"name": "alertname", "isRegex": true, "value": value}]});
        let silences = json!([silence("all", ".+"), silence("some", "A.+")]);
        let blanket = find_blanket_silences(&silences);
        let muted = |status| is_muted(&json!({"status": status}), &blanket);
        assert!(!muted(json!({"silencedBy": ["all"]})));
        assert!(muted(json!({"silencedBy": ["all", "some"]})));
        assert!(muted(json!({"silencedBy": ["all"], "inhibitedBy": ["1"]})));
    }
}

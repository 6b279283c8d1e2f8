//! `isobar alert template render`: renders a template for a notification without sending it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use alert::{Alert, NotificationTemplates, TemplateData};
use clap::{Subcommand, ValueEnum};
use config::alertmanager;
use model::Labels;
use model::time::parse_rfc3339;
use serde_json::{Value, json};

#[derive(Subcommand, Debug)]
pub(super) enum TemplateCommand {
    /// Render a template.
    Render {
        /// Template files; the last path element may contain `*`.
        #[arg(long = "template.glob", value_name = "GLOB")]
        files: Vec<PathBuf>,
        /// The template, such as '{{ template "slack.default.title" . }}'.
        #[arg(long = "template.text", value_name = "TEMPLATE")]
        text: String,
        /// Template type; html escapes values.
        #[arg(long = "template.type", value_enum, default_value_t = TemplateKind::Text)]
        kind: TemplateKind,
        /// File with the template data, in the JSON format of a webhook. Defaults to one firing
        /// alert.
        #[arg(long = "template.data", value_name = "FILE")]
        data: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TemplateKind {
    Text,
    Html,
}

pub(super) fn run_template_command(
    command: TemplateCommand,
    now: i64,
    out: &mut String,
) -> Result<(), String> {
    let TemplateCommand::Render {
        files,
        text,
        kind,
        data,
    } = command;
    let patterns: Vec<String> = files
        .iter()
        .map(|file| file.to_string_lossy().into_owned())
        .collect();
    let templates = alertmanager::load_templates(&config::ConfigSources::default(), &patterns)?;
    let data = data
        .as_deref()
        .map_or_else(|| Ok(example_template_data()), read_template_data)?;
    out.push_str(&render_template(&templates, &text, kind, &data, now)?);
    out.push('\n');
    Ok(())
}

fn read_template_data(file: &Path) -> Result<Value, String> {
    let with_file_name = |error: String| format!("{}: {error}", file.display());
    let text = std::fs::read_to_string(file).map_err(|error| with_file_name(error.to_string()))?;
    serde_json::from_str(&text).map_err(|error| with_file_name(error.to_string()))
}

fn example_template_data() -> Value {
    let labels = json!({"alertname": "InstanceDown", "instance": "web-1:9100", "job": "node", "severity": "page"});
    json!({
        "receiver": "team",
        "groupLabels": {"alertname": "InstanceDown"},
        "externalURL": "http://localhost:9090",
        "alerts": [{"labels": labels, "annotations": {"summary": "web-1:9100 has been down for more than 5 minutes"}}],
    })
}

fn render_template(
    templates: &NotificationTemplates,
    text: &str,
    kind: TemplateKind,
    data: &Value,
    now: i64,
) -> Result<String, String> {
    let text_of = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let parse_labels = |value: &Value| {
        let pairs = value.as_object().into_iter().flatten();
        Labels::from_pairs(pairs.map(|(name, value)| (name, text_of(value))))
            .map_err(|error| error.to_string())
    };
    let parse_time = |value: &Value| value.as_str().and_then(parse_rfc3339);

    let parse_alert = |fields: &Value| {
        let is_resolved = fields["status"] == "resolved";
        Ok(Alert {
            labels: parse_labels(&fields["labels"])?,
            annotations: parse_labels(&fields["annotations"])?,
            starts_at: parse_time(&fields["startsAt"]).unwrap_or(now),
            ends_at: if is_resolved {
                parse_time(&fields["endsAt"]).unwrap_or(now).min(now)
            } else {
                i64::MAX
            },
            updated_at: now,
            timeout: false,
            expiry: alert::Expiry::Unknown,
            owner: None,
            evidence: None,
            is_from_rule: false,
            generator_url: text_of(&fields["generatorURL"]),
        })
    };
    let alerts = data["alerts"]
        .as_array()
        .into_iter()
        .flatten()
        .map(parse_alert);
    let alerts: Vec<Alert> = alerts.collect::<Result<_, String>>()?;

    let route_labels: BTreeMap<String, String> = parse_labels(&data["routeLabels"])?
        .iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    let receiver = text_of(&data["receiver"]);
    let external_url = text_of(&data["externalURL"]);
    let template_data = TemplateData {
        receiver: &receiver,
        group_labels: &parse_labels(&data["groupLabels"])?,
        route_labels: &route_labels,
        reason: data["notification_reason"]
            .as_str()
            .unwrap_or("first notification"),
        external_url: &external_url,
        region: "",
        alerts: &alerts,
        now,
        since: now,
        previous_message_id: "",
    };
    templates.render_template_with_webhook_payload(
        text,
        kind == TemplateKind::Html,
        &template_data,
        data,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolved_alerts_set_the_jira_priority_only_if_no_firing_one_does() {
        let templates = NotificationTemplates::new([]).unwrap();
        for (firing, resolved, priority) in [
            (["warning", "info"], "critical", "Medium"),
            (["warning", "critical"], "info", "High"),
            (["page", "page"], "info", "Low"),
            (["page", "page"], "page", ""),
        ] {
            let data = json!({"alerts": [
                {"labels": {"severity": firing[0]}},
                {"labels": {"severity": resolved}, "status": "resolved"},
                {"labels": {"severity": firing[1]}},
            ]});
            let text = r#"{{ template "jira.default.priority" . }}"#;
            let rendered = render_template(&templates, text, TemplateKind::Text, &data, 1_000);
            assert_eq!(rendered.unwrap(), priority, "{data}");
        }
    }

    #[test]
    fn template_renders_as_in_a_notification() {
        let templates = NotificationTemplates::new([(
            "own",
            "{{ define \"mine\" }}{{ .CommonLabels.job }} {{ len .Alerts.Resolved }}{{ end }}",
        )]);
        let templates = templates.unwrap();
        let render = |text, kind, data: &Value| {
            render_template(&templates, text, kind, data, 1_700_000_000_000)
        };

        assert_eq!(
            render(
                "{{ template \"slack.default.title\" . }}",
                TemplateKind::Text,
                &example_template_data()
            )
            .unwrap(),
            "[FIRING:1] InstanceDown (web-1:9100 node page)"
        );

        let data = json!({"alerts": [{"labels": {"job": "<a>"}, "status": "resolved"}, {"labels": {"job": "<a>"}}]});
        assert_eq!(
            render("{{ template \"mine\" . }}", TemplateKind::Text, &data).unwrap(),
            "<a> 1"
        );
        assert_eq!(
            render("{{ template \"mine\" . }}", TemplateKind::Html, &data).unwrap(),
            "&lt;a&gt; 1"
        );

        let payload = json!({"commonLabels": {"job": "given"}, "alerts": [{"startsAt": "2026-01-05T01:30:15.25+09:00"}]});
        let text = "{{ .CommonLabels.job }} {{ (index .Alerts 0).StartsAt }}";
        assert_eq!(
            render(text, TemplateKind::Text, &payload).unwrap(),
            "given 2026-01-05 01:30:15.25 +0900 +0900"
        );
        assert!(
            render("{{ nope }}", TemplateKind::Text, &data)
                .unwrap_err()
                .contains("nope")
        );
    }
}

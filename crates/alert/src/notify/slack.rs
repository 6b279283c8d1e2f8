//! Slack: a message with one attachment, sent to an incoming webhook or as an app, which can update
//! it later.
//!
//! Slack treats `<…>` as markup. Templates may use it freely, and the values of alerts may contain
//! links. A value cannot mention a whole channel (`<!channel>`), and its other angle brackets are
//! shown literally.

use golang::{Mode, Value};
use http_client::Secret;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::{Slack, TemplateFields};
use crate::template_data::TemplateData;

/// The maximum length of a Slack title in characters.
const MAX_TITLE_CHARS: usize = 1024;
/// The maximum length of a Slack text field in characters. Slack truncates longer texts.
const MAX_TEXT_CHARS: usize = 40_000;

/// The Slack markup that alert values may contain: links to URLs, email addresses, phone numbers,
/// users, channels and user groups, and dates.
const LINK_PREFIXES: [&str; 8] = [
    "<http://",
    "<https://",
    "<mailto:",
    "<tel:",
    "<@",
    "<#",
    "<!subteam^",
    "<!date^",
];

/// The keys whose text Slack shows as markup. URLs, names and the values of buttons are not
/// escaped.
const MARKUP_KEYS: [&str; 5] = ["title", "pretext", "text", "fallback", "footer"];

/// Escapes each `<` that does not start a link.
fn escape_angle_brackets(value: &str) -> String {
    if !value.contains('<') {
        return value.to_owned();
    }

    let mut out = String::with_capacity(value.len());
    let mut rest = value;
    while let Some(start) = rest.find('<') {
        out.push_str(&rest[..start]);
        rest = &rest[start..];

        // A `<…>` counts as a link only if it contains no other `<`, so that a link cannot hide a
        // mention.
        let end = rest[1..]
            .find(['<', '>'])
            .map(|len| len + 1)
            .filter(|end| rest[*end..].starts_with('>'));
        let link_end = end.filter(|_| LINK_PREFIXES.iter().any(|link| rest.starts_with(link)));
        match link_end {
            Some(end) => {
                out.push_str(&rest[..=end]);
                rest = &rest[end + 1..];
            }
            None => {
                out.push_str("&lt;");
                rest = &rest[1..];
            }
        }
    }

    out.push_str(rest);
    out
}

/// Renders the fields of a message. As in Alertmanager, a failing template keeps its output so far,
/// all later fields are empty, and the message is still sent.
struct FieldRenderer<'a> {
    context: &'a MessageContext<'a>,
    markup_mode: Mode,
    has_failed: bool,
}

impl FieldRenderer<'_> {
    fn render_field(&mut self, templates: &TemplateFields, key: &str, is_markup: bool) -> String {
        if self.has_failed {
            return String::new();
        }
        let (text, error) = self.context.renderer.render_until_error(
            templates.get(key),
            if is_markup {
                self.markup_mode
            } else {
                Mode::Text
            },
        );
        if let Some(error) = error {
            let receiver = self.context.data.receiver;
            tracing::error!(%receiver, field = key, %error, "failed to render a Slack field; later fields are left out");
            self.has_failed = true;
        }
        text
    }

    /// Renders the fields `keys` in order, and returns each key with its truncated text.
    fn render_fields<'k>(
        &mut self,
        templates: &TemplateFields,
        keys: &[&'k str],
    ) -> Vec<(&'k str, Value)> {
        let pair = |key: &&'k str| {
            (
                *key,
                truncate_chars(
                    &self.render_field(templates, key, MARKUP_KEYS.contains(key)),
                    MAX_TEXT_CHARS,
                )
                .into(),
            )
        };
        keys.iter().map(pair).collect()
    }
}

/// Returns the rendering mode of Slack's markup fields, which decides whether inserted values are
/// escaped. Route labels are already rendered, so a `<` in one is trusted as part of the
/// configuration only if no alert contains a `<`.
fn select_slack_escaping_mode(data: &TemplateData<'_>) -> Mode {
    let mut values = data.alerts.iter().flat_map(|alert| {
        alert
            .labels
            .iter()
            .chain(&alert.annotations)
            .flat_map(<[&str; 2]>::from)
            .chain([alert.generator_url.as_str()])
    });
    if data.route_labels.values().any(|value| value.contains('<'))
        && !values.any(|value| value.contains('<'))
    {
        Mode::Text
    } else {
        Mode::Escaped(escape_angle_brackets)
    }
}

fn render_slack_attachment(slack: &Slack, renderer: &mut FieldRenderer<'_>) -> Value {
    let mut pairs = vec![(
        "title",
        truncate_chars(
            &renderer.render_field(&slack.texts, "title", true),
            MAX_TITLE_CHARS,
        )
        .into(),
    )];
    let keys = [
        "title_link",
        "pretext",
        "text",
        "fallback",
        "callback_id",
        "image_url",
        "thumb_url",
        "footer",
        "color",
    ];
    pairs.extend(renderer.render_fields(&slack.texts, &keys));

    let mut fields = Vec::new();
    for field in &slack.fields {
        let [title, value] = ["title", "value"]
            .map(|key| (key, renderer.render_field(&field.texts, key, true).into()));
        fields.push(json_object_without_empty_values([
            title,
            value,
            ("short", Value::Bool(field.short)),
        ]));
    }

    let mut actions = Vec::new();
    for action in &slack.actions {
        let mut pairs = renderer.render_fields(
            &action.texts,
            &["type", "text", "url", "style", "name", "value"],
        );
        if let Some(confirm) = &action.confirm {
            pairs.push((
                "confirm",
                json_object_without_empty_values(
                    renderer.render_fields(confirm, &["title", "text", "ok_text", "dismiss_text"]),
                ),
            ));
        }
        actions.push(json_object_without_empty_values(pairs));
    }

    let markup_fields: Vec<&str> = match slack.mrkdwn_in.as_slice() {
        [] => vec!["fallback", "pretext", "text"],
        configured => configured.iter().map(String::as_str).collect(),
    };
    let markup_fields = markup_fields.into_iter().map(Value::from).collect();
    for (key, items) in [
        ("fields", fields),
        ("actions", actions),
        ("mrkdwn_in", markup_fields),
    ] {
        pairs.push((key, Value::new_untyped_list(items)));
    }

    // Empty fields are omitted, except for those that Alertmanager always sends.
    pairs.retain(|(key, value)| {
        value.is_truthy() || ["text", "fallback", "callback_id", "footer"].contains(key)
    });
    Value::new_untyped_map(
        pairs
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect(),
    )
}

pub(super) fn build_slack_message_request(
    slack: &Slack,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let mut renderer = FieldRenderer {
        context,
        markup_mode: select_slack_escaping_mode(context.data),
        has_failed: false,
    };
    let mut pairs = vec![(
        "attachments",
        Value::new_untyped_list(vec![render_slack_attachment(slack, &mut renderer)]),
    )];
    pairs.extend(renderer.render_fields(
        &slack.texts,
        &["channel", "username", "icon_emoji", "icon_url"],
    ));
    pairs.push((
        "text",
        truncate_chars(
            &renderer.render_field(&slack.texts, "message_text", true),
            MAX_TEXT_CHARS,
        )
        .into(),
    ));
    if slack.link_names {
        pairs.push(("link_names", Value::Bool(true)));
    }

    // The ID of the Slack message to update consists of its channel and timestamp.
    let previous_message = context
        .data
        .previous_message_id
        .split_once(' ')
        .filter(|_| slack.update_message);
    if let Some((channel, timestamp)) = previous_message {
        pairs.extend([("channel", channel.into()), ("ts", timestamp.into())]);
    }
    let body = json_object_without_empty_values(pairs);

    let mut url = slack
        .url
        .load()
        .map_err(|error| format!("api_url_file: {error}"))?;
    if previous_message.is_some() {
        url = url.replace("/chat.postMessage", "/chat.update");
    }

    let mut request = context.json_post_request(url, &body)?;
    if let Some(token) = &slack.token {
        let token = token
            .load()
            .map_err(|error| format!("app_token_file: {error}"))?;
        request
            .headers
            .push(("authorization", Secret::new(format!("Bearer {token}"))));
    }
    Ok(request)
}

/// Classifies a Slack response. Slack also returns 200 when it rejects a message: success is `ok`
/// from a webhook, and `"ok": true` from the API.
pub(super) fn classify_slack_response_for_retry(response: &ServiceResponse) -> RetryDecision {
    match classify_delivery_by_http_status(response, &response.body_text()) {
        RetryDecision::Done => {}
        other => return other,
    }
    if response.body.trim_ascii() == b"ok" {
        return RetryDecision::Done;
    }

    let json = response.body_json();
    let field = |name: &str| json.as_map_entries().and_then(|entries| entries.get(name));
    match field("ok") {
        Some(Value::Bool(true)) => RetryDecision::Done,
        Some(Value::Bool(false)) => {
            let error = field("error").and_then(Value::as_text).unwrap_or_default();
            match error {
                "ratelimited"
                | "rate_limited"
                | "internal_error"
                | "fatal_error"
                | "service_unavailable"
                | "request_timeout" => {
                    RetryDecision::Retry(None, format!("error response from Slack: {error}"))
                }
                _ => RetryDecision::Failed(format!("error response from Slack: {error}")),
            }
        }
        _ => response.classify_as_unconfirmed_delivery(),
    }
}

/// Returns the ID of an accepted Slack message: its channel and timestamp.
pub(super) fn slack_message_id_from_response(response: &ServiceResponse) -> Option<String> {
    let json = response.body_json();
    let text = |name: &str| {
        json.as_map_entries()?
            .get(name)
            .and_then(Value::as_text)
            .map(str::to_owned)
    };
    Some(format!("{} {}", text("channel")?, text("ts")?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::notify::tests::{alert_with_summary, build_single_notification_request};

    #[test]
    fn escaping_keeps_links_but_disables_channel_mentions() {
        for (value, expected) in [
            ("a < b > c", "a &lt; b > c"),
            ("<!channel> <!here|x>", "&lt;!channel> &lt;!here|x>"),
            (
                "<https://x/|run book> <@U1> <!subteam^S1>",
                "<https://x/|run book> <@U1> <!subteam^S1>",
            ),
            ("<http://never ends", "&lt;http://never ends"),
            ("vec<u8>", "vec&lt;u8>"),
            ("<http://x <!here>", "&lt;http://x &lt;!here>"),
        ] {
            assert_eq!(escape_angle_brackets(value), expected);
        }
    }

    fn render_slack_message_json(settings: serde_json::Value) -> serde_json::Value {
        let mut config = settings;
        config["api_url"] = "http://s/".into();
        build_single_notification_request(
            &format!("slack_configs: [{config}]"),
            &[alert_with_summary("<!channel>", i64::MAX)],
        )
        .2
    }

    #[test]
    fn template_literals_are_not_escaped() {
        for (template, expected) in [
            (
                r#"{{ $who := "" }}{{ if .Status }}{{ $who = "<!here>" }}{{ end }}{{ $who }}"#,
                "<!here>",
            ),
            (
                r#"{{ printf "<!here> %s" .CommonAnnotations.summary }}"#,
                "<!here> &lt;!channel>",
            ),
            (
                r#"{{ index (dict "critical" "<!here>") .CommonLabels.severity }}"#,
                "<!here>",
            ),
            (
                r#"{{ stringSlice "<a>" .CommonLabels.instance | join "<b>" }}"#,
                "<a><b>&lt;!channel>",
            ),
            (
                r#"{{ reReplaceAll "<!(.*)>" "<slack://$1>" .CommonLabels.instance }}"#,
                "<slack://channel>",
            ),
            (
                r#"{{ urlUnescape "%3C!here> %EF%B7%90!here>" }}"#,
                "&lt;!here> \u{fffd}!here>",
            ),
        ] {
            assert_eq!(
                render_slack_message_json(json!({"text": template}))["attachments"][0]["text"],
                expected,
                "{template}"
            );
        }
        let linked = render_slack_message_json(
            json!({"title_link": "http://x/{{ .CommonLabels.instance }}"}),
        );
        assert_eq!(
            linked["attachments"][0]["title_link"],
            "http://x/<!channel>"
        );
    }

    #[test]
    fn route_label_mentions_are_escaped_only_if_an_alert_has_an_angle_bracket() {
        let route_labels = [("mention".to_owned(), "<!here>".to_owned())].into();
        let is_escaped = |summary: &str| {
            let mode = select_slack_escaping_mode(&TemplateData {
                receiver: "a",
                group_labels: &model::Labels::default(),
                route_labels: &route_labels,
                reason: "",
                external_url: "",
                region: "",
                alerts: &[alert_with_summary(summary, i64::MAX)],
                now: 0,
                since: 0,
                previous_message_id: "",
            });
            matches!(mode, Mode::Escaped(_))
        };
        assert_eq!([is_escaped("plain"), is_escaped("<!here>")], [false, true]);
    }

    #[test]
    fn template_error_stops_rendering_but_the_slack_message_is_sent() {
        let sent = render_slack_message_json(
            json!({"title": "t", "title_link": "", "text": "before {{ .Nope }} after", "channel": "c"}),
        );
        let attachment = json!({
            "title": "t", "text": "before ", "fallback": "", "callback_id": "", "footer": "",
            "mrkdwn_in": ["fallback", "pretext", "text"],
        });
        assert_eq!(sent, json!({"attachments": [attachment]}));
    }
}

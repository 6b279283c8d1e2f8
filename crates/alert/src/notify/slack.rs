//! Slack: a message with one attachment, sent to an incoming webhook or as an app, which can update it later.
//!
//! Slack treats `<…>` as markup. Templates may use it freely, and the values of alerts may contain links. A value cannot
//! mention a whole channel (`<!channel>`), and its other angle brackets are shown literally.

use golang::{Mode, Value};
use http_client::Secret;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::{Slack, TemplateFields};
use crate::data::TemplateData;

/// Characters of a title.
const MAX_TITLE: usize = 1024;
/// Characters of a text; Slack cuts longer ones.
const MAX_TEXT: usize = 40_000;

/// What may follow a `<` in values: links to pages, mails, people, groups of people and channels.
const LINKS: [&str; 8] = ["<http://", "<https://", "<mailto:", "<tel:", "<@", "<#", "<!subteam^", "<!date^"];

/// The keys whose text Slack shows as markup. URLs, names and the values of buttons are not escaped.
const MARKUP_KEYS: [&str; 5] = ["title", "pretext", "text", "fallback", "footer"];

/// Escapes each `<` that does not start a link.
fn escape(value: &str) -> String {
    if !value.contains('<') {
        return value.to_owned();
    }
    let mut out = String::with_capacity(value.len());
    let mut rest = value;
    while let Some(at) = rest.find('<') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        // A link ends before the next `<`, so that it cannot hide a mention.
        let end = rest[1..].find(['<', '>']).map(|len| len + 1).filter(|end| rest[*end..].starts_with('>'));
        let closed = end.filter(|_| LINKS.iter().any(|link| rest.starts_with(link)));
        match closed {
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

/// Renders the fields of a message. As in Alertmanager, a failing template keeps its output so far, all later fields are
/// empty, and the message is still sent.
struct FieldRenderer<'a> {
    context: &'a MessageContext<'a>,
    markup_mode: Mode,
    has_failed: bool,
}

impl FieldRenderer<'_> {
    fn render(&mut self, texts: &TemplateFields, key: &str, is_markup: bool) -> String {
        if self.has_failed {
            return String::new();
        }
        let (text, error) =
            self.context.texts.partial(texts.get(key), if is_markup { self.markup_mode } else { Mode::Text });
        if let Some(error) = error {
            let receiver = self.context.told.receiver;
            tracing::error!(%receiver, field = key, %error, "failed to render a Slack field; later fields are left out");
            self.has_failed = true;
        }
        text
    }

    /// Renders `keys` in order.
    fn pairs<'k>(&mut self, texts: &TemplateFields, keys: &[&'k str]) -> Vec<(&'k str, Value)> {
        let pair = |key: &&'k str| {
            (*key, truncated(&self.render(texts, key, MARKUP_KEYS.contains(key)), MAX_TEXT).into())
        };
        keys.iter().map(pair).collect()
    }
}

/// Route labels are rendered beforehand. A `<` in one is the configuration's own if no alert has any.
fn markup_mode(data: &TemplateData<'_>) -> Mode {
    let mut values = data.alerts.iter().flat_map(|alert| {
        alert
            .labels
            .iter()
            .chain(&alert.annotations)
            .flat_map(<[&str; 2]>::from)
            .chain([alert.generator_url.as_str()])
    });
    if data.route_labels.values().any(|value| value.contains('<')) && !values.any(|value| value.contains('<'))
    {
        Mode::Text
    } else {
        Mode::Escaped(escape)
    }
}

fn attachment(slack: &Slack, renderer: &mut FieldRenderer<'_>) -> Value {
    let mut pairs =
        vec![("title", truncated(&renderer.render(&slack.texts, "title", true), MAX_TITLE).into())];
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
    pairs.extend(renderer.pairs(&slack.texts, &keys));
    let mut fields = Vec::new();
    for field in &slack.fields {
        let [title, value] =
            ["title", "value"].map(|key| (key, renderer.render(&field.texts, key, true).into()));
        fields.push(object([title, value, ("short", Value::Bool(field.short))]));
    }
    let mut actions = Vec::new();
    for action in &slack.actions {
        let mut pairs = renderer.pairs(&action.texts, &["type", "text", "url", "style", "name", "value"]);
        if let Some(confirm) = &action.confirm {
            pairs.push((
                "confirm",
                object(renderer.pairs(confirm, &["title", "text", "ok_text", "dismiss_text"])),
            ));
        }
        actions.push(object(pairs));
    }
    let markup: Vec<&str> = match slack.mrkdwn_in.as_slice() {
        [] => vec!["fallback", "pretext", "text"],
        given => given.iter().map(String::as_str).collect(),
    };
    let markup = markup.into_iter().map(Value::from).collect();
    for (key, items) in [("fields", fields), ("actions", actions), ("mrkdwn_in", markup)] {
        pairs.push((key, Value::any_list(items)));
    }
    // Alertmanager sends these even if they are empty.
    pairs.retain(|(key, value)| {
        value.is_true() || ["text", "fallback", "callback_id", "footer"].contains(key)
    });
    Value::any_map(pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

pub(super) fn build(slack: &Slack, context: &MessageContext<'_>) -> Result<Request, String> {
    let mut renderer = FieldRenderer { context, markup_mode: markup_mode(context.told), has_failed: false };
    let mut pairs = vec![("attachments", Value::any_list(vec![attachment(slack, &mut renderer)]))];
    pairs.extend(renderer.pairs(&slack.texts, &["channel", "username", "icon_emoji", "icon_url"]));
    pairs.push(("text", truncated(&renderer.render(&slack.texts, "message_text", true), MAX_TEXT).into()));
    if slack.link_names {
        pairs.push(("link_names", Value::Bool(true)));
    }
    // A message is identified by its channel and timestamp.
    let before = context.told.message.split_once(' ').filter(|_| slack.updates);
    if let Some((channel, timestamp)) = before {
        pairs.extend([("channel", channel.into()), ("ts", timestamp.into())]);
    }
    let body = object(pairs);
    let mut url = slack.url.load().map_err(|error| format!("api_url_file: {error}"))?;
    if before.is_some() {
        url = url.replace("/chat.postMessage", "/chat.update");
    }
    let mut request = context.post(url, &body)?;
    if let Some(token) = &slack.token {
        let token = token.load().map_err(|error| format!("app_token_file: {error}"))?;
        request.headers.push(("authorization", Secret::new(format!("Bearer {token}"))));
    }
    Ok(request)
}

/// Slack also responds with 200 when it rejects a message. Success is `ok` from a webhook, and `"ok": true` from the API.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    match by_status(reply, &reply.text()) {
        RetryDecision::Done => {}
        other => return other,
    }
    if reply.body.trim_ascii() == b"ok" {
        return RetryDecision::Done;
    }
    let json = reply.json();
    let field = |name: &str| json.entries().and_then(|entries| entries.get(name));
    match field("ok") {
        Some(Value::Bool(true)) => RetryDecision::Done,
        Some(Value::Bool(false)) => {
            let error = field("error").and_then(Value::as_text).unwrap_or_default();
            match error {
                "ratelimited" | "rate_limited" => {
                    RetryDecision::Again(None, format!("error response from Slack: {error}"))
                }
                _ => RetryDecision::Failed(format!("error response from Slack: {error}")),
            }
        }
        _ => reply.unconfirmed(),
    }
}

/// The channel and timestamp of an accepted message.
pub(super) fn named(reply: &ServiceResponse) -> Option<String> {
    let json = reply.json();
    let text = |name: &str| json.entries()?.get(name).and_then(Value::as_text).map(str::to_owned);
    Some(format!("{} {}", text("channel")?, text("ts")?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::notify::tests::{alert, one};

    #[test]
    fn values_keep_links_but_cannot_mention_a_channel() {
        for (value, expected) in [
            ("a < b > c", "a &lt; b > c"),
            ("<!channel> <!here|x>", "&lt;!channel> &lt;!here|x>"),
            ("<https://x/|run book> <@U1> <!subteam^S1>", "<https://x/|run book> <@U1> <!subteam^S1>"),
            ("<http://never ends", "&lt;http://never ends"),
            ("vec<u8>", "vec&lt;u8>"),
            ("<http://x <!here>", "&lt;http://x &lt;!here>"),
        ] {
            assert_eq!(escape(value), expected);
        }
    }

    fn message(keys: serde_json::Value) -> serde_json::Value {
        let mut config = keys;
        config["api_url"] = "http://s/".into();
        one(&format!("slack_configs: [{config}]"), &[alert("<!channel>", i64::MAX)]).2
    }

    #[test]
    fn constants_of_the_template_are_not_escaped() {
        for (template, expected) in [
            (r#"{{ $who := "" }}{{ if .Status }}{{ $who = "<!here>" }}{{ end }}{{ $who }}"#, "<!here>"),
            (r#"{{ printf "<!here> %s" .CommonAnnotations.summary }}"#, "<!here> &lt;!channel>"),
            (r#"{{ index (dict "critical" "<!here>") .CommonLabels.severity }}"#, "<!here>"),
            (r#"{{ stringSlice "<a>" .CommonLabels.instance | join "<b>" }}"#, "<a><b>&lt;!channel>"),
            (r#"{{ reReplaceAll "<!(.*)>" "<slack://$1>" .CommonLabels.instance }}"#, "<slack://channel>"),
            (r#"{{ urlUnescape "%3C!here> %EF%B7%90!here>" }}"#, "&lt;!here> \u{fffd}!here>"),
        ] {
            assert_eq!(message(json!({"text": template}))["attachments"][0]["text"], expected, "{template}");
        }
        let linked = message(json!({"title_link": "http://x/{{ .CommonLabels.instance }}"}));
        assert_eq!(linked["attachments"][0]["title_link"], "http://x/<!channel>");
    }

    #[test]
    fn route_labels_may_mention_unless_an_alert_has_a_bracket() {
        let route_labels = [("mention".to_owned(), "<!here>".to_owned())].into();
        let is_escaped = |summary: &str| {
            let mode = markup_mode(&TemplateData {
                receiver: "a",
                group_labels: &model::Labels::default(),
                route_labels: &route_labels,
                reason: "",
                external_url: "",
                alerts: &[alert(summary, i64::MAX)],
                now: 0,
                since: 0,
                message: "",
            });
            matches!(mode, Mode::Escaped(_))
        };
        assert_eq!([is_escaped("plain"), is_escaped("<!here>")], [false, true]);
    }

    #[test]
    fn a_failing_field_ends_the_rendering_but_not_the_message() {
        let sent = message(
            json!({"title": "t", "title_link": "", "text": "before {{ .Nope }} after", "channel": "c"}),
        );
        let attachment = json!({
            "title": "t", "text": "before ", "fallback": "", "callback_id": "", "footer": "",
            "mrkdwn_in": ["fallback", "pretext", "text"],
        });
        assert_eq!(sent, json!({"attachments": [attachment]}));
    }
}

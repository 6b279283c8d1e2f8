//! Slack: a message with one attachment, sent to an incoming webhook or as an app, which can update it later.
//!
//! Slack treats `<…>` as markup. Texts of the configuration may use it, and values may contain links. An alert's value can
//! never mention a whole channel (`<!channel>`), and other angle brackets in values are shown literally.

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::{Slack, TemplateFields};

/// Characters of a title.
const MAX_TITLE: usize = 1024;
/// Characters of a text; Slack cuts longer ones.
const MAX_TEXT: usize = 40_000;

/// What may follow a `<` in values: links to pages, mails, people, groups of people and channels.
const LINKS: [&str; 8] = ["<http://", "<https://", "<mailto:", "<tel:", "<@", "<#", "<!subteam^", "<!date^"];

/// A value with brackets that are no links made harmless.
fn escape(value: &str) -> String {
    if !value.contains('<') {
        return value.to_owned();
    }
    let mut out = String::with_capacity(value.len());
    let mut rest = value;
    while let Some(at) = rest.find('<') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let closed = rest.find('>').filter(|_| LINKS.iter().any(|link| rest.starts_with(link)));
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

pub(super) fn build(slack: &Slack, ask: &MessageContext<'_>) -> Result<Request, String> {
    let render = |texts: &TemplateFields, key: &str| -> Result<String, String> {
        ask.texts.escaped(texts.get(key), escape).map_err(|error| format!("{key}: {error}"))
    };
    let text = |key: &str| render(&slack.texts, key).map(|text| Value::from(truncated(&text, MAX_TEXT)));
    let mut fields = Vec::new();
    for field in &slack.fields {
        let (title, value) = (render(&field.texts, "title")?, render(&field.texts, "value")?);
        let pairs = [("title", title.into()), ("value", value.into()), ("short", Value::Bool(field.short))];
        fields.push(object(pairs));
    }
    let mut actions = Vec::new();
    for action in &slack.actions {
        let mut pairs = Vec::new();
        for key in ["type", "text", "url", "style", "name", "value"] {
            pairs.push((key, Value::from(render(&action.texts, key)?)));
        }
        if let Some(confirm) = &action.confirm {
            let mut question = Vec::new();
            for key in ["text", "title", "ok_text", "dismiss_text"] {
                question.push((key, Value::from(render(confirm, key)?)));
            }
            pairs.push(("confirm", object(question)));
        }
        actions.push(object(pairs));
    }
    let markup: Vec<&str> = match slack.mrkdwn_in.as_slice() {
        [] => vec!["fallback", "pretext", "text"],
        given => given.iter().map(String::as_str).collect(),
    };
    let list = |items: Vec<Value>| if items.is_empty() { Value::Nil } else { Value::any_list(items) };
    let attachment = object([
        ("title", truncated(&render(&slack.texts, "title")?, MAX_TITLE).into()),
        ("title_link", text("title_link")?),
        ("pretext", text("pretext")?),
        ("text", text("text")?),
        ("fallback", text("fallback")?),
        ("callback_id", text("callback_id")?),
        ("image_url", text("image_url")?),
        ("thumb_url", text("thumb_url")?),
        ("footer", text("footer")?),
        ("color", text("color")?),
        ("fields", list(fields)),
        ("actions", list(actions)),
        ("mrkdwn_in", Value::any_list(markup.into_iter().map(Value::from).collect())),
    ]);
    // A message is known by its channel and time.
    let before = ask.told.message.split_once(' ').filter(|_| slack.updates);
    let channel = before.map_or_else(|| text("channel"), |(channel, _)| Ok(channel.into()))?;
    let body = object([
        ("channel", channel),
        ("ts", before.map_or(Value::Nil, |(_, ts)| ts.into())),
        ("username", text("username")?),
        ("icon_emoji", text("icon_emoji")?),
        ("icon_url", text("icon_url")?),
        ("link_names", if slack.link_names { Value::Bool(true) } else { Value::Nil }),
        ("text", text("message_text")?),
        ("attachments", Value::any_list(vec![attachment])),
    ]);
    let mut url = slack.url.load().map_err(|error| format!("api_url_file: {error}"))?;
    if before.is_some() {
        url = url.replace("/chat.postMessage", "/chat.update");
    }
    let mut request = ask.post(url, &body)?;
    if let Some(token) = &slack.token {
        let token = token.load().map_err(|error| format!("app_token_file: {error}"))?;
        request.headers.push(("authorization", Secret::new(format!("Bearer {token}"))));
    }
    Ok(request)
}

/// Slack also answers 200 to what it did not take: webhooks say `ok`, the API `"ok": true`.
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

/// Channel and time of a message that was taken.
pub(super) fn named(reply: &ServiceResponse) -> Option<String> {
    let json = reply.json();
    let text = |name: &str| json.entries()?.get(name).and_then(Value::as_text).map(str::to_owned);
    Some(format!("{} {}", text("channel")?, text("ts")?))
}

#[cfg(test)]
mod tests {
    use super::escape;

    #[test]
    fn values_call_nobody_and_hide_nothing() {
        for (value, expected) in [
            ("a < b > c", "a &lt; b > c"),
            ("<!channel> <!here|x>", "&lt;!channel> &lt;!here|x>"),
            ("<https://x/|run book> <@U1> <!subteam^S1>", "<https://x/|run book> <@U1> <!subteam^S1>"),
            ("<http://never ends", "&lt;http://never ends"),
            ("vec<u8>", "vec&lt;u8>"),
        ] {
            assert_eq!(escape(value), expected);
        }
    }
}

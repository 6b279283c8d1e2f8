//! What each notification service accepts, and what an accepted request does to its incidents.

use anyhow::Result;
use serde_json::Value;

use super::Received;

/// The service that a path of the mock receiver stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    PagerDuty,
    Opsgenie,
    Slack,
    TeamsConnector,
    Sns,
    Webhook,
}

/// What a request does to the incident with a key.
pub(super) enum Effect {
    None,
    /// Opens the incident with this summary, or joins it if it is open.
    Open(String, String),
    Close(String),
}

/// The response of a healthy service to a request, and the effect of the request.
pub(super) struct Verdict {
    pub(super) status: u16,
    pub(super) body: String,
    pub(super) effect: Effect,
}

fn respond(status: u16, body: &str) -> Verdict {
    Verdict {
        status,
        body: body.to_owned(),
        effect: Effect::None,
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn chars(value: &Value) -> usize {
    text(value).chars().count()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the name of the first check that fails.
fn first_violation<const N: usize>(checks: [(&'static str, bool); N]) -> Option<&'static str> {
    let mut violated = checks.into_iter().filter(|(_, holds)| !holds);
    violated.next().map(|(name, _)| name)
}

impl Service {
    pub(super) fn at_path(path: &str) -> Self {
        let services = [
            ("/pagerduty", Self::PagerDuty),
            ("/opsgenie", Self::Opsgenie),
            ("/slack", Self::Slack),
            ("/msteams", Self::TeamsConnector),
            ("/sns", Self::Sns),
        ];
        let found = services.iter().find(|(prefix, _)| path.starts_with(prefix));
        found.map_or(Self::Webhook, |(_, service)| *service)
    }

    /// Returns the part of `path` that all requests to one receiver share.
    pub(super) fn receiver_of(self, path: &str) -> &str {
        match path.split_once("/v2/alerts") {
            Some((base, _)) if self == Self::Opsgenie => base,
            _ => path,
        }
    }

    pub(super) fn parse_body(self, body: &[u8]) -> Result<Value> {
        if self != Self::Sns {
            return Ok(serde_json::from_slice(body)?);
        }
        let decode = |text: &str| -> Result<String> {
            let text = text.replace('+', " ");
            Ok(percent_encoding::percent_decode_str(&text)
                .decode_utf8()?
                .into_owned())
        };
        let pairs = str::from_utf8(body)?
            .split('&')
            .filter_map(|it| it.split_once('='));
        pairs
            .map(|(name, value)| Ok((decode(name)?, decode(value)?)))
            .collect()
    }

    /// Checks a request whose body has `size` bytes.
    pub(super) fn check_request(self, request: &Received, size: usize) -> Verdict {
        let content_type = match self {
            Self::Sns => "application/x-www-form-urlencoded",
            _ => "application/json",
        };
        if !header(request, "content-type").starts_with(content_type) {
            return respond(415, "unsupported media type");
        }
        match self {
            Self::PagerDuty => check_pagerduty_event(&request.body, size),
            Self::Opsgenie => check_opsgenie_request(request),
            Self::Slack => check_slack_message(&request.body),
            Self::TeamsConnector => check_teams_card(&request.body, size),
            Self::Sns => check_sns_publish(request),
            Self::Webhook => accept_webhook(&request.body),
        }
    }
}

fn header<'a>(request: &'a Received, name: &str) -> &'a str {
    request.headers.get(name).map_or("", String::as_str)
}

/// Follows the schema of the Events API v2:
/// <https://github.com/PagerDuty/api-schema/blob/main/reference/events-v2/openapiv3.json>.
fn check_pagerduty_event(event: &Value, size: usize) -> Verdict {
    let (payload, key) = (&event["payload"], text(&event["dedup_key"]).to_owned());
    let is_end = event["event_action"] == "resolve";
    let severities = ["critical", "error", "warning", "info"];
    let violation = first_violation([
        ("size", size <= 512_000),
        ("routing_key", chars(&event["routing_key"]) == 32),
        ("event_action", is_end || event["event_action"] == "trigger"),
        ("dedup_key", (1..=255).contains(&key.len())),
        (
            "summary",
            is_end || (1..=1024).contains(&chars(&payload["summary"])),
        ),
        ("source", is_end || chars(&payload["source"]) > 0),
        (
            "severity",
            is_end || severities.contains(&text(&payload["severity"])),
        ),
    ]);
    if let Some(name) = violation {
        let body =
            format!(r#"{{"status":"invalid event","message":"invalid","errors":["{name}"]}}"#);
        return respond(400, &body);
    }
    Verdict {
        effect: match is_end {
            true => Effect::Close(key),
            false => Effect::Open(key, text(&payload["summary"]).to_owned()),
        },
        ..respond(202, r#"{"status":"success"}"#)
    }
}

/// Follows the limits in <https://docs.opsgenie.com/docs/alerts-and-alert-fields>.
fn check_opsgenie_request(request: &Received) -> Verdict {
    if !header(request, "authorization").starts_with("GenieKey ") {
        return respond(401, r#"{"message":"no API key"}"#);
    }
    let accepted = |effect| Verdict {
        effect,
        ..respond(202, r#"{"result":"accepted"}"#)
    };
    let closed = request.path.strip_suffix("/close?identifierType=alias");
    if let Some((_, alias)) = closed.and_then(|path| path.rsplit_once('/')) {
        return accepted(Effect::Close(alias.to_owned()));
    }

    let alert = &request.body;
    let details = alert["details"].as_object().into_iter().flatten();
    let details: usize = details
        .map(|(name, it)| name.chars().count() + chars(it))
        .sum();
    let tags = items(&alert["tags"]);
    match first_violation([
        ("message", (1..=130).contains(&chars(&alert["message"]))),
        ("alias", chars(&alert["alias"]) <= 512),
        ("description", chars(&alert["description"]) <= 15_000),
        ("source", chars(&alert["source"]) <= 100),
        ("details", details <= 8000),
        (
            "tags",
            tags.len() <= 20 && tags.iter().all(|tag| chars(tag) <= 50),
        ),
    ]) {
        Some(name) => respond(422, &format!(r#"{{"message":"invalid {name}"}}"#)),
        None => accepted(Effect::Open(
            text(&alert["alias"]).to_owned(),
            text(&alert["message"]).to_owned(),
        )),
    }
}

/// Follows "Handling errors" in <https://api.slack.com/messaging/webhooks>.
fn check_slack_message(message: &Value) -> Verdict {
    let attachments = items(&message["attachments"]);
    match first_violation([
        (
            "no_text",
            chars(&message["text"]) > 0 || !attachments.is_empty(),
        ),
        ("too_many_attachments", attachments.len() <= 100),
    ]) {
        Some(error) => respond(400, error),
        None => respond(200, "ok"),
    }
}

/// A connector reports a failed delivery with status 200. Follows
/// <https://learn.microsoft.com/en-us/microsoftteams/platform/webhooks-and-connectors/how-to/connectors-using>.
fn check_teams_card(card: &Value, size: usize) -> Verdict {
    if chars(&card["text"]) + chars(&card["summary"]) + items(&card["attachments"]).len() == 0 {
        respond(400, "Summary or Text is required.")
    } else if size > 28_000 {
        respond(200, "Microsoft Teams endpoint returned HTTP error 413")
    } else {
        respond(200, "1")
    }
}

/// Follows <https://docs.aws.amazon.com/sns/latest/api/API_Publish.html>, and
/// `API_MessageAttributeValue.html` beside it.
fn check_sns_publish(request: &Received) -> Verdict {
    if !header(request, "authorization").starts_with("AWS4-HMAC-SHA256 ") {
        return respond(403, "<Code>MissingAuthenticationToken</Code>");
    }
    let form = &request.body;
    let fields = form.as_object().into_iter().flatten();
    let attributes = fields.filter(|(name, _)| name.starts_with("MessageAttributes."));
    let sizes = Vec::from_iter(attributes.map(|(_, value)| text(value).len()));
    let size = text(&form["Message"]).len() + sizes.iter().sum::<usize>();
    match first_violation([
        ("Action", form["Action"] == "Publish"),
        ("Message", chars(&form["Message"]) > 0 && size <= 262_144),
        (
            "MessageAttributes",
            sizes.len() % 3 == 0 && !sizes.contains(&0),
        ),
        ("Subject", chars(&form["Subject"]) < 100),
    ]) {
        Some(name) => respond(
            400,
            &format!("<Message>Invalid parameter: {name}</Message>"),
        ),
        None => respond(200, "<PublishResponse/>"),
    }
}

/// Accepts any JSON, and keeps incidents by the `groupKey` of Alertmanager's payload.
fn accept_webhook(payload: &Value) -> Verdict {
    let key = text(&payload["groupKey"]).to_owned();
    Verdict {
        effect: match text(&payload["status"]) {
            "firing" => Effect::Open(key.clone(), key),
            "resolved" => Effect::Close(key),
            _ => Effect::None,
        },
        ..respond(200, "ok")
    }
}

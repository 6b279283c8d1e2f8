//! Builds each service's request from a notification and decides the next step from its response. No I/O.

mod discord;
mod email;
mod form;
mod incidentio;
mod jira;
mod mattermost;
mod opsgenie;
#[cfg(test)]
mod other_receivers_tests;
mod pagerduty;
mod pushover;
mod rocketchat;
mod slack;
mod sns;
mod teams;
mod telegram;
#[cfg(test)]
pub(crate) mod tests;
mod victorops;
mod webex;
mod webhook;
mod wechat;

use golang::Value;

pub use email::Mail;

use http_client::Secret;

use crate::config::{Integration, Service};
use crate::data::TemplateData;
use crate::encoding::hash;
use crate::templates::{NotificationTemplates, Renderer};

/// A request to a service; the answer decides whether the next one follows.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// `POST`, `PUT` or `GET`.
    pub method: &'static str,
    /// Where; it may hold keys.
    pub url: Secret,
    /// Headers beside those that the transport adds; their names are lower case.
    pub headers: Vec<(&'static str, Secret)>,
    /// The same for each try of one notification: a receiver can tell by it that it has had it.
    pub idempotency_key: String,
    /// What the body is.
    pub content_type: &'static str,
    /// The body.
    pub body: String,
}

/// What a service gets. A notification that is tried again begins anew.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// Requests, one after the other.
    Http(Vec<Request>),
    /// A conversation with WeChat.
    Wechat(Box<wechat::WechatExchange>),
    /// A conversation with Jira.
    Jira(Box<jira::JiraExchange>),
    /// A mail.
    Mail(Box<Mail>),
}

impl Message {
    /// The request that follows `answer` (`None` at the beginning), `None` when all is said. The error says how it ends instead.
    pub(crate) fn next(
        &mut self,
        answer: Option<&ServiceResponse>,
    ) -> Result<Option<Request>, RetryDecision> {
        match self {
            Self::Http(requests) if requests.is_empty() => Ok(None),
            Self::Http(requests) => Ok(Some(requests.remove(0))),
            Self::Wechat(talk) => talk.next(answer),
            Self::Jira(talk) => talk.next(answer),
            Self::Mail(_) => Ok(None),
        }
    }
}

/// A service's answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceResponse {
    /// HTTP status.
    pub status: u16,
    /// `Content-Type`, or empty.
    pub content_type: String,
    /// `Retry-After`, or empty.
    pub retry_after: String,
    /// The first [`MAX_REPLY`] bytes of the body.
    pub body: Vec<u8>,
    /// The credentials that the transport added to the request: the body may repeat them.
    pub credentials: Vec<Secret>,
}

/// More of an answer is not read. Slack repeats the message in it, at six bytes a character.
pub const MAX_REPLY: usize = 1 << 20;

/// What to do after an answer.
#[derive(Clone, Debug, PartialEq)]
pub enum RetryDecision {
    /// It was taken.
    Done,
    /// It was accepted, but the response does not confirm it or a part is missing. Sending it again could duplicate it.
    Unconfirmed(String),
    /// Try again, after so many ms if the service says so.
    Again(Option<i64>, String),
    /// Trying again would change nothing.
    Failed(String),
}

/// What building needs beside the integration.
pub(crate) struct MessageContext<'a> {
    pub(crate) told: &'a TemplateData<'a>,
    pub(crate) texts: &'a Renderer<'a>,
    /// The group's key, hashed: services tell by it which messages belong together.
    pub(crate) key: &'a str,
    pub(crate) group_key: &'a str,
    pub(crate) idempotency_key: &'a str,
}

impl MessageContext<'_> {
    /// A request without a body.
    fn request(&self, url: impl Into<String>) -> Request {
        Request {
            method: "POST",
            url: Secret::new(url),
            headers: Vec::new(),
            idempotency_key: self.idempotency_key.to_owned(),
            content_type: "application/json",
            body: String::new(),
        }
    }

    fn post(&self, url: impl Into<String>, body: &Value) -> Result<Request, String> {
        Ok(Request { body: golang::to_json(body)?, ..self.request(url) })
    }
}

/// What `integration` gets of a notification. Reads the files that hold its secrets: blocks. The error names what is wrong with
/// the configuration or a template.
pub fn build(
    integration: &Integration,
    told: &TemplateData<'_>,
    group_key: &str,
    texts: &NotificationTemplates,
) -> Result<Message, String> {
    let key = hash(group_key);
    let news = told.alerts.iter().map(|alert| {
        let sign = if alert.is_resolved(told.now) { '-' } else { '+' };
        format!("{sign}{:x}", alert.fingerprint())
    });
    let news: String = news.collect();
    let idempotency_key =
        hash(format!("{group_key} {} {} {} {news}", told.receiver, integration.name, told.since));
    // A webhook's `max_alerts` applies to its templates too.
    let limit = match &integration.service {
        Service::Webhook(webhook) if webhook.max_alerts > 0 => webhook.max_alerts.min(told.alerts.len()),
        _ => told.alerts.len(),
    };
    let data = TemplateData { alerts: &told.alerts[..limit], ..told.clone() };
    let renderer = texts.renderer(data.value(Vec::new()), told.now);
    let ask =
        MessageContext { told, texts: &renderer, key: &key, group_key, idempotency_key: &idempotency_key };
    let one = |request: Result<Request, String>| request.map(|request| Message::Http(vec![request]));
    match &integration.service {
        Service::Webhook(webhook) => one(webhook::build(webhook, &ask)),
        Service::Slack(slack) => one(slack::build(slack, &ask)),
        Service::PagerDuty(pagerduty) => one(pagerduty::build(pagerduty, &ask)),
        Service::Teams(teams) => one(teams::build(teams, &ask)),
        Service::Telegram(telegram) => one(telegram::build(telegram, &ask)),
        Service::Discord(discord) => one(discord::build(discord, &ask)),
        Service::Opsgenie(opsgenie) => opsgenie::build(opsgenie, &ask).map(Message::Http),
        Service::Email(email) => email::build(email, &ask).map(|mail| Message::Mail(Box::new(mail))),
        Service::Pushover(pushover) => one(pushover::build(pushover, &ask)),
        Service::VictorOps(victorops) => one(victorops::build(victorops, &ask)),
        Service::Webex(webex) => one(webex::build(webex, &ask)),
        Service::OldTeams(teams) => one(teams::build_old(teams, &ask)),
        Service::IncidentIo(incidentio) => one(incidentio::build(incidentio, &ask)),
        Service::RocketChat(rocketchat) => one(rocketchat::build(rocketchat, &ask)),
        Service::Mattermost(mattermost) => one(mattermost::build(mattermost, &ask)),
        Service::Wechat(wechat) => wechat::build(wechat, &ask).map(|talk| Message::Wechat(Box::new(talk))),
        Service::Jira(jira) => jira::build(jira, &ask).map(|talk| Message::Jira(Box::new(talk))),
        Service::Sns(sns) => one(sns::build(sns, &ask)),
    }
}

/// What a service's answer means.
pub fn judge(service: &Service, reply: &ServiceResponse) -> RetryDecision {
    match service {
        Service::Slack(_) => slack::judge(reply),
        Service::PagerDuty(pagerduty) => pagerduty::judge(pagerduty, reply),
        Service::Telegram(_) => telegram::judge(reply),
        Service::Discord(_) => discord::judge(reply),
        Service::IncidentIo(_) => by_status(reply, &reply.errors()),
        Service::Pushover(_) => pushover::judge(reply),
        Service::RocketChat(_) => rocketchat::judge(reply),
        Service::Wechat(_) => wechat::judge(reply),
        Service::Sns(_) => sns::judge(reply),
        _ => by_status(reply, &reply.text()),
    }
}

/// By what the service knows the message that it has taken; empty where it cannot be changed.
pub(crate) fn named(service: &Service, reply: &ServiceResponse) -> String {
    match service {
        Service::Slack(slack) if slack.updates => slack::named(reply).unwrap_or_default(),
        _ => String::new(),
    }
}

impl ServiceResponse {
    /// The body, for errors. They are shortened only after redaction, which might miss a secret that is cut in two.
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }

    /// The verdict on a 2xx response that is not what the service documents.
    fn unconfirmed(&self) -> RetryDecision {
        RetryDecision::Unconfirmed(format!(
            "unexpected response with status code {}: {}",
            self.status,
            self.text()
        ))
    }

    /// The body as JSON.
    fn json(&self) -> Value {
        serde_json::from_str(&String::from_utf8_lossy(&self.body)).map(value_of).unwrap_or_default()
    }

    /// What the body names as wrong, where it is JSON with `message`, `error` and a list of `errors`.
    fn errors(&self) -> String {
        let json = self.json();
        let field = |name: &str| json.entries().and_then(|entries| entries.get(name));
        let text = |name: &str| field(name).and_then(Value::as_text).map(str::to_owned);
        let errors = field("errors").and_then(Value::items).unwrap_or_default();
        let errors: Vec<&str> = errors.iter().filter_map(Value::as_text).collect();
        let parts = [text("message"), text("error"), Some(errors.join(", "))];
        let parts: Vec<String> = parts.into_iter().flatten().filter(|part| !part.is_empty()).collect();
        parts.join(": ")
    }
}

fn value_of(json: serde_json::Value) -> Value {
    use serde_json::Value as Json;
    match json {
        Json::Null => Value::Nil,
        Json::Bool(value) => Value::Bool(value),
        Json::Number(n) => {
            n.as_i64().map_or_else(|| Value::Float(n.as_f64().unwrap_or_default()), Value::Int)
        }
        Json::String(text) => text.into(),
        Json::Array(items) => Value::any_list(items.into_iter().map(value_of).collect()),
        Json::Object(map) => {
            Value::any_map(map.into_iter().map(|(key, value)| (key, value_of(value))).collect())
        }
    }
}

/// 2xx is success, 5xx and 429 are tried again, anything else not.
fn by_status(reply: &ServiceResponse, details: &str) -> RetryDecision {
    let colon = if details.is_empty() { "" } else { ": " };
    let error = format!("unexpected status code {}{colon}{details}", reply.status);
    match reply.status {
        200..300 => RetryDecision::Done,
        429 | 500..600 => {
            // Seconds; a date is as good as nothing.
            let seconds = reply.retry_after.trim().parse::<i64>().ok().filter(|seconds| *seconds >= 0);
            RetryDecision::Again(seconds.map(|seconds| seconds.saturating_mul(1000)), error)
        }
        _ => RetryDecision::Failed(error),
    }
}

/// At most `limit` characters; an ellipsis stands for what is missing.
pub(crate) fn truncated(text: &str, limit: usize) -> String {
    match text.char_indices().nth(limit) {
        None => text.to_owned(),
        Some(_) => text.chars().take(limit - 1).chain(['…']).collect(),
    }
}

/// A JSON object; empty texts are left out.
fn object<'a>(pairs: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let given =
        pairs.into_iter().filter(|(_, value)| value.as_text() != Some("") && !matches!(value, Value::Nil));
    Value::any_map(given.map(|(name, value)| (name.to_owned(), value)).collect())
}
